"""Test that a line's conditions leave no gap when the provider lets a lease run out."""

import json
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.config.load import parse_new_cluster
from hafw.features.providers import line as line_module
from hafw.features.providers.facts import Fact
from hafw.features.providers.healing import Remote, Sample
from hafw.features.providers.lines import FactExchange
from hafw.policy.loader.uplink_routes import LoadedUplink
from tests.support.provider_lab import provider_cluster

CONFIG = parse_new_cluster(Path("cluster.yaml"), json.dumps(provider_cluster()))


@pytest.fixture
def problems_at(tmp_path, monkeypatch):
    """Return a function that updates a holder's line at a time, and returns its problems."""
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr(line_module, "has_carrier", lambda _interface: True)
    monkeypatch.setattr(line_module, "boot_time", lambda: 0.0)
    monkeypatch.setattr(line_module.Line, "_observe", lambda _line, _now: None)
    line = line_module.Line(CONFIG, NodePaths("gw1"), "cable", lambda _name: None)
    line.follow_role(1)

    def update(now, **facts):
        monkeypatch.setattr(line_module, "boot_time", lambda: now)
        line.facts.update(facts)
        line.update(None, (), ())
        return [condition.code for condition in line.conditions()[1:]]

    update.line = line
    return update


def lease(valid_s):
    return Fact("gw1", 0, 0, "100.64.0.100", "100.64.0.1", valid_s=valid_s, length=24)


def ipv6(valid_s):
    return {
        "prefix": Fact("gw1", 0, 0, "2001:db8:7000::/56", valid_s=valid_s),
        "router6": Fact("gw1", 0, 0, "fe80::1"),
    }


def test_a_line_that_has_just_come_up_may_wait_for_its_prefix(problems_at):
    assert problems_at(1) == []
    assert problems_at(2, lease=lease(1000)) == []
    assert problems_at(25) == []
    assert problems_at(35) == ["provider_ipv4_only"]


def test_a_line_that_never_had_a_prefix_leaves_no_warning(problems_at):
    problems_at(1, lease=lease(100_000))
    problems_at(10_000)
    assert {condition.kind.severity for condition in problems_at.line.conditions()} == {"note"}


def test_an_expired_prefix_is_reported_at_once(problems_at):
    assert problems_at(1, lease=lease(1000), **ipv6(100)) == []
    assert problems_at(99) == ["provider_not_renewing"]
    assert problems_at(101) == ["provider_no_prefix"]


def test_a_line_remembers_that_it_has_had_a_prefix(problems_at):
    def had_prefix():
        return problems_at.line.conditions()[0].fields["had_prefix"]

    problems_at(1, lease=lease(100_000))
    assert not had_prefix()
    problems_at(2, **ipv6(100))
    assert problems_at(10_000) == ["provider_no_prefix"]
    assert had_prefix()


def test_an_expired_address_is_reported_at_once(problems_at):
    assert problems_at(1, lease=lease(100), **ipv6(1000)) == []
    assert problems_at(99) == ["provider_not_renewing"]
    assert problems_at(101) == ["provider_silent"]


def test_a_refused_lease_may_be_replaced_without_a_failure(problems_at):
    assert problems_at(50, lease=lease(100), **ipv6(1000)) == []
    assert problems_at(51, lease=Fact("gw1", 51, 51)) == []
    assert problems_at(61) == ["provider_silent"]


@pytest.mark.parametrize(
    ("others", "is_refused"),
    [({4: ""}, True), ({4: "", 6: ""}, False), ({4: "no carrier"}, False), ({}, False)],
)
def test_ipv6_is_refused_while_only_uplinks_without_it_work(problems_at, others, is_refused):
    line = problems_at.line
    problems_at(1, lease=lease(1000), **ipv6(1000))
    uplinks = {LoadedUplink(1, family, "hp-cable", ""): "check far fails" for family in (4, 6)}
    uplinks |= {LoadedUplink(2, family, "ppp-dsl", ""): why for family, why in others.items()}
    line.follow_uplinks(uplinks)
    problems_at(5)
    routes = [route for route in line.routes() if route.to == "::/0"]
    assert min(routes, key=lambda route: route.metric).device == ("" if is_refused else "hp-cable")
    assert any(route.router == "fe80::1" for route in routes)
    assert ("AdvPreferredLifetime 0;" in line.radvd_file()) == is_refused


@pytest.mark.parametrize("event", ["restart", "move"])
def test_a_line_that_does_not_forward_stays_failed_until_something_comes_back(problems_at, event):
    server = Remote(bytes([198, 19, 0, 1]), 6, 443)
    line = problems_at.line
    line._watch.forwarding.on_sample(Sample(received=[server]), now=0)
    for now in range(1, 10):
        line._watch.forwarding.on_sample(Sample(requests=[server]), now=now)
    line.directory.mkdir(parents=True)
    assert problems_at(10, lease=lease(1000), **ipv6(1000)) == ["provider_unanswered"]
    assert line.evidence()[0].doubt.code == "provider_unanswered"
    servers = [server, server._replace(address=bytes([198, 19, 0, 2]))]
    line._watch.forwarding.on_sample(Sample(requests=servers), now=10)
    assert problems_at(10) == ["provider_not_forwarding"]

    node = "gw1" if event == "restart" else "gw2"
    successor = line_module.Line(CONFIG, NodePaths(node), "cable", lambda _name: None)
    if event == "move":
        FactExchange([successor], lambda: None).take(FactExchange([line], lambda: None).encode())

    def problems_after(sample, now):
        successor._watch.forwarding.on_sample(sample, now=now)
        successor.update(None, (), ())
        return [condition.code for condition in successor.conditions()[1:]]

    successor.follow_role(2)
    assert problems_after(Sample(), 10) == ["provider_unanswered"]
    assert problems_after(Sample(requests=servers), 11) == ["provider_not_forwarding"]
    assert problems_after(Sample(received=[server]), 12) == []
    assert not successor.facts["health"].stalled
