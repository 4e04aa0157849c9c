"""The Ethernet on which gateways look for a holder (`cluster.lease.look`).

It fails independently of the heartbeats. The model loses no single ARP frames.
"""

from functools import partial

from cluster.lease.events import ForeignAnswer, LookResult, LookRound
from tests.simulation.lease_node import MS
from tests.simulation.lease_world import World

VIP = "192.0.2.254"


class EthernetWorld(World):
    """A cluster on an Ethernet that can be split between the gateways."""

    def __init__(self, rng, **shape):
        super().__init__(rng, **shape)
        self.is_split = False
        self.with_hosts = set(self.gateways)
        """The gateways whose neighbours answer."""
        self.has_impostor = False
        """Whether a host answers for the VIPs."""
        self.impostor_segments = {"lan", "wan"}
        self.uses_own_mac = False
        self.unmarked = set()
        """The gateways whose answers lack the mark, as those of 0.10.0 do."""
        self.cannot_ask = False
        self.rounds = 0
        self._found = {}
        self._latest = {}

    def split_ethernet(self, with_hosts):
        """Separate the gateways on the Ethernet. The heartbeats stay as they are."""
        self.say(f"the Ethernet is split, and {with_hosts} have hosts")
        self.network_disturbed_at = self.now
        self.is_split = True
        self.with_hosts = set(with_hosts)

    def join_ethernet(self):
        """Connect the Ethernet. The heartbeats stay as they are."""
        self.say("the Ethernet is whole")
        self.network_disturbed_at = self.now
        self.is_split = False
        self.with_hosts = set(self.gateways)

    def is_connected(self, one, other):
        """Return True if some segment carries ARP between two gateways."""
        return not self.is_split and len(one.segments_down | other.segments_down) < 2

    def _do(self, node, effect, decided_ns, won):
        if type(effect) is not LookRound:
            super()._do(node, effect, decided_ns, won)
            return
        self.rounds += 1
        self._found.setdefault((node.id, effect.group), {})
        self._latest[node.id, effect.group] = effect
        self.at(self.now + self.rng.randrange(2 * MS), partial(self._ask, node, effect))
        self.at(self.now + effect.length_ns, partial(self._end_round, node, node.process, effect))

    def _ask(self, node, effect):
        found = self._found.get((node.id, effect.group), {})
        if self.cannot_ask:
            found.update(unsent=True, neighbour=True)  # The requests of hosts still arrive.
            return
        live = set(effect.segments) - node.segments_down
        if live and effect.asks_neighbours and node.id in self.with_hosts:
            found["neighbour"] = True
        if self.has_impostor:
            self._answer_like_a_host(found, live & self.impostor_segments)
        for other in self.nodes.values():
            if other is node or self.is_split or not live - other.segments_down:
                continue
            if self.announces(other, effect.group):
                if self.uses_own_mac and other.id in self.unmarked:
                    self._answer_like_a_host(found, live - other.segments_down)
                else:
                    found["vip"] = VIP
            if effect.competes and node.id < other.id:
                self._found.get((other.id, effect.group), {})["rival"] = True

    def _answer_like_a_host(self, found, segments):
        for segment in sorted(segments):
            answer = ForeignAnswer(segment, VIP, "02:00:00:00:00:07", self.uses_own_mac)
            found["foreign"] = (*found.get("foreign", ()), answer)

    def _end_round(self, node, process, effect):
        if self._latest[node.id, effect.group] is not effect:
            return
        if self.now < node.paused_until:
            self.at(node.paused_until, partial(self._end_round, node, process, effect))
            return
        found = self._found.pop((node.id, effect.group))
        self.say(f"node {node.id} has looked for {effect.group}: {found}")
        self._event(node, process, LookResult(effect.group, **found))
