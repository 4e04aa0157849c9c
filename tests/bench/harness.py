"""What all benchmarks share: results and tables, rounds, process accounting and test setup."""

from __future__ import annotations

import os
import re
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.kernel.netns import entered, path_of
from hafw.lab.lab import Lab
from hafw.lab.machine import CONNTRACK_MAX
from hafw.lab.timeouts import run_with_idle_timeout, wait_until
from hafw.status.layout import table

COMMAND_TIMEOUT_S = 30.0

Progress = Callable[[str], None]
"""A callback that shows the user what a benchmark is doing."""


class Figure(msgspec.Struct, frozen=True):
    """One measured value of one system, optionally with the baseline to compare it with.

    `floor` is the baseline: the same value for a bare loop or for another system. `ratio` is
    value / floor; for rates it is hafw's over the other system's. `aim` is the design target as
    text, and missing it fails nothing. `note` names anything that distorts the value.
    """

    name: str
    system: str
    value: float
    unit: str
    floor: float | None = None
    ratio: float | None = None
    aim: str = ""
    note: str = ""


def ratio_figure(
    name: str, system: str, value: float, unit: str, floor: float, *, aim: str = "", note: str = ""
) -> Figure:
    """Return a figure that includes the baseline `floor` and the ratio of `value` to it."""
    return Figure(name, system, value, unit, floor, value / floor if floor else None, aim, note)


def join_notes(*notes: str) -> str:
    """Join the non-empty notes with commas."""
    return ", ".join(filter(None, notes))


def render_figures(
    title: str, figures: Iterable[Figure], *footer: str, baseline: str = "floor"
) -> str:
    """Format figures as a table between a title and footer lines, omitting empty columns."""
    head = ("figure", "system", "value", "unit", baseline, "ratio", "aim", "note")
    rows = [
        (
            *(f.name, f.system, _format_number(f.value), f.unit, _format_number(f.floor)),
            *("" if f.ratio is None else f"{f.ratio:.2f}", f.aim, f.note),
        )
        for f in figures
    ]
    used = [column for column in range(len(head)) if any(row[column] for row in rows)]
    lines = table([head[i] for i in used], [[row[i] for i in used] for row in rows])
    return "\n".join([title, *lines, *footer]) + "\n"


def _format_number(value: float | None) -> str:
    """Format a number with three significant digits, or as an integer from 100 on."""
    return "" if value is None else f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def to_json(report: object) -> bytes:
    """Encode a benchmark's report as indented JSON."""
    return msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n"


def parse_names(text: str, known: Sequence[str], what: str) -> tuple[str, ...]:
    """Split a comma-separated option into distinct names, of which there must be at least one.

    Raise RefusedError for a name that is not in `known`; the message calls it a `what`."""
    names = tuple(dict.fromkeys(filter(None, map(str.strip, text.split(",")))))
    choices = f"choose from {', '.join(known)}"
    if unknown := [name for name in names if name not in known]:
        raise RefusedError(f"unknown {what} {', '.join(unknown)}; {choices}")
    if not names:
        raise RefusedError(f"{text!r} names no {what}; {choices}")
    return names


def cpu_count() -> int:
    """Return the number of CPUs in this machine, or 1 if it is unknown."""
    return os.cpu_count() or 1


def load_average() -> float:
    """Return the one-minute load average. CPU times are higher on a busy machine."""
    return os.getloadavg()[0]


def utc_timestamp() -> str:
    """Return the current UTC time in ISO 8601 format."""
    return datetime.now(UTC).isoformat(timespec="seconds")


def describe_machine(kernel: str, cpus: int, load: tuple[float, float]) -> str:
    """Describe the kernel, the CPUs and the load before and after a run, for a table's title."""
    return f"Linux {kernel}, {cpus} CPUs, load {load[0]:.2f} before and {load[1]:.2f} after"


def each_round(rounds: int, say: Progress) -> Iterator[int]:
    """Yield the round numbers from 0, and report the start of each round as progress."""
    for number in range(rounds):
        say(f"round {number + 1} of {rounds}")
        yield number


def cpu_ns(pid: int) -> int:
    """Return the user and system CPU time of a process, including its finished threads.

    Raise StateError if the process has exited."""
    try:
        # clock_getcpuclockid(3): CPUCLOCK_SCHED of the whole thread group.
        return time.clock_gettime_ns(~pid << 3 | 2)
    except OSError:
        raise StateError(f"process {pid} has exited") from None


def pss_bytes(pid: int) -> int:
    """Return the proportional set size of a process: its memory, with shared pages pro rata."""
    return _read_proc_field(pid, "smaps_rollup", "Pss") << 10


def wakeup_count(pid: int) -> int:
    """Return how often a process's main thread has slept: its voluntary context switches."""
    return _read_proc_field(pid, "status", "voluntary_ctxt_switches")


def _read_proc_field(pid: int, file: str, field: str) -> int:
    """Return the number after "field:" in /proc/PID/FILE. Raise StateError if it is absent."""
    found = re.search(rf"(?m)^{field}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text())
    if found is None:
        raise StateError(f"/proc/{pid}/{file} has no {field}")
    return int(found[1])


class UsageMeter:
    """A measurement, started on creation, of how much some processes use of a resource.

    `read` returns the resource's counter for one pid. The default is CPU time in ns."""

    def __init__(self, *pids: int, read: Callable[[int], int] = cpu_ns) -> None:
        self._pids = pids
        self._read = read
        self._initial = sum(map(read, pids))
        self._started = time.monotonic()

    def elapsed_s(self) -> float:
        """Return the seconds since the meter was created."""
        return time.monotonic() - self._started

    def used(self) -> int:
        """Return how much the processes together have used since the meter was created."""
        return sum(map(self._read, self._pids)) - self._initial

    def per_second(self) -> float:
        """Return the average use per second since the meter was created."""
        return self.used() / self.elapsed_s()


def daemon_pids(lab: Lab, node: str) -> dict[str, list[int]]:
    """Return the pids of each daemon on a lab node: the daemon and its root helper (ADR 0030)."""
    found = {daemon: [pid] for daemon, pid in lab.pids(node).items()}
    for pid in lab.all_pids(node):
        with suppress(OSError):  # The process has exited.
            name = Path(f"/proc/{pid}/comm").read_text().strip()
            if name.endswith("-helper"):
                found.get(name.removesuffix("-helper"), []).append(pid)
    return found


def wait_for(
    what: str | Callable[[], str],
    claim: Callable[[], bool],
    timeout_s: float,
    *,
    poll_s: float = 0.01,
) -> float:
    """Poll until `claim` returns True, and return the seconds waited.

    On timeout, raise StateError with `what`, which describes the awaited condition."""
    started = time.monotonic()
    if not wait_until(timeout_s, claim, poll_s=poll_s):
        text = what() if callable(what) else what
        raise StateError(f"timed out after {timeout_s:g} s waiting for {text}")
    return time.monotonic() - started


def run_command(*argv: str, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run a command and return its stdout. Raise StateError with its stderr if it fails."""
    done = run_with_idle_timeout(argv, timeout_s, stdin=stdin)
    if done.returncode != 0:
        raise StateError(f"{' '.join(argv)}: {done.stderr.strip()}")
    return done.stdout


def nsenter(namespace: str, cpu: int | None = None) -> list[str]:
    """Return the command prefix that runs a program in a network namespace, pinned to `cpu`."""
    pin = [] if cpu is None else ["taskset", "-c", str(cpu)]
    return ["nsenter", f"--net={path_of(namespace)}", *pin]


def run_in(space: str, *argv: str, stdin: str = "") -> str:
    """Run a command in the network namespace `space` and return its stdout, like `run_command`."""
    return run_command(*nsenter(space), *argv, stdin=stdin)


def load_nft(namespace: str, ruleset: str) -> None:
    """Load nft rules, given as text, into a network namespace."""
    run_in(namespace, "nft", "-f", "-", stdin=ruleset)


def run_ip(namespace: str, *commands: str) -> None:
    """Run ip(8) commands as one batch in a network namespace."""
    run_command("ip", "-n", namespace, "-batch", "-", stdin="\n".join(commands) + "\n")


def add_namespaces(names: Sequence[str]) -> None:
    """Create named network namespaces with their loopback interfaces up."""
    for name in names:
        run_command("ip", "netns", "add", name)
        run_ip(name, "link set lo up")


def delete_namespaces(names: Sequence[str]) -> None:
    """Delete named network namespaces, ignoring those that do not exist."""
    for name in names:
        with suppress(StateError):
            run_command("ip", "netns", "del", name)


def socket_in(
    namespace: str, kind: int = socket.SOCK_STREAM, family: int = socket.AF_INET
) -> socket.socket:
    """Create a socket in a network namespace; TCP over IPv4 by default."""
    with entered(namespace):
        return socket.socket(family, kind)


@contextmanager
def repeating(step: Callable[[], object]) -> Iterator[None]:
    """Call `step` over and over in a thread for the duration of the block.

    `step` must block only briefly. A socket timeout in it is ignored."""
    stopping = threading.Event()

    def repeat() -> None:
        while not stopping.is_set():
            with suppress(TimeoutError):
                step()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join(5)


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a temporary directory, and delete it afterwards."""
    with tempfile.TemporaryDirectory(prefix="hafw-b-") as name:
        yield Path(name)


def lab_from_files(files: Mapping[Path, str]) -> Lab:
    """Write configuration files, of which the first is cluster.yaml, and return a lab for them."""
    for file, text in files.items():
        file.write_text(text)
    return Lab(next(iter(files)))


def compile_program(folder: Path, name: str) -> Path:
    """Compile this package's NAME.c into a directory and return the program.

    Raise StateError if there is no compiler."""
    source = Path(__file__).with_name(f"{name}.c")
    program = folder / name
    try:
        run_command("gcc", "-O2", "-Wall", "-o", str(program), str(source))
    except FileNotFoundError:
        raise StateError("this benchmark needs a C compiler: apt install gcc libc6-dev") from None
    return program


@contextmanager
def conntrack_capacity(entries: int) -> Iterator[None]:
    """Raise nf_conntrack_max to at least `entries` while the block runs.

    The old value is restored unless somebody else has changed it meanwhile.
    """
    try:
        before = int(CONNTRACK_MAX.read_text())
        if before < entries:
            CONNTRACK_MAX.write_text(str(entries))
        try:
            yield
        finally:
            if before < entries and int(CONNTRACK_MAX.read_text()) == entries:
                CONNTRACK_MAX.write_text(str(before))
    except OSError as error:
        raise KernelError(error.errno or 0, "sysctl", "nf_conntrack_max") from None


def run_hafwctl(words: Sequence[str], bound_s: float) -> None:
    """Run a command of hafwctl. Raises StateError if it fails or times out."""
    done = run_with_idle_timeout([str(Path(sys.executable).with_name("hafwctl")), *words], bound_s)
    if done.returncode:
        raise StateError(f"hafwctl {' '.join(words[:2])}: {done.stderr.strip()}")
