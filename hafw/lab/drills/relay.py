"""Drills of the relay, in which the routers send traffic to a gateway that is not ACTIVE."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.moves import move_to_peer
from hafw.lab.lab import Lab
from hafw.lab.probes.loop import now_ns
from hafw.lab.timeouts import wait_until

LATE_S = 5.0
FOLLOW_BOUND_S = 10.0
POLL_S = 0.05


def late_routers(conductor: Conductor, _variant: str) -> None:
    """Move the group to the other gateway and back, while the routers follow 5 s late."""
    lab = conductor.lab
    with _routing_restored(lab):
        lab.routers.follow("holder", LATE_S)
        for _ in range(2):
            move_to_peer(conductor)
            holder = conductor.observer.holder().node
            followed = wait_until(FOLLOW_BOUND_S, partial(_point_at, lab, holder), poll_s=POLL_S)
            late_s = (now_ns() - conductor.fault_ns) / 1e9
            conductor.require(
                f"the routers follow {late_s:.1f} s later", followed and late_s >= LATE_S
            )
            conductor.await_recovery()


def asymmetric(conductor: Conductor, _variant: str) -> None:
    """Point each router at another gateway, and move the group to the other gateway and back."""
    lab = conductor.lab
    with _routing_restored(lab):
        for segment, gateway in zip(lab.config.routed.segments, lab.gateways, strict=False):
            lab.routers.point(segment, [gateway])
        conductor.establish()
        for _ in range(2):
            move_to_peer(conductor)
            conductor.await_recovery()


def _point_at(lab: Lab, gateway: str) -> bool:
    """Return True if all routers send to this gateway only."""
    return all(
        lab.routers.next_hops(segment) == {gateway} for segment in lab.config.routed.segments
    )


@contextmanager
def _routing_restored(lab: Lab) -> Iterator[None]:
    """Let the routers follow as the lab was built when the block ends."""
    try:
        yield
    finally:
        lab.routers.follow(lab.routing.follow, lab.routing.late_s)
