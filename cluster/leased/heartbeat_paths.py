"""Choose the links and segments over which each lease datagram is sent. Pure.

A gateway may have a hundred VLANs, and fifty heartbeats a second on each would cost more than the
rest of the lease. So a datagram goes over every link and over `SEGMENTS_PER_ROUND` segments, in
round robin. The cost is independent of the number of segments, and each is still tested. All paths
are used while contact with a peer is in doubt (`cluster.lease.view.NodeView.choose_paths`), and
always in two-node mode.

`MulticastTracker` finds the peers whose multicast arrives over every path. Such a peer is told so
in each heartbeat, and then leaves out its unicast copies (ADR 0002).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import cycle

import msgspec
from msgspec.structs import replace

from cluster.lease.events import is_unicast_link
from hafw.config.model import ClusterConfig

SEGMENTS_PER_ROUND = 2
LOSSLESS_DATAGRAMS = 100
"""How many of a peer's datagrams must arrive without a loss before its multicast is trusted."""


class PathPlan(msgspec.Struct, frozen=True):
    """A heartbeat path: a link or segment, with its device and the peers' addresses on it.

    The path carries one in every `turns` datagrams.
    """

    name: str
    device: str
    peers: dict[int, str] = msgspec.field(default_factory=dict)
    link: bool = False
    turns: int = 1
    unicast_from: str = ""
    """This node's address on a link without multicast (`is_unicast_link`)."""
    on_segment: bool = False
    """True for a link on a segment, where any host can send to this node."""
    prevents_split_brain: bool = False
    """True for a segment if the quorum lets a gateway act on its peer's silence."""
    is_routed: bool = False


def plan_paths(config: ClusterConfig, node_name: str) -> list[PathPlan]:
    """Return a heartbeat path for each link and each IPv4 segment that is not quiet or routed.

    A link on a segment takes the place of that segment.
    """
    own = config.nodes[node_name]
    segment_links = config.segment_links
    plans: list[PathPlan] = []
    others = [node for name, node in config.nodes.items() if name != node_name]
    for name, link in own.links.items():
        peers = {
            node.id: str(node.links[name].address.ip) for node in others if name in node.links
        }
        source = str(link.address.ip) if is_unicast_link(config, node_name, name) else ""
        shared = name in segment_links
        plan = PathPlan(
            name, link.device, peers, link=True, unicast_from=source, on_segment=shared
        )
        plans.append(replace(plan, is_routed=name in config.routed.links))
    unused = {*config.silent_segments, *segment_links.values()}
    addressed = {
        name: port
        for name, port in own.segments.items()
        if port.ipv4 is not None and name not in unused
    }
    # Two-node mode acts on the peer's silence, which must not be caused by one failed path.
    turns = 1 if config.quorum == "two-node" else -(-len(addressed) // SEGMENTS_PER_ROUND)
    acts_on_silence = config.quorum == "two-node" or config.falls_back
    for name, port in addressed.items():
        on_segment = {
            node.id: node.segments[name].ipv4 for node in others if name in node.segments
        }
        peers = {
            node: str(address.ip) for node, address in on_segment.items() if address is not None
        }
        plans.append(
            PathPlan(name, port.device, peers, turns=turns, prevents_split_brain=acts_on_silence)
        )
    return plans


def rounds(plans: Sequence[PathPlan]) -> list[list[int]]:
    """Return the cycle of path selections: for each datagram in turn, indexes into `plans`."""
    always = [place for place, plan in enumerate(plans) if plan.turns == 1]
    in_turn = [place for place, plan in enumerate(plans) if plan.turns > 1]
    starts = range(0, len(in_turn), SEGMENTS_PER_ROUND)
    return [always + in_turn[start : start + SEGMENTS_PER_ROUND] for start in starts] or [always]


class PathRotation:
    """The round robin over heartbeat paths, kept separately for each recipient.

    With one shared position, a heartbeat that sends two datagrams to different peers would show
    each peer the same segments forever.
    """

    def __init__(self, plans: Sequence[PathPlan]) -> None:
        self._rounds = rounds(plans)
        self._of: dict[int, Iterator[list[int]]] = {}

    def next(self, to: int) -> list[int]:
        """Return the indexes of the paths for the next datagram to node `to` (0 for all)."""
        if to not in self._of:
            self._of[to] = cycle(self._rounds)
        return next(self._of[to])


class _PeerMulticast(msgspec.Struct):
    """The reception of one peer's datagrams for all nodes, which are numbered as they arrive."""

    turns: dict[str, int]
    """The paths to the peer. Each carries one in this many datagrams."""
    due: dict[str, int]
    """The number by which each path must have delivered its next multicast copy."""
    count: int = 0
    last_loss: int = 0


class MulticastTracker:
    """A record of which peers' multicast arrives over every path without loss.

    A loss shows as a datagram that only other paths have delivered. The multicast of a peer with
    a single path is therefore never trusted. Datagrams are counted instead of time, so a late loop
    finds no loss.
    """

    def __init__(self, plans: Sequence[PathPlan]) -> None:
        self._peers: dict[int, _PeerMulticast] = {}
        for plan in plans:
            for node in plan.peers:
                peer = self._peers.setdefault(node, _PeerMulticast({}, {}))
                peer.turns[plan.name] = peer.due[plan.name] = plan.turns

    def count(self, sender: int) -> int:
        """Count a new datagram that `sender` sent to all nodes, and return its number."""
        peer = self._peers.get(sender)
        if peer is None:
            return 0
        peer.count += 1
        return peer.count

    def on_multicast(self, sender: int, number: int, path: str) -> None:
        """Record that the datagram with this number has arrived over `path` by multicast."""
        peer = self._peers.get(sender)
        # A higher number comes from the tracker that this one has replaced.
        if peer is None or path not in peer.due or not 0 < number <= peer.count:
            return
        if number > peer.due[path]:
            peer.last_loss = peer.count
        peer.due[path] = max(peer.due[path], number + peer.turns[path])

    def trusted(self) -> frozenset[int]:
        """Return the peers that need not send unicast copies. Read all paths before the call."""
        found = []
        for node, peer in self._peers.items():
            # The copies of the last two datagrams may still be on their way.
            if peer.count > min(peer.due.values()) + 1:
                peer.last_loss = peer.count
            if len(peer.due) > 1 and peer.count - peer.last_loss >= LOSSLESS_DATAGRAMS:
                found.append(node)
        return frozenset(found)
