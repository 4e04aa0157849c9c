"""hafwctl conntrack: the commands of conntrack(8), applied to all gateways at once."""

from __future__ import annotations

import json
import select
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any

import click

from hafw.base import flow
from hafw.base.errors import RefusedError
from hafw.base.flow import FlowEntry, FlowKey, Tuple
from hafw.base.paths import NodePaths
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.outcome import attempting, confirm, dry_run_option, outcome
from hafw.cli.show.render import format_option, print_rows, render
from hafw.cli.traffic.filters import comma_list, filter_options
from hafw.cli.traffic.gateways import ClusterTables
from hafw.cli.traffic.rows import format_flow_count, stream_rows, tsv_line
from hafw.config.replicas import replicating_gateways
from hafw.features.operations.flow_query import COLUMNS, PROTOCOLS, FlowEndpoint, FlowRow, flow_row
from hafw.features.operations.gateways import GatewayTables, end_flows
from hafw.runtime.clients.namespace import node_namespace
from sync.conntrack.attributes import PROTOS_WITH_PORTS
from sync.conntrack.replies import CtEvent, EventKind
from sync.conntrack.selection import ICMP, Filter, state_of
from sync.conntrack.sockets import EventSocket, Overrun

SHOWN_BEFORE_ASKING = 5
RECREATE_WINDOW_S = 0.02
HOLDERS_CACHE_S = 2.0
"""How long `events` caches which node is ACTIVE."""
MORE_COLUMNS = ("timeout_s", "mark", "assured", "helper")
_LETTERS = {"-L": "list", "-E": "events", "-D": "delete"}


class _ConntrackGroup(click.Group):
    """A click group that also accepts the options of conntrack(8), such as -L, as subcommands."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Translate the letter options of conntrack(8), such as -L, to subcommands before
        parsing.
        """
        verbs = [_LETTERS[word] for word in args if word in _LETTERS]
        return super().parse_args(ctx, verbs + [word for word in args if word not in _LETTERS])


@click.group(cls=_ConntrackGroup)
def conntrack() -> None:
    """List, watch and end the conntrack entries of the whole cluster, from any gateway.

    The filters are those of `conntrack`. -L, -E and -D can replace the subcommands.
    """


def _options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the filter, scope and format options to a conntrack subcommand."""
    return filter_options(scope_options(format_option(command)))


def _build_filter(**given: Any) -> Filter:
    """Build a conntrack filter from the options, without the group, which needs cluster.yaml."""
    wanted = Filter(**{key: given[key] for key in given.keys() - {"node", "config_file", "group"}})
    if not wanted.families:
        raise click.UsageError("a flow cannot be both IPv4 and IPv6: name addresses of one family")
    return wanted


def _prepare(**given: Any) -> tuple[GatewayTables, Filter]:
    """Require root, and return the cluster's tables and the complete filter for a subcommand."""
    wanted = _build_filter(**given)
    require_root()
    cluster = ClusterTables(find_scope(given["node"], given["config_file"]))
    return cluster, replace(wanted, group=cluster.group_index(given["group"]))


def _find_all(cluster: GatewayTables, wanted: Filter) -> Iterator[tuple[str, FlowEntry]]:
    """Yield each matching flow of all reachable gateways once, with the gateway that has it."""
    return ((node, entry) for node in cluster.reached for entry in cluster.find(node, wanted))


@conntrack.command("list")
@click.option("--count", is_flag=True, help="Only count the connections.")
@_options
def list_(count: bool, fmt: str, **given: Any) -> None:
    """List each connection once, including connections that are not replicated.

    A filter with the protocol, both addresses and both ports matches in either direction.
    """
    cluster, wanted = _prepare(**given)
    found = _find_all(cluster, wanted)
    if not count:
        _show(cluster, found, fmt)
        return
    flows = sum(1 for _ in found)
    click.echo(f"{flows}\n" if fmt == "pretty" else render([{"flows": flows}], fmt), nl=False)


@conntrack.command()
@click.option(
    "--all",
    "all_forwarded",
    is_flag=True,
    help="End all forwarded connections, or those that match a filter. The gateways' own "
    "connections, such as your ssh session, are kept. It is no error if nothing matches.",
)
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@_options
@dry_run_option
def delete(all_forwarded: bool, yes: bool, fmt: str, **given: Any) -> None:
    """End the matching connections and their replicas. Exit 1 if none matches.

    The command shows how many connections match and asks for confirmation. TCP connections will
    hang. Other connections may start again if the policy allows them.
    """
    if not all_forwarded and _build_filter(**given) == Filter() and given["group"] is None:
        raise click.UsageError("name a filter, such as -s ADDRESS, or --all")
    cluster, wanted = _prepare(**given)
    if all_forwarded:
        wanted = replace(wanted, spared=frozenset(cluster.addresses()))
    if not _confirm_and_end(cluster, wanted, yes, fmt) and not all_forwarded:
        raise RefusedError("no flow matches")


def _confirm_and_end(cluster: GatewayTables, wanted: Filter, yes: bool, fmt: str) -> int:
    """End the matching flows after confirmation, then print and return how many."""
    cluster.require_holders(wanted.group)
    ended = 0
    dry_run = outcome().dry_run
    if dry_run:
        ended = _confirm(cluster, wanted)
    elif yes or _confirm(cluster, wanted):
        # A group may have moved while the prompt was waiting.
        cluster = cluster if yes else ClusterTables(cluster.scope)
        with attempting():
            ended = end_flows(cluster, lambda now, node: now.find(node, wanted), wanted.group)
    outcome().note(ended > 0)
    if fmt == "pretty":
        click.echo(f"{format_flow_count(ended)} {'would be ended' if dry_run else 'ended'}")
    else:
        print_rows([{"ended": ended}], fmt)
    return ended


def _confirm(cluster: GatewayTables, wanted: Filter) -> int:
    """Show the first matching flows and ask whether to end them. Return how many match."""
    found = _find_all(cluster, wanted)
    if not (first := list(islice(found, SHOWN_BEFORE_ASKING))):
        return 0
    more = sum(1 for _ in found)
    lines = [_format_entry(cluster, *match) for match in first]
    if more:
        lines.append(f"and {more} more")
    click.echo("\n".join(lines), err=True)
    confirm(f"End {format_flow_count(len(first) + more)} on all gateways?", yes=False)
    return len(first) + more


@conntrack.command()
@click.option(
    "-e",
    "--event-mask",
    "kinds",
    type=comma_list("NEW", "UPDATE", "UPDATES", "DESTROY", "ALL"),
    default="ALL",
    metavar="KINDS",
    help="The events to show, separated by commas: NEW, UPDATES, DESTROY.",
)
@_options
def events(kinds: tuple[str, ...], fmt: str, **given: Any) -> None:
    """Print replicated connections as they start, change and end, until Ctrl-C.

    JSON output has one object per line.
    """
    cluster, wanted = _prepare(**given)
    node = _listening_node(cluster, given["group"])
    shown = {kind.removesuffix("S") for kind in kinds}
    with node_namespace(node, NodePaths(node)):
        listener = EventSocket()
    if fmt == "tsv":
        click.echo("\t".join(("time", "event", *COLUMNS, *MORE_COLUMNS)))
    with listener, suppress(KeyboardInterrupt):
        click.echo(f"listening on {node}", err=True)
        refreshed_at = time.monotonic()
        for event in _read_events(listener):
            kind = _kind(event)
            if shown.isdisjoint((kind, "ALL")) or not wanted.matches(event.entry):
                continue
            if time.monotonic() - refreshed_at > HOLDERS_CACHE_S:
                cluster = ClusterTables(cluster.scope)
                refreshed_at = time.monotonic()
            if fmt == "pretty":
                sys.stdout.write(f"{f'[{kind}]':>9} {_format_entry(cluster, node, event.entry)}\n")
                continue
            row = {"time": round(time.time(), 3), "event": kind} | _row(cluster, node, event.entry)
            sys.stdout.write(json.dumps(row) + "\n" if fmt == "json" else tsv_line(row))


def _listening_node(cluster: GatewayTables, only: str | None) -> str:
    """Return the local gateway that has the most of the wanted groups, and warn of the others."""
    groups = [name for name in cluster.config.groups if only in (None, name)]
    storing = {name: replicating_gateways(cluster.config, name) for name in groups}
    node = max(cluster.local, key=lambda name: sum(name in nodes for nodes in storing.values()))
    for group, nodes in storing.items():
        if node in nodes:
            cluster.source(group)  # This warns if the node is not synced.
            continue
        text = f"{node} has no flows of group {group}: listen on {' or '.join(nodes)}"
        if only:
            raise RefusedError(text)
        click.echo(f"hafwctl: warning: {text}", err=True)
    return node


def _read_events(listener: EventSocket) -> Iterator[CtEvent]:
    """Yield conntrack events, except the DESTROY and NEW pair when hafw-syncd recreates an
    entry.
    """
    deleted: dict[FlowKey, tuple[CtEvent, float]] = {}
    while True:
        sys.stdout.flush()
        select.select([listener], [], [], RECREATE_WINDOW_S if deleted else None)
        now = time.monotonic()
        try:
            found = listener.drain(1000)
        except Overrun:
            click.echo("hafwctl: warning: events came too fast, and some were lost", err=True)
            continue
        for event in found:
            end, _ = deleted.pop(event.entry.key, (None, 0))
            if end is not None:
                if (end.pid, end.entry.reply) == (event.pid, event.entry.reply):
                    continue
                yield end
            if event.kind is EventKind.DESTROY and event.pid:
                deleted[event.entry.key] = event, now + RECREATE_WINDOW_S
            else:
                yield event
        for key in [key for key, (_, due) in deleted.items() if due <= now]:
            yield deleted.pop(key)[0]


def _kind(event: CtEvent) -> str:
    """Return the event name to print: NEW, UPDATE or DESTROY.

    The first event of a TCP flow is the update that completes its handshake
    (`hafw.policy.compiler.event_masks`), so that update counts as NEW.
    """
    by_packet = event.kind is EventKind.UPDATE and not event.pid and event.entry.tcp is not None
    return "NEW" if by_packet and state_of(event.entry) == "ESTABLISHED" else event.kind.name


def _show(cluster: GatewayTables, found: Iterable[tuple[str, FlowEntry]], fmt: str) -> None:
    """Print flows as conntrack-style lines with a count, or as TSV or JSON."""
    if fmt != "pretty":
        stream_rows((_row(cluster, *match) for match in found), fmt, (*COLUMNS, *MORE_COLUMNS))
        return
    shown = 0
    for match in found:
        sys.stdout.write(_format_entry(cluster, *match) + "\n")
        shown += 1
    sys.stdout.flush()
    click.echo(format_flow_count(shown), err=True)


def _group_and_owner(cluster: GatewayTables, node: str, mark: int) -> tuple[str | None, str]:
    """Return a flow's group and owner from its ct mark. A flow without a group belongs to
    `node`.
    """
    group = cluster.groups.get(flow.mark_group(mark))
    return group, node if group is None else cluster.owner(group, mark)


def _row(cluster: GatewayTables, node: str, entry: FlowEntry) -> FlowRow:
    """Build a flow's TSV or JSON row, including its timeout, mark, assured flag and helper."""
    more = (entry.timeout_s, entry.mark, bool(entry.status & flow.IPS_ASSURED), entry.helper)
    row = flow_row(*_group_and_owner(cluster, node, entry.mark), entry)
    return row | dict(zip(MORE_COLUMNS, more, strict=True))


def _format_entry(cluster: GatewayTables, node: str, entry: FlowEntry) -> str:
    """Format a flow like `conntrack -L`, for existing scripts, followed by its group and owner."""
    proto = entry.key.orig.proto
    group, owner = _group_and_owner(cluster, node, entry.mark)
    words = (
        f"{PROTOCOLS.get(proto, 'unknown'):8} {proto}",
        entry.timeout_s is not None and str(entry.timeout_s),
        state_of(entry),
        _format_tuple(entry.key.orig),
        not entry.status & flow.IPS_SEEN_REPLY and "[UNREPLIED]",
        _format_tuple(entry.reply),
        entry.status & flow.IPS_ASSURED and "[ASSURED]",
        f"mark={entry.mark}",
        entry.key.zone and f"zone={entry.key.zone}",
        entry.helper and f"helper={entry.helper}",
        f"group={group or '-'} owner={owner}",
    )
    return " ".join(word for word in words if isinstance(word, str))


def _format_tuple(header: Tuple) -> str:
    """Format a tuple like conntrack(8): ``src=... dst=... sport=... dport=...``."""
    ends = f"src={FlowEndpoint(header.src).host} dst={FlowEndpoint(header.dst).host}"
    if header.proto in ICMP:
        return f"{ends} type={header.dport >> 8} code={header.dport & 0xFF} id={header.sport}"
    return (
        f"{ends} sport={header.sport} dport={header.dport}"
        if header.proto in PROTOS_WITH_PORTS
        else ends
    )
