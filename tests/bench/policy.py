"""bench-policy: the cost of large policies, against `nft -f` and `iptables-restore`.

The cost of a load is the CPU time of a whole process in a new network namespace. For hafw that
covers parsing, validation, the trial load, the real load and the comparison. The measured first
packet matches no rule, so it passes all of them and is dropped without a conntrack entry. The
minimum of all rounds counts.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Address
from itertools import product
from pathlib import Path

import click
import msgspec

from hafw.base.errors import StateError
from hafw.cli.progress import JSON_OPTION
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import validate_policy
from hafw.status.layout import table
from tests.bench.forward import LAB_CLUSTER, forwarding_testbed
from tests.bench.harness import Progress, scratch_directory
from tests.bench.options import rounds_option, run_benchmark
from tests.support.policy_worker import worker_command

Files = dict[str, str]
_PORTS = range(2000, 3000)
_Rule = tuple[list[str], list[str], str, int, str]
"""Sources, destinations, an excluded destination, port and action."""


class LoadTimes(msgspec.Struct):
    """The CPU seconds that each tool needs to load one ruleset."""

    what: str
    seconds: dict[str, float]


class PolicyBenchReport(msgspec.Struct):
    """The result of bench-policy: the load times of all rulesets, and the cost of a flow's first
    packet.
    """

    loads: list[LoadTimes]
    first_packet_ns: dict[int, int]
    """Keyed by the number of host rules."""


def measure_policy(rounds: int, say: Progress, shrunk: int = 1) -> PolicyBenchReport:
    """Measure the load times of large rulesets and the cost of a first packet. `shrunk` divides
    all sizes.
    """
    with scratch_directory() as directory:
        loads = list(_time_loads(directory, rounds, say, shrunk))
    say("first packets")
    return PolicyBenchReport(loads, _time_first_packets(rounds, (10, 10_000 // shrunk)))


def _time_loads(directory: Path, rounds: int, say: Progress, shrunk: int) -> Iterator[LoadTimes]:
    """Generate each ruleset in every syntax, and yield the CPU time that each tool needs to load
    it.
    """
    commands = {
        "hafw": worker_command(LAB_CLUSTER, "gw1", directory / "hafw"),
        "nft": ["nft", "-f", "nft"],
        "iptables": ["iptables-nft-restore", "iptables"],
    }
    for kind, (write, counts) in RULESETS.items():
        for count in counts:
            load = LoadTimes(f"{count // shrunk:,} {kind}", {})
            for name, text in (files := write(count // shrunk)).items():
                (directory / name).write_text(text)
            for name in filter(files.get, commands):
                say(f"{load.what}: {name}")
                costs = (_cpu_seconds(commands[name], directory) for _ in range(rounds))
                load.seconds[name] = min(costs)
            yield load


def _cpu_seconds(command: list[str], directory: Path) -> float:
    """Run a command in a new network namespace and return its CPU seconds. Raise StateError if it
    fails.
    """
    with (
        tempfile.TemporaryDirectory() as root,
        subprocess.Popen(
            ["unshare", "--net", *command],
            cwd=directory,
            env=os.environ | {"HAFW_RUN_ROOT": root, "HAFW_LIB_ROOT": root},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process,
    ):
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, used = os.wait4(process.pid, 0)
    if status:
        raise StateError(f"{command[0]} failed: {output[-500:]}")
    return used.ru_utime + used.ru_stime


def _time_first_packets(rounds: int, counts: tuple[int, ...]) -> dict[int, int]:
    """Return the ns that a packet matching no rule costs, for each number of host rules."""
    cluster = load_cluster(LAB_CLUSTER)
    policies = {n: validate_policy(parse_document("hosts", host_rules(n)["hafw"])) for n in counts}
    found: dict[int, list[int]] = {count: [] for count in counts}
    with forwarding_testbed() as testbed:
        for count in counts * rounds:
            testbed.use_hafw(compile_policy(policies[count], cluster, "gw1"))
            found[count] += [testbed.send(4, cpu=0) for _ in range(5)]
    return {count: min(costs) for count, costs in found.items()}


def render_policy(report: PolicyBenchReport) -> str:
    """Format a bench-policy report as a table."""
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


def _host(number: int) -> str:
    """Return the IPv4 address of generated host `number`. No two hosts are adjacent."""
    return str(IPv4Address(10 << 24 | number * 7 + 1))


def _port(number: int) -> int:
    """Return the UDP port of generated rule `number`."""
    return _PORTS[number % len(_PORTS)]


def _action(number: int) -> str:
    """Return the action of generated rule `number`: every tenth rule drops."""
    return "accept" if number % 10 else "drop"


def host_rules(count: int) -> Files:
    """Generate `count` rules that match one host and one port each, for hafw, nft and iptables."""
    return _write_rules(([_host(n)], [], "", _port(n), _action(n)) for n in range(count))


def list_rules(count: int) -> Files:
    """Generate `count` rules with two sources and two destinations each, for hafw, nft and
    iptables.

    nft gets the four combinations as separate rules, which it loads fastest.
    """
    pairs = [[_host(2 * n), _host(2 * n + 1)] for n in range(count + 1)]
    return _write_rules((pairs[n], pairs[n + 1], "", _port(n), _action(n)) for n in range(count))


def unmergeable_rules(count: int) -> Files:
    """Generate `count` rules that hafw cannot merge into a map, because each excludes a
    destination.
    """
    return _write_rules(
        ([_host(n)], [], _host(n // 7), _port(n), _action(n)) for n in range(count)
    )


def address_list_rule(count: int) -> Files:
    """Generate one rule that drops a list of `count` addresses, for hafw and nft."""
    listed = [_host(number) for number in range(count)]
    rule = "addresses: {all-of: {file: list}}\nrules: [{source: all-of, action: drop}]\n"
    return {
        "hafw": "zones: {lan: [lan]}\n" + rule,
        "list": "\n".join(listed),
        "nft": _nft_table([f"ip saddr {{ {', '.join(listed)} }} counter drop"]),
    }


def _nft_table(rules: list[str]) -> str:
    """Wrap nft rules in a table with a forward chain."""
    head = "table inet f { chain forward { type filter hook forward priority 0; policy drop"
    return "\n".join([head, *rules, "}", "}", ""])


def _write_rules(rules: Iterable[_Rule]) -> Files:
    """Write the same rules in the syntax of hafw, nft and iptables, keyed by file name."""
    hafw = ["zones: {lan: [lan], wan: [wan]}", "services:"]
    hafw += [*(f"  p{port}: {{udp: {port}}}" for port in _PORTS), "rules:"]
    nft = []
    iptables = ["*filter"]
    for sources, destinations, excluded, port, action in rules:
        keys = _format_if("destination: [{}], ", ", ".join(destinations))
        keys += (
            _format_if("except_destination: {}, ", excluded)
            + f"services: p{port}, action: {action}"
        )
        hafw.append(f"- {{from: lan, to: wan, source: [{', '.join(sources)}], {keys}}}")
        for source, destination in product(sources, destinations or [""]):
            more = _format_if("ip daddr {} ", destination) + _format_if(
                "ip daddr != {} ", excluded
            )
            interfaces = "iifname hv1-lan oifname wan0"
            nft.append(f"{interfaces} ip saddr {source} {more}udp dport {port} counter {action}")
            more = _format_if("-d {} ", destination) + _format_if("! -d {} ", excluded)
            interfaces = "-A FORWARD -i hv1-lan -o wan0 -p udp"
            iptables.append(f"{interfaces} -s {source} {more}--dport {port} -j {action.upper()}")
    return {
        "hafw": "\n".join(hafw),
        "nft": _nft_table(nft),
        "iptables": "\n".join([*iptables, "COMMIT\n"]),
    }


def _format_if(words: str, value: object) -> str:
    """Format `value` into the template, or return "" if the value is empty."""
    return words.format(value) if value else ""


RULESETS: dict[str, tuple[Callable[[int], Files], tuple[int, ...]]] = {
    "host rules": (host_rules, (10_000, 80_000)),
    "rules with two lists": (list_rules, (2_500, 20_000)),
    "rules that make no map": (unmergeable_rules, (10_000, 80_000)),
    "addresses": (address_list_rule, (100_000, 800_000)),
}


@click.command()
@rounds_option(3, 100)
@JSON_OPTION
def main(rounds: int, json_file: Path | None) -> None:
    """Measure the load time of large policies, against nft -f and iptables-restore.

    Also measures the cost of a flow's first packet with 10 and with 10,000 rules. Uses private
    namespaces. Run nothing else meanwhile.
    """
    run_benchmark(lambda say: measure_policy(rounds, say), render_policy, json_file)
