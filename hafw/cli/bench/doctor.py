"""hafwctl drill bench-doctor: packets a second through a gateway, before and after `doctor --fix`.

The network is that of bench-forward. Its lan0 stands for a card with one queue: a veth with GRO,
whose peer has no TSO, is polled as a card is (drivers/net/veth.c, veth_xmit). The sender runs on
the CPU that polls, and takes its time from the gateway both before and after.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import click

from hafw.cli.bench.measuring import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)
from hafw.cli.show.render import render

_UNDO = "echo 0 >/sys/class/net/lan0/queues/rx-0/rps_cpus"


@click.command("bench-doctor")
@click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=21,
    show_default=True,
    help="The median counts.",
)
@JSON_OPTION
def bench_doctor(rounds: int, json_file: Path | None) -> None:
    """Measure packets a second before and after `hafwctl doctor --fix`.

    Small packets of 1,000 translated flows, counted where they arrive, through a gateway whose
    card has one queue, in namespaces of its own. Nothing else should run meanwhile. No pass or
    fail on a figure.
    """
    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        report = measure_doctor(rounds, say)
    write_json(json_file, json.dumps(report, indent=1).encode())
    click.echo(f"packets a second on {report['cpus']} CPUs, load {report['load']:.2f} before")
    click.echo(render(report["figures"], "pretty"), nl=False)
    click.echo(f"--fix ran: {'; '.join(report['commands']) or 'nothing'}")


def measure_doctor(rounds: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Before and after take turns. Raises HafwError."""
    from hafw.config.cpus import usable_cpus
    from hafw.config.load import load_cluster
    from hafw.doctor.findings import Examined, chosen
    from hafw.doctor.visit import visit
    from hafw.kernel.figures import device_counts
    from hafw.kernel.netns import entered
    from hafw.lab.bench.forward import FLOWS, forwarding_world, gateway_rules
    from hafw.lab.bench.forward_network import drop_at, open_flows
    from hafw.lab.bench.sync_network import inside, run
    from hafw.lab.machine import require_machine

    require_machine()
    file = Path(__file__).parents[2] / "lab/cluster.yaml"
    examined, cpus, load = (
        Examined(load_cluster(file), file, "gw1"),
        usable_cpus(),
        os.getloadavg(),
    )
    rates: dict[tuple[int, bool], list[float]] = {}
    with forwarding_world() as world:
        world.load(rules := gateway_rules(2))
        open_flows(world.client, world.server, FLOWS)
        world.carry("hafw", rules)
        drop_at(world.server, "wan0")
        inside(world.client, "ethtool", "-K", "lan0", "tso", "off")
        inside(world.gateway, "ethtool", "-K", "lan0", "gro", "on")
        for number in range(rounds):
            say(f"round {number + 1} of {rounds}")
            run("ip", "netns", "exec", world.gateway, "sh", "-c", _UNDO)
            for fix in (False, True):
                with entered(world.gateway):
                    fixes = visit(examined, chosen(["scaling", "offloads"]), fix=fix).fixes
                for family in (4, 6):
                    with entered(world.server):
                        first, begun = device_counts()["wan0"].received_packets, time.monotonic()
                        world.send(family, min(cpus))
                        came = device_counts()["wan0"].received_packets - first
                    rates.setdefault((family, fix), []).append(came / (time.monotonic() - begun))
    figures = []
    for family in (4, 6):
        before, after = (round(median(rates[family, fix])) for fix in (False, True))
        ratio = round(after / before, 2) if before else None
        figures.append(
            {"family": f"IPv{family}", "before": before, "after": after, "ratio": ratio}
        )
    commands = [line for done in fixes if not done.error for line in done.finding.commands]
    return {"cpus": len(cpus), "load": load[0], "commands": commands, "figures": figures}
