"""The baseline of bench-rest: a bare loop that does only the socket I/O of an idle daemon.

In place of hafw-leased, the loop uses the same sockets, CPU and priority. It sends heartbeat-sized
datagrams to all peers and receives theirs, but does no encoding, signing, voting or gate updates.
In place of hafw-syncd, it does the same with that daemon's sockets and beacons.
"""

from __future__ import annotations

import argparse
import os
import select
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from cluster.leased.heartbeat_paths import plan_paths
from cluster.leased.realtime import enter_realtime, leave_realtime
from cluster.leased.sockets import LinkSockets
from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from sync.peers.transport import Transport
from tests.bench.harness import wakeup_count

BEACON_BYTES = 130
HEARTBEAT_BYTES = 200
SETTLE_S = 1.0


class FloorResult(msgspec.Struct, frozen=True):
    """The CPU time, wake-ups and received datagrams of one baseline loop during `wall_ns`."""

    cpu_ns: int
    wall_ns: int
    wakes: int
    received: int


def _run_leased(links: LinkSockets, heartbeat_ns: int, until_ns: int) -> int:
    """Exchange dummy heartbeats until `until_ns`, and return the number of datagrams received."""
    beat = bytes(HEARTBEAT_BYTES)
    received = 0
    next_ns = time.monotonic_ns()
    peers = {node for plan in links.plans() for node in plan.peers}
    while (now_ns := time.monotonic_ns()) < until_ns:
        links.check(now_ns)
        if now_ns >= next_ns:
            next_ns += heartbeat_ns
            links.send(beat, 0, everywhere=False, multicast_only=peers)
        wait_s = max(0, next_ns - time.monotonic_ns()) / 1e9
        ready, _, _ = select.select([*links.descriptors()], [], [], wait_s)
        received += len(links.receive_copies(ready))
    return received


def _run_syncd(transport: Transport, beacon_ns: int, until_ns: int) -> int:
    """Exchange dummy sync beacons until `until_ns`, and return the number of datagrams
    received.
    """
    transport.refresh(now=time.monotonic())
    received = 0
    next_ns = time.monotonic_ns()
    sockets = transport.sockets()
    while (now_ns := time.monotonic_ns()) < until_ns:
        if now_ns >= next_ns:
            next_ns += beacon_ns
            transport.to_all(bytes(BEACON_BYTES))
        ready, _, _ = select.select(sockets, [], [], max(0, next_ns - time.monotonic_ns()) / 1e9)
        received += sum(len(transport.receive(sock, 1)) for sock in ready)
    return received


def _open_loop(config: ClusterConfig, node: str, daemon: str) -> Callable[[int], int]:
    """Open a daemon's sockets and return its baseline loop, which takes the time to run until."""
    if daemon == "syncd":
        return partial(_run_syncd, Transport(config, node), config.sync.beacon_ms * 1_000_000)
    links = LinkSockets(
        plan_paths(config, node),
        multicast=str(config.lease.multicast),
        port=config.lease.port,
        counters=Counter(),
    )
    enter_realtime(lease_cpu(config.cpus, usable_cpus()))
    return partial(_run_leased, links, config.lease.heartbeat_ms * 1_000_000)


def main() -> None:
    """Run the baseline loop of one daemon, and print its `FloorResult` as JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--seconds", required=True, type=float)
    parser.add_argument("--daemon", default="leased")
    arguments = parser.parse_args()
    run = _open_loop(load_cluster(arguments.config), arguments.node, arguments.daemon)
    run(time.monotonic_ns() + int(SETTLE_S * 1e9))
    began_ns = time.monotonic_ns()
    cpu_ns = time.process_time_ns()
    wakes = wakeup_count(os.getpid())
    received = run(began_ns + int(arguments.seconds * 1e9))
    result = FloorResult(
        cpu_ns=time.process_time_ns() - cpu_ns,
        wall_ns=time.monotonic_ns() - began_ns,
        wakes=wakeup_count(os.getpid()) - wakes,
        received=received,
    )
    leave_realtime()
    sys.stdout.buffer.write(msgspec.json.encode(result))


if __name__ == "__main__":
    main()
