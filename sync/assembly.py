"""Creates the parts of hafw-syncd, with their sockets, and connects them. Shell."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import zmq

from hafw.base.conditions import Condition, syncd
from hafw.base.crypto.keyring import Keyring, decode_keyring, read_key_file
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.flow import GROUP_MASK, GROUP_SHIFT
from hafw.base.ipc.local_socket import LocalSocket
from hafw.base.ipc.messages import LeasedMessage, ResyncReply, SyncdMessage, decode_syncd, encode
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot
from hafw.config.cpus import lease_cpu, off_the_lease_cpu, usable_cpus
from hafw.config.model import ClusterConfig
from hafw.config.replicas import omitted_groups, replicated_groups
from hafw.config.running import ConfigOffers
from hafw.kernel.neighbours.budget import TakeFrames, unlimited
from hafw.kernel.nft.synproxy_anchor import keep_synproxy_hook
from sync import codecs as native
from sync.conntrack.applier import Applier
from sync.conntrack.dumper import Dumper, Waker, dump_assured_first
from sync.conntrack.sockets import CONNTRACK_GROUPS, EXPECTATION_GROUPS, EventSocket, Gather
from sync.conntrack.table import LocalConntrackTable
from sync.datagram_reader import DatagramReader
from sync.event_reader import EventReader
from sync.flows.registry import HANDOFF_FLAGS, Flag
from sync.groups.clean_epochs import CleanEpochs
from sync.groups.follower import Follower
from sync.groups.holder import Holder
from sync.groups.holder_state import HolderServices
from sync.groups.host_probe import TcpHostProber
from sync.groups.merger import Merger
from sync.groups.publisher import Publisher
from sync.groups.replica import TOMBSTONES_MAX, ReplicaGroup
from sync.groups.rescue import unrecorded_delta
from sync.groups.roles import GroupRoleTracker
from sync.groups.table_pass import TIMEOUT_SYSCTLS
from sync.held_packets import HeldPackets
from sync.native._codec import (
    Arrivals,
    Incarnations,
    Receiver,
    Sealer,
    StrictMaker,
    receive_dump,
    serve_dump,
)
from sync.peers.audience import Audience
from sync.peers.detour import Detour
from sync.peers.inbox import Inbox
from sync.peers.link_state import PeerPaths
from sync.peers.outbox import Outbox
from sync.peers.reachability import PeerReachability
from sync.peers.transport import Transport
from sync.prober import PathProber
from sync.snapshots.client import SnapshotClient
from sync.snapshots.messages import RescueKind
from sync.snapshots.server import SnapshotServer, SnapshotServices
from sync.snapshots.table_server import TableServer
from sync.verify import Verifier
from sync.wire.control import HeldPacket
from sync.wire.delta_codec import reader
from sync.wire.flow_hash import FlowHash

if TYPE_CHECKING:
    from sync.fastpath.manager import FastPath
    from sync.handoff.balance import BalancedGroup

EVENTS_RCVBUF_BYTES = 64 << 20
FIND_BLANK_S = 1.0


class LocalBus(LocalSocket[SyncdMessage]):
    """The local socket of hafw-syncd, for requests from this node and messages to hafw-leased."""

    def __init__(self, paths: NodePaths) -> None:
        super().__init__(paths.syncd_socket, decode_syncd, Counter(), paths.leased_socket)
        self._leased = str(paths.leased_socket)

    def to_leased(self, message: LeasedMessage) -> None:
        """Send a message to hafw-leased. It may be lost, because all that is needed is
        repeated.
        """
        self.answer(message, self._leased)

    def answer(self, message: LeasedMessage | SyncdMessage, address: str) -> None:
        """Send a message to a local socket address, and count it if it cannot be delivered."""
        if address and not self.send(encode(message), address):
            self.on_undelivered()

    def on_undelivered(self) -> None:
        """Count a message that could not be delivered to another local daemon."""
        self.counters["local_unsent"] += 1


class SyncdParts:
    """All parts of one hafw-syncd, constructed and wired together. `close` works in any state.

    The constructor calls `before_threads` as soon as nothing needs root any more.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        ring: Keyring,
        paths: NodePaths,
        before_threads: Callable[[], None] = lambda: None,
        take_arp: TakeFrames = unlimited,
    ) -> None:
        node = config.nodes[node_name]
        self._key_file = paths.sync_key
        self._read_keys = AsRoot(self._read_key_file)
        self.offers = ConfigOffers(paths, "syncd")
        self._lease_cpu = lease_cpu(config.cpus, usable_cpus())
        numbers = sorted(replicated_groups(config, node_name))
        self.audience = _configured_audience(config, node_name)
        self.bus = LocalBus(paths)
        self.waker = Waker()
        # Open the event socket first, so that no later change is missed.
        self.events = EventSocket(
            rcvbuf_bytes=EVENTS_RCVBUF_BYTES, groups=CONNTRACK_GROUPS + EXPECTATION_GROUPS
        )
        self.registry, random = native.make_registry(FlowHash(ring.flow_secret))
        hold_s = config.sync.hold_s
        self.applier = self._make_applier(hold_s, paths)
        self.host_prober = TcpHostProber(in_vrfs=config.vrf)
        # Probes for absent hosts fill their sockets, which must not delay the other segments.
        self._window_prober = TcpHostProber(in_vrfs=config.vrf)
        self.conditions = self._filter_events()
        """Startup errors that do not prevent running. The status shows them as alarms."""
        self.transport = Transport(config, node_name)
        links = self.transport.shared
        segments = self.transport.segments
        self.reach = PeerReachability(
            PeerPaths(
                links, unicast=False, segments=segments, unicast_links=self.transport.unicast_links
            ),
            Detour(segments, beacon_s=config.sync.beacon_ms / 1e3),
        )
        self.publisher = Publisher(self.registry, random)
        self.groups = {number: ReplicaGroup() for number in numbers}
        self._receiver = Receiver(self.registry.table, self.groups, hold_s, TOMBSTONES_MAX)
        self._start_raw = partial(self._start_dump, gather=native.receive_slice)
        self._open_stream(config, node.id, ring)
        self.roles = GroupRoleTracker(node.id, numbers)
        self.timeouts_s: dict[str, int] = {}
        self.clean_epochs = CleanEpochs(paths)
        self.holder = Holder(
            config,
            node.id,
            registry=self.registry,
            groups=self.groups,
            publisher=self.publisher,
            applier=self.applier,
            outbox=self.outbox,
            timeouts_s=self.timeouts_s,
            ports=self._holder_ports(random),
        )
        self.held_packets = HeldPackets(config, node_name, self.roles.states, self._send_held)
        with off_the_lease_cpu(config.cpus):
            balanced = self._open_balance(config, node_name)
            self.fast_path = self._open_fast_path(config, node_name, paths)
        before_threads()
        self._open_snapshots(config, node_name, ring)
        self._open_follower(config)
        self.follower.reconciler.purge(omitted_groups(config, node_name))
        self._open_reader(random, balanced)
        self.reader.gather_s = config.sync.gather_ms / 1e3
        self.prober = PathProber(
            config, self.reach, self.transport, self.outbox, self.reader, self.server, take_arp
        )
        self.verifier = Verifier(
            node.id, self.registry, self.roles.states, self.follower.reconciler.watches,
            self.applier,
            start_dump=self._start_dump, answer=self.bus.answer,
            has_postponed=self.holder.has_postponed,
        )  # fmt: skip

    def _open_follower(self, config: ClusterConfig) -> None:
        """Create the follower and the datagram reader that feeds it."""
        self.follower = Follower(
            registry=self.registry,
            groups=self.groups,
            roles=self.roles.states,
            applier=self.applier,
            stream=self.inbox.stream,
            client=self.client,
            start_sweep=self._start_raw,
            clock_ns=lambda: time.clock_gettime_ns(time.CLOCK_BOOTTIME),
            receiver=self._receiver,
            end_offer=self._end_offer,
        )
        arrivals = Arrivals(self._receiver, cluster_id=config.cluster_id)
        self.reception = DatagramReader(self.transport, self.inbox, self.follower, arrivals)

    def _send_held(self, message: HeldPacket) -> bool:
        """Send a held packet to a peer. Return False if it does not fit into a datagram."""
        datagram = self.outbox.seal(message)
        if len(datagram) > self.reach.paths.datagram_bytes:
            return False
        self.transport.unicast_everywhere(message.to, datagram)
        return True

    def _end_offer(self, number: int) -> None:
        """Stop offering a group's flows, and accept its holder's deltas."""
        self.roles.end_offer(number)
        self.groups[number].active = self.roles.states[number].rejects_deltas

    def _open_balance(self, config: ClusterConfig, node_name: str) -> list[BalancedGroup]:
        """Set up the hand-off for each balanced group that this node is a candidate for."""
        self.balanced: dict[int, BalancedGroup] = {}
        names = [n for n, g in config.groups.items() if g.is_balanced and node_name in g.order]
        if not names:
            return []
        from hafw.kernel.bpf_inspection import open_page
        from sync.handoff.balance import BalancedGroup
        from sync.handoff.services import HandoffServices
        from sync.handoff.settings import HandoffSettings

        ports = HandoffServices(
            self.registry, self.applier, self.holder, self.roles.states, self.timeouts_s,
            send=lambda msg: self.transport.unicast_everywhere(msg.to, self.outbox.seal(msg)),
            datagram_bytes=lambda: self.reach.paths.datagram_bytes,
            has_replicas=lambda group: not self.groups[group].suspect,
            ask_hosts=self.host_prober.ask,
        )  # fmt: skip
        paths = NodePaths(node_name)
        for name in names:
            site = HandoffSettings(config, node_name, name)
            try:
                page = open_page(paths) if paths.bpf.is_dir() else None
                self.balanced[site.group] = BalancedGroup(site, ports, page)
            except (KernelError, OSError) as error:
                self.conditions.append(syncd.HANDOFF_FAILED(group=name, error=str(error)))
        return list(self.balanced.values())

    def _open_fast_path(
        self, config: ClusterConfig, node_name: str, paths: NodePaths
    ) -> FastPath | None:
        """Load the fast path if it is enabled. Without it, all packets take the slow path."""
        if not config.uses_fast_path and not paths.fast_counts.exists():
            return None
        from sync.fastpath.manager import FastPath
        from sync.fastpath.programs import remove_pins

        try:
            if config.uses_fast_path:
                return FastPath(
                    config, node_name, paths, self.applier,
                    republish=self.holder.republish, recreate=self.holder.recreate,
                )  # fmt: skip
            remove_pins(paths)
        except (HafwError, OSError) as error:
            if config.fast_path.enabled == "auto":
                self.conditions.append(syncd.FAST_PATH_OFF(reason=str(error)))
            else:
                self.conditions.append(syncd.FAST_PATH_FAILED(error=str(error)))
        return None

    def _open_reader(self, random: Incarnations, balanced: list[BalancedGroup]) -> None:
        """Create the reader of conntrack events."""
        self.reader = EventReader(
            self.events,
            holder=self.holder,
            upkeep=self.follower.reconciler,
            outbox=self.outbox,
            publisher=self.publisher,
            pump=native.make_pump(self.registry, random, self.applier),
            balanced=balanced,
            on_deletion=self.fast_path.invalidate if self.fast_path else lambda: None,
        )

    def _open_stream(self, config: ClusterConfig, node_id: int, ring: Keyring) -> None:
        """Create the outbox and inbox of the replication stream."""
        boot = _boot_id()
        publisher = self.publisher
        self._sealing = config.cluster_id, node_id
        self.ring = ring
        self.outbox = Outbox(
            self._new_sealer,
            self.transport.to_all,
            failed=self.transport.on_failed,
            peers=len(self.transport.peer_ids),
            ring_datagrams=config.sync.ring_datagrams,
            boot=boot,
            first_said=lambda: publisher.counters["first"],
        )
        self.transport.watch_destinations(self.outbox.sender.aim)
        self.inbox = Inbox(
            ring.by_id,
            node_id,
            config.cluster_id,
            self.outbox,
            self.transport,
            boot=boot,
            reach=self.reach,
            read=reader(self._receiver),
            audience=self.audience,
        )

    def _open_snapshots(self, config: ClusterConfig, node_name: str, ring: Keyring) -> None:
        """Create the ZeroMQ snapshot client and server, and the merger that needs both."""
        node = config.nodes[node_name]
        port = config.sync.snapshot_port
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.client = SnapshotClient(
            self.context,
            ring,
            node_id=node.id,
            ways_to=self.transport.addresses_to,
            port=port,
            seals=self.inbox.peer_keys.seals,
        )
        self.merger = Merger(
            registry=self.registry,
            roles=self.roles.states,
            applier=self.applier,
            deletions=self.holder.deleted.log,
            client=self.client,
            peer_ids=frozenset(self.transport.peer_ids),
            is_adopted=lambda group: group in self.holder.adopted_groups,
        )
        self.server = SnapshotServer(
            self.context,
            ring,
            node_id=node.id,
            addresses=[str(link.address.ip) for _, link in sorted(node.links.items())],
            port=port,
            registry=self.registry,
            serving=SnapshotServices(
                self._serve_from,
                partial(self._start_snapshot_dump, gather=native.receive_slice),
                self._position,
                self.holder.check_again,
                partial(serve_dump, self.registry.table),
                self._serve_rescue_from,
                unrecorded_delta,
                self.merger.on_offer,
                self.holder.deleted.log.deltas,
                self._established_timeout_s,
                self._start_snapshot_dump,
            ),
            tables=TableServer(
                LocalConntrackTable(receive_dump),
                lambda dump: Dumper(0, 0, self.waker, avoid_cpu=self._lease_cpu, instead=dump),
            ),
        )

    def _new_sealer(self) -> Sealer:
        """Create a datagram encryptor for a new random session, with the active key."""
        cluster_id, node_id = self._sealing
        return Sealer(
            self.ring.sealing.key,
            key_id=self.ring.seals,
            cluster_id=cluster_id,
            sender_id=node_id,
            session=secrets.randbits(63) | 1,
        )

    def _filter_events(self) -> list[Condition]:
        """Attach the socket filter to the event socket, and return an alarm if that fails."""
        try:
            self.events.attach_filter(self.applier.port_id)
        except KernelError as error:
            return [syncd.EVENT_FILTER_FAILED(error=str(error))]
        return []

    def find_empty_groups(self) -> None:
        """Record which groups have no conntrack entries yet, so that their first sweep is skipped.

        Must be called before the first replica is created.
        """
        until = time.monotonic() + FIND_BLANK_S
        for number in self.groups:
            if (left_s := until - time.monotonic()) > 0 and self._start_dump(number).shows_nothing(
                left_s
            ):
                self.follower.on_found_empty(number)

    def has_all_flows_of(self, sender_id: int) -> bool:
        """Return True if this node needs no snapshot for any group that the sender holds.

        Return False while the holder of some group is unknown.
        """
        wants = self.follower.wants_snapshot
        return all(
            state.active
            or (state.holder_id and not (state.holder_id == sender_id and wants(group)))
            for group, state in self.roles.states.items()
        )

    def use_segments(self, config: ClusterConfig, node_name: str) -> None:
        """Take another configuration's segments, as stand-ins for links and for the fast path."""
        self.transport.use_segments(config, node_name)
        self.use_audience()
        self.held_packets.use(config, node_name)
        if self.fast_path is not None:
            self.fast_path.use(config, node_name)

    def use_audience(self) -> None:
        """Send deltas to the current listeners, and probe the paths to the current partners."""
        self.outbox.flush()
        self.audience.has_changed = False
        links, segments = (
            {peer_id: paths[peer_id] for peer_id in self.audience.partners}
            for paths in (self.transport.shared, self.transport.segments)
        )
        self.reach.paths.use_links(links)
        self.reach.paths.use_segments(segments)
        self.reach.detour.use_segments(segments)
        self.transport.set_listeners(self.audience.listeners)
        self.prober.apply_results()

    def _make_applier(self, hold_s: int, paths: NodePaths) -> Applier:
        """Return the writer of this node's replicas."""
        return Applier(
            hold_s=hold_s,
            expectations_of=self.registry.expectations.of,
            on_synproxy=SynproxyHook(paths).register,
        )

    def _read_key_file(self) -> bytes:
        """Read the contents of the replication key file."""
        return read_key_file(self._key_file)

    def reload_keys(self) -> str:
        """Reload the keyring from its file, and return an error message or an empty string.

        If the file is invalid, the current keys stay in use.
        """
        try:
            ring = decode_keyring(self._read_keys())
        except (StateError, OSError) as error:
            return str(error)
        if ring.flow_secret != self.ring.flow_secret:
            return f"key {self._key_file} is new or belongs to another cluster: restart hafw-syncd"
        self.ring = ring
        self.inbox.opener.accept_keys(ring.by_id)
        self.reception.forget_keys()
        if ring.seals != self.outbox.sealer.key_id:
            self.outbox.flush()
            self.outbox.sealer.use_key(ring.seals, ring.sealing.key)
        self.server.use_keys(ring)
        self.client.use_keys(ring)
        return ""

    def counters(self) -> list[Counter[str]]:
        """Return the counters of all parts."""
        return [
            self.bus.counters, self.transport.counters, self.reach.detour.counters,
            self.outbox.tally(), self.inbox.counters, self.inbox.stream.counters,
            self.publisher.counters, self.held_packets.counters,
            self.holder.counters, self.holder.expectations.counters,
            *(check.counters for check in self.holder.end_checks),
            self.follower.counters, self.follower.table.counters,
            self.follower.reconciler.counters,
            self.applier.counters, self.roles.counters, self.server.counters,
            self.client.counters, self.verifier.counters, self.merger.counters,
            *(balance.counters() for balance in self.balanced.values()),
            *([self.fast_path.counters()] if self.fast_path else ()),
        ]  # fmt: skip

    def close(self) -> None:
        """Close all parts of hafw-syncd and their sockets."""
        if self.fast_path is not None:
            self.fast_path.close()
        self.verifier.close()
        self.holder.close()
        self.follower.close()
        self.server.close()
        self.context.destroy(linger=0)
        self.transport.close()
        self.events.close()
        self.applier.close()
        self.held_packets.close()
        self.host_prober.close()
        self._window_prober.close()
        self.bus.close()
        self.waker.close()

    def resync(self, *, now: float) -> ResyncReply:
        """Force a full snapshot of every group that another node holds, at the operator's
        request.
        """
        refused: dict[int, str] = {}
        for group, state in self.roles.states.items():
            if state.active:
                refused[group] = "this node holds it"
            elif self.inbox.stream.accepted_session(state.holder_id) is None:
                refused[group] = "it has no holder, or the holder's stream is not accepted yet"
            else:
                self.follower.force_snapshot(group, now=now)
        return ResyncReply(sorted(self.roles.states.keys() - refused.keys()), refused)

    def read_timeouts(self) -> None:
        """Read the kernel's current conntrack timeouts from sysctl."""
        for kind, name in TIMEOUT_SYSCTLS.items():
            with contextlib.suppress(OSError, ValueError):
                text = Path("/proc/sys/net/netfilter", name).read_text(encoding="ascii")
                self.timeouts_s[kind] = int(text)

    def _established_timeout_s(self) -> int:
        """Return the timeout of established TCP, or 0 if it has changed since the takeover.

        Also return 0 after any postponing: a synced peer may then have lacked an idle connection.
        """
        if self.holder.postponed.count:
            return 0
        before_s = self.timeouts_s.get("tcp_established", 0)
        self.read_timeouts()
        return before_s if before_s == self.timeouts_s.get("tcp_established") else 0

    def _serve_from(self, number: int) -> tuple[int, int, int] | str:
        """Return the session, stream position and epoch for a snapshot of a group, or why it
        cannot be served.
        """
        if number not in self.groups:
            return f"no group has index {number}"
        epoch = self.holder.ready_epoch(number)
        if epoch is None:
            held = self.roles.states[number].active
            return "not all flows have been sent yet" if held else "the group is not held here"
        self.outbox.flush()
        return self.outbox.session, self.outbox.position, epoch

    def _serve_rescue_from(self, number: int, kind: RescueKind) -> tuple[int, int, int] | str:
        """Return the same as `_serve_from`, for the replicas of a group that has no holder."""
        group = self.groups.get(number)
        if group is None or self.roles.states[number].active:
            return "there are no replicas of the group here"
        if number in self.follower.reconciler.blank and not self.registry.count(number):
            return "the group has no flows here"
        if group.suspect and kind == "complete":
            return "the replicas here may be incomplete or stale"
        return self.outbox.session, self._position(), group.epoch

    def _holder_ports(self, random: Incarnations) -> HolderServices:
        """Build the callbacks that the holder needs."""
        return HolderServices(
            self._start_dump,
            lambda: Dumper(0, 0, self.waker, avoid_cpu=self._lease_cpu),
            partial(self._start_dump, gather=receive_dump),
            self._start_raw,
            self.bus.to_leased,
            self.clean_epochs.note,
            self.host_prober.ask,
            self.host_prober.reset_client,
            self._window_prober.ask_for_window,
            StrictMaker(self.registry.table, Flag.LIBERAL, HANDOFF_FLAGS),
            native.make_adopter_factory(self.registry, random),
        )

    def _position(self) -> int:
        """Flush the outbox and return the position of this node's stream."""
        self.outbox.flush()
        return self.outbox.position

    def _start_snapshot_dump(self, number: int, *, gather: Gather | None = None) -> Dumper:
        """Start a dump of a group for a peer, with the flows that matter most first."""
        chunks = dump_assured_first(number << GROUP_SHIFT, GROUP_MASK, gather)
        return Dumper(0, 0, self.waker, avoid_cpu=self._lease_cpu, instead=chunks)

    def _start_dump(self, number: int, *, gather: Gather | None = None) -> Dumper:
        """Start a background dump of one group's conntrack entries."""
        return Dumper(
            number << GROUP_SHIFT, GROUP_MASK, self.waker,
            avoid_cpu=self._lease_cpu, gather=gather,
        )  # fmt: skip


def _configured_audience(config: ClusterConfig, node_name: str) -> Audience:
    """Return the audience with which a node starts: the one that its cluster.yaml implies."""
    groups = {
        node.id: replicated_groups(config, name) if omitted_groups(config, name) else None
        for name, node in config.nodes.items()
        if node.role == "gateway"
    }
    return Audience(groups.pop(config.nodes[node_name].id), groups)


def _boot_id() -> int:
    """Return 64 bits of this kernel's boot id, or 0. All nodes of a lab have the same."""
    try:
        text = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    except OSError:
        return 0
    return int(text.replace("-", "")[:16], 16)


# ---- Give replicas of SYN-proxied flows the kernel hook that they need --------------------------
# A gateway that boots after the last `synproxy` rule was removed gets no hook from its policy.


class SynproxyHook:
    """The SYNPROXY hook of one gateway. Create it before the root helper starts."""

    def __init__(self, paths: NodePaths) -> None:
        self._marker = paths.synproxy_used
        self._mark = AsRoot(self._create_marker)

    def register(self) -> None:
        """Register the hook until the next boot. Raises HafwError or OSError."""
        if self._mark():
            keep_synproxy_hook()

    def _create_marker(self) -> bool:
        """Make every later policy load keep the hook. Return False if that is already so."""
        if self._marker.exists():
            return False
        self._marker.touch()
        return True
