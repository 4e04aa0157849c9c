"""The wire format of the lease protocol: its messages and their authentication.

::

    0      2      3       4            8                         n-16      n
    +------+-------+--------+------------+-- - - - - - - - - --+-- - - - -+
    | "HL" | version | sender | cluster_id | msgpack Envelope  | tag      |

The version and the sender's id take one byte each, and the cluster id four (big endian). The tag
is HMAC-SHA256 over header and body, truncated to 16 bytes. Its key is SHA-256 over a label, the
cluster id and the content of ``lease.key``.

Before the tag is verified, only the fixed header is read, and only to count errors. An envelope is
sent as identical bytes over every link, so receivers drop duplicates by comparing bytes.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from typing import Annotated

import msgspec

from cluster.lease.burden import Burden
from hafw.base.errors import PeerError
from hafw.base.ipc.messages import Position

MAGIC = b"HL"
PULSE_MAGIC = b"HP"
"""The start of a pulse, whose format is in `cluster/native/renewer.pxi`."""
VERSION = 2
HEADER = struct.Struct(">2sBBI")
TAG_BYTES = 16
DATAGRAM_BYTES_MAX = 8192
"""Larger datagrams are dropped unread. 15 groups with reasons need less than 2,500 bytes."""
REASON_CHARS_MAX = 80
ECHOES_MAX = 64
STAND_INS_MAX = 30
TERM_BITS = 48
TERM_MAX = (1 << TERM_BITS) - 1
NO_ROUTES = frozenset[int]()

U8 = Annotated[int, msgspec.Meta(ge=0, lt=1 << 8)]
U24 = Annotated[int, msgspec.Meta(ge=0, lt=1 << 24)]
U63 = Annotated[int, msgspec.Meta(ge=0)]
"""The range of counters, epochs, durations and session ids: below 2^63."""
NodeId = Annotated[int, msgspec.Meta(ge=0, le=62)]
GroupIndex = Annotated[int, msgspec.Meta(ge=1, le=15)]
Text = Annotated[str, msgspec.Meta(max_length=400)]
Term = Annotated[int, msgspec.Meta(ge=0, le=TERM_MAX)]
Echo = tuple[NodeId, U63, U63]
"""A node, the sequence number of its last heartbeat, and the nanoseconds since that arrived."""


class _Array(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base of the structs that are encoded as msgpack arrays, and so cannot grow."""


class LeaseMessageBase(_Array, frozen=True, tag=True):
    """The base of lease messages, each encoded as a msgpack array that starts with its tag."""


class GroupBeat(_Array, frozen=True):
    """The sender's state of one group, as part of a heartbeat.

    - `promised`: the highest epoch that its acceptor has promised.
    - `active`: the epoch under which its gate is open, or 0.
    - `holder`: the node whose lease its acceptor counts as running, or 0.
    - `synced`, `reason`: whether it could take the group without losing flows, and why not.
    - `synced_seen`: whether it is, or can reach, a synced candidate.
    - `upstream`: whether all its upstream checks pass.
    - `carrier`: whether it has no hard fault. Otherwise `reason` names one, and `synced` is False.
    - `damped`: the nodes that it damps (`cluster.lease.damping`).
    """

    group: GroupIndex
    promised: U63
    active: U63
    holder: NodeId
    synced: bool
    synced_seen: bool
    reason: Text
    upstream: bool = True
    carrier: bool = True
    damped: Annotated[list[NodeId], msgspec.Meta(max_length=62)] = []


class AdvertisedVoters(_Array, frozen=True):
    """A voter set as it is sent in heartbeats, with `members` in ascending order."""

    id: U63
    members: Annotated[tuple[NodeId, ...], msgspec.Meta(min_length=1, max_length=62)]


class PledgeReport(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A node's part in pledges (`cluster.lease.pledges`).

    - `term`: its term as a gateway, or 0 while leases of an earlier term may still run.
    - `to`: the gateway to which its vote is pledged, or 0.
    - `to_term`: that gateway's term, or 0 while the pledge may not be counted yet.
    - `willing`: whether its cluster.yaml allows pledges.
    - `asks`: whether it wants to become or stay the sole voter.
    - `sole`: whether it counts a pledge, so that its own vote is enough unless it is `paired`.
      `forced` is True if an operator has made it the sole voter instead.
    - `wants_back`: whether it asks for the end of its pledge.
    - `leaving`: whether it is stopping in an orderly way.
    - `falls_back`: whether its cluster.yaml allows the two-node rules without the witness.
    - `diskless`: whether an operator lets this process claim without a stored era.
    - `by_wire`: whether it is `forced` by its own look on the wire, and not by an operator.
    """

    term: Term = 1
    to: U8 = 0
    to_term: Term = 0
    willing: bool = False
    asks: bool = False
    sole: bool = False
    forced: bool = False
    wants_back: bool = False
    leaving: bool = False
    falls_back: bool = False
    diskless: bool = False
    by_wire: bool = False

    @property
    def is_engaged(self) -> bool:
        """True if the node gives, wants or counts a pledge, or is giving one back."""
        return bool(self.to or self.asks or self.sole or not self.term)


NO_PLEDGE = PledgeReport()


class StallReport(msgspec.Struct, frozen=True, gc=False):
    """A node's latest stall (`cluster.lease.stalls.Stall`), which ended `age_ms` ago."""

    number: U63
    age_ms: U63
    length_ms: U63
    lost_groups: U63


class WantedLease(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The shortest lease that a node wants (`cluster.lease.tuning`), and the delay behind that.

    `limit` is a `LeaseLimit`. It is text, so that a later release can add to them.
    """

    lease_ms: U24
    limit: Annotated[str, msgspec.Meta(max_length=32)]
    delay_ns: U63 = 0


class StandInReport(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The state of a stand-in of `node` for `holder` (`cluster.lease.stand_in`).

    `number` tells it from the node's earlier ones. `hears_holder` and `has_carried` say whether
    the node has heard the holder, and has let packets in, since the stand-in began.
    """

    group: GroupIndex
    node: NodeId
    holder: NodeId
    number: U63
    is_open: bool = True
    hears_holder: bool = False
    has_carried: bool = False


class NodeReport(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a heartbeat says about its sender, in named and optional fields (ADR 0002).

    A receiver ignores names that it does not know, also in nested maps. A new field needs
    a default that is safe, because the previous release does not send it. Never rename a field, or
    change its type or its default.
    """

    multicast_from: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=62)] = ()
    """The peers whose multicast arrives, so that they need not send a unicast copy."""
    terms: U63 = 0
    """The digest of the terms on which it would use pulses (`cluster.lease.steady`), or 0."""
    longest_lease_ns: U63 = 0
    """The longest lease that it grants, or 0 without long leases."""
    wait_ns: U63 = 0
    """A wait that outlasts all its grants, or 0 without long leases."""
    pledge: PledgeReport = NO_PLEDGE
    stall: StallReport | None = None
    contested: Annotated[tuple[GroupIndex, ...], msgspec.Meta(max_length=15)] = ()
    """The groups that it holds beside a rival."""
    revision: U63 = 0
    """Its revision while a group is contested, and otherwise 0."""
    routes: frozenset[U8] = NO_ROUTES
    """The address families (4, 6) in which it has a default route."""
    group_routes: frozenset[U8] = NO_ROUTES
    """Those of `routes` that leave by a segment or a group's device."""
    files_digest: U63 = 0
    """The digest of a gateway's cluster.yaml (`cluster.lease.settling`)."""
    burdens: dict[GroupIndex, tuple[Burden, bool]] = {}
    """Its burden in each group in which it has faults, and whether it is otherwise synced."""
    marks_answers: bool = False
    """True if it answers a look with its mark while it is ACTIVE (ADR 0073)."""
    lease_ns: U63 = 0
    """Its `lease.lease_ms` if it may take over alone, which sets how soon it would, or else 0."""
    wanted: WantedLease | None = None
    """The lease that it wants, or None if its timers are fixed."""
    spares_arp: bool = False
    """True if it broadcasts no gratuitous ARP at rest, and answers the RARP copies of a look."""
    reannouncements: U63 = 0
    """How often it has begun a new burst of announcements for a group that it held already."""
    stand_in_wait_ms: U24 = 0
    """The wait for a sign of life that it wants, or 0 if it does not know stand-ins."""
    stand_ins: Annotated[tuple[StandInReport, ...], msgspec.Meta(max_length=STAND_INS_MAX)] = ()
    no_stand_in: dict[GroupIndex, Annotated[str, msgspec.Meta(max_length=32)]] = {}
    """The `NoStandIn` of each group in which it is a BACKUP that would not stand in."""


NO_REPORT = NodeReport()


class Beat(LeaseMessageBase, frozen=True, tag="b"):
    """A node's heartbeat, which is accepted whatever voter set its envelope names.

    `voters` is the sender's current set and `next` its stored pending set. `votes` is True if its
    acceptor may vote, and `able` if it may hold groups. `echoes` measures round trips. These
    fields are positional and cannot grow, so new ones belong in `report`.
    """

    era: U24
    votes: bool
    able: bool
    groups: Annotated[list[GroupBeat], msgspec.Meta(max_length=15)]
    echoes: Annotated[list[Echo], msgspec.Meta(max_length=ECHOES_MAX)]
    voters: AdvertisedVoters
    next: AdvertisedVoters | None
    report: NodeReport = NO_REPORT


class LeasePrepare(LeaseMessageBase, frozen=True, tag="p"):
    """The Paxos prepare request, which asks every voter to promise `epoch`."""

    group: GroupIndex
    epoch: U63


class LeaseRelease(LeaseMessageBase, frozen=True, tag="r"):
    """The holder's notice that it has closed its announce gate and gives up the lease `epoch`.

    The lease goes to node `to`, or to any node if that is 0. The new holder opens its gate once it
    has applied the old holder's replication stream up to `position`.
    """

    group: GroupIndex
    epoch: U63
    to: NodeId
    position: Position | None


class Promise(LeaseMessageBase, frozen=True, tag="P"):
    """A voter's reply to `LeasePrepare`: it will accept no epoch below `epoch`.

    `last_*` describes the highest lease that the voter has accepted since it started (0 for none).
    `last_opened` is True if that holder's gate had opened, and `last_in_set` if the lease was
    accepted in the current voter set. `given` is the last release to a specific node that the
    voter received, unless a later lease is known to have opened.
    """

    group: GroupIndex
    epoch: U63
    era: U24
    last_epoch: U63
    last_holder: NodeId
    last_opened: bool
    last_in_set: bool
    given: LeaseRelease | None = None


class Propose(LeaseMessageBase, frozen=True, tag="a"):
    """A request that every voter accept or renew the sender's lease for `lease_ns`.

    `request` numbers the requests of one process, because the holder's deadline counts from when
    the granted request was sent.
    """

    group: GroupIndex
    epoch: U63
    request: U63
    lease_ns: U63
    opened: bool


class LeaseAccepted(LeaseMessageBase, frozen=True, tag="A"):
    """A voter's grant of the `Propose` with the number `request`."""

    group: GroupIndex
    epoch: U63
    request: U63


class LeaseNack(LeaseMessageBase, frozen=True, tag="N"):
    """A voter's refusal of `epoch`.

    The voter has a higher era, has promised a higher epoch, or has granted `leased_to` a lease
    that lasts another `left_ns` by its clock.
    """

    group: GroupIndex
    epoch: U63
    era: U24
    promised: U63
    leased_to: NodeId
    left_ns: U63


class ForwardedMove(LeaseMessageBase, frozen=True, tag="m"):
    """A `MoveRequest` forwarded to the group's holder. It is repeated until answered."""

    request: U63
    group: GroupIndex
    target: U8
    wait_ms: U63
    force: bool = False


class ForwardedDryRun(ForwardedMove, frozen=True, tag="d"):
    """A forwarded dry run, which asks whether the holder would start the move."""


class MoveAnswer(LeaseMessageBase, frozen=True, tag="M"):
    """The holder's `MoveReply` to a `ForwardedMove`."""

    request: U63
    moved: bool
    released: bool
    epoch: U63
    reason: Text


_Move = ForwardedMove | ForwardedDryRun | MoveAnswer
Message = (
    Beat | LeasePrepare | Promise | Propose | LeaseAccepted | LeaseNack | LeaseRelease | _Move
)


class SessionAck(_Array, frozen=True):
    """A session acknowledgement: the sender has received from `session` of `node`.

    `mutual` is True if that session has in turn acknowledged the sender's.
    """

    node: NodeId
    session: U63
    mutual: bool


class Envelope(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The content of one lease datagram: session data and a list of messages.

    `seq` is one sequence over all links. `to` is the recipient, or 0 for all nodes.
    """

    session: U63
    seq: U63
    to: NodeId
    voters_id: U63
    voters_hash: Annotated[str, msgspec.Meta(max_length=16)]
    heard: Annotated[list[SessionAck], msgspec.Meta(max_length=256)]
    messages: Annotated[list[Message], msgspec.Meta(max_length=64)]


class DatagramError(PeerError):
    """A rejected lease datagram. `reason` is the name of the counter to increment."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


def derive_key(master: bytes, *, cluster_id: int) -> bytes:
    """Derive the lease protocol's HMAC key from the shared key and the cluster id."""
    return hashlib.sha256(b"hafw lease v1\0" + cluster_id.to_bytes(4, "big") + master).digest()


class Codec:
    """The encoder and decoder of one cluster's HMAC-authenticated lease datagrams."""

    def __init__(self, key: bytes, *, cluster_id: int, node_id: int) -> None:
        self._key = key
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder = msgspec.msgpack.Decoder(Envelope)

    def seal(self, envelope: Envelope) -> bytes:
        """Encode and sign an envelope as one datagram."""
        header = HEADER.pack(MAGIC, VERSION, self._node_id, self._cluster_id)
        text = header + self._encoder.encode(envelope)
        assert len(text) + TAG_BYTES <= DATAGRAM_BYTES_MAX, len(text)
        return text + self._tag(text)

    def open(self, datagram: bytes) -> tuple[int, Envelope]:
        """Verify and decode a datagram into (sender id, envelope). Raises DatagramError."""
        if len(datagram) < HEADER.size + TAG_BYTES + 1:
            raise DatagramError("truncated")
        if len(datagram) > DATAGRAM_BYTES_MAX:
            raise DatagramError("oversize")
        magic, version, sender, cluster_id = HEADER.unpack_from(datagram)
        if magic != MAGIC:
            raise DatagramError("bad_magic")
        if version != VERSION:
            raise DatagramError("wrong_version")
        if cluster_id != self._cluster_id:
            raise DatagramError("wrong_cluster")
        text = datagram[:-TAG_BYTES]
        if not hmac.compare_digest(self._tag(text), datagram[-TAG_BYTES:]):
            raise DatagramError("bad_tag")
        try:
            return sender, self._decoder.decode(text[HEADER.size :])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            # The sender has our key, so this is a bug or an incompatible release.
            raise DatagramError("malformed") from None

    def _tag(self, text: bytes) -> bytes:
        """Return the truncated HMAC-SHA256 of `text`."""
        return hmac.digest(self._key, text, "sha256")[:TAG_BYTES]
