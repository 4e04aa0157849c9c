"""Test how long a load waits for new classifiers, and which of them hafwd runs meanwhile."""

import asyncio
import os

import msgspec
import pytest
from msgspec.structs import replace

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.classifier.protocol import ClassdReport, ClassifierSpec
from hafw.features.ruleset.manager import PolicyManager
from hafw.policy.loader import new_classifiers
from hafw.policy.loader.client import PolicyRecord, PolicyResult, policy_record_file
from hafw.policy.loader.new_classifiers import READY_S_MAX, REQUEST_FILE, requested_classifiers
from hafw.runtime.worker import WorkerResult

OLD = ClassifierSpec("old", 40000, "a.py", "", "classify", "drop", 100, 10, {})
NEW = replace(OLD, name="new", queue=40001)


class Gateway:
    """A gateway whose policy has the classifier OLD, and a clock that only a sleep advances."""

    def __init__(self):
        self.paths = NodePaths("gw1")
        self.paths.run.mkdir()
        record = PolicyRecord("policy.yaml", "", "", 1, 0.0, 1, "", classifiers=(OLD,))
        policy_record_file(self.paths).write_bytes(msgspec.json.encode(record))
        self.now = 0.0
        self.starts_at: dict[str, float] = {}
        self.flushed_at = 1000.0
        self.hafwd_ends_at = 1000.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        self.report(self.now, [name for name, when in self.starts_at.items() if when <= self.now])

    def report(self, when, started):
        report = ClassdReport(
            at=when, counters={f"classifier_{name}_starts": 1 for name in started}
        )
        (self.paths.run / ClassdReport.FILE).write_bytes(msgspec.json.encode(report))

    def waited_s(self, *classifiers):
        new_classifiers.start_new_classifiers(
            self.paths, classifiers, lambda: self.now < self.hafwd_ends_at
        )
        return pytest.approx(self.now, abs=2 * new_classifiers.POLL_S)


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    gateway = Gateway()
    monkeypatch.setattr(new_classifiers, "time", gateway)
    monkeypatch.setattr(new_classifiers, "running_pid", lambda *_: os.getppid())
    monkeypatch.setattr(new_classifiers, "loaded_marker", lambda: gateway.now < gateway.flushed_at)
    return gateway


def test_a_load_waits_for_all_new_classifiers_and_ignores_an_old_report(gateway):
    slow = replace(OLD, name="slow", queue=40002)
    gateway.report(-1.0, ["new", "slow"])
    gateway.starts_at = {"new": 1.0, "slow": 2.0}
    assert gateway.waited_s(OLD, NEW, slow) == 2.0
    assert requested_classifiers(gateway.paths) == (NEW, slow)


def test_the_wait_is_bounded(gateway):
    assert gateway.waited_s(NEW) == READY_S_MAX


@pytest.mark.parametrize("event", ["flushed_at", "hafwd_ends_at"])
def test_a_flush_or_the_end_of_hafwd_ends_the_wait(gateway, event):
    setattr(gateway, event, 1.0)
    assert gateway.waited_s(NEW) == 1.0


@pytest.mark.parametrize("change", [{"code": "pass"}, {"name": "same-queue"}])
def test_a_queue_in_use_is_left_alone_before_the_load(gateway, change):
    assert gateway.waited_s(replace(OLD, **change)) == 0
    assert not requested_classifiers(gateway.paths)


def test_a_boot_does_not_wait(gateway):
    policy_record_file(gateway.paths).unlink()
    assert gateway.waited_s(NEW) == 0


def test_a_load_without_hafwd_does_not_wait(gateway, monkeypatch):
    monkeypatch.setattr(new_classifiers, "running_pid", lambda *_: None)
    assert gateway.waited_s(NEW) == 0


def test_a_request_that_cannot_be_written_does_not_stop_the_load(gateway):
    (gateway.paths.run / REQUEST_FILE).mkdir()
    assert gateway.waited_s(NEW) == 0


@pytest.mark.parametrize("is_loaded", [True, False])
def test_both_policies_have_their_classifiers_only_during_a_load(gateway, monkeypatch, is_loaded):
    paths = gateway.paths
    (paths.run / REQUEST_FILE).write_bytes(msgspec.json.encode([NEW]))  # From a killed hafwd.
    manager = PolicyManager(
        paths,
        configured=paths.run / "policy.yaml",
        config_file=paths.run / "cluster.yaml",
        command=[],
        cpus=frozenset(),
        in_kernel=lambda: True,
    )

    async def run_worker(*_arguments, **_keys):
        assert manager.classifiers() == (OLD,)
        gateway.waited_s(NEW)
        assert manager.classifiers() == (OLD, NEW)
        return WorkerResult(msgspec.json.encode(PolicyResult(is_loaded, classifiers=(NEW,))), "")

    monkeypatch.setattr(manager, "_run_worker", run_worker)
    if is_loaded:
        asyncio.run(manager.load())
    else:
        with pytest.raises(RefusedError):
            asyncio.run(manager.load())
    assert manager.classifiers() == ((NEW,) if is_loaded else (OLD,))
    assert not requested_classifiers(paths)
