"""Adapters for the functions and classes of 17b8730 whose arguments have changed since."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from cluster.lease.events import Effect, ReplyMove
from cluster.lease.group import GroupCore
from cluster.lease.move_requests import MoveRouter
from cluster.lease.view import NodeView, PeerView
from cluster.raft.network import PeerFacts, RaftTransport
from hafw._compat.arguments import ReleasedFields, with_arguments
from hafw.crypto.replay_window import ReplayWindow
from hafw.lab.bench.sync import SyncBench, SyncBenchSizes, measure_cpu
from hafw.node.dependencies import HafwdDependencies

if TYPE_CHECKING:
    from hafw._compat.node import Role
    from hafw.config.model import ClusterConfig


class FirstPeerFacts(PeerFacts, frozen=True, metaclass=ReleasedFields):
    """The connection status of a Raft peer whose key is right."""

    released = with_arguments(PeerFacts, "id connected age_s twin", other_key=False)


class FirstPeerView(PeerView, metaclass=ReleasedFields):
    """What a node knows about a peer, with `groups` directly after the round trip."""

    released = with_arguments(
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
        self.twin_ns: int | None = None

    def take_faults(self, seen: Any, now_ns: int) -> None:
        """Update this node's fitness."""
        self.on_faults(seen, now_ns)

    def hear_stranger(self, sender: int, session: int, now_ns: int) -> None:
        """Count an authenticated envelope whose sender is not a peer."""
        if sender != self.params.node_id:
            self.counters["unknown_sender"] += 1
        elif session == self.sessions.own:
            self.counters["own_echo_heard"] += 1
        else:
            self.counters["own_id_heard"] += 1
            self.twin_ns = now_ns
            self.doubt(now_ns)


class FirstGroupCore(GroupCore):
    """A group whose `deadline` needs no upper limit."""

    def deadline(self, now_ns: int, first_ns: int = sys.maxsize) -> Any:
        """Return when this group next needs a `tick`, or None if it needs none."""
        at_ns = super().deadline(now_ns, first_ns)
        return None if at_ns == sys.maxsize else at_ns


class Asks(MoveRouter):
    """A router of moves that does not wait for a new holder unless it is told the time."""

    def on_answer(self, sender: int, answer: Any, now_ns: int | None = None) -> list[Effect]:
        """Pass the holder's answer to a forwarded request on to the local client."""
        if now_ns is not None:
            return super().on_answer(sender, answer, now_ns)
        effects: list[Any] = super().on_answer(sender, replace(answer, reason=""), 0)
        return [
            ReplyMove(effect.token, replace(effect.reply, reason=answer.reason))
            for effect in effects
        ]


class RaftNetwork(RaftTransport):
    """A Raft transport that ignores the reports and restarts of its peers."""

    def __init__(self, wire: Any, links: Any, **arguments: Any) -> None:
        ignored: dict[str, Any] = dict.fromkeys(("on_report", "on_restarted"), lambda *_: None)
        super().__init__(wire, links, **ignored | arguments)


class NodeParts(HafwdDependencies, frozen=True, metaclass=ReleasedFields):
    """hafwd's dependencies, from callbacks with the released arguments and results."""

    @staticmethod
    def released(
        children: Mapping[str, tuple[str, ...]],
        setup: tuple[str, ...],
        policy: tuple[str, ...],
        missing_features: Callable[[Role], list[str]],
        check_node: Callable[[ClusterConfig, str, bool], tuple[list[str], list[str]]],
        policy_in_kernel: Callable[[], bool],
        set_forwarding: Callable[[bool], None],
    ) -> dict[str, Any]:
        """Return fields whose callbacks take both today's arguments and the released ones."""

        def missing(config: Any, node: str | None = None) -> list[str]:
            return missing_features(config if node is None else config.nodes[node].role)

        def forward(enabled: bool, _devices: Sequence[str] = ()) -> list[str]:
            set_forwarding(enabled)
            return []

        return {
            "children": children,
            "setup": setup,
            "policy": policy,
            "missing_features": missing,
            "check_node": check_node,
            "policy_in_kernel": policy_in_kernel,
            "set_forwarding": forward,
            "dead_ends": lambda *_: (),
        }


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
