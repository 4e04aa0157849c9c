"""A process that runs one lab of bench-leases in private namespaces, and the handle on it.

The process answers each request with a line of JSON, and exits with its input. Its lab ends with
its namespaces. No gate checker runs, because that would compete with the lease loops.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from typing import Any

import msgspec

from hafw.base.errors import HafwError, StateError
from hafw.base.ipc.messages import LeaseLengthStatus
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from hafw.lab.probes.loop import write_line
from hafw.lab.probes.process import LineProcess
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.bench.flood import CUT_TIMEOUT_S, discard_flood, set_udp_timeout
from tests.bench.flood_sender import FloodSender
from tests.bench.systems import READY_BOUND_S, SYSTEMS, lease_length
from tests.support.paths import ROOT

ANSWER_BOUND_S = 60.0
LOSS_COUNTERS = ("leases_lost", "leases_yielded", "stand_ins")


class LabSample(msgspec.Struct, frozen=True):
    """The leases lost and the flows sent so far, and the lease in force."""

    lost: int
    length: LeaseLengthStatus
    flows: int


class PrivateLab:
    """A running lab with one of the `SYSTEMS`, in namespaces of its own."""

    def __init__(self, system: str) -> None:
        self._process = LineProcess(_spawn_in_private, system, __name__, system)

    def sample(self) -> LabSample:
        """Return the current figures of the lab."""
        return msgspec.json.decode(self._ask("sample"), type=LabSample)

    def start_flood(self, rate: int) -> None:
        """Begin to send `rate` unanswered flows a second through the ACTIVE gateway."""
        self._ask(f"flood {rate}")

    def close(self) -> None:
        """End the lab."""
        self._process.close()

    def _ask(self, request: str) -> bytes:
        """Send a request to the process, and return its answer."""
        return self._process.ask(request.encode(), timeout_s=ANSWER_BOUND_S)


def _spawn_in_private(
    _host: str, argv: Sequence[str], options: dict[str, Any]
) -> subprocess.Popen[bytes]:
    """Start a Python command in private namespaces."""
    return subprocess.Popen([str(ROOT / "tests/world"), *argv[1:]], **options)


def _leases_lost(lab: Lab, node: str) -> int:
    """Return how many leases a node has lost. Raise StateError if it does not answer."""
    status = LocalClient(lab.paths(node)).ask_leased(READY_BOUND_S)
    if isinstance(status, Unavailable):
        raise StateError(f"{node}: {status.reason}")
    return sum(status.counters.get(name, 0) for name in LOSS_COUNTERS)


def _sample(lab: Lab, flood: FloodSender | None) -> LabSample:
    """Read the current figures of this process's lab."""
    holders = ClusterObserver(lab).open_gateways() or lab.gateways
    return LabSample(
        lost=sum(_leases_lost(lab, node) for node in lab.gateways),
        length=lease_length(lab, holders[0]),
        flows=flood.sent() if flood else 0,
    )


def _serve(system: str) -> None:
    """Build the lab, and answer requests until the input ends."""
    heartbeat_ms, lease_ms = SYSTEMS[system].timers or (None, None)
    lab = Lab()
    lab.up(heartbeat_ms=heartbeat_ms, lease_ms=lease_ms)
    lab.wait_ready(READY_BOUND_S)
    flood = None
    for request in sys.stdin:
        if rate := request.partition("flood ")[2]:
            discard_flood()
            set_udp_timeout(lab, CUT_TIMEOUT_S)
            flood = FloodSender("unanswered", int(rate))
        write_line(_sample(lab, flood))


if __name__ == "__main__":
    try:
        _serve(sys.argv[1])
    except HafwError as error:
        sys.exit(str(error))
