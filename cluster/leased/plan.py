"""Derive what hafw-leased needs from cluster.yaml, at its start and for a new file. Shell.

Decoding a large configuration and building its announcements takes longer than a lease, so the
lease loop does neither. hafwd writes the new configuration to `NodePaths.leased_config` and sends
its digest. The root helper, which is another process, reads the file and returns a `LeasedPlan`.
Only root can write that file, whereas hafw-syncd too can send to the daemon's socket.
"""

from __future__ import annotations

import os
import zlib
from concurrent.futures import Future

import msgspec
from msgspec.structs import replace

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.look_sockets import LookPlan, plan_looks
from cluster.health.needs import ConnectedNetwork, ForwardingRequirements, connected_networks
from cluster.health.upstream import UpstreamPlan, plan_checks
from cluster.lease.events import DampingParams, GroupParams, LeaseParams, PledgeParams
from cluster.leased.arp_schedule import burst_length_ns
from cluster.leased.heartbeat_paths import PathPlan, plan_paths
from hafw.base.errors import StateError
from hafw.base.frames import mac_octets, rarp_frame
from hafw.base.ipc.messages import ConfigureReply
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot, Descriptor
from hafw.config.attraction import announcements, created_interfaces, node_methods
from hafw.config.inherited import decode_cluster
from hafw.config.lease_changes import (
    cluster_digest,
    fixed_settings,
    group_resources,
    moved_between_groups,
)
from hafw.config.model import ClusterConfig
from hafw.kernel.neighbours.asking import GroupSender, group_senders


class LeasedPlan(msgspec.Struct, frozen=True):
    """All that one node's hafw-leased takes from a configuration and may change while it runs.

    `fixed`, `resources` and `foundations` decide whether it can change to another plan
    (`hafw.config.lease_changes`). Groups are named by their index.
    """

    fixed: dict[str, bytes]
    resources: dict[str, int]
    foundations: dict[str, str]
    """The settings on which this node's existing group interfaces are built, by description."""
    groups: tuple[GroupParams, ...]
    damping: DampingParams | None
    files_digest: int
    paths: list[PathPlan]
    checks: list[UpstreamPlan]
    needs: ForwardingRequirements
    networks: list[ConnectedNetwork]
    devices: list[tuple[int, str]]
    """The group and the name of each interface that must have the gate."""
    frames: dict[int, dict[str, list[bytes]]]
    """Each group's announcements, by interface."""
    followed: list[int]
    """The groups whose role hafw-roled or a provider's line follows."""
    balanced: dict[int, tuple[list[str], list[int]]]
    """The segments with VIPs and the candidates' ids of each active-active group."""
    pledges: PledgeParams | None = None
    looks: list[LookPlan] = []
    shared_links: dict[str, str] = {}
    """The link that carries the heartbeats of each segment that has one."""
    senders: list[GroupSender] = []
    """How a holder asks its routers."""
    attractions: dict[int, list[tuple[str, bytes]]] = {}
    """The interfaces and frames with which a stand-in moves each group's virtual MAC."""

    @classmethod
    def from_config(cls, config: ClusterConfig, node_name: str) -> LeasedPlan:
        """Derive one node's plan from cluster.yaml."""
        params = LeaseParams.from_config(config, node_name)
        methods = node_methods(config, node_name)
        needs = ForwardingRequirements.from_config(config, node_name)
        interfaces = created_interfaces(config, node_name)
        followed = [*config.followed_groups(node_name)]
        followed += map(config.provider_group, config.providers_of(node_name))
        frames = {
            group.index: announcements(config, node_name, name) if name in methods else {}
            for name, group in config.groups.items()
        }
        return cls(
            fixed=fixed_settings(config),
            resources=group_resources(config),
            foundations={
                f"the VRID of group index {group.index}": str(group.vrid)
                for name, group in config.groups.items()
                if name in methods
            }
            | {
                f"whether segment {interface.segment} is routed": str(interface.routed)
                for interface in interfaces
            }
            | {
                f"the device of segment {interface.segment}": interface.parent
                for interface in interfaces
            },
            groups=tuple(_with_frames(group, frames[group.index]) for group in params.groups),
            damping=params.damping,
            pledges=params.pledges,
            files_digest=params.files_digest,
            paths=plan_paths(config, node_name),
            checks=plan_checks(config, node_name),
            looks=plan_looks(config, node_name),
            senders=group_senders(config, node_name),
            needs=needs,
            networks=connected_networks(needs.ports),
            devices=[(interface.group_index, interface.name) for interface in interfaces],
            frames=frames,
            followed=[config.groups[name].index for name in dict.fromkeys(followed)],
            balanced={
                group.index: (list(group.vips), [config.nodes[name].id for name in group.order])
                for group in config.groups.values()
                if group.is_balanced
            },
            shared_links={segment: link for link, segment in config.segment_links.items()},
            attractions={
                group.index: [
                    (interface.parent, rarp_frame(mac_octets(interface.mac)))
                    for interface in interfaces
                    if interface.group_index == group.index
                ]
                for group in params.groups
                if params.node_id in group.order and not group.no_stand_in
            },
        )

    def refusal(self, new: LeasedPlan) -> str:
        """Return why a daemon with this plan can take `new` only by a restart, or ""."""
        keys = [key for key, value in self.fixed.items() if new.fixed[key] != value]
        # The holder would keep its lease while its interfaces are deleted and created again.
        keys += [
            key for key, was in self.foundations.items() if new.foundations.get(key, was) != was
        ]
        if keys:
            return f"a running hafw-leased cannot change {', '.join(keys)}"
        if moved := moved_between_groups(self.resources, new.resources):
            return f"{moved[0]} would pass from one group to another, which have separate leases"
        return ""


def _with_frames(group: GroupParams, frames: dict[str, list[bytes]]) -> GroupParams:
    """Return a group's settings with what the core must know of its announcements."""
    digest = zlib.crc32(msgspec.msgpack.encode(frames))
    return replace(group, burst_ns=burst_length_ns(frames), frames_digest=digest)


class PlanLoader:
    """The source of a daemon's plans, which answers `ConfigureRequest` without ever waiting.

    The client repeats its request until the reply is final. Only the latest request counts, so a
    plan that a replaced hafwd asked for is never taken after its successor has had an answer.
    """

    def __init__(
        self, config: ClusterConfig, node_name: str, executor: BlockingCallExecutor
    ) -> None:
        self.plan = LeasedPlan.from_config(config, node_name)
        self.digest = self._wanted = cluster_digest(config)
        """The digest of the configuration that `plan` comes from."""
        self._node_name = node_name
        self._executor = executor
        self._file = NodePaths(node_name).leased_config
        self._decoder = msgspec.msgpack.Decoder(LeasedPlan)
        self._derive = AsRoot(self._derive_plan)
        self._loading: tuple[str, Future[LeasedPlan | str]] | None = None
        self._rejection: ConfigureReply | None = None

    def on_request(self, digest: str) -> ConfigureReply:
        """Start loading the configuration with this digest if necessary, and return the reply."""
        rejection = self._rejection
        self._rejection = None
        if rejection is not None and digest == self._wanted:
            return rejection
        self._wanted = digest
        if digest not in ("", self.digest) and self._loading is None:
            self._loading = digest, self._executor.submit(self._load, digest)
        return ConfigureReply(self.digest)

    @property
    def is_loading(self) -> bool:
        """True while `poll` waits for a plan."""
        return self._loading is not None

    def poll(self) -> LeasedPlan | None:
        """Switch to a plan that has been loaded, and return the previous one. Else return None."""
        if self._loading is None or not self._loading[1].done():
            return None
        (digest, loaded) = self._loading
        self._loading = None
        if digest != self._wanted:
            return None
        if isinstance(plan := loaded.result(), str):
            self._rejection = ConfigureReply(self.digest, error=plan)
            return None
        if refusal := self.plan.refusal(plan):
            self._rejection = ConfigureReply(self.digest, refusal=refusal)
            return None
        old = self.plan
        self.plan = plan
        self.digest = digest
        return old

    def _load(self, digest: str) -> LeasedPlan | str:
        """Return the plan from the root helper, or the error. This runs beside the lease loop."""
        try:
            with open(self._derive(digest), "rb") as file:
                return self._decoder.decode(file.read())
        except (StateError, OSError) as error:
            return str(error)

    def _derive_plan(self, digest: str) -> Descriptor:
        """Return a memfd with the plan of the waiting configuration. This runs in the helper."""
        try:
            config = decode_cluster(self._file.read_bytes())
            if cluster_digest(config) != digest:
                raise StateError(f"{self._file} is not the configuration that was asked for")
            encoded = msgspec.msgpack.encode(LeasedPlan.from_config(config, self._node_name))
        except OSError as error:
            raise StateError(f"cannot read {self._file}: {error.strerror}") from None
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            # An exception would end the helper, and with it the daemon and its leases.
            raise StateError(f"cannot use {self._file}: {type(error).__name__}") from None
        with open(os.memfd_create("plan"), "wb") as file:
            file.write(encoded)
            file.seek(0)
            return Descriptor(os.dup(file.fileno()))
