"""Test which flows a change of the policy or of a list can refuse."""

import random
from ipaddress import ip_address

import pytest

from hafw.base.flow import AF_INET, FlowEntry, FlowKey, Tuple
from hafw.config.load import load_cluster
from hafw.features.operations.sessions import sessions_of
from hafw.kernel.logins import Login
from hafw.lists.spans import DELETED, FOREVER, spans_of
from hafw.policy.model import stricter
from hafw.policy.model.gateway import gateway_models
from hafw.policy.model.named import Named
from hafw.policy.model.space import Space
from hafw.policy.reader import load_policy
from hafw.policy.schema.addresses import union_of
from hafw.policy.testing.ranges import of_list, of_ports
from hafw.policy.trace.suspects import EVERYBODY, Suspects, span_addresses, suspects_of_edit
from hafw.revisions.refused_flows import changed_spans
from tests.support.paths import ROOT
from tests.support.random_policies import Policies

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
OPEN = "{from: lan, action: accept}"
HOST = "{from: lan, source: 192.0.2.66, action: drop}"
SERVER = '{from: lan, destination: "2001:db8::7", action: accept}'
ALL = EVERYBODY.texts()


@pytest.fixture
def suspects(tmp_path):
    def of_edit(old, new):
        (tmp_path / "old.yaml").write_text(old)
        (tmp_path / "new.yaml").write_text(new)
        versions = load_policy(tmp_path / "old.yaml"), load_policy(tmp_path / "new.yaml")
        return suspects_of_edit(*versions, LAB)

    return of_edit


def policy(*rules, more=""):
    return f"zones: {{lan: [lan]}}\nrules: [{', '.join(rules)}]\n{more}"


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (policy(HOST, OPEN), policy(OPEN), []),
        (policy(HOST), policy(SERVER, HOST, OPEN), []),
        (policy(OPEN), policy(OPEN.replace("}", ", comment: all, log: true}")), []),
        (policy(OPEN), policy(HOST, OPEN), ["192.0.2.66"]),
        (policy(SERVER, HOST), policy(HOST), ["2001:db8::7"]),
        (policy(SERVER), policy(SERVER.replace("}", ", disabled: true}")), ["2001:db8::7"]),
        (policy(OPEN, SERVER), policy(SERVER, OPEN), []),
        (policy(SERVER), policy(SERVER.replace("::7", "::/64")), []),
        (policy(SERVER, OPEN), policy(SERVER.replace("accept", "drop"), OPEN), ["2001:db8::7"]),
        (policy(SERVER.replace("}", ", mark: 7}")), policy(), ["2001:db8::7"]),
        (policy(), policy(HOST.replace("lan", "self")), ["192.0.2.66"]),
        (policy(SERVER), policy(SERVER.replace("lan", "any")), ["2001:db8::7"]),
        (policy(OPEN), policy(HOST.replace("192.0.2.66", '"02:00:00:00:00:66"'), OPEN), ALL),
        (policy(OPEN), policy(OPEN.replace("}", ", tcp: 80}")), ALL),
        (policy(more="ssh_from: 192.0.2.0/24"), policy(more="ssh_from: 192.0.2.1"), ALL),
        (policy(), policy(more="addresses: {blocked: [192.0.2.66]}"), ALL),
        (
            policy(more="addresses: {some: [192.0.2.1, 192.0.2.5]}"),
            policy(more="addresses: {some: [192.0.2.1, 192.0.2.9]}"),
            ["192.0.2.5", "192.0.2.9"],
        ),
    ],
)
def test_only_flows_that_meet_a_stricter_part_are_suspects(suspects, old, new, expected):
    assert union_of(kind.addresses for kind in suspects(old, new)).texts() == expected


def test_a_drop_that_moves_ahead_of_an_accept_makes_its_host_a_suspect(suspects):
    [kind] = suspects(policy(OPEN, HOST), policy(HOST, OPEN))
    assert kind.addresses.texts() == ["192.0.2.66"]


def flow(protocol, port, translated_port):
    client, server = bytes([192, 0, 2, 7]), bytes([198, 51, 100, 9])
    reply = Tuple(AF_INET, protocol, server, client, translated_port, 5000)
    return FlowEntry(FlowKey(0, Tuple(AF_INET, protocol, client, server, 5000, port)), reply, 0)


def test_only_the_services_that_are_lost_are_suspects(suspects):
    old, new = (policy(OPEN.replace("}", f", tcp: {ports}}}")) for ports in ("20-25", "20-24"))
    [kind] = suspects(old, new)
    assert kind == Suspects(EVERYBODY, of_ports("tcp", [(25, 25)]))
    flows = flow(6, 25, 25), flow(6, 2525, 25), flow(6, 24, 24), flow(17, 25, 25), flow(1, 0, 0)
    assert list(map(kind.has, flows)) == [True, True, False, False, False]


def test_beyond_the_budget_the_kernel_is_asked_about_every_flow(suspects, monkeypatch):
    monkeypatch.setattr(stricter, "RULES_MAX", 1)
    assert suspects(policy(OPEN), policy(HOST, SERVER, OPEN)) == [Suspects(EVERYBODY)]
    [kind] = suspects(policy(SERVER, OPEN), policy(SERVER, HOST, OPEN))
    assert kind.addresses.texts() == ["192.0.2.66"]


@pytest.mark.system
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.long) for n in range(4, 100))]
)
def test_every_packet_that_a_gateway_newly_refuses_is_a_suspect(seed, tmp_path):
    rng = random.Random(seed)
    policies = Policies(rng, LAB, tmp_path)
    written = policies.policy()
    old = policies.read(written)[1]
    rules = rng.sample(written["rules"], len(written["rules"]))
    new = policies.read(written | {"rules": written["rules"][:3] + rules[:6]})[1]
    space = Space()
    [before], [after] = (gateway_models(version, LAB, space) for version in (old, new))
    named = Named(before)
    lost = space.surely(before.passed) & ~space.possibly(after.passed)
    for kind in suspects_of_edit(old, new, LAB):
        addresses = of_list(kind.addresses)
        has_address = named.addressed("source", addresses) | named.addressed(
            "destination", addresses
        )
        lost &= ~(has_address & named.served(kind.services))
    assert not lost.satisfiable(), before.describe(lost)


def test_entries_that_come_go_or_expire_are_changes_and_a_longer_timeout_is_none():
    def entries(**until_by_host):
        spans = []
        for name, until in until_by_host.items():
            host = int(ip_address(f"192.0.2.{name[1:]}"))
            spans += spans_of([(host, host)], 4, (1, until))
        return {"live_some_4": spans}

    old = entries(h1=FOREVER, h3=FOREVER, h5=150, h7=150)
    new = entries(h1=FOREVER, h3=DELETED, h5=150, h7=900, h9=FOREVER)
    [spans] = changed_spans(old, 100, new, 200).values()
    assert span_addresses(spans).texts() == ["192.0.2.3", "192.0.2.5", "192.0.2.9"]
    assert changed_spans(old, 100, old, 149) == {}


@pytest.mark.parametrize(
    ("connection", "expected"),
    [
        ("192.0.2.10 5001 192.0.2.1 22", ("192.0.2.10 5001",)),
        ("192.0.2.10 4000 192.0.2.1 22", ("192.0.2.10 5001", "192.0.2.10 5002")),
        ("2001:db8::10 5001 2001:db8::1 22", ("2001:db8::10 5001",)),
        ("192.0.2.99 5001 192.0.2.1 22", ()),
    ],
)
def test_a_change_spares_only_logins_of_its_own_client(connection, expected):
    ends = ("192.0.2.10", 5001), ("192.0.2.10", 5002), ("192.0.2.66", 5001), ("2001:db8::10", 5001)
    logins = [Login(ip_address(host), port, ip_address("192.0.2.1"), 22) for host, port in ends]
    assert sessions_of(connection, logins) == expected
