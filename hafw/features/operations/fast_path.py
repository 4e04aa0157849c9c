"""Say whether a flow takes the fast path, and if not, why. For `explain` and `trace`. Shell."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from hafw.base import flow
from hafw.base.conditions import syncd
from hafw.base.flow import FlowEntry
from hafw.base.ipc.messages import SyncdStatus
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.kernel.fast_flows import FastCounts, FastFlows
from hafw.runtime.clients.client import LocalClient
from sync.conntrack.requests import tcp_is_offloaded
from sync.groups.table_pass import is_liberal

_ESTABLISHED = flow.TCP_STATES.index("ESTABLISHED")


def why_never_fast(config: ClusterConfig, entry: FlowEntry) -> str:
    """Return why a flow of this kind stays on the slow path, or an empty string. Pure."""
    groups = {group.index: group for group in config.groups.values()}
    group = groups.get(flow.mark_group(entry.mark))
    reasons = (
        (entry.key.orig.proto not in (flow.IPPROTO_TCP, flow.IPPROTO_UDP), "it is not TCP or UDP"),
        (group is None, "it is not replicated"),
        (group is not None and group.is_balanced, "its group is balanced"),
        (flow.is_inspected(entry.mark), "the inspection engine must read its packets"),
        (entry.helper is not None, f"the helper {entry.helper} must read its packets"),
        (entry.status & flow.IPS_SEQ_ADJUST, "its sequence numbers are adjusted"),
        (entry.key.zone, "it is in a conntrack zone"),
    )
    return next((reason for applies, reason in reasons if applies), "")


def why_slow_now(entry: FlowEntry, counts: FastCounts) -> str:
    """Return why a flow that could go fast does not, or an empty string if it does. Pure."""
    if counts.directions:
        return ""
    if entry.tcp is not None and entry.tcp.state > _ESTABLISHED:
        return "it is closing"
    if not entry.status & flow.IPS_ASSURED:
        return "it is not established yet"
    if is_liberal(entry):
        return "its TCP windows are not known yet"
    if counts.packets or counts.reply_packets or tcp_is_offloaded(entry):
        return "it has been idle, and goes fast again after its next packet"
    return (
        "it has had too few packets, passes a tunnel or an interface with an obstacle (see "
        "hafwctl status), or is not sent to a virtual MAC"
    )


def _why_off(node: str) -> str:
    """Return why no flow goes fast on a gateway, or an empty string."""
    status = LocalClient(NodePaths(node)).ask_syncd()
    if not isinstance(status, SyncdStatus):
        return f"hafw-syncd does not answer on {node}"
    for condition in status.conditions:
        if condition.code == syncd.FAST_PATH_OFF.code:
            return str(condition.fields["reason"])
        if condition.code == syncd.FAST_PATH_FAILED.code:
            return str(condition.fields["error"])
    return ""


def predict(
    config: ClusterConfig, node: str, entry: FlowEntry | None, candidate: Path | None = None
) -> str | None:
    """Say whether a traced flow would go fast. Return None if the fast path is not enabled.

    `candidate` is the file of the traced policy, if that is not the one in force.
    """
    if not config.uses_fast_path or entry is None:
        return None
    from hafw.policy.loader.dry_run import try_nft_syntax  # Only a trace needs the compiler.
    from hafw.policy.reader import read_policy

    obstacles = try_nft_syntax(*read_policy(candidate, config), config) if candidate else None
    blocker = obstacles.first if obstacles else ""
    if reason := why_never_fast(config, entry) or blocker or _why_off(node):
        return f"no: {reason}"
    return "yes, once the flow is established and busy"


def explain(config: ClusterConfig, node: str | None, entry: FlowEntry) -> str | None:
    """Say whether a flow goes fast now. `node` forwards it, and is None if that is not local."""
    if not config.uses_fast_path:
        return None
    if reason := why_never_fast(config, entry) or (node and _why_off(node)):
        return f"no: {reason}"
    if node is None or (reader := FastFlows.open(NodePaths(node))) is None:
        return "not known here: ask on the ACTIVE node"
    with closing(reader):
        counts = reader.counts(entry.key.orig)
    if reason := why_slow_now(entry, counts):
        return f"no: {reason}"
    return "yes" if counts.is_fast else "in one direction"
