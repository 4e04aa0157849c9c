"""What a dispatched packet costs its director and its owner, beside the full path. Shell.

A lab of two gateways runs with its daemons, so programs, maps and rules are the real ones. gw1 is
ACTIVE for three groups: one is not balanced, one keeps its flows, one hands all to gw2. Packets
are sent as in `hafw.lab.bench.forward`, and dropped and counted at some point of their way. A cost
is the difference of two such ways: from a gateway's device to the switch's next port.
"""

from __future__ import annotations

import os
import platform
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hafw.errors import StateError
from hafw.lab.bench.figures import Figure, beside
from hafw.lab.bench.forward import FLOWS, PACKETS, ForwardReport, Say, ksoftirqd
from hafw.lab.bench.forward_network import ADDRESSES, PORT, open_flows
from hafw.lab.bench.sync_network import inside
from hafw.lab.bench.tools import compile_program
from hafw.lab.drills.faults import MOVE_WAIT_S
from hafw.lab.drills.report import table
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.namespaces import SWITCH, namespace_of
from hafw.lab.patience import wait_until
from hafw.lab.recipe import drawn_files
from hafw.messages import MoveRequest
from hafw.node.local.client import LocalClient

HANDED_OFF_S = 20.0
_PLAIN, _KEPT, _HANDED = 1, 2, 3
"""The groups' numbers."""


@dataclass(frozen=True, slots=True)
class _Way:
    """Packets of a group's flows, from a host's device to where they are dropped."""

    group: int
    devices: tuple[str, ...]
    host: str = SWITCH
    hook: str = "ingress"
    start: tuple[str, str] = (SWITCH, "gw1-lan0")


_WAYS = {
    "base": _Way(_PLAIN, ("lan0",), host="gw1"),
    "full": _Way(_PLAIN, ("gw1-wan0",)),
    "staying": _Way(_KEPT, ("gw1-wan0",)),
    "dispatched": _Way(_HANDED, ("gw1-sync0", "gw1-sync1")),
    "before owner": _Way(_HANDED, ("gw2-sync0", "gw2-sync1"), hook="egress"),
    "behind owner": _Way(_HANDED, ("gw2-wan0",)),
    # No rule comes before the owner's program, so the veth to it is measured at another place.
    "before veth": _Way(_PLAIN, ("gw1-lan0",), hook="egress", start=("client", "lan0")),
    "behind veth": _Way(_PLAIN, ("lan0",), host="gw1", start=("client", "lan0")),
}


def measure_dispatch(rounds: int, say: Say) -> ForwardReport:
    """Raises HafwError, also if a packet goes another way than the one to be measured."""
    load = os.getloadavg()[0]
    least: dict[int, dict[str, int]] = {4: {}, 6: {}}
    cpus = sorted(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as folder:
        program = compile_program(Path(folder), "forward_packets")
        # Slow heartbeats: the daemons disturb the caches less.
        with lab_for_drills(_lab(Path(folder)), say, heartbeat_ms=200, lease_ms=1000) as lab:
            for group in (_PLAIN, _KEPT, _HANDED):  # gw2 may have been the first to start.
                request = MoveRequest(group=group, target_id=1, wait_s=MOVE_WAIT_S)
                LocalClient(lab.paths("gw2")).move(request)
            say("opening flows")
            if not wait_until(HANDED_OFF_S, lambda: _are_placed(program, cpus[0])):
                raise StateError(f"the flows were not handed off within {HANDED_OFF_S:g} s")
            for number in range(rounds):
                say(f"round {number + 1} of {rounds}")
                for name, way in _WAYS.items():
                    costs = _send(program, way, PACKETS, cpus[number % len(cpus)])
                    if not costs:
                        raise StateError(f"{name}: not all packets came to {way.devices[0]}")
                    for family, ns in costs.items():
                        least[family][name] = min(ns, least[family].get(name, ns))
    figures = [figure for family, ns in least.items() for figure in figures_of(family, ns)]
    loads = (load, os.getloadavg()[0])
    return ForwardReport(platform.release(), len(cpus), loads, rounds, figures)


def _lab(folder: Path) -> Lab:
    files, cluster = drawn_files(folder, 2, 3), folder / "cluster.yaml"
    text = files[cluster].replace("[gw2, gw1]", "[gw1, gw2]")
    for group, idle in ((_KEPT, "gw2"), (_HANDED, "gw1")):
        keys = (f"vrid: {group}", "balance: syn-owner", "handoff_packets: 1")
        text = text.replace(keys[0], "\n    ".join([*keys, f"weights: {{{idle}: 0}}"]))
    for file, content in (files | {cluster: text}).items():
        file.write_text(content)
    return Lab(cluster)


def _addresses(group: int) -> dict[int, tuple[str, str]]:
    """The client reaches the server's address number N by group N."""
    return {
        family: (client, f"{server.removesuffix('10')}{group}0")
        for family, (client, server) in ADDRESSES.items()
    }


def _are_placed(program: Path, cpu: int) -> bool:
    for group in (_PLAIN, _KEPT, _HANDED):
        open_flows(namespace_of("client"), namespace_of("server"), FLOWS, _addresses(group))
    return all(_send(program, way, FLOWS, cpu) for way in _WAYS.values())


def _send(program: Path, way: _Way, packets: int, cpu: int) -> dict[int, int]:
    """Nanoseconds a packet by family; nothing unless all came to the way's end."""
    end, (host, device) = namespace_of(way.host), way.start
    devices = ", ".join(f'"{name}"' for name in way.devices)
    hook = f"type filter hook {way.hook} devices = {{ {devices} }} priority -500;"
    rules = f"table netdev bench {{ chain drops {{ {hook} udp dport {PORT} counter drop; }}; }}\n"
    inside(end, "nft", "-f", "-", stdin=rules)
    costs = {}
    for family, addresses in _addresses(way.group).items():
        mac = f"00:00:5e:00:01:{way.group:02x}"
        words = (program, device, mac, *addresses, PORT, FLOWS, packets, cpu, ksoftirqd(cpu))
        costs[family] = int(inside(namespace_of(host), *map(str, words)))
    counted = re.findall(r"packets (\d+)", inside(end, "nft", "list table netdev bench"))
    inside(end, "nft", "delete table netdev bench")
    return costs if int(counted[0]) == packets * len(costs) else {}


def figures_of(family: int, ns: Mapping[str, int]) -> list[Figure]:
    """Of what each way costs. Throughput is reckoned for one CPU a gateway: the busiest one sets
    it. Pure."""
    name = f"IPv{family}"
    full, staying, dispatched = (ns[way] - ns["base"] for way in ("full", "staying", "dispatched"))
    owner = ns["behind owner"] - ns["before owner"] - (ns["behind veth"] - ns["before veth"])
    figures = [
        beside(name, "full path, not balanced", full, "ns", full),
        beside(name, "director, a packet that stays", staying, "ns", full, aim="<= 1.05"),
        beside(name, "director, a dispatched packet", dispatched, "ns", full, aim="<= 0.30"),
        beside(name, "owner, a dispatched packet", owner, "ns", full),
        beside(name, "1 gateway", 1e6 / full, "kpps", 1e6 / full),
    ]
    for owners in (1, 2):
        spare = max(owner / owners - dispatched, 0)
        for words, kept in (("equal", 1 / (owners + 1)), ("best", spare / (staying + spare))):
            busiest = max(kept * staying + (1 - kept) * dispatched, (1 - kept) * owner / owners)
            system = f"{owners + 1} gateways, {words} weights"
            note = f"the director keeps {kept * 100:.0f} %"
            figures.append(beside(name, system, 1e6 / busiest, "kpps", 1e6 / full, note=note))
    return figures


def render_dispatch(report: ForwardReport) -> str:
    """One row a figure. Pure."""
    rows = [
        (f.name, f.system, f"{f.value:.0f}", f.unit, f"{f.ratio:.2f}", f.aim or f.note)
        for f in report.figures
    ]
    head = ("family", "of", "value", "unit", "/ full path", "aim or note")
    before, after = report.load
    lines = [
        f"small UDP packets of {FLOWS} flows, the least of {report.rounds} rounds on Linux "
        f"{report.kernel}, {report.cpus} CPUs, load {before:.2f} before and {after:.2f} after",
        *table(head, rows),
        "kpps are reckoned from the CPU times, for one CPU a gateway",
    ]
    return "\n".join(lines) + "\n"
