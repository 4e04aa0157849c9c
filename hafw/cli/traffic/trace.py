"""hafwctl trace: show whether the policy would pass a packet, and why."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any

import click

from hafw import flow
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.layout import paragraph
from hafw.cli.show.render import format_option, render, terminal_width
from hafw.cli.traffic import fast_path
from hafw.cli.traffic.filters import comma_list
from hafw.cli.traffic.flow_query import parse_flow
from hafw.cli.traffic.gateways import ClusterTables
from hafw.cli.traffic.rows import FlowRow, flow_row, format_endpoints, labelled_lines
from hafw.cli.traffic.steering import why_steered
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError, RefusedError, StateError
from hafw.flow import AF_INET, AF_INET6, FlowEntry, FlowKey, Tuple, inverse
from hafw.human import first_few
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.messages import set_contains
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE
from hafw.kernel.nft.tables import open_query_socket
from hafw.paths import NodePaths
from hafw.policy.compiler.names import TABLES
from hafw.policy.loader.client import read_ruleset
from hafw.policy.reader import load_policy
from hafw.policy.trace.follow import PacketTrace, trace_packet
from hafw.policy.trace.packets import WITH_PORTS, build
from hafw.policy.trace.reach import looked_up_addresses
from hafw.policy.trace.sandbox import SELF, SOME_MAC, Sandbox, gateway_sandbox, live_elements
from hafw.status.gather import node_namespace
from sync.conntrack.selection import ICMP

DEFAULT_SOURCE_PORT = 49152
_FLAGS = ("FIN", "SYN", "RST", "PSH", "ACK", "URG", "ECE", "CWR")
_EXAMPLE = "hafwctl trace tcp 192.0.2.7 198.51.100.9:443"


def _parse_mac(text: str) -> bytes:
    """Parse a MAC address from the command line. Raises ValueError."""
    if not re.fullmatch(r"[0-9a-f]{2}([:-][0-9a-f]{2}){5}", text.lower()):
        raise ValueError(f"{text} is not a MAC address, such as {SOME_MAC.hex(':')}")
    return bytes.fromhex(re.sub("[:-]", "", text))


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
@click.option("--mac", type=_parse_mac, metavar="MAC", help="The source MAC address.")
@click.option("--all", "every", is_flag=True, help="Show hafw's own rules too, in nft syntax.")
@scope_options
@format_option
def trace(
    words: tuple[str, ...], file: Path | None, way: str | None, group: str | None,
    flags: tuple[str, ...], icmp_type: int | None, icmp_code: int, mac: bytes | None, every: bool,
    node: str | None, config_file: Path | None, fmt: str, **header: Any,
) -> int:  # fmt: skip
    """Show whether a packet would pass, rule by rule, with its NAT, egress and owner.

    PACKET is a protocol, a source and a destination, such as `tcp 192.0.2.7 198.51.100.9:443` or
    `ping 2001:db8::7 2001:db8:2::9`. It can also be a quoted line from conntrack, `tcpdump -n` or
    an nftables log. The packet is sent through an isolated copy of this gateway. The exit code is
    1 if it is dropped or rejected.
    """
    try:
        of = _parse_packet(words, icmp_type, icmp_code)
    except ValueError as error:
        raise click.UsageError(f"{error}; for example: {_EXAMPLE}") from None
    require_root()
    cluster = ClusterTables(find_scope(node, config_file))
    cluster.group_index(group)
    of, notes = _with_vip(cluster.config, of)
    packet = build(of, flags=sum(1 << at for at, f in enumerate(_FLAGS) if f in flags), **header)
    steered = _steered_group(cluster, of, way, group)
    node = _tracing_node(cluster, steered or group)
    here = node if node in cluster.local else cluster.local[0]
    policy = file or _loaded_policy(NodePaths(here))
    with node_namespace(here, NodePaths(here)):
        lists = live_elements(lambda: looked_up_addresses(load_policy(policy), [of]))
        notes += _caveats(cluster, node, of, steered)
    with gateway_sandbox(cluster.config, node, cluster.table(node).network()) as twin:
        way = _ingress_device(twin, of, way, group)
        journey = trace_packet(twin, policy, lists, way, packet, mac or SOME_MAC)
    with node_namespace(here, NodePaths(here)):
        if journey.verdict in ("forwarded", "sent") and _is_blocked(journey.left.dst):
            notes.append("the destination is in the list `blocked`, so its replies are dropped")
    if twin.left_out:
        notes.append(f"{twin.left_out} addresses, routes or routing rules could not be copied")
    row = _row(cluster, node, of, way, journey, candidate=file) | {"notes": notes}
    if steered and (why := why_steered(cluster.config, steered, of)):
        row["steered"] = why
    if fmt == "pretty":
        click.echo(_format_trace(row, every=every))
    else:
        click.echo(json.dumps(row, indent=2) if fmt == "json" else render(row["steps"], fmt)[:-1])
    return int(journey.verdict in ("dropped", "rejected"))


def _parse_packet(words: tuple[str, ...], icmp_type: int | None, icmp_code: int) -> Tuple:
    """Parse the PACKET argument into a conntrack tuple. Raises ValueError."""
    if unknown := [word for word in words if re.match("--?[a-z]", word)]:
        raise ValueError(f"there is no option {unknown[0]}")
    typed = parse_flow(text := " ".join(words))
    protocols = typed.protocols or [n for n, w in ((6, ": Flags ["), (17, ": UDP")) if w in text]
    if len(typed.between) != 2 or not protocols:
        raise ValueError("name a protocol, a source and a destination")
    (src, sport), (dst, dport) = typed.between
    family = AF_INET if len(src) == 4 else AF_INET6
    proto = protocols[0 if family == AF_INET else -1]
    if proto in ICMP:
        kind = (8 if family == AF_INET else 128) if icmp_type is None else icmp_type
        return Tuple(family, proto, src, dst, (*typed.ports, 1)[0], kind << 8 | icmp_code)
    if proto not in WITH_PORTS:
        if sport or dport:
            raise ValueError("this protocol has no ports")
        return Tuple(family, proto, src, dst, 0, 0)
    if dport is None:
        raise ValueError("name the destination's port, as ADDRESS:PORT or [ADDRESS]:PORT")
    return Tuple(family, proto, src, dst, DEFAULT_SOURCE_PORT if sport is None else sport, dport)


def _with_vip(config: ClusterConfig, of: Tuple) -> tuple[Tuple, list[str]]:
    """Replace a destination that stands for a VIP, as a gateway does, and return a note on it."""
    ports = (port for node in config.nodes.values() for port in node.segments.values())
    for entry in (entry for port in ports for entry in port.stands_for):
        if entry.address.packed == of.dst:
            replaced = Tuple(of.family, of.proto, of.src, entry.vip.packed, of.sport, of.dport)
            return replaced, [f"{entry.address} stands for {entry.vip}"]
    return of, []


def _steered_group(
    cluster: ClusterTables, of: Tuple, way: str | None, named: str | None
) -> str | None:
    """Return the group of a packet that arrives on a routed segment, or None for other packets.

    Raises RefusedError if the options name a segment or group that the addresses rule out.
    """
    config = cluster.config
    node = _tracing_node(cluster, named)
    if not config.routed.segments:
        return None
    with gateway_sandbox(config, node, cluster.table(node).network()) as twin:
        segment = twin.routed_segment(twin.carrier(_ingress_device(twin, of, way, None)), of)
        if segment is None:
            return None
        group = twin.steered_group(segment, of)
    if way in config.routed.segments and way != segment:
        raise RefusedError(f"{way} shares its interface, where this source belongs to {segment}")
    if named not in (None, group):
        chosen = f"group {group}" if group else "no group"
        raise RefusedError(
            f"{segment} is routed, and these addresses choose {chosen}: omit --group"
        )
    return group


def _tracing_node(cluster: ClusterTables, group: str | None) -> str:
    """Return the gateway to copy: a candidate of the group, if possible a local and ACTIVE one."""
    if group is None:
        return cluster.local[0]
    order = cluster.config.groups[group].order
    holder = cluster.holders.get(group, "")
    nodes = [name for name in cluster.local if name in order]
    if not (nodes := nodes or [name for name in order if name in cluster.reached]):
        raise StateError(f"no gateway of group {group} is reachable: ask on {' or '.join(order)}")
    return holder if holder in nodes else nodes[0]


def _loaded_policy(paths: NodePaths) -> Path:
    """Return the path of the policy that is loaded on a node. Raises StateError if none is."""
    if (ruleset := read_ruleset(paths)) is None:
        raise StateError(f"{paths.node} has no policy in force: name a file with --policy")
    return paths.loaded_pack if paths.loaded_pack.exists() else Path(ruleset.file)


def _is_blocked(address: bytes) -> bool:
    """Return True if the gateway drops all packets from an address. Raises KernelError."""
    family = 4 if len(address) == 4 else 6
    with open_query_socket() as sock:
        sets = (f"blocked{family}", f"live_blocked{family}")
        return any(set_contains(sock, "hafw_state", name, address) for name in sets)


def _caveats(cluster: ClusterTables, node: str, of: Tuple, steered: str | None) -> list[str]:
    """Return notes on why a real packet might be treated differently from the traced one."""
    notes = []
    holders = {holder for group, holder in cluster.holders.items() if steered in (None, group)}
    if others := sorted(holders - {node}):
        notes.append(f"as if {node} were ACTIVE, without routes that only {others[0]} has")
    with suppress(KernelError):  # The tuple of an ICMP error cannot be looked up.
        if cluster.table(node).get([FlowKey(0, of)]):
            notes.append("such a flow exists, and keeps its original verdict: see hafwctl explain")
    chains = foreign_base_chains((*TABLES, ANCHOR_TABLE)) if node in cluster.local else []
    if tables := sorted({f"{c.family} {c.table}" for c in chains if c.drops}):
        notes.append(f"tables that are not the policy's may drop it too: {first_few(tables)}")
    return notes


def _ingress_device(twin: Sandbox, of: Tuple, name: str | None, group: str | None) -> str:
    """Return the device on which the traced packet arrives: by `name`, or by its source's
    route.
    """
    config = twin.cluster
    segments = twin.cluster.nodes[twin.node].segments
    known = ", ".join([*segments, *config.devices])
    if name is None:
        if ways := twin.ways_in(of, group):
            return ways[0]
        raise RefusedError(f"{twin.node} has no route to the source: add --in with one of {known}")
    if name in segments and segments[name].device in twin.devices:
        return twin.ways_on(segments[name].device, of, group)[0]
    if name in config.devices:
        names = config.devices[name].on(twin.node)
        there = [twin.route_to(of.src), *twin.devices]
        name = next((d for d in there if d and name_matches(names, d)), names.replace("*", "0"))
        if name not in twin.devices:
            twin.add_device(name)
    if name in (SELF, "lo"):
        return SELF
    if name not in twin.devices:
        raise RefusedError(f"{twin.node} has no segment or device {name}; there are {known}")
    return name


def _row(
    cluster: ClusterTables,
    node: str,
    of: Tuple,
    way: str,
    journey: PacketTrace,
    *,
    candidate: Path | None,
) -> FlowRow:
    """Build the JSON result of a trace: verdict, devices, NAT, owner and steps."""
    entry = journey.entry if journey.passes else None
    row = flow_row(None, node, FlowEntry(FlowKey(0, of), inverse(journey.left), 0))
    here = node if node in cluster.local else cluster.local[0]
    del row["state"], row["zone"]
    steps = [
        {"table": step.table, "chain": step.chain, "verdict": step.verdict, **step.place._asdict()}
        for step in journey.steps
    ]
    return {
        "verdict": journey.verdict, "why": journey.why, "node": node, "in": way,
        "out": journey.way_out, **row, **_ownership(cluster, node, entry),
        "mark": entry and journey.mark, "helper": entry and entry.helper,
        "fast_path": fast_path.predict(cluster.config, here, entry, candidate), "steps": steps,
    }  # fmt: skip


def _ownership(cluster: ClusterTables, node: str, entry: FlowEntry | None) -> FlowRow:
    """Derive a traced flow's group, owner, sync mode and hand-off from its ct mark."""
    mark = entry.mark if entry else 0
    at_once = cluster.groups.get(flow.mark_group(mark))
    group = at_once or cluster.groups.get(mark >> flow.CHOSEN_SHIFT)
    handoff = None
    if group is not None and (config := cluster.config.groups[group]).is_balanced:
        hint = flow.mark_hint(mark) if at_once else flow.HINT_NONE
        if pinned := flow.hinted_owner(hint):
            handoff = f"to {cluster.config.node_name(pinned)} at once"
        elif hint not in (flow.HINT_DIRECTOR, *flow.INSPECT_HINTS):
            handoff = (
                f"by weight after {flow.hinted_packets(hint, config.handoff_packets)} packets"
            )
    return {
        "group": group,
        "owner": entry and cluster.holders.get(group or "", node),
        "sync": entry and ("always" if at_once else "delayed" if group else "never"),
        "handoff": handoff,
        "inspected": flow.is_inspected(mark),
    }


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
            format_endpoints(row, "nat_") != format_endpoints(row)
            and format_endpoints(row, "nat_"),
        ),
        ("way out", row["out"] != SELF and row["out"]),
        ("steered", row.get("steered")),
        *((key, row[key]) for key in ("group", "owner", "handoff", "sync", "mark", "helper")),
        ("inspected", row["inspected"] and "yes"),
        ("fast path", row["fast_path"]),
        *(("note", note) for note in row["notes"]),
    ]
    return "\n".join(lines + labelled_lines(fields))
