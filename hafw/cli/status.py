"""`hafwctl status`: collect the status of the nodes, and show roles and problems."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from hafw.base.errors import HafwError, StateError
from hafw.base.human import format_duration_s
from hafw.cli.main import EXIT_REFUSED, EXIT_UNKNOWN
from hafw.cli.scope import Scope, find_scope, names_one_node, require_root, scope_options
from hafw.cli.show.outcome import print_error
from hafw.cli.show.render import Row, format_option, render, render_tables, terminal_width
from hafw.features.operations.status import collect as collect
from hafw.status.causes import find_causes
from hafw.status.model import (
    CounterRow,
    GroupRow,
    LeaseRow,
    LoopRow,
    PeerRow,
    PolicyRow,
    RaftRow,
    ReportRow,
    StatusDocument,
    StreamRow,
    SyncRow,
)
from hafw.status.overview import first_line, render_overview, worst_first

WATCH_S = 1.0

Cells = dict[str, object]
"""A row as people see it: its values by column heading."""


@click.command()
@scope_options
@format_option
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Show all tables: the groups' leases and gates, peers, replication, counters and notes.",
)
@click.option(
    "--watch",
    is_flag=True,
    help="Repeat every second until Ctrl-C. Without a terminal, print one line each time.",
)
@click.pass_context
def status(
    ctx: click.Context,
    node: str | None,
    config_file: Path | None,
    fmt: str,
    verbose: bool,
    watch: bool,
) -> None:
    """Show the cluster's health, its problems and their remedies.

    Run it on any node: the other nodes are shown from their reports. With --node, only that node's
    own problems count, and a node on another machine is shown from its report. Values from a
    daemon that is down are shown as unknown. The exit code is 0 if the cluster is healthy, 1 if it
    is not, and 3 if the status cannot be determined (you are not root, there is no node here, or
    nothing answers).
    """
    alone = names_one_node()

    def poll() -> StatusDocument:
        """Collect the status of the nodes that the options select."""
        from hafw.status.client import other_local_nodes

        require_root()
        if node and alone and (local := other_local_nodes(node)):
            return _collect_remote(node, find_scope(local[0], config_file))
        return collect(find_scope(node, config_file), alone=alone)

    if watch:
        ctx.exit(_watch(poll, lambda document: _render_status(document, fmt, verbose), lines=fmt))
    try:
        document = poll()
    except HafwError as error:
        print_error(str(error), EXIT_UNKNOWN)
        ctx.exit(EXIT_UNKNOWN)
    click.echo(_render_status(document, fmt, verbose), nl=False)
    ctx.exit(_exit_code(document))


def _exit_code(document: StatusDocument) -> int:
    """Return 0 if the cluster is healthy, else 1."""
    return 0 if document["healthy"] else EXIT_REFUSED


def _collect_remote(node: str, local: Scope) -> StatusDocument:
    """Return the status of a node on another machine, from its report. Raises HafwError."""
    from hafw.status.document import reported_by

    document = collect(local)
    # What the daemons know counts first, because cluster.yaml may be invalid or edited.
    known = {row["peer"] for row in document["peers"]} | {row["of"] for row in document["reports"]}
    if node not in known and node not in (nodes := local.config().nodes):
        raise StateError(f"no node is named {node}; there are {', '.join(nodes)}")
    return reported_by(node, document)


def _render_status(document: StatusDocument, fmt: str, verbose: bool) -> str:
    """Render the status document in the chosen output format."""
    if fmt == "pretty":
        return _pretty(document, verbose)
    if fmt == "json":
        return render_tables(document, "json")
    tables = {name: rows for name, rows in document.items() if isinstance(rows, list)}
    return render_tables(tables, fmt)


def _watch(
    poll: Callable[[], StatusDocument], show: Callable[[StatusDocument], str], *, lines: str
) -> int:
    """Print the status every second until Ctrl-C, and return the last status's exit code."""
    screen = lines == "pretty" and sys.stdout.isatty()
    code = 0
    try:
        while True:
            begun = time.monotonic()
            try:
                document = poll()
            except HafwError as error:
                code = EXIT_UNKNOWN
                text = f"not known: {error}\n"
                if lines == "json":
                    text = json.dumps({"error": str(error), "exit_code": code}) + "\n"
            else:
                code = _exit_code(document)
                text = show(document) if screen or lines != "pretty" else _log_line(document)
            if screen:
                click.clear()
            click.echo(text, nl=False)
            sys.stdout.flush()
            time.sleep(max(0.0, WATCH_S - (time.monotonic() - begun)))
    except KeyboardInterrupt:
        return code


def _log_line(document: StatusDocument) -> str:
    """Return one log line with the time, the verdict and the first problem."""
    now = datetime.now().astimezone().isoformat(timespec="seconds")
    problems = [
        f"{row['scope']}: {row['problem']}" for row in find_causes(worst_first(document))[:1]
    ]
    return " - ".join([f"{now} {first_line(document)}", *problems]) + "\n"


# ---- for people ---------------------------------------------------------------------------------


def _pretty(document: StatusDocument, verbose: bool) -> str:
    """Render the status for people: the overview and, with `verbose`, all tables."""
    shown = render_overview(
        document, width=terminal_width(), now=datetime.now(UTC), verbose=verbose
    )
    if not verbose:
        return shown
    tables = [render(rows, "pretty", title=title) for title, rows in _sections(document) if rows]
    return "\n".join([shown, *tables])


def _sections(document: StatusDocument) -> list[tuple[str, Sequence[Row]]]:
    """Return the title and the rows of each table of `hafwctl status -v`."""
    return [
        ("groups", [_group(row) for row in document["groups"]]),
        ("nodes", _nodes(document)),
        ("peers", [_peer(row) for row in document["peers"]]),
        ("raft", [_raft(row) for row in document["raft"]]),
        ("replication", [_replication(row) for row in document["sync"]]),
        ("streams", [_stream(row) for row in document["streams"]]),
        ("balance", document["balance"]),
        ("policy", [_policy(row) for row in document["policy"]]),
        ("damped", document["damped"]),
        ("would we survive losing", _survival(document, True)),
        ("lease loop", [_lease(row) for row in document["lease"]]),
        ("lease loop woke late by at most", _loop(document["loop"])),
        ("counters", _counters(document["counters"])),
        ("devices", document["devices"]),
        ("links", document["links"]),
        ("last moves", document["moves"]),
        ("reports", [_report(row) for row in document["reports"]]),
        ("notes", document["notes"]),
    ]


def _group(row: GroupRow) -> Cells:
    """Format a row of the table ``groups`` for people."""
    return {
        "node": row["node"],
        "group": row["group"],
        "role": row["role"] or "unknown",
        "holder": row["holder"] or "unknown",
        "assigned": row["assigned"] or "unknown",
        "epoch": row["epoch"],
        "lease left": _ms(row["lease_left_ms"]),
        "gate (kernel)": row["gate"] or ("-" if row["role"] == "-" else "unknown"),
        "announce left": _ms(row["announce_left_ms"]),
        "accept left": _ms(row["accept_left_ms"]),
        "dropped in/out": _pair(row["dropped_in"], row["dropped_out"]),
        "VIPs": row["vips"],
    }


def _replication(row: SyncRow) -> Cells:
    """Format a row of the table ``sync`` for people."""
    shown = {key: value for key, value in row.items() if not key.startswith("pass")}
    shown["pass"] = "-"
    if row["pass"] is not None:
        count = f"{row['pass_done']} of {row['pass_total']}, {row['pass_per_s']}/s"
        shown["pass"] = f"{row['pass']} {'at' if row['pass_running'] else 'done:'} {count}"
    return shown


def _nodes(document: StatusDocument) -> list[Cells]:
    """Return a row for people for each node, with the state of each of its daemons."""
    rows = []
    for node in document["nodes"]:
        row: Cells = {"node": node["node"], "id": node["id"], "role": node["role"]}
        row["state"] = node["state"] or "unknown"
        for daemon in document["daemons"]:
            if daemon["node"] == node["node"]:
                pid = f" ({daemon['pid']})" if daemon["pid"] else ""
                row[daemon["daemon"]] = daemon["state"] + pid
        row.setdefault("syncd", "-")
        row["up"] = min(
            (
                format_duration_s(daemon["up_s"])
                for daemon in document["daemons"]
                if daemon["node"] == node["node"] and daemon["daemon"] == "hafwd"
            ),
            default="-",
        )
        row["restarts"] = sum(
            daemon["restarts"] or 0
            for daemon in document["daemons"]
            if daemon["node"] == node["node"]
        )
        row["asked"] = "hafwd" if node["assembled_by"] == "hafwd" else "directly"
        rows.append(row)
    return rows


def _peer(row: PeerRow) -> Cells:
    """Format a row of the table ``peers`` for people."""
    return {
        "node": row["node"],
        "peer": row["peer"],
        "alive": row["alive"],
        "proven": row["proven"],
        "links": f"{row['links_alive']}/{row['links']}",
        "last heard": _ms(row["age_ms"]),
        "rtt p50": _ms(row["rtt_p50_ms"]),
        "rtt p99": _ms(row["rtt_p99_ms"]),
        "era": row["era"],
    }


def _raft(row: RaftRow) -> Cells:
    """Format a row of the table ``raft`` for people."""
    return {
        "node": row["node"],
        "role": row["role"],
        "leader": row["leader"],
        "term": row["term"],
        "commit": row["commit"],
        "applied": row["applied"],
        "hears": f"{row['connected']}/{row['peers']}",
        "changes": "read-only" if row["read_only"] else "yes",
        "moves": row["moves"],
        "state": row["digest"],
    }


def _stream(row: StreamRow) -> Cells:
    """Format a row of the table ``streams`` for people."""
    return {
        "node": row["node"],
        "peer": row["peer"],
        "accepted": row["accepted"],
        "lag": row["lag_deltas"],
        "applied seq": row["applied_seq"],
        "last beacon": _ms(row["beacon_age_ms"]),
        "delay p50": _ms(row["delay_p50_ms"]),
        "delay p99": _ms(row["delay_p99_ms"]),
        "at risk": row["at_risk"],
        "confirmed p50": _ms(row["confirm_p50_ms"]),
        "confirmed p99": _ms(row["confirm_p99_ms"]),
        "over": row["over"] or None,
    }


def with_revision_number(row: PolicyRow) -> Cells:
    """Return a row of the table ``policy`` for people. In JSON, ``generation`` counts the loads
    of one node; people get the number that apply, history and rollback use."""
    shown = {key: value for key, value in row.items() if key != "cluster_generation"}
    return shown | {"revision": row.get("cluster_generation")}


def _policy(row: PolicyRow) -> Cells:
    """Format a row of the table ``policy`` for people, with a shortened hash."""
    return {**with_revision_number(row), "hash": row["hash"][:12] if row["hash"] else None}


def _lease(row: LeaseRow) -> Cells:
    """Format a row of the table ``lease`` for people."""
    return {
        "node": row["node"],
        "realtime": row["realtime"],
        "may vote": row["may_vote"],
        "era": row["era"],
        "voters": f"{row['voters_id']}:{row['voters_hash']}",
        "late p50": _ms(row["loop_p50_ms"]),
        "late p99": _ms(row["loop_p99_ms"]),
        "late max": _ms(row["loop_max_ms"]),
        "ever": _ms(row["loop_worst_ms"]),
        "ago": format_duration_s(row["loop_worst_age_s"]),
    }


def _loop(rows: list[LoopRow]) -> list[Cells]:
    """Return the histogram of loop delays with a row for each node and a column for each
    bucket.
    """
    edges = sorted({row["late_up_to_ms"] for row in rows})
    lines: dict[str, Cells] = {}
    for row in rows:
        empty: Cells = {"node": row["node"], **dict.fromkeys(map(_edge, edges), 0)}
        lines.setdefault(row["node"], empty)[_edge(row["late_up_to_ms"])] = row["count"]
    return list(lines.values())


def _edge(ms: float) -> str:
    """Format the upper edge of a histogram bucket in microseconds or milliseconds."""
    return f"{ms * 1000:.0f} us" if ms < 1 else f"{ms:.0f} ms"


def _survival(document: StatusDocument, verbose: bool) -> list[Cells]:
    """Format the table ``survival`` for people.

    Without `verbose`, only the ACTIVE node's rows are kept for a group that has one.
    """
    active = {(row["node"], row["group"]) for row in document["groups"] if row["role"] == "ACTIVE"}
    groups = {group for _, group in active}
    return [
        {
            "group": row["group"],
            "losing": f"{row['kind']} {row['losing']}",
            "survived": row["survives"],
            "why": row["why"],
            "says": row["node"],
        }
        for row in document["survival"]
        if verbose or row["group"] not in groups or (row["node"], row["group"]) in active
    ]


def _counters(rows: list[CounterRow]) -> list[Cells]:
    """Return one row for each daemon, with all of its counters as ``name=value``."""
    lines: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        text = f"{row['counter']}={row['value']}"
        lines.setdefault((row["node"], row["daemon"]), []).append(text)
    return [
        {"node": node, "daemon": daemon, "counters": " ".join(texts)}
        for (node, daemon), texts in lines.items()
    ]


def _report(row: ReportRow) -> Cells:
    """Format a row of the table ``reports`` for people."""
    return {
        "node": row["node"],
        "of": row["of"],
        "age": _ms(row["age_ms"]),
        "release": row["release"],
        "cluster.yaml": row["cluster_hash"],
        "policy": row["policy"],
        "default routes": [f"IPv{family}" for family in row["default_routes"]],
        "routes": row["routes"],
        "routes hash": row["routes_hash"],
        "problems": row["problems"],
    }


def _ms(milliseconds: float | None) -> str | None:
    """Format milliseconds as a duration with a unit, passing None through."""
    return None if milliseconds is None else format_duration_s(milliseconds / 1e3)


def _pair(first: int | None, other: int | None) -> str | None:
    """Format two counts as ``one/other``, or return None if they are unknown."""
    return None if first is None else f"{first}/{other}"
