"""The wire format of Raft: encryption, fragmentation and message validation. Pure.

::

    magic 4s, version u8, sender u8, receiver u8, 0, cluster u32, session u64, seq u64
    AES-256-GCM, nonce = seq, over the msgpack array of `RaftFragment`, with the header as
    associated data

The key is derived from the Raft key, the cluster, the sender and its session. A session is random
and new at each start, so no nonce is reused. Nothing is decoded before it is authenticated.

This replaces pysyncobj's transport (ADR 0013), which unpickles what it receives. Messages are
msgpack of the few dictionaries that pysyncobj sends, with their types checked here (`Message`). A
command in them is one of `cluster.raft.state` or pysyncobj's no-op. Anything else is refused and
counted, so even a holder of the key cannot make a node run code.
"""

from __future__ import annotations

import hmac
import struct
from typing import Annotated, Any

import msgspec

from cluster.raft.state import decode_command
from hafw.base.crypto.cipher import Cipher, cipher_factory
from hafw.base.errors import PeerError

MAGIC = b"hafR"
VERSION = 1
HEAD = struct.Struct("<4sBBBBIQQ")
PART_BYTES_MAX = 1200
"""The message bytes per datagram, few enough that no link needs IP fragmentation."""
DATAGRAM_BYTES_MAX = 1400
PARTS_MAX = 128
MESSAGE_BYTES_MAX = PARTS_MAX * PART_BYTES_MAX
KEYS_MAX = 256
REGULAR, NO_OP = b"\x00", b"\x01"
"""The first byte of a command, by which pysyncobj tells its type."""
REPORT = b"\xc1"
"""The first byte of a status report. No msgpack value, and so no Raft message, starts with it."""

U63 = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class RaftWireError(PeerError):
    """A rejected Raft datagram or message. `reason` is the name of the counter to increment."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


class RaftFragment(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """The payload of one Raft datagram: a message fragment and a session acknowledgement.

    `echo` is the receiver's session as the sender knows it, or 0. `mutual` is True if that session
    has echoed the sender's. `first` is the sequence number of the message's fragment 0. A
    keepalive has `parts` 0.
    """

    echo: U63
    mutual: bool
    first: U63
    part: U63
    parts: Annotated[int, msgspec.Meta(ge=0, le=PARTS_MAX)]
    data: Annotated[bytes, msgspec.Meta(max_length=PART_BYTES_MAX)]


class RaftCodec:
    """The encryption and decryption of one node's Raft datagrams, with AES-256-GCM."""

    def __init__(self, raft_key: bytes, *, cluster_id: int, node_id: int) -> None:
        self._key = raft_key
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._new_cipher = cipher_factory()
        self._ciphers: dict[tuple[int, int], Cipher] = {}
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder = msgspec.msgpack.Decoder(RaftFragment)

    def seal(self, to: int, session: int, seq: int, part: RaftFragment) -> bytes:
        """Encrypt a fragment as one datagram for node `to`."""
        head = HEAD.pack(MAGIC, VERSION, self._node_id, to, 0, self._cluster_id, session, seq)
        nonce = seq.to_bytes(12, "little")
        cipher = self._cipher(self._node_id, session)
        return head + cipher.seal_bytes(nonce, self._encoder.encode(part), head)

    def head(self, datagram: bytes) -> tuple[int, int, int, int]:
        """Return the unauthenticated sender, receiver, session and seq. Raises WireError."""
        if not HEAD.size < len(datagram) <= DATAGRAM_BYTES_MAX:
            raise RaftWireError("wrong_size")
        magic, version, sender, recipient, _, cluster, session, seq = HEAD.unpack_from(datagram)
        if magic != MAGIC or version != VERSION:
            raise RaftWireError("wrong_version")
        if cluster != self._cluster_id:
            raise RaftWireError("wrong_cluster")
        return sender, recipient, session, seq

    def open(self, datagram: bytes) -> RaftFragment:
        """Authenticate, decrypt and decode a datagram. Raises WireError."""
        sender, _, session, seq = self.head(datagram)
        head = datagram[: HEAD.size]
        body = datagram[HEAD.size :]
        plain = self._cipher(sender, session).open_bytes(seq.to_bytes(12, "little"), body, head)
        if plain is None:
            self._ciphers.pop((sender, session), None)
            raise RaftWireError("bad_tag")
        try:
            return self._decoder.decode(plain)
        except msgspec.DecodeError:
            raise RaftWireError("malformed") from None

    def _cipher(self, sender: int, session: int) -> Cipher:
        """Return the cipher of one sender's session, deriving and caching its key."""
        cipher = self._ciphers.get((sender, session))
        if cipher is None:
            label = b"hafw raft 1\0" + self._cluster_id.to_bytes(4, "big")
            label += sender.to_bytes(1, "big") + session.to_bytes(8, "big")
            cipher = self._new_cipher(hmac.digest(self._key, label, "sha256"))
            if len(self._ciphers) >= KEYS_MAX:
                self._ciphers.clear()
            self._ciphers[sender, session] = cipher
        return cipher


def split(message: bytes) -> list[bytes]:
    """Split a message into fragments that fit a datagram. An empty message gives one."""
    assert len(message) <= MESSAGE_BYTES_MAX, len(message)
    places = range(0, max(1, len(message)), PART_BYTES_MAX)
    return [message[offset : offset + PART_BYTES_MAX] for offset in places]


class Assembler:
    """The reassembly of one sender's fragments. A message with a missing fragment is dropped."""

    def __init__(self) -> None:
        self._first = 0
        self._parts: list[bytes] = []

    def add(self, part: RaftFragment) -> bytes | None:
        """Add a fragment. Return the whole message if this was its last, else None."""
        if part.part == 0:
            self._first = part.first
            self._parts = []
        elif part.first != self._first or part.part != len(self._parts):
            self._parts = []
            return None
        self._parts.append(part.data)
        if len(self._parts) < part.parts:
            return None
        message = b"".join(self._parts)
        self._parts = []
        return message


# ---- messages -----------------------------------------------------------------------------------

Entry = tuple[bytes, U63, U63]


class _Message(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="type"):
    """The base of the schemas for pysyncobj's message dictionaries, tagged by ``type``."""


class RequestVote(_Message, frozen=True, tag="request_vote"):
    """A Raft candidate's request for a peer's vote."""

    term: U63
    last_log_index: U63
    last_log_term: U63


class ResponseVote(_Message, frozen=True, tag="response_vote"):
    """A peer's vote for a Raft candidate."""

    term: U63


class AppendEntries(_Message, frozen=True, tag="append_entries"):
    """Raft's AppendEntries: log entries, or a chunk of a dump as (bytes, first, last)."""

    term: U63
    commit_index: U63
    entries: list[Entry] | msgspec.UnsetType = msgspec.UNSET
    prevLogIdx: U63 | msgspec.UnsetType | None = msgspec.UNSET  # noqa: N815 pysyncobj's
    prevLogTerm: U63 | msgspec.UnsetType | None = msgspec.UNSET  # noqa: N815 pysyncobj's
    serialized: tuple[bytes, bool, bool] | msgspec.UnsetType | None = msgspec.UNSET
    pause: bool = False
    """True if the next heartbeat may come late (`cluster.raft.pace`). This key is hafw's own."""


class NextNodeIndex(_Message, frozen=True, tag="next_node_idx"):
    """A follower's reply to `AppendEntries`, with the log index that it needs next."""

    next_node_idx: U63
    reset: bool
    success: bool


class ApplyCommand(_Message, frozen=True, tag="apply_command"):
    """A command that a follower forwards to the leader."""

    command: bytes
    request_id: U63 | msgspec.UnsetType = msgspec.UNSET


class ApplyCommandResponse(_Message, frozen=True, tag="apply_command_response"):
    """The leader's reply to a forwarded command: an error, or its position in the log."""

    request_id: U63
    error: U63 | msgspec.UnsetType = msgspec.UNSET
    log_idx: U63 | msgspec.UnsetType = msgspec.UNSET
    log_term: U63 | msgspec.UnsetType = msgspec.UNSET


Message = (
    RequestVote
    | ResponseVote
    | AppendEntries
    | NextNodeIndex
    | ApplyCommand
    | ApplyCommandResponse
)
_message_decoder = msgspec.msgpack.Decoder(Message)


def encode_message(message: dict[str, Any]) -> bytes:
    """Encode a Raft message as msgpack."""
    return msgspec.msgpack.encode(message)


def decode_message(data: bytes) -> dict[str, Any]:
    """Decode and validate a peer's message for pysyncobj. Raises WireError."""
    try:
        message: Message = _message_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise RaftWireError("malformed_message") from None
    match message:
        case AppendEntries(entries=list(entries)):
            for command, _, _ in entries:
                check_command(command)
        case ApplyCommand(command):
            if command[:1] != REGULAR:
                raise RaftWireError("forged_command")
            check_command(command)
        case ApplyCommandResponse(error=error, log_idx=index, log_term=term):
            if error is msgspec.UNSET and msgspec.UNSET in (index, term):
                raise RaftWireError("malformed_message")
    found: dict[str, Any] = msgspec.msgpack.decode(data)
    return found


def check_command(command: bytes) -> None:
    """Raise WireError unless `command` is pysyncobj's no-op or a valid command of ours.

    pysyncobj's own membership and version commands contain pickles, and are never accepted.
    """
    if command == NO_OP:
        return
    try:
        if command[:1] != REGULAR:
            raise ValueError
        decode_command(command[1:])
    except ValueError:
        raise RaftWireError("forged_command") from None
