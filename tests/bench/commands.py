"""bench-commands: how long the daily commands, the HTTP API and the page keep a user waiting.

Each site is a lab, and the commands run on its first gateway. A release builds the lab with its
own hafwctl, so the same steps time the previous release too.
"""

from __future__ import annotations

import json
import os
import platform
import resource
import signal
import ssl
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPSConnection
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any

import click
import msgspec

from hafw.base.errors import RefusedError, StateError
from hafw.cli.progress import JSON_OPTION
from hafw.kernel.netns import entered
from hafw.lab.config_files import generate_cluster_yaml
from hafw.lab.lab import Lab
from hafw.lab.namespaces import read_cmdline
from hafw.node.web.server.app import PAGE
from hafw.policy.loader.client import read_ruleset
from tests.bench.harness import (
    Figure,
    Progress,
    UsageMeter,
    cpu_count,
    describe_machine,
    load_average,
    parse_names,
    pss_bytes,
    ratio_figure,
    render_figures,
    run_command,
    scratch_directory,
    wait_for,
)
from tests.bench.options import option, rounds_option, run_benchmark

SITES = {"small": (2, 20), "large": (40, 5000)}
"""The numbers of segments and of rules."""
COMMANDS = (
    "status",
    "check {config}",
    "config diff",
    "config history",
    "policy show",
    "set add banned 203.0.113.{round}",
    "set list",
    "flows",
    "conntrack list",
    "sync status",
    "metrics show",
)
TRACE = "trace tcp 192.0.2.7 198.51.100.9:443"
AIMS = {
    ("a rule more, warm: in force", "small"): 0.35,
    ("a rule more, cold: in force", "small"): 0.8,
    ("a rule less, warm: ended", "small"): 0.35,
    ("a rule more, warm: in force", "large"): 0.5,
    ("trace, warm", "small"): 0.5,
    ("trace, warm", "large"): 0.5,
}
"""The highest ratios to 0.12.0, which has no warm worker."""
ROUTES = (
    *("status", "overview", "traffic", "rules", "policy", "flows", "revisions", "lists"),
    "trace?protocol=tcp&src=192.0.2.7&dst=198.51.100.9&dport=443",
)
API_PORT = 7417
TIMEOUT_S = 180.0
PAUSE_S = 2.3
"""The pause before an apply. It is no multiple of hafwd's tick, so the rounds meet all phases."""

Samples = dict[tuple[str, str], list[float]]
"""The measured values, by the name of the figure and its unit."""


class CommandsReport(msgspec.Struct):
    """The result of bench-commands, with the load average before and after."""

    machine: str
    figures: list[Figure]


def site_policy(segments: int, rules: int) -> dict[str, Any]:
    """Return a policy with a zone for each segment, a live list, and rules between the zones."""
    zones = ["lan", "wan", *(f"v{number}" for number in range(3, segments + 1))]
    entries: list[dict[str, Any]] = [
        {"from": "wan", "source": "banned", "to": "any", "action": "drop"},
        {"from": "lan", "to": "wan", "tcp": 443, "action": "accept"},
    ]
    for number in range(rules):
        turn, source = divmod(number, segments)
        target = (source + 1 + turn % (segments - 1)) % segments
        rule: dict[str, Any] = {"from": zones[source], "to": zones[target]}
        rule["destination"] = f"10.0.{number // 250}.{number % 250 + 1}"
        rule["udp" if number % 3 else "tcp"] = 1024 + number
        entries.append(rule | {"action": "accept"})
    return {
        "zones": {zone: [zone] for zone in zones},
        "addresses": {"banned": {"live": True}},
        "nat": {"masquerade": [{"from": "lan", "to": "wan"}]},
        "rules": entries,
    }


def write_policy(file: Path, policy: dict[str, Any]) -> None:
    """Write a policy as YAML, with one line for each rule."""
    lines = [f"{key}: {json.dumps(value)}" for key, value in policy.items() if key != "rules"]
    lines += ["rules:", *(f"  - {json.dumps(rule)}" for rule in policy["rules"])]
    file.write_text("\n".join(lines).replace('"', "") + "\n")


class Site:
    """A running lab of one checkout, and what has been measured in it."""

    def __init__(self, lab: Lab, hafwctl: Path, policy: dict[str, Any]) -> None:
        self._lab = lab
        self._hafwctl = hafwctl
        self._policy = policy
        self.samples: Samples = defaultdict(list)

    def measure_rest(self, seconds: float) -> None:
        """Measure the CPU time and the memory of all processes of the idle nodes."""
        time.sleep(seconds / 2)  # Workers of the start may still run.
        meter = UsageMeter(*self._pids())
        time.sleep(seconds)
        self.samples["CPU of all nodes at rest", "ms/s"].append(meter.per_second() / 1e6)
        memory_mb = sum(map(pss_bytes, self._pids())) / 1e6
        self.samples["memory of all nodes at rest", "MB"].append(memory_mb)

    def time_changes(self, number: int) -> None:
        """Time a rule more, its removal, which may end flows, and a trace: cold, and then warm."""
        rules = self._policy["rules"]
        for offset, state in enumerate(("cold", "warm")):
            if state == "cold":
                self._end_warm_workers()
            port = 20000 + 2 * number + offset
            rules.append({"from": "lan", "to": "wan", "tcp": port, "action": "accept"})
            self._time_apply(f"a rule more, {state}")
            rules.pop()
            self._time_apply(f"a rule less, {state}")
            cpu_s = self._cpu_s()
            with self._timed(f"trace, {state}"):
                self._run(TRACE)
            self.samples[f"trace, {state}: CPU", "s"].append(self._cpu_s() - cpu_s)

    def _warm_workers(self) -> list[int]:
        """Return the warm workers of all nodes, and their forks."""
        return [pid for pid in self._pids() if "hafw.runtime.fork_server" in read_cmdline(pid)]

    def _end_warm_workers(self) -> None:
        """End the warm workers, as ten idle minutes would."""
        for pid in self._warm_workers():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _time_apply(self, name: str) -> None:
        """Apply the policy, and time how long it takes until the kernels have it."""
        write_policy(self._lab.config_file.with_name("policy.yaml"), self._policy)
        time.sleep(PAUSE_S)
        before = self._rulesets()
        was_warm = bool(self._warm_workers())
        cpu_s = self._cpu_s()
        begun = time.monotonic()
        process = self._start("config apply")

        def has_ended() -> bool:
            """Return True if all gateways have a new ruleset, or the command has ended."""
            return before.isdisjoint(self._rulesets()) or process.poll() is not None

        wait_for("the new policy", has_ended, TIMEOUT_S)
        self.samples[f"{name}: in force", "s"].append(time.monotonic() - begun)
        self._finish(process)
        self.samples[f"{name}: ended", "s"].append(time.monotonic() - begun)
        if was_warm:  # Otherwise hafwd has reaped the ended worker, and added all of its time.
            self.samples[f"{name}: CPU", "s"].append(self._cpu_s() - cpu_s)
        if not before.isdisjoint(self._rulesets()):
            raise StateError("config apply has ended, but a gateway has its old ruleset")

    def time_commands(self, number: int) -> None:
        """Time each command that leaves the configuration as it is."""
        for command in COMMANDS:
            name = " ".join(word for word in command.split()[:2] if word.isalpha())
            with self._timed(name):
                self._run(command.format(config=self._lab.config_file, round=number + 1))

    def time_web(self, rounds: int) -> None:
        """Switch the HTTP API on, and time its routes and the first load of the page."""
        with self._lab.config_file.open("a") as file:
            file.write("api: {enabled: true}\n")
        with self._timed("config apply, cluster.yaml"):
            self._run("config apply --yes")
        headers = {"Authorization": f"Bearer {self._run('api token add bench').strip()}"}
        tls = ssl.create_default_context(cadata=self._run("api certificate"))
        files = ["/", *(f"/{file.name}" for file in PAGE.iterdir() if file.suffix != ".html")]
        requests = {"the page": [*files, "/api/v1/overview", "/api/v1/status"]}
        requests |= {f"GET {route.split('?')[0]}": [f"/api/v1/{route}"] for route in ROUTES}
        for _ in range(rounds):
            for name, paths in requests.items():
                time.sleep(1)  # Answers are cached for a second.
                connection = HTTPSConnection("127.0.0.1", API_PORT, timeout=TIMEOUT_S, context=tls)
                with entered("hafw-gw1"), closing(connection), self._timed(name):
                    for path in paths:
                        _get(connection, path, headers)

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        """Add the duration of the block to the samples."""
        begun = time.monotonic()
        yield
        self.samples[name, "s"].append(time.monotonic() - begun)

    def _start(self, command: str) -> subprocess.Popen[str]:
        """Start a command of hafwctl on the first gateway."""
        argv = [str(self._hafwctl), *command.split()]
        pipe = subprocess.PIPE
        return self._lab.spawn("gw1", argv, stdout=pipe, stderr=pipe, text=True)

    def _finish(self, process: subprocess.Popen[str]) -> str:
        """Wait for a command, and return its output. Raises StateError if it fails."""
        output, errors = process.communicate(timeout=TIMEOUT_S)
        if process.returncode:
            raise StateError(f"{process.args!r} has failed: {errors or output}")
        return output

    def _run(self, command: str) -> str:
        """Run a command of hafwctl, and return its output. Raises StateError if it fails."""
        return self._finish(self._start(command))

    def _rulesets(self) -> set[tuple[str, str]]:
        """Return each gateway with the hash of the ruleset that it has read back after a load."""
        records = {node: read_ruleset(self._lab.paths(node)) for node in self._lab.gateways}
        return {(node, record.hash if record else "") for node, record in records.items()}

    def _pids(self) -> list[int]:
        """Return the processes of all nodes."""
        return [pid for node in self._lab.config.nodes for pid in self._lab.all_pids(node)]

    def _cpu_s(self) -> float:
        """Return the CPU time of the commands, and of each hafwd with its workers."""
        pids = [self._lab.pids(node)["hafwd"] for node in self._lab.config.nodes]
        pids += self._warm_workers()
        ticks = 0
        for pid in pids:
            with suppress(OSError):  # A fork has just ended, and its parent has its time.
                stat = Path(f"/proc/{pid}/stat").read_text()
                ticks += sum(map(int, stat.rpartition(")")[2].split()[11:15]))  # utime to cstime
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return ticks / os.sysconf("SC_CLK_TCK") + commands.ru_utime + commands.ru_stime


def _get(connection: HTTPSConnection, path: str, headers: dict[str, str]) -> None:
    """Fetch a path. Raises StateError unless that succeeds."""
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise StateError(f"GET {path}: {response.status} {body[:200]!r}")


@contextmanager
def running_site(hafwctl: Path, size: str) -> Iterator[Site]:
    """Yield a site that a checkout's hafwctl has built, and remove it afterwards."""
    if Lab().exists():
        raise RefusedError("a lab is up: run hafwctl lab down first")
    segments, rules = SITES[size]
    policy = site_policy(segments, rules)
    with scratch_directory() as directory, closing(Lab()) as lab:
        config = directory / "cluster.yaml"
        config.write_text(generate_cluster_yaml(2, 1, segments))
        write_policy(directory / "policy.yaml", policy)
        try:
            run_command(str(hafwctl), "lab", "up", f"--config={config}", timeout_s=TIMEOUT_S)
            yield Site(lab, hafwctl, policy)
        finally:
            run_command(str(hafwctl), "lab", "down", timeout_s=TIMEOUT_S)


def measure_commands(
    sizes: tuple[str, ...], rounds: int, rest_s: float, other: Path, say: Progress, *, is_all: bool
) -> CommandsReport:
    """Measure each site. The figures of the `other` hafwctl are the baseline."""
    load = load_average()
    figures = []
    for size in sizes:
        say(f"{size} site: {other}")
        with running_site(other, size) as site:
            _measure_compared(site, rounds, rest_s)
        baseline = site.samples
        say(f"{size} site: this checkout")
        with running_site(Path(sys.executable).with_name("hafwctl"), size) as site:
            _measure_compared(site, rounds, rest_s)
            if is_all:
                for number in range(rounds):
                    site.time_commands(number)
                site.time_web(rounds)
        for (name, unit), values in site.samples.items():
            aim = f"at most {AIMS[name, size]}" if (name, size) in AIMS else ""
            value = median(values)
            if before := baseline.get((name, unit)):
                figures.append(ratio_figure(name, size, value, unit, median(before), aim=aim))
            else:
                figures.append(Figure(name, size, value, unit))
    machine = describe_machine(platform.release(), cpu_count(), (load, load_average()))
    return CommandsReport(machine, figures)


def _measure_compared(site: Site, rounds: int, rest_s: float) -> None:
    """Take the measurements that are compared between releases."""
    site.measure_rest(rest_s)
    for number in range(rounds):
        site.time_changes(number)


def render_commands(report: CommandsReport) -> str:
    """Format a bench-commands report: all figures, and then those that have an aim."""
    with_aims = [figure for figure in report.figures if figure.aim]
    everything = render_figures(f"medians on {report.machine}", report.figures, baseline="other")
    return f"{everything}\n\n{render_figures('the aims', with_aims, baseline='other')}"


@contextmanager
def other_hafwctl(checkout: Path | None) -> Iterator[Path]:
    """Yield the hafwctl of another checkout, or of the previous release from the git history."""
    if checkout:
        yield checkout / ".venv/bin/hafwctl"
        return
    with scratch_directory() as directory:
        release = import_module("tests.support.earlier_release")  # It has no annotations.
        yield release.install(directory / "release") / "hafwctl"


@click.command()
@option("--sites", str, ",".join(SITES), "The sites to measure, separated by commas.")
@rounds_option(5, 100, "Number of rounds; the median counts.")
@option("--rest", click.FloatRange(1, 600), 20.0, "Seconds for which the idle nodes are measured.")
@click.option(
    "--other",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Compare with this checkout, after its make install.  [default: the previous release]",
)
@click.option("--compared", is_flag=True, help="Measure only what is compared.")
@JSON_OPTION
def main(
    sites: str,
    rounds: int,
    rest: float,
    other: Path | None,
    compared: bool,
    json_file: Path | None,
) -> None:
    """Time the daily commands, the HTTP API and the page, on a small and a large site."""
    sizes = parse_names(sites, list(SITES), "site")
    with other_hafwctl(other) as hafwctl:
        measure = partial(measure_commands, sizes, rounds, rest, hafwctl, is_all=not compared)
        run_benchmark(measure, render_commands, json_file)
