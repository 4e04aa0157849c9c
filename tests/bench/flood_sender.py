"""A process that floods the lab's ACTIVE gateway with new flows, and the handle on that process.

The process sends the raw frames of both ends, so an outage does not slow it down. It begins at the
first line of input, answers each line with the number of flows so far, and exits with its input.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import time
from contextlib import suppress

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from hafw.lab.probes.process import LineProcess, spawn_here
from tests.bench.forward_traffic import FLOODS, Endpoints

ENDPOINTS = Endpoints(
    client=socket.inet_aton("192.0.2.10"),
    server=socket.inet_aton("198.51.100.10"),
    snat=socket.inet_aton("198.51.100.254"),
    gateway_mac=bytes.fromhex("00005e000101"),
)
SERVER_PORTS = "10000-10999"
ALL_FLOWS = range(50_000_000)
"""The numbers of the flows that have one of `SERVER_PORTS`."""
BURST_FLOWS = 64
PAUSE_S = 0.001
NICE = -5
"""The priority of the probes, so that other work does not slow the flood down."""
ANSWER_BOUND_S = 10.0


class FloodSender:
    """A running flood of one of the `FLOODS`, with `rate` flows a second."""

    def __init__(self, kind: str, rate: float, flows: range = ALL_FLOWS) -> None:
        arguments = map(str, (kind, rate, flows.start, flows.stop))
        self._process = LineProcess(spawn_here, "", __name__, *arguments)
        self.sent()
        self.began = time.monotonic()

    def sent(self) -> int:
        """Return the number of flows that have been sent."""
        return int(self._process.ask(b"", timeout_s=ANSWER_BOUND_S))

    def actual_rate(self) -> float:
        """Return the flows a second since the flood began."""
        return self.sent() / (time.monotonic() - self.began)

    def close(self) -> None:
        """End the flood."""
        self._process.close()


def _packet_socket(host: str, device: str) -> socket.socket:
    """Return a socket that sends frames on an interface of a lab host."""
    with entered(namespace_of(host)):
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        sock.bind((device, 0))
    return sock


def _answer(sent: int) -> None:
    """Wait for a line of input and answer it, or exit at the end of the input."""
    if not os.read(sys.stdin.fileno(), 1):
        sys.exit()
    os.write(sys.stdout.fileno(), b"%d\n" % sent)


def _send(kind: str, rate: float, flows: range) -> None:
    """Send the flows at their rate, and answer requests until the input ends."""
    with suppress(PermissionError):
        os.nice(NICE)
    sockets = _packet_socket("client", "lan0"), _packet_socket("server", "wan0")
    sent = 0
    _answer(sent)
    began = time.monotonic()
    while sent < len(flows):
        due = int((time.monotonic() - began) * rate)
        for number in flows[sent : min(due, sent + BURST_FLOWS)]:
            for side, frame in FLOODS[kind](ENDPOINTS, number):
                sockets[side].send(frame)
            sent += 1
        if select.select([sys.stdin], [], [], 0 if sent < due else PAUSE_S)[0]:
            _answer(sent)
    while True:
        _answer(sent)


if __name__ == "__main__":
    _send(sys.argv[1], float(sys.argv[2]), range(int(sys.argv[3]), int(sys.argv[4])))
