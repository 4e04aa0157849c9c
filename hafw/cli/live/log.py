"""The command `hafwctl log`."""

from __future__ import annotations

import json
import os
import select
import sys
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import datetime
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from typing import Any

import click
import msgspec

from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.ipc.untrusted import one_line
from hafw.base.paths import NodePaths
from hafw.base.process.privileges import Capability, drop_privileges, user_of
from hafw.cli.live.commands import NICE
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.render import format_option, render, terminal_width
from hafw.config.attraction import group_interfaces
from hafw.config.cpus import off_the_lease_cpu
from hafw.config.model import ClusterConfig
from hafw.features.accounting.flows import PROTOCOL_NAMES
from hafw.features.operations.flow_query import parse_port, parse_protocol
from hafw.features.operations.host_names import (
    NAME_COLUMNS,
    NO_NAMES,
    HostNames,
    parse_network_or_name,
    read_names,
)
from hafw.features.operations.packet_reader import PacketEvent, PacketReader, stop_recorder
from hafw.policy.compiler.segment_networks import shared_interfaces
from hafw.runtime.clients.client import LocalClient
from sync.conntrack.selection import Network

LOST_S = 1.0
"""The time between two warnings about packets that were not shown."""
_INDENT = " " * len("00:00:00 ")


@dataclass(frozen=True, slots=True)
class PacketFilter:
    """The filter options. A packet must match each kind that is given, in any of its values."""

    actions: Sequence[str] = ()
    rules: Sequence[str] = ()
    protocols: Sequence[tuple[int, ...]] = ()
    hosts: Sequence[Network | str] = ()
    sources: Sequence[Network | str] = ()
    destinations: Sequence[Network | str] = ()
    ports: Sequence[int] = ()
    interfaces: Sequence[str] = ()
    family: str | None = None

    def matches(
        self, event: PacketEvent, places: Mapping[str, str], names: HostNames = NO_NAMES
    ) -> bool:
        """Return True if a packet is to be shown. `places` is the result of `place_names`."""
        devices = [device for device in (event.in_device, event.out_device) if device]
        comment = (event.comment or "").casefold()
        sender, receiver = _names_of(event, names)
        src = event.src, sender
        dst = event.dst, receiver
        tests = (
            [action == event.action for action in self.actions],
            [rule == event.rule or rule.casefold() in comment for rule in self.rules],
            [PROTOCOL_NAMES[n] == event.protocol for named in self.protocols for n in named],
            [_contains(net, *src) or _contains(net, *dst) for net in self.hosts],
            [_contains(net, *src) for net in self.sources],
            [_contains(net, *dst) for net in self.destinations],
            [port in (event.sport, event.dport) for port in self.ports],
            [name in (*devices, *map(places.get, devices)) for name in self.interfaces],
        )
        family = "ipv6" if ":" in (event.src or "") else "ipv4"
        return self.family in (None, family) and all(any(test) for test in tests if test)


def _contains(wanted: Network | str, address: str | None, name: str | None) -> bool:
    """Return True if an end of a packet has the wanted name, or lies in the wanted network."""
    if isinstance(wanted, str):
        return wanted == name
    return address is not None and ip_address(address) in wanted


def _names_of(event: PacketEvent, names: HostNames) -> tuple[str | None, str | None]:
    """Return the names of a packet's sender and receiver. A MAC outlasts a change of address."""
    sender = names.name_of(event.src_mac)
    if sender is None and (by_address := names.name_of(event.src)):
        sender = None if event.src_mac and names.named(by_address).macs else by_address
    return sender, names.name_of(event.dst)


def place_names(config: ClusterConfig, node: str) -> dict[str, str]:
    """Map a gateway's interfaces, also those of its groups, to their names in cluster.yaml."""
    own = config.nodes[node]
    places = {device.on(node): name for name, device in config.devices.items()}
    places |= {link.device: name for name, link in own.links.items()}
    places |= {port.device: name for name, port in own.segments.items()}
    places |= {device: device for device in shared_interfaces(own)}
    return places | {
        interface.name: interface.segment for interface in group_interfaces(config, node)
    }


def describe_packet(
    event: PacketEvent, places: Mapping[str, str], names: HostNames = NO_NAMES
) -> str:
    """Describe a packet for people: action, protocol, endpoints, interfaces and rule."""

    def endpoint(address: str | None, port: int | None) -> str:
        if address is None or port is None:
            return address or "?"
        return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"

    protocol = event.protocol or "?"
    if event.icmp_type is not None:
        protocol += f" {event.icmp_type}/{event.icmp_code}"
    elif event.tcp_flags not in (None, ["syn"]):
        protocol += f" {','.join(event.tcp_flags or ['none'])}"
    sender, receiver = (f" ({name})" if name else "" for name in _names_of(event, names))
    source = endpoint(event.src, event.sport) + sender
    ends = f"{source} > {endpoint(event.dst, event.dport)}{receiver}"
    came, goes = (places.get(name or "", name) for name in (event.in_device, event.out_device))
    way = f"{came or 'self'}>{goes}" if goes else came or "self"
    rule = ": ".join(filter(None, (event.rule, event.comment))) or "?"
    return one_line(f"{event.action} {protocol} {ends} {way} {rule}")


def format_packet(
    event: PacketEvent,
    places: Mapping[str, str],
    fmt: str,
    now: datetime,
    *,
    with_node: bool,
    names: HostNames = NO_NAMES,
) -> str:
    """Format one packet in the chosen output format. Only a terminal gets wrapped lines."""
    if fmt == "pretty":
        node = f"{event.node} " if with_node else ""
        line = f"{now:%H:%M:%S} {node}{describe_packet(event, places, names)}"
        if not sys.stdout.isatty():
            return line
        width = max(terminal_width(), 2 * len(_INDENT))
        return textwrap.fill(line, width, subsequent_indent=_INDENT, break_on_hyphens=False)
    row = {"time": now.isoformat(timespec="milliseconds"), **msgspec.structs.asdict(event)}
    if names:
        row |= dict(zip(NAME_COLUMNS, _names_of(event, names), strict=True))
    return json.dumps(row) if fmt == "json" else render([row], "tsv").split("\n")[1]


def _filter_option(names: str, kind: Any, metavar: str, text: str) -> Callable[..., Any]:
    """Return a filter option that may be repeated."""
    return click.option(*names.split(), type=kind, metavar=metavar, multiple=True, help=text)


@click.command()
@_filter_option(
    "--action actions", click.Choice(("drop", "reject", "log")), "drop|reject|log",
    "What was done with the packet.",
)  # fmt: skip
@_filter_option("--rule rules", str, "TEXT", "A rule such as rules.3, or a part of its comment.")
@_filter_option("-p --proto protocols", parse_protocol, "NAME", "tcp, udp, icmp, or a number.")
@_filter_option(
    "--host hosts", parse_network_or_name, "NET", "Either end: ADDRESS[/BITS] or a name."
)
@_filter_option("-s --src sources", parse_network_or_name, "NET", "Source.")
@_filter_option("-d --dst destinations", parse_network_or_name, "NET", "Destination, after DNAT.")
@_filter_option("--port ports", parse_port, "PORT", "Source or destination port.")
@_filter_option("-i --interface interfaces", str, "NAME", "Segment or interface, in or out.")
@click.option(
    "-f", "--family", type=click.Choice(("ipv4", "ipv6")), help="Address family.  [default: both]"
)
@click.option("-c", "--count", type=click.IntRange(1, 10**9), metavar="N", help="Stop after N.")
@scope_options
@format_option
def log(
    count: int | None, node: str | None, config_file: Path | None, fmt: str, **filters: Any
) -> None:
    """Print the packets that this gateway refuses or logs, with the rule, until Ctrl-C.

    A packet must match all filters. Repeat a filter to allow several values. JSON has one object
    per line. For failovers and problems, see `hafwctl watch` or `journalctl -u hafwd`.
    """
    require_root()
    scope = find_scope(node, config_file)
    wanted = PacketFilter(**filters)
    ends = [*wanted.hosts, *wanted.sources, *wanted.destinations]
    names = read_names(scope, needed=str in map(type, ends))
    names.flow_query(ends)  # This refuses an unknown name.
    config = scope.config()
    if unknown := [name for name in scope.nodes if name not in config.nodes]:
        raise RefusedError(f"no node is named {unknown[0]}; there are {', '.join(config.nodes)}")
    gateways = [name for name in scope.nodes if config.nodes[name].role == "gateway"]
    if not gateways:
        raise RefusedError("a witness has no policy: run hafwctl log on the ACTIVE gateway")
    places = {name: place_names(config, name) for name in gateways}
    with suppress(OSError):
        os.nice(NICE)
    with off_the_lease_cpu(config.cpus), ExitStack() as opened, suppress(KeyboardInterrupt):
        readers = _open_readers(gateways, opened)
        leased = LocalClient(NodePaths(readers[0].node)).ask_leased()
        # The packets come from strangers, and the parser is that of hafw-acctd.
        drop_privileges(user_of("acctd"), [Capability.NET_ADMIN])
        if fmt == "tsv":
            click.echo(
                "\t".join(
                    ("time", *PacketEvent.__struct_fields__, *(NAME_COLUMNS if names else ()))
                )
            )
        click.echo(f"listening on {', '.join(reader.node for reader in readers)}", err=True)
        if isinstance(leased, LeasedStatus):
            for hint in holder_hints(config, leased, gateways):
                click.echo(hint, err=True)
        shown = (
            packet
            for packet in _read_packets(readers)
            if wanted.matches(packet, places[packet.node], names)
        )
        for event in islice(shown, count):
            now = datetime.now().astimezone()
            line = format_packet(
                event, places[event.node], fmt, now, with_node=len(gateways) > 1, names=names
            )
            sys.stdout.write(line + "\n")
        sys.stdout.flush()


def holder_hints(config: ClusterConfig, leased: LeasedStatus, gateways: list[str]) -> list[str]:
    """Return where to see the packets of the groups that none of these gateways holds."""
    holders = {group.group: group.holder_id for group in leased.groups}
    hints = []
    for name, group in config.groups.items():
        holder_id = holders.get(group.index)
        if holder_id and (holder := config.node_name(holder_id)) not in gateways:
            hints.append(f"group {name} is ACTIVE on {holder}: run hafwctl log there to see it")
    return hints


def _open_readers(gateways: list[str], opened: ExitStack) -> list[PacketReader]:
    """Subscribe to the gateways' log points. In a lab, some gateways may be unavailable."""
    readers = []
    errors = []
    for name in gateways:
        try:
            if not NodePaths(name).run.exists():
                raise StateError(f"{name} does not run on this machine: run hafwctl log there")
            stop_recorder(name)
            readers.append(opened.enter_context(closing(PacketReader(name))))
        except StateError as error:
            errors.append(str(error))
    if not readers:
        raise StateError("\n".join(errors))
    for text in errors:
        click.echo(f"hafwctl: warning: {text}", err=True)
    return readers


def _read_packets(readers: list[PacketReader]) -> Iterator[PacketEvent]:
    """Yield packets as they arrive, and warn of those that the kernel could not deliver."""
    warn_at = 0.0
    while True:
        sys.stdout.flush()
        for reader in select.select(readers, [], [], LOST_S)[0]:
            yield from reader.read()
        if time.monotonic() >= warn_at and (lost := sum(reader.take_lost() for reader in readers)):
            warn_at = time.monotonic() + LOST_S
            click.echo(f"hafwctl: warning: {lost} packets came too fast to be read", err=True)
