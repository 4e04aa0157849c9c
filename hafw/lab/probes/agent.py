"""The probe agent: one process per namespace that runs all its probe flows in one event loop.

Run as `python -m hafw.lab.probes.agent`. Each JSON line on stdin is a `AgentRequest`, and is
answered by one JSON line on stdout. The agent exits at end of input. The operations are:

======  =====================================================================
serve   answer TCP and UDP on `addresses` and `port`, from `peers` only
sink    discard UDP on `addresses` and `port`, without ICMP errors
open    open `flows`
idle    make the idle flows exchange data
quiet   stop sending datagrams; those in transit are still counted
report  return the state of every flow, and the loop's worst delay
forget  clear the recorded gaps and the loop's worst delay
clear   close all flows and servers
======  =====================================================================
"""

from __future__ import annotations

import gc
import os
import socket
import sys
from contextlib import suppress

import msgspec

from hafw.lab.probes.datagrams import DatagramFlow, IcmpFlow
from hafw.lab.probes.flows import FlowSpec, ProbeFlow
from hafw.lab.probes.loop import Loop, write_line
from hafw.lab.probes.record import FlowReport
from hafw.lab.probes.server import DatagramServer, TcpServer
from hafw.lab.probes.tcp import EchoFlow, StreamFlow

_NICE = -5
"""The agent's priority: above ordinary load, below the real-time lease loop."""


class AgentRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A command to a probe agent: the operation and its arguments."""

    op: str
    addresses: list[str] = []
    peers: list[str] = []
    port: int = 0
    flows: list[FlowSpec] = []


class AgentReport(msgspec.Struct, frozen=True):
    """The state of the flows that an agent opened and accepted, and its worst tick delay."""

    opened: list[FlowReport] = []
    accepted: list[FlowReport] = []
    late_ns_max: int = 0


class AgentReply(msgspec.Struct, frozen=True):
    """A probe agent's reply to a request: an error text or a report."""

    error: str = ""
    report: AgentReport = AgentReport()


class Agent:
    """The probe agent, which runs probe flows and servers as commanded over a pipe."""

    def __init__(self, reader: int, writer: int) -> None:
        self._reader = reader
        self._writer = writer
        self._buffer = b""
        self._loop = Loop()
        self._flows: list[ProbeFlow] = []
        self._servers: list[DatagramServer | TcpServer] = []
        self._sinks: list[socket.socket] = []
        self._decoder = msgspec.json.Decoder(AgentRequest)
        self._loop.watch(reader, self._on_request)
        self._loop.every_tick(self._tick)

    def run(self) -> None:
        """Serve requests until the input ends, then close all flows."""
        self._loop.run()
        self._clear()
        self._loop.close()

    def _tick(self, now: int) -> None:
        """Let every flow send what is due."""
        for flow in self._flows:
            flow.tick(now)

    def _on_request(self, _mask: int) -> None:
        """Read request lines, execute them and write the replies. Stop at end of input."""
        octets = os.read(self._reader, 65536)
        if not octets:
            self._loop.stop()
            return
        *lines, self._buffer = (self._buffer + octets).split(b"\n")
        for line in lines:
            try:
                answer = self._execute(self._decoder.decode(line))
            except (OSError, ValueError, msgspec.DecodeError) as error:
                answer = AgentReply(error=f"{error}")
            write_line(answer, self._writer)

    def _execute(self, request: AgentRequest) -> AgentReply:
        """Execute one request and return its reply."""
        match request.op:
            case "serve":
                peers = frozenset(request.peers)
                for address in request.addresses:
                    for server in (TcpServer, DatagramServer):
                        self._servers.append(server(self._loop, address, request.port, peers))
            case "sink":
                self._sinks += [_sink(address, request.port) for address in request.addresses]
            case "open":
                self._flows += [_open_flow(self._loop, spec) for spec in request.flows]
            case "idle":
                for flow in self._flows:
                    flow.exchange()
            case "quiet":
                for flow in self._flows:
                    flow.quiet()
            case "report":
                return AgentReply(report=self._report())
            case "forget":
                for flow in self._flows:
                    flow.forget()
                self._loop.late_ns_max = 0
            case "clear":
                self._clear()
            case _:
                return AgentReply(error=f"unknown request: {request.op}")
        return AgentReply()

    def _report(self) -> AgentReport:
        """Return the current state of all opened and accepted flows."""
        return AgentReport(
            opened=[flow.report() for flow in self._flows],
            accepted=[report for server in self._servers for report in server.reports()],
            late_ns_max=self._loop.late_ns_max,
        )

    def _clear(self) -> None:
        """Close all flows, servers and sinks."""
        for owner in (*self._flows, *self._servers, *self._sinks):
            owner.close()
        self._flows = []
        self._servers = []
        self._sinks = []
        self._loop.late_ns_max = 0


def main() -> None:
    """Raise priority where allowed, then serve requests until stdin ends."""
    with suppress(OSError):
        os.nice(_NICE)
    gc.freeze()
    gc.disable()  # There are no reference cycles, and a collection would look like an outage.
    Agent(sys.stdin.fileno(), sys.stdout.fileno()).run()


def _open_flow(loop: Loop, spec: FlowSpec) -> ProbeFlow:
    """Create the probe flow of the kind that `spec` names."""
    match spec.kind:
        case "udp":
            return DatagramFlow(loop, spec)
        case "icmp":
            return IcmpFlow(loop, spec)
        case "tcp-echo" | "tcp-idle":
            return EchoFlow(loop, spec)
        case "tcp-up" | "tcp-down":
            return StreamFlow(loop, spec)
        case _:
            raise ValueError(f"unknown kind of probe: {spec.kind}")


def _sink(address: str, port: int) -> socket.socket:
    """Bind a UDP socket that is never read, so that datagrams to it cause no ICMP error."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_DGRAM)
    sock.bind((address, port))
    return sock


if __name__ == "__main__":
    main()
