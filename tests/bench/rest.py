"""bench-rest: the CPU time and wake-ups of each idle daemon, and the memory of each node.

A daemon's figures include its root helper. For the baseline, all nodes are powered off, and the
bare loops of `rest_floor` run on the same links, at the same pace and for the same time.

All nodes share one machine, so a sender's time includes the work of the receiver's kernel, both
for the daemons and for the floor. Voters send their heartbeats in step with the ACTIVE gateway
(`cluster/lease/heartbeat_timer.py`). The floor's loops are not synchronized, so they wake up more
often.

With `--beside CHECKOUT`, the baseline is another version of hafw. Its lab runs before and after
that of this checkout, and the mean of both counts. Each lab's timers settle first. The figures
include every process on the nodes, and each gateway's boot guard.
"""

from __future__ import annotations

import platform
import subprocess
import sys
import sysconfig
import time
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import mean

import click
import msgspec

from hafw.base.errors import StateError
from hafw.cli.progress import JSON_OPTION
from hafw.lab.config_files import generated_lab_files
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.bench.harness import (
    Figure,
    Progress,
    UsageMeter,
    cpu_count,
    daemon_pids,
    describe_machine,
    lab_from_files,
    load_average,
    pss_bytes,
    ratio_figure,
    render_figures,
    run_command,
    scratch_directory,
    wakeup_count,
)
from tests.bench.memory import node_memory_mib
from tests.bench.options import option, run_benchmark
from tests.bench.rest_floor import FloorResult
from tests.bench.systems import SETTLE_S, lease_length, require_no_lab, wait_settled

LAB_SETTLE_S = 5.0
LAB_UP_BOUND_S = 90.0
FLOOR_TIMEOUT_S = 20.0
AIM = "30: 3 % of a core"


class RestReport(msgspec.Struct):
    """The result of bench-rest, with the load average before and after."""

    kernel: str
    cpus: int
    python: str
    load: tuple[float, float]
    seconds: float
    figures: list[Figure]


def run_rest_bench(seconds: float, segments: int, say: Progress) -> RestReport:
    """Measure the idle daemons in the default lab, and with more segments."""
    with lab_for_drills(Lab(), say) as lab:
        wait_settled(lab, say)
        time.sleep(LAB_SETTLE_S)
        say(f"counting the wake-ups of all threads for {seconds:g} s")
        rate = total_wakeups(lab, seconds)
        report = measure_rest(lab, seconds, say)
    report.figures.append(Figure("wake-ups of all threads", "all nodes", rate, "1/s"))
    if segments > 2:
        with scratch_directory() as directory:
            larger = lab_from_files(generated_lab_files(directory, 2, 1, segments))
            with lab_for_drills(larger, say):
                wait_settled(larger, say)
                time.sleep(LAB_SETTLE_S)
                report.figures += measure_segments(report, larger, seconds, say)
    return report


def compare_versions(checkout: Path, seconds: float, say: Progress) -> RestReport:
    """Measure the idle nodes of the default lab, as a ratio to those of another built checkout."""
    require_no_lab()
    load = load_average()
    before = _measure_checkout(checkout, seconds, say)
    with lab_for_drills(Lab(), say) as lab:
        own = _measure_nodes(lab, Path(sys.executable), seconds, say)
    after = _measure_checkout(checkout, seconds, say)
    figures = []
    for (name, unit), value in own.items():
        others = before[name, unit], after[name, unit]
        note = f"the other was {others[0]:.1f} before and {others[1]:.1f} after"
        figures.append(ratio_figure(name, "all nodes", value, unit, mean(others), note=note))
    python = f"Python {platform.python_version()}, beside {checkout},"
    loads = (load, load_average())
    return RestReport(platform.release(), cpu_count(), python, loads, seconds, figures)


def _measure_checkout(
    checkout: Path, seconds: float, say: Progress
) -> dict[tuple[str, str], float]:
    """Measure the nodes in the default lab of another checkout."""
    # In this directory, the other Python would import this checkout's packages.
    command = "env", f"--chdir={checkout}", "--unset=PYTHONPATH", ".venv/bin/hafwctl", "lab"
    say(f"building the lab of {checkout}")
    try:
        run_command(*command, "up", "--wait", timeout_s=LAB_UP_BOUND_S)
        return _measure_nodes(Lab(), checkout / ".venv/bin/python", seconds, say)
    finally:
        run_command(*command, "down")


def _measure_nodes(
    lab: Lab, python: Path, seconds: float, say: Progress
) -> dict[tuple[str, str], float]:
    """Return the CPU time and the memory of all nodes of a lab, by name and unit."""
    with ExitStack() as stack:
        for node in lab.gateways:
            arguments = "--node", node, "--config", str(lab.config_file)
            command = [str(python), "-I", "-m", "hafw.node.boot_guard", *arguments]
            guard = stack.enter_context(lab.spawn(node, command))
            stack.callback(guard.terminate)
        wait_settled(lab, say)
        time.sleep(LAB_SETTLE_S)
        say(f"measuring all nodes for {seconds:g} s")
        nodes = [lab.all_pids(node) for node in lab.config.nodes]
        meter = UsageMeter(*(pid for pids in nodes for pid in pids))
        time.sleep(seconds)
        return {
            ("CPU", "ms/s"): meter.per_second() / 1e6,
            ("memory", "MB"): sum(pss_bytes(pid) for pids in nodes for pid in pids) / 1e6,
            ("lease", "ms"): lease_length(lab, _active_node(lab)).lease_ms,
        }


def total_wakeups(lab: Lab, seconds: float) -> float:
    """Return the wake-ups per second of all threads on all nodes."""
    pids = []
    for node in lab.config.nodes:
        pids += lab.all_pids(node)
    before = _wakeups_by_thread(pids)
    began = time.monotonic()
    time.sleep(seconds)
    wakeups = _wakeups_by_thread(pids) - before
    return wakeups.total() / (time.monotonic() - began)


def _wakeups_by_thread(pids: list[int]) -> Counter[int]:
    """Return how often each thread of these processes has slept."""
    counts: Counter[int] = Counter()
    for pid in pids:
        with suppress(OSError):  # The process or the thread has exited.
            for task in Path(f"/proc/{pid}/task").iterdir():
                thread = int(task.name)
                counts[thread] = wakeup_count(thread)
    return counts


def measure_rest(lab: Lab, seconds: float, say: Progress) -> RestReport:
    """Measure the idle daemons of a ready lab and their baselines. This power-cycles all nodes."""
    load = load_average()
    active = _active_node(lab)
    say(f"measuring the daemons of {len(lab.config.nodes)} nodes for {seconds:g} s")
    usage = _sample_daemons(lab, seconds)
    if _active_node(lab) != active:
        raise StateError("the group moved during the measurement, so the cluster was not idle")
    memory = _memory_figures(lab)
    say(f"measuring the baseline for {seconds:g} s")
    floors = _run_floors(lab, seconds)
    figures = []
    for node, daemons in usage.items():
        name = f"{node} (ACTIVE)" if node == active else node
        floor_ms = 0.0
        for daemon, (cpu_ms, wakeups) in daemons.items():
            cpu = f"CPU, {name}", daemon, cpu_ms, "ms/s"
            wakes = f"wake-ups, {name}", daemon, wakeups, "1/s"
            if (floor := floors.get((node, daemon))) is None:
                figures += [Figure(*cpu), Figure(*wakes)]
                continue
            floor_ms += (share := floor.cpu_ns / floor.wall_ns * 1e3)
            figures.append(ratio_figure(*cpu, share))
            figures.append(ratio_figure(*wakes, floor.wakes / floor.wall_ns * 1e9))
        total = sum(cpu_ms for cpu_ms, _ in daemons.values())
        figures.append(ratio_figure(f"CPU, {name}", "all", total, "ms/s", floor_ms, aim=AIM))
    # A Python with profile-guided optimization needs a fifth less CPU time.
    optimized = "--enable-optimizations" in str(sysconfig.get_config_var("CONFIG_ARGS"))
    python = f"Python {platform.python_version()}{'' if optimized else ' built without PGO'}"
    loads = (load, load_average())
    return RestReport(platform.release(), cpu_count(), python, loads, seconds, figures + memory)


def _memory_figures(lab: Lab) -> list[Figure]:
    """Return the memory that each node would need on a machine of its own."""
    figures = []
    for node in lab.config.nodes:
        pids = [pid for processes in daemon_pids(lab, node).values() for pid in processes]
        anonymous, files = node_memory_mib(pids)
        parts = {"anonymous": anonymous, "files": files, "total": anonymous + files}
        figures += [Figure(f"memory, {node}", part, mib, "MiB") for part, mib in parts.items()]
    return figures


def measure_segments(few: RestReport, lab: Lab, seconds: float, say: Progress) -> list[Figure]:
    """Measure idle hafw-leased in a lab with many segments, against its figures in `few`."""
    count = len(lab.config.nodes[lab.gateways[0]].segments)
    active = _active_node(lab)
    say(f"measuring the daemons with {count} segments for {seconds:g} s")
    usage = _sample_daemons(lab, seconds)
    before = {figure.name: figure.value for figure in few.figures if figure.system == "leased"}
    figures = []
    for node in lab.gateways:
        name = f"CPU, {node} (ACTIVE)" if node == active else f"CPU, {node}"
        if name not in before:
            raise StateError(f"cannot compare the labs: {active} is ACTIVE only in the second")
        label = f"{name}, {count} segments"
        (ms, _) = usage[node]["leased"]
        figures.append(ratio_figure(label, "leased", ms, "ms/s", before[name], aim="ratio 1.5"))
    return figures


def _active_node(lab: Lab) -> str:
    """Return the node that is ACTIVE for the first group. Raise StateError if there is none."""
    for node in lab.gateways:
        answer = LocalClient(lab.paths(node)).ask_leased()
        if not isinstance(answer, Unavailable) and answer.groups[0].active:
            return node
    raise StateError("no node is ACTIVE")


def _sample_daemons(lab: Lab, seconds: float) -> dict[str, dict[str, tuple[float, float]]]:
    """Sample all daemons, and return their CPU ms and wake-ups per second by node and daemon."""
    pids = {node: daemon_pids(lab, node) for node in lab.config.nodes}
    meters = [
        (node, daemon, UsageMeter(*processes), UsageMeter(*processes, read=wakeup_count))
        for node, daemons in pids.items()
        for daemon, processes in daemons.items()
    ]
    time.sleep(seconds)
    usage: dict[str, dict[str, tuple[float, float]]] = {node: {} for node in pids}
    for node, daemon, cpu, wakeups in meters:
        usage[node][daemon] = cpu.per_second() / 1e6, wakeups.per_second()
    return usage


def _run_floors(lab: Lab, seconds: float) -> dict[tuple[str, str], FloorResult]:
    """Power off all nodes, run the baseline loops together, and power the nodes on again.

    Return each loop's result by node and daemon."""
    nodes = list(lab.config.nodes)
    for node in nodes:
        lab.power_off(node)
    running: dict[tuple[str, str], subprocess.Popen[str]] = {}
    try:
        for node, daemon in [(n, "leased") for n in nodes] + [(n, "syncd") for n in lab.gateways]:
            argv = [
                *(sys.executable, "-m", "tests.bench.rest_floor", "--node", node),
                *("--config", str(lab.config_file), "--seconds", f"{seconds:g}"),
                *("--daemon", daemon),
            ]
            running[node, daemon] = lab.spawn(node, argv, stdout=subprocess.PIPE, text=True)
        results = {}
        for (node, daemon), process in running.items():
            text, _ = process.communicate(timeout=SETTLE_S + seconds + FLOOR_TIMEOUT_S)
            if process.returncode:
                raise StateError(f"the baseline loop of {node} exited with {process.returncode}")
            results[node, daemon] = msgspec.json.decode(text, type=FloorResult)
        return results
    except subprocess.TimeoutExpired:
        raise StateError("the baseline loop did not exit in time") from None
    finally:
        for process in running.values():
            process.kill()
            process.wait()
        for node in nodes:
            lab.start(node)


def render_rest(report: RestReport) -> str:
    """Format a bench-rest report as a table."""
    machine = describe_machine(report.kernel, report.cpus, report.load)
    title = f"idle for {report.seconds:g} s with {report.python} on {machine}"
    return render_figures(title, report.figures)


@click.command()
@option("--seconds", click.FloatRange(1, 600), 60.0, "Duration of each measurement.")
@option(
    "--segments",
    click.IntRange(2),
    50,
    "Segments of a second lab in which hafw-leased is measured again; 2 to skip it.",
)
@click.option(
    "--beside",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    metavar="CHECKOUT",
    help="Only compare all nodes with those of another checkout, after `make install` there.",
)
@JSON_OPTION
def main(seconds: float, segments: int, beside: Path | None, json_file: Path | None) -> None:
    """Measure the CPU time of each idle daemon, and of a minimal heartbeat loop.

    A daemon's figures include its privileged helper process. The benchmark uses the lab, and
    powers the nodes off while it measures the minimal loop. Run nothing else meanwhile.
    tests/bench/rest.py explains the figures.
    """
    if beside:
        run_benchmark(partial(compare_versions, beside, seconds), render_rest, json_file)
    else:
        run_benchmark(partial(run_rest_bench, seconds, segments), render_rest, json_file)
