"""What leased and syncd at rest cannot do without: the floors of `hafw.lab.bench.idle`. Shell.

The loop has leased's own sockets, CPU and priority. Each heartbeat it sends as many bytes as a
heartbeat has to everybody over every path, and it takes what the others send. Nothing is made,
sealed, opened or decided, no gate is written, no syncd speaks. For syncd it is the same with its
sockets and beacons.
"""

from __future__ import annotations

import argparse
import os
import re
import select
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from cluster.leased.heartbeat_paths import plan_paths
from cluster.leased.realtime import make_realtime
from cluster.leased.sockets import LinkSockets
from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from sync.peers.transport import Transport

BEACON_BYTES = 130
HEARTBEAT_BYTES = 200
SETTLE_S = 1.0


class FloorSays(msgspec.Struct, frozen=True):
    """Of `wall_ns`: CPU time, how often it was woken, datagrams taken."""

    cpu_ns: int
    wall_ns: int
    wakes: int
    received: int


def wakes_of(pid: int) -> int:
    """How often the process' main thread went to sleep of its own will."""
    text = Path(f"/proc/{pid}/status").read_text()
    found = re.search(r"^voluntary_ctxt_switches:\s+(\d+)$", text, re.MULTILINE)
    assert found is not None, text
    return int(found[1])


def _run(links: LinkSockets, heartbeat_ns: int, until_ns: int) -> int:
    """Datagrams taken."""
    beat, received = bytes(HEARTBEAT_BYTES), 0
    next_ns = time.monotonic_ns()
    while (now_ns := time.monotonic_ns()) < until_ns:
        links.check(now_ns)
        if now_ns >= next_ns:
            next_ns += heartbeat_ns
            links.send(beat, 0, everywhere=False)
        wait_s = max(0, next_ns - time.monotonic_ns()) / 1e9
        ready, _, _ = select.select([*links.descriptors()], [], [], wait_s)
        received += len(links.receive(ready))
    return received


def _run_syncd(transport: Transport, beacon_ns: int, until_ns: int) -> int:
    transport.refresh(now=time.monotonic())
    received, next_ns, sockets = 0, time.monotonic_ns(), transport.sockets()
    while (now_ns := time.monotonic_ns()) < until_ns:
        if now_ns >= next_ns:
            next_ns += beacon_ns
            transport.to_all(bytes(BEACON_BYTES))
        ready, _, _ = select.select(sockets, [], [], max(0, next_ns - time.monotonic_ns()) / 1e9)
        received += sum(len(transport.receive(one, 1)) for one in ready)
    return received


def _loop(config: ClusterConfig, node: str, daemon: str) -> Callable[[int], int]:
    if daemon == "syncd":
        return partial(_run_syncd, Transport(config, node), config.sync.beacon_ms * 1_000_000)
    links = LinkSockets(
        plan_paths(config, node),
        multicast=str(config.lease.multicast),
        port=config.lease.port,
        counters=Counter(),
    )
    make_realtime(lease_cpu(config.cpus, usable_cpus()))
    return partial(_run, links, config.lease.heartbeat_ms * 1_000_000)


def main() -> None:
    """``python -m hafw.lab.bench.idle_floor --node NAME --config FILE --seconds N``"""
    parser = argparse.ArgumentParser()
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--seconds", required=True, type=float)
    parser.add_argument("--daemon", default="leased")
    wanted = parser.parse_args()
    run = _loop(load_cluster(wanted.config), wanted.node, wanted.daemon)
    run(time.monotonic_ns() + int(SETTLE_S * 1e9))
    began_ns, cpu_ns, wakes = time.monotonic_ns(), time.process_time_ns(), wakes_of(os.getpid())
    received = run(began_ns + int(wanted.seconds * 1e9))
    said = FloorSays(
        cpu_ns=time.process_time_ns() - cpu_ns,
        wall_ns=time.monotonic_ns() - began_ns,
        wakes=wakes_of(os.getpid()) - wakes,
        received=received,
    )
    sys.stdout.buffer.write(msgspec.json.encode(said))


if __name__ == "__main__":
    main()
