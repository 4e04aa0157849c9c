"""Validate the report of another node. Pure.

Whoever has raft.key can send any bytes as a report: the witness, and the unprivileged hafw-raftd
of each node. What `accept_report` returns reaches root's terminal, the metrics and `wg setconf`,
and nothing after it checks again.

A report of the wrong shape, or under another name or role than its sender has in cluster.yaml, is
refused whole. Of any other report, only the invalid entries are left out, so that a later release
may report things that this one does not know.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import get_args

from msgspec.structs import replace

from hafw.base.conditions import Condition
from hafw.base.conditions.catalogue import FROM_PEER, UNFIT
from hafw.base.conditions.fields import is_valid
from hafw.base.conditions.model import (
    FAILURE,
    UNCLASSIFIED,
    WARNING,
    Need,
    Subject,
    accept,
    received,
)
from hafw.base.ipc.untrusted import sanitized
from hafw.config.fields import NAME_PATTERN
from hafw.config.model import ClusterConfig
from hafw.config.sections import Comparable, NodeConfig
from hafw.status.model import OnlineState, Serving
from hafw.status.report import (
    TUNNELS_MAX,
    BalanceReport,
    FastPathReport,
    GroupReport,
    LinkEnds,
    NeedReport,
    NodeReport,
    PeerEndpoint,
    ProblemReport,
    RouteReport,
    TrafficReport,
    decode_report,
)

TEXT_CHARS_MAX = 400
_UPTIME_S_MAX = 1e10
_ROUND_TRIP_MS_MAX = 1e9
_YEARS = range(1970, 9000)
_GROUP_ROLES = ("ACTIVE", "BACKUP", "-", "")
_DRILL_KEYS = frozenset(("at", "what", "state", "why", "report"))

_NAME = re.compile(NAME_PATTERN)
_MAC = re.compile(r"[0-9a-f]{2}(?::[0-9a-f]{2})+")
_WIREGUARD_KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
"""32 bytes in base64. `wg` refuses a key whose two spare bits are set."""
_ENDPOINT = re.compile(r"(?:([\d.]+)|\[([0-9a-f:.]+)(?:%[\w.-]{1,15})?\]):(\d{1,5})", re.ASCII)
_ADDRESS = r"(?:\d+\.[\d.]+|[0-9a-f]*:[0-9a-f:.]+)(?:/\d+)?"
_DEVICE = r"(?:device \d+|[\w.@+-]{1,32})"
_ROUTE = re.compile(
    rf"(?:(?:blackhole|unreachable|prohibit|throw) {_ADDRESS}"
    rf"|(?:default|{_ADDRESS}) by an IPv[46] router"
    rf"|(?:default|{_ADDRESS}) (?:via {_ADDRESS}(?:, {_ADDRESS})*|dev {_DEVICE}(?:, {_DEVICE})*))"
    r"(?: table \d+)?"
    rf"|rule (?:not )?from (?:{_ADDRESS}|all|all IPv6|its own address on [\w-]+)"
    rf"(?: to {_ADDRESS})?"
    rf"(?: fwmark [0-9a-fx/]+)?(?: iif {_DEVICE})?(?: oif {_DEVICE})? lookup \d+",
    re.ASCII,
)
"""What `hafw.status.host` writes. `ip route add` commands are built from these names."""


def accept_report(config: ClusterConfig, sender_id: int, packed: bytes) -> NodeReport | None:
    """Decode and validate what the node with this id has sent. Return None if it is refused."""
    report = decode_report(packed)
    sender = None if report is None else config.nodes.get(report.node)
    if report is None or sender is None or sender.id != sender_id:
        return None
    if report.role not in ("", sender.role):
        return None
    report = sanitized(report, TEXT_CHARS_MAX)
    if sender.role != "gateway":
        report = replace(report, groups=[], policy=None, endpoints=[], balance={}, traffic=None)
    return replace(
        report,
        groups=[_group(group) for group in report.groups if group.name in config.groups],
        routes=report.routes and _routes(report.routes),
        defaults={family: has for family, has in report.defaults.items() if family in (4, 6)},
        sizes={
            name: size
            for name, size in report.sizes.items()
            if name in get_args(Comparable) and size >= 0
        },
        macs={
            name: mac
            for name, mac in report.macs.items()
            if _NAME.fullmatch(name) and _MAC.fullmatch(mac)
        },
        mtus={name: mtu for name, mtu in report.mtus.items() if _NAME.fullmatch(name) and mtu > 0},
        shapers=report.shapers
        and {name: text for name, text in report.shapers.items() if _NAME.fullmatch(name)},
        problems=[_problem(report.node, problem) for problem in report.problems],
        unfit_conditions=received(report.unfit, report.unfit_conditions, UNFIT),
        acknowledged=[accept(warning, "", FROM_PEER) for warning in report.acknowledged],
        tunnels=[ends for ends in report.tunnels[:TUNNELS_MAX] if _is_tunnel(sender, ends)],
        round_trips_ms={
            peer: trip_ms
            for peer, trip_ms in report.round_trips_ms.items()
            if peer in config.nodes and 0 <= trip_ms < _ROUND_TRIP_MS_MAX
        },
        distant_voters=[peer for peer in report.distant_voters if peer in config.nodes],
        serving=_serving(config, report.serving) if sender.role == "gateway" else {},
        needs=[need for need in report.needs if sender.role == "gateway" and _is_need(need)],
        problem_count=max(report.problem_count, 0),
        endpoints=[peer for peer in report.endpoints if _is_endpoint(config, peer)],
        drills=[drill for drill in report.drills if _is_drill(drill)],
        balance={
            name: _balance(config, group)
            for name, group in report.balance.items()
            if name in config.groups
        },
        receipts=report.receipts if sender.role == "gateway" else [],
        traffic=report.traffic and _traffic(report.traffic),
        fast_path=_fast_path(report.fast_path) if sender.role == "gateway" else None,
    )


def _group(group: GroupReport) -> GroupReport:
    """Return a peer's group report with an invalid role or lag cleared."""
    role = group.role if group.role in _GROUP_ROLES else ""
    return replace(group, role=role, lag=_count(group.lag))


def _is_need(need: NeedReport) -> bool:
    """Return True if this release knows a need, its family and its state."""
    is_known = need.need in list(Need) and need.family in (4, 6)
    return is_known and need.state in get_args(OnlineState) and is_valid("warning", need.code)


def _serving(config: ClusterConfig, serving: Serving) -> Serving:
    """Return what a peer serves, without the entries that name unknown devices or groups."""
    if "other_files" in serving:
        services = {
            name: files
            for name, files in serving["other_files"].items()
            if _NAME.fullmatch(name) and config.groups.keys() >= set(files["groups"])
        }
        serving = {**serving, "other_files": services}
    if "wireguard" not in serving:
        return serving
    known = {
        name: tunnel
        for name, tunnel in serving["wireguard"].items()
        if name in config.devices and tunnel["group"] in config.groups
    }
    return {**serving, "wireguard": known}


def _count(number: int | None) -> int | None:
    """Return the number, or None if it is negative."""
    return None if number is None or number < 0 else number


def _routes(routes: RouteReport) -> RouteReport:
    """Return a peer's route report without the texts that are not valid routes."""
    names = [name for name in routes.names if _ROUTE.fullmatch(name)]
    return replace(routes, count=max(routes.count, 0), names=names)


def _problem(sender: str, problem: ProblemReport) -> ProblemReport:
    """Validate a peer's problem, taking severity and remedy from the local catalogue.

    The operator types the remedy as root. A problem without a known code keeps its severity. Where
    no safe remedy can be built, the operator is sent to `hafwctl status` on the sender.
    """
    condition = accept(Condition(problem.code, problem.fields), problem.problem, FROM_PEER)
    kind = condition.kind
    ask_there = f"on {sender}: hafwctl status" if problem.do else ""
    scope = problem.scope if _NAME.fullmatch(problem.scope) else sender
    if kind is UNCLASSIFIED:
        severity = WARNING if problem.severity == WARNING else FAILURE
        do = ask_there
    else:
        scope = sender if kind.subject is Subject.NODE else scope
        severity = kind.severity
        do = condition.remedy(sender) if kind.has_safe_remedy else ask_there
    return ProblemReport(scope, problem.problem, severity.value, do, kind.code, condition.fields)


def _is_endpoint(config: ClusterConfig, peer: PeerEndpoint) -> bool:
    """Return True if a reported WireGuard endpoint has a known device, a valid key and address."""
    parts = _ENDPOINT.fullmatch(peer.endpoint)
    if not (parts and peer.device in config.devices and _WIREGUARD_KEY.fullmatch(peer.key)):
        return False
    with suppress(ValueError):
        address = IPv4Address(parts[1]) if parts[1] else IPv6Address(parts[2])
        is_vip = peer.dialled and peer.dialled not in config.providers
        if is_vip and ip_address(peer.dialled).version != address.version:
            return False
        return not (address.is_unspecified or address.is_multicast) and 0 < int(parts[3]) < 1 << 16
    return False


def _is_tunnel(sender: NodeConfig, ends: LinkEnds) -> bool:
    """Return True if a reported tunnel is a link of its sender, with valid addresses and ports."""
    has_ports = all(0 <= port < 1 << 16 for port in (ends.local_port, ends.remote_port))
    if ends.link in sender.links and has_ports and is_valid("address", ends.remote):
        with suppress(ValueError):
            return ip_address(ends.local).version == ip_address(ends.remote).version
    return False


def _is_drill(drill: dict[str, str]) -> bool:
    """Return True if a reported drill has all keys and a valid time."""
    if not drill.keys() >= _DRILL_KEYS:
        return False
    with suppress(ValueError):
        start = datetime.fromisoformat(drill["at"])
        return start.tzinfo is not None and start.year in _YEARS
    return False


def _balance(config: ClusterConfig, group: BalanceReport) -> BalanceReport:
    """Return a peer's balance report without unknown owners, and with its figures in range."""
    owners = {
        name: replace(owner, share=_fraction(owner.share), load=_fraction(owner.load))
        for name, owner in group.owners.items()
        if name in config.nodes and min(owner.flows, owner.packets) >= 0
    }
    return replace(group, carried=_count(group.carried), owners=owners)


def _fraction(number: float) -> float:
    """Clamp a number to the range from 0 to 1."""
    return min(max(number, 0.0), 1.0)


def _fast_path(figures: FastPathReport | None) -> FastPathReport | None:
    """Return a peer's figures of the fast path, or None if they are out of range."""
    in_range = figures is not None and figures.flows >= 0 and 0 <= (figures.percent or 0) <= 100
    return figures if in_range else None


def _traffic(traffic: TrafficReport) -> TrafficReport | None:
    """Return a peer's traffic counters, or None if they are out of range.

    The time is rounded as the sender does it, because rates are divided by differences of it.
    """
    if not 0 <= traffic.at_s < _UPTIME_S_MAX or min(traffic.packets, traffic.bytes) < 0:
        return None
    return replace(traffic, at_s=round(traffic.at_s, 3), entries=_count(traffic.entries))
