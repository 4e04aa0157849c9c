"""The five configurations of voting, as cluster.yaml files that the product's parser reads.

The cores get the parameters that `LeaseParams.from_config` derives. Only the times are shortened.
"""

from dataclasses import dataclass
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from cluster.lease.events import LeaseParams
from hafw.config.load import parse_cluster
from tests.simulation.ethernet import EthernetWorld
from tests.simulation.guarantees import FallbackGuarantee, TakeOverGuarantee, TwoNodeGuarantee
from tests.simulation.lease_node import (
    ABSENT_NS,
    BEACON_NS,
    LEASE_NS,
    LEASE_NS_MAX,
    MS,
    RESTART_WAIT_NS,
    SETTLE_NS,
    TUNED_NS_MAX,
    UPSTREAM_NS,
)
from tests.simulation.lease_world import World

MINUTE_S = 60
STOP_WAIT_NS = 800 * MS
"""The longest that a stopping node waits for a gateway that needs its vote."""
WITH_WITNESS = ((1, 2), (9,))
ANY_SHAPE = (
    WITH_WITNESS,
    WITH_WITNESS,
    WITH_WITNESS,
    ((1, 2, 3), ()),
    ((1, 2, 3), ()),
    ((1, 2, 3), (9,)),
    ((1, 2, 3), (9, 10)),
)


@dataclass(frozen=True)
class Configuration:
    """One way of voting that cluster.yaml can select, with the checkers of its guarantee."""

    name: str
    world: type[World]
    shapes: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]
    """The ids of the gateways and of the witnesses, of which a schedule draws one entry."""
    quorum: str = "majority"
    lease_keys: tuple[str, ...] = ()
    heartbeat_ms: int = 20

    @property
    def setting(self):
        """The keys that select this configuration, for a reader."""
        return ", ".join(
            [f"`quorum: {self.quorum}`", *(f"`lease.{key}`" for key in self.lease_keys)]
        )


STRICT = Configuration("strict", EthernetWorld, ANY_SHAPE, "strict", heartbeat_ms=25)
DEFAULT = Configuration("default", EthernetWorld, ANY_SHAPE, heartbeat_ms=25)
FALLBACK = Configuration("fallback", FallbackGuarantee, (WITH_WITNESS,), "fallback")
TAKE_OVER = Configuration("take-over", TakeOverGuarantee, (WITH_WITNESS,), "take-over")
TWO_NODE = Configuration("two-node", TwoNodeGuarantee, (((1, 2), ()),), "two-node")
CONFIGURATIONS = {
    configuration.name: configuration
    for configuration in (STRICT, DEFAULT, FALLBACK, TAKE_OVER, TWO_NODE)
}


@dataclass(frozen=True)
class ClusterFile:
    """The choices from which a cluster.yaml is written."""

    configuration: Configuration
    gateways: tuple[int, ...]
    witnesses: tuple[int, ...]
    groups: int = 1
    unicast: bool = False
    damping: bool = False
    lease_ns: int = LEASE_NS
    alone_after_s: int = MINUTE_S
    tuned: bool = False
    """Whether the file leaves out a `lease_ms` of `LEASE_NS`."""

    def name_of(self, node):
        return f"gw{node}" if node in self.gateways else f"wit{node}"

    def text(self):
        """Return the file as an operator would write it."""
        configuration = self.configuration
        lease_keys = [
            f"heartbeat_ms: {configuration.heartbeat_ms}",
            f"lease_ms: {self.lease_ns // MS}",
            f"alone_after_s: {self.alone_after_s}",
            *configuration.lease_keys,
        ]
        if self.tuned and self.lease_ns == LEASE_NS:
            del lease_keys[1]
        lines = [
            "name: simulated",
            "policy: policy.yaml",
            f"quorum: {configuration.quorum}",
            f"lease: {{{', '.join(lease_keys)}}}",
            f"damping: {{losses: {2 if self.damping else 0}}}",
            "nodes:",
        ]
        for node in (*self.gateways, *self.witnesses):
            lines += self._node_lines(node)
        lines.append("groups:")
        for index in range(1, self.groups + 1):
            lines += self._group_lines(index)
        return "\n".join(lines)

    def _node_lines(self, node):
        address = f"2001:db8:9::{node}/64" if self.unicast else f"203.0.113.{node}/24"
        lines = [
            f"  {self.name_of(node)}:",
            f"    id: {node}",
            f"    links: {{sync0: {{device: sync0, address: '{address}'}}}}",
        ]
        if node in self.witnesses:
            return [*lines, "    role: witness"]
        return [
            *lines,
            "    segments:",
            f"      lan: {{device: lan0, addresses: [192.0.2.{node}/24, 'fd01::{node}/64']}}",
            f"      wan: {{device: wan0, addresses: [198.51.100.{node}/24, 'fd02::{node}/64']}}",
        ]

    def _group_lines(self, index):
        order = self.gateways if index == 1 else self.gateways[::-1]
        host = 200 + index
        return [
            f"  group{index}:",
            f"    index: {index}",
            f"    vrid: {index}",
            f"    order: [{', '.join(map(self.name_of, order))}]",
            "    upstream: {wan: {address: 198.51.100.100}}",
            "    vips:",
            f"      lan: [192.0.2.{host}, 'fd01::{host}']",
            f"      wan: [198.51.100.{host}, 'fd02::{host}']",
        ]


@cache
def parsed(file):
    """Return the configuration that the product reads from the file."""
    return parse_cluster(Path("cluster.yaml"), file.text())


def _shortened(duration_ns):
    """Shorten the wait for an absent voter, so that a minute becomes `ABSENT_NS`."""
    return duration_ns * ABSENT_NS // (MINUTE_S * 1000 * MS)


@cache
def lease_params(file, node):
    """Return a node's parameters from the file, with the long times shortened."""
    params = LeaseParams.from_config(parsed(file), file.name_of(node))
    pledges = params.pledges
    if pledges is not None:
        pledges = replace(
            pledges,
            absent_ns=_shortened(pledges.absent_ns),
            reboot_ns=_shortened(pledges.reboot_ns),
            leave_ns_max=400 * MS,
            linger_ns=50 * MS,
            needed_ns_max=STOP_WAIT_NS,
        )
    damping = params.damping
    if damping is not None:
        damping = replace(damping, quiet_ns=2 * LEASE_NS, quiet_ns_max=8 * LEASE_NS)
    lease_ns_max = TUNED_NS_MAX if file.tuned else LEASE_NS_MAX
    return replace(
        params,
        lease_ns=file.lease_ns,
        groups=tuple(replace(group, upstream_ns=UPSTREAM_NS) for group in params.groups),
        restart_wait_ns=RESTART_WAIT_NS + lease_ns_max - LEASE_NS_MAX,
        lease_ns_max=lease_ns_max,
        beacon_ns=BEACON_NS,
        rest_beacon_ns=0,
        settle_ns=SETTLE_NS,
        pledges=pledges,
        damping=damping,
    )


def configure(world, file, nodes=None):
    """Give the nodes, by default all, this cluster.yaml from their next start."""
    for node in nodes or world.nodes:
        params = lease_params(file, node)
        world.nodes[node].params = params
        world.nodes[node].lease_ns = params.lease_ns
        world.heartbeat_ns = params.heartbeat_ns
        world.damping = params.damping
