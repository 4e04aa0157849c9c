"""Thousands of slow flows through the lab, both of their ends in one process. Shell.

`python -m hafw.lab.balance.load CLUSTER_FILE FLOWS`. An eighth of the flows is of each kind: TCP
or UDP, SNAT or DNAT, IPv4 or IPv6. Each sends a numbered frame in its turn; the far end echoes it,
and every byte that comes back is compared. Turns are shuffled and spread evenly over time, so the
UDP flows of any gateway together are one fast probe of it.

A line on stdin is a time (CLOCK_BOOTTIME ns), and is answered by a `LoadReport`.
"""

from __future__ import annotations

import gc
import os
import random
import resource
import socket
import sys
from contextlib import suppress
from functools import partial
from itertools import cycle, islice, product
from pathlib import Path

import msgspec

from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from hafw.lab.probes.flows import error_name
from hafw.lab.probes.loop import TICK_NS, Loop, now_ns, write_line
from hafw.lab.probes.plan import Addresses, lab_addresses
from hafw.lab.probes.stream import Frame, encode_frame

PORT = 8081
MAGIC = b"hfl1"
OPENED_A_TICK = 2
TURNS_A_TICK_MIN = 2
"""A small load goes round faster than once a second, or it could not time an outage."""
SO_RCVBUFFORCE = 33
_TICKS_MADE_UP_MAX = 10
_BUFFER_BYTES = 8 << 20


class LoadReport(msgspec.Struct, frozen=True):
    """`silent`: flows without an answer to anything sent since the time asked for. `broken`: why,
    for each flow that was reset or got a wrong byte. Since the last report: right `exchanges`, and
    when the datagrams were sent that a later answer shows to be lost, and how many `turns` were
    given."""

    silent: list[str]
    broken: list[str]
    exchanges: int
    lost_ns: list[int]
    turns: int


class Echoes:
    """What one flow has sent and not got back. Pure."""

    __slots__ = ("_number", "_part", "_seq", "answered_ns", "awaited", "broken", "is_tcp")

    def __init__(self, number: int, *, is_tcp: bool) -> None:
        self._number, self.is_tcp = number, is_tcp
        self._seq = 0
        self._part = b""
        self.awaited: list[tuple[bytes, int]] = []
        self.answered_ns = 0
        self.broken = ""

    def ask(self, now: int) -> bytes:
        self._seq += 1
        frame = encode_frame(MAGIC, Frame(self._number, self._seq, now))
        self.awaited.append((frame, now))
        return frame

    def hear(self, octets: bytes, lost_ns: list[int]) -> bool:
        """Whether an answer is complete and right. Those that it skips go to `lost_ns`."""
        octets, self._part = self._part + octets, b""
        for place, (frame, sent_ns) in enumerate(self.awaited):
            if octets == frame:
                if place:
                    lost_ns += [at_ns for _, at_ns in self.awaited[:place]]
                del self.awaited[: place + 1]
                self.answered_ns = sent_ns
                return True
            if self.is_tcp and frame.startswith(octets):
                self._part = octets
                return False
        self.broken = f"{len(octets)} bytes after request {self._seq} are wrong or came twice"
        return False


class _Flow(msgspec.Struct):
    name: str
    sock: socket.socket
    remote: str
    echoes: Echoes
    is_open: bool = False


class Load:
    """Opens the flows one after another, and gives each its turns."""

    def __init__(self, loop: Loop, addresses: tuple[Addresses, ...], count: int) -> None:
        self._loop = loop
        self._flows: list[_Flow] = []
        self._peers: dict[bytes, object] = {}
        self._lost_ns: list[int] = []
        self._exchanges = self._given = 0
        kinds = list(product(addresses, ("snat", "dnat"), ("tcp", "udp")))
        for at, (place, path, protocol) in enumerate(kinds):
            self._prepare(place, path, protocol, len(range(at, count, len(kinds))))
        self._unopened = iter(random.sample(self._flows, count))
        self._turns = cycle(random.sample(self._flows, count))
        self._turns_a_tick = max(round(count * TICK_NS / 1e9), TURNS_A_TICK_MIN)
        self._ticks = now_ns() // TICK_NS
        loop.every_tick(self._tick)

    def _prepare(self, place: Addresses, path: str, protocol: str, count: int) -> None:
        near, far, remote, served = {
            "snat": ("client", "server", place.server, place.server),
            "dnat": ("server", "client", place.vip, place.inside),
        }[path]
        is_tcp = protocol == "tcp"
        family = socket.AF_INET if place.family == 4 else socket.AF_INET6
        kind = (socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) | socket.SOCK_NONBLOCK
        with entered(namespace_of(far)):
            server = socket.socket(family, kind)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((served, PORT))
        if is_tcp:
            server.listen(count)
        else:
            server.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, _BUFFER_BYTES)
        serve = self._accept if is_tcp else self._echo_datagrams
        self._loop.watch(server.fileno(), partial(serve, server))
        with entered(namespace_of(near)):
            for number in range(len(self._flows), len(self._flows) + count):
                name = f"{path} {protocol} IPv{place.family}"
                echoes = Echoes(number, is_tcp=is_tcp)
                self._flows.append(_Flow(name, socket.socket(family, kind), remote, echoes))

    def _tick(self, now: int) -> None:
        due = min(now // TICK_NS - self._ticks, _TICKS_MADE_UP_MAX)
        self._ticks = now // TICK_NS
        self._given += due * self._turns_a_tick
        for flow in islice(self._turns, due * self._turns_a_tick):
            echoes = flow.echoes
            if flow.is_open and not (echoes.broken or (echoes.is_tcp and echoes.awaited)):
                try:
                    flow.sock.send(echoes.ask(now_ns()))
                except BlockingIOError:
                    echoes.awaited.pop()  # Not connected yet.
                except OSError as error:
                    self._break(flow, error_name(error))
        for flow in islice(self._unopened, due * OPENED_A_TICK):
            flow.sock.connect_ex((flow.remote, PORT))  # An error comes again when it sends.
            flow.name += f" from port {flow.sock.getsockname()[1]}"
            flow.is_open = True
            self._loop.watch(flow.sock.fileno(), partial(self._read, flow))

    def _read(self, flow: _Flow, _mask: int) -> None:
        try:
            octets = flow.sock.recv(256)
        except BlockingIOError:
            return
        except OSError as error:
            self._break(flow, error_name(error))
            return
        if octets:
            self._exchanges += flow.echoes.hear(octets, self._lost_ns)
        else:
            self._break(flow, "closed by the other side")

    def _break(self, flow: _Flow, why: str) -> None:
        flow.echoes.broken = flow.echoes.broken or why
        self._loop.forget(flow.sock.fileno())

    def _accept(self, server: socket.socket, _mask: int) -> None:
        with suppress(BlockingIOError):
            while True:
                sock, _ = server.accept()
                sock.setblocking(False)
                self._loop.watch(sock.fileno(), partial(self._echo_stream, sock))

    def _echo_stream(self, sock: socket.socket, _mask: int) -> None:
        try:
            if sock.send(sock.recv(256)):
                return
        except BlockingIOError:
            return
        except OSError:
            pass  # The near end reports it, as reset or as silent.
        self._loop.forget(sock.fileno())
        sock.close()

    def _echo_datagrams(self, server: socket.socket, _mask: int) -> None:
        with suppress(OSError):
            while True:
                octets, peer = server.recvfrom(256)
                # A flow that is translated otherwise than at first is another one to its server.
                if self._peers.setdefault(octets[:8], peer) == peer:
                    server.sendto(octets, peer)

    def take(self, since_ns: int) -> LoadReport:
        flows = self._flows
        report = LoadReport(
            [f.name for f in flows if f.echoes.answered_ns < since_ns and not f.echoes.broken],
            [f"{f.name}: {f.echoes.broken}" for f in flows if f.echoes.broken],
            self._exchanges,
            self._lost_ns,
            self._given,
        )
        self._exchanges, self._lost_ns, self._given = 0, [], 0
        return report


def main() -> None:
    """See the module's first lines."""
    count = int(sys.argv[2])
    needed = count * 3 // 2 + 100
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if allowed < needed:
        sys.exit(f"{count} flows need {needed} open files, and `ulimit -Hn` is {allowed}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed, allowed))
    gc.disable()  # Nothing here makes cycles.
    loop = Loop()
    load = Load(loop, lab_addresses(load_cluster(Path(sys.argv[1]))), count)

    def on_request(_mask: int) -> None:
        if line := os.read(0, 4096):
            write_line(load.take(int(line)))
        else:
            loop.stop()

    loop.watch(0, on_request)
    loop.run()


if __name__ == "__main__":
    main()
