"""What it costs to watch the ACTIVE gateway of a lab. Shell.

Flows are real packets through the policy, translated and replicated. They live for a second, and
the same tuples come again after two: so flows end at the rate at which they begin.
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
import tempfile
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

from hafw.accounting.terms import read_report
from hafw.errors import StateError
from hafw.human import epoch_counter
from hafw.lab.bench.figures import Figure, beside
from hafw.lab.bench.sync_network import run
from hafw.lab.bench.sync_spaces import wait_for
from hafw.lab.bench.tools import Loops, compile_loops, cpu_ns, write_flows
from hafw.lab.drills.report import table
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.machine import room_for
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.recipe import default_config_file
from hafw.messages import LeasedStatus
from hafw.node.local.client import LocalClient, Unavailable

NODE, PORT, COLLECTOR = "gw1", 7414, ("127.0.0.1", 4739)
CYCLE_S, ASKED_EACH_S, LOAD_RATE, BOUND_S = 2, 5.0, 40_000, 120.0
_Lease = dict[tuple[str, str], float]
_HAFWCTL = sys.executable, "-c", "from hafw.cli.main import main; main()"


def measure_watching(
    flows: int, rate: int, rounds: int, say: Callable[[str], None]
) -> list[Figure]:
    """Raises HafwError."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hafw-b-")))
        section = {"folder": str(folder), "files": 1000, "ipfix": [{"address": COLLECTOR[0]}]}
        source, file = default_config_file(), folder / "cluster.yaml"
        file.write_text(f"{source.read_text()}accounting: {json.dumps(section)}\n")
        file.with_name("policy.yaml").write_text(source.with_name("policy.yaml").read_text())
        lab = stack.enter_context(lab_for_drills(Lab(file), say))
        stack.enter_context(room_for(flows + 2 * CYCLE_S * rate + 1000))
        stack.enter_context(_socket(socket.SOCK_DGRAM)).bind(COLLECTOR)
        bench = _Bench(lab, folder, rate, rounds)
        say(f"accounting of {rate:,} flows a second, then conntrack -E")
        figures = [*bench.accounting()]
        say(f"{flows:,} flows into the table")
        bench.fill(flows)
        say("the endpoint, asked and not")
        figures += bench.endpoint(flows)
        say("the lease, with all watchers and with none")
        return [*figures, *bench.lease()]


def _socket(kind: int) -> socket.socket:
    return call_in(namespace_of(NODE), lambda: socket.socket(socket.AF_INET, kind))


def _scrape() -> tuple[bytes, float]:
    """The answer, if there is one, and how many ms it took."""
    with _socket(socket.SOCK_STREAM) as sock, suppress(OSError):
        sock.settimeout(10)
        begun = time.monotonic()
        sock.connect(("127.0.0.1", PORT))
        sock.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        answer = b"".join(iter(lambda: sock.recv(1 << 16), b""))
        if b" 200 " in answer[:16]:
            return answer, (time.monotonic() - begun) * 1000
    return b"", float("inf")


def _compared(what: str, ours: _Lease, floor: _Lease) -> Iterator[Figure]:
    for (name, unit), value in ours.items():
        yield beside(f"{what}: {name}", NODE, value, unit, floor[name, unit])


class _Bench:
    def __init__(self, lab: Lab, folder: Path, rate: int, rounds: int) -> None:
        self._lab, self._folder, self._rate, self._rounds = lab, folder, rate, rounds
        # The packets' way is on the lease loop's CPU, which hafw-acctd does not use.
        self._loops = Loops(compile_loops(folder), max(os.sched_getaffinity(0)))
        self._paths = lab.paths(NODE)
        self._make_active()
        wait_for("hafw-acctd", lambda: bool(read_report(self._paths).pid), BOUND_S)
        self._acctd = read_report(self._paths).pid
        self._written_at = 0.0
        self._made, self._epoch = 0, self._leased().groups[0].epoch
        run(*lab.nsenter("client"), "ping", "-c1", "-w20", "198.51.100.10")
        run(*lab.nsenter(NODE), "sysctl", "net.netfilter.nf_conntrack_udp_timeout=1")
        deaf = (
            "table ip deaf { chain c { type filter hook prerouting priority 0; policy drop; }; }"
        )
        run(*lab.nsenter("server"), "nft", deaf)

    @contextmanager
    def _running(self, *argv: str, **popen: Any) -> Iterator[subprocess.Popen[bytes]]:
        quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        with self._lab.spawn(NODE, argv, **quiet | popen) as process:
            try:
                yield process
            finally:
                process.kill()

    def _make_active(self) -> None:
        """Again before each part: an overloaded machine may have moved the group."""
        self._lab.wait_ready(BOUND_S)
        with self._running(*_HAFWCTL, "group", "move", "main", NODE, "--yes") as move:
            move.wait(BOUND_S)
        self._lab.wait_ready(BOUND_S)

    def _forwarded(self) -> int:
        names, values = run(*self._lab.nsenter(NODE), "head", "-2", "/proc/net/snmp").splitlines()
        return int(values.split()[names.split().index("ForwDatagrams")])

    def _traffic(self) -> float:
        """Flows a second, by the node's own count of packets."""
        begun, before = time.monotonic(), self._forwarded()
        for _ in range(self._rounds):
            self._loops.packets("hafw-client", self._rate, CYCLE_S * self._rate)
        self._made = self._forwarded() - before
        return self._made / (time.monotonic() - begun)

    def _end_all(self) -> None:
        """A dump reaps what has expired. One that shows nothing does so in a single system call,
        which on the lease loop's CPU outlasts a lease."""
        time.sleep(1.1)
        elsewhere = "taskset", "-c", str(min(os.sched_getaffinity(0)))
        run(*self._lab.nsenter(NODE), *elsewhere, "conntrack", "-L", "--mark", "1/1")

    @contextmanager
    def _acctd_stopped(self) -> Iterator[None]:
        os.kill(self._acctd, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._acctd, signal.SIGCONT)

    def _next_counters(self) -> dict[str, int]:
        since = time.monotonic() + 0.5
        wait_for("a report", lambda: read_report(self._paths).at > since, BOUND_S)
        return read_report(self._paths).counters

    def _balance(self, when: str) -> list[Figure]:
        """By the files, since the last one. A few that are left out may be others' entries."""
        was = None
        while (now := self._next_counters()) != was:
            was = now
        written = lost = parts = 0
        for file in self._folder.glob(f"{NODE}.flows.jsonl*"):
            self._written_at = max(self._written_at, file.stat().st_mtime)
            content = file.read_bytes()
            written += content.count(b'"protocol":"udp"')
            parts += content.count(b'"flows":0')
            lost += sum(map(int, re.findall(rb'"records":(\d+)', content)))
            os.truncate(file, 0)
        made = self._made
        return [
            beside(f"{when}: written, of made", "acctd", written, "flows", made),
            Figure(f"{when}: said to be left out", "acctd", lost, "flows"),
            Figure(f"{when}: neither", "acctd", made - written - lost, "flows", aim="0"),
            Figure(f"{when}: written without their end", "acctd", parts, "flows", aim="0"),
        ]

    def accounting(self) -> Iterator[Figure]:
        before = cpu_ns(self._acctd)
        alone = self._lease_under_traffic()
        yield beside("ends, beside those asked for", "lab", alone["flows", "/s"], "/s", self._rate)
        self._end_all()
        yield from (balance := self._balance("alone"))
        ours_us = (cpu_ns(self._acctd) - before) / 1000 / max(1, balance[0].value)
        self._make_active()
        argv = "conntrack", "-E", "-e", "DESTROY", "-b", str(128 << 20)
        with (
            (self._folder / "peer").open("w+b") as file,
            self._acctd_stopped(),
            self._running(*argv, stdout=file) as peer,
        ):
            stopped = self._lease_under_traffic()
            self._end_all()
            spent = cpu_ns(peer.pid)
            peer.kill()
            peer.wait()
            file.seek(0)
            its_us = spent / 1000 / max(1, sum(1 for _ in file))
        yield beside("CPU for JSON and IPFIX, beside conntrack -E", "acctd", ours_us, "us", its_us)
        resumed_at = time.time()
        yield from (balance := self._balance("stopped"))
        rate = balance[0].value / (self._written_at - resumed_at)
        yield Figure("stopped: its queue is then written at", "acctd", rate, "/s", aim="> 50,000")
        yield from _compared("stopped, beside alone", stopped, alone)

    def fill(self, flows: int) -> None:
        self._make_active()
        file = write_flows(self._folder / "flows", flows)
        self._loops.insert(namespace_of(NODE), file, rate=LOAD_RATE, batch=20)
        file.unlink()
        self._lab.wait_ready(BOUND_S)

    def endpoint(self, flows: int) -> Iterator[Figure]:
        wait_for("the endpoint", lambda: b"\nhafw_rules_age_seconds" in _scrape()[0], BOUND_S)
        pids = self._lab.pids(NODE) | {"acctd": self._acctd}
        spent: dict[bool, Counter[str]] = {False: Counter(), True: Counter()}
        times = []
        for asked in (False, True) * self._rounds:
            until = time.monotonic() + ASKED_EACH_S
            spent[asked].subtract({name: cpu_ns(pid) for name, pid in pids.items()})
            times += [_scrape()[1]] if asked else []
            time.sleep(max(0.0, until - time.monotonic()))
            spent[asked].update({name: cpu_ns(pid) for name, pid in pids.items()})
        for name, value in (("median", median(times)), ("max", max(times))):
            yield Figure(f"answer at {flows:,} flows, {name}", "hafwd", value, "ms", aim="< 50")
        percent = 100 / (self._rounds * ASKED_EACH_S * 1e9)
        for name in pids:
            ours, floor = (spent[asked][name] * percent for asked in (True, False))
            yield beside("CPU asked each 5 s, beside not asked", name, ours, "%", floor)
        more = (spent[True].total() - spent[False].total()) * percent
        yield Figure("CPU for being asked", "all", more, "%", aim="< 1")

    def lease(self) -> Iterator[Figure]:
        self._make_active()
        with self._watchers() as done:
            watched = self._lease_under_traffic()
        yield from (Figure(f"watched: {name}", "lab", count, "") for name, count in done.items())
        self._end_all()
        yield from self._balance("watched")
        file = self._lab.config_file
        file.write_text(re.sub(r"(?m)^accounting:.*\n(?: .*\n)*", "", file.read_text()))
        for node in self._lab.gateways:  # The next one reads the file, and adopts the others.
            os.kill(self._lab.pids(node)["hafwd"], signal.SIGKILL)
        wait_for("the end of hafw-acctd", lambda: not read_report(self._paths).pid, BOUND_S)
        self._make_active()
        yield Figure("the loop is real-time", "leased", int(self._leased().realtime), "", aim="1")
        yield from _compared("watched, beside not", watched, self._lease_under_traffic())
        more = epoch_counter(self._leased().groups[0].epoch) - epoch_counter(self._epoch)
        yield Figure("new epochs in the whole run", "leased", more, "", aim="0")

    def _leased(self) -> LeasedStatus:
        for _ in range(10):
            if not isinstance(status := LocalClient(self._paths).ask_leased(), Unavailable):
                return status
        raise StateError(f"hafw-leased of {NODE} does not answer")

    def _lease_under_traffic(self) -> _Lease:
        before, rate, after = self._leased(), self._traffic(), self._leased()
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
    def _watchers(self) -> Iterator[Counter[str]]:
        """All at once; counts what they got."""
        done: Counter[str] = Counter()
        over = Event()
        screen, terminal = pty.openpty()

        def again(name: str, work: Callable[[], int]) -> None:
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


def render_watching(figures: list[Figure]) -> str:
    def number(value: float | None) -> str:
        return "" if value is None else f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"

    rows = [
        (f.name, f.system, number(f.value), f.unit, number(f.floor), number(f.ratio), f.aim)
        for f in figures
    ]
    return (
        "\n".join(table(("figure", "of", "value", "unit", "beside", "ratio", "aim"), rows)) + "\n"
    )
