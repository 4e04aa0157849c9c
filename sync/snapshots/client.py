"""The follower's end of a snapshot transfer: one ZeroMQ DEALER socket, one group at a time.

This module only carries messages. `sync.groups.follower` applies them, and decides when to retry
over another link or give up.
"""

from __future__ import annotations

import contextlib
import errno
from collections import Counter
from collections.abc import Callable

import msgspec
import zmq

from hafw.base.crypto.keyring import Keyring
from hafw.kernel.device_list import vrf_of_address
from sync.snapshots.curve import curve_keys
from sync.snapshots.messages import (
    CHUNKS_IN_FLIGHT,
    HANDSHAKE_MS,
    RescueKind,
    SnapshotCredit,
    SnapshotReply,
    SnapshotRequest,
    decode_reply,
    encode_snapshot,
)
from sync.wire.socket_options import is_ipv6, literal

REPLY_BYTES_MAX = 256 << 10
"""The limit for one frame. A chunk encodes at most 128 kB of a dump, and a delta is shorter than
the kernel's message for its entry.
"""
CHUNKS_PER_CREDIT = CHUNKS_IN_FLIGHT // 2


def connect(sock: zmq.Socket[bytes], own: str, address: str, port: int, key: bytes) -> None:
    """Connect a socket to a peer's snapshot server with CURVE keys derived from the sync `key`.

    Raises zmq.ZMQError.
    """
    pair = curve_keys(key, "client")
    sock.linger = 0
    sock.rcvhwm = 256
    sock.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    sock.curve_serverkey = curve_keys(key, "server").public
    sock.curve_publickey = pair.public
    sock.curve_secretkey = pair.secret
    sock.setsockopt(zmq.IPV6, is_ipv6(address))
    if vrf := vrf_of_address(own):
        sock.setsockopt(zmq.BINDTODEVICE, vrf.encode())
    # Bind to the local address of this path, because the peer's firewall accepts only that.
    sock.connect(f"tcp://{literal(own)}:0;{literal(address)}:{port}")


class SnapshotClient:
    """Requests snapshots from a holder and receives the replies. One request is open at a time."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        ring: Keyring,
        *,
        node_id: int,
        ways_to: Callable[[int], list[tuple[str, str, str]]],
        port: int,
        seals: Callable[[int], int | None],
    ) -> None:
        """`ways_to` returns the name, local address and peer address of each path to a peer.
        `seals` returns the id of the key that a peer encrypts with, or None if that is unknown.
        """
        self._context = context
        self._ring = ring
        self._seals = seals
        self._node_id = node_id
        self._ways_to = ways_to
        self._port = port
        self._socket: zmq.Socket[bytes] | None = None
        self._address = ""
        self._key = b""
        self._request = 0
        self.counters: Counter[str] = Counter()

    @property
    def socket(self) -> zmq.Socket[bytes] | None:
        """The ZeroMQ socket to the snapshot server, or None while there is no connection."""
        return self._socket

    @property
    def request(self) -> int:
        """The number of the newest request. Replies to older requests are discarded."""
        return self._request

    def ask(
        self,
        holder_id: int,
        group: int,
        *,
        attempt: int,
        buckets: frozenset[int] | None = None,
        failures: int = 0,
        offer: int = 0,
    ) -> bool:
        """Request a snapshot of a group, or of some buckets, over the link that `attempt` selects.

        `failures` is the number of preceding repairs that did not help. An open connection over
        that link is reused. Return False if no socket could be opened.
        """
        self._request += 1
        if not self._open(holder_id, attempt):
            return False
        self.counters["snapshots_asked"] += 1
        if buckets is not None:
            self.counters["repairs_asked"] += 1
        numbers = bytes(sorted(buckets or ()))
        self._send(
            SnapshotRequest(self._request, self._node_id, group, numbers, failures, offer=offer)
        )
        return True

    def ask_for_rescue(self, peer_id: int, group: int, kind: RescueKind, *, attempt: int) -> bool:
        """Request a peer's replicas of a group that has no holder. Returns what `ask` does."""
        self._request += 1
        if not self._open(peer_id, attempt):
            return False
        self.counters["rescues_asked"] += 1
        self._send(SnapshotRequest(self._request, self._node_id, group, rescue=kind))
        return True

    def ask_for_merge(self, peer_id: int, group: int, *, attempt: int) -> None:
        """Request the flows that a peer has offered, if a socket can be opened."""
        self._request += 1
        if self._open(peer_id, attempt):
            request = SnapshotRequest(
                self._request, self._node_id, group, rescue="any", merge=True
            )
            self._send(request)

    def go_on(self, holder_id: int, group: int, *, attempt: int, have: int) -> bool:
        """Resume the open request at chunk `have`, on a new connection over link `attempt`.

        Return False if no socket could be opened.
        """
        self.close()
        if not self._open(holder_id, attempt):
            return False
        self.counters["snapshots_resumed"] += 1
        self._send(SnapshotRequest(self._request, self._node_id, group, have=have))
        return True

    def _open(self, holder_id: int, attempt: int) -> bool:
        """Ensure a connection to the holder over the selected link. Return False on failure."""
        ways = self._ways_to(holder_id)
        _, own, address = ways[attempt % len(ways)]
        key_id = self._seals(holder_id)
        known = (None if key_id is None else self._ring.get(key_id)) or self._ring.sealing
        if self._socket is None or (self._address, self._key) != (address, known.key):
            self.close()
            try:
                self._connect(own, address, known.key)
            except zmq.ZMQError as error:
                name = errno.errorcode.get(error.errno or 0, error.errno)
                self.counters[f"snapshot_connect_{name}"] += 1
                self.close()
                return False
        return True

    def _connect(self, own: str, address: str, key: bytes) -> None:
        """Open an encrypted ZeroMQ connection to the holder's snapshot server."""
        sock = self._context.socket(zmq.DEALER)
        self._socket = sock
        self._address = address
        self._key = key
        sock.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
        connect(sock, own, address, self._port, key)

    def use_keys(self, ring: Keyring) -> None:
        """Set the keyring for future connections."""
        self._ring = ring

    def credit(self, applied: int, *, done: bool = False) -> None:
        """Acknowledge the chunks below `applied`, so that the server may send more.

        With `done`, the request is finished. While further chunks wait here, several share one
        credit, because each credit wakes two threads on both nodes.
        """
        is_behind = self._socket is not None and zmq.zmq_poll([(self._socket, int(zmq.POLLIN))], 0)
        if done or not is_behind or applied % CHUNKS_PER_CREDIT == 0:
            self._send(SnapshotCredit(self._request, applied, done))

    def receive(self) -> SnapshotReply | None:
        """Return the next reply to the open request without blocking, or None."""
        while self._socket is not None:
            try:
                frames = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return None
            try:
                message = decode_reply(frames[-1])
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                self.counters["snapshot_malformed"] += 1
                continue
            if message.request == self._request:
                return message
        return None

    def close(self) -> None:
        """Close the connection to the snapshot server, if there is one."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, message: SnapshotRequest | SnapshotCredit) -> None:
        """Send a message to the snapshot server, or drop it if that would block."""
        if self._socket is not None:
            with contextlib.suppress(zmq.Again):
                self._socket.send(encode_snapshot(message), zmq.NOBLOCK)
