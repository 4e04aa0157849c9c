"""What hafwd's API understands: msgpack of one request, a struct tagged by its class name, and one
`Reply` back. `hafw.node.local.server` has the socket. Pure types.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from hafw.errors import PeerError


class _Request(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Base: tagged by class name."""


class Ping(_Request, frozen=True):
    """Answered with ``node`` and ``pid``."""


class Status(_Request, frozen=True):
    """Answered with the tables of `hafw.node.status.rows`, gathered now."""


class Metrics(_Request, frozen=True):
    """Answered with ``page``: what the Prometheus endpoint answers."""


class PolicyShow(_Request, frozen=True):
    """Answered with the row of the table ``policy``."""


class PolicyApply(_Request, frozen=True):
    """Load the policy file (absolute path), all or nothing; empty: the configured one."""

    file: str


class PolicyChange(_Request, frozen=True, omit_defaults=True):
    """For all gateways but those `without`. Answered with ``done`` (facts by gateway), ``away``,
    ``head`` and ``confirm_left_s``; or with ``alone``: why each must load it by itself."""

    verb: Literal["check", "apply", "confirm", "rollback"]
    user: str = "root"
    file: str = ""
    number: int | None = None
    confirm_s: float = 0.0
    without: tuple[str, ...] = ()
    force: bool = False
    """Apply `file` even if it reverts changes that were made since its base generation."""


class SetChange(_Request, frozen=True):
    """`file` has `hafw.policy.stored.spans.Lists`: they may be megabytes. Answered with ``errors``
    by gateway (empty: done) and ``away``."""

    file: str


class LiveSets(_Request, frozen=True):
    """Answered with ``sets``: the kernel's of all live lists."""


class Move(_Request, frozen=True, omit_defaults=True):
    """`hafw.messages.MoveRequest` by names. `force`: asked of the target's hafwd."""

    group: str
    target: str
    wait_s: float
    force: bool = False
    dry_run: bool = False


class SyncVerify(_Request, frozen=True):
    """Answered with ``groups``: a `hafw.messages.SyncVerdict` for each, with the group's name."""


class SyncResync(_Request, frozen=True):
    """Answered with ``groups`` (names) that are fetched again, and ``refused`` (name: why not)."""


class DrillsChanged(_Request, frozen=True):
    """Read `hafw.report.diary` anew. `ended`: a drill of the lab to note there, as JSON."""

    ended: bytes = b""


Request = (
    Ping
    | Status
    | Metrics
    | PolicyShow
    | PolicyApply
    | PolicyChange
    | SetChange
    | LiveSets
    | Move
    | DrillsChanged
    | SyncVerify
    | SyncResync
)


class Reply(msgspec.Struct, frozen=True):
    """`error` is empty if `ok`; one line for a person otherwise."""

    ok: bool
    error: str = ""
    result: dict[str, Any] = {}


_encoder = msgspec.msgpack.Encoder()
_request_decoder = msgspec.msgpack.Decoder(Request)
_reply_decoder = msgspec.msgpack.Decoder(Reply)


def encode(message: Request | Reply) -> bytes:
    return _encoder.encode(message)


def decode_request(message: bytes) -> Request:
    """Raises PeerError."""
    try:
        request: Request = _request_decoder.decode(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise PeerError(f"not a request of hafwd's API: {error}") from None
    return request


def decode_reply(message: bytes) -> Reply:
    """Raises PeerError."""
    try:
        return _reply_decoder.decode(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise PeerError(f"not a reply of hafwd's API: {error}") from None
