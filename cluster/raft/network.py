"""Raft's transport between nodes: one UDP socket per link, with sessions. Shell.

An important message is sent over every link that both nodes have. The first copy counts, and later
ones are dropped by sequence number before decryption. The leader's empty heartbeats and their
replies use the working links in round robin. So a dead link costs nothing, there is no connection
to reopen, and the first vote request after a pause is not lost, as it would be with TCP. Within a
session, messages are delivered in order or not at all: pysyncobj tolerates loss, but not
reordering.

Sessions are those of `cluster.lease.session`. Only keepalives are accepted from a process that has
not echoed this one's random session id, so recorded traffic cannot be replayed. If two machines
have the same id, the one that started last counts. The other is refused and raises an alarm.
"""

from __future__ import annotations

import math
import random
import socket
from collections import Counter
from collections.abc import Callable
from typing import Any, cast

import msgspec

from cluster.lease.session import SessionTable, SessionVerdict
from cluster.lease.wire import Envelope, SessionAck
from cluster.raft.wire import (
    DATAGRAM_BYTES_MAX,
    REPORT,
    Assembler,
    RaftCodec,
    RaftFragment,
    RaftWireError,
    decode_message,
    encode_message,
    split,
)
from hafw.kernel.socket_filter import attach_filter, peer_filter

KEEPALIVE_INTERVAL_S = 0.5
"""The interval of keepalives, which go to every peer over every link.

An idle leader's heartbeats are slightly more frequent, and all keepalives then go out with those,
so that the daemon wakes once for both. The keepalive goes first: if it overtook the heartbeat or
its reply on another link, that message would be dropped as old.
"""
ALIVE_S = 1.6

DUPLICATE_ID_S = 5.0
"""How long the alarm about a duplicate node id lasts after that machine's last datagram."""
_DRAIN_MAX = 64

_IP_FREEBIND = 15
_RECEIVE_BYTES = 1 << 20
_TOS_CS6 = 0xC0


class LinkPlan(msgspec.Struct, frozen=True):
    """One link of this node: its device, its address, and the peers' addresses by node id."""

    name: str
    device: str
    address: str
    peers: dict[int, str]
    on_segment: bool = False
    """True for a link on a segment, where any host can send to this node."""


class PeerFacts(msgspec.Struct, frozen=True):
    """The connection status of a Raft peer.

    `twin` is True if a second machine uses the peer's id. `other_key` is True if everything that
    the peer sends fails authentication.
    """

    id: int
    connected: bool
    age_s: float | None
    twin: bool
    other_key: bool


class _SessionFields(msgspec.Struct, frozen=True):
    """The fields of an envelope that `SessionTable.receive` reads."""

    session: int
    seq: int
    heard: list[SessionAck]


class _Peer(msgspec.Struct):
    """The transport's state for one peer: session, reassembly, and times of last contact."""

    id: int
    assembler: Assembler = msgspec.field(default_factory=Assembler)
    session: int | None = None
    last_seq: int = 0
    heard_at: float | None = None
    sent_at: float = 0.0
    connected: bool = False
    duplicate_at: float | None = None
    other_key_at: float | None = None
    unproven_from: float = 0.0
    unproven_at: float = 0.0
    proven_at: float = 0.0
    heard_on: dict[str, float] = msgspec.field(default_factory=dict)
    turn: int = 0

    def on_unproven_session(self, now: float) -> None:
        """Record a hello from a second session of this peer, and flag a duplicate id if it lasts.

        A restarted process is proven within a moment. A session that stays unproven is another
        machine, which our replies do not reach.
        """
        if now - self.unproven_at > ALIVE_S:
            self.unproven_from = now
        elif now - self.unproven_from > ALIVE_S:
            self.duplicate_at = now
        self.unproven_at = now


class RaftTransport:
    """The encrypted UDP transport for Raft messages and status reports, over all links.

    Sockets are bound to addresses rather than devices, so a recreated device needs neither
    privileges nor any action.
    """

    def __init__(
        self,
        wire: RaftCodec,
        links: list[LinkPlan],
        *,
        node_id: int,
        port: int,
        counters: Counter[str],
        on_message: Callable[[int, dict[str, Any]], None],
        on_report: Callable[[int, bytes], None],
        on_restarted: Callable[[int], None],
        on_connected: Callable[[int, bool], None],
        before_send: Callable[[], None],
        on_refused: Callable[[str, int], None] = lambda _link, _sender: None,
    ) -> None:
        """Open one socket per link. Raises OSError.

        `on_restarted` is called when a peer has a new process, possibly of another release.
        `on_refused` is called with the link and the unverified sender id of a rejected datagram.
        """
        self._wire = wire
        self._node_id = node_id
        self._port = port
        self._counters = counters
        self._on_message = on_message
        self._on_report = on_report
        self._on_restarted = on_restarted
        self._on_connected = on_connected
        self._before_send = before_send
        self._on_refused = on_refused
        rng = random.SystemRandom()
        self._sessions = SessionTable(node_id, lambda: rng.getrandbits(63) or 1)
        self._peers = {peer: _Peer(peer) for link in links for peer in link.peers}
        self._sockets = [(_open(link, port), link) for link in links]

    def sockets(self) -> list[socket.socket]:
        """Return the open sockets, for the main loop to poll."""
        return [opened for opened, _ in self._sockets]

    def receive_from(self, now: float) -> None:
        """Read and handle the waiting datagrams of every link."""
        for opened, link in self._sockets:
            self.receive(opened, link, now)

    def connected(self) -> list[int]:
        """Return the ids of the peers that are reachable."""
        return [peer.id for peer in self._peers.values() if peer.connected]

    def facts(self, now: float) -> list[PeerFacts]:
        """Return the connection status of every peer."""
        return [
            PeerFacts(
                peer.id,
                peer.connected,
                None if peer.heard_at is None else now - peer.heard_at,
                peer.duplicate_at is not None and now - peer.duplicate_at < DUPLICATE_ID_S,
                not peer.connected
                and peer.other_key_at is not None
                and now - peer.other_key_at < ALIVE_S,
            )
            for _, peer in sorted(self._peers.items())
        ]

    # ---- out --------------------------------------------------------------------------------

    def send(self, to: int, message: dict[str, Any], now: float) -> bool:
        """Send a Raft message. Return False if the peer is unreachable; True is no delivery."""
        peer = self._peers.get(to)
        if peer is None or not peer.connected:
            return False
        self._before_send()  # The state that the message reports must be on disk first.
        if message.get("pause"):
            self._send_keepalive(peer, now)
        only = self._next_link(peer, now) if _is_heartbeat(message) else None
        self._send_parts(peer, encode_message(message), only)
        return True

    def send_report(self, to: int, report: bytes, now: float) -> None:
        """Send a status report over all links: one on which the peer is heard may be one-way."""
        del now  # Released callers pass it.
        self._send_parts(self._peers[to], REPORT + report, None)

    def _send_parts(self, peer: _Peer, message: bytes, only: str | None) -> None:
        """Fragment a message and send it over the link `only`, or over all links if None."""
        parts = split(message)
        first = 0
        echo = self._sessions.proven(peer.id) or 0  # A proven session has echoed us: mutual.
        for number, data in enumerate(parts):
            seq = self._sessions.next_seq()
            first = first or seq
            part = RaftFragment(echo, bool(echo), first, number, len(parts), data)
            self._send_over(peer, seq, part, only)

    def _next_link(self, peer: _Peer, now: float) -> str | None:
        """Return the next working link to the peer in round robin, or None for all links."""
        heard = [
            name for name, heard_at in sorted(peer.heard_on.items()) if now - heard_at < ALIVE_S
        ]
        peer.turn += 1
        return heard[peer.turn % len(heard)] if heard else None

    def deadline(self) -> float:
        """Return when `keep_alive` has work next."""
        peers = self._peers.values()
        times = [peer.sent_at + KEEPALIVE_INTERVAL_S for peer in peers]
        times += [(peer.heard_at or 0.0) + ALIVE_S for peer in peers if peer.connected]
        return min(times, default=math.inf)

    def keep_alive(self, now: float) -> None:
        """Send the keepalives that are due, and mark silent peers as disconnected."""
        for peer in self._peers.values():
            if now - peer.sent_at >= KEEPALIVE_INTERVAL_S:
                self._send_keepalive(peer, now)
            if peer.connected and (peer.heard_at is None or now - peer.heard_at > ALIVE_S):
                peer.connected = False
                self._on_connected(peer.id, False)

    def _send_keepalive(self, peer: _Peer, now: float) -> None:
        """Send a keepalive for each of the peer's live sessions, including unproven ones."""
        heard = [heard for heard in self._sessions.heard() if heard.node == peer.id]
        for entry in heard or [SessionAck(peer.id, 0, False)]:
            part = RaftFragment(entry.session, entry.mutual, 0, 0, 0, b"")
            self._send_over(peer, self._sessions.next_seq(), part, None)
        peer.sent_at = now

    def _send_over(self, peer: _Peer, seq: int, part: RaftFragment, only: str | None) -> None:
        """Encrypt one fragment and send it over the link `only`, or over all links if None."""
        datagram = self._wire.seal(peer.id, self._sessions.own, seq, part)
        for opened, link in self._sockets:
            address = link.peers.get(peer.id)
            if address is None or only not in (None, link.name):
                continue
            try:
                opened.sendto(datagram, (address, self._port))
            except OSError:
                self._counters["send_errors"] += 1

    # ---- in ---------------------------------------------------------------------------------

    def receive(self, opened: socket.socket, link: LinkPlan, now: float) -> None:
        """Read and handle up to `_DRAIN_MAX` datagrams from one link, counting rejected ones."""
        for _ in range(_DRAIN_MAX):
            try:
                datagram = opened.recv(DATAGRAM_BYTES_MAX + 1)
            except BlockingIOError:
                return
            except OSError:
                self._counters["receive_errors"] += 1
                return
            try:
                self._on_datagram(datagram, link.name, now)
            except RaftWireError as refusal:
                self._counters[refusal.reason] += 1
                self._on_refused(link.name, datagram[5] if len(datagram) > 5 else 0)

    def _on_datagram(self, datagram: bytes, link: str, now: float) -> None:
        """Authenticate a datagram, check its session, and deliver the message it completes."""
        sender, recipient, session, seq = self._wire.head(datagram)
        peer = self._peers.get(sender)
        if sender == self._node_id:
            raise RaftWireError("own_id_heard")
        if peer is None or recipient != self._node_id:
            raise RaftWireError("not_for_us")
        if session == peer.session and seq <= peer.last_seq:
            self._counters["copies"] += 1
            return  # A duplicate from another link, dropped without decrypting.
        try:
            part = self._wire.open(datagram)
        except RaftWireError as refusal:
            if refusal.reason == "bad_tag":
                peer.other_key_at = now
            raise
        heard = [SessionAck(self._node_id, part.echo, part.mutual)] if part.echo else []
        envelope = cast(Envelope, _SessionFields(session, seq, heard))
        verdict, soon = self._sessions.receive(sender, envelope, now_ns=int(now * 1e9))
        match verdict:
            case SessionVerdict.RETIRED:
                self._counters[verdict.value] += 1
                self._on_refused(link, sender)
                if now - peer.proven_at > ALIVE_S and peer.connected:
                    peer.duplicate_at = now
                return
            case SessionVerdict.REPLAYED:
                self._counters["copies"] += 1
                return
            case SessionVerdict.HELLO:
                self._counters["unproven_session"] += 1
                if peer.connected:
                    peer.on_unproven_session(now)
                if soon:
                    self._send_keepalive(peer, now)
                return
            case SessionVerdict.ACT:
                pass
        if session != peer.session:
            peer.session = session
            peer.last_seq = 0
            peer.proven_at = now
            peer.assembler = Assembler()
            self._on_restarted(peer.id)
            if peer.connected:  # The new process knows nothing of what the old one was sent.
                self._on_connected(peer.id, False)
                peer.connected = False
        if seq <= peer.last_seq:
            raise RaftWireError("overtaken")
        peer.last_seq = seq
        peer.heard_at = now
        peer.heard_on[link] = now
        if soon:
            self._send_keepalive(peer, now)
        if not peer.connected:
            peer.connected = True
            self._on_connected(peer.id, True)
        if part.parts:
            message = peer.assembler.add(part)
            if message is not None and message.startswith(REPORT):
                self._on_report(peer.id, message[len(REPORT) :])
            elif message is not None:
                self._deliver(peer, decode_message(message), now)

    def _deliver(self, sender: _Peer, message: dict[str, Any], now: float) -> None:
        """Pass on a Raft message. If a pause follows it, send the keepalives first."""
        if message.get("pause"):
            for peer in self._peers.values():
                self._send_keepalive(peer, now)
        self._on_message(sender.id, message)

    def close(self) -> None:
        """Close Raft's UDP sockets."""
        for opened in self.sockets():
            opened.close()


def _is_heartbeat(message: dict[str, Any]) -> bool:
    """Return True for a Raft heartbeat or its reply, which the next one makes redundant."""
    kind = message["type"]
    return kind == "next_node_idx" or (
        kind == "append_entries" and not message.get("entries") and "serialized" not in message
    )


def _open(link: LinkPlan, port: int) -> socket.socket:
    """Return a non-blocking UDP socket bound to the link's address. Raises OSError."""
    family = socket.AF_INET6 if ":" in link.address else socket.AF_INET
    opened = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        opened.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # The address may come later.
        if family == socket.AF_INET6:
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _TOS_CS6)
        else:
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _TOS_CS6)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BYTES)
        if link.on_segment:
            attach_filter(opened, peer_filter(link.peers.values()))
        opened.bind((link.address, port))
    except OSError:
        opened.close()
        raise
    return opened
