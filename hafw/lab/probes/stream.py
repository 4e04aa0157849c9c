"""The wire formats of probes. All content is predictable, so that any wrong byte is detected.

A stream is determined by its salt and consists of chunks of `CHUNK_BYTES`. Chunk i starts with 16
bytes (salt, i; big-endian), followed by a slice of a fixed noise block at an offset that depends
on both. Every byte thus depends on its position, and verifying is a memory comparison.

A frame of the echo, UDP and ICMP probes has 64 bytes: magic 4, flow 4, seq 8, send time
(CLOCK_BOOTTIME ns) 8, and 40 bytes of noise chosen by flow and seq.

A TCP probe starts with a hello of 24 bytes: magic 4, kind 4, flow 4, salt 8, and the stream's rate
in bytes per second 4.
"""

from __future__ import annotations

import hashlib
import struct
from enum import IntEnum
from typing import NamedTuple

import msgspec

CHUNK_BYTES = 16384
FRAME_BYTES = 64
HELLO_BYTES = 24
MARKED_PORT = 9
"""The UDP discard port, to which the frame checker sends. The server never replies on it."""
REQUEST = b"hfq1"
ANSWER = b"hfa1"
_HELLO = b"hfhi"
_NOISE = hashlib.shake_256(b"hafw probe noise 1").digest(1 << 20)
_CHUNK_HEADER = struct.Struct("!QQ")
_FRAME_HEADER = struct.Struct("!4sIQQ")
_HELLO_FORMAT = struct.Struct("!4sIIQI")
_FRAME_NOISE_BYTES = FRAME_BYTES - _FRAME_HEADER.size
# Odd numbers, so that neighbouring positions and flows get far-apart slices.
_STEP = 7919
_FLOW_STEP = 104729


class HelloKind(IntEnum):
    """The server's role in a TCP probe: echo frames, receive a stream, or send a stream."""

    ECHO = 1
    UP = 2
    DOWN = 3


class ProbeHello(msgspec.Struct, frozen=True):
    """The first message of a TCP probe, which tells the server the flow's kind and parameters."""

    kind: HelloKind
    flow: int
    salt: int
    octets_s: int = 0


class Frame(NamedTuple):  # A NamedTuple, because a dataclass is three times slower to create.
    """One test datagram of a probe flow, with its sequence number and the time it was sent."""

    flow: int
    seq: int
    sent_ns: int


def encode_hello(hello: ProbeHello) -> bytes:
    """Encode the first message of a TCP probe, which tells the server what to send."""
    return _HELLO_FORMAT.pack(_HELLO, hello.kind, hello.flow, hello.salt, hello.octets_s)


def decode_hello(octets: bytes) -> ProbeHello | None:
    """Decode the hello of a TCP probe, or return None if the bytes are not a valid hello."""
    if len(octets) != HELLO_BYTES:
        return None
    magic, kind, flow, salt, octets_s = _HELLO_FORMAT.unpack(octets)
    if magic != _HELLO or kind not in set(HelloKind):
        return None
    return ProbeHello(HelloKind(kind), flow, salt, octets_s)


def encode_frame(magic: bytes, frame: Frame) -> bytes:
    """Encode a probe request or answer as 64 bytes: a header and predictable noise."""
    header = _FRAME_HEADER.pack(magic, frame.flow, frame.seq, frame.sent_ns)
    return header + _frame_noise(frame.flow, frame.seq)


def decode_frame(magic: bytes, octets: bytes) -> Frame | None:
    """Decode a probe frame, or return None if its magic, length or noise is wrong."""
    if len(octets) != FRAME_BYTES:
        return None
    found, flow, seq, sent_ns = _FRAME_HEADER.unpack_from(octets)
    if found != magic or octets[_FRAME_HEADER.size :] != _frame_noise(flow, seq):
        return None
    return Frame(flow, seq, sent_ns)


def stream_slice(salt: int, position: int, size: int) -> bytes:
    """Return `size` bytes, starting at `position`, of the test stream that `salt` determines."""
    pieces = []
    while size > 0:
        index, inside = divmod(position, CHUNK_BYTES)
        piece = _chunk(salt, index)[inside : inside + size]
        pieces.append(piece)
        position += len(piece)
        size -= len(piece)
    return b"".join(pieces)


class StreamCheck:
    """A verifier of received bytes against a test stream. `position` counts the correct bytes."""

    def __init__(self, salt: int) -> None:
        self._salt = salt
        self.position = 0

    def feed(self, octets: bytes) -> str | None:
        """Verify the next received bytes. Return None, or a description of the first wrong
        byte.
        """
        expected = stream_slice(self._salt, self.position, len(octets))
        if octets == expected:
            self.position += len(octets)
            return None
        first = next(i for i, octet in enumerate(octets) if octet != expected[i])
        self.position += first
        return f"byte {self.position} of the stream is {octets[first]:#04x}, not " + (
            f"{expected[first]:#04x}"
        )


def _chunk(salt: int, index: int) -> bytes:
    """Return chunk number `index` of the test stream that `salt` determines."""
    size = CHUNK_BYTES - _CHUNK_HEADER.size
    offset = (salt + index * _STEP) % (len(_NOISE) - size)
    return _CHUNK_HEADER.pack(salt, index) + _NOISE[offset : offset + size]


def _frame_noise(flow: int, seq: int) -> bytes:
    """Return the predictable filler bytes of the frame with this flow and sequence number."""
    offset = (flow * _FLOW_STEP + seq * _STEP) % (len(_NOISE) - _FRAME_NOISE_BYTES)
    return _NOISE[offset : offset + _FRAME_NOISE_BYTES]
