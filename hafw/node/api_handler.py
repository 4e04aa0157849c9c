"""Handle the requests of hafwd's API: status, revisions, moves and sync commands. Shell."""

from __future__ import annotations

import asyncio
import os
from typing import Any, TypeVar, assert_never

import msgspec

from hafw.base.errors import RefusedError
from hafw.base.ipc.messages import ResyncReply, VerifyReply
from hafw.base.version import RELEASE
from hafw.config.model import ClusterConfig
from hafw.features.drills.components import DrillScheduler
from hafw.features.lists.list_sharing import ListSharing
from hafw.features.membership.group_move import move_group
from hafw.features.membership.key_rotation import KeyRotation
from hafw.features.metrics.components import MetricsExporter
from hafw.features.notifications.components import NotificationSender
from hafw.node.hosts.requests import HostRequests
from hafw.node.hosts.vpn import VpnRequests
from hafw.node.own_status import StatusCollector
from hafw.node.restart.manager import RestartManager
from hafw.policy.sets.kernel_sets import live_sets
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.leader import RevisionLeader
from hafw.revisions.manager import RevisionManager
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.daemons import DaemonClients
from hafw.runtime.component import EndedFlowsSubmitted, Publish
from hafw.status.rows import build_tables
from hafw.status.sync_rows import encode_resync_reply, encode_verify_reply

Answer = TypeVar("Answer", VerifyReply, ResyncReply)


class ApiHandler:
    """The object that carries out the requests which `ApiServer` receives from hafwctl."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        status: StatusCollector,
        daemons: DaemonClients,
        revisions: RevisionManager,
        drills: DrillScheduler,
        metrics: MetricsExporter,
        publish: Publish,
        restarts: RestartManager,
        cluster: ClusterFollower,
        leader: RevisionLeader,
        notifications: NotificationSender,
        lists: ListSharing,
        keys: KeyRotation,
        hosts: HostRequests,
        vpn: VpnRequests,
    ) -> None:
        self._vpn = vpn
        self._hosts = hosts
        self._keys = keys
        self._lists = lists
        self._notifications = notifications
        self._restarts = restarts
        self._cluster = cluster
        self._leader = leader
        self._config = config
        self._node = node
        self._status = status
        self._daemons = daemons
        self._revisions = revisions
        self._drills = drills
        self._metrics = metrics
        self._publish = publish
        self._is_gateway = config.nodes[node].role == "gateway"

    async def handle(self, request: api.Request) -> dict[str, Any]:
        """Carry out one request and return its result. Raises HafwError to refuse it."""
        config = self._config
        status = self._status
        client = self._daemons.client
        match request:
            case api.Ping():
                return {"node": self._node, "pid": os.getpid(), "release": RELEASE}
            case api.Status():
                return dict(build_tables(config, await status.full_facts()))
            case api.RunningFile():
                return {"text": self._cluster.record.text}
            case api.RestartNodes(nodes, step_s, dry_run):
                roll = await self._restarts.start(
                    nodes or config.nodes, why="requested with hafwctl", dry_run=dry_run,
                    step_s=step_s,
                )  # fmt: skip
                return {"nodes": list(roll.pending)}
            case api.UpgradeNodes():
                steps, remaining = await self._restarts.start_upgrade(request)
                return {"steps": steps, "remaining": remaining}
            case api.RotateKey(without, dry_run):
                self._require_syncd()
                return await self._keys.rotate(without, dry_run=dry_run)
            case api.Metrics():
                return {"page": await self._metrics.page()}
            case api.ConfigRequest():
                if not request.local:
                    self._require_gateway()
                return await self._leader.handle(request)
            case api.ListHosts(rates):
                self._require_gateway()
                return msgspec.structs.asdict(await self._hosts.list_hosts(rates=rates))
            case api.ListNames():
                self._require_gateway()
                return await self._hosts.list_names()
            case api.ChangeHost():
                self._require_gateway()
                return msgspec.structs.asdict(await self._hosts.change(request))
            case api.ListVpnUsers() | api.PlanVpnTunnel() | api.AddVpnUser() | api.RemoveVpnUser():
                self._require_gateway()
                return msgspec.structs.asdict(await self._vpn.handle(request))
            case api.Trace(task):
                self._require_gateway()
                return {"report": await self._revisions.policy.trace(task)}
            case api.EndedFlows():
                self._require_gateway()
                return await self._revisions.flows.all_progress()
            case api.RecordEnded():
                self._require_gateway()
                submitted = EndedFlowsSubmitted(asyncio.Future())
                self._publish(submitted)
                return {"current": await submitted.recorded}
            case api.SetChange():
                self._require_gateway()
                return await self._lists.change(request)
            case api.LiveSets():
                sets = await asyncio.to_thread(live_sets)
                return {"sets": sets, "sources": self._lists.refresher.rows()}
            case api.RefreshSet(name, dry_run):
                self._require_gateway()
                return await self._lists.refresher.refresh_now(name, dry_run=dry_run)
            case api.SendTestMessage(receiver):
                return {"errors": await self._notifications.send_test(receiver)}
            case api.Move():
                return await move_group(config, self._node, request)
            case api.DrillsChanged(ended):
                return await self._drills.reload(ended)
            case api.SyncVerify():
                self._require_syncd()
                return encode_verify_reply(config, _require_answer(await client.verify_async()))
            case api.SyncResync():
                self._require_syncd()
                return encode_resync_reply(config, _require_answer(await client.resync_async()))
            case _:
                assert_never(request)

    def _require_syncd(self) -> None:
        """Raise RefusedError if this node does not run hafw-syncd."""
        if not self._is_gateway:
            raise RefusedError(f"{self._node} is a witness: it replicates nothing")
        if not self._daemons.has_syncd:
            raise RefusedError(f"hafw-syncd is off on {self._node}: sync.enabled is false")

    def _require_gateway(self) -> None:
        """Raise RefusedError if this node is a witness."""
        if not self._is_gateway:
            raise RefusedError(f"{self._node} is a witness: it has no policy")


def _require_answer(answer: Answer | Unavailable) -> Answer:
    """Return a daemon's answer, or raise RefusedError with the reason why there is none."""
    if isinstance(answer, Unavailable):
        raise RefusedError(answer.reason)
    return answer
