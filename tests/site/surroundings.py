"""Give a sound site difficult surroundings for a while, and hold `status` to what it says then.

If the loss of the ACTIVE gateway would hurt and `status` keeps its promise for 20 s, that gateway
loses its power, as in the step `lose`.

- `filter WHOM`: Ports on the DMZ drop foreign source MACs. The group must avoid them, and a move
  there must fail. Without `spare-mac`, only such a move can reveal a BACKUP's filter. A switchover
  then tests the repair.
- `compete WHOM`: An undeclared interface gets the preferred route to the DMZ. The group must avoid
  that gateway.
- `delay PERCENT`: The witness's round trip is 60 or 150 % of the lease. At 60 %, the promise must
  be made and kept.
- `detour`: The tunnels of a `remote-witness` pass through the ACTIVE gateway.
- `mirror`: A server sends its replies to the ACTIVE gateway's own MAC.
- `replug GATEWAY SEGMENT`, `replug NODE`: A cable is replugged or a node reboots, and the switch
  then blocks the new ports for three seconds.
- `pause NODE`: All processes of a machine stop for 1.5 s. The node must report the stall.
"""

import time

from tests.site.checker import BOUNDS_S
from tests.site.features import TROUBLED_SEGMENT
from tests.site.model import Fault
from tests.site.outages import SELF_TEST_S

PAUSE_S = 1.5
"""Longer than a lease."""
UNPLUGGED_S = 1.5
BLOCKED_S = 3
"""How long a port that has come up drops all frames. Spanning tree may take ten times as long."""


class Surroundings:
    """The procedures of the steps that change the surroundings, and then restore them."""

    def __init__(self, site):
        self._site = site
        self._network = site.network

    @property
    def _holder(self):
        return self._site.active["main"]

    def filter(self, state, whom):
        """Let ports drop the frames from another MAC than the card's own."""
        gateways = self._gateways(state, whom)
        if whom == "backups" and "spare-mac" not in state.features:
            self._try_untested_port(state, gateways[0])
            return
        self._network.filter_sources(gateways, TROUBLED_SEGMENT)
        self._require_reaction(state, whom, "self_test_mac_refused")
        self._network.filter_sources([], TROUBLED_SEGMENT)
        if "spare-mac" in state.features:
            for gateway in gateways:
                self._prove_repair(gateway)

    def _prove_repair(self, gateway):
        """Test a repaired port with a switchover of each group, as `status` advises."""
        site = self._site

        def groups_with(*results):
            [own] = [row for row in site.status(gateway)["reports"] if row["of"] == gateway]
            return [
                group
                for group, attraction in own["attraction"].items()
                if attraction["foreign_mac"].get(TROUBLED_SEGMENT) in results
            ]

        site.await_claim(f"the fault of {gateway} ends", lambda: not groups_with("refused"))
        for group in groups_with("doubtful"):
            site.hafwctl(
                gateway, "group", "move", group, gateway, "--yes", "--force", "--wait", "10"
            )
        site.await_claim(f"{gateway} passes", lambda: not groups_with("refused", "doubtful"))

    def _try_untested_port(self, state, gateway):
        """Require that a move fails and is taken back. After the repair, have it tested again."""
        site = self._site
        self._network.filter_sources([gateway], TROUBLED_SEGMENT)
        site.refuse_move(gateway)
        site.await_holder([name for name in state.gateways if name != gateway], SELF_TEST_S)
        site.await_code(self._holder, "self_test_mac_refused")
        self._network.filter_sources([], TROUBLED_SEGMENT)
        site.hafwctl(gateway, "group", "move", "main", gateway, "--yes", "--force", "--wait", "10")

    def compete(self, state, whom):
        """Give gateways an undeclared interface with the preferred route to a segment."""
        gateways = self._gateways(state, whom)
        with self._network.undeclared_interfaces(gateways, TROUBLED_SEGMENT):
            self._require_reaction(state, whom, "route_competes")

    def delay(self, state, percent):
        """Move the witness away, to a round trip of so many percent of the lease."""
        site = self._site
        round_trip_ms = state.lease_ms * percent / 100

        def is_measured():
            return site.timers(self._holder)["round_trip_ms"] >= 0.9 * round_trip_ms

        with self._network.distant_witness(round_trip_ms / 1000):
            if round_trip_ms > state.lease_ms:
                self._doubt_promise(state)
            else:
                site.await_claim("timers shows the witness's round trip", is_measured)
                site.await_claim("status makes the promise", lambda: site.promisers(state))
                site.lose(state, Fault("off", self._holder))

    def detour(self, state):
        """Route the witness's tunnels through the ACTIVE gateway."""
        with self._network.dependent_witness():
            self._doubt_promise(state)
            self._site.await_code(self._holder, "link_forwarded")

    def mirror(self, state):
        """Let a server reply to the MAC from which the packets of its connections come."""
        with self._network.replies_to(self._holder, TROUBLED_SEGMENT):
            self._doubt_promise(state)
            self._site.await_code(self._holder, "sent_to_own_mac")
        self._site.kill(self._holder, "hafwd")  # It would remember the server for five minutes.

    def pause(self, node):
        """Stop all processes of a machine, and require that it tells of the stall."""
        self._network.machines[node].pause(PAUSE_S)

        def is_named():
            notes = (self._site.status(node) or {}).get("notes", ())
            stalls = [row for row in notes if row.get("code") == "node_stalled"]
            return any(row["fields"]["peer"] == node for row in stalls)

        self._site.await_claim(f"{node} reports its stall", is_named)

    def replug(self, state, node, segment=""):
        """Let a port or a machine return behind a switch that blocks new ports for a while."""
        site = self._site
        site.follow(state.with_fault("cut" if segment else "off", node, segment))
        time.sleep(UNPLUGGED_S)
        site.follow(state.with_fault("mute" if segment else "isolate", node, segment))
        site.await_claim(
            f"{node} runs hafw-leased", lambda: (site.status(node) or {}).get("lease")
        )
        time.sleep(BLOCKED_S)
        site.follow(state)

    def _gateways(self, state, whom):
        backups = [name for name in state.gateways if name != self._holder]
        return {"active": [self._holder], "backups": backups, "all": state.gateways}[whom]

    def _require_reaction(self, state, whom, code):
        """Require that `status` names a fault of some gateways, and that the group avoids them."""
        site = self._site
        backups = self._gateways(state, "backups")
        if whom == "active":
            site.await_holder(backups, BOUNDS_S["true-cause"])
        else:
            self._doubt_promise(state)
        site.await_code(self._holder, code)
        if whom == "backups":
            site.refuse_move(backups[0])

    def _doubt_promise(self, state):
        """Cut the ACTIVE gateway's power, unless `status` withdraws its promise in time."""
        self._site.lose(state, Fault("off", self._holder), is_informed=lambda _status: False)
