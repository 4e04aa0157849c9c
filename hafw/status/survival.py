"""Predict whether the cluster would survive losing one node, link or segment now. Pure.

The local hafw-leased says which peers vote, and which could carry each group without losing flows.
The reports add whom each node hears (`hafw.status.connectivity`), and what would spoil a takeover
(`hafw.status.successor`). The losses of all nodes are considered, whichever node is asked.

A segment is lost at one gateway's port, with everything else that uses the port. A link is lost in
that way too, or for all nodes at once. A loss is survived if no published flow is lost, and some
node that is no worse than the holder forwards the group afterwards (ADR 0021).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

from cluster.lease.burden import EXTENT_BITS
from cluster.lease.damping import NO_UPSTREAM
from cluster.lease.events import LeaseParams
from cluster.lease.ground import GROUND_CONDITIONS, Ground, Quorum
from cluster.lease.two_node import would_hear_peer
from hafw.base.conditions import Condition, fitness, hafwd
from hafw.base.conditions.leased import (
    ERA_FILE_UNWRITABLE,
    TWO_VOTERS,
    VOTER_TOO_DISTANT,
)
from hafw.base.conditions.model import Failover
from hafw.base.conditions.syncd import VIP_CONFLICT
from hafw.base.ipc.messages import SEGMENT_WEIGHT, GroupLeaseStatus, LeasedStatus, PeerStatus
from hafw.config.attraction.observed import FOLLOWED, STALE
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig
from hafw.status.condition_rows import unfit_of_leased
from hafw.status.connectivity import NO_LOSS, Connectivity, Loss
from hafw.status.differences import Difference, differences_of
from hafw.status.evidence import Evidence, concerns
from hafw.status.model import SurvivalRow
from hafw.status.successor import Obstacle, caused_by, find_obstacles

_ADD_LINK = "repair or add a link that uses another interface of each gateway"
_UNDER_TRAFFIC = "while the hosts send traffic, and wait half a minute"


class SurvivalVerdict(NamedTuple):
    """Whether a loss would be survived, and why.

    `differs` is True if the successor differs from the holder. `dead` is True if the holder would
    keep the group on a segment without carrier. `unconfirmed` is True if the outcome is unknown,
    as when a peer's report is missing; beside `survives`, the successor's ports are untested.
    `assumes` is what remains untested. `do` is the remedy, or else the test of that assumption.
    """

    survives: bool
    cause: str
    differs: bool = False
    dead: bool = False
    unconfirmed: bool = False
    do: str = ""
    assumes: str = ""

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
    unfit: Mapping[str, Sequence[Condition]] | None = None,
    hearing: Hearing | None = None,
    unable: Mapping[tuple[int, str], str] | None = None,
    evidence: Evidence | None = None,
) -> list[SurvivalRow]:
    """Return a row of the table ``survival`` for each group and each possible single loss.

    `unfit` has the reasons why other nodes cannot forward. `unable` says why traffic would not
    follow, by group index and node.
    """
    view = _ClusterView(
        config,
        node,
        leased,
        {**(unfit or {}), node: unfit_of_leased(leased)},
        hearing or Hearing(),
        unable or {},
        evidence or Evidence(),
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
                    "do": verdict.do, "assumes": verdict.assumes,
                }
                for kind, losing, verdict in view.losses(config.groups[name], status)
            ]  # fmt: skip
    return rows


def _kind_of(reason: Condition) -> tuple[str, ...]:
    """Return what identifies a reason on any node, whatever its interface is called there."""
    return (reason.replace(interface="") if "segment" in reason.fields else reason).identity


def _worst(verdicts: Iterable[SurvivalVerdict]) -> SurvivalVerdict:
    """Return the first certain failure, or else doubt, or else untested or other survival."""
    return min(
        verdicts, key=lambda verdict: (verdict.survives, verdict.unconfirmed != verdict.survives)
    )


def _caused_by(node: str, condition: Condition) -> SurvivalVerdict:
    """Return the verdict for a loss that a node's condition would make harmful."""
    return _spoilt_by(caused_by(node, condition))


def _spoilt_by(obstacle: Obstacle) -> SurvivalVerdict:
    """Return the verdict for a loss after which a takeover would meet this obstacle."""
    return SurvivalVerdict(
        False, obstacle.cause, unconfirmed=not obstacle.is_certain, do=obstacle.do
    )


def _list_subjects(differences: Iterable[Difference]) -> str:
    """Return what differs as a phrase, such as ``routes, kernel settings and MTU``."""
    subjects = dict.fromkeys(difference.what for difference in differences)
    names = ["kernel settings" if subject == "sizes" else subject for subject in subjects]
    if len(names) < 2:
        return "".join(names)
    return f"{', '.join(names[:-1])} and {names[-1]}"


def reported_ground(leased: LeasedStatus, node: str) -> Ground:
    """Return the ground on which a node may hold leases, according to hafw-leased."""
    if leased.two_node or leased.has_fallen_back:
        return Ground.SILENCE
    for ground, kind in (*GROUND_CONDITIONS.items(), (Ground.PLEDGE, TWO_VOTERS)):
        for condition in leased.conditions:
            if condition.code == kind.code and condition.fields["peer"] == node:
                return ground
    return Ground.MAJORITY


class _ClusterView:
    """One node's view of the cluster, from which the effect of each loss is predicted."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        leased: LeasedStatus,
        unfit: Mapping[str, Sequence[Condition]],
        hearing: Hearing,
        unable: Mapping[tuple[int, str], str],
        evidence: Evidence,
    ) -> None:
        self._evidence = evidence
        self._obstacles = cache(partial(find_obstacles, config, evidence))
        self._network = Connectivity(config, node, leased, evidence)
        self._group_names = {group.index: name for name, group in config.groups.items()}
        self._unable = unable
        self._differ = cache(partial(differences_of, evidence.rows))
        self._hearing = hearing
        self._unfit = {name: list(found) for name, found in unfit.items() if found}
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
        self._ids = {config.node_name(node_id): node_id for node_id in voters}
        self._members = list(self._ids)
        self._two_node = reported_ground(leased, node) is Ground.SILENCE
        self._quorums = {
            name: Quorum(reported_ground(leased, name), node_id, frozenset(voters))
            for name, node_id in self._ids.items()
        }
        if leased.has_fallen_back:  # The witness does not count, even if it is reachable.
            gateways = [name for name, node in config.nodes.items() if node.role == "gateway"]
            self._members = [name for name in gateways if name in self._ids]
            self._peers = {
                name: peer for name, peer in self._peers.items() if name in self._members
            }
        self._has_fallen_back = leased.has_fallen_back
        self._sole_voter = leased.sole_voter
        self._alive = [node, *(name for name, peer in self._peers.items() if peer.alive)]

    def losses(
        self, group: GroupConfig, status: GroupLeaseStatus
    ) -> Iterable[tuple[str, str, SurvivalVerdict]]:
        """Yield the kind, name and verdict of each node, link and segment that could be lost."""
        nodes = self._config.nodes
        holder = self._config.node_name(status.holder_id) if status.holder_id else ""
        for name in nodes:
            yield "node", name, self._after(Loss(nodes=frozenset([name])), group, holder)

        @cache  # The VLANs of a trunk are one loss.
        def without(name: str, loss: Loss) -> SurvivalVerdict:
            return self._without_ports(name, loss, group, holder)

        owners: dict[tuple[str, str], list[str]] = {}
        for name in sorted(nodes, key=lambda name: name != holder):
            for link in nodes[name].links:
                owners.setdefault(("link", link), []).append(name)
            for segment in nodes[name].segments:
                owners.setdefault(("segment", segment), []).append(name)
        for kind, path in sorted(owners, key=lambda place: place[0]):
            ways = self._ways_to_lose(kind, path, owners[kind, path])
            yield kind, path, _worst(without(name, loss) for name, loss in ways)

    # ---- nodes --------------------------------------------------------------------------------

    def _after(self, loss: Loss, group: GroupConfig, holder: str) -> SurvivalVerdict:
        """Return whether the group would survive a loss."""
        if verdict := self._too_few_voters(loss.nodes, group):
            if name := self._lone_survivor(loss.nodes, group, holder):
                left = [other for other in self._members if other not in loss.nodes]
                has_company = any(self._can_vote(other) for other in left if other != name)
                if not has_company and (held_back := self._held_back(group, holder, name)):
                    return held_back
                cause = f"{verdict.cause}; {name} goes on alone only if a neighbour answers it"
                return verdict._replace(cause=cause, unconfirmed=True)
            return verdict
        for name in group.order:
            is_hit = name in loss.nodes or self._network.lost_segments(name, loss)
            if is_hit and (verdict := self._needed_as_backup(group, name)):
                return verdict
        if not holder or holder in loss.nodes:
            return self._successor(group, holder, loss)
        lost = self._newly_dead(holder, group, loss)
        if outvoted := self._lacks_votes(holder, loss):
            if outvoted.unconfirmed:
                return outvoted
            moved = self._successor(group, holder, loss)
            return moved if moved.survives or lost else outvoted
        if lost:
            return self._hand_over(group, holder, loss, lost)
        return SurvivalVerdict(True, f"{holder} stays ACTIVE")

    def _too_few_voters(self, lost: Collection[str], group: GroupConfig) -> SurvivalVerdict | None:
        """Return a verdict if no node could get a lease without these nodes."""
        left = [name for name in self._members if name not in lost and self._can_vote(name)]
        if self._sole_voter in lost:
            return SurvivalVerdict(False, f"no quorum without {self._sole_voter}, the sole voter")
        if not any(self._is_elected(name, left) for name in left):
            remaining = f"only {', '.join(left)}" if left else "none"
            cause = f"no quorum: {remaining} would be left of {len(self._members)} voters"
            # Under the two-node rules one gateway is enough, so a witness would not help here.
            needs_third = len(self._members) == 2 and not self._two_node
            do = "add a third voter, such as a witness" if needs_third else ""
            return SurvivalVerdict(False, cause, do=do)
        if len(left) == 1 and self._two_node and (dead := self._hiding_peer(left[0], group)):
            return SurvivalVerdict(
                False,
                f"{left[0]} may not decide alone while segment {dead[0]} is dead there: the "
                "other segments carry too few heartbeats",
            )
        return None

    def _lone_survivor(self, lost: Collection[str], group: GroupConfig, holder: str) -> str:
        """Return the gateway that might keep the flows without a majority (ADR 0073), or ""."""
        if self._two_node or not holder:
            return ""
        left = [name for name in group.order if name in self._alive and name not in lost]
        if len(left) != 1:
            return ""
        name = left[0]
        if name != holder and not self._synced(name, group.index):
            return ""
        return name if LeaseParams.from_config(self._config, name).may_take_over_alone else ""

    def _is_elected(self, name: str, voters: Collection[str]) -> bool:
        """Return True if these voters could give a node a lease while all others are silent."""
        granted = [self._ids[voter] for voter in voters]
        return name in self._quorums and self._quorums[name].is_met(granted, is_alone=True)

    def _lacks_votes(
        self, name: str, loss: Loss, *, claims: bool = False
    ) -> SurvivalVerdict | None:
        """Return a verdict unless a node and a majority have shown that they hear each other."""
        if name not in self._quorums or self._is_elected(name, [name]):
            return None
        voters = set()
        obstacles = []
        for voter in self._members:
            if voter in loss.nodes or not self._can_vote(voter):
                continue
            if voter != name and (obstacle := self._lost_vote(name, voter, loss, claims=claims)):
                obstacles.append(obstacle)
            else:
                voters.add(voter)
        if obstacles and not self._is_elected(name, voters):
            return obstacles[0]._replace(cause=f"no quorum: {obstacles[0].cause}")
        unknown = {name, *voters}.intersection(self._hearing.unknown)
        if name in unknown or (unknown and not self._is_elected(name, voters - unknown)):
            cause = f"no current report from {' or '.join(sorted(unknown))}"
            return SurvivalVerdict(False, cause, unconfirmed=True)
        return None

    def _lost_vote(
        self, name: str, voter: str, loss: Loss, *, claims: bool
    ) -> SurvivalVerdict | None:
        """Return why a node would not get a voter's vote for a renewal or claim, if so."""
        for deaf, unheard in sorted(self._hearing.cuts):
            if {deaf, unheard} == {name, voter}:
                return SurvivalVerdict(False, f"{deaf} receives no heartbeats from {unheard}")
        if not self._network.between(name, voter, loss):
            if links := self._network.not_forwarded(name, voter, loss):
                return SurvivalVerdict(False, links[0].text, do=links[0].remedy(name))
            # A peer that is heard here has a path, even if no path has counted a heartbeat yet.
            if loss.ports or self._node not in (name, voter) or name not in self._alive:
                return SurvivalVerdict(False, f"{name} would not reach {voter}", do=_ADD_LINK)
        for distant in self._evidence.of(name, VOTER_TOO_DISTANT):
            if distant.fields["peer"] == voter:
                return _caused_by(name, distant)
        if claims and (unwritable := self._evidence.of(voter, ERA_FILE_UNWRITABLE)):
            return _caused_by(voter, unwritable[0])
        return None

    # ---- successors ---------------------------------------------------------------------------

    def _successor(
        self, group: GroupConfig, holder: str, loss: Loss, *, is_handed: bool = False
    ) -> SurvivalVerdict:
        """Return whether another candidate could take the group over, or be handed it."""
        index = group.index
        candidates = [name for name in group.order if name != holder and name not in loss.nodes]
        hindered: list[SurvivalVerdict] = []
        by_cost: dict[int, list[SurvivalVerdict]] = {}
        for name in candidates:
            if self._synced(name, index) and (why := self._unable.get((index, name))):
                hindered.append(SurvivalVerdict(False, why))
            elif self._synced(name, index) and not self._why_worse(name, index, holder):
                obstacle = self._out_of_reach(holder, name, loss) if is_handed else None
                if self._has_fallen_back and not is_handed:
                    obstacle = self._held_back(group, holder, name)
                if obstacle := obstacle or self._lacks_votes(name, loss, claims=True):
                    hindered.append(obstacle)
                    continue
                compared = self._compared.get((index, name))
                cost = compared.cost if compared else 0
                by_cost.setdefault(cost, []).append(self._takeover(group, holder, name))
        if by_cost:
            # The order can change at run time, so any of the best candidates may get the group.
            verdicts = by_cost[min(by_cost)]
            worst = _worst(verdicts)
            if not worst.survives and any(verdict.survives for verdict in verdicts):
                return worst._replace(unconfirmed=True)
            return worst
        return hindered[0] if hindered else self._no_successor(candidates, index, holder)

    def _held_back(self, group: GroupConfig, holder: str, name: str) -> SurvivalVerdict | None:
        """Return a verdict if a host's answer would stop the look of `name` (ADR 0073)."""
        for conflict in self._evidence.of(holder, VIP_CONFLICT):
            fields = conflict.fields
            if fields["group"] != self._group_names[group.index]:
                continue
            segment = fields["segment"]
            cause = (
                f"without the witness, {name} does not take over while {fields['mac']} answers "
                f"for a VIP on {segment}"
            )
            do = (
                f"start the witness, or remove {fields['address']} from that host; if it is an "
                f"ARP proxy, add {segment} to the group's ignore_conflicts"
            )
            return SurvivalVerdict(False, cause, do=do)
        return None

    def _out_of_reach(self, holder: str, name: str, loss: Loss) -> SurvivalVerdict | None:
        """Return a verdict if the holder would keep its lease, but lose touch with a successor.

        The handover then works only if it ends before the successor counts as unready.
        """
        if not self._network.between(holder, name, loss):
            cause = f"{holder} would keep its lease, but lose contact with {name}"
            return SurvivalVerdict(False, cause, unconfirmed=True, do=_ADD_LINK)
        if not self._network.replicates(holder, name, loss):
            cause = f"replication to {name} would stop before {holder} has handed over"
            return SurvivalVerdict(
                False,
                cause,
                unconfirmed=True,
                do=f"{_ADD_LINK}, or add a segment to sync.segments",
            )
        return None

    def _takeover(self, group: GroupConfig, holder: str, name: str) -> SurvivalVerdict:
        """Return whether the traffic would go on after the gateway `name` has got the lease."""
        if not self._config.sync.enabled:
            return SurvivalVerdict(False, "flows are not replicated", do="set sync.enabled: true")
        obstacles = self._obstacles(self._group_names[group.index], name, holder)
        verdicts = [*map(_spoilt_by, obstacles), *filter(None, [self._stale_hosts(group)])]
        if verdicts:
            return _worst(verdicts)
        what = _list_subjects(self._differ(name, holder))
        but = f", which differs from the ACTIVE node in {what}" if what else ""
        assumes, test = self._assumptions(group, name)
        return SurvivalVerdict(
            True,
            f"{name} takes over{but}",
            differs=bool(what),
            unconfirmed=self._has_untested_ports(group, name),
            do=test,
            assumes=assumes,
        )

    def _has_untested_ports(self, group: GroupConfig, name: str) -> bool:
        """Return True if nothing shows that a gateway's ports pass a group's virtual MAC."""
        return any(segment in group.vips for segment in self._evidence.untested.get(name, ()))

    def _assumptions(self, group: GroupConfig, name: str) -> tuple[str, str]:
        """Return what a takeover by the gateway `name` relies on, and how to test that."""
        assumed = []
        test = ""
        ethernet = set(group.vips).difference(self._config.routed.segments)
        if ethernet and self._has_fallen_back:
            assumed.append(f"a router or host answers {name} by ARP")
            test = f"ping a router from {name}"
        unprobed = ethernet.intersection(self._config.quiet_segments) - {*group.ignore_conflicts}
        if unprobed and self._has_fallen_back:
            segments = " and ".join(sorted(unprobed))
            assumed.append(f"no other machine answers for the VIPs on {segments}")
            test = f"take {segments} out of quiet_segments for a minute"
        if self._has_untested_ports(group, name):
            assumed.append(f"the ports of {name} pass the virtual MAC")
            test = f"switch over once: hafwctl group move {self._group_names[group.index]} {name}"
        results = {segment: self._evidence.hosts.get(segment, {}) for segment in group.own_mac}
        untested = [segment for segment in results if {*results[segment].values()} != {FOLLOWED}]
        if untested:
            assumed.append(f"the hosts on {' and '.join(untested)} accept a new MAC for the VIPs")
            test = f"switch over with hafwctl group move {_UNDER_TRAFFIC}"
        return " and ".join(assumed), test

    def _stale_hosts(self, group: GroupConfig) -> SurvivalVerdict | None:
        """Return a verdict if hosts have ignored a move, and have not followed a later one."""
        for segment in group.own_mac:
            for node, result in sorted(self._evidence.hosts.get(segment, {}).items()):
                if result == STALE:
                    cause = f"hosts on {segment} kept the MAC of {node} after the group had left"
                    do = (
                        "make them accept gratuitous ARP; then move the group away from "
                        f"{node} {_UNDER_TRAFFIC}"
                    )
                    return SurvivalVerdict(False, cause, do=do)
        return None

    def _needed_as_backup(self, group: GroupConfig, name: str) -> SurvivalVerdict | None:
        """Return a verdict if a group's traffic depends on a gateway in any role."""
        for condition in self._evidence.having(name, Failover.NEEDS_BACKUP):
            if concerns(self._config, self._group_names[group.index], condition):
                return _caused_by(name, condition)
        return None

    def _no_successor(self, candidates: list[str], index: int, holder: str) -> SurvivalVerdict:
        """Return why none of the candidates is ready to take a group over."""
        for name in candidates:
            if self._is_available(name, index) and (why := self._why_worse(name, index, holder)):
                obstacles = self._obstacles(self._group_names[index], name, holder)
                for obstacle in obstacles if name not in self._unfit else ():
                    if obstacle.is_own and obstacle.is_certain:
                        return _spoilt_by(obstacle)
                if why in (NO_UPSTREAM, fitness.POLICY_OUTDATED().text):
                    return SurvivalVerdict(False, f"{name} could take over, but {why}")
                return SurvivalVerdict(False, f"no fit successor: {name} cannot forward ({why})")
        for name in candidates:
            if self._is_available(name, index):
                return SurvivalVerdict(
                    False, f"no synced successor: {name} is {self._why_not_synced(name, index)}"
                )
        if not candidates:
            cause = "no successor: the group has no other candidate"
            return SurvivalVerdict(False, cause, do="add another gateway to the group's order")
        reasons = (
            f"{name} is in maintenance, not yet a voter, or otherwise out of service"
            if name == self._node or self._peer(name)
            else f"{name} is unreachable"
            for name in candidates
        )
        return SurvivalVerdict(False, f"no successor: {', '.join(reasons)}")

    # ---- links and segments -------------------------------------------------------------------

    def _ways_to_lose(self, kind: str, path: str, owners: list[str]) -> Iterator[tuple[str, Loss]]:
        """Yield each way to lose a link or segment, with the node that it is described from."""
        stands_alone = kind == "link" and path not in self._config.segment_links
        if stands_alone:
            yield owners[0], Loss(ports=frozenset((name, path) for name in owners))
        for name in owners:
            loss = self._network.port_loss(name, path)
            # The port under a tunnel or VLAN is judged in the row of its segment.
            if not (stands_alone and self._network.lost_segments(name, loss)):
                yield name, loss

    def _without_ports(
        self, name: str, loss: Loss, group: GroupConfig, holder: str
    ) -> SurvivalVerdict:
        """Return whether the group would survive a loss of ports, of which `name` has one."""
        peers = [peer for peer in self._alive if self._network.between(name, peer)]
        cut = self._network.cut_off(name, peers, loss) if name in self._alive else []
        only_path = f"the only path {'' if name == holder else f'from {name} '}to {', '.join(cut)}"
        segments = self._network.lost_segments(name, loss)
        if self._two_node and name in self._members and set(cut) & set(self._members):
            ethernet = segments.difference(self._config.routed.segments)
            if not self._hiding_peer(name, group, ethernet):
                cause = f"{only_path}: both nodes would forward (split brain)"
                return SurvivalVerdict(False, cause, do=f"{_ADD_LINK}, or add a witness")
            loss = Loss(nodes=frozenset([name]))  # It may not decide alone, and stands back.
        verdict = self._after(loss, group, holder)
        if verdict.survives and not segments and (doubt := self._relay_cut(group, holder, loss)):
            return doubt
        if segments:
            return verdict
        if cut:
            return verdict._replace(cause=f"{only_path}: {verdict.cause}")
        if not (verdict.survives and peers):
            return verdict
        for peer in peers:
            if (
                name == holder
                and peer in group.order
                and not self._network.replicates(name, peer, loss)
            ):
                return SurvivalVerdict(True, f"{verdict.cause}, but replication to {peer} stops")
        spare = min(len(self._network.between(name, peer, loss)) for peer in peers)
        return SurvivalVerdict(True, f"every peer is reachable over {spare} or more other paths")

    def _relay_cut(self, group: GroupConfig, holder: str, loss: Loss) -> SurvivalVerdict | None:
        """Return a verdict if routers may send to a BACKUP that could no longer relay."""
        routed = set(self._config.routed_segments_of(group))
        if not routed or holder not in group.order:
            return None
        shards = self._config.shards
        is_shard = shards is not None and self._group_names[group.index] in shards.groups
        is_followed = not is_shard and (group.aws or routed <= {*group.announce})
        for name in group.order:
            if is_followed and not self._evidence.of(name, hafwd.STILL_RELAYING):
                continue
            relays = name in self._alive and self._network.relays(holder, name, NO_LOSS)
            if relays and not self._network.relays(holder, name, loss):
                cause = f"{name} could no longer relay packets to {holder}"
                return SurvivalVerdict(False, cause, unconfirmed=True, do=_ADD_LINK)
        return None

    def _hand_over(
        self, group: GroupConfig, holder: str, loss: Loss, lost: set[str]
    ) -> SurvivalVerdict:
        """Return whether the group would leave a holder that has lost these segments."""
        moved = self._successor(group, holder, loss, is_handed=True)
        # A successor with other faults still gets the group, if they are lighter.
        others = {
            name: candidate
            for (group_index, name), candidate in self._compared.items()
            if group_index == group.index
        }
        own = others.pop(holder, None)
        weight = sum(group.segment_weights.get(segment, SEGMENT_WEIGHT) for segment in lost)
        cost = weight << EXTENT_BITS
        leaves = own and any(
            other.worse and other.synced and other.cost <= own.cost + cost
            for other in others.values()
        )
        has_successor = any(
            self._synced(name, group.index) and not self._why_worse(name, group.index, holder)
            for name in group.order
            if name != holder
        )
        return moved._replace(dead=not (has_successor or leaves))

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

    def _newly_dead(self, name: str, group: GroupConfig, loss: Loss) -> set[str]:
        """Return the group's required segments that work on a node, but not after a loss."""
        lost = self._network.lost_segments(name, loss).intersection(group.segments)
        return lost.difference(group.optional_segments, self._dead_segments(name, group))

    def _hiding_peer(self, name: str, group: GroupConfig, lost: Collection[str] = ()) -> list[str]:
        """Return a node's dead required segments, if they could explain its peer's silence."""
        dead = self._dead_segments(name, group)
        dead += sorted({*lost}.intersection(group.segments).difference(group.optional_segments))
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
