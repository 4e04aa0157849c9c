"""The stream simulation with a segment as a fallback for sync links that stay dead.

`sync.peers.detour` is real, like the stream's cores. The segment is as lossy as a link and carries
what the detours route over it. Probes use the segment and the links twice a second, and the
segment again when a detour doubts a peer. The seed chooses which links stay dead (all, all in one
direction, or those of one node) and whether a node restarts then. Liveness is still required.
"""

from sync.peers.detour import Detour, segment_name
from sync.peers.link_state import PROBE_S
from tests.simulation.stream_world import BEACON_S, TURBULENT_S, StreamWorld

LAN = segment_name("lan")
RESTART_IN_THE_CUT = 0.3
_SEGMENT = 99
"""The link number that stands for the segment."""


class DetourWorld(StreamWorld):
    """A StreamWorld with a segment. `detour` is the core under test, or a faulty replacement."""

    def __init__(self, seed, *, detour=Detour):
        super().__init__(seed)
        self._core = detour
        self._detours: dict[int, Detour] = {}
        """Detours by session, so that a restarted syncd gets a new one."""
        self._deaf: dict[tuple[int, int], list[int]] = {}
        """For each beacon's (session, seq), the peers that its sender does not hear over links."""
        self.dead = self.rng.choice(("all", "one way", "one node"))

    def detour_of(self, node):
        session = node.run.session
        if session not in self._detours:
            peers = {n: [LAN] for n in self.numbers if n != node.number}
            self._detours[session] = self._core(peers, beacon_s=BEACON_S)
        return self._detours[session]

    # -- the network

    def _cut(self, link, sender, to):
        if link == _SEGMENT:
            return False
        if not self.calm:
            return super()._cut(link, sender, to)
        match self.dead:
            case "all":
                return True
            case "one way":
                return sender < to
            case _:
                return 1 in (sender, to)

    def way(self, one, other):
        there, back = (
            self.detour_of(self.node(number)).away.get(peer)
            for number, peer in ((one, other), (other, one))
        )
        return super().way(one, other) or bool(there and back)

    def multicast(self, datagram):
        detour = self.detour_of(self.node(datagram.sender))
        if datagram.kind == "beacon":
            detour.work(now=self.now)
            for peer in detour.doubted:
                self._carry(_SEGMENT, peer, self.node(datagram.sender).datagram("probe", None))
            self._deaf[datagram.session, datagram.seq] = detour.deaf
        super().multicast(datagram)
        for peer, over in detour.away.items():
            if over:
                self._carry(_SEGMENT, peer, datagram)

    def unicast(self, to, datagram, *, everywhere=False, attempt=0):
        super().unicast(to, datagram, everywhere=everywhere, attempt=attempt)
        away = self.detour_of(self.node(datagram.sender)).away
        if to in away and (everywhere or away[to]):
            self._carry(_SEGMENT, to, datagram)

    def _carry(self, link, to, datagram):
        if self._cut(link, datagram.sender, to):
            return
        node, faults = self.node(to), self.faults

        def arrive():
            if self.now >= node.paused_until:
                self._note(link, node, datagram)
            node.hear(datagram)

        self.over_a_link(
            arrive, loss=faults.loss, duplicate=faults.duplicate, delay_s=faults.delay_s
        )

    def _note(self, link, node, datagram):
        """Pass a received beacon or probe to the detour, by the rules of `sync.peers.inbox`."""
        detour, sender = self.detour_of(node), datagram.sender
        way = LAN if link == _SEGMENT else "link"
        if node.stream.accepted_session(sender) != datagram.session:
            if datagram.kind == "probe":
                node.on_effects(node.stream.on_sign(sender, datagram.session, now=self.now))
        elif datagram.kind == "beacon":
            deaf = self._deaf[datagram.session, datagram.seq]
            detour.on_beacon(sender, way, deaf=node.number in deaf)
        elif datagram.kind == "probe":
            detour.on_probe(sender, way, (), now=self.now)

    # -- the run

    def run(self):
        for node in self.nodes:
            self._every(PROBE_S, lambda node=node: self._probe(node), node)  # type: ignore[misc]
        if self.rng.random() < RESTART_IN_THE_CUT:
            node = self.rng.choice(self.nodes)
            self.at(TURBULENT_S + 0.05, node.start)
        return super().run()

    def _probe(self, node):
        for peer in self.numbers:
            if peer != node.number:
                for way in (*range(self.links), _SEGMENT):
                    self._carry(way, peer, node.datagram("probe", None))
