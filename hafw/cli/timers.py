"""hafwctl timers: the lease in force, and the worst-case outage that it gives."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.base.human import format_duration_s
from hafw.cli.main import EXIT_REFUSED
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.render import format_option, render, render_tables, terminal_width
from hafw.status.layout import paragraph

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.status.model import LeaseLength, LinkRow, PeerRow, StatusTables
    from hafw.status.worst_case import Fault


Rows = list[dict[str, Any]]
Document = dict[str, Any]


@click.command()
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
@scope_options
@click.option(
    "--rtt-ms",
    type=click.FloatRange(0, 1000),
    help="Assume this round-trip time in ms. By default the measured times are used, or 1 ms if "
    "you give FILE.",
)
@format_option
@click.pass_context
def timers(
    ctx: click.Context,
    file: Path | None,
    node: str | None,
    config_file: Path | None,
    rtt_ms: float | None,
    fmt: str,
) -> None:
    """Show the worst-case outage after each kind of fault, and what it consists of.

    The calculation uses the current length of the cluster's lease, and the round trips and delays
    that the nodes measure. If you give a cluster.yaml as FILE, the command assumes a round-trip
    time and the lease's initial length, and contacts no daemon. The exit code is 1 if the lease is
    too short for the network, for a planned move without loss, or for a recent stall to which it
    cannot adapt. Otherwise it is 0.
    """
    from hafw.config.load import load_installed_cluster
    from hafw.status.document import empty_tables

    status = empty_tables()
    if file is not None:
        config = load_installed_cluster(file)
    else:
        from hafw.cli.status import collect

        require_root()
        scope = find_scope(node, config_file)
        config = scope.config()
        status = collect(scope)
    document = timers_document(config, status, rtt_ms)
    on_witness = {row["role"] for row in status["nodes"]} == {"witness"}
    if on_witness and rtt_ms is None and document["round_trip_source"] == "assumed":
        click.echo("warning: to use measured round trips, run this on a gateway", err=True)
    if fmt == "json":
        click.echo(json.dumps(document, indent=2))
    elif fmt == "tsv":
        tables = {name: rows for name, rows in document.items() if isinstance(rows, list)}
        click.echo(render_tables(tables, fmt), nl=False)
    else:
        click.echo(_pretty(document), nl=False)
        if config.routed.segments:
            later = (
                "Add the time that the routers or the cloud take to follow the new ACTIVE node."
            )
            click.echo("\n" + _line("", later), nl=False)
        if any(provider.pppoe for provider in config.providers.values()):
            later = "On a line with PPPoE, add the time that a new ACTIVE node takes to dial."
            click.echo("\n" + _line("", later), nl=False)
    ctx.exit(0 if all(row["holds"] for row in document["relations"]) else EXIT_REFUSED)


def timers_document(
    config: ClusterConfig, status: StatusTables, rtt_ms: float | None = None
) -> Document:
    """Build the JSON document of `hafwctl timers`: the lease, relations and worst-case outages.

    `status` is the document of `hafwctl status`, or one without rows if nothing was measured.
    """
    from cluster.lease.fitting import fitting_lease_ms, is_too_distant
    from hafw.config.sections import LEASE_MS_MAX
    from hafw.status.lease_length import length_in_force, why_never_a_stand_in, why_no_stand_in
    from hafw.status.verdict import newest_reports
    from hafw.status.worst_case import (
        ASSUMED_MS,
        MeasuredDelays,
        move_round_trip,
        needed_ms,
        needs_distant_voter,
        relations,
        round_trip_needed,
        votes_of,
        with_lease,
        worst_cases,
        worst_round_trips,
    )

    votes = votes_of(config, status["lease"], status["peers"])
    reports = newest_reports(status) if status.get("reports") else []
    trips = {row["of"]: row.get("round_trips_ms", {}) for row in reports}
    trips |= worst_round_trips(status["peers"])
    found = round_trip_needed(config, votes, trips)
    source = "measured" if found is not None and rtt_ms is None else "assumed"
    trip_ms = rtt_ms if rtt_ms is not None else ASSUMED_MS if found is None else found
    loop_ms = max((row["loop_p99_ms"] for row in status["lease"]), default=0.0)
    stalls = _stalls(status)
    bearable = [row for row in stalls if row["fitting_lease_ms"]]
    stall_ms = max((row["stall_ms"] for row in bearable if row["lost_lease"]), default=0)
    move_ms = None
    farthest = None
    length = length_in_force(status)
    lease_ms = _lease_ms(config, length, trip_ms if source == "assumed" else None)
    if length and length["lease_ms"] != lease_ms:
        length = None
    is_tuned = length["is_tuned"] if length else config.tunes_lease
    could_be_tuned = config.lease.lease_ms is not None and config.quorum != "two-node"
    config = with_lease(config, lease_ms)
    lease = config.lease
    is_distant = is_too_distant(trip_ms, heartbeat_ms=lease.heartbeat_ms, lease_ms=lease.base_ms)
    if source == "measured":
        move_ms = move_round_trip(config, votes, trips)
        farthest = _voter_at(trip_ms, trips, config)
        is_distant = needs_distant_voter(votes, reports)
    measured = MeasuredDelays(trip_ms, loop_ms, move_ms, is_distant, stall_ms)
    need_ms = max(needed_ms(lease, measured), lease.heartbeat_ms + stall_ms)
    fits = need_ms <= (LEASE_MS_MAX if is_tuned else lease.base_ms)
    fitting_ms = lease_ms if fits else fitting_lease_ms(need_ms) or None
    advice = ""
    if not fits and could_be_tuned and need_ms <= LEASE_MS_MAX:
        advice = f"remove lease.lease_ms so that it tunes itself, or set it to {fitting_ms}"
    elif not fits and fitting_ms:
        advice = f"set lease.lease_ms to {fitting_ms}"
    faults = worst_cases(config, measured, votes, length)
    return {
        "cluster": config.name,
        "heartbeat_ms": lease.heartbeat_ms,
        "lease_ms": lease_ms,
        "is_tuned": is_tuned,
        "round_trip_ms": trip_ms,
        "round_trip_source": source,
        "farthest_voter": farthest,
        "loop_ms": loop_ms,
        "fitting_lease_ms": fitting_ms,
        "advice": advice,
        "no_stand_in": why_no_stand_in(length) if length else why_never_a_stand_in(config),
        "stalls": stalls,
        "relations": [
            {
                "relation": relation.relation, "left_ms": _rounded(relation.left_ms),
                "right_ms": _rounded(relation.right_ms), "holds": relation.holds,
            }
            for relation in relations(config, measured)
        ],
        "round_trips": _round_trips(status),
        "voters_from": votes.source,
        "voters": [{"voter": name, "votes": name in votes.voting} for name in votes.members],
        "worst_cases": [_fault_row(fault) for fault in faults],
    }  # fmt: skip


def _lease_ms(config: ClusterConfig, length: LeaseLength | None, assumed_ms: float | None) -> int:
    """Return the lease in force, or the one to which an assumed round trip would lengthen it."""
    from cluster.lease.events import NS_PER_MS, LeaseParams
    from cluster.lease.tuning import lease_scale

    lease_ms = length["lease_ms"] if length else config.lease.base_ms
    if assumed_ms is None or not config.tunes_lease:
        return lease_ms
    params = LeaseParams.from_config(config, next(iter(config.nodes)))
    return max(lease_ms, lease_scale(params).step_for(round(assumed_ms * NS_PER_MS)))


def _voter_at(
    trip_ms: float, trips: dict[str, dict[str, float]], config: ClusterConfig
) -> str | None:
    """Return the peer to which a gateway has measured this round trip."""
    for name, node in config.nodes.items():
        for peer, measured_ms in trips.get(name, {}).items():
            if node.role == "gateway" and measured_ms == trip_ms:
                return peer
    return None


def _stalls(status: StatusTables) -> Rows:
    """Return a row for the worst recent stall of each node that had one."""
    from hafw.status.condition_rows import stall_note_rows

    rows = []
    for note in stall_note_rows(status.get("notes", [])):
        fields = note["fields"]
        rows.append(
            {
                "node": fields["peer"], "stall_ms": fields["stall_ms"],
                "lost_lease": fields["lost"], "age_s": fields["age_s"],
                "fitting_lease_ms": fields["fitting_ms"] or None,
            }
        )  # fmt: skip
    return rows


def _round_trips(status: StatusTables) -> Rows:
    """Return a row of measured round-trip times for each peer and each link."""
    paths: list[tuple[str, PeerRow | LinkRow]] = [("fastest", row) for row in status["peers"]]
    paths += [(row["link"], row) for row in status["links"]]
    return [
        {
            "node": row["node"], "peer": row["peer"], "path": path,
            "rtt_min_ms": row["rtt_min_ms"], "rtt_p50_ms": row["rtt_p50_ms"],
            "rtt_p99_ms": row["rtt_p99_ms"],
        }
        for path, row in paths
    ]  # fmt: skip


def _fault_row(fault: Fault) -> dict[str, Any]:
    """Return the JSON row of one fault, with its outage times and the terms of their sum."""
    return {
        "fault": fault.fault,
        "worst_ms": None if fault.until else _rounded(fault.worst_ms),
        "least_ms": _rounded(fault.least_ms),
        "sum": [{"ms": _rounded(term.ms), "why": term.why} for term in fault.terms],
        "note": fault.note,
        "until": fault.until,
    }


def _pretty(document: Document) -> str:
    """Format the timers document for a terminal."""
    source = document["round_trip_source"]
    if document["farthest_voter"]:
        source += f", to {document['farthest_voter']}"
    kind = "self-tuning" if document["is_tuned"] else "fixed"
    parts = [
        _line(
            "",
            f"cluster {document['cluster']}: heartbeat {document['heartbeat_ms']} ms, "
            f"{kind} lease {document['lease_ms']} ms; round trip "
            f"{_format_ms(document['round_trip_ms'])} ({source}), loop "
            f"delay {_format_ms(document['loop_ms'])}",
        )
        + _line("", f"voters ({document['voters_from']}): {_voters(document['voters'])}"),
        render(document["relations"], "pretty", title="relations"),
    ]
    if document["stalls"]:
        parts.append(render(document["stalls"], "pretty", title="worst stalls, last week"))
    if document["advice"]:
        parts.append(_line("", f"The lease is too short: {document['advice']}."))
    if document["no_stand_in"]:
        parts.append(_line("", f"There is no stand-in, because {document['no_stand_in']}."))
    if document["round_trips"]:
        parts.append(render(document["round_trips"], "pretty", title="round trips, last minute"))
    lines = ["NOBODY FORWARDS FOR AT MOST\n"]
    indent = " " * 11
    for row in document["worst_cases"]:
        worst = "no end" if row["until"] else _format_ms(row["worst_ms"])
        lines.append(_line(f"{worst:>9}  ", row["fault"]))
        if row["until"]:
            lines.append(_line(indent, f"until {row['until']}"))
            continue
        for place, term in enumerate(row["sum"]):
            first = f"{indent}{'+' if place else '='} "
            lines.append(_line(first, f"{_format_ms(term['ms'])}  {term['why']}"))
        at_best = f"at best {_format_ms(row['least_ms'])}; " if row["sum"] else ""
        lines.append(_line(indent, f"({at_best}{row['note']})"))
    parts.append("".join(lines))
    return "\n".join(parts)


def _line(first: str, text: str) -> str:
    """Return a line that starts with `first`. For a terminal it is wrapped and indented."""
    if not sys.stdout.isatty():
        return f"{first}{text}\n"
    lines = paragraph(text, terminal_width(), first=first, rest=" " * len(first))
    return "".join(f"{line}\n" for line in lines)


def _voters(rows: Rows) -> str:
    """Join the voters' names, and mark those that do not vote."""
    return ", ".join(f"{row['voter']}{'' if row['votes'] else ' (does not vote)'}" for row in rows)


def _format_ms(milliseconds: float) -> str:
    """Format milliseconds as a duration with a suitable unit."""
    return format_duration_s(milliseconds / 1e3)


def _rounded(milliseconds: float) -> float:
    """Round milliseconds to three decimal places."""
    return round(milliseconds, 3)
