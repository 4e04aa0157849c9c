"""Test how hafwd restores its nftables tables after another program flushes them.

The kernel and the worker are fakes. The worker refuses a file that has a typo or is missing.
"""

import asyncio
import os
import sys

import pytest
import structlog

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.features.network.forwarding import ForwardingSwitch
from hafw.features.ruleset import manager as keeping
from hafw.features.ruleset.manager import PolicyManager
from hafw.features.ruleset.reconciler import PolicyReconciler
from hafw.runtime.component import Author, OwnTablesChanged
from hafw.runtime.repair_log import RepairLog

WORKER = """
import json, pathlib, sys, time
kernel, arguments = pathlib.Path(sys.argv[1]), sys.argv[2:]
if "--verify" in arguments:
    sys.exit(print(json.dumps({"ok": True})))
file = pathlib.Path(arguments[arguments.index("--policy") + 1])
text = file.read_text() if file.exists() else "typo: no such file"
if "slow" in text:
    time.sleep(0.5)
    while kernel.with_name("hold").exists():
        time.sleep(0.01)
ok = "typo" not in text
if ok and "--check" not in arguments:
    kernel.write_text(text)
print(json.dumps({"ok": ok, "error": "" if ok else text, "hash": text}))
"""


class Gateway:
    def __init__(self, folder):
        self.kernel, self.file = folder / "kernel", folder / "policy.yaml"
        self.file.write_text("good")
        self.folder = folder
        self.stopped = False
        """leased was, at some time, for want of a policy."""
        self.start()

    def start(self):
        self.policy = PolicyManager(
            NodePaths("gw1"),
            configured=self.file,
            config_file=self.folder / "cluster.yaml",
            command=[sys.executable, "-c", WORKER, str(self.kernel)],
            cpus=frozenset(os.sched_getaffinity(0)),
            in_kernel=self.kernel.exists,
        )
        log = structlog.get_logger()
        self.repairs = RepairLog()
        forwarding = ForwardingSwitch(lambda _: [], self.repairs, log)
        self.care = PolicyReconciler(self.policy, forwarding, self.repairs, self.decide, log)

    def decide(self):
        self.stopped |= self.policy.decided and not self.policy.in_force

    def flush(self, *, told=True):
        self.kernel.unlink()
        if told:
            self.care.on_event(OwnTablesChanged(Author("nft", 1)))

    async def state(self, wanted):
        async with asyncio.timeout(20):
            while self.policy.facts().state != wanted or not self.policy.decided:
                await asyncio.sleep(0.01)

    def run(self, story, first="in force"):
        async def told():
            caring = asyncio.create_task(self.care.run())
            try:
                await self.state(first)
                await story()
            finally:
                caring.cancel()

        asyncio.run(told())


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    NodePaths("gw1").run.mkdir()
    gateway = Gateway(tmp_path)
    monkeypatch.setattr(keeping, "read_batch", lambda _: b"good")
    monkeypatch.setattr(keeping, "send_ruleset", gateway.kernel.write_bytes)
    return gateway


@pytest.mark.system
@pytest.mark.parametrize("told", [True, False])
@pytest.mark.parametrize("text", ["typo", None])
def test_what_was_in_force_comes_back_and_the_file_is_said_to_be_refused(gateway, text, told):
    async def story():
        gateway.file.unlink()
        if text:
            gateway.file.write_text(text)
        gateway.flush(told=told)
        await gateway.state("kept")
        assert "typo" in gateway.policy.facts().error
        # The corrected file is not loaded, because nobody has applied it.
        gateway.file.write_text("better")
        await gateway.state("in force")
        assert gateway.kernel.read_text() == "good"

    gateway.run(story)
    assert not gateway.stopped


def test_it_comes_back_after_a_refused_load_during_which_it_was_flushed(gateway):
    async def story():
        gateway.file.write_text("slow typo")
        applying = asyncio.create_task(gateway.policy.load(by_hand=True))
        await asyncio.sleep(0.2)
        gateway.flush()
        with pytest.raises(RefusedError, match="slow typo"):
            await applying
        await gateway.state("kept")
        assert gateway.kernel.read_text() == "good"

    gateway.run(story)
    assert not gateway.stopped


def test_it_comes_back_when_hafwd_starts_after_the_flush(gateway):
    async def nothing():
        pass

    gateway.run(nothing)
    gateway.kernel.unlink()
    gateway.file.write_text("typo")
    gateway.start()
    gateway.run(nothing, first="kept")
    assert gateway.kernel.read_text() == "good"
    assert not gateway.stopped


def test_a_load_by_hand_waits_for_the_one_that_is_going_on(gateway, monkeypatch):
    async def story():
        gateway.file.write_text("slow")
        other = gateway.folder / "other.yaml"
        other.write_text("other")
        first = asyncio.create_task(gateway.policy.load())
        await asyncio.sleep(0.1)
        assert (await gateway.policy.load(other, by_hand=True)).hash == "other"
        assert (await first).hash == "slow"
        monkeypatch.setattr(keeping, "LOAD_WAIT_S_MAX", 0.05)
        (gateway.folder / "hold").touch()
        first = asyncio.create_task(gateway.policy.load())
        await asyncio.sleep(0.1)
        with pytest.raises(RefusedError, match="another policy is being loaded"):
            await gateway.policy.load(other, by_hand=True)
        (gateway.folder / "hold").unlink()
        await first

    gateway.run(story)


def test_the_warning_after_a_flush_says_that_connections_may_have_passed(gateway):
    async def story():
        gateway.flush()
        await gateway.state("in force")

    gateway.run(story)
    assert any(
        "may have passed unfiltered" in alarm.text for alarm in gateway.repairs.conditions()
    )
