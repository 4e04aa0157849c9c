"""What a node says of itself to the other nodes, and what they make of it. Pure.

Passed on by hafw-raftd (`cluster.raft.reports`), so that `hafwctl status` on any node shows all of
them and what differs between them is seen. msgpack of `NodeReport`: a field that a reader does not
know is skipped, one that is missing has its default, so releases understand each other. Nothing of
the lease rests on it (ADR 0021).
"""

from __future__ import annotations

import zlib

import msgspec

from hafw.conditions import Condition
from hafw.conditions.fields import Value
from hafw.conditions.model import accept, received, without_numbers
from hafw.node.machine.endpoints import PeerEndpoint

REPORT_BYTES = 8192
"""Of one report. What is too long loses the names of its routes first, then the owners of
balanced groups, then problems: the digest and their count stay."""


class _Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """Base: unknown fields are skipped."""


class GroupReport(_Part, frozen=True):
    """`role`: ``ACTIVE``, ``BACKUP``, ``-`` (no candidate) or empty (its leased does not answer).
    `synced` None: not known; `lag`: datagrams of the holder's stream that are not applied yet."""

    name: str
    role: str = ""
    synced: bool | None = None
    reason: str = ""
    lag: int | None = None


class PolicyReport(_Part, frozen=True):
    """`state` and `hash` as in `hafw.node.status.facts.PolicyFacts`; `source`: of the files'
    bytes."""

    state: str
    hash: str = ""
    source: str = ""
    generation: int = 0
    shares: bool = False
    """Its release knows generations of the cluster."""


class RouteReport(_Part, frozen=True):
    """The routes that somebody set (`hafw.kernel.routes`), as text; `digest` over all of them,
    `names` as many as there is room for."""

    digest: str
    count: int = 0
    names: list[str] = []


class ProblemReport(_Part, frozen=True):
    """As in the table ``problems`` of `hafwctl status`."""

    scope: str
    problem: str
    severity: str = ""
    do: str = ""
    code: str = ""
    fields: dict[str, Value] = {}


class OwnerReport(_Part, frozen=True, array_like=True):
    """As `hafw.messages.OwnerStatus`. Sent without names, for there are many: add at the end."""

    share: float = 0.0
    flows: int = 0
    packets: int = 0
    load: float = 0.0
    links: list[str] = []
    why_not: str = ""


class BalanceReport(_Part, frozen=True):
    """As `hafw.messages.BalanceStatus`, by name. `carried` None: no syncd says."""

    carried: int | None = None
    owners: dict[str, OwnerReport] = {}
    staying: dict[str, int] = {}


class TrafficReport(_Part, frozen=True):
    """What a gateway has sent on its segments until `at_s` of its own clock, and how many entries
    its conntrack table has."""

    at_s: float
    packets: int
    bytes: int
    entries: int | None = None


class NodeReport(_Part, frozen=True):
    """`unfit`: why it cannot forward; `defaults`: whether it has a default route, by family (4
    and 6); `sizes`: sysctls that should be alike, by name; `macs`: addresses that should not be,
    by segment and link; `problem_count`: all, also those that are left out; `endpoints`: where
    peers of WireGuard tunnels are, as many as there is room for
    (`hafw.node.machine.endpoints`)."""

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
    """Its last one and its next (`hafw.report.diary.Diary.told`)."""
    balance: dict[str, BalanceReport] = {}
    """Every group that is balanced by the cluster.yaml that it runs with."""
    traffic: TrafficReport | None = None
    mtus: dict[str, int] = {}
    """The MTU of its interface on each segment."""
    witness_hash: str = ""
    """`cluster_hash` without `on_role`, which a witness is not given; empty if there is none."""
    unfit_conditions: list[Condition] = []
    """`unfit` as conditions, in the same order. Older releases send none."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(NodeReport)


def encode_report(report: NodeReport) -> bytes:
    """At most `REPORT_BYTES`."""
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
    while len(packed) > REPORT_BYTES and report.problems:
        report = msgspec.structs.replace(report, problems=report.problems[:-1])
        packed = _encoder.encode(report)
    if len(packed) > REPORT_BYTES:  # By texts that no part of hafw writes.
        packed = _encoder.encode(NodeReport(report.node, report.role, report.release))
    return packed


def decode_report(packed: bytes) -> NodeReport | None:
    """Check only the types; return None if they are wrong.

    A peer's report must go through `hafw.node.status.peer_report.accept_report`.
    """
    try:
        return _decoder.decode(packed)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def change_number(report: NodeReport) -> int:
    """Another one when the others should know at once. Lags and counts come with the next report
    anyway, and a text that counts seconds is the same text."""
    steady = msgspec.structs.replace(
        report,
        traffic=None,
        groups=[msgspec.structs.replace(group, lag=None, reason="") for group in report.groups],
        unfit=[],
        unfit_conditions=[],
        problems=[],
        balance={name: _some_or_none(group) for name, group in report.balance.items()},
    )
    unfit = [reason.identity for reason in received(report.unfit, report.unfit_conditions)]
    problems = [
        (at.scope, accept(Condition(at.code, at.fields), at.problem).identity)
        for at in report.problems
    ]
    return zlib.crc32(_encoder.encode((steady, unfit, problems)))


def _some_or_none(group: BalanceReport) -> BalanceReport:
    """A drain waits for none."""
    owners = {
        name: OwnerReport(
            at.share > 0, at.flows > 0, links=at.links, why_not=without_numbers(at.why_not)
        )
        for name, at in group.owners.items()
    }
    return BalanceReport(group.carried and 1, owners, dict.fromkeys(sorted(group.staying), 0))
