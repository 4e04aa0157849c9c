"""The JSON documents that the HTTP API returns. Pure types.

Keys are a contract, and are only ever added. The docstrings appear in the OpenAPI document.
"""

from typing import Literal, TypedDict

from hafw.node.web.contract import ErrorCode, Scope
from hafw.status.model import MoveRow, OnlineState

Urgency = Literal["alarm", "attention", "unknown", "none"]


class Error(TypedDict):
    """Why a request has failed. `code` is stable, and `error` is for people."""

    code: ErrorCode
    error: str


class Probe(TypedDict):
    """The answer of `/health` and `/active`. `ok` is true with status 200, and false with 503."""

    node: str
    ok: bool


class Access(TypedDict):
    """The caller's token, and the node that it has reached."""

    name: str
    scopes: list[Scope]
    node: str
    role: str


class Changed(TypedDict):
    """The outcome of a change. In a dry run, `changed` says whether something would change.

    `effects` says in sentences for people what the change does, or in a dry run would do.
    """

    changed: bool
    dry_run: bool
    effects: list[str]
    warnings: list[str]


# ---- the overview ------------------------------------------------------------------------------


class TopologyNode(TypedDict):
    """A node of cluster.yaml, with the names of its links and segments.

    `interfaces` has the segment of each interface that belongs to one.
    """

    node: str
    role: str
    links: list[str]
    segments: list[str]
    interfaces: dict[str, str]


class TopologyGroup(TypedDict):
    """A group of cluster.yaml. `holder` is its ACTIVE node, or null if none is known."""

    group: str
    holder: str | None
    segments: list[str]
    candidates: list[str]


class Topology(TypedDict):
    """The nodes and groups of the cluster."""

    nodes: list[TopologyNode]
    groups: list[TopologyGroup]


class Consequence(TypedDict):
    """A problem that follows from a root cause. `scopes` are the nodes or groups that have it."""

    scopes: list[str]
    text: str


class Cause(TypedDict):
    """A problem that follows from no other. `remedy` is empty if none is known."""

    scopes: list[str]
    text: str
    title: str
    """The text, after the scopes unless it names them."""
    remedy: str
    consequences: list[Consequence]


class NodeCells(TypedDict):
    """A node's row in `hafwctl status`, as text for people. `-` means unknown."""

    node: str
    role: str
    fit: str
    synced: str
    lag: str
    policy: str
    last_move: str


class Overview(TypedDict):
    """What `hafwctl status` shows on `node`. The texts may change with a release."""

    cluster: str
    node: str
    healthy: bool
    verdict: str
    headline: str
    """The site's state in a few words."""
    urgency: Urgency
    """`alarm` if hosts lack something, or if there is a split brain or no majority."""
    summary: str
    """What hosts have or lack."""
    hosts: OnlineState
    """The `state` of the verdict."""
    at_risk: bool
    """Whether some single loss would not or may not be survived, as `survival` explains."""
    problems: list[Cause]
    warnings: list[Cause]
    nodes: list[NodeCells]
    survival: str
    topology: Topology


class History(TypedDict):
    """All recorded moves, oldest first. A row whose `to` is `-` records a flap damping."""

    moves: list[MoveRow]


# ---- counters and flows ------------------------------------------------------------------------


class SegmentTraffic(TypedDict):
    """The counters of a segment's interface. They restart when the interface is recreated."""

    segment: str
    received_bytes: int
    received_packets: int
    sent_bytes: int
    sent_packets: int


class ConntrackSize(TypedDict):
    """The number of entries in the conntrack table, and its limit."""

    count: int | None
    max: int | None


class Traffic(TypedDict):
    """One node's counters at the Unix time `time_s`. A witness has no `conntrack`."""

    node: str
    time_s: float
    segments: list[SegmentTraffic]
    conntrack: ConntrackSize | None


class RuleCounter(TypedDict):
    """What the rules with the comment `rule` have matched."""

    section: str
    rule: str
    packets: int
    bytes: int


class NamedCounter(TypedDict):
    """A named nftables counter, of hafw's own drops or of an nft file."""

    table: str
    counter: str
    packets: int
    bytes: int


class Rules(TypedDict):
    """One node's rule counters, read `age_s` ago. `age_s` is null if they have not been read."""

    node: str
    age_s: float | None
    left_out: int
    rules: list[RuleCounter]
    counters: list[NamedCounter]


class Flow(TypedDict):
    """A row of `hafwctl flows --json`, with the sums of both directions.

    The figures are null if another gateway forwards the flow. `bits_per_s` needs `rates`.
    """

    group: str
    owner: str
    protocol: str
    state: str
    src: str
    sport: int | None
    dst: str
    dport: int | None
    nat_src: str
    nat_sport: int | None
    nat_dst: str
    nat_dport: int | None
    zone: int
    src_name: str | None
    dst_name: str | None
    packets: int | None
    bytes: int | None
    bits_per_s: float | None


class Flows(TypedDict):
    """The flows that match a search. `truncated` is true if there are more."""

    node: str
    truncated: bool
    flows: list[Flow]
    warnings: list[str]


# ---- the policy in force -----------------------------------------------------------------------


class TableRow(TypedDict):
    """An entry of the policy, such as `rules.3`, with the keys that it sets as text for people.

    The counters are null if the kernel has none for the entry, as for a disabled rule.
    """

    rule: str
    settings: dict[str, str]
    packets: int | None
    bytes: int | None


class TableRows(TypedDict):
    """A part of a table that has `total` rows, of which `matching` match the search."""

    node: str
    total: int
    matching: int
    rows: list[TableRow]


class RefusedPacket(TypedDict):
    """A dropped or rejected packet, as in `hafwctl log --json`.

    For one of hafw's built-in rules, `comment` explains the rule.
    """

    time: str
    action: str
    rule: str | None
    comment: str | None
    in_device: str | None
    out_device: str | None
    protocol: str | None
    src: str | None
    sport: int | None
    dst: str | None
    dport: int | None
    icmp_type: int | None
    icmp_code: int | None
    tcp_flags: list[str] | None


class RefusedGroup(RefusedPacket):
    """The latest of `count` refused packets that differ only in time and source port."""

    count: int


class RefusedPackets(TypedDict):
    """The latest packets that one gateway has refused after the time `since`, newest first.

    `sampled` is true if packets have come too fast for all of them to be recorded.
    """

    node: str
    since: str
    sampled: bool
    packets: list[RefusedPacket]
    groups: list[RefusedGroup]


class TraceStep(TypedDict):
    """An entry of the policy that a traced packet has matched. One in an nft file has no `key`."""

    key: str | None
    file: str
    line: int | None
    text: str


class Trace(TypedDict):
    """What would happen to a packet, as in `hafwctl trace`.

    `replies_blocked` is true if the packet passes, but its destination is blocked.
    """

    node: str
    verdict: str
    why: str
    replies_blocked: bool
    in_device: str
    out_device: str | None
    protocol: str
    src: str
    sport: int | None
    dst: str
    dport: int | None
    nat_src: str
    nat_sport: int | None
    nat_dst: str
    nat_dport: int | None
    group: str | None
    owner: str | None
    steps: list[TraceStep]
    notes: list[str]


# ---- lists and revisions -----------------------------------------------------------------------


class ListSummary(TypedDict):
    """A live list. `in_use` is false if the policy in force does not have it."""

    list: str
    entries: int
    in_use: bool


class Lists(TypedDict):
    """All live lists. `version` changes whenever an entry is added, is removed or expires."""

    version: str
    lists: list[ListSummary]


class ListEntry(TypedDict):
    """An address, network or range. `left_s` is null if it never expires."""

    entry: str
    left_s: int | None


class ListEntries(TypedDict):
    """The entries that were added to a live list. `truncated` is true if there are more."""

    entries: list[ListEntry]
    truncated: bool
    list: str


class Revision(TypedDict):
    """A revision, and which files it has changed. `generation` is an older key for `revision`."""

    revision: int
    generation: int
    state: str
    when: str
    by: str
    hash: str
    rules: int
    file: str
    changes: list[str]
    comment: str


class Revisions(TypedDict):
    """The recent revisions of cluster.yaml and the policy, oldest first."""

    revisions: list[Revision]


class FileDifference(TypedDict):
    """The changed settings of a file, without secrets. `truncated` is true if there are more.

    A line starts with `-`, `+`, or a space if it is unchanged. `@@` stands for omitted lines.
    """

    file: str
    lines: list[str]
    truncated: bool


ChangedPassage = TypedDict(
    "ChangedPassage",
    {
        "from": str, "to": str, "services": str, "sources": str, "destinations": str,
        "verdict": str, "rule": str, "certain": bool, "times": str, "text": str,
    },
)  # fmt: skip
ChangedPassage.__doc__ = "Connections that a policy newly accepts, refuses or redirects."


class RevisionDifference(TypedDict):
    """The files that differ between two revisions.

    `meaning` is that of `hafwctl config diff`. It is null if the policy is the same, or if
    `warnings` says why the meaning is not known.
    """

    old: int
    new: int
    files: list[FileDifference]
    meaning: list[ChangedPassage] | None
    warnings: list[str]


# ---- devices and VPN users ---------------------------------------------------------------------


class Ban(TypedDict):
    """Who has blocked a device, at which Unix time, and why. `left_s` is null if it stays."""

    by: str
    at_s: float
    why: str
    left_s: int | None


class Host(TypedDict):
    """A device that is declared, seen or blocked. `name` is empty unless it is declared.

    `dhcp_name` is what the device calls itself, which is untrusted text. `lease_ends_s` is a Unix
    time, 0 for a lease without an end, and null without a lease. `rx_bps` and `tx_bps` are the
    bits per second that the device receives and sends, or null if they are not known.
    """

    name: str
    macs: list[str]
    addresses: list[str]
    reserved: list[str]
    segment: str
    dhcp_name: str
    lease_ends_s: float | None
    rx_bps: int | None
    tx_bps: int | None
    blocked: bool
    ban: Ban | None


class Hosts(TypedDict):
    """The first of the `matching` devices, among `total` known ones."""

    total: int
    matching: int
    hosts: list[Host]
    warnings: list[str]


class VpnUser(TypedDict):
    """A VPN user, and the Unix time of the last handshake if one is known.

    `public_key` is empty for a revoked user whom the policy still names.
    """

    name: str
    addresses: list[str]
    public_key: str
    handshake_s: int | None


class VpnUsers(TypedDict):
    """All VPN users. Without `has_tunnel`, root must add the first one with `hafwctl vpn add`."""

    has_tunnel: bool
    users: list[VpnUser]


class NewVpnUser(Changed):
    """The outcome of adding a VPN user. The private key in `profile` is stored nowhere.

    `qr` has the rows of the profile's QR code, with 1 for a dark module. It is empty if the user
    has an own key. Both are empty in a dry run.
    """

    profile: str
    qr: list[str]
