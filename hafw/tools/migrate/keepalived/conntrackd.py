"""Extraction of one node's replication links from its conntrackd.conf. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network

from hafw.tools.migrate.keepalived.blocks import BlockParser, Statement
from hafw.tools.migrate.keepalived.left_out import explain_conntrackd_statement
from hafw.tools.migrate.keepalived.sources import ConfigSource, LeftOutStatement, SourceLine

_LEAF_WORDS = frozenset(
    (
        "IPv4_address", "IPv6_address", "Group", "IPv4_interface", "IPv6_interface", "Interface",
        "IPv4_Destination_Address", "IPv6_Destination_Address", "Port", "SndSocketBuffer",
        "RcvSocketBuffer", "Checksum", "ExpectationSync", "TCPWindowTracking",
    )
)  # fmt: skip
"""Keywords of which several may share one line."""
_TRANSPORTS = ("Multicast", "UDP", "TCP")


@dataclass(slots=True)
class ConntrackdChannel:
    """One node's end of a conntrackd replication channel.

    `channel` holds the multicast address and the group or port, which are equal at both ends.
    """

    file: str
    line: int
    device: str = ""
    own: IPv4Address | None = None
    peer: IPv4Address | None = None
    channel: tuple[str, ...] = ()


@dataclass(slots=True)
class ConntrackdConfig:
    """The settings from one node's conntrackd.conf. The default link comes first."""

    file: str
    links: list[ConntrackdChannel] = field(default_factory=list)
    is_unicast: bool = False
    ignored: list[IPv4Network | IPv6Network] = field(default_factory=list)


def read_conntrackd(source: ConfigSource, left_out: list[LeftOutStatement]) -> ConntrackdConfig:
    """Parse a conntrackd.conf, and append unsupported or invalid statements to `left_out`.

    Raises ConfigError only if blocks are nested too deeply.
    """
    node = ConntrackdConfig(source.file)
    for section in BlockParser(left_out, leaf_words=_LEAF_WORDS).read(_without_comments(source)):
        for statement in section.inner if section.keyword in ("Sync", "General") else [section]:
            if statement.keyword in _TRANSPORTS:
                first = "Default" in statement.words
                node.links.insert(0 if first else len(node.links), _parse_channel(statement))
                node.is_unicast |= statement.keyword != "Multicast"
            elif statement.keyword == "Options":
                left_out += map(explain_conntrackd_statement, statement.inner)
            elif section.keyword != "General" or statement.keyword == "Filter":
                left_out.append(explain_conntrackd_statement(statement))
                node.ignored += _ignored_networks(statement)
        if section.keyword == "General":
            left_out.append(explain_conntrackd_statement(section))
    return node


def _without_comments(source: ConfigSource) -> Iterator[SourceLine]:
    """Yield the lines of a conntrackd.conf with their comments removed."""
    for line in source.lines:
        yield SourceLine(line.file, line.line, re.sub(r"#.*", "", line.text))


def _parse_channel(section: Statement) -> ConntrackdChannel:
    """Parse a Multicast, UDP or TCP section into a replication channel."""
    values = {statement.keyword: statement.value for statement in section.inner}
    multicast = section.keyword == "Multicast"
    return ConntrackdChannel(
        section.file,
        section.line,
        values.get("Interface", ""),
        _parse_ipv4(values.get("IPv4_interface" if multicast else "IPv4_address", "")),
        _parse_ipv4(values.get("IPv4_Destination_Address", "")),
        (
            values.get("IPv4_address" if multicast else "", ""),
            values.get("Group" if multicast else "Port", ""),
        ),
    )


def _parse_ipv4(text: str) -> IPv4Address | None:
    """Parse an IPv4 address, or return None if it is invalid."""
    try:
        return IPv4Address(text)
    except ValueError:
        return None


def _ignored_networks(statement: Statement) -> Iterator[IPv4Network | IPv6Network]:
    """Yield the valid networks that the statement's `Address Ignore` blocks list."""
    for part in statement.inner:
        if part.words[:2] == ("Address", "Ignore"):
            for line in part.inner:
                try:
                    yield ip_network(line.value, strict=False)
                except ValueError:
                    continue
