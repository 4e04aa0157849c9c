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
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Annotated

import msgspec

from cluster.lease.burden import DIGEST_BITS, EXTENT_BITS, WEIGHT_BITS, Burden, Cost
from hafw.errors import PeerError
from hafw.ipc.messages import Position

MAGIC = b"HL"
PULSE_MAGIC = b"HP"
"""The start of a pulse, whose format is in `cluster/native/renewer.pxi`."""
VERSION = 2
HEADER = struct.Struct(">2sBBI")
TAG_BYTES = 16
_BLOCK_BYTES = 64
DATAGRAM_BYTES_MAX = 8192
"""Larger datagrams are dropped unread. 15 groups with reasons need less than 2,500 bytes."""
REASON_CHARS_MAX = 80
ECHOES_MAX = 64
TERM_BITS = 48
TERM_MAX = (1 << TERM_BITS) - 1
_COST_BITS = WEIGHT_BITS + EXTENT_BITS + DIGEST_BITS
_ROUTE_BITS = {4: 1, 6: 2}
_ROUTES = tuple(
    frozenset(family for family, bit in _ROUTE_BITS.items() if bits & bit) for bits in range(4)
)

U8 = Annotated[int, msgspec.Meta(ge=0, lt=1 << 8)]
U24 = Annotated[int, msgspec.Meta(ge=0, lt=1 << 24)]
U63 = Annotated[int, msgspec.Meta(ge=0)]
"""The range of counters, epochs, durations and session ids: below 2^63."""
NodeId = Annotated[int, msgspec.Meta(ge=0, le=62)]
GroupIndex = Annotated[int, msgspec.Meta(ge=1, le=15)]
Text = Annotated[str, msgspec.Meta(max_length=400)]


class LeaseMessageBase(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag=True
):
    """The base of lease messages, each encoded as a msgpack array that starts with its tag."""


class GroupBeat(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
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


class AdvertisedVoters(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """A voter set as it is sent in heartbeats, with `members` in ascending order."""

    id: U63
    members: Annotated[tuple[NodeId, ...], msgspec.Meta(min_length=1, max_length=62)]


class Beat(LeaseMessageBase, frozen=True, tag="b"):
    """A node's heartbeat. Like `LeaseRelease`, it is accepted whatever voter set its envelope
    names.

    `voters` is the sender's current set and `next` its stored pending set. `votes` is True if its
    acceptor may vote, and `able` if it may hold groups. `echoes` measures round trips: each entry
    is (node, seq of that node's last heartbeat, nanoseconds since it arrived). An entry for the
    sender itself names the peers whose multicast it receives (`multicast_echo`), and a second one
    its limits for long leases (`limits_echo`). A third has its part in pledges (`pledge_echo`),
    a fourth its latest stall (`stall_echo`), and a fifth its revision (`contest_echo`).
    The entries for node 0 come last.
    The first of them carries the sender's default routes (`routes_echo`), and each further one
    its faults in one group (`burden_echo`).
    """

    era: U24
    votes: bool
    able: bool
    groups: Annotated[list[GroupBeat], msgspec.Meta(max_length=15)]
    echoes: Annotated[list[tuple[NodeId, U63, U63]], msgspec.Meta(max_length=ECHOES_MAX)]
    voters: AdvertisedVoters
    next: AdvertisedVoters | None


def multicast_echo(sender: int, peers: Iterable[int], terms: int = 0) -> tuple[int, int, int]:
    """Encode the peers that need not send `sender` a unicast copy as a `Beat.echoes` entry.

    Older releases ignore the entry and never send one, so they send and get both copies. The
    entry also has the digest of the steady state's terms (`cluster.lease.steady`).
    """
    return sender, sum(1 << peer for peer in peers), terms


def advertised_terms(beat: Beat, *, sender: int) -> int:
    """Return the digest of the terms on which a heartbeat's sender would use pulses, or 0."""
    for named, _, terms in beat.echoes:
        if named == sender:
            return terms
    return 0


def receives_multicast_of(node: int, beat: Beat, *, sender: int) -> bool:
    """Return True if a heartbeat's sender reports that it receives the multicast of `node`."""
    for named, peers, _ in beat.echoes:
        if named == sender:
            return bool(peers >> node & 1)
    return False


def limits_echo(sender: int, longest_ns: int, wait_ns: int) -> tuple[int, int, int]:
    """Encode a node's longest lease, and a wait that outlasts its grants, for `Beat.echoes`.

    The entry must follow `multicast_echo`. It is left out while both have their usual values.
    """
    return sender, longest_ns, wait_ns


def advertised_limits(beat: Beat | None, *, sender: int) -> tuple[int, int]:
    """Return the durations in a heartbeat's `limits_echo`, or zeros if there is none."""
    own = [echo for echo in beat.echoes if echo[0] == sender] if beat else []
    return own[1][1:] if len(own) > 1 else (0, 0)


class PledgeReport(msgspec.Struct, frozen=True, gc=False):
    """A node's part in pledges (`cluster.lease.pledges`). The defaults describe an older release.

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
    - `diskless`: whether an operator lets this process claim without a stored era. It is not sent.
    - `by_wire`: whether it is `forced` by its own look on the wire, and not by an operator.
    """

    term: int = 1
    to: int = 0
    to_term: int = 0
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
    def paired(self) -> bool:
        """True if the node counts the pledge of a gateway to which it has pledged its own vote."""
        return self.sole and bool(self.to)

    @property
    def needs_no_vote(self) -> bool:
        """True if the node's own vote is enough, whether or not its peers are silent."""
        return self.sole and not self.to

    @property
    def is_engaged(self) -> bool:
        """True if the node gives, wants or counts a pledge, or is giving one back."""
        return bool(self.to or self.asks or self.sole or not self.term)


NO_PLEDGE = PledgeReport()
_PLEDGE_FLAGS = (
    "willing",
    "asks",
    "sole",
    "forced",
    "wants_back",
    "leaving",
    "falls_back",
    "by_wire",
)


@lru_cache(maxsize=16)
def pledge_echo(sender: int, report: PledgeReport) -> tuple[int, int, int]:
    """Encode a `PledgeReport` as a `Beat.echoes` entry, which older releases ignore.

    The entry must follow `limits_echo`. Each number has a term above its lowest byte. That byte
    holds the flags in the first number, and the gateway in the second.
    """
    flags = sum(getattr(report, name) << bit for bit, name in enumerate(_PLEDGE_FLAGS))
    return sender, report.term << 8 | flags, report.to_term << 8 | report.to


def advertised_pledge(beat: Beat, *, sender: int) -> PledgeReport:
    """Return the report in a heartbeat's `pledge_echo`, or `NO_PLEDGE` if there is none."""
    own = [echo for echo in beat.echoes if echo[0] == sender]
    return _decode_pledge(own[2][1], own[2][2]) if len(own) > 2 else NO_PLEDGE


@lru_cache(maxsize=64)
def _decode_pledge(first: int, second: int) -> PledgeReport:
    """Return the report in the two numbers of a `pledge_echo`."""
    flags = {name: bool(first >> bit & 1) for bit, name in enumerate(_PLEDGE_FLAGS)}
    return PledgeReport(first >> 8 & TERM_MAX, second & 0xFF, second >> 8 & TERM_MAX, **flags)


class StallReport(msgspec.Struct, frozen=True, gc=False):
    """A node's latest stall (`cluster.lease.stalls.Stall`), which ended `age_ms` ago."""

    number: int
    age_ms: int
    length_ms: int
    lost_groups: int


NO_STALL = StallReport(0, 0, 0, 0)
"""The placeholder before a `contest_echo`."""


def stall_echo(sender: int, report: StallReport) -> tuple[int, int, int]:
    """Encode a stall as a `Beat.echoes` entry after `pledge_echo`. Older releases ignore it."""
    return sender, report.number << 16 | report.age_ms, report.length_ms << 16 | report.lost_groups


def advertised_stall(beat: Beat, *, sender: int) -> StallReport | None:
    """Return the report in a heartbeat's `stall_echo`, or None if there is none."""
    own = [echo for echo in beat.echoes if echo[0] == sender]
    if len(own) < 4:
        return None
    _, first, second = own[3]
    report = StallReport(first >> 16, first & 0xFFFF, second >> 16, second & 0xFFFF)
    return None if report == NO_STALL else report


def contest_echo(sender: int, groups: int, revision: int) -> tuple[int, int, int]:
    """Encode the groups held beside a rival, as a bit mask, and the sender's revision.

    The entry of `Beat.echoes` must follow `stall_echo`. Older releases ignore it.
    """
    return sender, groups, revision


def advertised_contest(beat: Beat, *, sender: int) -> tuple[int, int]:
    """Return the groups and the revision in a heartbeat's `contest_echo`, or zeros."""
    own = [echo for echo in beat.echoes if echo[0] == sender]
    return own[4][1:] if len(own) > 4 else (0, 0)


def routes_echo(
    families: Collection[int], files_digest: int = 0, group_families: Collection[int] = ()
) -> tuple[int, int, int]:
    """Encode the address families (4, 6) that have a default route as a `Beat.echoes` entry.

    The next two bits are `group_families`, whose route leaves by a segment or a group's device.
    The entry also names the sender's cluster.yaml (`cluster.lease.settling`). Older releases
    ignore those bits and that number, or the whole entry.
    """
    bits = _ROUTES.index(frozenset(families)) | _ROUTES.index(frozenset(group_families)) << 2
    return 0, bits, files_digest


def advertised_files(beat: Beat) -> int:
    """Return the digest of the sender's cluster.yaml, or 0 for a witness or an older release."""
    for node, _, digest in beat.echoes:
        if node == 0:
            return digest
    return 0


def advertised_routes(beat: Beat) -> frozenset[int]:
    """Return the address families in which a heartbeat's sender reports a default route."""
    for node, bits, _ in beat.echoes:
        if node == 0:
            return _ROUTES[bits & 3]
    return _ROUTES[0]


def advertised_group_routes(beat: Beat) -> frozenset[int]:
    """Return the `group_families` of a heartbeat's `routes_echo`. An older release has none."""
    for node, bits, _ in beat.echoes:
        if node == 0:
            return _ROUTES[bits >> 2 & 3]
    return _ROUTES[0]


def burden_echo(group: int, burden: Burden, *, synced: bool) -> tuple[int, int, int]:
    """Encode a node's burden in one group as a `Beat.echoes` entry, to follow `routes_echo`.

    `synced` is what `GroupBeat.synced` would be without the faults. Older releases read only the
    first entry for node 0. The first number is the group, then the total cost with its digest. The
    second is `synced`, then the hard cost with its digest.
    """
    total, hard = (
        cost.amount << DIGEST_BITS | cost.digest for cost in (burden.total, burden.hard)
    )
    return 0, group << _COST_BITS | total, synced << _COST_BITS | hard


def advertised_burdens(beat: Beat) -> dict[int, tuple[Burden, bool]]:
    """Return the burden of a heartbeat's sender, and whether it is synced, by group index.

    Groups without faults are missing, and an older release reports none.
    """
    found = {}
    for _, first, second in [echo for echo in beat.echoes if echo[0] == 0][1:]:
        total = _decode_cost(first)
        hard = _decode_cost(second)
        if total.amount and hard.amount <= total.amount:
            found[first >> _COST_BITS & 15] = Burden(total, hard), bool(second >> _COST_BITS & 1)
    return found


def _decode_cost(number: int) -> Cost:
    """Return the cost in the low bits of a number of `burden_echo`."""
    return Cost(*divmod(number % (1 << _COST_BITS), 1 << DIGEST_BITS))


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
    """A forwarded dry run, which asks whether the holder would start the move.

    This is not a flag of `ForwardedMove`, because an array cannot omit a default and older
    releases reject longer arrays. They reject this message too, so an older holder moves nothing.
    """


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


class SessionAck(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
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
        # RFC 2104. Hashing both padded keys in advance saves a fifth of each HMAC's time.
        assert len(key) <= _BLOCK_BYTES
        padded = key.ljust(_BLOCK_BYTES, b"\0")
        self._inner = hashlib.sha256(bytes(octet ^ 0x36 for octet in padded))
        self._outer = hashlib.sha256(bytes(octet ^ 0x5C for octet in padded))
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
        inner = self._inner.copy()
        outer = self._outer.copy()
        inner.update(text)
        outer.update(inner.digest())
        return outer.digest()[:TAG_BYTES]
