"""Test the filters and the output of `hafwctl log`."""

import json
import sys
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from hafw.cli.live.log import PacketFilter, format_packet, holder_hints, log, place_names
from hafw.features.accounting.packets import LoggedPacket
from hafw.features.operations.host_names import HostNames
from hafw.features.operations.packet_reader import PacketEvent, packet_event
from hafw.policy.compiler.log_points import LogPoint
from hafw.runtime.clients.hosts import Named
from tests.support.node_facts import CONFIG, leased

PLACES = place_names(CONFIG, "gw1")
NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
PACKET = LoggedPacket(
    "gw1", None, 0, 0, "", "hv1-lan", "wan0", None, "tcp", "192.0.2.10", 40000, "198.51.100.10",
    23, 60, ["syn"],
)  # fmt: skip
TELNET = packet_event(PACKET, LogPoint("drop", "rules.3", "No telnet"))
PING = packet_event(
    replace(
        PACKET, protocol="icmpv6", src="2001:db8:1::10", dst="2001:db8:1::1", dport=128 << 8,
        out_device=None, tcp_flags=None,
    ),
    LogPoint("drop", "input_refused"),
)  # fmt: skip
UNKNOWN = packet_event(LoggedPacket("gw1", None, 0, 0, "", None, None, None), LogPoint("log", ""))


def shown(event, fmt="pretty"):
    return format_packet(event, PLACES, fmt, NOW, with_node=False)


@pytest.mark.parametrize(
    ("words", "events"),
    [
        ("", [TELNET, PING, UNKNOWN]),
        ("--action log", [UNKNOWN]),
        ("--rule rules.3", [TELNET]),
        ("--rule rules.", []),
        ("--rule TELNET --rule input_refused", [TELNET, PING]),
        ("-p icmp", [PING]),
        ("--host 198.51.100.0/24", [TELNET]),
        ("-s 198.51.100.0/24", []),
        ("-d 2001:db8:1::1", [PING]),
        ("--port 23", [TELNET]),
        ("--port 23 -p udp", []),
        ("-i lan", [TELNET, PING]),
        ("-i wan0", [TELNET]),
        ("-f ipv6", [PING]),
    ],
)
def test_filters(words, events):
    given = log.make_context("log", words.split()).params
    wanted = PacketFilter(**{name: given[name] for name in PacketFilter.__dataclass_fields__})
    assert [one for one in (TELNET, PING, UNKNOWN) if wanted.matches(one, PLACES)] == events


def test_a_sender_is_named_by_its_mac_and_not_by_an_address_that_it_has_taken():
    names = HostNames({"pc": Named(("02:00:00:00:00:01",), ("192.0.2.10",))})
    moved = replace(TELNET, src="192.0.2.77", src_mac="02:00:00:00:00:01")
    other = replace(TELNET, src_mac="02:00:00:00:00:02")
    wanted = PacketFilter(sources=["pc"])
    assert [wanted.matches(event, PLACES, names) for event in (moved, other)] == [True, False]
    line = format_packet(moved, PLACES, "pretty", NOW, with_node=False, names=names)
    assert "192.0.2.77:40000 (pc) >" in line


def test_a_line_has_the_packet_the_segments_and_the_rule():
    assert [shown(event) for event in (TELNET, PING, UNKNOWN)] == [
        "03:04:05 drop tcp 192.0.2.10:40000 > 198.51.100.10:23 lan>wan rules.3: No telnet",
        "03:04:05 drop icmpv6 128/0 2001:db8:1::10 > 2001:db8:1::1 lan input_refused",
        "03:04:05 log ? ? > ? self ?",
    ]


def test_a_terminal_gets_whole_addresses_in_80_columns_and_no_control_characters(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    address = "2001:db8" + ":abcd" * 6
    lines = shown(replace(TELNET, src=address, dst=address, comment="\x9b2J a" * 20)).split("\n")
    assert all(len(line) <= 80 and line.isprintable() for line in lines)
    assert {f"[{address}]:40000", f"[{address}]:23"} <= {w for at in lines for w in at.split()}


def test_programs_get_one_line_with_all_keys():
    row = json.loads(shown(PING, "json"))
    assert list(row) == ["time", *PacketEvent.__struct_fields__]
    assert [row[key] for key in ("icmp_type", "icmp_code", "sport", "dport")] == [
        128,
        0,
        None,
        None,
    ]
    assert len(shown(PING, "tsv").split("\t")) == len(row)


def test_a_backup_names_the_active_gateway():
    [hint] = holder_hints(CONFIG, leased("gw2"), ["gw2"])
    assert "ACTIVE on gw1" in hint
    assert not holder_hints(CONFIG, leased("gw1", active=True), ["gw1"])
