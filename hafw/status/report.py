"""The report that each node sends to the others about itself, and its encoding. Pure.

hafw-raftd relays reports (`cluster.raft.reports`), so that `hafwctl status` on any node shows all
nodes and their differences. A report is a `NodeReport` in msgpack. Unknown fields are skipped and
missing ones get their defaults, so different releases understand each other. The lease never
depends on a report (ADR 0021).
"""

from __future__ import annotations

import zlib

import msgspec

from hafw.base.conditions import Condition
from hafw.base.conditions.fields import Value
from hafw.base.conditions.model import accept, without_numbers
from hafw.base.ipc.messages import EngineStatus
from hafw.config.attraction.observed import STALE, AttractionState
from hafw.status.model import Serving

REPORT_BYTES = 8192
"""The largest size of an encoded report. `encode_report` says what is left out to fit."""
TUNNELS_MAX = 8


class LinkEnds(msgspec.Struct, frozen=True, array_like=True):
    """The addresses and UDP ports that a link's packets have on the wire."""

    link: str
    local: str
    local_port: int
    remote: str
    remote_port: int


class PeerEndpoint(msgspec.Struct, frozen=True, array_like=True):
    """The last known address of one WireGuard peer.

    `device` is the name in cluster.yaml, `key` is the public key as `wg` prints it, and `endpoint`
    is ``address:port``. `live` is True if the peer has a session. `dialled` is the VIP or
    the provider to which the peer sends, if that is known.
    """

    device: str
    key: str
    endpoint: str
    live: bool = False
    dialled: str = ""


class _Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """The base of all parts of a report. Defaults are not sent, and unknown fields are skipped."""


class GroupReport(_Part, frozen=True):
    """A node's role and replication state for one group.

    `role` is ``ACTIVE``, ``BACKUP``, ``-`` (not a candidate), or empty if hafw-leased does not
    answer. `synced` is None if unknown. `lag` counts the holder's datagrams that are not applied
    yet.
    """

    name: str
    role: str = ""
    synced: bool | None = None
    reason: str = ""
    lag: int | None = None
    attraction: AttractionState | None = None


class PolicyReport(_Part, frozen=True):
    """The state and hashes of a node's policy, as in `hafw.base.ipc.messages.PolicyFacts`."""

    state: str
    hash: str = ""
    source: str = ""
    generation: int = 0


class RouteReport(_Part, frozen=True):
    """A node's configured routes: their hash, their number and, if there is room, their text."""

    digest: str
    count: int = 0
    names: list[str] = []


class ProblemReport(_Part, frozen=True):
    """One of a node's own problems, with the columns of `hafw.status.model.ProblemRow`."""

    scope: str
    problem: str
    severity: str = ""
    do: str = ""
    code: str = ""
    fields: dict[str, Value] = {}


class NeedReport(_Part, frozen=True):
    """What hosts get from a gateway, with the columns of `hafw.status.model.NeedRow`."""

    need: str
    family: int
    state: str = "online"
    part: str = ""
    code: str = ""
    cause: str = ""


class OwnerReport(_Part, frozen=True, array_like=True):
    """The director's figures for one gateway of a balanced group.

    The fields are those of `hafw.base.ipc.messages.OwnerStatus`. They are encoded by position to
    save space, so add new ones at the end.
    """

    share: float = 0.0
    flows: int = 0
    packets: int = 0
    load: float = 0.0
    links: list[str] = []
    why_not: str = ""


class BalanceReport(_Part, frozen=True):
    """A node's view of a balanced group: `hafw.base.ipc.messages.BalanceStatus` with node names.

    `carried` is None if hafw-syncd does not report the group.
    """

    carried: int | None = None
    owners: dict[str, OwnerReport] = {}
    staying: dict[str, int] = {}
    engines: dict[str, EngineStatus] = {}


class TrafficReport(_Part, frozen=True):
    """A gateway's counters of sent packets and bytes, and its number of conntrack entries.

    `at_s` is the time of the reading, by the gateway's own clock.
    """

    at_s: float
    packets: int
    bytes: int
    entries: int | None = None


class FastPathReport(_Part, frozen=True):
    """A gateway's cached flows, and the percentage of its recent packets that went fast."""

    flows: int = 0
    percent: int | None = None


class NodeReport(_Part, frozen=True):
    """Everything that a node reports about itself to its peers.

    `hafw.status.model.ReportRow` defines most fields. `defaults` tells, by family (4 and 6),
    whether there is a default route. `problem_count` includes the problems that were left out.
    `endpoints` has the addresses of WireGuard peers (`hafw.features.tunnels.endpoints`).
    """

    node: str
    role: str = ""
    release: str = ""
    up: bool = True
    groups: list[GroupReport] = []
    unfit: list[str] = []
    policy: PolicyReport | None = None
    cluster_hash: str = ""
    cluster_file: str = ""
    routes: RouteReport | None = None
    defaults: dict[int, bool] = {}
    sizes: dict[str, int] = {}
    macs: dict[str, str] = {}
    problems: list[ProblemReport] = []
    problem_count: int = 0
    endpoints: list[PeerEndpoint] = []
    drills: list[dict[str, str]] = []
    """The node's last and next scheduled drill."""
    balance: dict[str, BalanceReport] = {}
    """The groups that the node's cluster.yaml balances."""
    traffic: TrafficReport | None = None
    mtus: dict[str, int] = {}
    """The MTU of its interface on each segment."""
    shapers: dict[str, str] | None = None
    """The qdiscs that were set up by hand, by segment. None if the node does not tell."""
    witness_hash: str = ""
    """`cluster_hash` without `on_role`, which a witness is not given; empty if there is none."""
    unfit_conditions: list[Condition] = []
    """`unfit` as conditions, in the same order."""
    fast_path: FastPathReport | None = None
    """None if the fast path is not in use."""
    receipts: list[int] = []
    """The notifications that have been delivered (`hafw.features.notifications.outbox`)."""
    answers_relay_probes: bool = False
    """True if the node has routed segments, and its release returns the probes of tunnels."""
    underlay: dict[str, str] = {}
    """The interface that carries each VLAN or tunnel among the node's links and segments."""
    tunnels: list[LinkEnds] = []
    """The ends of the tunnels that are links."""
    acknowledged: list[Condition] = []
    """The warnings that cluster.yaml hides. They still count for the table ``survival``."""
    round_trips_ms: dict[str, float] = {}
    distant_voters: list[str] = []
    serving: Serving = {}
    needs: list[NeedReport] = []


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(NodeReport)


def encode_report(report: NodeReport) -> bytes:
    """Encode a report in at most `REPORT_BYTES`.

    A report that is too long loses the text of its routes first, then the owners of balanced
    groups, then the reasons in `attraction`, then `underlay`, then `serving`, then problems.
    Hashes and counts stay.
    """
    packed = _encoder.encode(report)
    if len(packed) > REPORT_BYTES and report.routes is not None:
        routes = msgspec.structs.replace(report.routes, names=[])
        report = msgspec.structs.replace(report, routes=routes)
        packed = _encoder.encode(report)
    for name, group in report.balance.items():
        if len(packed) > REPORT_BYTES:
            fewer = report.balance | {name: BalanceReport(group.carried)}
            report = msgspec.structs.replace(report, balance=fewer)
            packed = _encoder.encode(report)
    if len(packed) > REPORT_BYTES:
        report = msgspec.structs.replace(report, groups=[*map(_without_texts, report.groups)])
        packed = _encoder.encode(report)
    if len(packed) > REPORT_BYTES:
        report = msgspec.structs.replace(report, underlay={})
        packed = _encoder.encode(report)
    if len(packed) > REPORT_BYTES:
        report = msgspec.structs.replace(report, serving={})
        packed = _encoder.encode(report)
    while len(packed) > REPORT_BYTES and report.problems:
        report = msgspec.structs.replace(report, problems=report.problems[:-1])
        packed = _encoder.encode(report)
    if len(packed) > REPORT_BYTES:  # Only with texts longer than any that hafw writes.
        packed = _encoder.encode(NodeReport(report.node, report.role, report.release))
    return packed


def _without_texts(group: GroupReport) -> GroupReport:
    """Return a group's report with hints as reasons, one doubtful port and one stale segment."""
    if group.attraction is None:
        return group
    state = group.attraction
    hint = "see its status"
    state = AttractionState(
        state.able, state.reason and hint, state.arrived, state.astray and hint, state.reach
    )
    for segment, result in group.attraction.foreign_mac.items():
        if result == "doubtful":
            state = msgspec.structs.replace(state, foreign_mac={segment: result})
            break
    for segment, result in group.attraction.hosts.items():
        if result == STALE:
            state = msgspec.structs.replace(state, hosts={segment: result})
            break
    return msgspec.structs.replace(group, attraction=state)


def decode_report(packed: bytes) -> NodeReport | None:
    """Decode a report, checking only its types. Return None if they are wrong.

    A peer's report must go through `hafw.status.peer_report.accept_report`.
    """
    try:
        try:
            return _decoder.decode(packed)
        except msgspec.ValidationError:
            return _decoder.decode(_without_unreadable_fields(packed))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def _without_unreadable_fields(packed: bytes) -> bytes:
    """Remove from a report's conditions each field whose type this release does not have.

    `accept` then shows the sentence of a condition that needs the field. Raises MsgspecError.
    """
    report = msgspec.msgpack.decode(packed, type=dict[str, msgspec.Raw])
    for key in report.keys() & {"problems", "unfit_conditions", "acknowledged"}:
        conditions = msgspec.msgpack.decode(report[key], type=list[dict[str, msgspec.Raw]])
        for condition in conditions:
            if "fields" in condition:
                fields = msgspec.msgpack.decode(condition["fields"], type=dict[str, msgspec.Raw])
                readable = {name: raw for name, raw in fields.items() if _is_value(raw)}
                condition["fields"] = msgspec.Raw(_encoder.encode(readable))
        report[key] = msgspec.Raw(_encoder.encode(conditions))
    return _encoder.encode(report)


def _is_value(packed: msgspec.Raw) -> bool:
    """Return True if the encoded value has a type that a condition's field can have."""
    try:
        msgspec.msgpack.decode(packed, type=Value)
    except msgspec.ValidationError:
        return False
    return True


def change_checksum(report: NodeReport) -> int:
    """Return a checksum that changes only when the peers should get the report at once.

    Lags, counts and the numbers in texts are ignored; they go out with the next periodic report.
    """
    steady = msgspec.structs.replace(
        report,
        traffic=None,
        round_trips_ms={},
        fast_path=None,
        groups=[msgspec.structs.replace(group, lag=None, reason="") for group in report.groups],
        unfit=[],
        unfit_conditions=[],
        problems=[],
        needs=[msgspec.structs.replace(need, cause="") for need in report.needs],
        acknowledged=[Condition(warning.code) for warning in report.acknowledged],
        balance={name: _zero_or_nonzero(group) for name, group in report.balance.items()},
    )
    unfit = [reason.identity for reason in report.unfit_conditions]
    problems = [
        (problem.scope, accept(Condition(problem.code, problem.fields), problem.problem).identity)
        for problem in report.problems
    ]
    return zlib.crc32(_encoder.encode((steady, unfit, problems)))


def _zero_or_nonzero(group: BalanceReport) -> BalanceReport:
    """Reduce a balanced group's figures to zero or nonzero, which is what a drain waits for."""
    owners = {
        name: OwnerReport(
            owner.share > 0,
            owner.flows > 0,
            links=owner.links,
            why_not=without_numbers(owner.why_not),
        )
        for name, owner in group.owners.items()
    }
    engines = {
        n: EngineStatus(engine.share > 0, why_not=engine.why_not)
        for n, engine in group.engines.items()
    }
    staying = dict.fromkeys(sorted(group.staying), 0)
    return BalanceReport(group.carried and 1, owners, staying, engines)
