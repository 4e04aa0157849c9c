"""Test what `hafwctl top` and `hafwctl watch` derive from statuses and conntrack dumps."""

import asyncio
from contextlib import nullcontext
from ipaddress import ip_address
from queue import Queue
from threading import Event
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from rich.cells import cell_len

from hafw.base.conditions.model import UNCLASSIFIED
from hafw.cli.live import commands, flow_stats, poller
from hafw.cli.live.app import Lines, Top
from hafw.cli.live.hosts import KnownHost, known_hosts, with_declared_names
from hafw.cli.live.screen import TopData, TopSettings, screen
from hafw.features.operations.host_names import NO_NAMES, HostNames
from hafw.kernel.netlink import attribute, message
from hafw.runtime.clients.hosts import Named
from hafw.status.report import TrafficReport
from hafw.status.watch_events import Watcher
from tests.support.node_facts import CONFIG, document, facts, healthy

NODES = {"gw1": "gateway", "gw2": "gateway", "wit": "witness"}
LONG = "2001:db8:aaaa:bbbb:cccc:dddd:eeee:1000"


def nest(kind, *values):
    return attribute(kind | 0x8000, b"".join(attribute(*one) for one in enumerate(values, 1)))


def udp(client, size):
    """Return a conntrack message for a UDP flow from `client` to port 53 of the next address."""
    ends = [(ip_address(client).packed, 999), ((ip_address(client) + 1).packed, 53)]
    six = 2 * (":" in client)
    body = bytes((10 if six else 2, 0, 0, 0))
    for kind, ((src, sport), (dst, dport)) in enumerate((ends, ends[::-1]), 1):
        hosts = attribute(0x8001, attribute(1 + six, src) + attribute(2 + six, dst))
        body += attribute(
            kind | 0x8000, hosts + nest(2, b"\x11", sport.to_bytes(2), dport.to_bytes(2))
        )
    body += attribute(3, (10).to_bytes(4)) + attribute(8, bytes(4))
    return message(0x100, 2, body + nest(9, (size // 100).to_bytes(8), size.to_bytes(8)))


def counted(*walks, words="", known=()):
    last = None
    for at, sizes in enumerate(walks):
        last = flow_stats.FlowCounter(
            flow_stats.parse_top_filter(words, NODES), last, dict(known), now=2.0 * at
        )
        for client, size in sizes.items():
            last.add(udp(client, size), lambda mark: ("gw1", True))
    return last.result()


def test_rates_are_gains_also_of_new_flows_and_ports_used_again():
    before = {"10.0.0.1": 1000, "10.0.1.1": 9000}
    found = counted(before, {"10.0.0.1": 3000, "10.0.1.1": 200, LONG: 400})
    rates = {row["src"]: (row["bits"], row["packets"]) for row in found.flows}
    assert rates == {"10.0.0.1": (8000, 10), "10.0.1.1": (800, 1), LONG: (1600, 2)}
    assert {row["bits"] for row in counted(before).hosts} == {None}


def test_beyond_its_memory_it_finds_the_busiest_and_invents_none(monkeypatch):
    for name, most in {"FLOWS_MAX": 50, "HOSTS_MAX": 50, "SHOWN_MAX": 2}.items():
        monkeypatch.setattr(flow_stats, name, most)
    idle = {f"10.0.{n}.1": 100 + n for n in range(250)}
    found = counted(idle, idle | {"10.0.3.1": 10**6})
    assert {row["name"] for row in found.hosts if row["bits"]} == {"10.0.3.1", "10.0.3.2"}
    assert [row["src"] for row in found.flows if row["bits"]] == ["10.0.3.1"]
    assert found.states == {"REPLIED": 250}


def host_rates(leases, neighbours, addresses):
    """Return the rates of the hosts that each send 1000 bytes in 2 s from these addresses."""
    packed = [(ip_address(address).packed, mac, router) for address, mac, router in neighbours]
    lines = [f"0 02:00:00:00:00:01 {address} {name} *" for address, name in leases.items()]
    found = counted({}, dict.fromkeys(addresses, 1000), known=known_hosts(lines, packed))
    servers = {str(ip_address(address) + 1) for address in addresses}
    return {row["name"]: row["bits"] for row in found.hosts if row["name"] not in servers}


def test_a_host_has_one_row_with_its_name_and_the_addresses_that_it_uses():
    addresses = ["2001:db8::10", "2001:db8::20", "10.0.0.1"]
    neighbours = [(address, b"pc", False) for address in (*addresses, "fe80::1")]
    leases = {"10.0.0.1": "anna", "10.0.0.5": "printer"}
    assert host_rates(leases, neighbours, [*addresses, "10.0.0.5"]) == {
        "anna 10.0.0.1, 2001:db8::10 and 1 more": 12000,
        "printer 10.0.0.5": 4000,
    }
    assert host_rates(leases, neighbours, addresses[:1]) == {"anna 2001:db8::10": 4000}


@pytest.mark.parametrize(("other", "is_router"), [("10.0.0.5", False), ("2001:db8::10", True)])
def test_hosts_behind_one_mac_stay_apart(other, is_router):
    neighbours = [("10.0.0.1", b"box", False), (other, b"box", is_router)]
    rates = host_rates({"10.0.0.1": "box"}, neighbours, ["10.0.0.1", other])
    assert rates == {"box 10.0.0.1": 4000, other: 4000}


@pytest.mark.parametrize(
    ("name", "shown"), [("*", ""), ("10.0.0.9", ""), ("\x1b[2J", ""), ("x" * 200, "x" * 24 + " ")]
)
def test_a_name_cannot_hide_or_imitate_an_address(name, shown):
    assert list(host_rates({"10.0.0.1": name}, [], ["10.0.0.1"])) == [f"{shown}10.0.0.1"]


def test_filters():
    wanted = {"udp 53 replied gw1": 2, "::/0": 1, "10.0.0.2": 1, "tcp": 0, "54": 0, "gw2": 0}
    flows = {"10.0.0.1": 1, LONG: 1}
    assert {words: counted(flows, words=words).states.total() for words in wanted} == wanted


def alarmed(*alarms):
    conditions = [UNCLASSIFIED(text=alarm) for alarm in alarms]
    return document(healthy() | {"gw2": replace(facts("gw2"), conditions=conditions)})


@pytest.mark.parametrize("size", [(80, 24), (200, 60), (30, 5), (1, 1)])
def test_every_page_fits_and_text_stays_text(size):
    seen = TopData(NODES, alarmed("[red]防火\x1b[2J " * 9), counted=counted({LONG: 5}))
    for page in "achf":
        lines = [text for text, _ in screen(seen, TopSettings(page, scrolled=99), *size)]
        assert [cell_len(line) for line in lines] == [size[0]] * size[1]
        assert "".join(lines).isprintable()
    assert size[0] < 80 or ":eeee:1001]:53" in "".join(lines)


def test_a_nodes_rate_is_by_its_own_clock_and_void_after_a_boot():
    seen, rates = TopData(NODES, alarmed()), []
    for said in ((10, 0, 0), (15, 50, 500), (15, 50, 500), (3, 1, 1)):
        seen.update(document({"gw1": replace(facts("gw1"), traffic=TrafficReport(*said))}))
        rates.append(seen.rates.get("gw1"))
    assert rates == [None, (10, 800), (10, 800), None]


@pytest.fixture
def slow_table(monkeypatch):
    """Give top a table of two chunks, of which the first takes all the time for a sample."""
    flood = udp("10.9.9.1", 0) * 700
    others = b"".join(udp(f"2001:db8:{number}::1", 100) for number in range(300))
    table = SimpleNamespace(close=int, between_chunks=int)

    def dump(only):
        yield flood + others
        table.between_chunks()
        yield udp("2001:db8:299::1", 100) * 5

    table.dump = dump
    scope = SimpleNamespace(nodes=["gw1"], config=lambda: CONFIG)
    monkeypatch.setattr(poller, "SAMPLE_S", 0)
    monkeypatch.setattr(poller, "collect", lambda scope: alarmed())
    monkeypatch.setattr(poller, "node_namespace", lambda *_: nullcontext())
    monkeypatch.setattr(poller, "LocalConntrackTable", lambda: table)
    monkeypatch.setattr(poller, "read_neighbours", list)
    monkeypatch.setattr(poller, "read_names", lambda _: NO_NAMES)
    monkeypatch.setattr(poller.FastFlows, "open", lambda paths: None)
    monkeypatch.setattr(poller.TopPoller, "_owner", lambda *_: ("gw1", True))
    monkeypatch.setattr(commands, "require_root", int)
    monkeypatch.setattr(commands, "find_scope", lambda *_: scope)
    monkeypatch.setattr(commands, "_lower_priority", lambda config: None)
    return scope, table


@pytest.mark.parametrize("full", [False, True])
def test_without_a_terminal_a_slow_dump_ends_with_a_sample(slow_table, full):
    _, table = slow_table
    continued = []
    table.between_chunks = lambda: continued.append(True)
    options = ["--full", "--interval", "0.2"] if full else []
    output = CliRunner().invoke(commands.top, options, catch_exceptions=False).output
    assert len(continued) == (2 if full else 0)
    assert ("in a sample of 1k entries" in output) == (not full)
    assert "most flows: 10.9.9.1 (700), 10.9.9.2 (700)" in output


def test_on_a_terminal_a_sample_is_shown_until_the_first_dump_is_complete(slow_table):
    scope, table = slow_table
    top = poller.TopPoller(scope, 1)
    shown = []
    table.between_chunks = lambda: shown.append(top.seen.counted)
    top.poll_flows()
    top.poll_flows()
    assert [(stats.sampled, stats.states.total()) for stats in shown] == [(1000, 1000), (0, 1005)]
    flows = {host["name"]: host["flows"] for host in shown[1].hosts}
    assert flows["2001:db8:299::1"] == 6, "taking the sample must not forget hosts"


def test_keys():
    flows = counted({"10.0.0.1": 9000}, {"10.0.0.1": 9000, "10.0.1.1": 100})
    looking = SimpleNamespace(
        seen=TopData(NODES, alarmed(), counted=flows), interval_s=3600, poll_status=int,
        poll_flows=int,
        set_filter=lambda words: flow_stats.parse_top_filter(words, NODES),
    )  # fmt: skip

    async def press():
        async with Top(looking).run_test() as pilot:
            for keys, line, text in (
                ("f", 3, "10.0.1.1"), ("s s", 3, "10.0.0.1"), ("p", 0, "PAUSED"),
                ("slash q enter", -1, "q is not an address"), ("escape h", 2, "HOST"),
            ):  # fmt: skip
                await pilot.press(*keys.split())
                assert text in pilot.app.query_one(Lines).lines[line][0]

    asyncio.run(press())


def test_flows_are_read_anew_as_soon_as_a_group_has_moved():
    seen, moved, owners, walked = TopData(NODES, alarmed()), alarmed(), Queue(), Event()
    for row in moved["groups"]:
        row["holder"] = "gw2"

    def poll_flows():
        owners.put(seen.held["main"])
        walked.set()

    looking = SimpleNamespace(
        seen=seen, interval_s=3600, poll_flows=poll_flows,
        poll_status=lambda: walked.wait(20) and seen.update(moved),
    )  # fmt: skip

    async def run():
        async with Top(looking).run_test():
            return [await asyncio.to_thread(owners.get, timeout=20) for _ in range(2)]

    assert asyncio.run(run()) == ["gw1", "gw2"]


def test_each_event_is_said_once():
    watcher = Watcher()
    moves = [{"group": "main", "from": "gw1", "to": "gw2", "why": why} for why in "abc"]

    def said(status, history=None):
        return [event["event"] for event in watcher.update(status, history)]

    assert said(alarmed(), moves[:1]) == ["active", "cluster"]
    assert said(alarmed("eth1 for 5 s")) == ["problem", "cluster"]
    assert said(alarmed("eth1 for 6 s")) == []
    assert said(alarmed("eth2 for 6 s")) == ["over", "problem"]
    assert said(alarmed() | {"groups": [], "healthy": False}) == [], "unknown is not over"
    assert said(alarmed(), moves) == ["move", "move", "over", "cluster"]
    cut = alarmed()
    cut["links"][0]["alive"] = False
    assert said(cut, moves) == said(alarmed(), moves) == ["link"]
    assert [len(watcher.unavailable("why")) for _ in range(2)] == [1, 0]


def test_a_name_that_a_device_claims_cannot_pass_for_a_declared_one():
    printer, impostor = bytes([192, 0, 2, 30]), bytes([192, 0, 2, 66])
    claimed = {printer: KnownHost(printer, "BRN1"), impostor: KnownHost(impostor, "printer")}
    found = with_declared_names(claimed, HostNames({"printer": Named((), ("192.0.2.30",))}))
    assert (found[printer].name, found[impostor].name) == ("printer", '"printer"')
