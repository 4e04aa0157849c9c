"""A load generator: thousands of slow flows through the lab, with both ends in one process.

Run as `python -m tests.bench.balance_load CLUSTER_FILE FLOWS`. The flows are split evenly over TCP
and UDP, SNAT and DNAT, IPv4 and IPv6. Each flow sends a numbered frame in its turn, the far end
echoes it, and every returned byte is compared. Turns are shuffled and spread evenly over time, so
the UDP flows of a gateway together act as one fast probe of that gateway.

A balanced group's flows send less often while the machine is saturated. Otherwise the gateways'
daemons would queue for a CPU behind their own clients, which does not happen on separate machines.

With shards, the flows come from all addresses of the client and go to all groups' port forwards.

Each line on stdin is a CLOCK_BOOTTIME value in nanoseconds. The reply is a `LoadReport`.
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
from hafw.config.model import ClusterConfig
from hafw.kernel.netns import entered
from hafw.lab import topology
from hafw.lab.namespaces import namespace_of
from hafw.lab.probes.datagrams import SO_RCVBUFFORCE
from hafw.lab.probes.flows import error_name
from hafw.lab.probes.loop import TICK_NS, Loop, now_ns, write_line
from hafw.lab.probes.plan import Addresses, lab_addresses
from hafw.lab.probes.stream import Frame, encode_frame
from hafw.lab.timeouts import idle_cpu_seconds

PORT = 8081
MAGIC = b"hfl1"
OPENS_PER_TICK = 2
TURNS_PER_TICK_MIN = 2
"""The lowest sending rate. A small load must cycle faster than once a second to time an outage."""
SHARDED_ROUND_S = 5.0
"""The time between two requests of a flow with shards, whose many nodes need the CPUs too."""
SPARE_CPUS_MIN = 0.25
"""The load slows down while less than this is idle, and speeds up while twice as much is."""
SLOWDOWN_MAX = 3
"""The most by which the load slows down. Each flow must still send within one capture."""
_RESIZE_NS = 1_000_000_000
_TICKS_MADE_UP_MAX = 10
_BUFFER_BYTES = 8 << 20


class LoadReport(msgspec.Struct, frozen=True):
    """The reply of the load generator.

    `silent` lists the flows with no answer to anything sent since the requested time. `broken` has
    the reason for each flow that was reset or corrupted. The other fields cover the time since the
    last report: correct `exchanges`, the send times of lost datagrams (`lost_ns`), and the number
    of sending `turns`.
    """

    silent: list[str]
    broken: list[str]
    exchanges: int
    lost_ns: list[int]
    turns: int


class PendingEchoes:
    """The requests that one flow has sent and whose echoes are still outstanding."""

    __slots__ = ("_number", "_part", "_seq", "answered_ns", "awaited", "broken", "is_tcp")

    def __init__(self, number: int, *, is_tcp: bool) -> None:
        self._number = number
        self.is_tcp = is_tcp
        self._seq = 0
        self._part = b""
        self.awaited: list[tuple[bytes, int]] = []
        self.answered_ns = 0
        self.broken = ""

    def ask(self, now: int) -> bytes:
        """Return the next request frame, and remember it as outstanding."""
        self._seq += 1
        frame = encode_frame(MAGIC, Frame(self._number, self._seq, now))
        self.awaited.append((frame, now))
        return frame

    def hear(self, octets: bytes, lost_ns: list[int]) -> bool:
        """Process received bytes. Return True if they complete a correct echo.

        The send times of earlier, unanswered requests are appended to `lost_ns`.
        """
        octets = self._part + octets
        self._part = b""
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
    """One flow of the load: its socket, remote address and outstanding requests."""

    name: str
    sock: socket.socket
    remote: str
    echoes: PendingEchoes
    is_open: bool = False


def resized_rate(rate: int, full_rate: int, spare_cpus: float) -> int:
    """Return the next sending rate, in turns per tick, given how many CPUs were idle at `rate`."""
    if spare_cpus < SPARE_CPUS_MIN:
        return max(rate * 3 // 4, full_rate // SLOWDOWN_MAX, TURNS_PER_TICK_MIN)
    if spare_cpus > 2 * SPARE_CPUS_MIN:
        return min(rate + 1, full_rate)
    return rate


class LoadGenerator:
    """A generator that opens many flows gradually and lets each send a request in turn."""

    def __init__(
        self, loop: Loop, addresses: tuple[Addresses, ...], count: int,
        clients: dict[int, list[str]] | None = None, round_s: float = 1.0,
    ) -> None:  # fmt: skip
        """`clients` has source addresses by family. Each flow sends at least once in `round_s`."""
        self._loop = loop
        self._count = count
        self._clients = clients or {}
        self._served: set[tuple[str, str]] = set()
        self._flows: list[_Flow] = []
        self._peers: dict[bytes, object] = {}
        self._lost_ns: list[int] = []
        self._exchanges = self._given = 0
        kinds = list(product(addresses, ("snat", "dnat"), ("tcp", "udp")))
        for index, (place, path, protocol) in enumerate(kinds):
            self._prepare(place, path, protocol, len(range(index, count, len(kinds))))
        self._unopened = iter(random.sample(self._flows, count))
        self._turns = cycle(random.sample(self._flows, count))
        self._turns_a_tick = max(round(count * TICK_NS / 1e9 / round_s), TURNS_PER_TICK_MIN)
        self._ticks = now_ns() // TICK_NS
        loop.every_tick(self._tick)

    def size_to_machine(self) -> None:
        """Adjust the sending rate once a second from now on, so that some CPU time stays idle."""
        full_rate = self._turns_a_tick
        sampled_ns = now_ns()
        idle_before_s = idle_cpu_seconds()

        def resize(now: int) -> None:
            nonlocal sampled_ns, idle_before_s
            if now - sampled_ns < _RESIZE_NS:
                return
            idle_s = idle_cpu_seconds()
            spare_cpus = (idle_s - idle_before_s) * 1e9 / (now - sampled_ns)
            self._turns_a_tick = resized_rate(self._turns_a_tick, full_rate, spare_cpus)
            sampled_ns = now
            idle_before_s = idle_s

        self._loop.every_tick(resize)

    def _prepare(self, place: Addresses, path: str, protocol: str, count: int) -> None:
        """Start the echo server for one kind of flow, and create `count` client sockets for it."""
        near, far, remote, served = {
            "snat": ("client", "server", place.server, place.server),
            "dnat": ("server", "client", place.vip, place.inside),
        }[path]
        is_tcp = protocol == "tcp"
        family = socket.AF_INET if place.family == 4 else socket.AF_INET6
        kind = (socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) | socket.SOCK_NONBLOCK
        if (served, protocol) not in self._served:
            self._served.add((served, protocol))
            with entered(namespace_of(far)):
                self._serve(socket.socket(family, kind), served, is_tcp=is_tcp)
        sources = self._clients.get(place.family) if path == "snat" else None
        with entered(namespace_of(near)):
            for number in range(len(self._flows), len(self._flows) + count):
                name = f"{path} {protocol} IPv{place.family}"
                echoes = PendingEchoes(number, is_tcp=is_tcp)
                sock = socket.socket(family, kind)
                if sources:
                    source = sources[number % len(sources)]
                    sock.bind((source, 0))
                    name += f" of {source}"
                self._flows.append(_Flow(name, sock, remote, echoes))

    def _serve(self, server: socket.socket, served: str, *, is_tcp: bool) -> None:
        """Let a socket echo whatever comes to the address `served`."""
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((served, PORT))
        if is_tcp:
            server.listen(self._count)
        else:
            server.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, _BUFFER_BYTES)
        serve = self._accept if is_tcp else self._echo_datagrams
        self._loop.watch(server.fileno(), partial(serve, server))

    def _tick(self, now: int) -> None:
        """Send the requests that are due, and open a few more flows."""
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
        for flow in islice(self._unopened, due * OPENS_PER_TICK):
            # A connect error shows up again at the first send.
            flow.sock.connect_ex((flow.remote, PORT))
            flow.name += f" from port {flow.sock.getsockname()[1]}"
            flow.is_open = True
            self._loop.watch(flow.sock.fileno(), partial(self._read, flow))

    def _read(self, flow: _Flow, _mask: int) -> None:
        """Read an echo from a flow's socket and verify it."""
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
        """Mark a flow as broken, keeping the first reason, and stop reading from it."""
        flow.echoes.broken = flow.echoes.broken or why
        self._loop.forget(flow.sock.fileno())

    def _accept(self, server: socket.socket, _mask: int) -> None:
        """Accept all pending TCP connections and start echoing their data."""
        with suppress(BlockingIOError):
            while True:
                sock, _ = server.accept()
                sock.setblocking(False)
                self._loop.watch(sock.fileno(), partial(self._echo_stream, sock))

    def _echo_stream(self, sock: socket.socket, _mask: int) -> None:
        """Echo data on a TCP connection, and close it on end of file or error."""
        try:
            if sock.send(sock.recv(256)):
                return
        except BlockingIOError:
            return
        except OSError:
            pass  # The client side reports the flow as reset or silent.
        self._loop.forget(sock.fileno())
        sock.close()

    def _echo_datagrams(self, server: socket.socket, _mask: int) -> None:
        """Echo pending UDP datagrams, except those of a flow whose source has changed."""
        with suppress(OSError):
            while True:
                octets, peer = server.recvfrom(256)
                # If NAT changes a flow's source, a real server would see a different flow.
                if self._peers.setdefault(octets[:8], peer) == peer:
                    server.sendto(octets, peer)

    def take(self, since_ns: int) -> LoadReport:
        """Return a report on the flows, and reset the counters."""
        flows = self._flows
        report = LoadReport(
            [f.name for f in flows if f.echoes.answered_ns < since_ns and not f.echoes.broken],
            [f"{f.name}: {f.echoes.broken}" for f in flows if f.echoes.broken],
            self._exchanges,
            self._lost_ns,
            self._given,
        )
        self._exchanges = 0
        self._lost_ns = []
        self._given = 0
        return report


def sharded_addresses(config: ClusterConfig) -> tuple[tuple[Addresses, ...], dict[int, list[str]]]:
    """Return the addresses of each group's port forwards, and the client's addresses by family."""
    places = tuple(
        msgspec.structs.replace(
            place,
            inside=next(
                str(network[0]) for network in group.networks if network.version == place.family
            ),
            vip=next(str(vip) for vip in group.vips["wan"] if vip.version == place.family),
        )
        for group in config.groups.values()
        for place in lab_addresses(config)
    )
    own = topology.plan(config).host(topology.CLIENT).ports[0].addresses
    return places, {
        family: [str(address.ip) for address in own if address.version == family]
        for family in (4, 6)
    }


def main() -> None:
    """Run the load and answer each request on stdin with a report."""
    count = int(sys.argv[2])
    needed = count * 3 // 2 + 500
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if allowed < needed:
        sys.exit(f"{count} flows need {needed} open files, and `ulimit -Hn` is {allowed}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed, allowed))
    gc.disable()  # This process creates no reference cycles.
    loop = Loop()
    config = load_cluster(Path(sys.argv[1]))
    if config.shards:
        places, clients = sharded_addresses(config)
        load = LoadGenerator(loop, places, count, clients, SHARDED_ROUND_S)
    else:
        load = LoadGenerator(loop, lab_addresses(config), count)
        load.size_to_machine()

    def on_request(_mask: int) -> None:
        if line := os.read(0, 4096):
            write_line(load.take(int(line)))
        else:
            loop.stop()

    loop.watch(0, on_request)
    loop.run()


if __name__ == "__main__":
    main()
