"""The messages with which two gateways arrange a probe, and the probe itself. Pure.

Messages cross the links. Each is an HMAC-SHA256 followed by msgpack, and is decoded only
after the HMAC is verified. Unknown fields are skipped, so that a later release may add some. An
answer counts only for the round whose random number it repeats, so a replay is no evidence.
Where a link shares a segment, messages are also encrypted, because hosts must not learn tickets.

A probe is a UDP datagram that begins with a random 32-bit *ticket*, followed by zeros.
Routers would not bring it to the tested node, so on a routed segment it is *wrapped*: it goes to
that node's own address and carries its real destination, which ``bpf/steer.bpf.c`` puts in place.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable
from typing import Annotated, Literal

import msgspec

from hafw.base.checksum import checksum
from hafw.base.crypto.cipher import Cipher
from hafw.config.probe_paths import HOP_LIMIT, Ip, Marker

TICKET = struct.Struct("!I")
TICKET_OFFSETS = {4: 28, 6: 48}
"""The position of the ticket in an IP packet, by family."""
SMALL_BYTES = 128
PACKET_BYTES_MAX = 65535
MESSAGE_BYTES_MAX = 1024
HOSTS_MAX = 8
"""The most hosts in one message."""
_TAG_BYTES = 32
_NONCE_BYTES = 12
_UDP = 17
_DONT_FRAGMENT = 0x4000
_PORT_MIN = 1024

Ticket = Annotated[int, msgspec.Meta(ge=1, le=0xFFFFFFFF)]
Hosts = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=HOSTS_MAX)]
Mac = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{2}(:[0-9a-f]{2}){5}\Z")]


class Diagnosis(msgspec.Struct, frozen=True):
    """The tickets of the further packets that locate a loss."""

    small: Ticket
    """A small probe through the tested node."""
    inward: Ticket
    """A plain datagram from the peer to the tested node, on the ingress segment."""
    outward: Ticket
    """A plain datagram from the tested node to the peer, on the egress segment."""


class _Message(msgspec.Struct, frozen=True):
    """The base of all messages. `ticket` is that of the full-size probe, and names the round."""

    ticket: Ticket


class Invite(_Message, frozen=True, tag="invite"):
    """The tested node's request to send a probe to `mac`, and to watch for its return."""

    group: str
    ingress: str
    egress: str
    family: Literal[4, 6]
    mac: Mac
    diagnosis: Diagnosis | None = None


class Sent(_Message, frozen=True, tag="sent"):
    """The peer's confirmation that the probes have left, the largest with `size` bytes."""

    size: Annotated[int, msgspec.Meta(ge=SMALL_BYTES, le=PACKET_BYTES_MAX)]


class Query(_Message, frozen=True, tag="query"):
    """The tested node's question which packets of a round have arrived."""


class Outcome(_Message, frozen=True, tag="outcome"):
    """The peer's answer to a `Query`, given after it has emptied its sockets."""

    seen: frozenset[Ticket]
    forwards: bool = False
    """True if the same probe has just passed through the peer, which could take the group."""
    resigned: bool = False
    """True if the peer has given up the group because of its own self-test."""


class AskHosts(_Message, frozen=True, tag="ask_hosts"):
    """A request to ask these hosts, and any others of the segment, for their MAC addresses."""

    segment: str
    hosts: Hosts


class HostsHeard(_Message, frozen=True, tag="hosts_heard"):
    """The answer to `AskHosts`: the hosts that have answered since the request before."""

    hosts: Hosts


class ReachInvite(_Message, frozen=True, tag="reach_invite"):
    """The tested node's request to send markers to `mac`, and to resolve `vips` to that MAC."""

    segment: str
    family: Literal[4, 6]
    own_mac: Mac
    mac: Mac
    vips: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=2)]
    decoy: Mac | None = None
    """Set in a diagnosis, in which the peer also tries the tested node's own MAC and addresses."""


class ReachSent(_Message, frozen=True, tag="reach_sent"):
    """The peer's confirmation that its frames have left, and that it listens at `mac`."""

    mac: Mac
    hosts: Hosts = ()
    """In a diagnosis, some of the peer's neighbours. A new holder may know none of its own."""


class ReachQuery(_Message, frozen=True, tag="reach_query"):
    """The tested node's question which markers and answers have arrived."""


class ReachOutcome(_Message, frozen=True, tag="reach_outcome"):
    """The peer's answer to a `ReachQuery`, given after it has emptied its tap."""

    markers: frozenset[int]
    resolved: Hosts


ProbeMessage = Invite | Sent | Query | Outcome | AskHosts | HostsHeard
ReachMessage = ReachInvite | ReachSent | ReachQuery | ReachOutcome


class MessageCodec:
    """The encoder and decoder of one node's authenticated messages."""

    def __init__(self, lease_key: bytes, *, cluster_id: int, node: str) -> None:
        label = b"hafw self-test v1\0" + cluster_id.to_bytes(4, "big")
        self._key = hashlib.sha256(label + lease_key).digest()
        self._node = node
        self._decoder = msgspec.msgpack.Decoder(tuple[str, str, ProbeMessage | ReachMessage])

    def encode(self, peer: str, message: ProbeMessage | ReachMessage) -> bytes:
        """Encode a message to a peer."""
        body = msgspec.msgpack.encode((self._node, peer, message))
        return hmac.digest(self._key, body, "sha256") + body

    def decode(self, datagram: bytes) -> tuple[str, ProbeMessage | ReachMessage] | None:
        """Return the sender and the message, or None unless it is valid and for this node."""
        tag = datagram[:_TAG_BYTES]
        body = datagram[_TAG_BYTES:]
        if not hmac.compare_digest(tag, hmac.digest(self._key, body, "sha256")):
            return None
        try:
            sender, receiver, message = self._decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return None
        return (sender, message) if receiver == self._node else None


class EncryptingCodec(MessageCodec):
    """A codec that also encrypts each message, under a key of its own and a random nonce."""

    def __init__(
        self,
        lease_key: bytes,
        *,
        cluster_id: int,
        node: str,
        make_cipher: Callable[[bytes], Cipher],
        draw_bytes: Callable[[int], bytes],
    ) -> None:
        super().__init__(lease_key, cluster_id=cluster_id, node=node)
        self._cipher = make_cipher(hmac.digest(self._key, b"encryption", "sha256"))
        self._draw_bytes = draw_bytes

    def encode(self, peer: str, message: ProbeMessage | ReachMessage) -> bytes:
        """Encode and encrypt a message to a peer."""
        nonce = self._draw_bytes(_NONCE_BYTES)
        return nonce + self._cipher.seal_bytes(nonce, super().encode(peer, message), b"")

    def decode(self, datagram: bytes) -> tuple[str, ProbeMessage | ReachMessage] | None:
        """Return the sender and the message, or None unless it is valid and for this node."""
        if len(datagram) < _NONCE_BYTES + _TAG_BYTES:
            return None
        plain = self._cipher.open_bytes(datagram[:_NONCE_BYTES], datagram[_NONCE_BYTES:], b"")
        return None if plain is None else super().decode(plain)


def parse_marker(packet: bytes) -> tuple[int, int] | None:
    """Return the ticket and the source port of a marker, or None if it is too short or not IP."""
    offset = TICKET_OFFSETS.get(packet[0] >> 4) if len(packet) >= SMALL_BYTES else None
    if offset is None:
        return None
    source_port, ticket = struct.unpack_from("!H6xI", packet, offset - 8)
    return ticket, source_port


def probe_packet(
    source: Ip,
    destination: Ip,
    port: int,
    ticket: int,
    size: int,
    *,
    via: tuple[Ip, int] | None = None,
    hop_limit: int = HOP_LIMIT,
    marker: Marker | None = None,
) -> bytes:
    """Build a probe as an IP packet of `size` bytes that may not be fragmented.

    The source port follows from the ticket, so that each probe is the first packet of a flow.
    `via` wraps the probe. It has the tested node's address, and the index of the group whose gate
    the probe must pass, or 0 for a BACKUP.
    """
    ends = source.packed + destination.packed
    length = size - TICKET_OFFSETS[source.version] + 8
    source_port = marker or _PORT_MIN + ticket % (0x10000 - _PORT_MIN)
    ports = struct.pack("!HHH", source_port, port, length)
    # The padding is zeros, which add nothing to the checksum (RFC 768; RFC 8200, section 8.1).
    total = checksum(ends + struct.pack("!HH", _UDP, length) + ports + TICKET.pack(ticket))
    udp = ports + struct.pack("!H", total or 0xFFFF) + TICKET.pack(ticket)
    if via:
        address, group_index = via
        ends = source.packed + address.packed
        group = group_index.to_bytes(2)
        balance = checksum(address.packed + group)  # It keeps the UDP checksum as it is.
        udp += destination.packed.rjust(16, b"\0") + group + balance.to_bytes(2)
    if source.version == 4:
        header = struct.pack("!BBHHHBB", 0x45, 0, size, 0, _DONT_FRAGMENT, hop_limit, _UDP)
        header += struct.pack("!H", checksum(header + ends))
    else:
        header = struct.pack("!IHBB", 6 << 28, length, _UDP, hop_limit)
    return (header + ends + udp).ljust(size, b"\0")
