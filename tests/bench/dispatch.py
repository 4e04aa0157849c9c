"""bench-dispatch: the CPU time that a dispatched packet costs its director and its owner.

A lab of two gateways runs with its daemons, so the programs, maps and rules are the real ones. gw1
is ACTIVE for three groups: one is not balanced, one keeps its flows and one hands all flows to
gw2. Packets are sent as in bench-forward, and are dropped and counted at some point of their path.
A cost is the difference between two paths: from a gateway's interface to the next switch port.

One CPU sends UDP packets with 18 bytes of payload, for 1,000 translated flows per address family
and group. The benchmark times each path below 30 times (`--rounds`), and reports the lowest time
for each. It fails if a packet does not reach the end of its path.

- full path: From the gateway's LAN interface to its WAN switch port, without balancing and without
  the fast path.
- director, a packet that stays: From the director's LAN interface to its WAN switch port, for a
  flow that is not handed off.
- director, a dispatched packet: From the director's LAN interface to its switch port on a sync
  link, for a flow that is handed off.
- owner, a dispatched packet: From the owner's sync link interface to its WAN switch port.

Throughput is calculated from the CPU times per packet, not measured. The calculation assumes one
CPU per gateway, so the busiest gateway limits the rate. In the output, "best weights" are the
weights that load all gateways equally. The interfaces are veth pairs. A real network card's driver
adds its cost to every row, so balancing gains less on real hardware.
"""

from __future__ import annotations

import os
import platform
import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import click

from hafw.base.errors import StateError
from hafw.base.ipc.messages import MoveRequest
from hafw.cli.progress import JSON_OPTION
from hafw.lab.config_files import generated_lab_files
from hafw.lab.drills.faults import MOVE_WAIT_S
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.namespaces import SWITCH, namespace_of
from hafw.lab.timeouts import wait_until
from hafw.runtime.clients.client import LocalClient
from tests.bench.forward import (
    ADDRESSES,
    FLOWS,
    PACKETS,
    PORT,
    ForwardReport,
    open_flows,
    time_packets,
)
from tests.bench.harness import (
    Figure,
    Progress,
    compile_program,
    describe_machine,
    each_round,
    lab_from_files,
    load_average,
    load_nft,
    ratio_figure,
    render_figures,
    run_in,
    scratch_directory,
)
from tests.bench.options import rounds_option, run_benchmark

HANDED_OFF_S = 20.0
_PLAIN, _KEPT, _HANDED = 1, 2, 3
"""The numbers of the three groups."""


@dataclass(frozen=True, slots=True)
class _PacketPath:
    """A path to measure: a group's packets are sent at `start` and dropped at a hook of `devices`
    on `host`.
    """

    group: int
    devices: tuple[str, ...]
    host: str = SWITCH
    hook: str = "ingress"
    start: tuple[str, str] = (SWITCH, "gw1-lan0")


_PATHS = {
    "base": _PacketPath(_PLAIN, ("lan0",), host="gw1"),
    "full": _PacketPath(_PLAIN, ("gw1-wan0",)),
    "staying": _PacketPath(_KEPT, ("gw1-wan0",)),
    "dispatched": _PacketPath(_HANDED, ("gw1-sync0", "gw1-sync1")),
    "before owner": _PacketPath(_HANDED, ("gw2-sync0", "gw2-sync1"), hook="egress"),
    "behind owner": _PacketPath(_HANDED, ("gw2-wan0",)),
    # No nftables hook precedes the owner's program, so the cost of its veth is measured elsewhere.
    "before veth": _PacketPath(_PLAIN, ("gw1-lan0",), hook="egress", start=("client", "lan0")),
    "behind veth": _PacketPath(_PLAIN, ("lan0",), host="gw1", start=("client", "lan0")),
}


def measure_dispatch(rounds: int, say: Progress) -> ForwardReport:
    """Measure the ns per packet for the director and the owner of a balanced group, against normal
    forwarding.

    Raise StateError if packets do not take the expected path.
    """
    load = load_average()
    samples: dict[tuple[int, str], list[int]] = defaultdict(list)
    cpus = sorted(os.sched_getaffinity(0))
    with scratch_directory() as directory:
        program = compile_program(directory, "forward_packets")
        # Slow heartbeats keep the daemons from disturbing the CPU caches.
        with lab_for_drills(
            _three_group_lab(directory), say, heartbeat_ms=200, lease_ms=1000
        ) as lab:
            # gw2 may have started first and taken the groups.
            for group in (_PLAIN, _KEPT, _HANDED):
                request = MoveRequest(group=group, target_id=1, wait_s=MOVE_WAIT_S)
                LocalClient(lab.paths("gw2")).move(request)
            say("opening flows")
            if not wait_until(HANDED_OFF_S, lambda: _flows_take_their_paths(program, cpus[0])):
                raise StateError(f"the flows were not handed off within {HANDED_OFF_S:g} s")
            for number in each_round(rounds, say):
                for name, path in _PATHS.items():
                    costs = _time_path(program, path, PACKETS, cpus[number % len(cpus)])
                    if not costs:
                        raise StateError(f"{name}: some packets did not reach {path.devices[0]}")
                    for family, ns in costs.items():
                        samples[family, name].append(ns)
    figures = []
    for family in (4, 6):
        figures += dispatch_figures(family, {name: min(samples[family, name]) for name in _PATHS})
    loads = (load, load_average())
    return ForwardReport(platform.release(), len(cpus), loads, rounds, figures)


def _three_group_lab(directory: Path) -> Lab:
    """Write the configuration of the three groups into a directory, and return a lab that uses
    it.
    """
    files = generated_lab_files(directory, 2, 3)
    cluster = directory / "cluster.yaml"
    text = files[cluster].replace("[gw2, gw1]", "[gw1, gw2]")
    for group, idle in ((_KEPT, "gw2"), (_HANDED, "gw1")):
        keys = (f"vrid: {group}", "balance: syn-owner", "handoff_packets: 1")
        text = text.replace(keys[0], "\n    ".join([*keys, f"weights: {{{idle}: 0}}"]))
    return lab_from_files(files | {cluster: text})


def _addresses(group: int) -> dict[int, tuple[str, str]]:
    """Return the client and server addresses, by IP version, whose flows pass through a group."""
    return {
        family: (client, f"{server.removesuffix('10')}{group}0")
        for family, (client, server) in ADDRESSES.items()
    }


def _flows_take_their_paths(program: Path, cpu: int) -> bool:
    """Open the flows of all groups, and return True if their packets take every path to be
    measured.
    """
    for group in (_PLAIN, _KEPT, _HANDED):
        open_flows(namespace_of("client"), namespace_of("server"), FLOWS, _addresses(group))
    return all(_time_path(program, path, FLOWS, cpu) for path in _PATHS.values())


def _time_path(program: Path, path: _PacketPath, packets: int, cpu: int) -> dict[int, int]:
    """Send packets along a path and return the ns per packet by IP version, or {} if some did not
    arrive.
    """
    end = namespace_of(path.host)
    (host, device) = path.start
    devices = ", ".join(f'"{name}"' for name in path.devices)
    hook = f"type filter hook {path.hook} devices = {{ {devices} }} priority -500;"
    rules = f"table netdev bench {{ chain drops {{ {hook} udp dport {PORT} counter drop; }}; }}\n"
    load_nft(end, rules)
    costs = {}
    for family, addresses in _addresses(path.group).items():
        header = (device, f"00:00:5e:00:01:{path.group:02x}", *addresses)
        costs[family] = time_packets(program, namespace_of(host), header, packets, cpu)
    counted = re.findall(r"packets (\d+)", run_in(end, "nft", "list table netdev bench"))
    run_in(end, "nft", "delete table netdev bench")
    return costs if int(counted[0]) == packets * len(costs) else {}


def dispatch_figures(family: int, ns: Mapping[str, int]) -> list[Figure]:
    """Derive the director's and owner's costs, and the throughput of 1 to 3 gateways, from the ns
    of each path.

    Throughput assumes one CPU per gateway and is limited by the busiest gateway.
    """
    name = f"IPv{family}"
    full, staying, dispatched = (
        ns[path] - ns["base"] for path in ("full", "staying", "dispatched")
    )
    owner = ns["behind owner"] - ns["before owner"] - (ns["behind veth"] - ns["before veth"])
    figures = [
        ratio_figure(name, "full path, not balanced", full, "ns", full),
        ratio_figure(name, "director, a packet that stays", staying, "ns", full, aim="<= 1.05"),
        ratio_figure(name, "director, a dispatched packet", dispatched, "ns", full, aim="<= 0.30"),
        ratio_figure(name, "owner, a dispatched packet", owner, "ns", full),
        ratio_figure(name, "1 gateway", 1e6 / full, "kpps", 1e6 / full),
    ]
    for owners in (1, 2):
        spare = max(owner / owners - dispatched, 0)
        for words, kept in (("equal", 1 / (owners + 1)), ("best", spare / (staying + spare))):
            busiest = max(kept * staying + (1 - kept) * dispatched, (1 - kept) * owner / owners)
            system = f"{owners + 1} gateways, {words} weights"
            note = f"the director keeps {kept * 100:.0f} %"
            figures.append(
                ratio_figure(name, system, 1e6 / busiest, "kpps", 1e6 / full, note=note)
            )
    return figures


def render_dispatch(report: ForwardReport) -> str:
    """Format a bench-dispatch report as a table."""
    machine = describe_machine(report.kernel, report.cpus, report.load)
    title = f"small UDP packets of {FLOWS} flows, best of {report.rounds} rounds on {machine}"
    footer = "kpps are derived from the CPU times, for one CPU per gateway"
    return render_figures(title, report.figures, footer, baseline="full path")


@click.command()
@rounds_option(30, 1000)
@JSON_OPTION
def main(rounds: int, json_file: Path | None) -> None:
    """Measure a balanced group's CPU time per packet, on the director and on the flow's owner.

    Reports the CPU time against normal forwarding, for IPv4 and IPv6, and derives the throughput
    of 1, 2 and 3 gateways. Builds its own lab. Run nothing else meanwhile.
    tests/bench/dispatch.py explains the figures.
    """
    run_benchmark(lambda say: measure_dispatch(rounds, say), render_dispatch, json_file)
