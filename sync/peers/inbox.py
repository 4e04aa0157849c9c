"""The receiving end of the stream: decrypts and orders datagrams, and answers control messages.

Nothing is parsed before its tag is verified. Except for a challenge, a message is acted on only if
it belongs to an accepted session and is not a replay. A payload that cannot be decoded is dropped
whole and counted, and the node carries on.
"""

from __future__ import annotations

import secrets
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from random import random
from typing import assert_never

import msgspec

from hafw.base.crypto.replay_window import ReplayWindow
from sync.peers.audience import Audience
from sync.peers.incoming_stream import (
    Deliver,
    SendChallenge,
    SendNack,
    SessionAccepted,
    StreamBroken,
    StreamEffect,
    StreamReceiver,
)
from sync.peers.link_state import BRIEF, ArrivalPath
from sync.peers.outbox import STAMP, Outbox
from sync.peers.reachability import PeerReachability
from sync.peers.transport import Transport
from sync.wire.control import (
    CHALLENGE_BYTES,
    Ack,
    Beacon,
    Challenge,
    ChallengeReply,
    HandoffAnswer,
    HandoffOrder,
    HeldPacket,
    PathProbe,
    StreamNack,
    decode_control,
    nack_ranges,
)
from sync.wire.datagram import (
    HEADER_BYTES,
    TAG_BYTES,
    Header,
    MessageType,
    Opener,
    SyncDatagramError,
    UnknownKeyError,
    parse_header,
)
from sync.wire.delta import DeltaError
from sync.wire.delta_codec import BY_REFERENCE, Deltas, Read

CHALLENGES_ANSWERED_PER_S = 100
"""The limit for each peer."""
CHALLENGES_REMEMBERED_MAX = 4096
"""The limit for each peer. A peer draws a new nonce for each challenge, so a repeated nonce is a
copy from another link or a replay, and its answer was already sent over all links.
"""
UNKNOWN_KEY_S = 10.0
"""How long a datagram that was encrypted with an unknown key is remembered."""


class ReceivedDeltas(msgspec.Struct, frozen=True):
    """The decoded deltas of one received datagram, in order.

    `delay_from_ns` is the sender's timestamp if both nodes share a clock, else 0.
    """

    sender_id: int
    seq: int
    deltas: Deltas
    epoch: int
    delay_from_ns: int


Incoming = ReceivedDeltas | SessionAccepted | StreamBroken


class Inbox:
    """Authenticates the peers' datagrams, returns their deltas in order, and handles control
    ones.
    """

    def __init__(
        self,
        keys: Mapping[int, bytes],
        node_id: int,
        cluster_id: int,
        outbox: Outbox,
        transport: Transport,
        *,
        boot: int,
        reach: PeerReachability,
        read: Read = BY_REFERENCE,
        audience: Audience | None = None,
    ) -> None:
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._peers = frozenset(transport.peer_ids)
        self._audience = audience or Audience(None, dict.fromkeys(self._peers))
        self.opener = Opener(keys, cluster_id=cluster_id, senders=self._peers)
        self._outbox = outbox
        self._transport = transport
        self._boot = boot
        self._reach = reach
        self._read = read
        self.stream = StreamReceiver(
            draw_nonce=lambda: secrets.token_bytes(CHALLENGE_BYTES),
            spread=random if len(self._peers) > 1 else lambda: 0.0,
        )
        self._windows: dict[tuple[int, int, MessageType], ReplayWindow] = {}
        self._boots: dict[int, int] = {}
        self._budget_at = 0.0
        self._challenges_left: dict[int, int] = {}
        self._answered: dict[int, OrderedDict[bytes, None]] = {}
        self.counters: Counter[str] = Counter()
        self.handoffs: list[tuple[int, int, HandoffOrder | HandoffAnswer]] = []
        """Received hand-off messages with their sender and session. The main loop takes them after
        the preceding deltas are applied.
        """
        self.held_packets: list[HeldPacket] = []
        """Received first packets. The main loop takes them."""
        self.peer_keys = PeerKeys()
        self.beacon_at: dict[int, float] = {}
        """When the last authentic beacon of each peer's accepted session arrived."""
        self._beacon: tuple[bytes | None, int] = None, 0
        """The last such beacon and its sender."""
        self.peer_acks: dict[int, Ack] = {}
        """Each peer's latest acknowledgement of this node's stream."""
        self.pace_heard = False
        """True if a beacon from a partner with a lower id has arrived. The loop resets it."""
        self.epochs: dict[int, int] = {}
        """For each group, the newest epoch in any peer's beacon."""
        self._applied: dict[int, tuple[int, int, float]] = {}
        """For each sender, the applied session and seq, and since when. `_confirmed` has the part
        of that which is acknowledged.
        """
        self._confirmed: dict[int, tuple[int, int, float]] = {}

    def on_datagram(
        self, datagram: bytes, *, now: float, way: ArrivalPath | None = None
    ) -> list[Incoming]:
        """Process one datagram, and return the deltas and stream events that become deliverable.

        `way` is the path on which the datagram arrived, if known.
        """
        if datagram == self._beacon[0]:  # A copy of a verified beacon, from another link.
            self.counters["control_repeated"] += 1
            self._reach.on_beacon(self._beacon[1], way, deaf=None, now=now)
            return []
        try:
            header = parse_header(datagram, cluster_id=self._cluster_id, senders=self._peers)
            if header.type is MessageType.DELTAS and self._is_copy(header):
                self.counters["datagrams_copies"] += 1
                return []  # Each link delivers a copy, which can be dropped unverified.
            payload = self.opener.open_payload(header, datagram)
        except SyncDatagramError as error:
            self.counters[f"refused_{error.reason}"] += 1
            if isinstance(error, UnknownKeyError):
                self.peer_keys.on_unknown(error.sender_id, error.key_id, now)
            elif error.reason == "bad_tag":
                self.peer_keys.on_other(header.sender_id, now)
            return []
        if header.type is MessageType.DELTAS:
            # The epoch can differ between datagrams, and the stream core may deliver the body
            # later, so the epoch is stored in front of the body.
            body = STAMP.pack(header.epoch) + payload
            effects = self.stream.on_datagram(
                header.sender_id, header.session, header.seq, body, now=now
            )
            return self._carry_out(effects, now)
        try:
            return self._on_control(datagram, header, payload, now, way)
        except SyncDatagramError as error:
            self.counters[f"refused_{error.reason}"] += 1
            return []

    def tick(self, *, now: float) -> list[Incoming]:
        """Send the NACKs that are due, and return what becomes deliverable when a gap is given
        up.
        """
        return self._carry_out(self.stream.tick(now=now), now)

    def deadline(self) -> float | None:
        """Return when `tick` is next due, or None."""
        return self.stream.deadline()

    def note_applied(self, whole: Callable[[int], bool], *, now: float) -> None:
        """Record that everything delivered is in the kernel, which advances the acknowledgements.

        A sender's acknowledgement advances only if `whole` returns True for it, meaning that its
        earlier flows are here too.
        """
        for sender_id in self._audience.partners:
            view = self.stream.view(sender_id)
            if view is None:
                continue
            session, seq, _ = self._applied.get(sender_id, (0, 0, now))
            if (session, seq) != (view.session, view.applied_seq):
                self._applied[sender_id] = view.session, view.applied_seq, now
            if session != view.session:
                self._confirmed[sender_id] = view.session, 0, now
            if whole(sender_id):
                self._confirmed[sender_id] = self._applied[sender_id]

    @property
    def applied(self) -> list[tuple[int, int, float]]:
        """A value that changes whenever another datagram of a peer has been applied."""
        return list(self._applied.values())

    def acks(self, *, now: float) -> dict[int, Ack]:
        """Return the acknowledgement for each peer's stream, for the next beacon."""
        acks: dict[int, Ack] = {}
        for sender_id, (session, seq, since) in self._confirmed.items():
            window = self._windows.get((sender_id, session, MessageType.BEACON))
            beacon = 0 if window is None else window.highest
            acks[sender_id] = Ack(session, seq, beacon, int((now - since) * 1e6))
        return acks

    def comparable(self, sender_id: int, sent_ns: int) -> int:
        """Return a sender's timestamp if the sender shares this node's clock, else 0."""
        same_clock = self._boot != 0 and self._boots.get(sender_id) == self._boot
        return sent_ns if same_clock else 0

    # -- control

    def _on_control(
        self, datagram: bytes, header: Header, payload: bytes, now: float, way: ArrivalPath | None
    ) -> list[Incoming]:
        """Handle an authenticated beacon, probe, challenge, reply, NACK or hand-off message."""
        control = decode_control(header.type, payload)
        sender_id = header.sender_id
        session = header.session
        accepted = self.stream.accepted_session(sender_id) == session
        match control:
            case Challenge(nonce):
                self._answer_challenge(sender_id, nonce, now)
            case ChallengeReply(nonce, stated, seq):
                if stated != session:
                    raise SyncDatagramError("bad_payload", "CHALLENGE_REPLY of another session")
                effects = self.stream.on_challenge_reply(sender_id, session, nonce, seq, now=now)
                return self._carry_out(effects, now)
            case Beacon():
                return self._carry_out(self._on_beacon(datagram, header, control, now, way), now)
            case PathProbe():
                # A probe for another node, or one that was seen before, is a replay.
                meant = accepted and control.to == self._node_id
                if meant and way is not None and self._fresh(header):
                    size = HEADER_BYTES + header.payload_bytes + TAG_BYTES
                    self._reach.on_probe(
                        sender_id,
                        way,
                        BRIEF if control.is_brief else size,
                        control.heard,
                        now=now,
                        full_age_ms=control.full_age_ms,
                    )
                return self._carry_out(self.stream.on_sign(sender_id, session, now=now), now)
            case HandoffOrder() | HandoffAnswer():
                if accepted and control.to == self._node_id and self._fresh(header):
                    self.handoffs.append((sender_id, session, control))
            case HeldPacket():
                if accepted and control.to == self._node_id and self._fresh(header):
                    self.held_packets.append(control)
            case StreamNack(stated, ranges):
                if not accepted:
                    self.counters["nacks_unaccepted_session"] += 1
                elif stated != self._outbox.session:
                    self.counters["nacks_other_session"] += 1
                elif self._fresh(header):
                    self._retransmit(sender_id, ranges, header.seq, now)
            case _:
                assert_never(control)
        return []

    def _on_beacon(
        self, datagram: bytes, header: Header, beacon: Beacon, now: float, way: ArrivalPath | None
    ) -> list[StreamEffect]:
        """Record what an authenticated beacon reports, or challenge its session."""
        sender_id = header.sender_id
        session = header.session
        effects: list[StreamEffect] = []
        if self.stream.accepted_session(sender_id) == session:
            fresh = self._fresh(header)
            deaf = self._node_id in beacon.deaf if fresh else None
            self._reach.on_beacon(sender_id, way, deaf=deaf, now=now)
            if not fresh:
                return []
            self.beacon_at[sender_id] = now
            self._beacon = datagram, sender_id
            self._audience.on_beacon(sender_id, beacon.groups)
            self.pace_heard |= sender_id < self._node_id and sender_id in self._audience.partners
            self._boots[sender_id] = beacon.boot
            for group, epoch in beacon.epochs.items():
                self.epochs[group] = max(epoch, self.epochs.get(group, 0))
            self.peer_keys.on_beacon(sender_id, header.key_id, beacon.keys, now)
            self._on_ack(sender_id, beacon.acks.get(self._node_id), now)
            if beacon.last_seqs is not None:
                needed = self._audience.needs_until(beacon.last_seqs)
                effects = self.stream.skip(sender_id, needed, beacon.high_water, now=now)
        return effects + self.stream.on_beacon(
            sender_id, session, beacon.high_water, beacon.low_water, now=now
        )

    def _on_ack(self, peer_id: int, ack: Ack | None, now: float) -> None:
        """Apply a peer's acknowledgement, and release the datagrams that all partners have
        confirmed.
        """
        outbox = self._outbox
        if ack is None or ack.session != outbox.session:
            return
        if ack.seq > outbox.position or ack.beacon > outbox.beacons_said:
            # The peer has received more than this process has sent: the machine was restored from
            # a snapshot, or cloned. The peers would drop this session's datagrams as old.
            self.counters["session_set_back"] += 1
            outbox.begin_session()
            return
        self.peer_acks[peer_id] = ack
        if ack.seq != outbox.ledger.acked(peer_id):
            outbox.ledger.on_ack(peer_id, ack.seq, ack.age_us / 1e6, now=now)
            acked = (outbox.ledger.acked(peer) or 0 for peer in self._audience.partners)
            outbox.ring.release(min(acked, default=0))

    def _is_copy(self, header: Header) -> bool:
        """Return True if a DELTAS datagram with this header has already been delivered."""
        view = self.stream.view(header.sender_id)
        return (
            view is not None and view.session == header.session and header.seq <= view.applied_seq
        )

    def _fresh(self, header: Header) -> bool:
        """Record a control message's seq, and return False if it is a replay or a duplicate."""
        key = (header.sender_id, header.session, header.type)
        window = self._windows.get(key)
        if window is None:
            window = self._windows[key] = ReplayWindow()
        fresh = window.accept(header.seq)
        if not fresh:
            self.counters["control_repeated"] += 1
        return fresh

    def _refill(self, now: float) -> None:
        """Reset the budget for answering challenges, once a second."""
        if now - self._budget_at >= 1.0:
            self._budget_at = now
            self._challenges_left.clear()

    def _answer_challenge(self, sender_id: int, nonce: bytes, now: float) -> None:
        """Answer a peer's challenge with this node's session and position, within a rate limit."""
        # A replayed challenge is harmless, but must not use up the budget for the peer's real
        # ones. So each nonce is answered once, and new nonces at a bounded rate.
        answered = self._answered.setdefault(sender_id, OrderedDict())
        if nonce in answered:
            answered.move_to_end(nonce)
            self.counters["challenges_repeated"] += 1
            return
        self._refill(now)
        left = self._challenges_left.get(sender_id, CHALLENGES_ANSWERED_PER_S)
        if left <= 0:
            self.counters["challenges_not_answered"] += 1
            return
        self._challenges_left[sender_id] = left - 1
        answered[nonce] = None
        if len(answered) > CHALLENGES_REMEMBERED_MAX:
            answered.popitem(last=False)
        self._outbox.flush()
        reply = ChallengeReply(nonce, self._outbox.session, self._outbox.position)
        self._transport.unicast_everywhere(sender_id, self._outbox.seal(reply))

    def _retransmit(
        self, sender_id: int, ranges: list[tuple[int, int]], seq: int, now: float
    ) -> None:
        """Retransmit the datagrams that a peer's NACK asks for."""
        outbox = self._outbox
        transport = self._transport
        repair = outbox.repairer.answer(sender_id, ranges, now=now)
        # The peer takes the next link for each NACK, and `seq` grows by one. So every pair of
        # links is tried, even if each link works in one direction only.
        attempt = seq // max(transport.link_count, 1)
        for wanted in repair.seqs:
            datagram = outbox.ring.get(wanted)
            assert datagram is not None, wanted
            if repair.to_all and sender_id in self._audience.listeners:
                transport.to_all(datagram)
            else:
                transport.unicast(sender_id, datagram, attempt=attempt)

    # -- effects of the stream core

    def _carry_out(self, effects: list[StreamEffect], now: float) -> list[Incoming]:
        """Send the stream core's challenges and NACKs, and return the items for the follower."""
        incoming: list[Incoming] = []
        for effect in effects:
            match effect:
                case Deliver():
                    incoming.append(self._decode(effect))
                case SendChallenge(sender_id, nonce):
                    datagram = self._outbox.seal(Challenge(nonce))
                    self._transport.unicast_everywhere(sender_id, datagram)
                case SendNack(sender_id, session, ranges, attempt):
                    fitting = ranges[: nack_ranges(self._reach.paths.datagram_bytes)]
                    datagram = self._outbox.seal(StreamNack(session, list(fitting)))
                    self._transport.unicast(sender_id, datagram, attempt=attempt)
                case SessionAccepted(sender_id):
                    self.beacon_at[sender_id] = now
                    self._beacon = None, 0
                    for key in [k for k in self._windows if k[0] == sender_id]:
                        del self._windows[key]
                    incoming.append(effect)
                case StreamBroken():
                    incoming.append(effect)
                case _:
                    assert_never(effect)
        return incoming

    def _decode(self, effect: Deliver) -> ReceivedDeltas | StreamBroken:
        """Decode a delivered datagram's deltas. Report a broken stream if they are invalid."""
        body = effect.body
        try:
            (epoch,) = STAMP.unpack_from(body)
            (sent_ns,) = STAMP.unpack_from(body, STAMP.size)
            deltas = self._read(body[2 * STAMP.size :], epoch)
        except (DeltaError, struct.error) as error:
            # This leaves a gap in the sender's flows, which a snapshot fills.
            reason = error.reason if isinstance(error, DeltaError) else "truncated"
            self.counters[f"quarantined_{reason}"] += 1
            seq = effect.seq
            return StreamBroken(
                effect.sender_id, effect.session, seq, seq, f"undecodable: {reason}"
            )
        stamp_ns = self.comparable(effect.sender_id, sent_ns)
        return ReceivedDeltas(effect.sender_id, effect.seq, deltas, epoch, stamp_ns)


# ---- Tracks which sync keys the peers have, from their beacons and rejected datagrams -----------


class PeerKeysView(msgspec.Struct, frozen=True):
    """The keys of one peer.

    `seals` is the id of the key it has encrypted with since `since`. `opens` has the fingerprints
    of the keys it accepts, by id.
    """

    seals: int
    since: float
    opens: Mapping[int, int]


class PeerKeys:
    """Records the sync keys that each peer uses and accepts, and recent key mismatches.

    The beacons passed to it must be authentic and of accepted sessions. Mismatches are
    unauthenticated by nature.
    """

    def __init__(self) -> None:
        self._views: dict[int, PeerKeysView] = {}
        self._unknown: dict[int, tuple[int, float]] = {}
        self._other: dict[int, float] = {}

    def on_beacon(self, peer_id: int, key_id: int, opens: Mapping[int, int], now: float) -> None:
        """Record the keys in a peer's authentic beacon, and clear its mismatches."""
        known = self._views.get(peer_id)
        since = known.since if known is not None and known.seals == key_id else now
        self._views[peer_id] = PeerKeysView(key_id, since, opens)
        self._unknown.pop(peer_id, None)
        self._other.pop(peer_id, None)

    def on_unknown(self, peer_id: int, key_id: int, now: float) -> None:
        """Record that a peer's datagram named a key id that this node does not have."""
        self._unknown[peer_id] = key_id, now

    def on_other(self, peer_id: int, now: float) -> None:
        """Record that a peer's datagram failed authentication, as with another key of the same
        id.
        """
        self._other[peer_id] = now

    def view(self, peer_id: int) -> PeerKeysView | None:
        """Return a peer's keys according to its last beacon, or None."""
        return self._views.get(peer_id)

    def seals(self, peer_id: int) -> int | None:
        """Return the id of the key that a peer encrypts with, or None if it is not known."""
        view = self._views.get(peer_id)
        return None if view is None else view.seals

    def strangers(self, *, now: float) -> dict[int, int]:
        """Return the key id for each peer that recently used a key that this node does not
        have.
        """
        return {
            peer_id: key_id
            for peer_id, (key_id, seen_at) in sorted(self._unknown.items())
            if now - seen_at <= UNKNOWN_KEY_S
        }

    def others(self, *, now: float) -> list[int]:
        """Return the peers that recently used a different key with the id of a local key."""
        return [
            peer_id
            for peer_id, seen_at in sorted(self._other.items())
            if now - seen_at <= UNKNOWN_KEY_S
        ]
