"""The routers of a routed site. The host of each segment is also its router.

A thread stands in for the routing protocol. It points each destination at its group's holder, or
with ECMP at every gateway that BFD would find alive and that is ready to announce itself.
"""

import threading
import time
from collections import deque

from tests.site.features import BGP_SEGMENT
from tests.site.model import PROVIDER
from tests.site.network import EVERYTHING, SITE_PREFIXES
from tests.site.outages import LATE_ROUTERS_S
from tests.site.paths import INSIDE_ROUTED, UPLINKS, VIP, Place, prefixes

POLL_S = 0.05


def destinations(state):
    """Yield the host, segment, IPv4 and IPv6 destination, and group of each route to gateways."""
    guests = "guests" if "two-groups" in state.features else "main"
    for segment in INSIDE_ROUTED:
        if segment == BGP_SEGMENT and "bgp" in state.features:
            continue
        yield segment, segment, EVERYTHING, guests if segment == "guest" else "main"
    if "routed-uplinks" in state.features:
        yield PROVIDER, "wan", SITE_PREFIXES, "main"
        yield PROVIDER, "wan", prefixes("lan"), "main"
        yield PROVIDER, "wan", prefixes("guest"), guests
        yield PROVIDER, "wan", Place("wan", 200).addresses, "main"
        yield "branch", "wan", Place("wan", VIP["main"]).addresses, "main"
        for group in state.groups:
            for uplink in UPLINKS:
                yield PROVIDER, uplink, Place(uplink, VIP[group]).addresses, group


def _ports(state):
    """Return the gateway and the segment of each port that passes frames."""
    return {
        (gateway, segment)
        for gateway in state.present_gateways
        for segment in state.segments
        if state.passes(gateway, segment)
    }


class Routers(threading.Thread):
    """The thread that sets the routes. `holders` returns the open gate of each group."""

    def __init__(self, network, state, holders):
        super().__init__(name="site-routers", daemon=True)
        self.state = state
        self._ready = _ports(state)
        self.misled_to = None
        """A gateway that gets all traffic for now."""
        self._network, self._holders = network, holders
        self._stopping = threading.Event()

    def follow(self, state):
        """Stop using the ports that have failed. A repaired one waits for `admit`."""
        self._ready = self._ready & _ports(state)
        self.state = state

    def admit(self):
        """Use all working ports again. Return True if that changes a route."""
        earlier = self._ready
        self._ready = _ports(self.state)
        return "ecmp" in self.state.features and self._ready != earlier

    def close(self):
        self._stopping.set()
        self.join()

    def run(self):
        late_s = LATE_ROUTERS_S * ("late-routers" in self.state.features)
        pending, decided, in_force = deque(), {}, {}
        while not self._stopping.wait(POLL_S):
            pending.append((time.monotonic() + late_s, dict(self._decide(self.state))))
            while pending and pending[0][0] <= time.monotonic():
                decided |= pending.popleft()[1]
            misled_to = self.misled_to
            for route, chosen in decided.items():
                gateways = [misled_to] if misled_to else chosen
                if in_force.get(route) != gateways:
                    self._network.route_by_gateways(*route, gateways)
                    in_force[route] = gateways

    def _decide(self, state):
        holders = self._holders()
        for host, segment, to, group in destinations(state):
            gateways = [holders[group]] if group in holders else []
            if "ecmp" in state.features:
                ready = [name for name in state.gateways if (name, segment) in self._ready]
                gateways = ready or gateways
            if gateways:
                yield (host, segment, tuple(to)), gateways
