"""The messages between hafw-webd and hafwd. Pure types.

These types are a security boundary: hafw-webd may be compromised, and hafwd accepts nothing else
from it. No request may carry a path, a policy or a command, and every field has a bound. The
OpenAPI document takes its parameters and bodies from the same types.

On the socket, a message is its length in four bytes and then msgpack.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from hafw.base.errors import HafwError, RefusedError, UnknownOutcomeError

DAEMON = "webd"
CALL_BYTES_MAX = 2 << 20
LENGTH_BYTES = 4
KEEPALIVE_S = 5.0
"""How often a hafw-webd without calls sends the length 0, to show that it does not hang."""
ENTRIES_MAX = 10_000
SEARCHED_MAX = 4
NAME_PATTERN = r"^[a-z][a-z0-9-]{0,31}$"
TOKEN_PATTERN = r"[A-Za-z0-9._~+/=-]{32,128}"

Scope = Literal["read", "write", "hosts"]
Document = Literal[
    "status", "topology", "history", "traffic", "rules", "lists", "revisions", "refused"
]
HostOrder = Literal["name", "traffic"]
Table = Literal["rules", "nat", "marks", "notrack", "nft"]
ErrorCode = Literal[
    "invalid", "unauthorized", "forbidden", "not_found", "not_allowed", "refused", "too_large",
    "rate_limited", "internal", "unavailable",
]  # fmt: skip

Name = Annotated[str, Meta(pattern=NAME_PATTERN, max_length=32)]
Addresses = Annotated[str, Meta(pattern=r"^[0-9a-fA-F:.][0-9a-fA-F:./-]{1,90}$", max_length=91)]
"""An address, a network or a range."""
Address = Annotated[str, Meta(pattern=r"^[0-9a-fA-F:.]{2,45}$", max_length=45)]
AddressOrName = Annotated[
    str,
    Meta(
        pattern=r"^([0-9a-fA-F:.]{2,45}|[a-z][a-z0-9-]{0,31})$",
        max_length=45,
        description="An address or a declared name.",
    ),
]
Port = Annotated[int, Meta(ge=0, le=65535)]
Word = Annotated[str, Meta(pattern=r"^[^\s/-]\S*$", max_length=200)]
Number = Annotated[int, Meta(ge=0, le=1 << 32)]
HostKey = Annotated[
    str,
    Meta(
        pattern=r"^([a-z][a-z0-9-]{0,31}|[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5})$",
        max_length=32,
        description="A declared name or a MAC.",
    ),
]
"""A device. An address would not do: it may have another user by the time of consent."""
# A float, because JSON Schema counts 60.0 as a whole number and msgspec does not.
Seconds = Annotated[float, Meta(ge=1, le=365 * 86400, multiple_of=1)]
DryRun = Annotated[bool, Meta(description="Make all checks, and change nothing.")]


class ApiError(HafwError):
    """The reason why a request of the HTTP API has failed, with a stable code."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code: ErrorCode = code


def error_code(error: HafwError | OSError) -> ErrorCode:
    """Return the API's code for an error. "refused" promises that nothing was changed."""
    if isinstance(error, ApiError):
        return error.code
    if isinstance(error, RefusedError) and not isinstance(error, UnknownOutcomeError):
        return "refused"
    return "unavailable"


class _Strict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of everything that hafwd decodes."""


# ---- the bodies of POST requests ---------------------------------------------------------------


class ListChange(_Strict, frozen=True):
    """A change of a live list on all gateways."""

    action: Literal["add", "remove", "replace"]
    entries: Annotated[
        list[Addresses],
        Meta(min_length=1, max_length=ENTRIES_MAX, description="Addresses, networks or ranges."),
    ]
    timeout_s: Annotated[
        Seconds | None,
        Meta(description="With `add` and `replace`, remove the entries after this time."),
    ] = None
    except_local: Annotated[
        bool, Meta(description="With `add` and `replace`, leave out the cluster's own networks.")
    ] = False
    dry_run: DryRun = False


class Switchover(_Strict, frozen=True):
    """A planned move of a group to another gateway."""

    to: Name
    dry_run: DryRun = False


class StateChange(_Strict, frozen=True):
    """A change of a node's state as a member of the cluster."""

    why: Annotated[
        str, Meta(max_length=100, description="A reason, recorded with the state and the moves.")
    ] = ""
    dry_run: DryRun = False


class DrainChange(StateChange, frozen=True):
    """The drain of a node."""

    wait_s: Annotated[
        float,
        Meta(
            ge=0,
            le=60,
            description="How long to wait until the node can be switched off. 0 only requests the "
            "drain.",
        ),
    ] = 30.0


class Job(_Strict, frozen=True, kw_only=True):
    """A job with a device or a VPN user."""

    why: Annotated[
        str,
        Meta(max_length=100, description="A reason, for the history or the record of a block."),
    ] = ""
    dry_run: DryRun = False


class HostJob(Job, frozen=True):
    """A job with one device."""

    host: HostKey


class Naming(HostJob, frozen=True):
    """A first or a new name for a device."""

    to: Annotated[Name, Meta(description="The device's new name.")]


class Reservation(HostJob, frozen=True):
    """The address that a named device always gets."""

    address: Annotated[Address | None, Meta(description="Null ends the reservation.")]


class Blocking(HostJob, frozen=True):
    """A block of a device."""

    timeout_s: Annotated[Seconds | None, Meta(description="End the block after this time.")] = None


class VpnAdmission(Job, frozen=True):
    """The admission of a user to the VPN."""

    public_key: Annotated[
        str,
        Meta(
            pattern=r"^([A-Za-z0-9+/]{43}=)?$",
            max_length=44,
            description="The user's own key. By default, the profile has a new private key.",
        ),
    ] = ""


# ---- requests ----------------------------------------------------------------------------------


class _Request(_Strict, frozen=True, tag=True):
    """The base class of requests, which tags each with its class name."""


class Metrics(_Request, frozen=True):
    """A request for the metrics in Prometheus's text format."""


class Health(_Request, frozen=True):
    """A request for whether this node works."""


class Active(_Request, frozen=True):
    """A request for whether this node is ACTIVE for a group, or for any."""

    group: Name | None = None


class Authorize(_Request, frozen=True):
    """A request to check the token only, before hafw-webd spends anything on a client."""

    scope: Scope | Literal["any"]


class DescribeToken(_Request, frozen=True):
    """A request for the name and the scopes of the caller's own token."""


class Read(_Request, frozen=True):
    """A request for one of the documents that have no parameters."""

    what: Document


class ReadList(_Request, frozen=True):
    """A request for the first entries of a live list."""

    name: Name
    limit: Annotated[int, Meta(ge=1, le=ENTRIES_MAX)] = 1000


class FindFlows(_Request, frozen=True):
    """A request for the first flows that have the protocol, and all networks and ports."""

    protocol: Annotated[str, Meta(pattern=r"^[a-z0-9]*$", max_length=8)] = ""
    networks: Annotated[tuple[Addresses, ...], Meta(max_length=SEARCHED_MAX)] = ()
    ports: Annotated[tuple[Port, ...], Meta(max_length=SEARCHED_MAX)] = ()
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    rates: bool = False
    host: Name | None = None


class ReadTable(_Request, frozen=True):
    """A request for the rows of one of the policy's tables that contain all the words."""

    table: Table = "rules"
    words: Annotated[tuple[Word, ...], Meta(max_length=100)] = ()
    offset: Number = 0
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100


class CompareRevisions(_Request, frozen=True):
    """A request for the differences between two revisions."""

    old: Number
    new: Number


class Packet(_Strict, frozen=True):
    """The first packet of a flow. A port of 0 is one that is not given."""

    protocol: Annotated[str, Meta(pattern=r"^[a-z0-9]+$", max_length=8, examples=["tcp"])]
    src: AddressOrName
    dst: AddressOrName
    sport: Port = 0
    dport: Port = 0
    ingress: Annotated[
        str,
        Meta(
            pattern=r"^([A-Za-z0-9][A-Za-z0-9_.-]*)?$",
            max_length=32,
            description="The segment or device on which the packet arrives. By default, the "
            "route to its source decides.",
        ),
    ] = msgspec.field(default="", name="in")
    group: Annotated[
        str,
        Meta(
            pattern=r"^([a-z][a-z0-9-]*)?$",
            max_length=32,
            description="The group to whose virtual MAC the packet is sent.",
        ),
    ] = ""


class TracePacket(_Request, frozen=True):
    """A request to trace a packet through a copy of the gateway."""

    packet: Packet


class ChangeList(_Request, frozen=True):
    """A request to change a live list."""

    name: Name
    body: ListChange
    client: Annotated[str, Meta(pattern=r"^[0-9a-f:.]*$", max_length=45)] = ""
    """The address that must not be blocked. hafwd sets it for its worker."""


class MoveGroup(_Request, frozen=True):
    """A request to switch a group over."""

    name: Name
    body: Switchover


class DrainNode(_Request, frozen=True):
    """A request to drain a node."""

    name: Name
    body: DrainChange


class SetNodeOnline(_Request, frozen=True):
    """A request to let a node carry groups again."""

    name: Name
    body: StateChange


class FindHosts(_Request, frozen=True):
    """A request for the first devices whose names, MACs or addresses contain all the words."""

    words: Annotated[tuple[Word, ...], Meta(max_length=100)] = ()
    blocked: bool = False
    order: HostOrder = "name"
    limit: Annotated[int, Meta(ge=1, le=ENTRIES_MAX)] = 100


class ReadHostTraffic(_Request, frozen=True):
    """A request for the busiest flows of one device or VPN user."""

    host: HostKey
    limit: Annotated[int, Meta(ge=1, le=1000)] = 20


class ListVpnUsers(_Request, frozen=True):
    """A request for all VPN users."""


class _HostChange(_Request, frozen=True):
    """The base class of the requests that change one device."""

    body: HostJob

    @property
    def name(self) -> str:
        """The device, for the audit log."""
        return self.body.host


class NameHost(_HostChange, frozen=True):
    """A request to name a device."""

    body: Naming


class ReserveAddress(_HostChange, frozen=True):
    """A request to reserve an address for a device, or to release it."""

    body: Reservation


class BlockHost(_HostChange, frozen=True):
    """A request to block a device."""

    body: Blocking


class UnblockHost(_HostChange, frozen=True):
    """A request to end the block of a device."""


class ForgetHost(_HostChange, frozen=True):
    """A request to remove a device's name and reservation."""


class AddVpnUser(_Request, frozen=True):
    """A request to add a VPN user."""

    name: Name
    body: VpnAdmission


class RevokeVpnUser(_Request, frozen=True):
    """A request to revoke a VPN user."""

    name: Name
    body: Job


PublicRequest = Metrics | Health | Active
HeavyRead = FindFlows | ReadTable | CompareRevisions | TracePacket
ReadRequest = Read | ReadList | HeavyRead
"""What the scope `read` allows."""
WriteRequest = ChangeList | MoveGroup | DrainNode | SetNodeOnline
"""What the scope `write` adds."""
JobRead = FindHosts | ReadHostTraffic | ListVpnUsers
JobChange = (
    NameHost | ReserveAddress | BlockHost | UnblockHost | ForgetHost | AddVpnUser | RevokeVpnUser
)
"""With `JobRead`, what the scope `hosts` allows."""
WorkerRequest = HeavyRead | ChangeList | JobRead | JobChange
Change = WriteRequest | JobChange
Request = PublicRequest | Authorize | DescribeToken | ReadRequest | JobRead | Change
OPERATIONS = {
    ChangeList: "change_list", MoveGroup: "switchover", DrainNode: "drain",
    SetNodeOnline: "online", NameHost: "name_host", ReserveAddress: "reserve_address",
    BlockHost: "block_host", UnblockHost: "unblock_host", ForgetHost: "forget_host",
    AddVpnUser: "add_vpn_user", RevokeVpnUser: "revoke_vpn_user",
}  # fmt: skip
"""The name of each change in the audit log, as in the OpenAPI document."""


class Caller(_Strict, frozen=True):
    """The HTTP client on whose behalf hafw-webd asks. The token is empty if it has sent none."""

    address: Annotated[str, Meta(pattern=r"^[0-9a-f:.]*$", max_length=45)]
    token: Annotated[str, Meta(max_length=128)] = ""


class Call(_Strict, frozen=True):
    """A message to hafwd. Its `Reply` has the same number, and may overtake earlier ones."""

    number: Annotated[int, Meta(ge=0)]
    caller: Caller
    request: Request


class Reply(msgspec.Struct, frozen=True):
    """hafwd's answer to a `Call`: the body of the HTTP response, or an error."""

    number: int
    body: bytes = b""
    code: ErrorCode | None = None
    error: str = ""


class WorkerTask(msgspec.Struct, frozen=True):
    """A request that hafwd passes on to its web worker. hafw-webd cannot send this type."""

    node: str
    config_file: str
    request: WorkerRequest
    token: str = ""
    """The name of the token in whose name a job is done."""
    client: str = ""


def frame(message: Call | Reply) -> bytes:
    """Encode a message for the socket."""
    content = msgspec.msgpack.encode(message)
    return len(content).to_bytes(LENGTH_BYTES) + content
