"""Build the rows of `hafwctl sync` from hafw-syncd's answers and the status document. Pure."""

from __future__ import annotations

from typing import Any, Literal, TypedDict, cast

import msgspec

from hafw.base.ipc.messages import ResyncReply, VerifyReply
from hafw.config.model import ClusterConfig
from hafw.status.flood import lag_warnings
from hafw.status.model import GroupRole, GroupRow, ReportRow, StatusDocument, StreamRow, SyncRow
from hafw.status.verdict import newest_reports


class SyncSummaryRow(TypedDict):
    """A row of `hafwctl sync status`. Most fields are those of `SyncRow` and `StreamRow`."""

    node: str
    """The gateway."""
    group: str
    role: GroupRole | None
    """``ACTIVE`` or ``BACKUP``. ``-`` if the gateway is not a candidate for the group, and
    ``null`` if hafw-leased does not answer.
    """
    flows: int | None
    """The number of owned connections on the ACTIVE gateway, and of replicas on the others."""
    in_sync: bool
    """True if this node has the group's connections, so that a takeover would keep them. It is
    false while the warning ``replication_lags`` names this node.
    """
    reason: str
    """Why it is not in sync."""
    lag_deltas: int | None
    """Datagrams from the ACTIVE gateway that are not applied yet. This key and the next two are
    ``null`` on the ACTIVE gateway.
    """
    delay_p50_ms: float | None
    """As in the table ``streams``."""
    delay_p99_ms: float | None
    """The 99th percentile of the replication delay."""
    clean_s: float | None
    """As in the table ``sync``."""
    differing: int | None
    """As in ``sync``."""
    repairs: int | None
    """As in ``sync``."""
    repaired: int | None
    """As in ``sync``."""
    liberal: int | None
    """As in ``sync``."""
    codec: str | None
    """As in ``sync``."""


class VerifyRow(TypedDict):
    """A row of `hafwctl sync verify`. If the node did not answer, most fields are None."""

    node: str
    """The gateway."""
    group: str | None
    role: GroupRole | None
    """``ACTIVE`` or ``BACKUP``, according to hafw-syncd."""
    verdict: Literal["equal", "differs", "unknown"]
    """``equal``, ``differs``, or ``unknown`` if something could not be compared."""
    flows: int | None
    """The number of connections that hafw-syncd knows."""
    entries: int | None
    """The number of the group's entries in the kernel."""
    missing: int | None
    """Connections that hafw-syncd knows but the kernel does not have."""
    stale: int | None
    """Kernel entries that are out of date. Either the entry belongs to another connection with the
    same addresses and ports, or its TCP windows may be too old.
    """
    left_over: int | None
    """Kernel entries that hafw-syncd does not know."""
    differing: int | None
    """The gateways compare their connections in 256 parts. This is the number of parts that differ
    from the ACTIVE gateway's. ``null`` on the ACTIVE gateway, and if no comparison was possible.
    """
    seq: int | None
    """The sequence number in the ACTIVE gateway's replication stream at which the connections were
    compared; 0 if they were not.
    """
    took_s: float | None
    """How long the verification took."""
    error: str
    """Why the verdict is ``unknown``."""


SYNC_KEYS = tuple(SyncSummaryRow.__annotations__)
VERIFY_KEYS = tuple(VerifyRow.__annotations__)


def _names(config: ClusterConfig) -> dict[int, str]:
    """Map group indexes to group names."""
    return {group.index: name for name, group in config.groups.items()}


def encode_verify_reply(config: ClusterConfig, reply: VerifyReply) -> dict[str, Any]:
    """Encode hafw-syncd's answer to a verify request for hafwd's API, with group names."""
    names = _names(config)
    return {
        "groups": [
            {**msgspec.to_builtins(result), "group": names.get(result.group, str(result.group))}
            for result in reply.groups
        ]
    }


def encode_resync_reply(config: ClusterConfig, reply: ResyncReply) -> dict[str, Any]:
    """Encode hafw-syncd's answer to a resync request for hafwd's API, with group names."""
    names = _names(config)
    return {
        "groups": [names.get(group, str(group)) for group in reply.groups],
        "refused": {names.get(group, str(group)): why for group, why in reply.refused.items()},
    }


def verify_rows(node: str, groups: list[dict[str, Any]]) -> list[VerifyRow]:
    """Return a row for each group in a node's answer, as `encode_verify_reply` has encoded it."""
    rows: list[VerifyRow] = []
    for result in groups:
        faults = (
            result["missing"] + result["stale"] + result["left_over"] + (result["differing"] or 0)
        )
        rows.append(
            {
                "node": node,
                "group": result["group"],
                "role": "ACTIVE" if result["active"] else "BACKUP",
                "verdict": "differs" if faults else "unknown" if result["error"] else "equal",
                "flows": result["flows"],
                "entries": result["entries"],
                "missing": result["missing"],
                "stale": result["stale"],
                "left_over": result["left_over"],
                "differing": result["differing"],
                "seq": result["seq"],
                "took_s": round(result["took_s"], 3),
                "error": result["error"],
            }
        )
    return rows


def unverified_row(node: str, error: str) -> VerifyRow:
    """Return the row of a node whose flows could not be verified at all."""
    unknown = cast(VerifyRow, dict.fromkeys(VERIFY_KEYS))
    return {**unknown, "node": node, "verdict": "unknown", "error": error}


def sync_rows(document: StatusDocument) -> list[SyncSummaryRow]:
    """Summarize the replication of each group on each gateway that has its flows, or should."""
    gateways = {row["node"] for row in document["nodes"] if row["role"] != "witness"}
    states = {(row["node"], row["group"]): row for row in document["sync"]}
    streams = {(row["node"], row["peer"]): row for row in document["streams"]}
    answered = {node for node, _ in (*states, *streams)}
    rows = [
        _summary_row(
            group,
            states.get((group["node"], group["group"])),
            streams.get((group["node"], group["holder"] or "")),
        )
        for group in document["groups"]
        if group["node"] in gateways
        if group["role"] != "-"
        or (group["node"], group["group"]) in states
        or group["node"] not in answered
    ]
    return [_with_lag_warning(row, document) for row in rows]


def _with_lag_warning(row: SyncSummaryRow, document: StatusDocument) -> SyncSummaryRow:
    """Mark a row as not in sync if the sender of the group's flows warns that the node lags."""
    warning = lag_warnings(document, row["node"]).get(row["group"])
    if warning is None or not row["in_sync"]:
        return row
    return {**row, "in_sync": False, "reason": warning.text}


def _summary_row(
    group: GroupRow, state: SyncRow | None, stream: StreamRow | None
) -> SyncSummaryRow:
    """Combine a group's replication state with the lag of the stream from its holder."""
    row = cast(SyncSummaryRow, dict.fromkeys(SYNC_KEYS))
    row |= {"node": group["node"], "group": group["group"], "role": group["role"]}
    active = group["role"] == "ACTIVE"
    if state is None:
        row |= {"in_sync": False, "reason": "hafw-syncd did not answer"}
    else:
        row |= {
            "flows": state["owned"] if active else state["replicas"], "in_sync": state["synced"],
            "reason": state["reason"], "clean_s": state["clean_s"],
            "differing": state["differing"], "repairs": state["repairs"],
            "repaired": state["repaired"], "liberal": state["liberal"],
            "codec": state.get("codec"),
        }  # fmt: skip
    if stream is not None and not active:
        row["lag_deltas"] = stream["lag_deltas"]
        row["delay_p50_ms"] = stream["delay_p50_ms"]
        row["delay_p99_ms"] = stream["delay_p99_ms"]
    return row


def peer_sync_rows(config: ClusterConfig, document: StatusDocument) -> list[SyncSummaryRow]:
    """Summarize the replication on the candidates that were not asked, from their reports."""
    asked = {row["node"] for row in document["nodes"]}
    # The last report of a dead peer still counts as recent for some seconds.
    dead = {row["peer"] for row in document["peers"] if not row["alive"]}
    reports = {row["of"]: row for row in newest_reports(document) if row["of"] not in dead}
    return [
        _with_lag_warning(_reported_row(peer, name, reports.get(peer)), document)
        for name, group in config.groups.items()
        for peer in group.order
        if peer not in asked
    ]


def _reported_row(peer: str, group: str, report: ReportRow | None) -> SyncSummaryRow:
    """Return a peer's row for a group. A report has the role and the sync state, but no counts."""
    row = cast(SyncSummaryRow, dict.fromkeys(SYNC_KEYS))
    row |= {"node": peer, "group": group, "in_sync": False}
    if report is None or group not in report["roles"]:
        row["reason"] = "unreachable, or no recent report: see hafwctl status"
        return row
    row["role"] = cast(GroupRole | None, report["roles"][group])
    if report["synced"] is None:
        row["reason"] = "hafw-syncd did not answer"
    else:
        row["in_sync"] = group not in report["not_synced"]
        row["reason"] = report["not_synced"].get(group, "")
    return row
