"""Let the provider fail while no renewal is due, and require that the line heals itself.

In the step `trouble KIND WAY`, the provider passes nothing for 22 s, and afterwards only once the
site has asked again. It `forgets` the customer but answers ARP, `renumbers`, `refuses` with a NAK,
or `restarts` and is silent meanwhile. Every seed with DHCP has this step.
"""

import time

from tests.site import checker
from tests.site.checker import BOUNDS_S, BrokenRuleError, Finding
from tests.site.paths import BY_SUFFIX, Probe, port_forward

TROUBLE_S = 22
"""Longer than `status` may take to notice."""
HEALING_S = 30
"""How long after the provider's return the line must carry traffic again."""
STALE_OUTAGE_S = 5
"""How long `status` may still report an outage that has ended."""
POLL_S = 0.5


class Trouble:
    """One fault of the provider, during which the verdict is compared with the hosts' traffic."""

    def __init__(self, site, say, states):
        self._site = site
        self._say = say
        self._network = site.network
        self._provider = site.network.provider
        self._before, self._during, self._after = states
        self._blocked = set(self._before.line_families)
        """The IP versions in which the provider does not know the customer."""
        self._wrong = {}
        """What is wrong with each gateway's verdict, if anything, and since when."""

    def play(self, kind):
        self._site.follow(self._during)
        self._provider.postpone_renewals(self._before)
        time.sleep(1)  # The server logs its answer before it sends it.
        self._provider.stop_granting(self._before.lease, refuses=kind == "refuses")
        self._network.block_customer(self._blocked, is_off=kind == "restarts")
        ends_at = time.monotonic() + TROUBLE_S
        while time.monotonic() < ends_at:
            self._watch()
        self._network.block_customer(self._blocked)
        self._provider.follow(self._after)
        self._await_healing()
        self._site.follow(self._after)

    def _await_healing(self):
        began = time.monotonic()
        while True:
            self._admit_customer()
            seen = self._watch()
            waited_s = time.monotonic() - began
            lacking = self._lacking(seen)
            if waited_s > HEALING_S:
                text = f"{HEALING_S} s after the provider's return, these fail: {lacking}"
                raise BrokenRuleError(Finding("heals", text))
            if not lacking:
                self._say(f"         the line is back after {waited_s:.1f} s")
                return

    def _admit_customer(self):
        """Forward the IP versions for which the customer has asked again."""
        lease = self._after.lease
        granted = {at for at in self._blocked if self._provider.has_granted(at, lease)}
        if not granted:
            return
        self._blocked -= granted
        self._network.block_customer(self._blocked)
        self._site.traffic.lease = lease
        self._network.follow_address(lease)

    def _lacking(self, seen):
        """Return the probes that fail although the line should carry them."""
        wanted = {Probe(port_forward("wan", stream=True), 4)}
        if not self._after.lacks_ipv6:
            wanted.update(BY_SUFFIX.probes)
        for family in self._after.line_families:
            wanted |= checker.ways_out(self._after, family)
        wanted &= self._after.usable
        return sorted(map(str, wanted - seen.answered.keys()))

    def _watch(self):
        """Return the traffic. Raises BrokenRuleError if a verdict has been wrong for too long."""
        seen = self._site.traffic.observe(time.monotonic())
        for gateway in self._after.gateways:
            status = self._site.status(gateway)
            now = time.monotonic()
            wrong = checker.wrong_verdict(self._after, seen, status)
            was_wrong, since = self._wrong.get(gateway, ("", now))
            if wrong != was_wrong:
                since = now
            self._wrong[gateway] = wrong, since
            bound_s = STALE_OUTAGE_S if wrong == checker.FALSE_OUTAGE else BOUNDS_S["verdict"]
            if wrong and now - since > bound_s:
                raise BrokenRuleError(Finding("verdict", f"{gateway} {wrong} for {bound_s} s"))
        time.sleep(POLL_S)
        return seen
