"""hafwctl flows and hafwctl explain: show which gateway forwards which flow.

A gateway has every replicated flow of its groups in its own conntrack table, with the owner in the
mark. Both commands therefore read the local kernel, and no daemon has to walk a million flows.
For any other group they read the table of one of its candidates.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network
from itertools import islice
from pathlib import Path

import click

from hafw.base import flow
from hafw.base.errors import RefusedError
from hafw.base.flow import FlowEntry, FlowKey
from hafw.base.human import format_ago_s
from hafw.base.ipc.messages import FlowReply
from hafw.base.paths import NodePaths
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.render import format_option, render
from hafw.cli.traffic.gateways import ClusterTables
from hafw.cli.traffic.rows import format_endpoints, labelled_lines, stream_rows
from hafw.features.operations import fast_path
from hafw.features.operations.flow_query import (
    COLUMNS,
    FlowQuery,
    FlowRow,
    flow_row,
    parse_flow,
    parse_port,
    parse_protocol,
)
from hafw.features.operations.gateways import find_flows, scan
from hafw.features.operations.host_names import NAME_COLUMNS, parse_network_or_name, read_names
from hafw.features.operations.steering import why_steered
from hafw.kernel.bpf_inspection import inspecting_node
from hafw.runtime.clients.client import LocalClient
from sync.conntrack.selection import entry_of

SHOWN = 40
EXPLAINED_MAX = 5
SUMMARY = ("group", "owner", "flows", "percent", "handed_off")


# ---- flows --------------------------------------------------------------------------------------


@click.command()
@click.option("--group", metavar="GROUP", help="Only connections of this group.")
@click.option("--owner", metavar="NODE", help="Only connections that this gateway forwards.")
@click.option(
    "--protocol",
    "--proto",
    type=parse_protocol,
    metavar="NAME",
    help="tcp, udp, icmp, or a number.",
)
@click.option(
    "--address",
    "networks",
    type=parse_network_or_name,
    multiple=True,
    metavar="ADDRESS[/BITS]",
    help="An address or a host's name at either end, before or after NAT. If repeated, all must "
    "match.",
)
@click.option(
    "--port",
    "ports",
    type=parse_port,
    multiple=True,
    metavar="PORT",
    help="A port at either end, before or after NAT. If repeated, all must match.",
)
@click.option("--summary", is_flag=True, help="Only count the connections, by group and owner.")
@click.option(
    "--limit",
    type=click.IntRange(1, 10**9),
    metavar="N",
    help=f"List at most this many connections.  [default: {SHOWN}; all in tsv and json]",
)
@scope_options
@format_option
def flows(
    group: str | None, owner: str | None, protocol: tuple[int, ...] | None,
    networks: tuple[IPv4Network | IPv6Network | str, ...], ports: tuple[int, ...], summary: bool,
    limit: int | None, node: str | None, config_file: Path | None, fmt: str,
) -> None:  # fmt: skip
    """List the cluster's replicated connections, and the gateway that forwards each.

    Run the command on any synced gateway. `hafwctl explain` shows the details of one connection.
    """
    require_root()
    cluster = ClusterTables(find_scope(node, config_file))
    groups = list(cluster.config.groups)
    for what, name, known in (("group", group, groups), ("gateway", owner, cluster.gateways)):
        if name is not None and name not in known:
            raise RefusedError(f"no {what} is named {name}; there are {', '.join(known)}")
    names = read_names(cluster.scope, needed=str in map(type, networks))
    wanted = replace(names.flow_query(networks), protocols=protocol or (), ports=ports)
    found = find_flows(cluster, [group] if group else groups, owner, wanted)
    rows = (flow_row(name, gateway, entry_of(message)) for name, gateway, message in found)
    if names:
        rows = (names.with_names(row) for row in rows)
    if fmt != "pretty" and not summary:
        stream_rows(islice(rows, limit), fmt, (*COLUMNS, *NAME_COLUMNS) if names else COLUMNS)
        return
    listed = [] if summary else list(islice(rows, limit or SHOWN))
    counts = Counter((row["group"], row["owner"]) for row in listed)
    counts.update((name, gateway) for name, gateway, _ in found)
    if listed:
        listed.sort(
            key=lambda row: (row["group"], row["owner"], row["protocol"], format_endpoints(row))
        )
        shown = [{**row, "flow": format_endpoints(row)} for row in listed]
        click.echo(render(shown, fmt, columns=("group", "owner", "protocol", "flow", "state")))
    if counts or fmt != "pretty":
        click.echo(render(_summary(cluster, counts), fmt, columns=SUMMARY), nl=False)
    else:
        click.echo("no flows", err=True)
    if 0 < len(listed) < counts.total():
        click.echo(f"{len(listed)} of {counts.total()} are listed; all: --format tsv", err=True)


def _summary(cluster: ClusterTables, counts: Counter[tuple[str, str]]) -> list[FlowRow]:
    """Return a row for each group and owner, with its number and share of the flows."""
    rows = []
    for (group, owner), count in sorted(counts.items()):
        total = sum(number for (name, _), number in counts.items() if name == group)
        handed_off = owner != cluster.holders[group] if group in cluster.holders else None
        values = (group, owner, count, round(100 * count / total, 1), handed_off)
        rows.append(dict(zip(SUMMARY, values, strict=True)))
    return rows


# ---- explain ------------------------------------------------------------------------------------


@click.command(context_settings={"ignore_unknown_options": True})  # "->" is not an option.
@click.argument("words", metavar="TUPLE", nargs=-1, required=True)
@scope_options
@format_option
def explain(words: tuple[str, ...], node: str | None, config_file: Path | None, fmt: str) -> None:
    """Show which gateway owns a connection, why, since when, and which gateways have replicas.

    TUPLE looks like `tcp 192.0.2.7:40112 198.51.100.9:443`, with IPv6 as `[2001:db8::7]:443`. It
    can be in either direction, and before or after NAT. The protocol, the ports and one endpoint
    are optional. A quoted line from conntrack, `tcpdump -n` or an nftables log also works. The
    exit code is 1 if there is no such connection.
    """
    try:
        wanted = parse_flow(" ".join(words))
    except ValueError as error:
        example = "hafwctl explain tcp 192.0.2.7:40112 198.51.100.9:443"
        raise click.UsageError(f"{error}; for example: {example}") from None
    require_root()
    cluster = ClusterTables(find_scope(node, config_file))
    found = _look_up(cluster, wanted.lookups()) or _search(cluster, wanted)
    rows = [_explain_row(cluster, entries) for entries in found[:EXPLAINED_MAX]]
    if not rows:
        text = f"no such flow on {' or '.join(cluster.searched)}: it has ended, or was not allowed"
        if elsewhere := sorted(set(cluster.holders.values()) - set(cluster.searched)):
            text += f", or is not replicated to here: ask on {' or '.join(elsewhere)}"
        if any(len(end.address) == 16 and end.port is None for end in wanted.between):
            text += "; an IPv6 address with a port is written [ADDRESS]:PORT"
        raise RefusedError(text)
    click.echo(
        "\n".join(map(_format_explanation, rows)) if fmt == "pretty" else render(rows, fmt),
        nl=False,
    )
    if len(found) > EXPLAINED_MAX:
        click.echo("more flows match: name the ports, or see hafwctl flows --address", err=True)


def _look_up(cluster: ClusterTables, keys: list[FlowKey]) -> list[dict[str, FlowEntry]]:
    """Look flows up by key, and return each flow's entries by gateway."""
    found: dict[FlowKey, dict[str, FlowEntry]] = {}
    for node in cluster.searched:
        for entry in cluster.table(node).get(keys):
            found.setdefault(entry.key, {})[node] = entry
    return list(found.values())


def _search(cluster: ClusterTables, wanted: FlowQuery) -> list[dict[str, FlowEntry]]:
    """Scan the gateways for the first few matching flows, and return entries by gateway."""
    some = [
        islice(scan(cluster.table(gateway), wanted), EXPLAINED_MAX + 1)
        for gateway in cluster.searched
    ]
    return _look_up(cluster, [entry_of(message).key for found in some for message in found])


def _explain_row(cluster: ClusterTables, entries: dict[str, FlowEntry]) -> FlowRow:
    """Build the row of `hafwctl explain` for one flow: its owner, the reason, and its replicas."""
    node, entry = next(iter(entries.items()))
    groups = cluster.config.groups
    group = next(
        (n for n, group in groups.items() if group.index == flow.mark_group(entry.mark)), None
    )
    if group is None:
        return flow_row(None, node, entry) | {
            "director": None, "why": _why_ungrouped(entry.mark), "since_s": None, "replicas": [],
            "replicas_presumed": [], "replicas_missing": [],
            "fast_path": fast_path.explain(cluster.config, None, entry),
        }  # fmt: skip
    entry = entries.get(cluster.source(group), entry)
    director = cluster.holders.get(group)
    owner = cluster.owner(group, entry.mark)
    why = "the group is not balanced: its ACTIVE node forwards all flows"
    since_s = None
    local = {name: entries[name] for name in cluster.local if name in entries}
    if groups[group].is_balanced:
        why, since_s = _why_balanced(local, director, owner)
    others = [name for name in groups[group].order if name != owner]
    # The tables of other machines are not read, so presume a replica on a synced one.
    presumed = [n for n in others if n not in cluster.searched and cluster.is_synced(n, group)]
    if presumed and director and director in local:
        reply = LocalClient(NodePaths(director)).ask_flow(entry.key)
        if isinstance(reply, FlowReply) and not reply.replicated:
            presumed = []  # A synced gateway lacks the postponed flows.
    optional = {}
    if steered := why_steered(cluster.config, group, entry.key.orig):
        optional["steered"] = steered
    if director and director in local and flow.is_inspected(entry.mark):
        node_id = inspecting_node(NodePaths(director), entry.key.orig)
        optional["inspected_on"] = cluster.config.node_name(node_id) if node_id else director
    return flow_row(group, owner, entry) | {
        **optional,
        "director": director,
        "why": why if director else "its mark says so; no node is known to be ACTIVE now",
        "since_s": since_s,
        "replicas": [name for name in others if name in entries],
        "replicas_presumed": presumed,
        "replicas_missing": [name for name in others if name not in (*entries, *presumed)],
        "fast_path": fast_path.explain(cluster.config, owner if owner in local else None, entry),
    }


def _why_ungrouped(mark: int) -> str:
    """Explain from its ct mark why a flow belongs to no group."""
    if not mark & flow.MARK_MASK:
        return "it belongs to no group: a flow of this node itself, never replicated"
    if flow.mark_group(mark):
        return f"cluster.yaml has no group with its index, {flow.mark_group(mark)}"
    if mark & flow.MARK_MASK == flow.NEVER_MARK:
        return "its rule says sync: never, so it is neither replicated nor handed off"
    return "its rule says sync: delayed, and it is not replicated yet"


def _why_balanced(
    entries: dict[str, FlowEntry], director: str | None, owner: str
) -> tuple[str, float | None]:
    """Return why a flow of a balanced group has its owner, and for how many seconds it has.

    The director is asked first, and then the owner.
    """
    why = f"not known here: ask on {director}"
    for node in dict.fromkeys((director, owner)):
        if node in entries:
            reply = LocalClient(NodePaths(node)).ask_flow(entries[node].key)
            if not isinstance(reply, FlowReply):
                why = f"not known: {reply.reason}"
            elif reply.why:
                return reply.why, None if reply.since_s is None else round(reply.since_s, 1)
            elif node == director:
                why = "it was not handed off" if reply.replicated else "it is not replicated yet"
    return why, None


def _format_explanation(row: FlowRow) -> str:
    """Format a row of `hafwctl explain` for a terminal."""
    replicas = [
        *row["replicas"],
        *(f"{name} (it reports being synced)" for name in row["replicas_presumed"]),
    ]
    fields = {
        "after NAT": format_endpoints(row, "nat_") != format_endpoints(row)
        and format_endpoints(row, "nat_"),
        "group": row["group"] and f"{row['group']}, ACTIVE on {row['director'] or 'no node'}",
        "steered": row.get("steered"),
        "owner": row["owner"],
        "why": row["why"],
        "since": row["since_s"] is not None and format_ago_s(row["since_s"]),
        "engine on": row.get("inspected_on"),
        "fast path": row["fast_path"],
        "replicas": ", ".join(replicas) or "none",
        "not seen on": ", ".join(row["replicas_missing"]),
    }
    lines = [f"{row['protocol']} {format_endpoints(row)}, {row['state']}"]
    return "\n".join(lines + labelled_lines(fields.items())) + "\n"
