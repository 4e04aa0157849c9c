"""bench-watching: the cost of metrics, accounting and the live commands on the ACTIVE gateway.

The flows are real packets that pass the policy and are translated and replicated. Each flow lives
for a second and its tuple is reused after two, so flows end at the rate at which they begin.
"""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import accumulate, zip_longest
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any

import click
import msgspec

from hafw.base.errors import StateError
from hafw.base.human import epoch_counter
from hafw.base.ipc.messages import LeasedStatus
from hafw.cli.progress import JSON_OPTION
from hafw.features.accounting.contract import AcctdReport
from hafw.lab.config_files import default_config_file
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_of
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.bench.ctbench import Ctbench, compile_ctbench, write_flows
from tests.bench.harness import (
    Figure,
    Progress,
    UsageMeter,
    conntrack_capacity,
    cpu_ns,
    ratio_figure,
    render_figures,
    run_command,
    scratch_directory,
    socket_in,
    wait_for,
)
from tests.bench.options import option, rounds_option, run_benchmark
from tests.bench.systems import NO_POSTPONING

NODE = "gw1"
PORT = 7414
COLLECTOR = ("127.0.0.1", 4739)
CYCLE_S = 2
ASKED_EACH_S = 5.0
LOAD_RATE = 40_000
BOUND_S = 120.0
_LeaseStats = dict[tuple[str, str], float]
_HAFWCTL = sys.executable, "-c", "from hafw.cli.main import main; main()"


class MonitoringReport(msgspec.Struct):
    """The JSON document of bench-watching."""

    figures: list[Figure]
    version: int = 1


def measure_monitoring(flows: int, rate: int, rounds: int, say: Progress) -> list[Figure]:
    """Measure the cost of accounting, of metrics scrapes and of all monitoring on the lease loop,
    in a new lab.
    """
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        section = {"folder": str(directory), "files": 1000, "ipfix": [{"address": COLLECTOR[0]}]}
        source = default_config_file()
        file = directory / "cluster.yaml"
        file.write_text(f"{source.read_text()}{NO_POSTPONING}accounting: {json.dumps(section)}\n")
        file.with_name("policy.yaml").write_text(source.with_name("policy.yaml").read_text())
        lab = stack.enter_context(lab_for_drills(Lab(file), say))
        stack.enter_context(conntrack_capacity(flows + 2 * CYCLE_S * rate + 1000))
        stack.enter_context(socket_in(namespace_of(NODE), socket.SOCK_DGRAM)).bind(COLLECTOR)
        bench = _MonitoringBench(lab, directory, rate, rounds)
        say(f"accounting of {rate:,} flows per second, then conntrack -E")
        figures = [*bench.measure_accounting()]
        say(f"inserting {flows:,} flows")
        bench.fill(flows)
        say("the metrics endpoint, with and without scrapes")
        figures += bench.measure_endpoint(flows)
        say("the lease loop, with and without monitoring")
        return [*figures, *bench.measure_lease_loop()]


def _scrape() -> tuple[bytes, float]:
    """Fetch /metrics from the gateway, and return the response and the ms it took, or (b"", inf)
    on failure.
    """
    with socket_in(namespace_of(NODE), socket.SOCK_STREAM) as sock, suppress(OSError):
        sock.settimeout(10)
        begun = time.monotonic()
        sock.connect(("127.0.0.1", PORT))
        sock.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        answer = b"".join(iter(lambda: sock.recv(1 << 16), b""))
        if b" 200 " in answer[:16]:
            return answer, (time.monotonic() - begun) * 1000
    return b"", float("inf")


def _webd_pid(hafwd: int) -> int:
    """Return the pid of the hafw-webd that a hafwd has started. Raises StateError."""
    for pid in Path(f"/proc/{hafwd}/task/{hafwd}/children").read_text().split():
        with suppress(OSError):
            if b"hafw.node.web.server" in Path(f"/proc/{pid}/cmdline").read_bytes():
                return int(pid)
    raise StateError("hafw-webd does not run")


def _compared(what: str, ours: _LeaseStats, floor: _LeaseStats) -> Iterator[Figure]:
    """Yield a figure for each lease loop statistic, with the same statistic of `floor` as its
    baseline.
    """
    for (name, unit), value in ours.items():
        yield ratio_figure(f"{what}: {name}", NODE, value, unit, floor[name, unit])


class _MonitoringBench:
    """The measurements of bench-watching on a running lab whose gw1 is made ACTIVE."""

    def __init__(self, lab: Lab, directory: Path, rate: int, rounds: int) -> None:
        self._lab = lab
        self._directory = directory
        self._rate = rate
        self._rounds = rounds
        # Packets are processed on the lease loop's CPU, which hafw-acctd does not use.
        self._loops = Ctbench(compile_ctbench(directory), max(os.sched_getaffinity(0)))
        self._paths = lab.paths(NODE)
        self._make_active()
        wait_for("hafw-acctd", lambda: bool(AcctdReport.read(self._paths).pid), BOUND_S)
        self._acctd = AcctdReport.read(self._paths).pid
        self._written_at = 0.0
        self._flows_sent = 0
        self._epoch = self._leased().groups[0].epoch
        run_command(*lab.nsenter("client"), "ping", "-c1", "-w20", "198.51.100.10")
        run_command(*lab.nsenter(NODE), "sysctl", "net.netfilter.nf_conntrack_udp_timeout=1")
        drop_all = (
            "table ip deaf { chain c { type filter hook prerouting priority 0; policy drop; }; }"
        )
        run_command(*lab.nsenter("server"), "nft", drop_all)

    @contextmanager
    def _running(self, *argv: str, **popen: Any) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command on the gateway for the duration of the block, and kill it afterwards."""
        quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        with self._lab.spawn(NODE, argv, **quiet | popen) as process:
            try:
                yield process
            finally:
                process.kill()

    def _make_active(self) -> None:
        """Move the group to the measured gateway. An overloaded machine may have moved it away."""
        self._lab.wait_ready(BOUND_S)
        with self._running(*_HAFWCTL, "group", "move", "main", NODE, "--yes") as move:
            move.wait(BOUND_S)
        self._lab.wait_ready(BOUND_S)

    def _forwarded(self) -> int:
        """Return the number of IPv4 packets that the gateway has forwarded."""
        names, values = run_command(
            *self._lab.nsenter(NODE), "head", "-2", "/proc/net/snmp"
        ).splitlines()
        return int(values.split()[names.split().index("ForwDatagrams")])

    def _traffic(self) -> float:
        """Send one packet per flow for all rounds, and return the flows per second that the
        gateway forwarded.
        """
        begun = time.monotonic()
        before = self._forwarded()
        for _ in range(self._rounds):
            self._loops.packets("hafw-client", self._rate, CYCLE_S * self._rate)
        self._flows_sent = self._forwarded() - before
        return self._flows_sent / (time.monotonic() - begun)

    def _expire_flows(self) -> None:
        """Let all flows expire, and dump the conntrack table so that the kernel reaps them.

        The dump runs on another CPU than the lease loop. It matches nothing, so it is a single
        system call that can outlast a lease.
        """
        time.sleep(1.1)
        elsewhere = "taskset", "-c", str(min(os.sched_getaffinity(0)))
        run_command(*self._lab.nsenter(NODE), *elsewhere, "conntrack", "-L", "--mark", "1/1")

    @contextmanager
    def _acctd_stopped(self) -> Iterator[None]:
        """Suspend hafw-acctd with SIGSTOP for the duration of the block."""
        os.kill(self._acctd, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._acctd, signal.SIGCONT)

    def _next_counters(self) -> dict[str, int]:
        """Wait for a new report from hafw-acctd, and return its counters."""
        since = time.monotonic() + 0.5
        wait_for("a report", lambda: AcctdReport.read(self._paths).at > since, BOUND_S)
        return AcctdReport.read(self._paths).counters

    def _check_records(self, when: str) -> list[Figure]:
        """Compare the flows in the accounting files with the flows sent, and truncate the files.

        A few of the records that are reported as dropped may belong to unrelated flows.
        """
        was = None
        while (now := self._next_counters()) != was:
            was = now
        written = lost = unfinished = 0
        for file in self._directory.glob(f"{NODE}.flows.jsonl*"):
            self._written_at = max(self._written_at, file.stat().st_mtime)
            content = file.read_bytes()
            written += content.count(b'"protocol":"udp"')
            unfinished += content.count(b'"flows":0')
            lost += sum(map(int, re.findall(rb'"records":(\d+)', content)))
            os.truncate(file, 0)
        created = self._flows_sent
        return [
            ratio_figure(f"{when}: written, of made", "acctd", written, "flows", created),
            Figure(f"{when}: said to be left out", "acctd", lost, "flows"),
            Figure(f"{when}: neither", "acctd", created - written - lost, "flows", aim="0"),
            Figure(f"{when}: written without their end", "acctd", unfinished, "flows", aim="0"),
        ]

    def measure_accounting(self) -> Iterator[Figure]:
        """Measure hafw-acctd's completeness and CPU time per flow against `conntrack -E`, and its
        recovery from a pause.
        """
        cpu = UsageMeter(self._acctd)
        alone = self._lease_under_traffic()
        yield ratio_figure(
            "ends, beside those asked for", "lab", alone["flows", "/s"], "/s", self._rate
        )
        self._expire_flows()
        yield from (balance := self._check_records("alone"))
        ours_us = cpu.used() / 1000 / max(1, balance[0].value)
        self._make_active()
        argv = "conntrack", "-E", "-e", "DESTROY", "-b", str(128 << 20)
        with (
            (self._directory / "peer").open("w+b") as file,
            self._acctd_stopped(),
            self._running(*argv, stdout=file) as peer,
        ):
            stopped = self._lease_under_traffic()
            self._expire_flows()
            spent = cpu_ns(peer.pid)
            peer.kill()
            peer.wait()
            file.seek(0)
            its_us = spent / 1000 / max(1, sum(1 for _ in file))
        yield ratio_figure(
            "CPU for JSON and IPFIX, beside conntrack -E", "acctd", ours_us, "us", its_us
        )
        resumed_at = time.time()
        yield from (balance := self._check_records("stopped"))
        rate = balance[0].value / (self._written_at - resumed_at)
        yield Figure("stopped: its queue is then written at", "acctd", rate, "/s", aim="> 50,000")
        yield from _compared("stopped, beside alone", stopped, alone)

    def fill(self, flows: int) -> None:
        """Insert `flows` conntrack entries on the gateway, and wait until the lab is synced."""
        self._make_active()
        file = write_flows(self._directory / "flows", flows)
        self._loops.insert(namespace_of(NODE), file, rate=LOAD_RATE, batch=20)
        file.unlink()
        self._lab.wait_ready(BOUND_S)

    def measure_endpoint(self, flows: int) -> Iterator[Figure]:
        """Measure the response time of the metrics endpoint, and the daemons' CPU use with and
        without scrapes.
        """
        wait_for("the endpoint", lambda: b"\nhafw_rules_age_seconds" in _scrape()[0], BOUND_S)
        pids = self._lab.pids(NODE) | {"acctd": self._acctd}
        pids["webd"] = _webd_pid(pids["hafwd"])
        spent: dict[bool, Counter[str]] = {False: Counter(), True: Counter()}
        times = []
        for scraped in (False, True) * self._rounds:
            until = time.monotonic() + ASKED_EACH_S
            meters = {name: UsageMeter(pid) for name, pid in pids.items()}
            times += [_scrape()[1]] if scraped else []
            time.sleep(max(0.0, until - time.monotonic()))
            spent[scraped].update({name: meter.used() for name, meter in meters.items()})
        for name, value in (("median", median(times)), ("max", max(times))):
            yield Figure(f"answer at {flows:,} flows, {name}", "hafwd", value, "ms", aim="< 50")
        percent = 100 / (self._rounds * ASKED_EACH_S * 1e9)
        for name in pids:
            ours, floor = (spent[scraped][name] * percent for scraped in (True, False))
            yield ratio_figure("CPU asked each 5 s, beside not asked", name, ours, "%", floor)
        more = (spent[True].total() - spent[False].total()) * percent
        yield Figure("CPU for being asked", "all", more, "%", aim="< 1")

    def measure_lease_loop(self) -> Iterator[Figure]:
        """Measure the lease loop's delay under traffic, with all monitoring running and with
        none.
        """
        self._make_active()
        with self._all_monitors() as done:
            watched = self._lease_under_traffic()
        yield from (Figure(f"watched: {name}", "lab", count, "") for name, count in done.items())
        self._expire_flows()
        yield from self._check_records("watched")
        file = self._lab.config_file
        file.write_text(re.sub(r"(?m)^accounting:.*\n(?: .*\n)*", "", file.read_text()))
        # The restarted hafwd reads the file and adopts the daemons.
        for node in self._lab.gateways:
            os.kill(self._lab.pids(node)["hafwd"], signal.SIGKILL)
        wait_for("hafw-acctd to exit", lambda: not AcctdReport.read(self._paths).pid, BOUND_S)
        self._make_active()
        yield Figure("the loop is real-time", "leased", int(self._leased().realtime), "", aim="1")
        yield from _compared("watched, beside not", watched, self._lease_under_traffic())
        more = epoch_counter(self._leased().groups[0].epoch) - epoch_counter(self._epoch)
        yield Figure("new epochs in the whole run", "leased", more, "", aim="0")

    def _leased(self) -> LeasedStatus:
        """Return the status of the gateway's hafw-leased. Raise StateError after ten failed
        attempts.
        """
        for _ in range(10):
            if not isinstance(status := LocalClient(self._paths).ask_leased(), Unavailable):
                return status
        raise StateError(f"hafw-leased of {NODE} does not answer")

    def _lease_under_traffic(self) -> _LeaseStats:
        """Send traffic, and return the lease loop's delay percentiles, any epoch change and the
        flow rate.
        """
        before = self._leased()
        rate = self._traffic()
        after = self._leased()
        pairs = zip_longest(after.loop_delay.buckets, before.loop_delay.buckets, fillvalue=0)
        sums = list(accumulate(now - then for now, then in pairs))
        return {
            (f"loop delay, {name}, at most", "us"): 2 ** sum(s < share * sums[-1] for s in sums)
            for name, share in (("median", 0.5), ("p99", 0.99), ("max", 1))
        } | {
            ("epoch changed", ""): int(after.groups[0].epoch != before.groups[0].epoch),
            ("flows", "/s"): rate,
        }

    @contextmanager
    def _all_monitors(self) -> Iterator[Counter[str]]:
        """Run top, watch, doctor and four metrics scrapers at once, and yield counters of their
        activity.
        """
        done: Counter[str] = Counter()
        over = Event()
        screen, terminal = pty.openpty()

        def again(name: str, work: Callable[[], int]) -> None:
            """Repeat `work` until the block ends, and add its results to the counter `name`."""
            with suppress(OSError):  # The terminal is closed.
                while not over.is_set():
                    count = work()
                    done[name] += count

        def doctor() -> int:
            with self._running(*_HAFWCTL, "doctor") as process:
                return int(process.wait(BOUND_S) in (0, 1))

        with ThreadPoolExecutor(6) as pool, ExitStack() as stack:
            for fd in (screen, terminal):
                stack.callback(os.close, fd)
            stack.callback(over.set)
            shown = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
            env = os.environ | {"TERM": "xterm", "COLUMNS": "80", "LINES": "24"}
            top = stack.enter_context(self._running(*_HAFWCTL, "top", env=env, **shown))
            watch = stack.enter_context(self._running(*_HAFWCTL, "watch"))
            pool.submit(again, "bytes that top drew", lambda: len(os.read(screen, 1 << 16)))
            wait_for("top", lambda: bool(done), BOUND_S)
            pool.submit(again, "runs of doctor", doctor)
            for _ in range(4):
                pool.submit(again, "answers of the endpoint", lambda: int(bool(_scrape()[0])))
            yield done
            done["top and watch still running"] = [top.poll(), watch.poll()].count(None)


def render_monitoring(figures: list[Figure]) -> str:
    """Format the figures of bench-watching as a table."""
    return render_figures("the cost of monitoring", figures, baseline="baseline")


@click.command()
@option(
    "--flows", click.IntRange(1, 2_000_000), 1_000_000, "Flows in the table during the scrapes."
)
@option("--rate", click.IntRange(100, 200_000), 50_000, "Flows that begin and end per second.")
@rounds_option(6, 100, "Number of rounds; each adds about 20 s.")
@JSON_OPTION
def main(flows: int, rate: int, rounds: int, json_file: Path | None) -> None:
    """Measure the cost of metrics, accounting, and live views such as `hafwctl top`.

    Also measures their effect on the lease loop. Builds its own lab. Run nothing else meanwhile.
    """
    run_benchmark(
        lambda say: MonitoringReport(measure_monitoring(flows, rate, rounds, say)),
        lambda report: render_monitoring(report.figures),
        json_file,
    )
