"""bench-scale: what one gateway stores, sends and computes as gateways are added.

Each cluster is a routed lab behind ECMP routers, with one shard for each gateway and the next
gateway as its second candidate. Every shard gets the same translated TCP connections. As a
control, the smallest cluster above two gateways runs again with all of them as candidates.

The connections are translated TCP over IPv4, and exchange one byte each way. The tables are
counted before the short connections begin. The links' routers then count IP bytes by UDP port for
10 s. The CPU times are those of the daemons, and leave out the kernel's work for forwarding and
relaying. The run fails if a connection fails or a group moves during the measurement.
"""

from __future__ import annotations

import json
import platform
import socket
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import fmean

import click
import msgspec
from ruamel.yaml import YAML

from hafw.base.errors import StateError
from hafw.base.flow import IPPROTO_TCP, mark_group
from hafw.cli.progress import JSON_OPTION
from hafw.config.attraction.steering import Steering
from hafw.kernel.netns import entered
from hafw.lab.config_files import routed_lab_files
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.files import Routing
from hafw.lab.lab import Lab
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.status.layout import table
from sync.conntrack.sockets import RequestSocket
from tests.bench.harness import (
    Progress,
    UsageMeter,
    cpu_count,
    daemon_pids,
    describe_machine,
    lab_from_files,
    load_average,
    load_nft,
    parse_names,
    run_in,
    scratch_directory,
    socket_in,
    wait_for,
)
from tests.bench.options import option, run_benchmark

SIZES = tuple(map(str, range(2, 9)))
SLOW_TIMERS = {"lease": {"heartbeat_ms": 300, "lease_ms": 3000}, "sync": {"beacon_ms": 200}}
"""With the default timers, nine nodes overload a machine with two cores."""
SETTLE_S = 5.0
"""The time for which a new hafw-syncd probes its links with all sizes."""
WAIT_S = 60.0
CONNECT_S = 5.0
ANSWER_S = 10.0
"""How long a busy hafw-syncd may take to answer, before its group counts as moved."""
ENTRIES = "table entries"
_OPEN_PORT = 9001
_SHORT_PORT = 9002
_FIRST_CLIENT_PORT = 2000
_TCP_REPAIR = 19
"""A socket with this option sends nothing when it is closed (`tcp_close`)."""


class ShardLoad(msgspec.Struct, frozen=True):
    """The load of one shard: `flows` open connections, then `rate` short ones a second."""

    flows: int
    rate: int
    seconds: int


class ClusterCost(msgspec.Struct, frozen=True):
    """The figures of one cluster, each with a value for every gateway."""

    gateways: int
    candidates: int
    figures: dict[str, list[float]]


class ScaleReport(msgspec.Struct, frozen=True):
    """The result of bench-scale."""

    machine: str
    load: ShardLoad
    clusters: list[ClusterCost]


def measure_scale(sizes: Sequence[int], load: ShardLoad, say: Progress) -> ScaleReport:
    """Measure a cluster of each of the ascending sizes, and then the control."""
    before = load_average()
    clusters = []
    control = [(size, size) for size in sizes if size > 2][:1]
    for gateways, candidates in [(size, 2) for size in sizes] + control:
        say(f"{gateways} gateways, {candidates} candidates for each group")
        with scratch_directory() as directory:
            lab = ring_lab(directory, gateways, candidates)
            with lab_for_drills(lab, say, routing=Routing(follow="ecmp")):
                clusters.append(ClusterCost(gateways, candidates, measure_lab(lab, load, say)))
    machine = describe_machine(platform.release(), cpu_count(), (before, load_average()))
    return ScaleReport(machine, load, clusters)


def ring_lab(directory: Path, gateways: int, candidates: int) -> Lab:
    """Return a sharded lab in which each group prefers its own gateway, and then the next ones."""
    files = routed_lab_files(directory, gateways, shards=True)
    file = next(iter(files))
    document = YAML(typ="safe").load(files[file])
    for first, group in enumerate(document["groups"].values()):
        group["order"] = [f"gw{(first + step) % gateways + 1}" for step in range(candidates)]
        group["preempt_after_s"] = 1
    return lab_from_files(files | {file: json.dumps(document | SLOW_TIMERS, indent=1)})


def measure_lab(lab: Lab, load: ShardLoad, say: Progress) -> dict[str, list[float]]:
    """Load every shard of a ready lab, and return each figure's value on each gateway."""
    wait_for("one group on each gateway", lambda: all(_epochs(lab)), WAIT_S, poll_s=0.5)
    lab.wait_ready(WAIT_S)
    say(f"opening {load.flows:,} connections for each gateway")
    _connect(lab, load.flows, rate=None)
    time.sleep(SETTLE_S)
    figures = {ENTRIES: [float(_count_entries(lab, node)) for node in lab.gateways]}
    say(f"measuring for {load.seconds} s")
    epochs = _epochs(lab)
    _add_byte_counters(lab)
    meters: dict[str, list[UsageMeter]] = defaultdict(list)
    for node in lab.gateways:
        pids = daemon_pids(lab, node)
        pids["all daemons"] = [pid for daemon_pids in pids.values() for pid in daemon_pids]
        for daemon in ("syncd", "leased", "all daemons"):
            meters[f"CPU of {daemon}, ms/s"].append(UsageMeter(*pids[daemon]))
    before = _read_byte_counters(lab)
    began = time.monotonic()
    _connect(lab, load.rate * load.seconds, rate=load.rate)
    reached = load.rate * load.seconds / (time.monotonic() - began)
    figures["short connections a second"] = [reached] * len(lab.gateways)
    cpu = {
        name: [meter.per_second() / 1e6 for meter in daemon_meters]
        for name, daemon_meters in meters.items()
    }
    after = _read_byte_counters(lab)
    seconds = time.monotonic() - began
    for name, count in after.items():
        kind, direction, _ = name.split("_")
        values = figures.setdefault(f"{kind} {direction}, kB/s", [])
        values.append((count - before[name]) / seconds / 1e3)
    if not all(epochs) or _epochs(lab) != epochs:
        raise StateError("a group moved during the measurement; run nothing else meanwhile")
    return figures | cpu


def _epochs(lab: Lab) -> list[int]:
    """Return the epoch of each group if its first candidate holds it, and otherwise 0."""
    epochs = []
    for group in lab.config.groups.values():
        status = LocalClient(lab.paths(group.order[0])).ask_syncd(ANSWER_S)
        known = [] if isinstance(status, Unavailable) else status.groups
        epochs.append(
            next((role.epoch for role in known if role.group == group.index and role.active), 0)
        )
    return epochs


def _connect(lab: Lab, count: int, *, rate: int | None) -> None:
    """Make `count` connections through each shard, and exchange one byte over each.

    With a `rate` they are paced and closed. Without one they stay open for the gateways.
    """
    client = lab.topology.host("client")
    server = lab.topology.host("server")
    target = next(address.ip for address in server.ports[0].addresses if address.version == 4)
    steering = Steering(lab.config)
    sources = {
        steering.group_of("lan", address.ip, target): str(address.ip)
        for address in client.ports[0].addresses
        if address.version == 4
    }
    assert sources.keys() == lab.config.groups.keys(), sources
    with socket_in(server.namespace) as listener, entered(client.namespace):
        listener.bind((str(target), _SHORT_PORT if rate else _OPEN_PORT))
        listener.settimeout(CONNECT_S)
        listener.listen()
        began = time.monotonic()
        for done, (number, source) in enumerate(product(range(count), sources.values()), 1):
            try:
                _exchange(listener, (source, _FIRST_CLIENT_PORT + number), stays_open=not rate)
            except OSError as error:
                raise StateError(f"a connection from {source} failed: {error}") from None
            if rate:
                time.sleep(max(began + done / rate / len(sources) - time.monotonic(), 0))


def _exchange(listener: socket.socket, source: tuple[str, int], *, stays_open: bool) -> None:
    """Connect from `source` to the listener, and send one byte there and back."""
    with ExitStack() as stack:
        near = stack.enter_context(socket.socket())
        near.settimeout(CONNECT_S)
        near.bind(source)
        near.connect(listener.getsockname())
        far = stack.enter_context(listener.accept()[0])
        far.settimeout(CONNECT_S)
        near.sendall(b"?")
        far.sendall(far.recv(1))
        near.recv(1)
        for end in (near, far) if stays_open else ():
            end.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)


def _count_entries(lab: Lab, node: str) -> int:
    """Return the number of TCP entries of any group in a gateway's conntrack table."""
    with entered(lab.topology.host(node).namespace), RequestSocket() as kernel:
        return sum(
            entry.key.orig.proto == IPPROTO_TCP and mark_group(entry.mark) != 0
            for chunk in kernel.dump()
            for entry in chunk
        )


def _link_routers(lab: Lab) -> dict[str, str]:
    """Return the namespace of each link's router."""
    return {link: lab.topology.host(f"r-{link}").namespace for link in lab.config.routed.links}


def _add_byte_counters(lab: Lab) -> None:
    """Make the links' routers count each gateway's traffic, by its kind and direction."""
    config = lab.config
    ports = {
        "replication": config.sync.port,
        "heartbeats": config.lease.port,
        "Raft": config.raft.port,
        "relay": config.routed.relay_port,
    }
    ends = {"sent": "saddr", "received": "daddr"}
    for link, namespace in _link_routers(lab).items():
        lines = [
            "add table ip scale",
            "add chain ip scale count { type filter hook forward priority 0; }",
        ]
        for kind, direction, node in product(ports, ends, lab.gateways):
            name = f"{kind}_{direction}_{node}"
            address = config.nodes[node].links[link].address.ip
            match = f"udp dport {ports[kind]} ip {ends[direction]} {address}"
            lines.append(f"add counter ip scale {name}")
            lines.append(f"add rule ip scale count {match} counter name {name}")
        load_nft(namespace, "\n".join(lines) + "\n")


def _read_byte_counters(lab: Lab) -> dict[str, int]:
    """Return the IP bytes of each counter, summed over the links."""
    totals: dict[str, int] = defaultdict(int)
    for namespace in _link_routers(lab).values():
        listed = run_in(namespace, "nft", "--json", "list", "counters", "table", "ip", "scale")
        for item in json.loads(listed)["nftables"]:
            if counter := item.get("counter"):
                totals[counter["name"]] += counter["bytes"]
    return totals


def render_scale(report: ScaleReport) -> str:
    """Format a bench-scale report as a table with one column for each cluster."""
    clusters = report.clusters
    rows = [["candidates for each group", *(str(cluster.candidates) for cluster in clusters)]]
    for name in clusters[0].figures:
        columns = [cluster.figures[name] for cluster in clusters]
        rows.append(
            [name, *(f"{fmean(samples):,.0f} ({max(samples):,.0f})" for samples in columns)]
        )
    title = f"the mean of the gateways, and in brackets the highest, on {report.machine}"
    head = ["gateways", *(str(cluster.gateways) for cluster in clusters)]
    return "\n".join([title, *table(head, rows)]) + "\n"


@click.command()
@option("--gateways", str, "2,4,8", "Comma-separated cluster sizes, from 2 to 8.")
@option("--flows", click.IntRange(1, 10_000), 2000, "Open connections for each gateway.")
@option("--rate", click.IntRange(1, 500), 50, "Short connections a second for each gateway.")
@option("--seconds", click.IntRange(1, 40), 10, "Duration of each measurement.")
@JSON_OPTION
def main(gateways: str, flows: int, rate: int, seconds: int, json_file: Path | None) -> None:
    """Measure each gateway's table, traffic and CPU time as gateways are added.

    Each gateway holds one shard and gets the same load. Builds its own routed labs. Run nothing
    else meanwhile. tests/bench/scale.py explains the figures.
    """
    sizes = sorted(map(int, parse_names(gateways, SIZES, "cluster size")))
    load = ShardLoad(flows, rate, seconds)
    run_benchmark(lambda say: measure_scale(sizes, load, say), render_scale, json_file)
