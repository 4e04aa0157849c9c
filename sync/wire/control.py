"""The control messages between hafw-syncd daemons, encoded as MessagePack arrays. Pure."""

from __future__ import annotations

from typing import Annotated, assert_never

import msgspec

from sync.wire.datagram import HEADER_BYTES, TAG_BYTES, MessageType, SyncDatagramError

CHALLENGE_BYTES = 16
NACK_RANGES_MAX = 64
GROUPS_MAX = 15
NODES_MAX = 62
KEYS_MAX = 8
WAYS_MAX = 16
"""Eight links, eight segments."""
PADDING_BYTES_MAX = 2048
WHY_BYTES_MAX = 120
BACKLOG_MAX = 0xFFFF
IP_HEADER_BYTES_MIN = 20

Seq = Annotated[int, msgspec.Meta(ge=0)]
Nonce = Annotated[bytes, msgspec.Meta(min_length=CHALLENGE_BYTES, max_length=CHALLENGE_BYTES)]
GroupIndex = Annotated[int, msgspec.Meta(ge=1, le=GROUPS_MAX)]
NodeId = Annotated[int, msgspec.Meta(ge=1, le=NODES_MAX)]
KeyId = Annotated[int, msgspec.Meta(ge=0, le=255)]
LinkName = Annotated[str, msgspec.Meta(max_length=32)]
DatagramBytes = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
Mac = Annotated[bytes, msgspec.Meta(min_length=6, max_length=6)]
Fingerprint = Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]


class Ack(msgspec.Struct, frozen=True, array_like=True):
    """A node's acknowledgement of a peer's session, sent in its beacon.

    All DELTAS up to `seq` were applied `age_us` ago. `beacon` is the newest beacon received.
    """

    session: Seq
    seq: Seq
    beacon: Seq
    age_us: Seq


class Beacon(msgspec.Struct, frozen=True, array_like=True):
    """The message that each node multicasts every `sync.beacon_ms`, to reveal loss and silence.

    `high_water` is the last DELTAS seq sent, and `low_water` the oldest that can still be
    retransmitted. `send_ns` is the sender's CLOCK_BOOTTIME. `epochs` has the newest known epoch of
    each group. `boot` is 64 bits of the boot id, or 0; it shows whether sender and receiver share
    a clock. `acks` acknowledges each peer's stream. `keys` has the fingerprints of the sync keys
    that the sender accepts. `deaf` lists the peers that it receives over no link
    (`sync.peers.detour`). `groups` lists the groups that the sender replicates, unless these are
    all. `last_seqs` has the last DELTAS seq that may concern each group, unless all peers get all
    deltas (`sync.peers.audience`).
    """

    high_water: Seq
    send_ns: Seq
    epochs: Annotated[dict[GroupIndex, Seq], msgspec.Meta(max_length=GROUPS_MAX)]
    low_water: Seq = 0
    boot: Seq = 0
    acks: Annotated[dict[NodeId, Ack], msgspec.Meta(max_length=NODES_MAX)] = {}
    keys: Annotated[dict[KeyId, Fingerprint], msgspec.Meta(max_length=KEYS_MAX)] = {}
    deaf: Annotated[list[NodeId], msgspec.Meta(max_length=NODES_MAX)] = []
    groups: Annotated[frozenset[GroupIndex], msgspec.Meta(max_length=GROUPS_MAX)] | None = None
    last_seqs: Annotated[dict[GroupIndex, Seq], msgspec.Meta(max_length=GROUPS_MAX)] | None = None


class StreamNack(msgspec.Struct, frozen=True, array_like=True):
    """A unicast request to retransmit datagrams of `session`. The ranges are inclusive."""

    session: Seq
    ranges: Annotated[
        list[tuple[Seq, Seq]], msgspec.Meta(min_length=1, max_length=NACK_RANGES_MAX)
    ]


class Challenge(msgspec.Struct, frozen=True, array_like=True):
    """A unicast request that the sender of an unaccepted session prove that it is live."""

    nonce: Nonce


class ChallengeReply(msgspec.Struct, frozen=True, array_like=True):
    """The unicast reply to a challenge, with the sender's session and its last DELTAS seq.

    The receiver gets everything up to that seq from a snapshot.
    """

    nonce: Nonce
    session: Seq
    seq: Seq


class PathProbe(msgspec.Struct, frozen=True, array_like=True):
    """A unicast datagram that tests a link or segment twice a second, padded to test a size.

    `heard` reports what the sender receives from the node `to` on each path: the largest probe,
    and whether multicast arrives (`sync.peers.link_state`). On every path that it reports with the
    full size, such a probe has arrived within `full_age_ms`. A probe with `is_brief` has no
    padding, and says nothing about sizes.
    """

    to: NodeId
    heard: Annotated[dict[LinkName, tuple[DatagramBytes, bool]], msgspec.Meta(max_length=WAYS_MAX)]
    padding: Annotated[bytes, msgspec.Meta(max_length=PADDING_BYTES_MAX)] = b""
    full_age_ms: Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)] | None = None
    is_brief: bool = False


class FlowOffer(msgspec.Struct, frozen=True, array_like=True):
    """A flow that a director offers to an owner.

    `flow` is the director's number for it, `orig` its packed original tuple, and `life` its
    contribution. `path` is how the director routes it (`sync.handoff.routing`).
    """

    flow: Seq
    orig: Annotated[bytes, msgspec.Meta(max_length=40)]
    life: int
    path: Seq = 0


class HandoffOrder(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A director's unicast message to an owner, with flows to release and flows to take over.

    An order with neither has room for `macs`, the addresses of the director's links.
    """

    to: NodeId
    group: GroupIndex
    number: Seq
    run: Seq
    releases: list[Seq]
    offers: list[FlowOffer]
    macs: list[Mac] = []


class FlowEnd(msgspec.Struct, frozen=True, array_like=True):
    """An owner's request that the director take a flow back.

    The flow is closing and is in `tcp_state`, or its entry is gone if that is 0. `doubtful` means
    that the kernel did not know the windows, so the closing packet may be forged. `other_path`
    means that the flow is alive, but the owner would route it differently.
    """

    flow: Seq
    tcp_state: Annotated[int, msgspec.Meta(ge=0, le=8)] = 0
    doubtful: bool = False
    other_path: bool = False


class HandoffAnswer(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """An owner's reply to an order, with the refused offers and the flows that have ended.

    The order was carried out if it named this `run`. `why_not` is why the owner cannot take flows.
    `macs` has the MAC addresses of its links, sorted by link name. `backlog` is the number of
    packets that wait for its inspection engine, or None if it cannot inspect the director's flows.
    Nothing reads `compares_paths`. It keeps `backlog` at its position in the array.
    """

    to: NodeId
    group: GroupIndex
    number: Seq
    run: Seq
    why_not: Annotated[str, msgspec.Meta(max_length=WHY_BYTES_MAX)]
    load: Annotated[float, msgspec.Meta(ge=0, le=1)]
    macs: list[Mac]
    refused: list[Seq]
    ends: list[FlowEnd]
    compares_paths: bool = False
    backlog: Annotated[int, msgspec.Meta(ge=0, le=BACKLOG_MAX)] | None = None


class HeldPacket(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A first packet that reached a group's former holder, for the new one (`sync.held_packets`).

    `source` is the MAC that has sent the IP packet to the group's `interface`.
    """

    to: NodeId
    group: GroupIndex
    interface: LinkName
    source: Mac
    packet: Annotated[bytes, msgspec.Meta(min_length=IP_HEADER_BYTES_MIN)]


Handoff = HandoffOrder | HandoffAnswer | HeldPacket
Control = Beacon | StreamNack | Challenge | ChallengeReply | PathProbe | Handoff

_decoders: dict[MessageType, msgspec.msgpack.Decoder[Control]] = {
    MessageType.BEACON: msgspec.msgpack.Decoder(Beacon),
    MessageType.NACK: msgspec.msgpack.Decoder(StreamNack),
    MessageType.CHALLENGE: msgspec.msgpack.Decoder(Challenge),
    MessageType.CHALLENGE_REPLY: msgspec.msgpack.Decoder(ChallengeReply),
    MessageType.PROBE: msgspec.msgpack.Decoder(PathProbe),
    MessageType.HANDOFF: msgspec.msgpack.Decoder(Handoff),
}
_encoder = msgspec.msgpack.Encoder()


def control_type(control: Control) -> MessageType:
    """Return the datagram type that carries this control message."""
    match control:
        case Beacon():
            return MessageType.BEACON
        case StreamNack():
            return MessageType.NACK
        case Challenge():
            return MessageType.CHALLENGE
        case ChallengeReply():
            return MessageType.CHALLENGE_REPLY
        case PathProbe():
            return MessageType.PROBE
        case HandoffOrder() | HandoffAnswer() | HeldPacket():
            return MessageType.HANDOFF
        case _:
            assert_never(control)


def encode_control(control: Control) -> bytes:
    """Encode a control message as the payload of a datagram of its `control_type`."""
    return _encoder.encode(control)


def nack_ranges(datagram_bytes: int) -> int:
    """Return the number of ranges that fit into a NACK in a datagram of this size."""
    # msgpack: an array of two, the session, the head of an array; an array of two seqs each.
    room = datagram_bytes - HEADER_BYTES - TAG_BYTES - 13
    return min(room // 19, NACK_RANGES_MAX)


def offers_room(datagram_bytes: int) -> int:
    """Return how many flows the director can offer to an owner in one datagram of this size.

    Each offer takes at most 70 bytes. Seven released flows take less room than one offer.
    """
    return (datagram_bytes - HEADER_BYTES - TAG_BYTES - 29) // 70


def ends_room(datagram_bytes: int) -> int:
    """Return the number of ends that fit into an answer with eight links and all offers
    refused.
    """
    rest = 108 + WHY_BYTES_MAX + 9 * offers_room(datagram_bytes)
    return (datagram_bytes - HEADER_BYTES - TAG_BYTES - rest) // 13


def padded(probe: PathProbe, payload_bytes: int) -> PathProbe:
    """Return the probe padded to `payload_bytes`, or unchanged if it is already longer.

    The result may be one byte short, because MessagePack needs two length bytes above 255.
    """
    left = payload_bytes - len(encode_control(probe))
    padding = bytes(max(left if left < 256 else max(left - 1, 255), 0))
    return msgspec.structs.replace(probe, padding=padding)


def decode_control(type: MessageType, payload: bytes) -> Control:  # noqa: A002
    """Decode the decrypted payload of a control datagram. Raises WireError if it is invalid."""
    assert type is not MessageType.DELTAS, "deltas are not control"
    try:
        control: Control = _decoders[type].decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise SyncDatagramError("bad_payload", f"{type.name}: {error}") from None
    if isinstance(control, StreamNack) and any(first > last for first, last in control.ranges):
        raise SyncDatagramError("bad_payload", "NACK: a range ends before it begins")
    return control
