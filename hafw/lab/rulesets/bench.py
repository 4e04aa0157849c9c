"""What a large policy costs: its load beside `nft -f` and `iptables-restore`, and a first packet.
Shell.

A load is the CPU time of a whole process in a new network namespace: hafw's worker reads YAML,
checks, tries, loads and compares. A first packet matches no rule, so it meets all of them, and is
dropped without an entry. The least of all rounds counts.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.errors import StateError
from hafw.lab.bench.forward import Say, forwarding_world
from hafw.lab.drills.report import table
from hafw.lab.rulesets.large import KINDS, hosts
from hafw.policy.apply import worker_command
from hafw.policy.compile import compile_policy
from hafw.policy.load import validate_policy

_CLUSTER = Path(__file__).parents[1] / "cluster.yaml"


class Load(msgspec.Struct):
    what: str
    seconds: dict[str, float]


class PolicyReport(msgspec.Struct):
    loads: list[Load]
    first_packet_ns: dict[int, int]
    """By the number of host rules."""


def measure_policy(rounds: int, say: Say, shrunk: int = 1) -> PolicyReport:
    """Raises HafwError."""
    with tempfile.TemporaryDirectory() as folder:
        loads = list(_loads(Path(folder), rounds, say, shrunk))
    say("first packets")
    return PolicyReport(loads, _first_packets(rounds, (10, 10_000 // shrunk)))


def _loads(folder: Path, rounds: int, say: Say, shrunk: int) -> Iterator[Load]:
    commands = {
        "hafw": worker_command(_CLUSTER, "gw1", folder / "hafw"),
        "nft": ["nft", "-f", "nft"],
        "iptables": ["iptables-nft-restore", "iptables"],
    }
    for kind, (write, counts) in KINDS.items():
        for count in counts:
            load = Load(f"{count // shrunk:,} {kind}", {})
            for name, text in (files := write(count // shrunk)).items():
                (folder / name).write_text(text)
            for name in filter(files.get, commands):
                say(f"{load.what}: {name}")
                costs = (_cost(commands[name], folder) for _ in range(rounds))
                load.seconds[name] = min(costs)
            yield load


def _cost(command: list[str], folder: Path) -> float:
    with (
        tempfile.TemporaryDirectory() as root,
        subprocess.Popen(
            ["unshare", "--net", *command],
            cwd=folder,
            env=os.environ | {"HAFW_RUN_ROOT": root, "HAFW_LIB_ROOT": root},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process,
    ):
        assert process.stdout is not None
        said = process.stdout.read()
        _, status, used = os.wait4(process.pid, 0)
    if status:
        raise StateError(f"{command[0]} failed: {said[-500:]}")
    return used.ru_utime + used.ru_stime


def _first_packets(rounds: int, counts: tuple[int, ...]) -> dict[int, int]:
    cluster = load_cluster(_CLUSTER)
    policies = {n: validate_policy(parse_document("hosts", hosts(n)["hafw"])) for n in counts}
    found: dict[int, list[int]] = {count: [] for count in counts}
    with forwarding_world() as world:
        for count in counts * rounds:
            world.carry("hafw", compile_policy(policies[count], cluster, "gw1"))
            found[count] += [world.send(4, cpu=0) for _ in range(5)]
    return {count: min(costs) for count, costs in found.items()}


def render_policy(report: PolicyReport) -> str:
    rows = [
        (
            f"{load.seconds['hafw'] / load.seconds['nft']:.1f}",
            load.what,
            *(
                f"{load.seconds[n]:.2f} s" if n in load.seconds else ""
                for n in ("hafw", "nft", "iptables")
            ),
        )
        for load in report.loads
    ]
    lines = [
        *table(
            ("hafw / nft", "CPU time to load", "hafw", "nft -f", "iptables-restore"),
            rows,
        )
    ]
    lines += [
        f"a first packet past {n:,} host rules: {ns} ns"
        for n, ns in report.first_packet_ns.items()
    ]
    return "\n".join(lines) + "\n"
