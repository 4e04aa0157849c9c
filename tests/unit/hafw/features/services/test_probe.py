"""Test the parsers of DNS and DHCP answers, and when a service's answers are a failure."""

import asyncio
import random
from ipaddress import IPv4Address

import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.features.services import checking, probe, runner
from hafw.features.services.components import ServiceMonitor
from hafw.features.services.probe import promised_questions
from hafw.features.services.probe_judge import DHCP_S, AnswerJudge, DnsAnswer
from hafw.features.services.probe_wire import (
    DhcpAck,
    dhcp_inform,
    dns_query,
    parse_dhcp_ack,
    parse_dns_response,
)
from hafw.runtime.faults import FaultSource
from tests.support.config_edits import edited

VIP = IPv4Address("192.0.2.254")
OWN = IPv4Address("192.0.2.1")
PEER = IPv4Address("192.0.2.2")
INFORM = dhcp_inform(7, OWN, bytes(6))


def ack(options):
    return b"\2" + INFORM[1:240] + options


@pytest.mark.parametrize("seed", range(3))
def test_options_are_read_in_any_order_in_parts_and_between_padding(seed):
    rng = random.Random(seed)
    for _ in range(100):
        routers = tuple(IPv4Address(rng.getrandbits(32)) for _ in range(rng.randrange(4)))
        value = b"".join(router.packed for router in routers)
        cut = rng.randrange(len(value) + 1)
        pieces = [b"\x35\1\5", b"\6\4" + VIP.packed, b"\x0f\3\3\xff\6", bytes(rng.randrange(3))]
        pieces.append(bytes((3, cut)) + value[:cut])
        rng.shuffle(pieces)
        pieces += [bytes((3, len(value) - cut)) + value[cut:], b"\xff\3\4", OWN.packed]
        assert parse_dhcp_ack(ack(b"".join(pieces))) == DhcpAck(7, routers, (VIP,))


@pytest.mark.parametrize("seed", range(3))
def test_a_damaged_answer_is_ignored_or_read_within_its_length(seed):
    rng = random.Random(seed)
    accepted = 0
    for _ in range(1000):
        message = bytearray(ack(b"\x35\1\5\3\4" + VIP.packed + b"\6\4" + VIP.packed + b"\xff"))
        at = rng.randrange(230, len(message))
        message[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        cut = bytes(message[: rng.choice([None, rng.randrange(len(message))])])
        if parsed := parse_dhcp_ack(cut):
            accepted += 1
            assert all(address.packed in cut for address in parsed.routers + parsed.name_servers)
        header = rng.randbytes(rng.randrange(20))
        assert bool(parse_dns_response(header)) == (len(header) >= 12 and header[2] >= 0x80)
    assert accepted > 100


def test_our_own_requests_are_no_answers():
    assert parse_dhcp_ack(INFORM) is None
    assert parse_dns_response(dns_query(7, "localhost")) is None


class Server:
    """A program that answers at the LAN's IPv4 VIP, and the judge that polls it."""

    def __init__(self, unit="dnsmasq", edits=None):
        config = edited({"services.a": {"unit": unit}}, edits or {})
        self.judge = AnswerJudge(config, "gw1", config.services["a"])
        self.answers = {"DNS": DnsAnswer(VIP), "DHCP": DhcpAck(0, (VIP,), (VIP,))}
        self.pids = {1}
        self.asked = []
        self.now = 0

    def run(self, seconds):
        for _ in range(seconds // 2):
            if due := self.judge.due(now=self.now):
                answers = dict.fromkeys(due)
                for question in due:
                    if question.server == VIP:
                        answers[question] = self.answers.get(question.protocol)
                self.asked += due
                self.judge.record(due, answers, self.pids, now=self.now)
            self.now += 2
        return self.judge.silence or self.judge.wrong_answer


def test_a_healthy_server_logs_few_requests():
    server = Server()
    assert not server.run(200)
    server.asked.clear()
    assert not server.run(3 * int(DHCP_S))
    assert [question.server for question in server.asked if question.protocol == "DHCP"] == [
        VIP
    ] * 3


def test_without_a_promise_only_a_lasting_silence_after_an_answer_is_a_failure():
    server = Server()
    answers = server.answers
    server.answers = {}
    assert not server.run(100)
    server.answers = answers
    assert not server.run(100)
    server.answers = {}
    assert not server.run(20)
    assert "no DNS answer at 192.0.2.254" in server.run(40)
    server.answers = answers
    assert not server.run(10)
    server.answers = {}
    server.pids = {2}
    assert not server.run(1000)


@pytest.mark.parametrize(("unit", "fails"), [("dnsmasq", True), ("kea-dhcp4-server", False)])
def test_dhcp_may_fall_silent_only_if_it_runs_on_all_gateways(unit, fails):
    server = Server(unit)
    server.run(200)
    del server.answers["DHCP"]
    assert ("no DHCP answer" in server.run(int(DHCP_S) + 60)) == fails


FILE = "/etc/dnsmasq.conf"
RANGE = "dhcp-range=192.0.2.100,192.0.2.199,255.255.255.0"
SUBNET = "subnet 192.0.2.0 netmask 255.255.255.0 { range 192.0.2.100 192.0.2.199; }"
LAN_DHCP = {"DHCP 192.0.2.254", "DHCP 192.0.2.1"}


def promises(unit, text):
    config = edited({"services.a": {"unit": unit, "files": [FILE]}})
    return promised_questions(config, "gw1", config.services["a"], {FILE: text.encode()})


@pytest.mark.parametrize(
    ("unit", "text", "places"),
    [
        ("dnsmasq", "", set()),
        ("dnsmasq", RANGE, LAN_DHCP),
        ("dnsmasq", f"interface=hv*\nport=0\n{RANGE}", {"DHCP 192.0.2.254"}),
        ("dnsmasq", f"{RANGE}\ndhcp-ignore=tag:!known", set()),
        ("dnsmasq", "dhcp-range=10.7.0.9,10.7.0.99,255.255.255.0", set()),
        ("dnsmasq", "interface=hv1-lan", {"DNS 192.0.2.254", "DNS 2001:db8:1::fe"}),
        ("unbound", "interface: 192.0.2.254@53\n#interface: 2001:db8:1::fe", {"DNS 192.0.2.254"}),
        ("unbound", "interface: 192.0.2.254@853\noutgoing-interface: 198.51.100.254", set()),
        ("unbound", "interface: 192.0.2.254\nport: 5353", set()),
        ("unbound", "interface: 192.0.2.254\naccess-control: 0.0.0.0/0 deny", set()),
        ("named", "listen-on-v6 { ::1; 2001:db8:1::fe; };", {"DNS 2001:db8:1::fe"}),
        ("named", "listen-on port 853 { 192.0.2.254; }; listen-on { !192.0.2.254; };", set()),
        ("isc-dhcp-server", f"authoritative; {SUBNET}", LAN_DHCP),
        ("isc-dhcp-server", SUBNET, set()),
        ("isc-dhcp-server", f'authoritative; failover peer "a" {{}} {SUBNET}', set()),
        ("kea-dhcp4-server", '{"subnet": "192.0.2.0/24"}', LAN_DHCP),
        ("kea-dhcp4-server", '{"subnet": "192.0.2.0/24", "hooks-libraries": []}', set()),
    ],
)
def test_files_promise_an_answer_where_they_declare_an_address_or_a_range(unit, text, places):
    found = promises(unit, text)
    assert {f"{question.protocol} {question.server}" for question in found} == places


@pytest.mark.parametrize("protocol", ["DNS", "DHCP"])
def test_a_server_that_has_never_answered_fails_where_it_has_promised(protocol):
    server = Server()
    server.judge.promised = promises("dnsmasq", f"listen-address={VIP},{OWN}\n{RANGE}")
    answer = server.answers.pop(protocol)
    assert not server.run(10)
    assert f"hosts on lan get no {protocol} answer" in server.run(30)
    server.answers[protocol] = answer
    assert not server.run(10)


def test_a_restart_by_hand_is_judged_afresh():
    server = Server()
    server.run(200)
    right = server.answers["DHCP"]
    server.answers["DHCP"] = DhcpAck(0, (PEER,))
    server.pids = {2}
    assert "gw2's own address 192.0.2.2 as their router" in server.run(30)
    server.answers["DHCP"] = right
    assert not server.run(30)


@pytest.mark.parametrize(
    ("answer", "edits"),
    [
        (DhcpAck(0, (VIP,), (OWN, PEER)), {}),
        (DhcpAck(0, (VIP,), (OWN, VIP)), {}),
        (DhcpAck(0, (OWN,)), {"groups.main.own_next_hop": ["lan"]}),
    ],
)
def test_an_own_address_that_works_is_not_wrong(answer, edits):
    server = Server(edits=edits)
    server.answers["DHCP"] = answer
    assert not server.run(2)


@pytest.mark.parametrize("own_status", [{}, {"status": "true"}])
def test_a_wrong_answer_fails_the_load_but_moves_and_restarts_nothing(
    tmp_path, monkeypatch, own_status
):
    def ask_program(_probing, questions, _promised):
        return {1}, {question: DnsAnswer(question.client) for question in questions}

    monkeypatch.setattr(probe, "ask_program", ask_program)
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    for module in (runner, checking):
        monkeypatch.setattr(module, "has_systemd", lambda: False)
    monkeypatch.setattr(runner, "STEP_S", 0.001)
    paths = NodePaths("gw1")
    paths.run.mkdir()
    service = {"unit": "unbound", "reload": f"printf x >>{tmp_path}/reloads", **own_status}
    config = edited({"services.a": service})
    services = runner.ServiceRunner(config, paths)
    faults = [[]]
    monitor = ServiceMonitor(config, services, FaultSource(faults.append), structlog.get_logger())

    async def load_and_poll():
        errors = await services.load({})
        for _ in range(3):
            await services.services["a"].poll()
        return errors

    is_wrong = not own_status
    assert ("interface-automatic" in asyncio.run(load_and_poll()).get("a", "")) == is_wrong
    assert services.works("a") != is_wrong
    assert [condition.code for condition in monitor.conditions()] == ["service_failed"] * is_wrong
    assert not faults[-1]
    assert (tmp_path / "reloads").read_text() == "x"
