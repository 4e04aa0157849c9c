"""The steps of `hafwctl node replace` and `node add`, which bring a new machine into the cluster.

Each step is chosen by the state of the cluster alone, so both commands can be run again after an
interruption, on any gateway.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from typing import Literal

from cluster.raft.state import (
    AddToken,
    ClearLosses,
    ClusterMember,
    Join,
    SetMemberState,
    SetVotes,
    decode_state,
    hash_token,
)
from cluster.raft.state_machine import find_member
from hafw.cli.backup import files_in_force
from hafw.cli.raft import ask_raft, propose
from hafw.cli.restart import ask_own_hafwd, follow_roll, read_roll
from hafw.cli.revision import apply_revision
from hafw.cli.scope import Scope
from hafw.cli.setup_command import invite, print_pack_commands, say
from hafw.cli.show.outcome import DryRunEnded, changing, outcome
from hafw.cli.status import collect
from hafw.cli.voters import ask_leased, wait_for_change
from hafw.clients import api
from hafw.conditions.comparison import CLUSTER_FILE_DIFFERS
from hafw.config.load import load_installed_cluster
from hafw.config.model import ClusterConfig
from hafw.config.sections import RESTART_WAIT_MS
from hafw.errors import RefusedError
from hafw.ipc.messages import PeerStatus
from hafw.membership.voters import change_problem
from hafw.paths import NodePaths
from hafw.setup.adapt import read_cluster
from hafw.setup.join_server import PORT, JoinServer
from hafw.setup.node_files import NodeFiles, with_policy_at
from hafw.status.gather import node_namespace

POLL_S = 0.2
VOTE_S = 10.0
"""How long a voter that has just started may take to vote. After that it has lost its state."""
CHANGE_S = 60.0
"""The limit for each wait for Raft or for the voter set."""


def running_config(scope: Scope) -> ClusterConfig:
    """Return the cluster.yaml that the scope's only gateway runs. Raises HafwError."""
    return read_cluster(ask_own_hafwd(NodePaths(scope.nodes[0]), api.RunningFile())["text"])


def apply_new_node(scope: Scope, name: str, *, yes: bool) -> ClusterConfig:
    """Have all running nodes take a cluster.yaml with the new node; return that configuration.

    Raises HafwError.
    """
    paths = NodePaths(scope.nodes[0])
    if (roll := read_roll(paths)) and roll.state == "running":
        with changing():
            follow_roll(paths)
    if name not in (running := running_config(scope)).nodes:
        _apply_edit(scope, running, name, yes=yes)

    def files_agree() -> bool:
        """Return True if all nodes that report run the same cluster.yaml."""
        codes = [row.get("code") for row in collect(scope)["problems"]]
        return CLUSTER_FILE_DIFFERS.code not in codes

    if not _wait(files_agree, VOTE_S):
        raise RefusedError(
            "not all nodes run the same cluster.yaml: see hafwctl status, finish the restart with "
            "hafwctl cluster restart NODE..., and run this command again"
        )
    return running_config(scope)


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
        # The vote comes last, because a node that votes is taken to be complete.
        self._set_online()
        self._change_vote("yes")

    def _is_readmitted(self) -> bool:
        """Return True if a sole voter will readmit this voter's new machine (ADR 0054)."""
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
        voters = ask_leased(self._scope)[1].voters
        return voters is not None and self._id in voters.members

    def _member(self) -> ClusterMember | None:
        """Return Raft's record of the node, or None if it has none."""
        return find_member(decode_state(ask_raft(self._scope)[1].state), self.name)

    def _await_member(self) -> ClusterMember:
        """Return Raft's record of the node, once it can be changed. Raises RefusedError."""
        if ask_raft(self._scope, within_s=CHANGE_S)[1].read_only:
            raise RefusedError(
                "there is no Raft leader, which requires a majority of the members: see hafwctl "
                "status, and run this command again"
            )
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
                    f"gateway may not connect to TCP port {PORT} there, use --by-hand instead."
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


def _wait(condition: Callable[[], bool], within_s: float) -> bool:
    """Wait until the condition holds; return False if it does not in time."""
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True
