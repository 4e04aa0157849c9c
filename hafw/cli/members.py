"""The steps of `hafwctl node add`, `node replace` and `node remove`.

Each step is chosen by the state of the cluster alone, so the commands can be run again after an
interruption.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Collection
from typing import Literal

from msgspec.structs import replace

from cluster.membership.voters import change_problem
from cluster.raft.state import (
    AddToken,
    ClearLosses,
    ClusterMember,
    DroppedVoter,
    DropVoter,
    Join,
    Leave,
    SetMemberState,
    SetVotes,
    State,
    decode_state,
    hash_token,
)
from cluster.raft.state_machine import dropped_voters_as_members, find_member
from hafw.base.conditions.comparison import CLUSTER_FILE_DIFFERS
from hafw.base.conditions.hafwd import RESTART_RUNNING, REVISION_NEEDS_RESTART
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import PeerStatus
from hafw.base.paths import NodePaths
from hafw.cli.backup import files_in_force
from hafw.cli.config.revision import apply_revision
from hafw.cli.raft import ask_raft, propose
from hafw.cli.restart import ask_own_hafwd, follow_roll, read_roll
from hafw.cli.scope import Scope
from hafw.cli.setup_command import invite, print_pack_commands, say
from hafw.cli.show.outcome import DryRunEnded, changing, outcome
from hafw.cli.status import collect
from hafw.cli.voters import ask_leased, wait_for_change
from hafw.config.changes import Effect, compare_configs
from hafw.config.load import load_installed_cluster, read_cluster
from hafw.config.model import ClusterConfig
from hafw.config.sections import JOIN_PORT, RESTART_WAIT_MS
from hafw.runtime.clients import api
from hafw.runtime.clients.namespace import node_namespace
from hafw.status.model import ReportRow
from hafw.status.verdict import newest_reports
from hafw.tools.setup.join_server import JoinServer
from hafw.tools.setup.node_files import NodeFiles, with_policy_at

POLL_S = 0.2
VOTE_S = 10.0
"""How long a voter that has just started may take to vote. After that it has lost its state."""
CHANGE_S = 60.0
"""The limit for each wait for Raft or for the voter set."""
STOP_S = 600.0
"""How long the operator may take to stop a node that is being removed."""
VOTERS_MIN = 3
"""With fewer voters, a majority needs all of them, so none can restart or fail."""
_NO_LEADER = (
    "there is no Raft leader, which requires a majority of the members: see hafwctl status, and "
    "run this command again"
)


def running_config(scope: Scope) -> ClusterConfig:
    """Return the cluster.yaml that the scope's only gateway runs. Raises HafwError."""
    return read_cluster(ask_own_hafwd(NodePaths(scope.nodes[0]), api.RunningFile())["text"])


def apply_new_node(scope: Scope, name: str, *, yes: bool) -> ClusterConfig:
    """Have all running nodes take a cluster.yaml with the new node; return that configuration.

    Raises HafwError.
    """
    finish_restart(scope)
    if name not in (running := running_config(scope)).nodes:
        _apply_edit(scope, running, name, yes=yes)
    _require_same_file(scope)
    finish_restart(scope)
    return running_config(scope)


def finish_restart(scope: Scope) -> None:
    """Wait for the end of a rolling restart that the gateway leads. Raises HafwError."""
    paths = NodePaths(scope.nodes[0])
    if (roll := read_roll(paths)) and roll.state == "running":
        with changing():
            follow_roll(paths)


def require_voters_up(scope: Scope, *, but: Collection[str]) -> None:
    """Raise RefusedError unless the voters, `but` some, are up and run this gateway's release."""
    config = running_config(scope)
    voters = _voter_ids(scope)
    names = [name for name, node in config.nodes.items() if node.id in voters and name not in but]

    def problem() -> str:
        """Return what is wrong with the first of these voters, or ""."""
        reports = _reports(scope)
        alive = {peer.node_id for peer in ask_leased(scope)[1].peers if peer.alive}
        for name in names:
            is_heard = name in scope.nodes or config.nodes[name].id in alive
            if not (is_heard and name in reports and reports[name]["up"]):
                return f"{name} is down: start it, or replace it with hafwctl node replace {name}"
            if other_release := _other_release(scope, reports, name):
                return f"{other_release}: install the same release on both"
        return ""

    if not _wait(lambda: not problem(), VOTE_S):
        raise RefusedError(f"{problem()}. Then run this command again")


def _reports(scope: Scope) -> dict[str, ReportRow]:
    """Return what each node that runs reports about itself."""
    return {row["of"]: row for row in newest_reports(collect(scope))}


def _other_release(scope: Scope, reports: dict[str, ReportRow], name: str) -> str:
    """Return both releases if a node reports another than the local gateway, or else ""."""
    (gateway,) = scope.nodes
    if name not in reports or gateway not in reports:
        return ""
    theirs = reports[name]["release"]
    ours = reports[gateway]["release"]
    if theirs == ours:
        return ""
    return f"{name} runs hafw {theirs}, and {gateway} runs {ours}"


def _voter_ids(scope: Scope) -> set[int]:
    """Return the ids of the voter set in force."""
    voters = ask_leased(scope)[1].voters
    return set() if voters is None else set(voters.members)


def _require_same_file(scope: Scope) -> None:
    """Wait until all nodes run the same cluster.yaml. Raises RefusedError.

    After a boot, the gateway that leads the revision needs a moment to continue its restart.
    """

    def files_agree() -> bool:
        """Return True if all nodes that report run the same cluster.yaml."""
        codes = {row.get("code") for row in collect(scope)["problems"]}
        return codes.isdisjoint({CLUSTER_FILE_DIFFERS.code, REVISION_NEEDS_RESTART.code})

    def is_restarting() -> bool:
        """Return True while any gateway leads a rolling restart, whose steps have time limits."""
        return RESTART_RUNNING.code in {row.get("code") for row in collect(scope)["notes"]}

    while not _wait(files_agree, VOTE_S):
        if is_restarting():
            continue
        raise RefusedError(
            "not all nodes run the same cluster.yaml: see hafwctl status, finish the restart with "
            "hafwctl cluster restart NODE..., and run this command again"
        )


def _apply_edit(scope: Scope, running: ClusterConfig, name: str, *, yes: bool) -> None:
    """Apply the gateway's edited cluster.yaml, which must have the new node. Raises HafwError."""
    if running.quorum == "two-node":
        raise RefusedError(
            "a third node ends `quorum: two-node`, and the two gateways must not differ in that. "
            f"Stop hafwd on both. On each, add {name} to cluster.yaml, remove that line, run "
            "hafwctl config apply --local and start hafwd. Then run this command again; nothing "
            "was changed"
        )
    if name not in load_installed_cluster(scope.config_file).nodes:
        raise RefusedError(
            f"{scope.config_file} has no node {name}. Add it under `nodes` with an unused id, add "
            "a gateway to the `order` of its groups too, and run this command again"
        )
    require_voters_up(scope, but={name})
    apply_revision(scope, yes=yes)
    if outcome().dry_run:
        raise DryRunEnded


class Newcomer:
    """A node of cluster.yaml whose machine is new, as the local gateway in `scope` sees it."""

    def __init__(self, scope: Scope, config: ClusterConfig, name: str) -> None:
        self._scope = scope
        self._config = config
        self.name = name
        (self._gateway,) = scope.nodes
        self._id = config.nodes[name].id
        self._has_fixed_voters = config.quorum == "two-node"
        longer_s = (config.lease.restart_wait_ms - RESTART_WAIT_MS) / 1000
        self._vote_s = VOTE_S + longer_s
        self._change_s = CHANGE_S + longer_s

    def works(self) -> bool:
        """Return True if the node runs and votes. A change under way is awaited first."""
        _wait(lambda: ask_leased(self._scope)[1].voters_next is None, self._change_s)
        _wait(lambda: not (self._runs() and self.is_voter()) or self._votes(), self._vote_s)
        member = self._member()
        return self._votes() and member is not None and member.votes != "no"

    def bring_in(self, *, by_hand: bool, minutes: int) -> None:
        """Give the machine its files, and make it an online voter. Raises HafwError."""
        if self._has_fixed_voters or self._is_readmitted():
            # Raft may have no leader until the new machine runs.
            self._hand_over_files(by_hand=by_hand, minutes=minutes)
            self._set_online()
            return
        if not self._runs():
            self._files()  # A refusal should come before any change.
        if self.is_voter():  # A new machine has forgotten the votes of the old one.
            self._change_vote("no")
        self._hand_over_files(by_hand=by_hand, minutes=minutes)
        _wait(lambda: self.name in _reports(self._scope), VOTE_S)
        if other_release := _other_release(self._scope, _reports(self._scope), self.name):
            raise RefusedError(
                f"{other_release}. Install the release of {self._gateway} on {self.name}, restart "
                "hafwd there, and run this command again. Upgrade the cluster afterwards"
            )
        # The vote comes last, because a node that votes is taken to be complete.
        self._set_online()
        self._change_vote("yes")

    def _is_readmitted(self) -> bool:
        """Return True if a sole voter will readmit this voter's new machine (ADR 0014)."""
        if not self.is_voter():
            return False
        leased = ask_leased(self._scope)[1]
        return leased.has_fallen_back or leased.sole_voter not in ("", self.name)

    def _peer(self) -> PeerStatus | None:
        """Return what the node's heartbeats say, or None if none arrive."""
        peers = ask_leased(self._scope)[1].peers
        return next((peer for peer in peers if peer.node_id == self._id and peer.alive), None)

    def _runs(self) -> bool:
        """Return True if the node's heartbeats arrive."""
        return self._peer() is not None

    def _votes(self) -> bool:
        """Return True if the node is a voter, and its heartbeats say that it votes."""
        peer = self._peer()
        return peer is not None and peer.votes and self.is_voter()

    def is_voter(self) -> bool:
        """Return True if the node is in the voter set in force."""
        return self._id in _voter_ids(self._scope)

    def _member(self) -> ClusterMember | None:
        """Return Raft's record of the node, or None if it has none."""
        return find_member(decode_state(ask_raft(self._scope)[1].state), self.name)

    def _await_member(self) -> ClusterMember:
        """Return Raft's record of the node, once it can be changed. Raises RefusedError."""
        if ask_raft(self._scope, within_s=CHANGE_S)[1].read_only:
            raise RefusedError(_NO_LEADER)
        _wait(lambda: self._member() is not None, CHANGE_S)
        if (member := self._member()) is None:
            raise RefusedError(
                f"the Raft leader's cluster.yaml has no node {self.name}: see hafwctl status"
            )
        return member

    def _change_vote(self, votes: Literal["yes", "no"]) -> None:
        """Add the node to the voters or remove it, unless that is done. Raises HafwError."""
        member = self._await_member()
        add = votes == "yes"

        def problem() -> str:
            """Return why the change cannot be requested now, or ""."""
            leased = ask_leased(self._scope)[1]
            is_done = leased.voters_next is None and self.is_voter() is add
            return "" if is_done else change_problem(leased, member, add=add)

        if not _wait(lambda: not problem(), self._change_s if add else self._vote_s):
            raise RefusedError(
                f"{self.name} cannot be {'added to' if add else 'removed from'} the voters: "
                f"{problem()}. Repair that, and run this command again"
            )
        propose(self._gateway, SetVotes(self.name, votes))
        wait_for_change(self._scope, member, add=add, wait_s=self._change_s)

    def _set_online(self) -> None:
        """End the old machine's drain, maintenance or absence, and forget its failures."""
        state = self._await_member().state
        now = round(time.time())
        if state == "left":
            token = hash_token(secrets.token_urlsafe(16))
            propose(self._gateway, AddToken(token, now + CHANGE_S, now))
            propose(self._gateway, Join(self.name, token, now))
        elif state != "online":
            propose(self._gateway, SetMemberState(self.name, "online", at_s=now))
        propose(self._gateway, ClearLosses(self.name))

    def _files(self) -> NodeFiles:
        """Return the files in force, from which the node gets its own. Raises HafwError."""
        return with_policy_at(self._config.policy, files_in_force(NodePaths(self._gateway)))

    def _hand_over_files(self, *, by_hand: bool, minutes: int) -> None:
        """Give the machine its files and keys, and wait for its heartbeats. Raises HafwError."""
        if self._runs():
            return
        paths = NodePaths(self._gateway)
        deadline = time.monotonic() + 60 * minutes
        files = self._files()
        with changing():
            if by_hand:
                print_pack_commands(self._config, [self.name])
            else:
                say(
                    "On the new machine run `hafwctl setup join`, and paste this line. If this "
                    f"gateway may not connect to TCP port {JOIN_PORT} there, use --by-hand "
                    "instead."
                )
                server = JoinServer(
                    files, [self.name], good_for_s=60.0 * minutes, say=say, invite=invite,
                    running=True,
                )  # fmt: skip
                with node_namespace(self._gateway, paths):
                    asyncio.run(self._serve(server))
        say(f"waiting for heartbeats from {self.name}")
        if not _wait(self._runs, max(deadline - time.monotonic(), CHANGE_S)):
            raise RefusedError(
                f"no heartbeat arrives from {self.name}: see journalctl -u hafwd there, and run "
                "this command again"
            )

    async def _serve(self, server: JoinServer) -> None:
        """Run the server until the node has its files, or runs with those of an earlier try."""
        serving = asyncio.create_task(server.run())
        while not serving.done():
            if await asyncio.to_thread(self._runs):
                serving.cancel()
                return
            await asyncio.wait([serving], timeout=POLL_S)
        serving.result()


class Departure:
    """The removal of a node that the local gateway's edited cluster.yaml no longer has.

    The vote goes first, because a voter that is missing from the configuration counts as down.
    """

    def __init__(self, scope: Scope, running: ClusterConfig, name: str) -> None:
        self._scope = scope
        self._running = running
        self._edited = load_installed_cluster(scope.config_file)
        self._name = name
        self._is_configured = name in running.nodes
        self._change_s = CHANGE_S + (running.lease.restart_wait_ms - RESTART_WAIT_MS) / 1000
        _wait(lambda: ask_leased(scope)[1].voters_next is None, self._change_s)
        ids = {running.node_name(voter): voter for voter in _voter_ids(scope)}
        ids |= {other: node.id for other, node in running.nodes.items()}
        self._id = ids.get(name, 0)

    def is_needed(self) -> bool:
        """Return True if the node is configured or votes. Raises RefusedError."""
        if not self._id:
            _require_same_file(self._scope)
        return bool(self._id)

    def check(self, *, force: bool) -> None:
        """Raise RefusedError if the removal could not be completed, or would risk the majority."""
        name = self._name
        if self._running.quorum == "two-node":
            raise RefusedError("`quorum: two-node` needs both gateways")
        if name in self._edited.nodes:
            raise RefusedError(
                f"{self._scope.config_file} still has {name}. Delete it under `nodes` and from "
                "the `order` of its groups, and run this command again"
            )
        staying = {node.id for node in self._edited.nodes.values()} & _voter_ids(self._scope)
        if len(staying) < VOTERS_MIN and self._edited.quorum != "two-node" and not force:
            raise RefusedError(
                f"only {len(staying)} of the voters would remain, and the loss of one could stop "
                "all traffic; nothing was changed. Add another node first, or use hafwctl node "
                "replace. To accept that risk, add --force"
            )
        if len(staying) >= VOTERS_MIN and self._is_configured:
            for change in compare_configs(self._running, self._edited):
                if change.effect is Effect.REFUSED:
                    raise RefusedError(f"{change.text}: {change.reason}; nothing was changed")
        require_voters_up(self._scope, but=self._running.nodes.keys() - self._edited.nodes.keys())

    def may_forward(self) -> bool:
        """Return True if the node is a gateway that runs, and may hold a group."""
        member = self._member()
        return member.role == "gateway" and member.state != "left" and self._runs()

    def end_vote(self) -> None:
        """Remove the node from the voters, and let it take no group. Raises HafwError."""
        (gateway,) = self._scope.nodes
        voters = _voter_ids(self._scope)
        # `check` has allowed a single voter to remain.
        member = replace(self._member(), forced=len(voters - {self._id}) == 1)

        def problem() -> str:
            """Return why the vote cannot be taken now, or ""."""
            if self._id not in _voter_ids(self._scope):
                return ""
            return change_problem(ask_leased(self._scope)[1], member, add=False)

        if not _wait(lambda: not problem(), VOTE_S):
            raise RefusedError(
                f"{self._name} cannot be removed from the voters: {problem()}. Repair that, and "
                "run this command again"
            )
        if not self._is_configured:
            propose(gateway, DropVoter(self._id, member.forced))
        elif member.state != "left":
            propose(gateway, Leave(self._name, forced=member.forced))
        elif self._id in voters:
            propose(gateway, SetVotes(self._name, "no", member.forced))
        wait_for_change(self._scope, member, add=False, wait_s=self._change_s)

    def apply_edit(self) -> None:
        """Have the other nodes take the edit, once the node has stopped. Raises HafwError."""
        if not self._is_configured:
            return
        voters = _voter_ids(self._scope)
        for name, node in self._running.nodes.items():
            if node.id in voters and name not in self._edited.nodes:
                raise StateError(f"the edit also removes {name}. Next: hafwctl node remove {name}")
        if len(voters) < VOTERS_MIN:
            raise StateError(
                "the remaining nodes cannot restart one at a time. To finish, stop hafwd on all "
                f"nodes, and disable it on {self._name}. Copy cluster.yaml to the others. On "
                "each, run hafwctl config apply --local, and start hafwd"
            )
        with changing():
            say(f"On {self._name}, unless it is gone for good: systemctl disable --now hafwd")
        if not _wait(lambda: not self._runs(), STOP_S):
            raise RefusedError(f"stop hafwd on {self._name}, and run this command again")
        apply_revision(self._scope, yes=True)
        _require_same_file(self._scope)
        if self._name in running_config(self._scope).nodes:
            raise StateError("the edit needs a restart of the nodes: hafwctl cluster restart")

    def _member(self) -> ClusterMember:
        """Return Raft's record of the node, or a placeholder. Raises RefusedError."""
        status = ask_raft(self._scope, within_s=VOTE_S)[1]
        if status.read_only:
            raise RefusedError(_NO_LEADER)
        if member := find_member(decode_state(status.state), self._name):
            return member
        return dropped_voters_as_members(State(dropped=(DroppedVoter(self._id),)))[0]

    def _runs(self) -> bool:
        """Return True if the node's heartbeats arrive."""
        peers = ask_leased(self._scope)[1].peers
        return any(peer.node_id == self._id and peer.alive for peer in peers)


def _wait(condition: Callable[[], bool], within_s: float) -> bool:
    """Wait until the condition holds; return False if it does not in time."""
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True
