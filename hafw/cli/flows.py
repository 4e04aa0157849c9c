"""hafwctl flows and hafwctl explain: who forwards which flow.

A gateway has every replicated flow of its groups in its own conntrack table, with the owner in the
mark. So both commands read a kernel of this machine, and no daemon has to walk a million flows.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw import flow
from hafw.cli.show.layout import paragraph
from hafw.cli.show.render import format_option, render, terminal_width
from hafw.cli.status import collect
from hafw.cli.typed_flow import PROTOCOLS, Wanted, ends_of, parse_flow, parse_port, parse_protocol
from hafw.cli.where import Scope, find_scope, require_root, scope_options
from hafw.errors import RefusedError, StateError
from hafw.flow import FlowEntry, FlowKey
from hafw.human import format_ago_s
from hafw.messages import FlowReply
from hafw.node.local.client import LocalClient
from hafw.node.status.verdict import newest_reports
from hafw.paths import NodePaths
from sync.conntrack import attributes as nl
from sync.conntrack.replies import attributes, messages, parse_dump
from sync.conntrack.sockets import RequestSocket

if TYPE_CHECKING:
    from hafw.node.status.document import Row

SHOWN = 40
EXPLAINED_MAX = 5
COLUMNS = (
    "group", "owner", "protocol", "state", "src", "sport", "dst", "dport", "nat_src", "nat_sport",
    "nat_dst", "nat_dport", "zone",
)  # fmt: skip
SUMMARY = ("group", "owner", "flows", "percent", "handed_off")


class _Cluster:
    """The cluster as this machine knows it. `local`: its gateways, ACTIVE ones first."""

    def __init__(self, scope: Scope) -> None:
        self.config = scope.config()
        document = collect(scope)
        self.reports = {row["of"]: row for row in newest_reports(document)}
        heard = {row["peer"] for row in document["peers"] if row["alive"]}
        self.silent = {row["peer"] for row in document["peers"]} - heard
        self.holders: dict[str, str] = {
            row["group"]: row["holder"]
            for row in sorted(document["groups"], key=lambda row: row["epoch_number"] or 0)
            if row["holder"] not in (None, "-")
        }
        self.gateways = [name for name, at in self.config.nodes.items() if at.role == "gateway"]
        self.local = [name for name in scope.nodes if name in self.gateways]
        self.local.sort(key=lambda name: name not in self.holders.values())
        if not self.local:
            there = " or ".join(self.gateways)
            raise StateError(f"{scope.nodes[0]} is a witness and has no flows: ask on {there}")

    def is_synced(self, node: str, group: str) -> bool:
        report = self.reports.get(node)
        if report is None or report["synced"] is None or node in self.silent:
            return False
        return group in report["roles"] and group not in report["not_synced"]

    def source(self, group: str) -> str:
        """The gateway of this machine that knows the group best. Warns if that is not well."""
        if self.holders.get(group) in self.local:
            return self.holders[group]
        node = max(self.local, key=lambda name: self.is_synced(name, group))
        if not self.is_synced(node, group):
            ask = f"; ask on {self.holders[group]}" if group in self.holders else ""
            text = f"{node} is not synced for group {group}: flows may be missing or over{ask}"
            click.echo(f"hafwctl: {text}", err=True)
        return node

    def owner(self, group: str, mark: int) -> str:
        """Without balance the holder has all flows, also those that it has not adopted yet."""
        if group in self.holders and not self.config.groups[group].is_balanced:
            return self.holders[group]
        return self.config.node_name(flow.mark_owner(mark))


def _table(node: str) -> RequestSocket:
    from hafw.node.status.gather import inside

    with inside(node, NodePaths(node)):
        return RequestSocket()


def _scan(node: str, wanted: Wanted, mark: int = 0, mask: int = 0) -> Iterator[bytes]:
    """The kernel's message of each such flow; parsing it costs more than all the rest."""
    needles, is_any = wanted.needles(), wanted == Wanted()
    with _table(node) as table:
        for chunk in table.dump_raw(mark, mask):
            for kind, _, _, start, end in messages(chunk):
                message = chunk[start - nl.HEADER_BYTES : end]
                may_be = kind == nl.CT_NEW and all(map(message.__contains__, needles))
                if may_be and (is_any or wanted.matches(_entry(message))):
                    yield message


def _entry(message: bytes) -> FlowEntry:
    return parse_dump(message).entries[0]


def _mark(message: bytes) -> int:
    for kind, start, end in attributes(message, nl.HEADER_BYTES, len(message)):
        if kind == nl.CTA_MARK:
            return int.from_bytes(message[start:end], "big")
    return 0


def _row(group: str | None, owner: str, entry: FlowEntry) -> Row:
    proto = entry.key.orig.proto
    state = "REPLIED" if entry.status & flow.IPS_SEEN_REPLY else "UNREPLIED"
    if entry.tcp is not None:
        state = flow.TCP_STATES[entry.tcp.state]
    ends = [part for end in ends_of(entry) for part in (end.host, end.port)]
    values = (group, owner, PROTOCOLS.get(proto, str(proto)), state, *ends, entry.key.zone)
    return dict(zip(COLUMNS, values, strict=True))


def _between(row: Row, prefix: str = "") -> str:
    ends = (
        (row[f"{prefix}src"], row[f"{prefix}sport"]),
        (row[f"{prefix}dst"], row[f"{prefix}dport"]),
    )
    return " to ".join(
        host if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        for host, port in ends
    )


# ---- flows --------------------------------------------------------------------------------------


def _network(text: str) -> IPv4Network | IPv6Network:
    return ip_network(text, strict=False)


@click.command()
@click.option("--group", metavar="GROUP", help="Only of this group.")
@click.option("--owner", metavar="NODE", help="Only those that this gateway forwards.")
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
    type=_network,
    multiple=True,
    metavar="ADDRESS[/BITS]",
    help="At either end, before or after NAT. Twice: both.",
)
@click.option("--port", "ports", type=parse_port, multiple=True, metavar="PORT", help="Likewise.")
@click.option("--summary", is_flag=True, help="Only count them, by group and owner.")
@click.option(
    "--limit",
    type=click.IntRange(1, 10**9),
    metavar="N",
    help=f"List at most so many.  [default: {SHOWN}; all in tsv and json]",
)
@scope_options
@format_option
def flows(
    group: str | None, owner: str | None, protocol: tuple[int, ...] | None,
    networks: tuple[IPv4Network | IPv6Network, ...], ports: tuple[int, ...], summary: bool,
    limit: int | None, node: str | None, config_file: Path | None, fmt: str,
) -> None:  # fmt: skip
    """The replicated flows of the cluster, and which gateway forwards each.

    Asked on any gateway: it has them all, if it is synced. One flow in detail: `hafwctl explain`.
    """
    require_root()
    cluster = _Cluster(find_scope(node, config_file))
    groups = list(cluster.config.groups)
    for what, name, known in (("group", group, groups), ("gateway", owner, cluster.gateways)):
        if name is not None and name not in known:
            raise RefusedError(f"no {what} is named {name}; there are {', '.join(known)}")
    wanted = Wanted(protocol or (), networks, ports)
    found = _flows(cluster, [group] if group else groups, owner, wanted)
    rows = (_row(name, by, _entry(message)) for name, by, message in found)
    if fmt != "pretty" and not summary:
        _stream(islice(rows, limit), fmt)
        return
    listed = [] if summary else list(islice(rows, limit or SHOWN))
    counts = Counter((row["group"], row["owner"]) for row in listed)
    counts.update((name, by) for name, by, _ in found)
    if listed:
        listed.sort(key=lambda row: (row["group"], row["owner"], row["protocol"], _between(row)))
        shown = [{**row, "flow": _between(row)} for row in listed]
        click.echo(render(shown, fmt, columns=("group", "owner", "protocol", "flow", "state")))
    if counts or fmt != "pretty":
        click.echo(render(_summary(cluster, counts), fmt, columns=SUMMARY), nl=False)
    else:
        click.echo("no flows", err=True)
    if 0 < len(listed) < counts.total():
        click.echo(f"{len(listed)} of {counts.total()} are listed; all: --format tsv", err=True)


def _flows(
    cluster: _Cluster, groups: list[str], only: str | None, wanted: Wanted
) -> Iterator[tuple[str, str, bytes]]:
    """Group, owner, and the kernel's message."""
    for group in groups:
        mark = cluster.config.groups[group].index << flow.GROUP_SHIFT
        owners = [cluster.owner(group, node_id << flow.OWNER_SHIFT) for node_id in range(64)]
        for message in _scan(cluster.source(group), wanted, mark, flow.GROUP_MASK):
            owner = owners[flow.mark_owner(_mark(message))]
            if only in (None, owner):
                yield group, owner, message


def _summary(cluster: _Cluster, counts: Counter[tuple[str, str]]) -> list[Row]:
    rows = []
    for (group, owner), count in sorted(counts.items()):
        total = sum(each for (name, _), each in counts.items() if name == group)
        handed_off = owner != cluster.holders[group] if group in cluster.holders else None
        values = (group, owner, count, round(100 * count / total, 1), handed_off)
        rows.append(dict(zip(SUMMARY, values, strict=True)))
    return rows


def _stream(rows: Iterable[Row], fmt: str) -> None:
    """As `render`, without keeping them."""
    write = sys.stdout.write
    if fmt == "tsv":
        write("\t".join(COLUMNS) + "\n")
        for row in rows:
            write("\t".join(["-" if cell is None else str(cell) for cell in row.values()]) + "\n")
    else:
        write("[")
        for number, row in enumerate(rows):
            write(f"{',' if number else ''}\n{json.dumps(row)}")
        write("\n]\n")
    sys.stdout.flush()


# ---- explain ------------------------------------------------------------------------------------


@click.command(context_settings={"ignore_unknown_options": True})  # An arrow is no option.
@click.argument("words", metavar="TUPLE", nargs=-1, required=True)
@scope_options
@format_option
def explain(words: tuple[str, ...], node: str | None, config_file: Path | None, fmt: str) -> None:
    """Whose flow this is, why, since when, and who has replicas.

    TUPLE is like `tcp 192.0.2.7:40112 198.51.100.9:443`, with IPv6 as `[2001:db8::7]:443`: either
    direction, before or after NAT. Protocol, ports and one end may be left out. A line of
    conntrack, of `tcpdump -n` or of an nftables log will do, in quotes. Exit 1 if there is no such
    flow.
    """
    try:
        wanted = parse_flow(" ".join(words))
    except ValueError as error:
        example = "hafwctl explain tcp 192.0.2.7:40112 198.51.100.9:443"
        raise click.UsageError(f"{error}; for example: {example}") from None
    require_root()
    cluster = _Cluster(find_scope(node, config_file))
    found = _look_up(cluster, wanted.lookups()) or _search(cluster, wanted)
    rows = [_explained(cluster, entries) for entries in found[:EXPLAINED_MAX]]
    if not rows:
        text = f"no such flow on {' or '.join(cluster.local)}: it is over, or was not let through"
        if elsewhere := sorted(set(cluster.holders.values()) - set(cluster.local)):
            text += f", or is not replicated to here: ask on {' or '.join(elsewhere)}"
        if any(len(end.address) == 16 and end.port is None for end in wanted.between):
            text += "; an IPv6 address with a port is written [ADDRESS]:PORT"
        raise RefusedError(text)
    click.echo("\n".join(map(_in_words, rows)) if fmt == "pretty" else render(rows, fmt), nl=False)
    if len(found) > EXPLAINED_MAX:
        click.echo("more flows match: name the ports, or see hafwctl flows --address", err=True)


def _look_up(cluster: _Cluster, keys: list[FlowKey]) -> list[dict[str, FlowEntry]]:
    """Of each flow its entries, by the gateways of this machine that have one."""
    found: dict[FlowKey, dict[str, FlowEntry]] = {}
    for node in cluster.local:
        with _table(node) as table:
            for entry in filter(None, map(table.get, keys)):
                found.setdefault(entry.key, {})[node] = entry
    return list(found.values())


def _search(cluster: _Cluster, wanted: Wanted) -> list[dict[str, FlowEntry]]:
    some = [islice(_scan(node, wanted), EXPLAINED_MAX + 1) for node in cluster.local]
    return _look_up(cluster, [_entry(message).key for found in some for message in found])


def _explained(cluster: _Cluster, entries: dict[str, FlowEntry]) -> Row:
    node, entry = next(iter(entries.items()))
    groups = cluster.config.groups
    group = next((n for n, at in groups.items() if at.index == flow.mark_group(entry.mark)), None)
    if group is None:
        return _row(None, node, entry) | {
            "director": None, "why": _why_ungrouped(entry.mark), "since_s": None, "replicas": [],
            "replicas_presumed": [], "replicas_missing": [],
        }  # fmt: skip
    entry = entries.get(cluster.source(group), entry)
    director, owner = cluster.holders.get(group), cluster.owner(group, entry.mark)
    why, since_s = "the group is not balanced: its ACTIVE node forwards all flows", None
    if groups[group].is_balanced:
        why, since_s = _why_balanced(entries, director, owner)
    others = [name for name in groups[group].order if name != owner]
    # Another machine's table cannot be read from here.
    presumed = [n for n in others if n not in cluster.local and cluster.is_synced(n, group)]
    return _row(group, owner, entry) | {
        "director": director,
        "why": why if director else "its mark says so; no node is known to be ACTIVE now",
        "since_s": since_s,
        "replicas": [name for name in others if name in entries],
        "replicas_presumed": presumed,
        "replicas_missing": [name for name in others if name not in (*entries, *presumed)],
    }


def _why_ungrouped(mark: int) -> str:
    if not mark & flow.MARK_MASK:
        return "it came by no group: a flow of this node itself, never replicated"
    if flow.mark_group(mark):
        return f"cluster.yaml has no group with its index, {flow.mark_group(mark)}"
    if mark & flow.MARK_MASK == flow.NEVER_MARK:
        return "its rule says sync: never, so it is neither replicated nor handed off"
    return "its rule says sync: delayed, and it is not replicated yet"


def _why_balanced(
    entries: dict[str, FlowEntry], director: str | None, owner: str
) -> tuple[str, float | None]:
    """And for how long, as the director says, or else the owner."""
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


def _in_words(row: Row) -> str:
    replicas = [
        *row["replicas"],
        *(f"{name} (it reports being synced)" for name in row["replicas_presumed"]),
    ]
    said = {
        "after NAT": _between(row, "nat_") != _between(row) and _between(row, "nat_"),
        "group": row["group"] and f"{row['group']}, ACTIVE on {row['director'] or 'no node'}",
        "owner": row["owner"],
        "why": row["why"],
        "since": row["since_s"] is not None and format_ago_s(row["since_s"]),
        "replicas": ", ".join(replicas) or "none",
        "not seen on": ", ".join(row["replicas_missing"]),
    }
    lines = [f"{row['protocol']} {_between(row)}, {row['state']}"]
    for name, text in said.items():
        if text:
            lines += paragraph(text, terminal_width(), first=f"  {name:12}", rest=" " * 14)
    return "\n".join(lines) + "\n"
