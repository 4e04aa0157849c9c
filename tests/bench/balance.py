"""bench-balance: the throughput through Suricata when the engines of several gateways share it.

Every engine has the same small CPU quota, so that two cores can stand for four machines. The
baseline is the director's engine alone, with `inspection.balance: false`, in the same lab.

Four gateways run Suricata 7 with 3,000 generated signatures. A cgroup limits each Suricata
process, or *engine*, to a tenth of a CPU, so that two CPUs can simulate four machines. The
benchmark measures the throughput with one, two, three and four engines. It does so three times
(`--rounds`), and reports the medians. With one engine, shared inspection is off
(`inspection.balance: false`).

There are sixteen HTTP clients for each engine, and half of them use IPv6. The clients connect
through source NAT with frames of 1,500 bytes. The benchmark fails if a connection fails, or if a
response is wrong.

Each connection fetches:

- `web`: five responses of 1 to 200 kB, with a mean of 33 kB
- `short`: one response of 100 bytes

The CPU limit applies only to the engines, not to the lab's switch or the director's forwarding.
The benchmark therefore does not show at what throughput the director would become the bottleneck.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import string
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import click

from hafw.base.errors import RefusedError
from hafw.base.ipc.messages import SyncdStatus
from hafw.cli.progress import JSON_OPTION
from hafw.kernel.netns import entered
from hafw.kernel.nfqueue import read_queues
from hafw.lab.lab import Lab
from hafw.lab.machine import require_machine
from hafw.runtime.clients.client import LocalClient
from tests.bench import harness
from tests.bench.harness import Figure, Progress, render_figures, run_command, run_in
from tests.bench.options import rounds_option, run_benchmark
from tests.bench.web_load import SHORT, WEB, WebLoad

GATEWAYS = 4
AIMS = {2: "1.8", 3: "2.5", 4: "3.2"}
QUOTA_US = 2_000
PERIOD_US = 20_000
SIGNATURES = 3000
CLIENTS_PER_ENGINE = 16
"""The load grows with the engines, so that connections last equally long in all measurements."""
WARM_UP_S = 3.0
_HAFWCTL = str(Path(sys.executable).with_name("hafwctl"))
_IN_CHROOT = (
    'for at in proc dev run tmp; do mount --rbind /$at "$0/$at"; done; exec chroot "$0" "$@"'
)


def suricata_command(root: Path) -> list[str]:
    """Return the command that runs the Suricata that is installed under `root`."""
    if root == Path("/"):
        return ["suricata"]
    return ["unshare", "--mount", "sh", "-c", _IN_CHROOT, str(root), "suricata"]


def measure_balance(root: Path, rounds: int, seconds: float, say: Progress) -> list[Figure]:
    """Measure bytes and new connections a second with one to four engines, in turn."""
    require_machine()
    if not (root / "usr/bin/suricata").exists():
        raise RefusedError(f"there is no {root / 'usr/bin/suricata'}: apt install suricata")
    results: defaultdict[tuple[str, str, int], list[tuple[float, float]]] = defaultdict(list)
    with harness.scratch_directory() as folder, ExitStack() as stack:
        policy = folder / "policy.yaml"
        lab = harness.lab_from_files({folder / "cluster.yaml": _cluster(), policy: _policy(1)})
        lab.up(heartbeat_ms=100, lease_ms=1000)
        stack.callback(lab.down)
        _imitate_cables(lab)
        (folder / "rules").write_text(_signatures())
        say("starting the engines")
        pids = [stack.enter_context(_engine(lab, node, root, folder)) for node in lab.gateways]
        lab.wait_ready(60)
        for _ in harness.each_round(rounds, say):
            for count in range(1, GATEWAYS + 1):
                _use_engines(lab, folder, count)
                for name, unit, mix in (("web", "Mbit/s", WEB), ("short", "connections/s", SHORT)):
                    load = WebLoad(mix, CLIENTS_PER_ENGINE * count)
                    rates = asyncio.run(load.run(WARM_UP_S, seconds, pids))
                    quotas = rates.cpus * PERIOD_US / QUOTA_US
                    value = rates.megabits if mix is WEB else rates.connections
                    results[name, unit, count].append((value, quotas))
    figures = []
    for (name, unit, count), runs in sorted(
        results.items(), key=lambda result: result[0][0] != "web"
    ):
        values, used = zip(*runs, strict=True)
        floor = median(value for value, _ in results[name, unit, 1])
        note = f"{min(values):.0f} to {max(values):.0f}; {median(used):.1f} quotas used"
        aim = AIMS.get(count, "") if name == "web" else ""
        system = f"{count} of {GATEWAYS} engines"
        figures.append(
            harness.ratio_figure(name, system, median(values), unit, floor, aim=aim, note=note)
        )
    return figures


def _imitate_cables(lab: Lab) -> None:
    """Keep frames at wire size, and let the switch receive the gateways' frames in its threads.

    A veth would do the work of the switch and of the next machine in the sender's system call,
    and so within an engine's quota. It polls instead if it has GRO and its peer has no TSO.
    """
    ports = [*product(lab.gateways, ("lan0", "wan0", "sync0"))]
    for host, device in (("client", "lan0"), ("server", "wan0"), *ports):
        run_in(f"hafw-{host}", "ethtool", "-K", device, "tso", "off", "gso", "off")
    for port in map("-".join, ports):
        run_in("hafw-sw", "ethtool", "-K", port, "gro", "on")
        harness.run_ip("hafw-sw", f"link set {port} gro_max_size 1")
        threaded = f"echo 1 >/sys/class/net/{port}/threaded"
        run_command("ip", "netns", "exec", "hafw-sw", "sh", "-c", threaded)


def _use_engines(lab: Lab, folder: Path, count: int) -> None:
    """Give the flows to the engines of the first `count` gateways, of which gw1 directs."""
    (file := folder / "next.yaml").write_text(_policy(count))
    run_command(_HAFWCTL, "lab", "exec", "gw1", "--", _HAFWCTL, "config", "apply", str(file))
    weights = (f"{name}={50 if n < count else 0}" for n, name in enumerate(lab.gateways))
    run_command(_HAFWCTL, "group", "weights", "main", *weights)

    def are_used() -> bool:
        status = LocalClient(lab.paths("gw1")).ask_syncd()
        engines = status.balance[0].engines if isinstance(status, SyncdStatus) else {}
        return max(1, sum(engine.share > 0 for engine in engines.values())) == count

    harness.wait_for(f"{count} engines", are_used, 30, poll_s=0.2)


@contextmanager
def _engine(lab: Lab, node: str, root: Path, folder: Path) -> Iterator[int]:
    """Run Suricata on a gateway, put it under the quota once it is ready, and yield its pid."""

    def reads_queue() -> bool:
        with entered(f"hafw-{node}"):
            return 0 in read_queues()

    (own := folder / node).mkdir()
    command = [*suricata_command(root), "-q0", "-S", str(folder / "rules"), "-l", str(own)]
    command += ["--runmode", "workers", "--set", "unix-command.enabled=no"]
    with (
        _cpu_quota(f"hafw-bench-{os.getpid()}-{node}") as members,
        subprocess.Popen([*lab.nsenter(node), *command], stdout=subprocess.DEVNULL) as engine,
    ):
        try:
            harness.wait_for(f"Suricata on {node}", reads_queue, 120, poll_s=0.2)
            members.write_text(str(engine.pid))
            yield engine.pid
        finally:
            engine.kill()


@contextmanager
def _cpu_quota(name: str) -> Iterator[Path]:
    """Create a control group with the quota, in version 1 or 2, and yield its list of members."""
    base = Path("/sys/fs/cgroup")
    settings = {"cpu.max": f"{QUOTA_US} {PERIOD_US}"}
    if (base / "cpu/cpu.cfs_quota_us").exists():
        base /= "cpu"
        settings = {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": str(QUOTA_US)}
    (group := base / name).mkdir()
    try:
        for file, value in settings.items():
            if not (group / file).exists():
                raise RefusedError(f"this benchmark needs the controller cpu in {base}")
            (group / file).write_text(value)
        yield group / "cgroup.procs"
    finally:
        group.rmdir()


def _signatures() -> str:
    """Return signatures with random words for the stream, the URI and the response's body."""
    draw = random.Random(1)
    lines = []
    kinds = ("tcp", ""), ("http", "http.uri; "), ("http", "file.data; ")
    for number in range(SIGNATURES):
        protocol, buffer = kinds[number % len(kinds)]
        word = "".join(draw.choices(string.ascii_lowercase, k=draw.randint(8, 20)))
        options = f'flow:established; {buffer}content:"{word}"; sid:{number + 1};'
        lines.append(f"drop {protocol} any any -> any any ({options})\n")
    return "".join(lines)


def _policy(engines: int) -> str:
    """Return a policy that inspects and translates everything from the LAN."""
    return f"""
zones: {{lan: [lan], wan: [wan]}}
inspection: {{balance: {json.dumps(engines > 1)}}}
rules: [{{from: lan, to: wan, action: accept, inspect: true}}]
nat: {{masquerade: [{{from: lan, to: wan}}]}}
"""


def _cluster() -> str:
    """Return the cluster.yaml of four gateways and a witness, with one balanced group."""
    networks = {"lan": ("192.0.2.", "2001:db8:1::"), "wan": ("198.51.100.", "2001:db8:2::")}

    def node(number: int) -> dict[str, Any]:
        link = {"device": "sync0", "address": f"203.0.113.{number}/25"}
        segments = {
            name: {"device": f"{name}0", "addresses": [f"{v4}{number}/24", f"{v6}{number}/64"]}
            for name, (v4, v6) in networks.items()
        }
        kind = {"segments": segments} if number <= GATEWAYS else {"role": "witness"}
        return {"id": number, "links": {"sync0": link}, **kind}

    gateways = {f"gw{number}": node(number) for number in range(1, GATEWAYS + 1)}
    vips = {name: [f"{v4}254", f"{v6}fe"] for name, (v4, v6) in networks.items()}
    group = {"index": 1, "vrid": 1, "order": [*gateways], "balance": "syn-owner", "vips": vips}
    nodes = gateways | {"wit": node(9)}
    return json.dumps({"name": "lab", "nodes": nodes, "groups": {"main": group}}, indent=1)


@click.command()
@rounds_option(3, 100, "Number of rounds; the median counts.")
@click.option(
    "--seconds",
    type=click.IntRange(1, 600),
    default=8,
    show_default=True,
    help="Length of each measurement.",
)
@click.option(
    "--suricata-root",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    default="build/suricata",
    help="A chroot in which Suricata is installed.",
)
@JSON_OPTION
def main(rounds: int, seconds: int, suricata_root: Path, json_file: Path | None) -> None:
    """Measure the throughput through Suricata on one to four gateways.

    Builds its own lab, and gives each gateway's engine a tenth of a CPU. Run nothing else
    meanwhile. tests/bench/balance.py describes the method.
    """
    run_benchmark(
        lambda say: measure_balance(suricata_root, rounds, seconds, say),
        lambda figures: render_figures("HTTP through Suricata", figures, baseline="one engine"),
        json_file,
    )
