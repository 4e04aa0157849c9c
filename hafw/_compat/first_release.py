"""Adapters for the functions and classes of 17b8730 whose arguments have changed since."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from cluster.lease.view import NodeView, PeerView
from cluster.raft.network import PeerFacts, RaftTransport
from hafw._compat.arguments import with_arguments
from hafw.conditions.model import as_condition
from hafw.lab.bench.sync import SyncBench, SyncBenchSizes, measure_cpu
from hafw.node.dependencies import HafwdDependencies
from hafw.replay_window import ReplayWindow

if TYPE_CHECKING:
    from hafw._compat.node import Role
    from hafw.conditions import Condition
    from hafw.config.model import ClusterConfig

peer_facts = with_arguments(PeerFacts, "id connected age_s twin", other_key=False)
peer_view = with_arguments(
    PeerView, "node_id session heard_ns beat beat_seq beat_ns rtt_ns rtt_at_ns groups"
)


class SessionWindow(ReplayWindow):
    """An anti-replay window for sequence numbers that start at 0."""

    fresh = ReplayWindow.accept

    def __init__(self) -> None:
        super().__init__(highest=-1)


class FoundersView(NodeView):
    """A node's view that starts with the voters of its parameters."""

    def __init__(self, params: Any, **arguments: Any) -> None:
        super().__init__(params, **{"voters": params.voters, **arguments})


class RaftNetwork(RaftTransport):
    """A Raft transport that ignores the reports and restarts of its peers."""

    def __init__(self, wire: Any, links: Any, **arguments: Any) -> None:
        ignored: dict[str, Any] = dict.fromkeys(("on_report", "on_restarted"), lambda *_: None)
        super().__init__(wire, links, **ignored | arguments)


def node_parts(
    children: Mapping[str, tuple[str, ...]],
    setup: tuple[str, ...],
    policy: tuple[str, ...],
    missing_features: Callable[[Role], list[str]],
    check_node: Callable[[ClusterConfig, str, bool], tuple[list[str], list[str]]],
    policy_in_kernel: Callable[[], bool],
    set_forwarding: Callable[[bool], None],
) -> HafwdDependencies:
    """Build hafwd's dependencies from callbacks with the released arguments and results."""

    def check(config: ClusterConfig, node: str, unsafe: bool) -> tuple[list[str], list[Condition]]:
        own, others = check_node(config, node, unsafe)
        return own, list(map(as_condition, others))

    def forward(on: bool, _devices: Sequence[str]) -> list[str]:
        set_forwarding(on)
        return []

    return HafwdDependencies(
        children,
        setup,
        policy,
        lambda config, node: missing_features(config.nodes[node].role),
        check,
        policy_in_kernel,
        forward,
        dead_ends=lambda *_: (),
    )


_SIZES = SyncBenchSizes()


@dataclass(frozen=True)
class BenchSizes:
    """The sizes of bench-sync, with unlimited speed as the only choice of another rate."""

    cpu_flows: int = _SIZES.cpu_flows
    paced_rate: float = _SIZES.paced_rate
    rates: tuple[float, ...] = _SIZES.rates
    rate_s: float = _SIZES.rate_s
    bisections: int = _SIZES.bisections
    wire_flows: int = _SIZES.wire_flows
    delay_rate: float = _SIZES.delay_rate
    delay_s: float = _SIZES.delay_s
    packets: int = _SIZES.packets
    snapshot_flows: int = _SIZES.snapshot_flows
    takeover_flows: tuple[int, ...] = _SIZES.takeover_flows
    takeover_s: float = _SIZES.takeover_s
    cuts: int = _SIZES.cuts
    idle_s: float = _SIZES.idle_s
    full_speed: bool = True
    modes: tuple[str, ...] = _SIZES.modes

    @property
    def other_rates(self) -> tuple[float, ...]:
        """The rates besides `paced_rate` at which CPU time is measured; 0 means unlimited."""
        return (0.0,) if self.full_speed else ()


def measure_cpu_at_rate(
    bench: SyncBench, flows: int, rate: float, *, full_speed: bool = True
) -> Sequence[Any]:
    """Measure replication's CPU time at one rate, and optionally at unlimited speed."""
    return measure_cpu(bench, flows, rate, other_rates=(0.0,) if full_speed else ())
