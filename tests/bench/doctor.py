"""bench-doctor: packets per second through a gateway, before and after `hafwctl doctor --fix`.

The testbed is that of bench-forward. Its lan0 stands in for a NIC with one queue: a veth with GRO
whose peer has no TSO is polled like a NIC (drivers/net/veth.c, veth_xmit). The sender runs on the
polling CPU, so it takes time from the gateway both before and after the fix.
"""

from __future__ import annotations

import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import Any

import click

from hafw.cli.progress import JSON_OPTION
from hafw.cli.show.render import render
from hafw.config.cpus import usable_cpus
from hafw.config.load import load_cluster
from hafw.kernel.counters import device_counts
from hafw.kernel.netns import entered
from hafw.lab.machine import require_machine
from hafw.tools.doctor.findings import CheckedNode, select_checks
from hafw.tools.doctor.runner import run_checks
from tests.bench.forward import LAB_CLUSTER, forwarding_testbed, gateway_rules
from tests.bench.harness import Progress, each_round, load_average, run_command, run_in
from tests.bench.options import rounds_option, run_benchmark

_DISABLE_RPS = "echo 0 >/sys/class/net/lan0/queues/rx-0/rps_cpus"


def measure_doctor(rounds: int, say: Progress) -> dict[str, Any]:
    """Measure the median packet rate without and with doctor's fixes, in alternating runs."""
    require_machine()
    examined = CheckedNode(load_cluster(LAB_CLUSTER), LAB_CLUSTER, "gw1")
    cpus = usable_cpus()
    load = load_average()
    rates: dict[tuple[int, bool], list[float]] = defaultdict(list)
    with forwarding_testbed() as testbed:
        testbed.establish_flows(rules := gateway_rules(2))
        testbed.use_hafw(rules)
        run_in(testbed.client, "ethtool", "-K", "lan0", "tso", "off")
        run_in(testbed.gateway, "ethtool", "-K", "lan0", "gro", "on")
        for _ in each_round(rounds, say):
            run_command("ip", "netns", "exec", testbed.gateway, "sh", "-c", _DISABLE_RPS)
            for fix in (False, True):
                with entered(testbed.gateway):
                    fixes = run_checks(
                        examined, select_checks(["scaling", "offloads"]), fix=fix
                    ).fixes
                for family in (4, 6):
                    with entered(testbed.server):
                        first = device_counts()["wan0"].received_packets
                        begun = time.monotonic()
                        testbed.send(family, min(cpus))
                        received = device_counts()["wan0"].received_packets - first
                    rates[family, fix].append(received / (time.monotonic() - begun))
    figures = []
    for family in (4, 6):
        before, after = (round(median(rates[family, fix])) for fix in (False, True))
        ratio = round(after / before, 2) if before else None
        figures.append(
            {"family": f"IPv{family}", "before": before, "after": after, "ratio": ratio}
        )
    commands = [line for done in fixes if not done.error for line in done.finding.commands]
    return {"cpus": len(cpus), "load": load, "commands": commands, "figures": figures}


@click.command()
@rounds_option(21, 1000, "Number of rounds; the median counts.")
@JSON_OPTION
def main(rounds: int, json_file: Path | None) -> None:
    """Measure packets per second before and after `hafwctl doctor --fix`.

    Sends small packets of 1,000 translated flows through a gateway whose NIC has one queue, and
    counts them on arrival. Uses private namespaces. Run nothing else meanwhile.
    """

    def to_text(report: dict[str, Any]) -> str:
        return (
            f"packets per second on {report['cpus']} CPUs, load {report['load']:.2f} before\n"
            f"{render(report['figures'], 'pretty')}"
            f"--fix ran: {'; '.join(report['commands']) or 'nothing'}\n"
        )

    run_benchmark(lambda say: measure_doctor(rounds, say), to_text, json_file)
