"""The keys of cluster.yaml, with their types, defaults, units and ranges.

The reference page and the JSON Schema are generated from these models.
"""

from __future__ import annotations

import hashlib
import operator
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Network,
)
from typing import Annotated, Literal, Self

from hafw.base.errors import ConstraintError, Violation
from hafw.base.ipc.messages import SEGMENT_WEIGHT
from hafw.base.ipc.messages import WEIGHT_MAX as FAULT_WEIGHT_MAX
from hafw.config.accounting import AccountingConfig
from hafw.config.api import ApiConfig
from hafw.config.aws import AwsConfig
from hafw.config.fast_path import FastPathConfig
from hafw.config.fields import (
    Address,
    Device,
    DeviceNames,
    Interface,
    LinkInterface,
    Model,
    Name,
    Network,
    Port,
    SegmentName,
    needs_scope,
)
from hafw.config.health_checks import CHECKS_MAX, CheckConfig
from hafw.config.metrics import MetricsConfig
from hafw.config.notifications import RECEIVERS_MAX, Acknowledgement, ReceiverConfig
from hafw.config.providers import PROVIDERS_MAX, ProviderConfig, derived_mac
from hafw.config.proxy_arp import PROXIED_HOSTS_MAX, ProxiedHost
from hafw.config.pydantic_shim import Field, model_validator
from hafw.config.roles import (
    COMMANDS_MAX,
    ROUTES_MAX,
    ActiveAddress,
    ActiveRoute,
    RoleCommand,
    StaticRoute,
)
from hafw.config.routed import (
    NETWORKS_MAX,
    Announcements,
    RoutedConfig,
    ShardsConfig,
)
from hafw.config.self_test import SelfTestConfig
from hafw.config.services import SERVICES_MAX, ServiceConfig
from hafw.config.shaping import SHAPED_MAX, ShapingConfig
from hafw.config.vlans import VLANS_MAX, VlanConfig

JOIN_PORT = 7414
"""The TCP port on the links at which a new node gets its files."""
RESTART_WAIT_MS = 2000
"""M: a voter votes for nobody for M(1+ε) after it starts. M grows by as much as the lease
exceeds `LEASE_MS_MAX` (ADR 0005).
"""
BASE_LEASE_MS = 100
"""The lease of a cluster without `lease_ms` before it is tuned, and wherever it cannot be."""
LEASE_MS_MAX = 1000
"""The longest lease that every voter grants, whatever its cluster.yaml and its release."""
LONG_LEASE_MS_MAX = 60_000
DRIFT = 0.01
"""ε: the bound on the relative drift of two nodes' CLOCK_BOOTTIME."""

LEASE_MULTICAST = IPv4Network("224.0.0.0/24")
"""The local network control block (RFC 5771 section 4), which switches always flood."""
SYNC_MULTICAST = IPv4Network("239.0.0.0/8")
"""Administratively scoped (RFC 2365)."""

VIPS_MAX = 256
"""The most VIPs of one group on one segment, both families together."""

VIRTUAL_LINK_LOCALS = IPv6Network("fe80::200:5eff:fe00:100/120")
"""The link-local addresses that are derived from the virtual MACs 00:00:5e:00:01:xx."""

WEIGHT = 100
WEIGHT_MAX = 1000

Vip = Address


class StandIn(Model):
    """A private address that a cloud maps to a public VIP. The gateway translates between the two
    addresses statelessly. Its conntrack entries therefore contain only the VIP, and are valid on a
    gateway in any availability zone.
    """

    address: IPv4Address = Field(description="A secondary private address of the interface.")
    vip: IPv4Address = Field(description="The public address, which is a VIP on the segment.")


class SegmentPort(Model):
    """A gateway's connection to a segment: its interface and its own addresses. A gateway needs
    addresses of its own, because it sends ARP and ND requests from them, also while it is a
    BACKUP.
    """

    device: Device = Field(description="The network interface on the segment.")
    addresses: list[Interface] = Field(
        default=[],
        max_length=8,
        description="The node's own addresses on the segment. Only the segment of one of "
        "`providers` needs none.",
    )
    accept_ra: bool = Field(
        False,
        description="Learn IPv6 routes and addresses from router advertisements on the segment.",
        exclude_if=operator.not_,
    )
    stands_for: list[StandIn] = Field(
        default=[],
        max_length=VIPS_MAX,
        description="On a routed segment: pairs of a private address and a public VIP. Packets on "
        "this interface carry the private address instead of the VIP, as AWS requires for Elastic "
        "IPs.",
        exclude_if=operator.not_,
    )

    @property
    def families(self) -> frozenset[int]:
        """The address families (4, 6) of the gateway's addresses on the segment."""
        return frozenset(address.version for address in self.addresses)

    @property
    def ipv4(self) -> IPv4Interface | None:
        """The gateway's first IPv4 address on the segment, or None."""
        return next((a for a in self.addresses if isinstance(a, IPv4Interface)), None)


class LinkConfig(Model):
    """A node's connection to a link, a network that carries hafw's own traffic."""

    device: Device = Field(
        description="The network interface. It may be the interface of a segment, if "
        "`address` is one of the node's addresses there."
    )
    address: LinkInterface = Field(description="The node's address on the link.")


class NodeConfig(Model):
    """A member of the cluster. A gateway forwards; a witness only votes."""

    id: int = Field(
        ge=1,
        le=62,
        description="The number that identifies the node in conntrack marks and in messages.",
    )
    role: Literal["gateway", "witness"] = Field(
        "gateway", description="A gateway forwards and votes; a witness only votes."
    )
    segments: dict[SegmentName, SegmentPort] = Field(
        default_factory=dict,
        description="The segments that a gateway is connected to. They also carry heartbeats, "
        "unless they are routed, have no IPv4 address, or are listed in `quiet_segments`.",
    )
    links: dict[Name, LinkConfig] = Field(
        min_length=1,
        max_length=8,
        description="The links to the other nodes. A link has the same name on every node.",
    )

    def segment_of(self, link: str) -> str | None:
        """Return the segment whose interface a link of this node uses, or None."""
        device = self.links[link].device
        return next((name for name, port in self.segments.items() if port.device == device), None)


class UpstreamConfig(Model):
    """A ping check of a router or always-on host that the gateways reach through the segment NAME.
    If the ACTIVE gateway gets no replies and another gateway does, the group moves to that
    gateway. If no gateway gets replies, there is no failover.
    """

    address: Address = Field(
        description="The address that each gateway pings from its own address on the segment."
    )
    interval_ms: int = Field(200, ge=50, le=10_000, description="The interval between pings.")
    count: int = Field(
        3,
        ge=1,
        le=20,
        description="The check fails after this many lost pings in a row. It passes again after "
        "as many replies in a row.",
    )


class DeviceConfig(Model):
    """An interface that carries connections but is on no segment, such as a tunnel, PPP or a
    management port. hafw does not create the interface, and it need not exist at all times. You
    can list it in a zone of policy.yaml, like a segment.
    """

    device: DeviceNames = Field(
        description="The interface name. `ppp*` matches every name with that prefix."
    )
    device_on: dict[Name, DeviceNames] = Field(
        default_factory=dict,
        description="The interface name on gateways where it differs, by gateway.",
    )
    group: Name | None = Field(
        None,
        description="The group whose ACTIVE gateway forwards on this interface. The interface's "
        "connections survive when that group moves. Without a group, every node forwards on the "
        "interface independently, and connections that start there are not replicated.",
    )
    vip_port: int | None = Field(
        None,
        ge=1,
        le=65535,
        description="The UDP port of a tunnel that cannot be bound to an address (WireGuard). "
        "When the gateway sends from this port, hafw changes the source address to the VIP "
        "that the peer has dialled, or else to the group's first VIP on the outgoing segment.",
    )

    active_only: bool = Field(
        False,
        description="The interface is up only on the group's ACTIVE gateway, for example with an "
        "address from DHCP. `masquerade` uses the interface's current IPv4 address.",
        exclude_if=operator.not_,
    )

    def on(self, node_name: str) -> str:
        """Return the interface's name, or its pattern ending in ``*``, on one gateway."""
        return self.device_on.get(node_name, self.device)


class GroupConfig(Model):
    """A virtual router, which has VIPs on its segments and one ACTIVE gateway. On shared Ethernet
    it also has a VRID and a virtual MAC address.
    """

    index: int = Field(
        ge=1, le=15, description="The number that identifies the group in conntrack marks."
    )
    vrid: int | None = Field(
        None,
        ge=1,
        le=255,
        description="The last byte of the virtual MAC 00:00:5e:00:01:xx. It is required unless "
        "all of the group's segments are routed.",
    )
    order: list[Name] = Field(
        min_length=1,
        max_length=62,
        description="The gateways that may become ACTIVE for the group, called its candidates. "
        "The preferred one comes first.",
    )
    preempt_after_s: float | None = Field(
        None,
        ge=1,
        le=86400,
        description="Turns on failback. The group moves to a more preferred gateway once that "
        "gateway has been healthy and synced for this long. `hafwctl group preempt` overrides "
        "this key.",
        exclude_if=operator.not_,
    )
    vips: dict[SegmentName, Annotated[list[Vip], Field(max_length=VIPS_MAX)]] = Field(
        min_length=1,
        description="The IPv4 and IPv6 VIPs, by segment. The list of a routed segment may be "
        "empty.",
    )
    networks: list[Network] = Field(
        default=[],
        max_length=NETWORKS_MAX,
        description="The hosts and NAT pools that this group serves, if several groups share a "
        "routed segment. This list takes precedence over `shards`.",
        exclude_if=operator.not_,
    )
    announce: Announcements = Field(
        default={},
        description="The prefixes that the routing daemon announces by BGP, by routed segment. "
        "The ACTIVE gateway announces them with the best metric.",
        exclude_if=operator.not_,
    )
    health_port: Port | None = Field(
        None,
        description="A TCP port for a load balancer's health checks on routed segments. Only the "
        "ACTIVE gateway answers on it.",
        exclude_if=operator.not_,
    )
    aws: AwsConfig | None = Field(
        None,
        description="Routes and Elastic IPs in AWS that follow the ACTIVE gateway.",
        exclude_if=operator.not_,
    )
    own_next_hop: list[SegmentName] = Field(
        default=[],
        description="Segments where a router may use the ACTIVE gateway's own address as its next "
        "hop, instead of a VIP. On shared Ethernet, a gateway otherwise forwards only frames that "
        "are sent to the virtual MAC.",
    )
    own_mac: list[SegmentName] = Field(
        default=[],
        description="Segments on which the VIPs have the ACTIVE gateway's own MAC instead of the "
        "virtual MAC, for ports that pass no other. After a failover, the hosts there must accept "
        "gratuitous ARP and unsolicited neighbour advertisements.",
        exclude_if=operator.not_,
    )
    send_from_virtual_mac: list[SegmentName] = Field(
        default=[],
        description="Segments that drop the group's packets unless they come from the virtual "
        "MAC. The ACTIVE gateway sends from that MAC on all segments. On these, it also does so "
        "towards the other gateways, and `balance` hands off no connections.",
        exclude_if=operator.not_,
    )
    proxy_arp: list[ProxiedHost] = Field(
        default=[],
        max_length=PROXIED_HOSTS_MAX,
        description="Hosts for which the ACTIVE gateway answers ARP or ND on another segment.",
        exclude_if=operator.not_,
    )
    ignore_conflicts: list[SegmentName] = Field(
        default=[],
        description="Segments on which hafw does not check whether another host uses the group's "
        "VRID, virtual MAC or VIPs.",
        exclude_if=operator.not_,
    )
    upstream: dict[SegmentName, UpstreamConfig] = Field(
        default_factory=dict, description="Ping checks of a host behind a segment, by segment."
    )
    optional_segments: list[SegmentName] = Field(
        default=[],
        description="Segments whose faults are only warnings, and never move the group.",
        exclude_if=operator.not_,
    )
    segment_weights: dict[SegmentName, Annotated[int, Field(ge=1, le=FAULT_WEIGHT_MAX)]] = Field(
        default={},
        description=f"The weight of each segment's faults. The default is {SEGMENT_WEIGHT}. If "
        "all gateways have faults, the group goes to the one whose faults weigh least.",
        exclude_if=operator.not_,
    )
    balance: Literal["off", "syn-owner"] = Field(
        "off",
        description="With `syn-owner`, the ACTIVE gateway applies the policy to the first packet "
        "of each connection. It then hands off connections to the other candidates, which forward "
        "them.",
    )
    weights: dict[Name, Annotated[int, Field(ge=0, le=WEIGHT_MAX)]] = Field(
        default={},
        description=f"With `balance`: each candidate's share of the connections. The default is "
        f"{WEIGHT}. `hafwctl group weights` changes the shares at run time.",
    )
    handoff_packets: int = Field(
        200,
        ge=1,
        le=1_000_000_000,
        description="With `balance`: the number of packets after which a connection is handed "
        "off, unless its rule in policy.yaml sets `handoff` or `owner`. Handing off a short "
        "connection costs more CPU time than it saves.",
    )
    addresses: list[ActiveAddress] = Field(
        default=[],
        max_length=ROUTES_MAX,
        description="Addresses other than VIPs that only the ACTIVE gateway has.",
        exclude_if=operator.not_,
    )
    routes: list[ActiveRoute] = Field(
        default=[],
        max_length=ROUTES_MAX,
        description="Routes that only the ACTIVE gateway has.",
        exclude_if=operator.not_,
    )
    systemd_target: bool = Field(
        False,
        description="Run `hafw-active@NAME.target` on the ACTIVE gateway, and only there.",
        exclude_if=operator.not_,
    )
    on_role: list[RoleCommand] = Field(
        default=[],
        max_length=COMMANDS_MAX,
        description="Commands that run, in order, when the node's role changes.",
        exclude_if=operator.not_,
    )

    @property
    def is_balanced(self) -> bool:
        """Whether the group is active-active."""
        return self.balance != "off"

    def weight(self, candidate: str) -> int:
        """Return a candidate's configured weight, or the default weight."""
        return self.weights.get(candidate, WEIGHT)

    @property
    def segments(self) -> list[str]:
        """The segments on which the group receives traffic: those with VIPs or `own_next_hop`."""
        return sorted({*self.vips, *self.own_next_hop})

    @property
    def routable_vips(self) -> dict[str, list[Address]]:
        """The VIPs by segment, without IPv6 link-local ones. A segment's list may be empty."""
        return {
            segment: [v for v in vips if not needs_scope(v)] for segment, vips in self.vips.items()
        }

    def proxied_on(self, segment: str) -> list[Address]:
        """Return the addresses of the hosts in `proxy_arp` that are answered for on a segment."""
        return [host.address for host in self.proxy_arp if host.answer_on == segment]

    @property
    def families(self) -> frozenset[int]:
        """The address families (4, 6) of the group's VIPs."""
        return frozenset(vip.version for vips in self.vips.values() for vip in vips)

    @property
    def virtual_mac(self) -> str:
        """The group's VRRP MAC address, which ends in its VRID (RFC 9568)."""
        return f"00:00:5e:00:01:{self.vrid:02x}"

    def device(self, segment: str) -> str:
        """Return the name of the group's macvlan device on a segment."""
        return f"hv{self.vrid}-{segment}" if self.vrid else f"hr{self.index}-{segment}"


class LeaseConfig(Model):
    """The timers and addresses for heartbeats and the cluster's lease."""

    heartbeat_ms: int = Field(20, ge=1, le=300, description="The interval between heartbeats.")
    lease_ms: int | None = Field(
        None,
        ge=5,
        le=LONG_LEASE_MS_MAX,
        description="A fixed length of the cluster's lease. New connections wait this long in a "
        "failover. Without this key, the lease starts at 100 ms and tunes itself, between 100 and "
        "1,000 ms. It must be at least three times `heartbeat_ms`. A node that has just started "
        "waits before it votes. The wait is `lease_ms` plus one second, and at least two seconds.",
    )
    port: Port = Field(7410, description="The UDP port for heartbeats and the cluster's lease.")
    multicast: IPv4Address = Field(
        IPv4Address("224.0.0.141"),
        description="The multicast address of heartbeats, in 224.0.0.0/24.",
    )
    announce_interval_s: float = Field(
        10.0,
        ge=0.1,
        le=60,
        description="The interval at which the ACTIVE gateway announces all VIPs, but at most "
        "two IPv4 VIPs a second. In between, it announces the virtual MAC every second, with one "
        "RARP frame on each segment. A value above 10 turns these frames off.",
    )
    alone_after_s: int = Field(
        60,
        ge=1,
        le=86_400,
        description="When one of three voters has been absent for this long, the other two agree "
        "that the ACTIVE gateway may continue alone. A gateway that was stopped in an orderly way "
        "gets ten times as long, because it may be rebooting.",
    )

    @property
    def base_ms(self) -> int:
        """The lease that applies unless it is tuned, and by which a peer's silence is measured."""
        return self.lease_ms or BASE_LEASE_MS

    @property
    def longest_ms(self) -> int:
        """The longest lease that a node with these timers requests or grants."""
        return max(self.base_ms, LEASE_MS_MAX)

    @property
    def restart_wait_ms(self) -> int:
        """M, the time for which a voter with these timers does not vote after its start."""
        return RESTART_WAIT_MS + self.longest_ms - LEASE_MS_MAX

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that a lease spans three heartbeats, and that the multicast address is valid."""
        if self.heartbeat_ms * 3 > self.base_ms:
            raise ConstraintError(
                Violation(
                    "heartbeat_ms",
                    "heartbeat_ms * 3 must be <= lease_ms "
                    f"({self.heartbeat_ms} * 3 > {self.base_ms})",
                )
            )
        if self.multicast not in LEASE_MULTICAST:
            raise ConstraintError(
                Violation(
                    "multicast", f"must be in {LEASE_MULTICAST}, which switches always flood"
                )
            )
        return self


class SyncConfig(Model):
    """Settings for the replication of conntrack entries."""

    port: Port = Field(7411, description="The UDP port of replication.")
    snapshot_port: Port = Field(
        7412, description="The TCP port over which a gateway fetches the whole connection table."
    )
    multicast: IPv4Address = Field(
        IPv4Address("239.192.74.11"),
        description="The multicast address of replication, in 239.0.0.0/8.",
    )
    transport: Literal["auto", "unicast"] = Field(
        "auto",
        description="`auto` uses multicast, and falls back to unicast for peers that multicast "
        "does not reach. `unicast` never uses multicast.",
    )
    segments: list[SegmentName] | None = Field(
        None,
        max_length=8,
        description="The segments that carry replication to a peer while all links to that peer "
        "are down, in order of preference. The default is all segments that are neither routed "
        "nor in `quiet_segments`. With an empty list, replication uses only the links.",
    )
    beacon_ms: int = Field(
        20,
        ge=5,
        le=1000,
        description="The interval between beacons. A beacon tells the peers the number of a "
        "gateway's latest replication message, so that they notice a loss. While no connection "
        "changes, the interval is twice as long, and at least 80 ms.",
    )
    gather_ms: int = Field(
        2,
        ge=0,
        le=10,
        description="How long a busy gateway gathers changes of connections before it sends them "
        "together. This saves CPU time, but after a power cut the connections that were opened in "
        "that time have no replica, and not all can be picked up. With 0, or without the native "
        "codec, new connections are sent at once.",
        exclude_if=lambda gather_ms: gather_ms == 2,
    )
    postpone: bool = Field(
        True,
        description="While new connections come faster than a peer can store them, replicate "
        "unanswered connections later, and young ones too if necessary. Established "
        "connections then survive a failover in a flood.",
        exclude_if=lambda postpone: postpone,
    )
    ring_datagrams: int = Field(
        8192,
        ge=64,
        le=1 << 20,
        description="The number of sent datagrams that are kept for retransmission.",
    )
    hold_s: int = Field(
        900,
        ge=60,
        le=86400,
        description="The minimum timeout of a replica. A replica is normally deleted earlier, "
        "when its connection ends.",
    )
    refresh_s: int = Field(
        300,
        ge=10,
        le=43200,
        description="The interval at which every replicated connection is sent again.",
    )
    delay_s: int = Field(
        5,
        ge=1,
        le=3600,
        description="How old a connection must be before it is replicated, if its rule has `sync: "
        "delayed`.",
    )
    enabled: bool = Field(
        True,
        description="Replicate connections. Set it to `false` only for drills that are meant to "
        "fail.",
    )

    @property
    def rest_beacon_ms(self) -> int:
        """The interval between beacons at rest: 0.4 of the silence after which links count as cut.

        A peer begins to doubt the links at half of that silence (`sync.peers.detour`).
        """
        return max(80, 2 * self.beacon_ms)

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that replicas outlive a missed refresh, and that the multicast address is
        valid.
        """
        if self.refresh_s * 2 > self.hold_s:
            raise ConstraintError(
                Violation(
                    "refresh_s",
                    "refresh_s * 2 must be <= hold_s "
                    f"({self.refresh_s} * 2 > {self.hold_s}), or replicas expire in between",
                )
            )
        if self.multicast not in SYNC_MULTICAST:
            raise ConstraintError(
                Violation("multicast", f"must be in {SYNC_MULTICAST}, the site-local range")
            )
        return self


class RaftConfig(Model):
    """Settings of hafw-raftd, which replicates members, orders and the history of moves."""

    port: Port = Field(
        7413,
        description="The UDP port of Raft, and the TCP port over which policies, revisions and "
        "run-time changes to address lists are sent. Both are used on links only.",
    )


class CpuConfig(Model):
    """The CPUs of the lease loop and of the policy worker. Loading an nftables ruleset is not
    preemptible, and would block a lease loop on the same CPU for tens of milliseconds.
    """

    lease: int | None = Field(
        None,
        ge=0,
        description="The lease loop's CPU. The default is the last online CPU other than "
        "`policy`.",
    )
    policy: int | None = Field(
        None,
        ge=0,
        description="The CPU of the process that loads the policy. The default is the first "
        "online CPU other than `lease`.",
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the lease loop and the policy worker have different CPUs."""
        if self.lease is not None and self.lease == self.policy:
            raise ConstraintError(Violation("policy", "lease and policy must be different CPUs"))
        return self


class DampingConfig(Model):
    """Flap damping. A node that fails repeatedly ranks behind the others, and no group fails back
    to it, until it has been fit without a break for some time. Each further loss doubles the wait.
    """

    losses: int = Field(
        3,
        ge=0,
        le=1000,
        description="The number of failures after which a node is damped. 0 disables damping.",
    )
    quiet_s: int = Field(
        60,
        ge=1,
        le=86400,
        description="How long a newly damped node must stay healthy before its damping ends. Each "
        "further failure doubles this time.",
    )
    quiet_s_max: int = Field(
        3600,
        ge=1,
        le=86400,
        description="The upper limit for the doubling of `quiet_s`. hafw also forgets one of a "
        "node's failures each time the node runs this long without failing.",
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the first wait does not exceed the longest wait."""
        if self.quiet_s > self.quiet_s_max:
            raise ConstraintError(
                Violation(
                    "quiet_s",
                    f"quiet_s must be <= quiet_s_max ({self.quiet_s} > {self.quiet_s_max})",
                )
            )
        return self


Comparable = Literal[
    "net.netfilter.nf_conntrack_max",
    "net.netfilter.nf_conntrack_buckets",
    "net.netfilter.nf_conntrack_expect_max",
    "net.netfilter.nf_conntrack_tcp_timeout_established",
    "net.netfilter.nf_conntrack_udp_timeout",
    "net.netfilter.nf_conntrack_udp_timeout_stream",
    "net.netfilter.nf_conntrack_generic_timeout",
    "net.ipv4.neigh.default.gc_thresh3",
    "net.ipv6.neigh.default.gc_thresh3",
]
"""The capacity and timeout sysctls that are compared between gateways, because one gateway's flows
must fit on the next. Those that hafw sets itself are not included (`hafw.kernel.sysctl`).
"""


class MayDifferConfig(Model):
    """Settings that differ between the gateways on purpose. `hafwctl status` reports any other
    difference, and a group move asks for confirmation. Routes from a routing daemon are never
    compared.
    """

    routes: list[Network] = Field(
        [],
        max_length=1024,
        description="Routes to these networks and their subnets may differ. `0.0.0.0/0` and "
        "`::/0` match only the default route. A gateway needs no default route to be fit if you "
        "list that route here and the cluster has an `active_only` device. An `ip rule` may "
        "differ if its destination is in these networks. For a rule without a destination, the "
        "source counts.",
    )
    sysctls: list[Comparable] = Field(
        [], description="The table sizes and timeouts that may differ."
    )
    ports: list[Annotated[int, Field(ge=1, le=65535)]] = Field(
        [],
        max_length=1024,
        description="The TCP and UDP ports on which only some gateways need to listen.",
        exclude_if=operator.not_,
    )
    tunnels: list[Name] = Field(
        [],
        max_length=1024,
        description="The entries of `devices` whose WireGuard keys and peers may differ.",
        exclude_if=operator.not_,
    )
    files: list[Annotated[str, Field(pattern="^/", max_length=255)]] = Field(
        [],
        max_length=1024,
        description="The files that a service's program reads and that may differ, such as a "
        "block list that each gateway downloads. A path may contain `*`.",
        exclude_if=operator.not_,
    )


class VoterSet(Model):
    """A numbered set of the nodes that vote on leases.

    Every lease message names its set by id and hash, and voters refuse any other set.
    """

    id: int
    members: tuple[int, ...]

    @property
    def majority(self) -> int:
        """The number of votes that make a majority of this set."""
        return len(self.members) // 2 + 1

    @property
    def hash(self) -> str:
        """The first 16 hex digits of SHA-256 over the id and the sorted member ids."""
        text = f"{self.id}:" + ",".join(str(member) for member in sorted(self.members))
        return hashlib.sha256(text.encode()).hexdigest()[:16]


class ClusterSections(Model):
    """The sections of cluster.yaml, before the constraints between them have been checked."""

    name: Name = Field(
        description="The cluster's name. A node refuses messages from a cluster with another name."
    )
    nodes: dict[Name, NodeConfig] = Field(
        min_length=1, max_length=62, description="The members, by name."
    )
    groups: dict[Name, GroupConfig] = Field(
        min_length=1, max_length=15, description="The virtual routers, by name."
    )
    devices: dict[SegmentName, DeviceConfig] = Field(
        default_factory=dict,
        max_length=64,
        description="Interfaces that carry traffic but belong to no segment, such as tunnels, by "
        "name.",
    )
    vlans: dict[SegmentName, VlanConfig] = Field(
        default={},
        max_length=VLANS_MAX,
        description="Segments on VLANs whose interfaces hafwd creates, by name.",
        exclude_if=operator.not_,
    )
    providers: dict[SegmentName, ProviderConfig] = Field(
        default={},
        max_length=PROVIDERS_MAX,
        description="Lines to the Internet with DHCP, PPPoE or one fixed address, by name. The "
        "first one that works has the default route.",
        exclude_if=operator.not_,
    )
    routes: list[StaticRoute] = Field(
        default=[],
        max_length=ROUTES_MAX,
        description="Static routes, which all gateways have.",
        exclude_if=operator.not_,
    )
    shaping: dict[SegmentName, ShapingConfig] = Field(
        default={},
        max_length=SHAPED_MAX,
        description="The rates of lines, by the name of their segment, provider or device.",
        exclude_if=operator.not_,
    )
    checks: dict[Name, CheckConfig] = Field(
        default={},
        max_length=CHECKS_MAX,
        description="Health checks that can cause a failover, by name.",
        exclude_if=operator.not_,
    )
    services: dict[Name, ServiceConfig] = Field(
        default={},
        max_length=SERVICES_MAX,
        description="Programs such as DHCP, DNS and VPN servers, and their files, by name.",
        exclude_if=operator.not_,
    )
    quiet_segments: list[SegmentName] = Field(
        default=[],
        description="Segments that carry no heartbeats, self-test or replication, such as a "
        "provider's network.",
        exclude_if=operator.not_,
    )
    routed: RoutedConfig = Field(
        RoutedConfig(),
        description="Segments and links that are not shared Ethernet.",
        exclude_if=RoutedConfig().__eq__,
    )
    shards: ShardsConfig | None = Field(
        None,
        description="Division of the hosts among several groups, to use more gateways.",
        exclude_if=operator.not_,
    )
    vrf: bool = Field(
        False,
        description="Allow the interfaces of segments and of `devices` to be in VRFs, which you "
        "set up outside hafw.",
        exclude_if=operator.not_,
    )
    lease: LeaseConfig = Field(LeaseConfig(), description="Heartbeats and the cluster's lease.")
    sync: SyncConfig = Field(SyncConfig(), description="Replication of conntrack entries.")
    raft: RaftConfig = Field(
        RaftConfig(),
        description="The Raft protocol, with which the nodes store the members and settings.",
    )
    cpus: CpuConfig = Field(
        CpuConfig(),
        description="The CPUs for loading the policy and for the lease loop, which renews the "
        "cluster's lease.",
    )
    damping: DampingConfig = Field(
        DampingConfig(),
        description="Flap damping: if a gateway fails repeatedly, hafw prefers the other gateways "
        "for a while. That gateway is then called damped.",
    )
    may_differ: MayDifferConfig = Field(
        MayDifferConfig(),
        description="Settings that may differ between the gateways without a warning.",
    )
    notify: dict[Name, ReceiverConfig] = Field(
        default={},
        max_length=RECEIVERS_MAX,
        description="The receivers of notifications about failovers and conditions, by name.",
        exclude_if=operator.not_,
    )
    acknowledged: list[Acknowledgement] = Field(
        default=[],
        max_length=64,
        description="Warnings that you accept, each with a reason.",
        exclude_if=operator.not_,
    )
    metrics: MetricsConfig = Field(
        MetricsConfig(),
        description="Metrics for Prometheus and Graphite.",
        exclude_if=MetricsConfig().__eq__,
    )
    api: ApiConfig = Field(
        ApiConfig(), description="The HTTP API and the web page.", exclude_if=ApiConfig().__eq__
    )
    accounting: AccountingConfig | None = Field(
        None, description="Records of connections and logged packets.", exclude_if=operator.not_
    )
    self_test: SelfTestConfig = Field(
        SelfTestConfig(),
        description="The self-test, which sends test packets (probes) to check that each gateway "
        "forwards.",
        exclude_if=SelfTestConfig().__eq__,
    )
    fast_path: FastPathConfig = Field(
        FastPathConfig(),
        description="Forwarding of established connections in BPF.",
        exclude_if=FastPathConfig().__eq__,
    )
    quorum: Literal["strict", "majority", "fallback", "take-over", "two-node"] = Field(
        "majority",
        description="What a gateway may do when it cannot reach a majority of the nodes. With "
        "`strict` it never forwards. With `majority` it continues if another node has pledged its "
        "vote to it. With `fallback` the two gateways use the rules of `two-node` once the "
        "witness has been absent for `lease.alone_after_s`. With `take-over` a gateway also "
        "replaces a silent one by itself, so both may forward (split brain) if the network is "
        "split. `two-node` is for two gateways without a witness: each continues if the other "
        "fails, and both forward if all links and segments between them are cut.",
    )
    policy: str = Field("policy.yaml", description="The policy file, relative to this file.")
    repair_policy: bool = Field(
        True,
        description="Reload the policy when another program changes hafw's tables. With `false`, "
        "a change only raises an alarm. Deleted tables are always restored.",
        exclude_if=bool,
    )

    @property
    def falls_back(self) -> bool:
        """Whether the gateways use the two-node rules while their witness is absent."""
        return self.quorum in ("fallback", "take-over")

    @property
    def cluster_id(self) -> int:
        """The cluster's id in datagram headers: 32 bits of the SHA-256 of its name."""
        return int.from_bytes(hashlib.sha256(self.name.encode()).digest()[:4], "big")

    @property
    def voters(self) -> VoterSet:
        """The founding voter set: all nodes of this file."""
        return VoterSet(id=1, members=tuple(sorted(node.id for node in self.nodes.values())))

    @property
    def optional_segments(self) -> list[str]:
        """The segments that are optional in every group that uses them."""
        groups = self.groups.values()
        required = {
            segment
            for group in groups
            for segment in group.segments
            if segment not in group.optional_segments
        }
        return sorted(
            {segment for group in groups for segment in group.optional_segments} - required
        )

    @property
    def accounts_flows(self) -> bool:
        """Whether accounting records the packets and bytes of flows."""
        return self.accounting is not None and self.accounting.flows

    @property
    def uses_fast_path(self) -> bool:
        """Whether the gateways try to load the fast path."""
        if self.fast_path.enabled != "auto":
            return self.fast_path.enabled
        is_balanced = any(group.is_balanced for group in self.groups.values())
        return self.sync.enabled and not (self.vrf or is_balanced)

    @property
    def proxied_hosts(self) -> dict[Address, str]:
        """The segment of each host in the groups' `proxy_arp`, by address."""
        return {host.address: host.segment for g in self.groups.values() for host in g.proxy_arp}

    @property
    def segment_links(self) -> dict[str, str]:
        """The links that use the interface of an Ethernet segment, each with that segment."""
        found = {}
        for node in self.nodes.values():
            for link in node.links:
                segment = None if link in self.routed.links else node.segment_of(link)
                if segment is not None and segment not in self.routed.segments:
                    found[link] = segment
        return found

    @property
    def links_without_handoff(self) -> frozenset[str]:
        """The links that carry no dispatched frames.

        Such frames cannot cross a router, and any host on a segment could forge them.
        """
        return frozenset({*self.routed.links, *self.segment_links})

    @property
    def silent_segments(self) -> frozenset[str]:
        """The segments without heartbeats, self-test or replication."""
        modems = (provider.segment for provider in self.providers.values())
        return frozenset({*self.quiet_segments, *self.routed.segments, *modems})

    @property
    def has_segment_heartbeats(self) -> bool:
        """Whether any segment carries heartbeats, and so stands in for links that are cut."""
        return any(
            port.ipv4 is not None and name not in self.silent_segments
            for node in self.nodes.values()
            for name, port in node.segments.items()
        )

    def routed_segments_of(self, group: GroupConfig) -> list[str]:
        """Return the routed segments of a group."""
        return [segment for segment in group.vips if segment in self.routed.segments]

    def families_of(self, group: GroupConfig) -> frozenset[int]:
        """Return the address families of a group's VIPs and of its routed segments."""
        routed = self.routed_segments_of(group)
        ports = (self.nodes[name].segments[segment] for name in group.order for segment in routed)
        return group.families.union(*(port.families for port in ports))

    def announced_by(self, group: str) -> list[tuple[str, Network]]:
        """Return the segments and prefixes that a group announces, with those of its shards."""
        sections = [self.groups[group].announce]
        if self.shards and group in self.shards.groups:
            sections.append(self.shards.announce)
        return [
            (segment, prefix)
            for section in sections
            for segment, listed in section.items()
            for prefix in listed
        ]

    def followed_groups(self, node: str) -> dict[str, GroupConfig]:
        """Return the node's groups for which hafw-roled has something to do."""
        return {
            name: group
            for name, group in self.groups.items()
            if node in group.order
            and (
                group.addresses
                or group.routes
                or group.systemd_target
                or self.active_units(name)
                or group.on_role
                or self.announced_by(name)
            )
        }

    def runs_check(self, node: str, check: CheckConfig) -> bool:
        """Return True if the check is meant for this node, and for a group that it can hold."""
        orders = [self.groups[name].order for name in check.groups or self.groups]
        return node in (check.nodes or [node]) and any(node in order for order in orders)

    def checks_of(self, node: str) -> dict[str, CheckConfig]:
        """Return the checks that a node runs, by name."""
        return {name: check for name, check in self.checks.items() if self.runs_check(node, check)}

    def service_groups(self, service: ServiceConfig) -> list[str]:
        """Return the groups that depend on a service. An active-only service has exactly one."""
        return [service.group] if service.group else list(self.groups)

    def services_of(self, node: str) -> dict[str, ServiceConfig]:
        """Return the services that a node runs, or would run as the ACTIVE gateway, by name."""
        found = {}
        for name, service in self.services.items():
            orders = [self.groups[group].order for group in self.service_groups(service)]
            if any(node in order for order in orders):
                found[name] = service
        return found

    def active_units(self, group: str) -> list[str]:
        """Return the units of the services that run only on a group's ACTIVE gateway."""
        return [
            service.unit_name
            for service in self.services.values()
            if service.unit and service.is_active_only and group in self.service_groups(service)
        ]

    def provider_group(self, name: str) -> str:
        """Return the name of the group that uses a provider."""
        return self.providers[name].group or next(iter(self.groups))

    def providers_of(self, node: str) -> dict[str, ProviderConfig]:
        """Return the providers that a node would use as the ACTIVE gateway, by name."""
        return {
            name: provider
            for name, provider in self.providers.items()
            if node in self.groups[self.provider_group(name)].order
        }

    def line_mac(self, name: str) -> str:
        """Return the MAC that a provider sees, in the kernel's notation."""
        if mac := self.providers[name].mac:
            return mac.lower().replace("-", ":")
        return derived_mac(self.name, name, self.groups[self.provider_group(name)].vrid)

    def node_name(self, node_id: int) -> str:
        """Return the name of a node id: ``-`` for 0, and ``node<id>`` for an unknown one."""
        if node_id == 0:
            return "-"
        for name, node in self.nodes.items():
            if node.id == node_id:
                return name
        return f"node{node_id}"


def device_of(cluster: ClusterSections, node: str, place: str) -> str:
    """Return a gateway's interface name for the `device` of a group's address or route."""
    if port := cluster.nodes[node].segments.get(place):
        return port.device
    return cluster.devices[place].on(node) if place in cluster.devices else place
