"""bench-pickup: how many established TCP connections a power cut loses at a high rate.

The connections take turns: outward through masquerade or inward through a port forward, IPv4 or
IPv6, and with the client or the server speaking first. A connection counts if `connect` succeeded
before the takeover. It is lost unless it completes its first exchange unaided, and another one
after the takeover. The control makes the same cuts while nothing is picked up.

A cut drops all frames of the ACTIVE gateway in one transaction. The delay is on the WAN, in a
relay that needs no netem. All connections of a kind go to one service, so hafwd always finds an
example of their translation.

A connection must complete both exchanges within 8 s of the cut. Each cut comes after 200 to
300 ms of traffic, and lasts until the connections have been judged. The benchmark exits with code
1 if hafw loses a connection, or if the control loses none.
"""

from __future__ import annotations

import itertools
import random
import resource
import select
import socket
import statistics
import struct
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click
import msgspec

from hafw.cli.progress import JSON_OPTION
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.files import pickup
from hafw.lab.lab import Lab
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.timeouts import wait_until
from tests.bench import harness
from tests.bench.options import option, run_benchmark
from tests.support.ended_flows import knows_endings
from tests.support.own_lab import own_lab

POLICY = """
zones: {lan: [lan], wan: [wan]}
rules: [{from: lan, to: any, action: accept}]
nat:
  masquerade: [{from: lan, to: wan}]
  dnat:
    - {on: wan, protocol: [tcp], ports: [2001], to: ["192.0.2.20:7001", "[2001:db8:1::20]:7001"]}
    - {on: wan, protocol: [tcp], ports: [2002], to: ["192.0.2.20:7002", "[2001:db8:1::20]:7002"]}
"""
TIMERS = "lease: {heartbeat_ms: 50, lease_ms: 250}"
PORTS = {"client": 7001, "server": 7002}
"""The servers' ports, by who speaks first."""
FORWARDED_PORTS = {"client": 2001, "server": 2002}
SERVER = {4: "198.51.100.10", 6: "2001:db8:2::10"}
VIP = {4: "198.51.100.254", 6: "2001:db8:2::fe"}
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
DELAYS_MS = {1: 0.0, 30: 14.5}
"""The relay's delay for each round trip. It adds half a millisecond each way by itself."""
LOAD_S = 0.3
"""How long connections are opened. The cut comes in the last third."""
LOST_AFTER_S = 8.0
"""A server repeats its SYN-ACK after 1, 3 and 7 s."""
READY_S = 60
_ABORT = struct.pack("ii", 1, 0)


class Kind(msgspec.Struct, frozen=True):
    """A kind of connection."""

    way: str
    first: str
    version: int

    def open_socket(self) -> socket.socket:
        """Return a client's socket, in the namespace of the calling thread."""
        sock = socket.socket(FAMILIES[self.version], socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ABORT)
        return sock

    def target(self) -> tuple[str, int]:
        """Return the address to which the client connects."""
        if self.way == "outward":
            return SERVER[self.version], PORTS[self.first]
        return VIP[self.version], FORWARDED_PORTS[self.first]


KINDS = [Kind(*parts) for parts in itertools.product(("outward", "inward"), PORTS, (4, 6))]
CLIENT_HOSTS = {"outward": "client", "inward": "server"}


@dataclass
class Client:
    """One connection, and how far it has come."""

    kind: Kind
    sock: socket.socket
    began_at: float = 0.0
    connected_at: float = 0.0
    answers: int = 0
    is_asked_again: bool = False
    is_reset: bool = False


class Series(msgspec.Struct):
    """The result of the cuts at one round trip, with or without the pickup."""

    system: str
    round_trip_ms: int
    cuts: int = 0
    opened: Counter[str] = msgspec.field(default_factory=Counter)
    lost: Counter[str] = msgspec.field(default_factory=Counter)
    connect_ms: list[float] = []
    """The median time of `connect` before each cut."""
    rates: list[float] = []
    recovery_s: list[float] = []
    """The time from each cut until the last surviving connection had answered."""


class Traffic:
    """The clients and servers of one cut, in one event loop."""

    def __init__(self, stack: ExitStack, count: int) -> None:
        self._stack = stack
        self._poll = stack.enter_context(select.epoll())
        self._handlers: dict[int, Callable[[], None]] = {}
        self.clients: list[Client] = []
        for kind in KINDS:
            make = partial(_open_clients, kind, count // len(KINDS))
            self.clients += call_in(namespace_of(CLIENT_HOSTS[kind.way]), make)
        random.shuffle(self.clients)
        for client in self.clients:
            stack.enter_context(client.sock)
        for host, (first, port) in itertools.product(CLIENT_HOSTS.values(), PORTS.items()):
            listener = stack.enter_context(call_in(namespace_of(host), partial(_listen, port)))
            self._watch(listener, select.EPOLLIN, partial(self._accept, listener, first))

    def connect(self, client: Client) -> None:
        """Send a client's SYN."""
        client.began_at = time.monotonic()
        client.sock.connect_ex(client.kind.target())
        self._watch(client.sock, select.EPOLLOUT, partial(self._on_client, client))

    def step(self, timeout_s: float) -> None:
        """Handle the sockets that are ready."""
        select.select([self._poll], [], [], max(timeout_s, 0))  # epoll rounds up to 1 ms.
        for number, _ in self._poll.poll(0):
            self._handlers[number]()

    def _watch(self, sock: socket.socket, events: int, handler: Callable[[], None]) -> None:
        self._handlers[sock.fileno()] = handler
        self._poll.register(sock, events)

    def _accept(self, listener: socket.socket, first: str) -> None:
        with suppress(OSError):
            sock = self._stack.enter_context(listener.accept()[0])
            self._watch(sock, select.EPOLLIN, partial(self._echo, sock))
            if first == "server":
                sock.send(b"!")

    def _echo(self, sock: socket.socket) -> None:
        with suppress(OSError):
            if sock.send(sock.recv(1)):
                return
        self._poll.unregister(sock)

    def _on_client(self, client: Client) -> None:
        with suppress(OSError):
            if client.connected_at:
                if client.sock.recv(1):
                    client.answers += 1
                    return
            elif not client.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                client.connected_at = time.monotonic()
                self._poll.modify(client.sock, select.EPOLLIN)
                if client.kind.first == "client":
                    client.sock.send(b"?")
                return
        client.is_reset = True
        self._poll.unregister(client.sock)


def _open_clients(kind: Kind, count: int) -> list[Client]:
    return [Client(kind, kind.open_socket()) for _ in range(count)]


def _listen(port: int) -> socket.socket:
    listener = socket.create_server(
        ("::", port), family=socket.AF_INET6, backlog=1024, dualstack_ipv6=True
    )
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ABORT)
    listener.setblocking(False)
    return listener


def cut_once(lab: Lab, rate: int, series: Series) -> None:
    """Cut the ACTIVE gateway off under load, and add the outcome to `series`."""
    lab.wait_ready(READY_S)
    observer = ClusterObserver(lab)
    holder = observer.holder().node
    (successor,) = observer.others(holder)
    if not wait_until(READY_S, partial(knows_endings, successor, holder), poll_s=0.05):
        raise click.ClickException(f"{successor} does not get the ended flows of {holder}")
    with ExitStack() as stack:
        traffic = Traffic(stack, round(rate * LOAD_S * 2))
        cut = threading.Timer(LOAD_S * random.uniform(2 / 3, 1), lab.silence, [holder])
        began_at = time.monotonic()
        cut.start()
        started = 0
        while cut.is_alive():
            wait_s = began_at + started / rate - time.monotonic()
            if wait_s <= 0 and started < len(traffic.clients):
                traffic.connect(traffic.clients[started])
                started += 1
            traffic.step(wait_s)
        cut_at = time.monotonic()
        series.rates.append(started / (cut_at - began_at))
        while observer.open_gateways() != observer.others(holder):
            if time.monotonic() > cut_at + READY_S:
                raise click.ClickException(f"no gateway has taken over from {holder}")
            traffic.step(0.01)
        opened = [client for client in traffic.clients if client.connected_at]
        series.recovery_s.append(_await_answers(traffic, opened, cut_at) - cut_at)
        lab.heal(holder)
    series.cuts += 1
    times_ms = [(client.connected_at - client.began_at) * 1000 for client in opened]
    series.connect_ms.append(statistics.median(times_ms))
    for client in opened:
        name = f"{client.kind.way}, {client.kind.first} first"
        series.opened[name] += 1
        series.lost[name] += client.answers < 2


def _await_answers(traffic: Traffic, waiting: list[Client], cut_at: float) -> float:
    """Ask each client's server again after its first answer. Return when the last one answered."""
    answered_at = cut_at
    while waiting and time.monotonic() < cut_at + LOST_AFTER_S:
        for client in waiting:
            if client.answers and not client.is_asked_again:
                client.is_asked_again = True
                with suppress(OSError):
                    client.sock.send(b"?")
        traffic.step(0.05)
        if any(client.answers == 2 for client in waiting):
            answered_at = time.monotonic()
        waiting = [client for client in waiting if client.answers < 2 and not client.is_reset]
    return answered_at


def measure(cuts: int, control_cuts: int, rate: int, say: harness.Progress) -> list[Series]:
    """Make the cuts, half of them at each round trip."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    results = []
    with harness.scratch_directory() as folder, own_lab(folder, TIMERS, POLICY) as lab:
        faults = FaultInjector(lab)
        with ExitStack() as stack:
            stack.callback(faults.undo_all)
            for round_trip_ms, delay_ms in DELAYS_MS.items():
                faults.slow_down("server", delay_ms)
                for system, count in (("control", control_cuts), ("hafw", cuts)):
                    series = Series(system, round_trip_ms)
                    results.append(series)
                    with pickup(allowed=system == "hafw"):
                        while series.cuts < count / len(DELAYS_MS):
                            say(f"{system}, {round_trip_ms} ms: cut {series.cuts + 1}")
                            cut_once(lab, rate, series)
                faults.speed_up("server")
    return results


def render(results: list[Series]) -> str:
    """Return the losses of each series by the kind of connection."""
    lines = []
    for series in results:
        lines.append(
            f"{series.system}, round trip {series.round_trip_ms} ms: {series.cuts} cuts, "
            f"{statistics.median(series.rates):.0f} connections/s, "
            f"connect in {statistics.median(series.connect_ms):.1f} ms, "
            f"survivors answered within {max(series.recovery_s):.1f} s"
        )
        for name, opened in sorted(series.opened.items()):
            lines.append(f"  {name:<22} {series.lost[name]:>4} lost of {opened}")
    return "\n".join(lines) + "\n"


@click.command(help=__doc__)
@option("--cuts", click.IntRange(2), 100, "Number of power cuts.")
@option("--control-cuts", click.IntRange(2), 4, "Number of power cuts without the pickup.")
@option("--rate", click.IntRange(100, 5000), 1000, "New connections a second.")
@JSON_OPTION
def main(cuts: int, control_cuts: int, rate: int, json_file: Path | None) -> None:
    results = run_benchmark(partial(measure, cuts, control_cuts, rate), render, json_file)
    lost: Counter[str] = Counter()
    for series in results:
        lost[series.system] += series.lost.total()
    if not lost["control"]:
        sys.exit("error: the control has lost no connection, so the result shows nothing")
    if lost["hafw"]:
        sys.exit(f"error: {lost['hafw']} established connections were lost")
