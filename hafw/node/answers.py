"""What hafwd's API answers: status gathered now, policy commands, moves relayed to leased."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, assert_never

from msgspec.structs import replace

from hafw.errors import RefusedError
from hafw.instance import process_state
from hafw.messages import (
    LeasedStatus,
    RaftStatus,
    ResyncReply,
    SyncdStatus,
    VerifyReply,
)
from hafw.node.generations.requests import change_lists, change_policy
from hafw.node.group_move import move_group
from hafw.node.local import api
from hafw.node.local.client import Unavailable
from hafw.node.status.facts import DaemonFacts, NodeFacts
from hafw.node.status.gather import (
    SYNC_DISABLED,
    daemon_facts,
    now_ns,
    read_devices,
    read_gates,
    read_traffic,
)
from hafw.node.status.rows import build_tables
from hafw.node.status.sync_rows import resynced, verdicts
from hafw.node.supervisor import ChildReport, ChildState
from hafw.old_names import names_of
from hafw.policy.stored.elements import live_sets

if TYPE_CHECKING:
    from hafw.node.node import Node


Answer = TypeVar("Answer", VerifyReply, ResyncReply)


def _answered(answer: Answer | Unavailable) -> Answer:
    if isinstance(answer, Unavailable):
        raise RefusedError(answer.reason)
    return answer


class Answers:
    """The handler of `hafw.node.local.server.ApiServer`. Raises HafwError to refuse."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def answer(self, request: api.Request) -> dict[str, Any]:
        node = self._node
        match request:
            case api.Ping():
                return {"node": node.name, "pid": os.getpid()}
            case api.Status():
                return build_tables(node.config, await self._facts())
            case api.Metrics():
                return {"page": await node.metrics.page()}
            case api.PolicyShow():
                self._require_gateway()
                tables = build_tables(node.config, await self._facts())
                return dict(tables["policy"][0])
            case api.PolicyApply(file):
                return await self._apply(file)
            case api.PolicyChange():
                self._require_gateway()
                await node.reporter.hear()
                return await change_policy(node.generations, request, self._shares)
            case api.SetChange():
                self._require_gateway()
                return await change_lists(node.generations, request)
            case api.LiveSets():
                return {"sets": await asyncio.to_thread(live_sets)}
            case api.Move():
                return await move_group(node.config, node.name, request)
            case api.DrillsChanged(ended):
                return await node.drills.changed(ended)
            case api.SyncVerify():
                self._require_syncd()
                return verdicts(node.config, _answered(await node.client.verify_async()))
            case api.SyncResync():
                self._require_syncd()
                return resynced(node.config, _answered(await node.client.resync_async()))
            case _:
                assert_never(request)

    def _shares(self, name: str) -> bool:
        reports = (heard.report for heard in self._node.reporter.heard())
        return any(one.node == name and one.policy and one.policy.shares for one in reports)

    async def _apply(self, file: str) -> dict[str, Any]:
        node = self._node
        self._require_gateway()
        record = await node.policy.load(Path(file) if file else None, by_hand=True)
        await node.generations.loaded_by_hand()
        node.policy.decided = True
        node.decide()
        return {
            "node": node.name,
            "hash": record.hash,
            "generation": record.generation,
            "rules": record.rules,
            "file": record.file,
            "seconds": record.seconds,
            "warnings": list(record.warnings),
        }

    def _require_syncd(self) -> None:
        node = self._node
        if not node.is_gateway:
            raise RefusedError(f"{node.name} is a witness: it replicates nothing")
        if not node.wants_syncd:
            raise RefusedError(f"hafw-syncd is off on {node.name}: sync.enabled is false")

    def _require_gateway(self) -> None:
        if not self._node.is_gateway:
            raise RefusedError(f"{self._node.name} is a witness: it has no policy")

    # ---- status ----------------------------------------------------------------------------

    async def recent_facts(self) -> NodeFacts:
        """By the answers of the last round, so that who asks often costs the other daemons
        nothing; afresh if those are old, or the gate has opened or shut since."""
        if (answers := self._node.rounds.recent()) is not None:
            facts = self.facts_of(*answers)
            gates, groups = facts.gates or {}, facts.leased.groups if facts.leased else []
            opened = {index for index, gate in gates.items() if gate.announce_ns > facts.now_ns}
            if opened == {group.group for group in groups if group.active}:
                return facts
        return await self._fresh_facts()

    async def _fresh_facts(self) -> NodeFacts:
        node = self._node
        leased, syncd, raft, _ = await asyncio.gather(
            node.client.ask_leased_async(),
            self._ask_syncd_if_wanted(),
            node.raft.status_async(),
            node.reporter.hear(),
        )
        return self.facts_of(leased, syncd, raft)

    async def _facts(self) -> NodeFacts:
        node, facts = self._node, await self._fresh_facts()
        notes = facts.notes + await node.generations.notes()
        return replace(
            facts, notes=notes, devices=read_devices(node.config, node.name, node.paths)
        )

    def facts_of(
        self,
        leased: LeasedStatus | Unavailable,
        syncd: SyncdStatus | Unavailable | None,
        raft: RaftStatus | Unavailable,
    ) -> NodeFacts:
        """What there is to say of the node, with what its daemons answered just now; without its
        devices: leased knows by itself when one is amiss, and a look at them is the dearest."""
        node = self._node
        reports = node.reports()
        own = process_state(os.getpid())
        daemons = [DaemonFacts("hafwd", "up", os.getpid(), None if own is None else own[1])]
        daemons.append(self._child_facts(reports["leased"], leased))
        if node.is_gateway:
            daemons.append(
                self._child_facts(reports["syncd"], syncd) if node.wants_syncd else SYNC_DISABLED
            )
        daemons.append(self._child_facts(reports["raftd"], raft))
        alarms = node.alarms()
        return NodeFacts(
            node=node.name,
            now_ns=now_ns(),
            assembled_by="hafwd",
            daemons=daemons,
            leased=None if isinstance(leased, Unavailable) else leased,
            syncd=None if isinstance(syncd, Unavailable) else syncd,
            raft=None if isinstance(raft, Unavailable) else raft,
            gates=read_gates(node.config, node.name, node.paths, alarms),
            policy=node.generations.facts() if node.is_gateway else None,
            alarms=alarms,
            notes=node.notes() + node.uplinks.notes(),
            counters={
                **node.counters(),
                "api_answered": node.api.answered,
                "api_refused": node.api.refused,
                "tunnel_peers_known": node.tunnels.memory.count,
            },
            drills=node.drills.told,
            host=node.reporter.host,
            heard=node.reporter.heard(),
            traffic=read_traffic(node.config, node.name),
            agreed=node.weights.state,
            unlike=node.weights.unlike,
        )

    async def _ask_syncd_if_wanted(self) -> SyncdStatus | Unavailable | None:
        node = self._node
        return await node.client.ask_syncd_async() if node.wants_syncd else None

    def _child_facts(self, report: ChildReport, answer: object) -> DaemonFacts:
        facts = daemon_facts(
            self._node.paths,
            report.name,
            answer,
            restarts=report.restarts,
            reason_down=report.last_exit,
        )
        if report.state is ChildState.STOPPING and facts.state != "down":
            return DaemonFacts(
                facts.daemon, "stopping", facts.pid, facts.up_s, facts.restarts, facts.reason
            )
        return facts


if not TYPE_CHECKING:  # With a module's __getattr__, mypy would accept any name.
    __getattr__ = names_of(__name__)
