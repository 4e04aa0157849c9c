"""Test what loads and polls make of a unit's crashes, with a scripted systemd."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from hafw.base.paths import NodePaths
from hafw.features.services import checking, runner, systemd
from hafw.features.services.record import ServiceRecord
from hafw.features.services.unit_state import UnitState
from tests.support.config_edits import edited


class Unit:
    """A unit with `Restart=always`, which crashes at the reads whose numbers are in `crash_at`."""

    def __init__(self):
        self.restarts = 0
        self.reads = 0
        self.crash_at = ()
        self.started_at = time.monotonic()

    def crash(self):
        self.restarts += 1
        self.started_at = time.monotonic()

    async def read(self, _commands, _name):
        self.reads += 1
        if self.reads in self.crash_at:
            self.crash()
        started_us = str(int(self.started_at * 1e6))
        return UnitState(
            "loaded", "active", "running", "", "no", started_us, str(self.restarts), "7"
        )


@pytest.fixture
def unit(tmp_path, monkeypatch):
    async def systemctl(*_arguments):
        pass

    made = Unit()
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr(runner, "has_systemd", lambda: True)
    monkeypatch.setattr(checking, "has_systemd", lambda: True)
    monkeypatch.setattr(runner, "read_unit", made.read)
    monkeypatch.setattr(runner, "systemctl", systemctl)
    monkeypatch.setattr(runner, "STEP_S", 0)
    monkeypatch.setattr(runner, "STABLE_S", 0)
    return made


def loaded(name="app", **settings):
    config = edited({"services.it": {"unit": name, **settings}})
    record = ServiceRecord(f"{name}.service")
    service = runner.ManagedService(config, NodePaths("gw1"), "it", record, asyncio.Lock())
    return service, asyncio.run(service.load({}, ()))


def test_a_crash_soon_after_the_reload_fails_the_load(unit, monkeypatch):
    monkeypatch.setattr(runner, "STABLE_S", 5)
    unit.crash_at = [20]
    assert "ended soon" in loaded()[1]


def test_the_third_crash_is_a_failure_although_the_unit_runs_at_each_poll(unit):
    service, error = loaded()
    assert not error
    failures = []
    for crashes in (True, True, True, False, False):
        if crashes:
            unit.crash()
        asyncio.run(service.poll())
        failures.append(service.failure)
    assert failures == ["", "", *["app.service keeps crashing"] * 3]


@pytest.mark.usefixtures("unit")
def test_a_reload_without_new_workers_fails_the_load(monkeypatch):
    monkeypatch.setattr(runner, "child_processes", lambda _parent: {8})
    monkeypatch.setattr(runner, "STEP_S", 0.001)
    assert loaded("haproxy", timeout_s=0.1)[1]
    assert not loaded("squid")[1]


@pytest.mark.parametrize(
    ("state", "job", "runs_on"),
    [
        ("inactive", "", False),
        ("failed", "", False),
        ("inactive", "9", True),
        ("active", "", True),
    ],
)
def test_a_removed_enabled_unit_runs_on_only_if_hafw_has_not_started_it(
    unit, monkeypatch, tmp_path, state, job, runs_on
):
    verbs = []
    first = [UnitState("loaded", state, "", job, "no", "0", "0", "0")]

    async def read_unit(commands, name):
        return first.pop() if first else await unit.read(commands, name)

    async def attempt(_self, argv):
        if argv[-1] == "app.service":
            verbs.append(argv[1])
        return SimpleNamespace(text="enabled")

    monkeypatch.setattr(runner, "read_unit", read_unit)
    monkeypatch.setattr(runner.ServiceCommands, "attempt", attempt)
    monkeypatch.setattr(systemd, "UNIT_DIRECTORY", tmp_path)
    paths = NodePaths("gw1")
    paths.run.mkdir()
    declared = edited({"services.it": {"unit": "app"}})
    for config in (declared, declared, edited()):
        assert asyncio.run(runner.ServiceRunner(config, paths).load({})) == {}
    assert verbs[-1] == ("start" if runs_on else "stop")
