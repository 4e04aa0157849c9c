"""Test which flows a change of the policy or of a list can refuse."""

from ipaddress import ip_address

import pytest

from hafw.features.operations.sessions import sessions_of
from hafw.kernel.logins import Login
from hafw.lists.spans import DELETED, FOREVER, spans_of
from hafw.policy.reader import load_policy
from hafw.policy.trace.suspects import EVERYBODY, span_addresses, suspect_addresses
from hafw.revisions.refused_flows import changed_spans

OPEN = "{from: lan, action: accept}"
HOST = "{from: lan, source: 192.0.2.66, action: drop}"
SERVER = '{from: lan, destination: "2001:db8::7", action: accept}'
ALL = EVERYBODY.texts()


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
        (policy(OPEN), policy(HOST.replace("source", "except_source"), OPEN), ALL),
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
def test_only_flows_that_meet_a_stricter_part_are_suspects(tmp_path, old, new, expected):
    (tmp_path / "old.yaml").write_text(old)
    (tmp_path / "new.yaml").write_text(new)
    versions = load_policy(tmp_path / "old.yaml"), load_policy(tmp_path / "new.yaml")
    assert suspect_addresses(*versions).texts() == expected


def test_a_drop_that_moves_ahead_of_an_accept_makes_its_host_a_suspect(tmp_path):
    (tmp_path / "old.yaml").write_text(policy(OPEN, HOST))
    (tmp_path / "new.yaml").write_text(policy(HOST, OPEN))
    versions = load_policy(tmp_path / "old.yaml"), load_policy(tmp_path / "new.yaml")
    assert ip_address("192.0.2.66") in suspect_addresses(*versions)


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
