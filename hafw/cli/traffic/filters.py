"""The filter options of `hafwctl conntrack`, which are those of conntrack(8)."""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_network
from typing import Any

import click

from hafw.base import flow
from hafw.features.operations.flow_query import parse_port, parse_protocol
from sync.conntrack.selection import STATUS, Network


def parse_network(text: str) -> Network:
    """Parse ``ADDRESS[/BITS]`` as a network, ignoring host bits. Raises ValueError."""
    return ip_network(text, strict=False)


def _parse_ports(text: str) -> range:
    """Parse a port, a service name or a range ``FROM-TO``. Raises ValueError."""
    ends = text.replace(":", "-").split("-", 1) if text[:1].isdigit() else [text]
    if ports := range(parse_port(ends[0]), parse_port(ends[-1]) + 1):
        return ports
    raise ValueError(f"{text} is an empty range: the lower port comes first")


def _parse_mark(text: str) -> tuple[int, int]:
    """Parse ``MARK[/MASK]`` into a value and a mask. Raises ValueError.

    Without a mask, a value that fits the user's bits of the ct mark is compared with those only.
    """
    try:
        value, *masks = (int(word, 0) for word in text.split("/", 1))
    except ValueError:
        value = -1
        masks = []
    if not all(0 <= number <= 0xFFFFFFFF for number in (value, *masks)):
        raise ValueError(f"{text} is not a mark: write 5, or 0x100/0xff00")
    mask = masks[0] if masks else 0xFFFFFFFF if value & flow.MARK_MASK else flow.USER_MARK_MASK
    return value & mask, mask


def comma_list(*known: str) -> Callable[[str], tuple[str, ...]]:
    """Return a click option type that parses a comma-separated list of the `known` words."""

    def parse(text: str) -> tuple[str, ...]:
        words = tuple(word.strip() for word in text.upper().split(","))
        if not set(words) <= set(known):
            raise ValueError(f"{text} is not among {', '.join(known)}")
        return words

    return parse


def _single_value(
    _context: click.Context, _option: click.Parameter, values: tuple[Any, ...]
) -> Any:
    """Return an option's only value, and refuse an option that is repeated.

    click would use the last value, and the wrong flows might be ended.
    """
    if len(values) > 1:
        raise click.BadParameter("it can be given only once")
    return values[0] if values else None


_STATES = click.Choice(sorted({*flow.TCP_STATES, *flow.SCTP_STATES}), case_sensitive=False)
_OPTIONS: tuple[tuple[str, Any, str, str], ...] = (
    ("-p --proto --protonum", parse_protocol, "NAME", "tcp, udp, icmp, or a number."),
    ("-s --src --orig-src", parse_network, "NET", "Source of the first packet: ADDRESS[/BITS]."),
    ("-d --dst --orig-dst", parse_network, "NET", "Destination of the first packet, before NAT."),
    ("-r --reply-src", parse_network, "NET", "Source of replies: the destination after NAT."),
    ("-q --reply-dst", parse_network, "NET", "Destination of replies: the source after NAT."),
    (
        "--sport --orig-port-src",
        _parse_ports,
        "PORT",
        "Source port: a number, a name, or FROM-TO.",
    ),
    ("--dport --orig-port-dst", _parse_ports, "PORT", "Destination port."),
    ("--reply-port-src", _parse_ports, "PORT", "Source port of replies."),
    ("--reply-port-dst", _parse_ports, "PORT", "Destination port of replies."),
    ("--icmp-type --icmpv6-type", click.IntRange(0, 255), "N", "ICMP type of the request."),
    ("--icmp-code --icmpv6-code", click.IntRange(0, 255), "N", "ICMP code of the request."),
    ("--icmp-id --icmpv6-id", click.IntRange(0, 65535), "N", "ICMP id of the request."),
    (
        "-f --family",
        click.Choice(("ipv4", "ipv6")),
        "ipv4|ipv6",
        "Address family.  [default: both]",
    ),
    (
        "-m --mark",
        _parse_mark,
        "MARK[/MASK]",
        "The ct mark. A value up to 65535 matches the lower 16 bits.",
    ),
    ("--state", _STATES, "STATE", "TCP or SCTP state, such as ESTABLISHED."),
    ("-u --status", comma_list(*STATUS), "FLAGS", f"{', '.join(STATUS)}."),
    ("-w --zone", click.IntRange(0, 65535), "N", "Conntrack zone."),
    ("--group", str, "GROUP", "Replicated connections of this group."),
    ("-n --src-nat", None, "", "The source is translated."),
    ("-g --dst-nat", None, "", "The destination is translated."),
    ("-j --any-nat", None, "", "The source or the destination is translated."),
)


def filter_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add an option for each field of the conntrack `Filter` to a command; `group` is a name."""
    for names, kind, metavar, text in reversed(_OPTIONS):
        how: dict[str, Any] = {"is_flag": True}
        if kind is not None:
            how = {"type": kind, "metavar": metavar, "multiple": True, "callback": _single_value}
        command = click.option(*names.split(), help=text, **how)(command)
    return command
