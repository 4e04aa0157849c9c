"""Test which faults and conditions follow from the states of checks."""

import asyncio

import pytest

from cluster.lease.events import BlockedReported, LeaseParams
from cluster.lease.fitness import FitnessTracker
from hafw.base.ipc.messages import DATAGRAM_BYTES_MAX, Blocked, encode
from hafw.base.process.instance import claim_instance
from hafw.config.health_checks import CHECKS_MAX
from hafw.features.checks.components import CheckWorker
from hafw.features.checks.state import PASSING, REASON_CHARS_MAX, CheckState, Task
from hafw.features.uplinks.line_state import LineState
from hafw.policy.loader.uplink_routes import NamedUplink
from hafw.runtime.component import LinesChanged
from tests.support.checks import Monitored, with_checks, with_providers
from tests.support.node_facts import CONFIG

PING = {"ping": {"addresses": ["198.18.0.1"]}}
FAILING = CheckState("failing", "no answer")


@pytest.fixture(autouse=True)
def _run_root(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))


def groups(count):
    return {
        f"g{n}": {"index": n, "vrid": n, "order": ["gw1"], "vips": {"lan": [f"192.0.2.{99 + n}"]}}
        for n in range(1, count + 1)
    }


def test_a_check_counts_for_its_groups_from_the_boot_until_it_passes():
    checks = {"all": PING, "one": PING | {"groups": ["g2"], "weight": 7, "interval_ms": 5000}}
    it = Monitored(with_checks(checks | {"warn": PING | {"weight": 0}}, groups=groups(2)))
    assert [(at.group, at.name, at.weight, at.settle_ms) for at in it.faults] == [
        (1, "check:all", 100, 1200), (2, "check:all", 100, 1200), (2, "check:one", 7, 5200),
    ]  # fmt: skip
    it.monitor._record("all", PASSING)
    assert [at.name for at in it.faults] == ["check:one"]
    assert it.codes() == {"all": "check_passes", "one": "check_fails", "warn": "check_warns"}


def test_a_check_through_a_provider_runs_on_the_active_gateway_and_moves_no_group():
    checks = {"named": PING | {"segment": "cable"}, "routed": PING | {"uplink": "first"}}
    it = Monitored(with_providers(checks=checks))
    it.monitor._uplinks = {"first": NamedUplink(7, "hp-cable")}
    for is_active in (False, True, False, True):
        it.lines["cable"] = LineState("hp-cable", is_active)
        it.monitor.on_event(LinesChanged())
        assert not it.monitor.failing_uplinks()
        assert set(it.monitor._tasks(of_commands=False)) == set(checks if is_active else ())
        for name in checks:
            it.monitor._record(name, FAILING)
        assert it.codes() == dict.fromkeys(checks, "check_warns" if is_active else "check_paused")
        assert it.monitor.failing_uplinks() == ({7: "routed"} if is_active else {})
        assert not it.faults


def test_a_new_reason_is_shown_but_not_logged():
    it = Monitored(with_checks({"it": PING}))
    for state in (PASSING, FAILING, CheckState("failing", "other")):
        it.monitor._record("it", state)
    assert it.logged == [("check_passed", "it"), ("check_failed", "it")]
    assert it.reason("it") == "other"


def test_a_hafwd_that_adopts_hafw_leased_continues_with_the_saved_states():
    first = Monitored(with_checks({"good": PING, "bad": PING}))
    first.monitor._record("good", PASSING)
    first.monitor._record("bad", FAILING)
    config = with_checks({"good": PING, "bad": PING, "new": PING})
    with claim_instance(first.paths, "leased"):
        assert [at.name for at in Monitored(config).faults] == ["check:bad"]
    assert len(Monitored(config).faults) == 3, "after a full stop the saved states are too old"
    (first.paths.run / "checks.json").write_bytes(b'{"bad": \xff')
    with claim_instance(first.paths, "leased"):
        assert not Monitored(config).faults


def test_a_check_follows_its_uplink_through_policies_and_a_restart(monkeypatch):
    config = with_checks({"far": PING | {"uplink": "cable"}})
    it = Monitored(config)

    def load(**uplinks):
        monkeypatch.setattr("hafw.features.checks.components.named_uplinks", lambda _: uplinks)
        asyncio.run(it.monitor.reconcile())
        return it.codes()["far"], it.faults

    assert load() == ("check_without_uplink", [])
    assert load(cable=NamedUplink(7, "wan2")) == ("check_passes", [])
    it.monitor._record("far", FAILING)
    assert it.monitor.failing_uplinks() == {7: "far"}
    with claim_instance(it.paths, "leased"):
        assert Monitored(config).monitor.failing_uplinks() == {7: "far"}


def test_hafw_leased_ranks_by_a_failing_check_but_counts_the_node_as_fit():
    tracker = FitnessTracker(LeaseParams.from_config(CONFIG, "gw1"))
    faults = Monitored(with_checks({"it": PING})).faults
    tracker.take(BlockedReported(tuple(faults)))
    assert not tracker.why_not(1)
    assert tracker.upstream(1) == faults[0].condition.text
    assert tracker.burdens[1].total.amount > tracker.burdens[1].hard.amount == 0


def test_the_most_faults_fit_into_one_report():
    checks = {f"c{n:031}": PING | {"weight": 1000} for n in range(CHECKS_MAX)}
    faults = Monitored(with_checks(checks, groups=groups(15))).faults
    report = Blocked(faults=[(at, str(at.condition)) for at in faults])
    assert len(encode(report)) < DATAGRAM_BYTES_MAX - 10_000, "other components need room too"


def test_what_a_worker_prints_is_validated():
    lines = [
        b'{"check": "other", "state": {"verdict": "passing"}}',
        b'{"check": "it", "state": {"verdict": "splendid"}}',
        b'{"check": "it", "state": {"verdict": "failing", "reason": "\\u001b[2J%s"}}'
        % (b"x" * 999),
        b"[" * 5000,
        b"\xff\x07 last words",
    ]
    recorded: dict[str, CheckState] = {}

    async def read():
        reader = asyncio.StreamReader()
        reader.feed_data(b"\n".join(lines))
        reader.feed_eof()
        worker = CheckWorker(CONFIG, "gw1", recorded.__setitem__, None, "", dict)  # type: ignore[arg-type]
        return await worker._read_changes(reader, {"it": Task(PASSING)})

    assert asyncio.run(read()) == "\ufffd last words"
    assert recorded == {"it": CheckState("failing", "[2J".ljust(REASON_CHARS_MAX, "x"))}
