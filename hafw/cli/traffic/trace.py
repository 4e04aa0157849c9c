"""hafwctl trace: show whether the policy would pass a packet, and why."""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any

import click
import msgspec

from hafw.base.errors import HafwError, StateError
from hafw.base.macs import parse_mac
from hafw.cli.progress import WaitLine
from hafw.cli.scope import Scope, find_scope, require_root, running_gateway, scope_options
from hafw.cli.show.render import format_option, render, terminal_width
from hafw.cli.traffic.filters import comma_list
from hafw.cli.traffic.rows import format_endpoints, labelled_lines
from hafw.features.operations.flow_query import FlowRow
from hafw.features.operations.host_names import NAME_COLUMNS, has_names, read_names
from hafw.features.operations.trace_task import TraceReport, TraceTask, parse_packet
from hafw.policy.trace.packets import SELF, SOME_MAC
from hafw.runtime.clients.api import Ping, Trace
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from hafw.status.layout import paragraph

_FLAGS = ("FIN", "SYN", "RST", "PSH", "ACK", "URG", "ECE", "CWR")
PING_S = 2.0
"""A hafwd that hangs must not hold up a trace, which may be needed to find the cause."""
ANSWER_S_MAX = 600.0
_EXAMPLE = "hafwctl trace tcp 192.0.2.7 198.51.100.9:443"


def _parse_mac(text: str) -> bytes:
    """Parse a MAC address from the command line. Raises ValueError."""
    if not (mac := parse_mac(text)):
        raise ValueError(f"{text} is not a MAC address, such as {SOME_MAC.hex(':')}")
    return mac.to_bytes(6)


def _without_mac(words: tuple[str, ...]) -> tuple[tuple[str, ...], bytes | None]:
    """Return the words of a packet with a placeholder for a MAC as its source, and that MAC.

    Raises ValueError.
    """
    if len(words) >= 3 and parse_mac(words[-1]):
        raise ValueError("a MAC cannot be a destination: name the host's address")
    if len(words) < 3 or not (mac := parse_mac(words[1])):
        return words, None
    placeholder = "::" if words[-1].count(":") > 1 else "0.0.0.0"
    return (words[0], placeholder, *words[2:]), mac.to_bytes(6)


@click.command(context_settings={"ignore_unknown_options": True})  # "->" is not an option.
@click.argument("words", metavar="PACKET", nargs=-1, required=True)
@click.option(
    "--policy",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Trace with this policy file, without applying it.  [default: the one in force]",
)
@click.option(
    "--in",
    "way",
    metavar="NAME",
    help="The segment or device on which the packet arrives.  [default: where its source is "
    "routed]",
)
@click.option(
    "--group", metavar="GROUP", help="The group to whose virtual MAC the packet is sent."
)
@click.option(
    "--flags",
    type=comma_list(*_FLAGS, "NONE"),
    default="SYN",
    metavar="FLAGS",
    help="The TCP flags, such as syn,ack.  [default: syn]",
)
@click.option(
    "--icmp-type",
    type=click.IntRange(0, 255),
    metavar="N",
    help="The ICMP type.  [default: echo request]",
)
@click.option(
    "--icmp-code", type=click.IntRange(0, 255), default=0, metavar="N", help="The ICMP code."
)
@click.option(
    "--ttl", type=click.IntRange(1, 255), default=64, metavar="N", help="The TTL or hop limit."
)
@click.option("--dscp", type=click.IntRange(0, 63), default=0, metavar="N", help="The DSCP value.")
@click.option(
    "--length",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="BYTES",
    help="The packet's length, including the IP header.",
)
@click.option(
    "--mac",
    type=_parse_mac,
    metavar="MAC",
    help="The source MAC address.  [default: the real one]",
)
@click.option(
    "--at",
    metavar="TIME",
    help="The time for the rules' hours, such as 23:00 or 'Sat 23:00', in the policy's time "
    "zone.  [default: now]",
)
@click.option("--all", "every", is_flag=True, help="Show hafw's own rules too, in nft syntax.")
@scope_options
@format_option
def trace(
    words: tuple[str, ...], file: Path | None, way: str | None, group: str | None,
    flags: tuple[str, ...], icmp_type: int | None, icmp_code: int, mac: bytes | None, every: bool,
    at: str | None, node: str | None, config_file: Path | None, fmt: str, **header: Any,
) -> int:  # fmt: skip
    """Show whether a packet would pass, rule by rule, with its NAT, egress and owner.

    PACKET is a protocol, a source and a destination, such as `tcp 192.0.2.7 198.51.100.9:443` or
    `ping 2001:db8::7 2001:db8:2::9`. It can also be a quoted line from conntrack, `tcpdump -n` or
    an nftables log. Either end can be a name from hosts.yaml, and the source can be a MAC. The
    packet is sent through an isolated copy of this gateway. The exit code is 1 if it is dropped or
    rejected.
    """
    if has_names(words):
        named, own_mac = read_names(find_scope(node, config_file), needed=True).as_packet(words)
        words = tuple(named)
        mac = mac or own_mac
    try:
        words, host = _without_mac(words)
        packet = parse_packet(words, icmp_type, icmp_code)
    except ValueError as error:
        raise click.UsageError(f"{error}; for example: {_EXAMPLE}") from None
    require_root()
    scope = find_scope(node, config_file)
    header["flags"] = sum(1 << bit for bit, flag in enumerate(_FLAGS) if flag in flags)
    cluster_file = str(scope.config_file.absolute())
    task = TraceTask(scope.nodes, cluster_file, packet, host, mac, way, group, at, header)
    with WaitLine("loading the policy into a copy of the gateway"):
        report = _run(scope, task, file)
    for warning in report.warnings:
        click.echo(f"hafwctl: warning: {warning}", err=True)
    if report.error:
        raise StateError(report.error)
    row = read_names(scope).with_names(report.row)
    if fmt == "pretty":
        click.echo(_format_trace(row, every=every))
    else:
        click.echo(json.dumps(row, indent=2) if fmt == "json" else render(row["steps"], fmt)[:-1])
    return int(row["verdict"] in ("dropped", "rejected"))


def _run(scope: Scope, task: TraceTask, file: Path | None) -> TraceReport:
    """Trace in hafwd's warm worker, or else here. hafwd may be unable to read a user's `file`."""
    if file is None:
        with suppress(HafwError):
            request = Trace(msgspec.json.encode(task))
            reply = ask_hafwd(running_gateway(scope), Ping(), PING_S)
            if not isinstance(reply, Unavailable):
                reply = ask_hafwd(running_gateway(scope), request, ANSWER_S_MAX)
            if not isinstance(reply, Unavailable) and reply.ok:
                return msgspec.json.decode(reply.result["report"], type=TraceReport)
    from hafw.features.operations.trace_worker import run_trace  # It imports the compiler.

    return run_trace(task, file)


def _format_trace(row: FlowRow, *, every: bool) -> str:
    """Format the result of a trace for a terminal; with `every`, include hafw's own rules."""
    came = f"sent by {row['node']}" if row["in"] == SELF else f"to {row['node']} by {row['in']}"
    lines = [f"{row['protocol']} {format_endpoints(row)}, {came}"]
    shown: list[tuple[str, str]] = []
    for step in row["steps"]:
        place = ":".join(str(part) for part in (step["file"], step["line"]) if part)
        if every:
            shown.append((place or "hafw", f"{step['table']} {step['chain']}: {step['rule']}"))
        elif step["file"] and step["rule"] != "policy accept":
            shown.append((place, " ".join(filter(None, (step["key"], step["text"])))))
        elif step["comment"].startswith("hairpin"):
            shown.append(
                (
                    "hafw",
                    "hairpin: clients on the server's segment are translated to the segment's VIP",
                )
            )
    width = max((len(place) for place, _ in shown), default=0)
    lines += [f"  {place:{width}}  {text}" for (place, text), _ in groupby(shown)]
    lines += paragraph(f"{row['verdict']}: {row['why']}", terminal_width(), first="", rest="  ")
    fields = [
        (
            "after NAT",
            format_endpoints(row, "nat_") != format_endpoints(row | dict.fromkeys(NAME_COLUMNS))
            and format_endpoints(row, "nat_"),
        ),
        ("time", row.get("time")),
        ("source MAC", row["mac"]),
        ("way out", row["out"] != SELF and row["out"]),
        ("steered", row.get("steered")),
        *((key, row[key]) for key in ("group", "owner", "handoff", "sync", "mark", "helper")),
        ("inspected", row["inspected"] and "yes"),
        ("fast path", row["fast_path"]),
        *(("note", note) for note in row["notes"]),
    ]
    return "\n".join(lines + labelled_lines(fields))
