"""Plan the steps from the voter set in force to the one that Raft has agreed on. Pure.

Raft agrees on who is to vote (`cluster.raft.state.ClusterMember.votes`). The Raft leader's hafwd
checks that once a second, and asks its hafw-leased for one step at a time. The lease core makes a
step safe by itself (`cluster.lease.voters`), whoever asks and whatever Raft believes. Unless it
was forced, a step is not requested while fewer than a majority of the next set would be reachable.
"""

from __future__ import annotations

from cluster.raft.state import ClusterMember, State
from cluster.raft.state_machine import dropped_voters_as_members
from hafw.base.conditions import Condition, hafwd
from hafw.base.conditions.leased import VOTE_PLEDGED
from hafw.base.ipc.messages import LeasedStatus, PeerStatus, VotersRequest

SETTLED_S = 3.0
"""How long a node must have been reachable before it is added: the restart wait M plus a
second.
"""
WAITING_ALARM_S = 10.0


def wanted_change(leased: LeasedStatus, member: ClusterMember) -> bool | None:
    """Return True if a member is to be added to the voters, False if removed, None if neither."""
    if leased.voters is None or not member.votes:
        return None
    add = member.votes == "yes"
    return None if (member.id in leased.voters.members) is add else add


def change_problem(leased: LeasedStatus, member: ClusterMember, *, add: bool) -> str:
    """Return why a member must not be added to the voters now, or removed; "" if it may be."""
    voters = leased.voters
    if voters is None:
        return "leased is of another release"
    if not voters.id:
        return "this node is new and knows no voters yet"
    for condition in leased.conditions:
        if condition.code == VOTE_PLEDGED.code:  # A pledged voter stores no next set (ADR 0014).
            return f"{condition.text}: {condition.remedy(member.name)}"
    if leased.voters_next is not None:
        return f"set {leased.voters_next.id} is not in force yet"
    peer = _peer(leased, member.id)
    if add and member.id != leased.node_id:
        if peer is None or not peer.alive:
            return f"{member.name} is unreachable"
        if not peer.era or peer.voters_id != voters.id:
            return f"{member.name} does not know set {voters.id} yet"
    members = set(voters.members) ^ {member.id}
    if not members:
        return f"{member.name} is the last voter"
    heard, enough = _count_votes(leased, set(voters.members), 0)
    if heard < enough:  # A stored change cannot be taken back, so this is never forced.
        return (
            f"only {heard} of the {len(voters.members)} voters of set {voters.id} are reachable "
            f"and vote, and {enough} are needed to change it"
        )
    if not add and len(members) == 1 and not member.forced:
        return "a single voter would be left: its loss would leave no node ACTIVE"
    if not add and member.id in {group.holder_id for group in leased.groups} and not member.forced:
        return f"{member.name} is ACTIVE: its groups move away first"
    votes, needed = _count_votes(leased, members, member.id if add else 0)
    if votes < needed and not member.forced:
        return (
            f"only {votes} of the {len(members)} resulting voters are reachable and vote, and "
            f"{needed} are needed: no node could hold a group"
        )
    return ""


def redundancy_warning(members: list[int]) -> str:
    """Return a warning if a voter set is too small to survive the loss of one voter, else ""."""
    if len(members) > 2:
        return ""
    if len(members) == 1:
        return "a single voter is left: its loss leaves no node ACTIVE, until one is added"
    return (
        "two voters are left: no gateway takes over by majority after a crash, until one is added"
    )


def describe_change(leased: LeasedStatus | None, member: ClusterMember) -> str:
    """Describe the pending change of a member's voting state; return "" if there is none."""
    if leased is None or leased.voters is None:
        return ""
    follows = leased.voters_next
    in_force = member.id in leased.voters.members
    if follows is not None and (member.id in follows.members) is not in_force:
        return f"{'leaves' if in_force else 'joins'} with set {follows.id}, stored so far"
    add = wanted_change(leased, member)
    if add is None:
        return ""
    words = "to be added" if add else "to be removed"
    problem = change_problem(leased, member, add=add)
    return f"{words}: {problem}" if problem else words


class VoterPlanner:
    """The planner of voter changes. Only the Raft leader's acts, so that normally one node
    asks.
    """

    def __init__(self) -> None:
        self._reachable_since: dict[int, float] = {}
        self._waiting: dict[str, float] = {}

    def observe(
        self, leased: LeasedStatus, state: State, *, leads: bool, now: float
    ) -> VotersRequest | None:
        """Return the next change of the voter set to request from hafw-leased, or None."""
        voters = leased.voters
        if voters is None or not voters.id or leased.two_node:
            return None
        self._track_reachable(leased, now)
        found: list[tuple[int, bool, int]] = []
        waiting = []
        for member in (*state.members, *dropped_voters_as_members(state)) if leads else ():
            add = wanted_change(leased, member)
            if add is None:
                continue
            problem = change_problem(leased, member, add=add)
            if not problem and add and not self._settled(leased, member.id, now):
                problem = f"{member.name} has only just become reachable"
            if problem:
                waiting.append(f"{member.name} is to {'vote' if add else 'leave'}: {problem}")
                continue
            members = set(voters.members) ^ {member.id}
            votes, needed = _count_votes(leased, members, member.id if add else 0)
            found.append((needed - votes, not add, member.id))
        self._waiting = {text: self._waiting.get(text, now) for text in waiting}
        if not found:
            return None
        _, _, node = min(found)  # The step that leaves the most spare votes; additions first.
        return VotersRequest(voters.id + 1, sorted(set(voters.members) ^ {node}))

    def conditions(self, now: float) -> list[Condition]:
        """Return a warning for each voter change that has been blocked for `WAITING_ALARM_S`."""
        return [
            hafwd.VOTER_CHANGE_WAITING(text=text)
            for text, since in self._waiting.items()
            if now - since >= WAITING_ALARM_S
        ]

    def _track_reachable(self, leased: LeasedStatus, now: float) -> None:
        """Update since when each peer has been reachable without a break."""
        heard = {peer.node_id for peer in leased.peers if peer.alive and peer.era}
        self._reachable_since = {node: self._reachable_since.get(node, now) for node in heard}

    def _settled(self, leased: LeasedStatus, node: int, now: float) -> bool:
        """Return True if a node has been up and reachable for long enough to become a voter."""
        if node == leased.node_id:
            return leased.now_ns >= leased.votes_from_ns
        return now - self._reachable_since.get(node, now) >= SETTLED_S


def _peer(leased: LeasedStatus, node: int) -> PeerStatus | None:
    """Return hafw-leased's status of the peer with this node id, or None."""
    return next((peer for peer in leased.peers if peer.node_id == node), None)


def _count_votes(leased: LeasedStatus, members: set[int], newcomer: int) -> tuple[int, int]:
    """Return how many of `members` are reachable and vote, and how many are a majority.

    The node `newcomer` is counted as voting.
    """
    number = 0 if leased.voters is None else leased.voters.id
    voting = {
        peer.node_id
        for peer in leased.peers
        if peer.alive and peer.votes and peer.voters_id == number
    } | {newcomer}
    if leased.may_vote:
        voting.add(leased.node_id)
    return len(voting & members), len(members) // 2 + 1
