"""The requests and the reply of hafwd's API, and their msgpack encoding. Pure types.

A request is a struct that is tagged by its class name, so these names are part of the protocol.
`hafw.node.api_server` has the socket.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from hafw.base.errors import PeerError


class _Request(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """The base class of all requests to hafwd, which tags each with its class name."""


class Ping(_Request, frozen=True):
    """A request to check that hafwd is alive. The result has ``node``, ``pid`` and ``release``."""


class Status(_Request, frozen=True):
    """A request for the node's current status. The result has the tables of `hafwctl status`."""


class Metrics(_Request, frozen=True):
    """A request for the metrics. The result's ``page`` is the text of the Prometheus endpoint."""


class ConfigRequest(_Request, frozen=True, omit_defaults=True):
    """A request about a revision, for all nodes but `without`.

    `show` returns the ``number``, the ``text`` of cluster.yaml and the policy's ``pack``. The
    other verbs return a `hafw.revisions.result.RevisionResult`, and do not wait for the nodes.
    `discard` replaces this gateway's edits of the services' files with the revision in force.
    `preview` only counts the connections that `file`, or else revision `number`, would end.
    """

    verb: Literal[
        "apply", "confirm", "rollback", "progress", "show", "acknowledge", "discard", "preview"
    ]
    user: str = "root"
    file: str = ""
    number: int | None = None
    confirm_s: float = 0.0
    without: tuple[str, ...] = ()
    is_policy: bool = False
    """`file` is a policy, and the rest of the revision stays as it is."""
    force: bool = False
    """Apply `file` even if it reverts changes that were made since its base revision."""
    dry_run: bool = False
    """Make all checks and return the result that the change would have, but decide nothing."""
    may_restart: bool = False
    """Decide even if nodes must restart or edits are overwritten. Otherwise that is a plan."""
    accepted: tuple[str, ...] = ()
    """The risks of an earlier plan to which the operator has agreed. Any other makes a plan."""
    base: int | None = None
    """The revision on which the change is based. It is refused if another one is in force."""
    texts: dict[str, str] = {}
    """In place of `file`: what to change in `base`, by the paths in its site directory."""
    nodes: tuple[str, ...] = ()
    """The nodes whose progress is wanted."""
    comment: str = ""
    """What the history says about the new revision, or about the end of a trial."""
    local: bool = False
    """Decide for this node alone, which needs no majority, and offer the revision to nobody."""
    keep: bool = False
    """Let the connections go on that the revision refuses."""
    sessions: tuple[str, ...] = ()
    """The operator's ssh sessions, which never end: each as its client's address and port."""


class Asker(msgspec.Struct, frozen=True):
    """Who wants a change of hosts or VPN users, and how."""

    user: str = "root"
    comment: str = ""
    """The reason, for the history or for the record of a ban."""
    dry_run: bool = False
    force: bool = False
    """Go on even if that locks somebody out, or overwrites an edit of a service's file."""
    client: str = ""
    """The address of the HTTP client, which a block must spare."""


class ListHosts(_Request, frozen=True):
    """A request for a `hafw.runtime.clients.hosts.HostList`."""

    rates: bool = True


class ListNames(_Request, frozen=True):
    """A request for a `hafw.runtime.clients.hosts.Named` of each name in hosts.yaml."""


class ChangeHost(_Request, frozen=True):
    """A request for one job with a host. The result is a `hafw.runtime.clients.hosts.HostResult`.

    Send it with `hafw.features.operations.host_jobs.change_host`, which blocks and unblocks
    hosts itself.
    """

    verb: Literal["name", "reserve", "forget", "block", "unblock"]
    host: str
    """A declared name, a MAC or an address."""
    name: str = ""
    address: str = ""
    """The address to reserve: "" for the one that the host has, or "none" to release it."""
    timeout_s: float = 0.0
    asker: Asker = Asker()


class ListVpnUsers(_Request, frozen=True):
    """A request for a `hafw.runtime.clients.vpn.VpnList`."""


class AddVpnUser(_Request, frozen=True):
    """A request for a new VPN user. The result is a `hafw.runtime.clients.vpn.VpnResult`."""

    name: str
    public_key: str
    tunnel: str = ""
    """The interface of a WireGuard service, or "" for the first tunnel of hosts.yaml."""
    endpoint: str = ""
    """What this user and later ones dial, or "" to leave that as it is."""
    asker: Asker = Asker()


class PlanVpnTunnel(_Request, frozen=True):
    """A request for the `hafw.runtime.clients.vpn.TunnelPlan` that a new user needs."""

    user: AddVpnUser


class RemoveVpnUser(_Request, frozen=True):
    """A request to revoke a user. The result is a `hafw.runtime.clients.vpn.VpnResult`."""

    name: str
    asker: Asker = Asker()


class Trace(_Request, frozen=True):
    """A request to trace a packet in the warm worker.

    `task` and the result's ``report`` are the JSON of `hafw.features.operations.trace_task`.
    """

    task: bytes


class EndedFlows(_Request, frozen=True):
    """A request for how far the gateways are with ending the flows that a change refuses.

    The result has a `hafw.ledger.decisions.FlowProgress` for each gateway that answers.
    """


class RecordEnded(_Request, frozen=True):
    """A request to tell all gateways of the flows that `hafw.features.ended.files` has submitted.

    The result's ``current`` has the other gateways whose ended flows this one knows.
    """


class SetChange(_Request, frozen=True):
    """A request to change live lists on all gateways. The entries are in `file`, as they may be
    many.

    The file holds `hafw.lists.spans.Lists`. The result has ``errors`` by gateway (empty
    for success) and ``away``.
    """

    file: str


class LiveSets(_Request, frozen=True):
    """A request for the names of the kernel's sets of all live lists. The result has ``sets``,
    and ``sources`` with the facts about each refreshed list.
    """


class RefreshSet(_Request, frozen=True):
    """A request to fetch a refreshed list now. The result has ``changed``, ``error`` and
    ``warnings``.
    """

    name: str
    dry_run: bool = False


class Move(_Request, frozen=True, omit_defaults=True):
    """A request to move a group to a target node. With `force`, send it to the target's hafwd."""

    group: str
    target: str
    wait_s: float
    force: bool = False
    dry_run: bool = False


class SyncVerify(_Request, frozen=True):
    """A request to compare the replicated flows with the holder's.

    The result's ``groups`` has a `hafw.base.ipc.messages.SyncVerdict` for each group, with its
    name.
    """


class SyncResync(_Request, frozen=True):
    """A request to fetch all replicated flows again.

    The result has the names of the ``groups`` that are fetched, and the reason for each that is
    ``refused``.
    """


class DrillsChanged(_Request, frozen=True):
    """A request to read the drill log again. `ended` is a lab drill to add to it first, as
    JSON.
    """

    ended: bytes = b""


class RunningFile(_Request, frozen=True):
    """A request for the cluster.yaml that hafwd runs. The result has its ``text``."""


class RestartNodes(_Request, frozen=True):
    """A request to begin a rolling restart of some nodes, or of all if none is named.

    The result has the ``nodes`` in their order. `step_s` limits the time for each step.
    """

    nodes: tuple[str, ...]
    step_s: float
    dry_run: bool = False


class Package(msgspec.Struct, frozen=True):
    """A .deb file on the gateway that leads an upgrade."""

    path: str
    name: str
    version: str = ""
    architecture: str = ""
    size: int = 0
    sha256: str = ""


class Work(msgspec.Struct, frozen=True):
    """What an upgrade does on each node: install `packages` or the `system`'s updates."""

    packages: tuple[Package, ...] = ()
    system: bool = False
    reboot: bool = False
    """If True, a node reboots even if no update needs that."""
    allow_downgrades: bool = False
    trial_s: float = 60.0
    """How long an upgraded gateway carries the traffic before the next one is changed."""

    @property
    def installs(self) -> bool:
        """True unless the nodes only reboot."""
        return bool(self.packages or self.system)


class UpgradeNodes(_Request, frozen=True):
    """A request to begin an upgrade of some nodes, or of all if none is named.

    The result has the ``steps`` of each node in their order, and what is ``remaining`` for the
    nodes that are left out. The request is refused unless it includes just the `confirmed` nodes.
    """

    work: Work
    nodes: tuple[str, ...]
    step_s: float
    confirmed: tuple[str, ...] = ()
    dry_run: bool = False


class RotateKey(_Request, frozen=True):
    """A request to rotate the sync key on all gateways but those in `without`.

    The result has the ``gateways``, and the number (``key``) and ``fingerprint`` of their key.
    """

    without: tuple[str, ...] = ()
    dry_run: bool = False


class SendTestMessage(_Request, frozen=True):
    """A request to notify one receiver, or all. The result has ``errors`` by receiver."""

    receiver: str = ""


Request = (
    Ping
    | SendTestMessage
    | RotateKey
    | RunningFile
    | RestartNodes
    | UpgradeNodes
    | Status
    | Metrics
    | ConfigRequest
    | ListHosts
    | ListNames
    | ChangeHost
    | ListVpnUsers
    | AddVpnUser
    | PlanVpnTunnel
    | RemoveVpnUser
    | Trace
    | EndedFlows
    | RecordEnded
    | SetChange
    | LiveSets
    | RefreshSet
    | Move
    | DrillsChanged
    | SyncVerify
    | SyncResync
)


class Reply(msgspec.Struct, frozen=True):
    """hafwd's answer to a request: a `result` if `ok`, else an `error` for a person to read."""

    ok: bool
    error: str = ""
    result: dict[str, Any] = {}


_encoder = msgspec.msgpack.Encoder()
_request_decoder = msgspec.msgpack.Decoder(Request)
_reply_decoder = msgspec.msgpack.Decoder(Reply)


def encode(message: Request | Reply) -> bytes:
    """Encode a request or a reply as msgpack."""
    return _encoder.encode(message)


def decode_request(message: bytes) -> Request:
    """Decode a request to hafwd. Raises PeerError if it is malformed."""
    try:
        request: Request = _request_decoder.decode(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise PeerError(f"not a request of hafwd's API: {error}") from None
    return request


def decode_reply(message: bytes) -> Reply:
    """Decode a reply of hafwd. Raises PeerError if it is malformed."""
    try:
        return _reply_decoder.decode(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise PeerError(f"not a reply of hafwd's API: {error}") from None
