"""Predict whether the cluster would survive losing one node, link or segment now. Pure.

The prediction uses one node's view: which peers its hafw-leased reaches, which of them vote, and
which could carry each group without losing flows. The peers' reports add whom they hear, why they
are unfit and how they differ from the holder. A loss is survived if no published flow is lost, and
some node that is no worse than the holder forwards the group afterwards. Simultaneous losses are
not considered.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from cluster.lease.burden import EXTENT_BITS
from cluster.lease.damping import NO_UPSTREAM
from cluster.lease.events import LeaseParams
from cluster.lease.two_node import would_hear_peer
from hafw.conditions import Condition, fitness
from hafw.conditions.model import as_condition
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig
from hafw.ipc.messages import SEGMENT_WEIGHT, GroupLeaseStatus, LeasedStatus, PeerStatus
from hafw.status.condition_rows import unfit_of_leased
from hafw.status.differences import Difference
from hafw.status.model import SurvivalRow


class SurvivalVerdict(NamedTuple):
    """Whether a loss would be survived, and why.

    `differs` is True if the successor differs from the holder. `dead` is True if the holder would
    keep the group on a segment without carrier. `unconfirmed` is True if the outcome depends on a
    peer whose report is missing.
    """

    survives: bool
    cause: str
    differs: bool = False
    dead: bool = False
    unconfirmed: bool = False

    @property
    def why(self) -> str:
        """The cause, with what would become of the segment."""
        return ("dead there: " if self.dead else "") + self.cause


class Hearing(NamedTuple):
    """What the peers have reported about the heartbeats that they receive.

    A heartbeat that arrives here does not show that its sender receives any.
    """

    cuts: Collection[tuple[str, str]] = ()
    """Each pair of a peer and a node that the peer does not hear."""
    unknown: Collection[str] = ()
    """The peers without a current report."""


def survival_rows(
    config: ClusterConfig,
    node: str,
    leased: LeasedStatus,
    unfit: Mapping[str, Sequence[Condition | str]] | None = None,
    differ: Callable[[str, str], Sequence[Difference]] = lambda _successor, _holder: (),
    hearing: Hearing | None = None,
    unable: Mapping[tuple[int, str], str] | None = None,
) -> list[SurvivalRow]:
    """Return a row of the table ``survival`` for each group and each possible single loss.

    `unfit` has the reasons why other nodes cannot forward. `differ` returns how a successor
    differs from the holder. `unable` says why traffic would not follow, by group index and node.
    """
    view = _ClusterView(
        config,
        node,
        leased,
        {**(unfit or {}), node: unfit_of_leased(leased)},
        differ,
        hearing or Hearing(),
        unable or {},
    )
    rows: list[SurvivalRow] = []
    for status in leased.groups:
        names = [name for name, group in config.groups.items() if group.index == status.group]
        for name in names:
            rows += [
                {
                    "node": node, "group": name, "kind": kind, "losing": losing,
                    "survives": verdict.survives, "why": verdict.why, "cause": verdict.cause,
                    "differs": verdict.differs, "unconfirmed": verdict.unconfirmed,
                }
                for kind, losing, verdict in view.losses(config.groups[name], status)
            ]  # fmt: skip
    return rows


def _kind_of(reason: Condition) -> tuple[str, ...]:
    """Return what identifies a reason on any node, whatever its interface is called there."""
    return (reason.replace(interface="") if "segment" in reason.fields else reason).identity


class _ClusterView:
    """One node's view of the cluster, from which the effect of each loss is predicted."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        leased: LeasedStatus,
        unfit: Mapping[str, Sequence[Condition | str]],
        differ: Callable[[str, str], Sequence[Difference]],
        hearing: Hearing,
        unable: Mapping[tuple[int, str], str],
    ) -> None:
        self._unable = unable
        self._differ = differ
        self._hearing = hearing
        self._unfit = {name: [*map(as_condition, found)] for name, found in unfit.items() if found}
        self._compared = {
            (candidate.group, config.node_name(candidate.node_id)): candidate
            for candidate in leased.candidates
        }
        self._config = config
        self._node = node
        self._peers = {config.node_name(peer.node_id): peer for peer in leased.peers}
        self._own = {group.group: group for group in leased.groups}
        self._votes = leased.may_vote
        voters = config.voters.members if leased.voters is None else leased.voters.members
        self._members = [config.node_name(node_id) for node_id in voters]
        self._two_node = leased.two_node or leased.has_fallen_back
        if leased.has_fallen_back:  # The witness does not count, even if it is reachable.
            self._members = [name for name, node in config.nodes.items() if node.role == "gateway"]
            self._peers = {
                name: peer for name, peer in self._peers.items() if name in self._members
            }
        self._sole_voter = leased.sole_voter
        self._majority = 1 if self._two_node else len(voters) // 2 + 1

    def losses(
        self, group: GroupConfig, status: GroupLeaseStatus
    ) -> Iterable[tuple[str, str, SurvivalVerdict]]:
        """Yield the kind, name and verdict of each node, link and segment that could be lost."""
        own = self._config.nodes[self._node]
        holder = self._config.node_name(status.holder_id) if status.holder_id else ""
        for name in self._config.nodes:
            yield "node", name, self._without_nodes({name}, group, status.group, holder)
        for link in own.links:
            yield "link", link, self._without_path(link, group, status.group, holder)
        for segment in own.segments:
            yield "segment", segment, self._without_segment(segment, group, status.group, holder)

    # ---- nodes --------------------------------------------------------------------------------

    def _without_nodes(
        self, lost: set[str], group: GroupConfig, index: int, holder: str
    ) -> SurvivalVerdict:
        """Return whether the group would survive the loss of these nodes."""
        left = [name for name in self._members if name not in lost and self._can_vote(name)]
        if self._sole_voter in lost:
            return SurvivalVerdict(False, f"no quorum without {self._sole_voter}, the sole voter")
        if len(left) < self._majority and self._sole_voter not in left:
            remaining = ", ".join(left) or "nobody"
            return SurvivalVerdict(
                False, f"no quorum: {remaining} of {len(self._members)} voters would vote"
            )
        if len(left) == 1 and self._two_node and (dead := self._hiding_peer(left[0], group)):
            return SurvivalVerdict(
                False,
                f"{left[0]} may not decide alone while segment {dead[0]} is dead there: the "
                "other segments carry too few heartbeats",
            )
        if holder and holder not in lost:
            return self._lacks_votes(holder, lost) or SurvivalVerdict(
                True, f"{holder} stays ACTIVE"
            )
        return self._successor(group, index, holder, lambda name: name not in lost, lost)

    def _lacks_votes(self, name: str, lost: Collection[str]) -> SurvivalVerdict | None:
        """Return a verdict unless a node and a majority have shown that they hear each other."""
        if self._majority == 1 or name == self._sole_voter:
            return None
        voters = {voter for voter in self._members if voter not in lost and self._can_vote(voter)}
        involved = voters | {name}
        cuts = sorted(cut for cut in self._hearing.cuts if name in cut and involved >= set(cut))
        voters -= {node for cut in cuts for node in cut if node != name}
        if cuts and len(voters) < self._majority:
            deaf, unheard = cuts[0]
            return SurvivalVerdict(
                False, f"no quorum: {deaf} receives no heartbeats from {unheard}"
            )
        unknown = involved.intersection(self._hearing.unknown)
        if name in unknown or (unknown and len(voters - unknown) < self._majority):
            cause = f"no current report from {' or '.join(sorted(unknown))}"
            return SurvivalVerdict(False, cause, unconfirmed=True)
        return None

    def _successor(
        self,
        group: GroupConfig,
        index: int,
        holder: str,
        stays: Callable[[str], bool],
        gone: Collection[str] = (),
    ) -> SurvivalVerdict:
        """Return whether a candidate for which `stays` is true could take the group over."""
        candidates = [name for name in group.order if stays(name)]
        costs = {
            name: candidate.cost
            for (group_index, name), candidate in self._compared.items()
            if group_index == index
        }
        hindered: list[SurvivalVerdict] = []
        for name in sorted(candidates, key=lambda name: costs.get(name, 0)):
            if self._synced(name, index) and (why := self._unable.get((index, name))):
                hindered.append(SurvivalVerdict(False, why))
            elif self._synced(name, index) and not self._why_worse(name, index, holder):
                if verdict := self._lacks_votes(name, gone):
                    hindered.append(verdict)
                    continue
                found = self._differ(name, holder)
                if lost := [difference.text for difference in found if difference.loses]:
                    return SurvivalVerdict(False, lost[0])
                what = " and ".join(difference.what for difference in found)
                but = f", which differs from the ACTIVE node in {what}" if what else ""
                return SurvivalVerdict(True, f"{name} takes over{but}", differs=bool(what))
        if hindered:
            return hindered[0]
        for name in candidates:
            if self._is_available(name, index) and (why := self._why_worse(name, index, holder)):
                if why == NO_UPSTREAM:
                    return SurvivalVerdict(False, f"{name} could take over, but {why}")
                return SurvivalVerdict(False, f"no fit successor: {name} cannot forward ({why})")
        for name in candidates:
            if self._is_available(name, index):
                return SurvivalVerdict(
                    False, f"no synced successor: {name} is {self._why_not_synced(name, index)}"
                )
        if not candidates:
            return SurvivalVerdict(False, "no successor: the group has no other candidate")
        reasons = (
            f"{name} is in maintenance, not yet a voter, or otherwise out of service"
            if name == self._node or self._peer(name)
            else f"{name} is unreachable"
            for name in candidates
        )
        return SurvivalVerdict(False, f"no successor: {', '.join(reasons)}")

    # ---- links and segments -------------------------------------------------------------------

    def _without_path(
        self, path: str, group: GroupConfig, index: int, holder: str
    ) -> SurvivalVerdict:
        """Return whether the group would survive the loss of one of this node's heartbeat
        paths.
        """
        lost = self._on_same_interface(path)
        cut = {
            name
            for name, peer in self._peers.items()
            if peer.alive and not any(link.alive and link.name not in lost for link in peer.links)
        }
        if cut and self._two_node and self._node in self._members:
            return SurvivalVerdict(
                False,
                f"the only path to {', '.join(sorted(cut))}: both nodes would forward (split "
                "brain)",
            )
        if cut:
            # A link may fail for all nodes. A segment takes only this node's links with it.
            is_alone = self._config.nodes[self._node].role == "witness" or (
                path in self._config.routed.segments
                and all(name in cut for name, peer in self._peers.items() if peer.alive)
            )
            worst = self._without_nodes({self._node} if is_alone else cut, group, index, holder)
            return worst._replace(
                cause=f"the only path to {', '.join(sorted(cut))}: {worst.cause}"
            )
        if not any(peer.alive for peer in self._peers.values()):
            return self._without_nodes(set(), group, index, holder)
        spare = min(
            sum(link.alive and link.name not in lost for link in peer.links)
            for peer in self._peers.values()
            if peer.alive
        )
        return SurvivalVerdict(True, f"every peer is reachable over {spare} or more other paths")

    def _on_same_interface(self, path: str) -> set[str]:
        """Return a link or segment of this node, with the links that share its interface."""
        own = self._config.nodes[self._node]
        device = (own.links.get(path) or own.segments[path]).device
        return {path, *(name for name, link in own.links.items() if link.device == device)}

    def _without_segment(
        self, segment: str, group: GroupConfig, index: int, holder: str
    ) -> SurvivalVerdict:
        """Return whether the group would survive this node losing carrier on a segment."""
        heard = self._without_path(segment, group, index, holder)
        if not heard.survives or segment not in group.segments or holder != self._node:
            return heard
        if segment in group.optional_segments:
            return SurvivalVerdict(True, f"{holder} stays ACTIVE: the segment is optional")
        if segment in self._dead_segments(holder, group):
            return SurvivalVerdict(True, "nothing changes: the segment is dead already")
        moved = self._successor(group, index, holder, lambda name: name != self._node)
        # A successor with other faults still gets the group, if they are lighter.
        others = {
            name: candidate
            for (group_index, name), candidate in self._compared.items()
            if group_index == index
        }
        own = others.pop(holder, None)
        cost = group.segment_weights.get(segment, SEGMENT_WEIGHT) << EXTENT_BITS
        leaves = own and any(
            other.worse and other.synced and other.cost <= own.cost + cost
            for other in others.values()
        )
        return moved._replace(dead=not (moved.survives or moved.unconfirmed or leaves))

    # ---- facts --------------------------------------------------------------------------------

    def _why_worse(self, name: str, index: int, holder: str) -> str:
        """Return the fault that makes a node a worse gateway than the holder, or "" for none."""
        compared = self._compared.get((index, name))
        reasons = self._unfit.get(name, [])
        if compared is None:
            return reasons[0].text if reasons else ""
        if not compared.worse:
            return ""
        shared = {_kind_of(reason) for reason in self._unfit.get(holder, [])}
        if own := [reason for reason in reasons if _kind_of(reason) not in shared]:
            return own[0].text
        # The node's report may be late, or its only other fault is a failing check.
        peer = self._peer(name)
        reason = self._own[index].reason if peer is None else peer.reasons.get(index, "")
        return reason or NO_UPSTREAM

    def _hiding_peer(self, name: str, group: GroupConfig) -> list[str]:
        """Return a node's dead required segments, if they could explain its peer's silence."""
        dead = self._dead_segments(name, group)
        if not dead:
            return []
        groups = LeaseParams.from_config(self._config, name).groups
        params = next(params for params in groups if params.index == group.index)
        return [] if would_hear_peer(params, set(dead)) else dead

    def _dead_segments(self, name: str, group: GroupConfig) -> list[str]:
        """Return the group's required segments on which a node has no carrier or no interface."""
        return [
            str(reason.fields["segment"])
            for reason in self._unfit.get(name, [])
            if reason.kind in (fitness.NO_CARRIER, fitness.NO_INTERFACE)
            if reason.fields["segment"] in {*group.segments} - {*group.optional_segments}
        ]

    def _peer(self, name: str) -> PeerStatus | None:
        """Return a peer's status if it is reachable and has proven its session, else None."""
        peer = self._peers.get(name)
        return peer if peer is not None and peer.alive and peer.proven else None

    def _can_vote(self, name: str) -> bool:
        """Return True if a node is reachable and may vote."""
        if name == self._node:
            return self._votes
        peer = self._peer(name)
        return peer is not None and peer.votes

    def _is_available(self, name: str, index: int) -> bool:
        """Return True if a node is reachable and may carry groups."""
        if name == self._node:  # Only a node that is out of service is unready without a reason.
            return self._own[index].synced or bool(self._own[index].reason)
        peer = self._peer(name)
        return peer is not None and peer.able

    def _synced(self, name: str, index: int) -> bool:
        """Return True if a node is reachable and synced for the group with this index."""
        if name == self._node:
            return self._own[index].synced
        peer = self._peer(name)
        return peer is not None and peer.able and peer.synced.get(index, False)

    def _why_not_synced(self, name: str, index: int) -> str:
        """Return the phrase that says why a node is not synced for a group."""
        peer = self._peer(name)
        reason = self._own[index].reason if peer is None else peer.reasons.get(index, "")
        return f"not synced ({reason or 'it gives no reason'})"
