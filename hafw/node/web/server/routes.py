"""The operations of the HTTP API, from which both the server and its OpenAPI document are made.

Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import Meta

from hafw.features.operations.flow_query import parse_endpoint, parse_port, parse_protocol
from hafw.node.web import contract, model
from hafw.node.web.contract import ApiError, ErrorCode, Name, Request, Scope
from hafw.status.model import StatusDocument

JSON = "application/json"
EVENT_STREAM = "text/event-stream"
METRICS_TEXT = "text/plain; version=0.0.4; charset=utf-8"
STATUS_OF: dict[ErrorCode, int] = {
    "invalid": 400, "unauthorized": 401, "forbidden": 403, "not_found": 404, "not_allowed": 405,
    "refused": 409, "too_large": 413, "rate_limited": 429, "internal": 500, "unavailable": 503,
}  # fmt: skip

Parsed = TypeVar("Parsed")


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of an operation without parameters, and the base class of the others."""


class ScrapeQuery(msgspec.Struct, frozen=True):
    """The query of `/metrics`, which ignores the parameters that a scraper may add."""


class ActiveQuery(NoQuery, frozen=True):
    """The parameters of `/active`."""

    group: Annotated[Name, Meta(description="Ask about this group, not about any.")] = ""


class ListQuery(NoQuery, frozen=True):
    """The parameters for the entries of a live list."""

    limit: Annotated[int, Meta(ge=1, le=contract.ENTRIES_MAX)] = 1000


class FlowSearch(NoQuery, frozen=True):
    """The parameters of a flow search."""

    q: Annotated[
        str,
        Meta(
            max_length=200,
            description="Words that must all match, before or after NAT: one protocol, one "
            "declared name, up to four addresses or networks, and up to four port numbers. An "
            "address may have a port.",
            examples=["tcp 192.0.2.0/24 443"],
        ),
    ] = ""
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    rates: Annotated[
        bool,
        Meta(description="Measure for a second, and return the busiest of up to 10,000 flows."),
    ] = False


class TableQuery(NoQuery, frozen=True):
    """The parameters for the rows of one of the policy's tables."""

    table: contract.Table = "rules"
    q: Annotated[str, Meta(max_length=200, description="Words that a row must all contain.")] = ""
    offset: contract.Number = 0
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100


class HostSearch(NoQuery, frozen=True):
    """The parameters of a search for devices."""

    q: Annotated[
        str,
        Meta(max_length=200, description="Parts of names, MACs or addresses, which all match."),
    ] = ""
    blocked: Annotated[bool, Meta(description="Only the blocked devices.")] = False
    order: contract.HostOrder = "name"
    limit: Annotated[int, Meta(ge=1, le=contract.ENTRIES_MAX)] = 100


class TrafficQuery(NoQuery, frozen=True):
    """The parameters for the flows of one device or VPN user."""

    host: contract.HostKey
    limit: Annotated[int, Meta(ge=1, le=1000)] = 20


class RevisionPair(NoQuery, frozen=True):
    """The numbers of the revisions to compare."""

    old: contract.Number
    new: contract.Number


@dataclass(frozen=True, slots=True)
class Route:
    """One operation. A path may contain ``{name}``, which stands for a `Name`."""

    method: Literal["GET", "POST"]
    path: str
    operation: str
    summary: str
    scope: Scope | Literal["any"] | None
    """The scope that the token needs, or None if there need be no token."""
    answer: Any
    """The type of the JSON response, or else its media type."""
    build: Callable[[str, Any], Request]
    """Returns the request to hafwd, given the name in the path and the body or else the query."""
    query: type[msgspec.Struct] = NoQuery
    body: type[msgspec.Struct] | None = None

    def request(self, name: str | None, query: Mapping[str, str], body: bytes) -> Request:
        """Validate an HTTP request, and return the request to hafwd. Raises ApiError."""
        if name is not None and not (name.isprintable() and _is_name(name)):
            raise ApiError("not_found", "the path does not contain a valid name")
        given = _validated("query", lambda: msgspec.convert(query, self.query, strict=False))
        if (body_type := self.body) is not None:
            given = _validated("body", lambda: msgspec.json.decode(body, type=body_type))
        return self.build(name or "", given)


def _is_name(text: str) -> bool:
    """Return True if the text can be the name of a node, a group or a list."""
    try:
        msgspec.convert(text, Name)
    except msgspec.ValidationError:
        return False
    return True


def _validated(what: str, parse: Callable[[], Parsed]) -> Parsed:
    """Return the result of a parser of client input. Raises ApiError if the input is invalid."""
    try:
        return parse()
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ApiError("invalid", f"invalid {what}: {str(error)[:200]}") from None


def _find_flows(search: FlowSearch) -> contract.FindFlows:
    """Parse the words of a flow search. Raises ValueError or ValidationError."""
    found: dict[str, Any] = {
        "networks": [],
        "ports": [],
        "limit": search.limit,
        "rates": search.rates,
    }
    for word in search.q.lower().split():
        if word.isdecimal():
            found["ports"].append(parse_port(word))
        elif "/" in word or "%" in word:
            found["networks"].append(str(ip_network(word, strict=False)))
        elif "." in word or ":" in word:
            end = parse_endpoint(word)
            found["networks"].append(str(ip_network(end.address)))
            if end.port is not None:
                found["ports"].append(end.port)
        elif _is_name(word) and not _is_protocol(word):
            if found.setdefault("host", word) != word:
                raise ValueError("name only one host")
        elif parse_protocol(word) and found.setdefault("protocol", word) != word:
            raise ValueError("a flow has only one protocol")
    if max(len(found["networks"]), len(found["ports"])) > contract.SEARCHED_MAX:
        raise ValueError(f"name at most {contract.SEARCHED_MAX} addresses and as many ports")
    return msgspec.convert(found, contract.FindFlows)


def _is_protocol(word: str) -> bool:
    """Return True if a word names a protocol."""
    try:
        parse_protocol(word)
    except ValueError:
        return False
    return True


def _words(search: str) -> tuple[str, ...]:
    """Split a search into words. hafwd takes no word that starts like a path or an option."""
    return tuple(filter(None, (word.lstrip("/-") for word in search.split())))


def _read_table(_name: str, query: TableQuery) -> contract.ReadTable:
    """Return the request for the rows of a table."""
    return contract.ReadTable(query.table, _words(query.q), query.offset, query.limit)


def _find_hosts(_name: str, search: HostSearch) -> contract.FindHosts:
    """Return the request for devices."""
    return contract.FindHosts(_words(search.q), search.blocked, search.order, search.limit)


def _read(what: contract.Document) -> Callable[[str, Any], Request]:
    """Return the `Route.build` of an operation that reads one document."""
    return lambda *_: contract.Read(what)


# fmt: off
PUBLIC_ROUTES = (
    Route(
        "GET", "/metrics", "metrics", "This node's metrics for Prometheus.", None, METRICS_TEXT,
        lambda *_: contract.Metrics(), ScrapeQuery,
    ),
    Route(
        "GET", "/health", "health",
        "200 if this node's daemons answer and, on a gateway, it can forward; otherwise 503.",
        None, model.Probe, lambda *_: contract.Health(),
    ),
    Route(
        "GET", "/active", "active", "200 if this node is ACTIVE; otherwise 503.", None,
        model.Probe, lambda _, query: contract.Active(query.group or None), ActiveQuery,
    ),
)
ROUTES = (
    *PUBLIC_ROUTES,
    Route(
        "GET", "/api/v1/token", "token", "The name and the scopes of the caller's own token.",
        "any", model.Access, lambda *_: contract.DescribeToken(),
    ),
    Route(
        "GET", "/api/v1/status", "status", "The document of `hafwctl status --json`.", "read",
        StatusDocument, _read("status"),
    ),
    Route(
        "GET", "/api/v1/overview", "overview", "The verdict, and the root causes with remedies.",
        "read", model.Overview, _read("status"),
    ),
    Route(
        "GET", "/api/v1/events", "events",
        "The events of `hafwctl watch --json` as server-sent events, from the current state on.",
        "read", EVENT_STREAM, _read("status"),
    ),
    Route(
        "GET", "/api/v1/history", "history", "The recorded failovers and switchovers.", "read",
        model.History, _read("history"),
    ),
    Route(
        "GET", "/api/v1/traffic", "traffic", "This node's counters of segments and conntrack.",
        "read", model.Traffic, _read("traffic"),
    ),
    Route(
        "GET", "/api/v1/rules", "rules", "This node's counters of rules that have a comment.",
        "read", model.Rules, _read("rules"),
    ),
    Route(
        "GET", "/api/v1/policy", "policy",
        "A table of the policy in force, with this node's counters.", "read", model.TableRows,
        _read_table, TableQuery,
    ),
    Route(
        "GET", "/api/v1/refused", "refused",
        "The latest packets that this node has refused. The first request starts the recording.",
        "read", model.RefusedPackets, _read("refused"),
    ),
    Route(
        "GET", "/api/v1/trace", "trace", "Whether the policy would pass a packet, and why.",
        "read", model.Trace, lambda _, packet: contract.TracePacket(packet), contract.Packet,
    ),
    Route(
        "GET", "/api/v1/flows", "flows", "Search the cluster's replicated connections.", "read",
        model.Flows, lambda _, query: _validated("search", lambda: _find_flows(query)), FlowSearch,
    ),
    Route(
        "GET", "/api/v1/revisions", "revisions", "The recent configuration revisions.", "read",
        model.Revisions, _read("revisions"),
    ),
    Route(
        "GET", "/api/v1/revisions/diff", "revision_diff",
        "The differences between two revisions, without secrets.", "read",
        model.RevisionDifference, lambda _, pair: contract.CompareRevisions(pair.old, pair.new),
        RevisionPair,
    ),
    Route(
        "GET", "/api/v1/lists", "lists", "The live lists.", "read", model.Lists, _read("lists"),
    ),
    Route(
        "GET", "/api/v1/lists/{name}", "list_entries", "The entries of a live list.", "read",
        model.ListEntries, lambda name, query: contract.ReadList(name, query.limit), ListQuery,
    ),
    Route(
        "POST", "/api/v1/lists/{name}", "change_list", "Change a live list on all gateways.",
        "write", model.Changed, contract.ChangeList, body=contract.ListChange,
    ),
    Route(
        "POST", "/api/v1/groups/{name}/switchover", "switchover",
        "Move a group and its connections to another gateway.", "write", model.Changed,
        contract.MoveGroup, body=contract.Switchover,
    ),
    Route(
        "POST", "/api/v1/nodes/{name}/drain", "drain",
        "Move all groups away from a node, and wait until it can be switched off.",
        "write", model.Changed, contract.DrainNode, body=contract.DrainChange,
    ),
    Route(
        "POST", "/api/v1/nodes/{name}/online", "online", "Allow a node to carry groups again.",
        "write", model.Changed, contract.SetNodeOnline, body=contract.StateChange,
    ),
    Route(
        "GET", "/api/v1/hosts", "hosts", "Find devices that are declared, seen or blocked.",
        "hosts", model.Hosts, _find_hosts, HostSearch,
    ),
    Route(
        "GET", "/api/v1/hosts/traffic", "host_traffic",
        "The busiest connections of one device or VPN user.", "hosts", model.Flows,
        lambda _, query: contract.ReadHostTraffic(query.host, query.limit), TrafficQuery,
    ),
    Route(
        "POST", "/api/v1/hosts/name", "name_host", "Name or rename a device.", "hosts",
        model.Changed, lambda _, body: contract.NameHost(body), body=contract.Naming,
    ),
    Route(
        "POST", "/api/v1/hosts/reserve", "reserve_address",
        "Reserve an address for a named device, or release it.", "hosts", model.Changed,
        lambda _, body: contract.ReserveAddress(body), body=contract.Reservation,
    ),
    Route(
        "POST", "/api/v1/hosts/block", "block_host", "Block a device on all gateways.", "hosts",
        model.Changed, lambda _, body: contract.BlockHost(body), body=contract.Blocking,
    ),
    Route(
        "POST", "/api/v1/hosts/unblock", "unblock_host", "End the block of a device.", "hosts",
        model.Changed, lambda _, body: contract.UnblockHost(body), body=contract.HostJob,
    ),
    Route(
        "POST", "/api/v1/hosts/forget", "forget_host",
        "Remove a device's name and reservation.", "hosts", model.Changed,
        lambda _, body: contract.ForgetHost(body), body=contract.HostJob,
    ),
    Route(
        "GET", "/api/v1/vpn-users", "vpn_users", "The VPN users and their last handshakes.",
        "hosts", model.VpnUsers, lambda *_: contract.ListVpnUsers(),
    ),
    Route(
        "POST", "/api/v1/vpn-users/{name}/add", "add_vpn_user",
        "Add a VPN user, and return the profile and its QR code, once.", "hosts",
        model.NewVpnUser, contract.AddVpnUser, body=contract.VpnAdmission,
    ),
    Route(
        "POST", "/api/v1/vpn-users/{name}/revoke", "revoke_vpn_user",
        "Revoke a VPN user, and end the user's connections.", "hosts", model.Changed,
        contract.RevokeVpnUser, body=contract.Job,
    ),
)
"""All operations. The reference adds these remarks to their summaries:

health: The failure of another node does not count.
overview: It also has the state of each node.
rules: ``metrics.rules_max`` limits the number of rules.
policy: The table ``nft`` has the nft files. A value is cut after 1,000 characters.
refused: The answer has the last 100 packets, each with its rule, and the last 300 groups of
    similar packets. The recording ends ten minutes after the last request. Above 100 packets a
    second it takes samples. While ``hafwctl log`` runs, the status is 409.
trace: The groups' leases last at least 1 s meanwhile, as during a policy load.
revisions: The key ``changes`` says what a revision changed: cluster.yaml (``cluster``), the policy
    (``policy``) or services and their files (``services``). ``comment`` is the text of
    ``--comment``.
revision_diff: The answer has at most 2,000 lines. URLs, commands and classifier code appear as
    ``(hidden 1)``, with another number for another value. ``#`` comments are left out.
lists: The answer has their names and sizes.
online: This ends a drain or maintenance.
add_vpn_user: The tunnel must exist; the first ``hafwctl vpn add`` sets it up.
"""
# fmt: on
