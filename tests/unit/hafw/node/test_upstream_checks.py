"""Test when hafwd runs the upstream checks itself, and what it makes of their results."""

import asyncio

from msgspec.structs import replace

from cluster.health.upstream import UpstreamPlan
from hafw.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.node.network import upstream_checks
from hafw.node.network.upstream_checks import FallbackUpstreamChecks
from hafw.node.runtime.component import WHEN_WOKEN
from tests.support.node_facts import leased

PLAN = UpstreamPlan(1, "wan", "wan0", "198.51.100.10", 200_000_000, 3)


def test_hafwd_pings_only_while_the_daemon_has_alarms_without_conditions(monkeypatch):
    opened, unanswered = [], set()

    class Sockets:
        def __init__(self, _plans, _now_ns):
            opened.append(self)

        def turn(self, _now_ns):
            return frozenset(unanswered)

        def close(self):
            opened.remove(self)

    monkeypatch.setattr(upstream_checks, "UpstreamSockets", Sockets)
    released = replace(leased("gw1"), alarms=["any words"])
    current = replace(released, conditions=[UPSTREAM_CHECK_FAILS(group="main", segment="lan")])
    status = released
    checks = FallbackUpstreamChecks([PLAN], lambda: status)
    for other in (None, leased("gw1"), current):
        status = released
        unanswered.clear()
        assert asyncio.run(checks.reconcile()).poll_s == 0.2
        assert checks.leased().conditions == []
        unanswered.add((1, "wan"))
        asyncio.run(checks.reconcile())
        assert [at.fields["segment"] for at in checks.leased().conditions] == ["wan"]
        assert len(opened) == 1
        status = other
        assert checks.leased() is other
        assert asyncio.run(checks.reconcile()) == WHEN_WOKEN
        assert opened == []
    assert asyncio.run(FallbackUpstreamChecks([], lambda: released).reconcile()) == WHEN_WOKEN
