"""Synthetic conntrack entries for the benchmarks, and the C program (ctbench.c) that inserts them
and receives their events.
"""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from hafw.base.errors import StateError
from hafw.base.flow import (
    AF_INET,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    FlowEntry,
    FlowKey,
    SctpState,
    TcpState,
    Tuple,
    hafw_mark,
)
from hafw.lab.namespaces import call_in
from sync.conntrack.requests import build_create
from tests.bench.ct_compare import raw_tuples
from tests.bench.harness import compile_program, nsenter, run_command, run_in
from tests.bench.sync_testbed import GROUP

FLOW_TIMEOUT_S = 7200
EXIT_TIMEOUT_S = 60.0
COUNT_POLL_S = 0.01
STABLE_S = 3.0
_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
_RECORD_BYTES = 104
_SERVER = ip_address("198.51.100.10").packed
_VIP = ip_address("198.51.100.254").packed
_PORTS = 50_000


class CtbenchResult(NamedTuple):
    """The counters and times that one ctbench run prints when it exits."""

    done: int
    failed: int
    cpu_ns: int
    wall_ns: int = 0
    errno: int = 0
    late_ns: int = 0


class EventTimestamp(NamedTuple):
    """The creation time of a conntrack entry, by the kernel's timestamp and by the listener's
    clock.
    """

    kernel_ns: int
    seen_ns: int


def compile_ctbench(folder: Path) -> Path:
    """Compile ctbench.c into a directory and return the program. Raise StateError without gcc."""
    return compile_program(folder, "ctbench")


class Ctbench:
    """A wrapper that runs the ctbench program in network namespaces, optionally pinned to a
    CPU.
    """

    def __init__(self, program: Path, cpu: int | None = None) -> None:
        self._program = str(program)
        self._cpu = cpu

    def _argv(self, namespace: str, *arguments: str) -> list[str]:
        """Return the command line that runs ctbench in a namespace."""
        return [*nsenter(namespace, self._cpu), self._program, *arguments]

    def _run(self, namespace: str, *arguments: object) -> CtbenchResult:
        """Run ctbench in a namespace until it exits, and return its result."""
        return _parse_result(
            run_command(*self._argv(namespace, *map(str, arguments)), timeout_s=3600)
        )

    def insert(
        self, space: str, flows: Path, *, rate: float = 0, batch: int = 64, listens: bool = False
    ) -> CtbenchResult:
        """Send a file of ctnetlink create requests, `rate` per second (0: unlimited).

        `listens` keeps an event socket open meanwhile, as hafw-syncd does. Raise StateError if the
        kernel rejects a request.
        """
        outcome = self._run(space, "insert", flows, rate, batch, int(listens))
        if outcome.failed:
            raise StateError(
                f"{outcome.failed} of {outcome.done} insertions failed: errno {outcome.errno}"
            )
        return outcome

    def packets(self, space: str, rate: float, count: int) -> CtbenchResult:
        """Send one UDP packet for each of `count` new flows, `rate` per second."""
        return self._run(space, "packets", rate, count)

    @contextmanager
    def running(self, space: str, *words: str) -> Iterator[Callable[[], CtbenchResult]]:
        """Start ctbench as an event listener, and yield a function that stops it and returns its
        result.
        """
        process = subprocess.Popen(
            self._argv(space, *words), stdout=subprocess.PIPE, text=True, bufsize=1
        )
        assert process.stdout is not None
        ended: list[CtbenchResult] = []

        def end() -> CtbenchResult:
            deadline = time.monotonic() + EXIT_TIMEOUT_S
            while process.poll() is None:
                # Repeat the signal, because one that arrives just before poll() does not wake it.
                process.send_signal(signal.SIGTERM)
                if time.monotonic() > deadline:
                    raise StateError(f"ctbench {words[0]} did not exit")
                time.sleep(0.02)
            assert process.stdout is not None
            ended.append(_parse_result(process.stdout.read()))
            return ended[0]

        try:
            if process.stdout.readline() != "ready\n":
                raise StateError(f"{' '.join(words)} did not start")
            yield end
        finally:
            if not ended:
                process.kill()
                process.wait(EXIT_TIMEOUT_S)
            process.stdout.close()


def _parse_result(text: str) -> CtbenchResult:
    """Parse the line of JSON that ctbench prints when it exits."""
    fields = json.loads(text)
    return CtbenchResult(
        **{name: fields[name] for name in CtbenchResult._fields if name in fields}
    )


def bench_flow(number: int, *, group: int = GROUP, owner: int = 1) -> FlowEntry:
    """Return synthetic flow `number`: established IPv4 TCP with SNAT to the VIP, like most flows
    of a firewall.
    """
    client, port, service = _varying_fields(number)
    sport = int.from_bytes(port, "big")
    dport = int.from_bytes(service, "big")
    orig = Tuple(AF_INET, IPPROTO_TCP, client, _SERVER, sport, dport)
    reply = Tuple(AF_INET, IPPROTO_TCP, _SERVER, _VIP, dport, sport)
    tcp = TcpState(3, 0x23, 0x23, 7, 7)
    return FlowEntry(
        FlowKey(0, orig), reply, 0x0E, FLOW_TIMEOUT_S, hafw_mark(group, owner, owner), tcp
    )


def write_flows(
    path: Path, count: int, *, owner: int = 1, replica: bool = False, kind: str = ""
) -> Path:
    """Write the requests of `flow_requests` to a file for `Ctbench.insert`, and return the
    path.
    """
    with path.open("wb") as file:
        file.writelines(flow_requests(count, owner=owner, replica=replica, kind=kind))
    return path


def flow_requests(
    count: int, *, owner: int = 1, replica: bool = False, kind: str = ""
) -> Iterator[bytes]:
    """Yield the ctnetlink requests that create the first `count` synthetic flows.

    The entries look as if packets had created them, or as hafw-syncd writes them if `replica` is
    set. `kind` is a key of FLOW_KINDS. For speed, one message is built and only the client address
    and the ports are patched for each flow.
    """
    plain = bench_flow(0, owner=owner)
    flow = FLOW_KINDS[kind](plain) if kind else plain
    first, marked = (
        build_create(variant, pristine=replica, with_master=True)
        for variant in (flow, _with_placeholders(flow))
    )
    places = [_offsets_of(marked, value) for value in _PLACEHOLDERS]
    assert all(places), "a placeholder is missing"
    message = bytearray(first)
    for number in range(count):
        for where, value in zip(places, _varying_fields(number), strict=True):
            for start in where:
                message[start : start + len(value)] = value
        yield bytes(message) if number else build_create(plain, pristine=replica)


def _as_sctp(entry: FlowEntry) -> FlowEntry:
    """Return a copy of a TCP entry as an established SCTP association."""
    orig, reply = (
        replace(flow_tuple, proto=IPPROTO_SCTP) for flow_tuple in (entry.key.orig, entry.reply)
    )
    return replace(entry, key=FlowKey(0, orig), reply=reply, tcp=None, sctp=SctpState(4, 1, 2))


FLOW_KINDS: dict[str, Callable[[FlowEntry], FlowEntry]] = {
    "SCTP": _as_sctp,
    "children": lambda entry: replace(entry, master=entry.key.orig),
    "labels": lambda entry: replace(entry, labels=b"\1" + bytes(15)),
}
"""Variants of the synthetic flow. The first flow always stays plain."""


_PLACEHOLDERS = (b"\xfa\xfb\xfc\xfd", b"\xf5\xf6", b"\xf7\xf8")


def _varying_fields(number: int) -> tuple[bytes, bytes, bytes]:
    """Return the client address, client port and server port of flow `number`, as bytes."""
    high, low = divmod(number, _PORTS)
    client = bytes((10, high >> 8 & 0xFF, high & 0xFF, 10 + number % 200))
    return client, (10_000 + low).to_bytes(2, "big"), (1000 + high).to_bytes(2, "big")


def _with_placeholders(entry: FlowEntry) -> FlowEntry:
    """Return the entry with placeholder bytes in the fields that differ between flows."""
    client, port, service = _PLACEHOLDERS
    sport = int.from_bytes(port, "big")
    dport = int.from_bytes(service, "big")
    orig = replace(entry.key.orig, src=client, sport=sport, dport=dport)
    reply = replace(entry.reply, sport=dport, dport=sport)
    return replace(entry, key=FlowKey(0, orig), reply=reply)


def _offsets_of(message: bytes, value: bytes) -> list[int]:
    """Return every offset at which `value` occurs in `message`."""
    found = []
    offset = message.find(value)
    while offset >= 0:
        found.append(offset)
        offset = message.find(value, offset + 1)
    return found


def conntrack_count(space: str) -> int:
    """Return the number of conntrack entries in a network namespace."""
    return call_in(space, lambda: int(_COUNT.read_text()))


def flush_conntrack(*spaces: str) -> None:
    """Flush the conntrack tables of these network namespaces."""
    for space in spaces:
        run_in(space, "conntrack", "-F")


def wait_for_count(
    space: str, wanted: int, bound_s: float, *, patience_s: float = STABLE_S
) -> tuple[bool, float]:
    """Wait until a namespace has `wanted` conntrack entries, or its count has not changed for
    `patience_s`.

    Return whether the count was reached, and the monotonic time of its last change.
    """
    deadline = time.monotonic() + bound_s
    last = -1
    grown_at = time.monotonic()
    while (now := time.monotonic()) < deadline:
        count = conntrack_count(space)
        if count != last:
            last = count
            grown_at = now
        if count >= wanted:
            return True, grown_at
        if now - grown_at > patience_s:
            break
        time.sleep(COUNT_POLL_S)
    return False, grown_at


def count_differences(one: str, other: str) -> int:
    """Count the conntrack entries, identified by both tuples, that exist in only one of two
    namespaces.
    """
    return len(raw_tuples(one) ^ raw_tuples(other))


def read_timestamps(path: Path) -> dict[bytes, EventTimestamp]:
    """Read the output of `ctbench stamp`, keyed by each entry's raw original tuple."""
    data = path.read_bytes()
    found: dict[bytes, EventTimestamp] = {}
    for offset in range(0, len(data) - _RECORD_BYTES + 1, _RECORD_BYTES):
        kernel_ns, seen_ns = (
            int.from_bytes(data[offset + start : offset + start + 8], "little") for start in (0, 8)
        )
        length = int.from_bytes(data[offset + 16 : offset + 20], "little")
        found[data[offset + 20 : offset + 20 + length]] = EventTimestamp(kernel_ns, seen_ns)
    return found
