"""The traffic of bench-forward and bench-flood, as Ethernet frames from both ends. Pure.

The server's frames assume that SNAT keeps the client's port, as Linux does while the port is free.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, count, cycle, islice
from socket import IPPROTO_TCP, IPPROTO_UDP
from typing import NamedTuple

from hafw.base.checksum import checksum

CLIENT = 0
SERVER = 1
Packet = tuple[int, bytes]
"""The side that sends a frame, and the frame."""
SMALL_BYTES = 18
REQUEST_BYTES = 400
FULL_BYTES = 1400
RESPONSE_SEGMENTS = (1, 1, 1, 2, 2, 4, 8, 16, 32, 256)
"""The lengths of web responses, in turn. Most are short, and one has most of the bytes."""
CONCURRENT_FLOWS = 50
_FIN = 0x01
_SYN = 0x02
_ACK = 0x10
_PORT_MIN = 10_000
_PORTS = 50_000
_SOURCE_MAC = bytes.fromhex("020000000000")


class Endpoints(NamedTuple):
    """The packed addresses of one IP family, and the MAC to which both ends send."""

    client: bytes
    server: bytes
    snat: bytes
    gateway_mac: bytes


class Workload(NamedTuple):
    """The packets that open the flows of a workload, and the endless packets that are timed."""

    opening: Iterator[Packet]
    timed: Iterator[Packet]
    lasting_flows: int = 0
    """The number of flows that stay open, and take turns among the timed packets."""


class _FlowFrames:
    """A builder of one flow's frames, which keeps the TCP sequence numbers of both sides."""

    def __init__(self, ends: Endpoints, protocol: int, number: int) -> None:
        self._ends = ends
        self._protocol = protocol
        self._ports = _PORT_MIN + number % _PORTS, _PORT_MIN + number // _PORTS
        self._next = [1, 1]

    def packet(self, side: int, size: int = 0, flags: int = _ACK) -> Packet:
        """Return a side's next packet, with `size` bytes of payload."""
        ends = self._ends
        protocol = self._protocol
        addresses = ends.client + ends.server if side == CLIENT else ends.server + ends.snat
        ports = self._ports[side], self._ports[1 - side]
        if protocol == IPPROTO_TCP:
            numbers = self._next[side], self._next[1 - side] if flags & _ACK else 0
            before = struct.pack("!HHIIBBH", *ports, *numbers, 5 << 4, flags, 0xFFFF)
            after = bytes(2 + size)
            self._next[side] += size + bool(flags & (_SYN | _FIN))
        else:
            before = struct.pack("!HHH", *ports, 8 + size)
            after = bytes(size)
        length = len(before) + 2 + len(after)
        # What follows the checksum is all zeros, and adds nothing to it.
        total = checksum(addresses + struct.pack("!HH", protocol, length) + before) or 0xFFFF
        if len(ends.client) == 4:
            fields = struct.pack("!BBHIBB", 0x45, 0, 20 + length, 0, 64, protocol)
            network = b"\x08\x00" + fields + checksum(fields + addresses).to_bytes(2)
        else:
            network = b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, length, protocol, 64)
        parts = ends.gateway_mac, _SOURCE_MAC, network, addresses, before, total.to_bytes(2), after
        return side, b"".join(parts)

    def open(self) -> Iterator[Packet]:
        """Yield a TCP handshake, or three empty datagrams."""
        yield self.packet(CLIENT, flags=_SYN)
        yield self.packet(SERVER, flags=_SYN | _ACK)
        yield self.packet(CLIENT)

    def download(self, segments: int) -> Iterator[Packet]:
        """Yield a whole TCP connection with a request, a response and delayed ACKs."""
        yield from self.open()
        yield self.packet(CLIENT, REQUEST_BYTES)
        for number in range(segments):
            yield self.packet(SERVER, FULL_BYTES)
            if number % 2:
                yield self.packet(CLIENT)
        yield from self.close()

    def close(self) -> Iterator[Packet]:
        """Yield the orderly end of a TCP connection."""
        yield self.packet(CLIENT, flags=_FIN | _ACK)
        yield self.packet(SERVER, flags=_FIN | _ACK)
        yield self.packet(CLIENT)


def established(protocol: int, flows: int, ends: Endpoints) -> Workload:
    """Return small packets of open flows, one per flow in turn, in alternating directions."""
    opened = [_FlowFrames(ends, protocol, number) for number in range(flows)]
    # In the order of their creation, the conntrack entries would be neighbours in memory.
    scattered = random.Random(0).sample(opened, flows)
    return Workload(
        chain.from_iterable(flow.open() for flow in opened),
        (
            flow.packet((turn + place) % 2, SMALL_BYTES)
            for turn in count()
            for place, flow in enumerate(scattered)
        ),
        flows,
    )


def thin_flows(ends: Endpoints) -> Workload:
    """Return UDP flows that end after four requests and their answers."""
    flows = (_FlowFrames(ends, IPPROTO_UDP, number) for number in count())
    sides = (CLIENT, SERVER) * 4
    return _concurrently(map(partial(flow.packet, size=SMALL_BYTES), sides) for flow in flows)


def web_mix(ends: Endpoints) -> Workload:
    """Return whole TCP connections with responses of very different lengths."""
    lengths = enumerate(cycle(RESPONSE_SEGMENTS))
    return _concurrently(_FlowFrames(ends, IPPROTO_TCP, n).download(size) for n, size in lengths)


def handshakes(ends: Endpoints) -> Workload:
    """Return nothing but TCP handshakes."""
    return _concurrently(_FlowFrames(ends, IPPROTO_TCP, number).open() for number in count())


def _concurrently(flows: Iterator[Iterator[Packet]]) -> Workload:
    """Return a workload in which some flows take turns, and a new one follows each that ends."""
    slots = [chain.from_iterable(flows) for _ in range(CONCURRENT_FLOWS)]
    packets = (next(slot) for slot in cycle(slots))
    # At first all flows are new, which would distort the first rounds.
    return Workload(islice(packets, 100 * CONCURRENT_FLOWS), packets)


def unanswered_flow(ends: Endpoints, number: int) -> list[Packet]:
    """Return a flow of one UDP datagram."""
    return [_FlowFrames(ends, IPPROTO_UDP, number).packet(CLIENT)]


def answered_flow(ends: Endpoints, number: int) -> list[Packet]:
    """Return a TCP connection that is closed right after its handshake."""
    flow = _FlowFrames(ends, IPPROTO_TCP, number)
    return [*flow.open(), *flow.close()]


FLOODS = {"unanswered": unanswered_flow, "answered": answered_flow}
HANDSHAKES = "handshakes"
HANDSHAKE_PACKETS = 3
WORKLOADS: dict[str, Callable[[Endpoints], Workload]] = {
    "udp": partial(established, IPPROTO_UDP, 1000),
    "tcp": partial(established, IPPROTO_TCP, 1000),
    "udp-100k": partial(established, IPPROTO_UDP, 100_000),
    "tcp-100k": partial(established, IPPROTO_TCP, 100_000),
    "thin": thin_flows,
    "web": web_mix,
    HANDSHAKES: handshakes,
}


def first_packets(ends: Endpoints) -> Iterator[Packet]:
    """Yield the first datagrams of endless new flows from the client, to ports from 10,000 up."""
    for number in count():
        yield _FlowFrames(ends, IPPROTO_UDP, number).packet(CLIENT, SMALL_BYTES)
