"""Test an upgrade: real managers and machines, whose commands act on a fake cluster."""

import asyncio
import hashlib
import os
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import structlog
from click.testing import CliRunner
from msgspec.structs import replace

from cluster.raft.state import SetMemberState
from hafw.base.conditions import hafwd, providers, units
from hafw.base.errors import HafwError, PeerError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessResult
from hafw.cli.main import cli
from hafw.node.restart import consent, installer, machine, manager, outdated, roll_file
from hafw.node.restart.installer import JOB_FILE, ORDER_FILE
from hafw.node.restart.machine import Machine
from hafw.node.restart.manager import ORDER_TOPIC, RestartManager, SignedOrder
from hafw.node.restart.roll_file import FILE_NAME, read_roll_file
from hafw.node.restart.state import node_state
from hafw.node.restart.trial import TOLERATED_S
from hafw.node.restart.upgrade import CHUNK_BYTES, Job, Reboot, RunJob, StoreChunk, file_name
from hafw.runtime.clients.api import Package, UpgradeNodes, Work
from tests.support import status_faults
from tests.support.node_facts import CONFIG, agreed
from tests.support.paths import ROOT
from tests.unit.hafw.node.test_restart import ALL, Cluster
from tests.unit.hafw.status.test_online import DNS_FAILED, SILENT, line, office, status_on

NODE: ContextVar[str] = ContextVar("node")
"""The node whose code is running."""
REBOOT = Work(reboot=True)
SYSTEM = Work(system=True)


class Manager(RestartManager):
    async def reconcile(self):
        NODE.set(self._paths.node)
        return await super().reconcile()


class Machines(Cluster):
    """A cluster whose nodes have a real `Machine` each, with a fake systemd and apt."""

    def __init__(self, old=()):
        self.old = old
        self.boots = dict.fromkeys(ALL, 0)
        self.events: list[str] = []
        self.failing: set[str] = set()
        self.wants_reboot: set[str] = set()
        self.absence_ticks = 2
        self.installed_version = "1"
        """The version of hafw that a job installs. Every hafwd runs version 1."""
        self.results: dict[str, dict[str, Any]] = {}
        """Further fields of a job's result, by its event."""
        self.machines: dict[str, Machine] = {}
        super().__init__()

    def start_hafwd(self, name):
        async def describe():
            return self.state(name)

        def serve(topic, handler):
            self.handlers[f"{name} {topic}"] = handler

        paths = NodePaths(name)
        self.machines[name] = Machine(paths, Path("cluster.yaml"), is_witness=name == "wit")
        self.managers[name] = Manager(
            CONFIG, paths, cast(Any, SimpleNamespace(serve=serve, ask_about=self.ask)),
            cast(Any, self), describe, lambda environment: self.restart(name, environment),
            self.environments[name], lambda _event: None, structlog.get_logger(),
            None if name in self.old else self.machines[name],
        )  # fmt: skip

    async def ask(self, name, topic, request, _timeout_s):
        token = NODE.set(name)
        try:
            with suppress(HafwError):
                if name not in self.down:
                    return await self.handlers[f"{name} {topic}"](request)
            return None
        finally:
            NODE.reset(token)

    async def run(self, *argv):
        name = NODE.get()
        if argv[0] == "systemd-run":
            self.run_job(name)
        if argv[-1] == "reboot":
            self.restart(name, {})
            self.boot(name)
            self.events.append(f"reboot {name}")
        return ProcessResult(0, b"amd64" if argv[0] == "dpkg" else b"inactive")

    def boot(self, name):
        self.boots[name] += 1
        self.down[name] = self.absence_ticks
        (NodePaths(name).run / FILE_NAME).unlink(missing_ok=True)

    def run_job(self, name):
        directory = NodePaths(name).upgrade
        order = msgspec.json.decode((directory / ORDER_FILE).read_bytes(), type=RunJob)
        for digest in order.packages:
            content = (directory / file_name(order.roll, digest)).read_bytes()
            assert hashlib.sha256(content).hexdigest() == digest
        if order.action == "install":
            assert name != self.holder
            assert name == "wit" or self.states()[name] == "draining"
        self.events.append(f"{order.action} {name}")
        error = "apt-get has failed" if self.events[-1] in self.failing else ""
        job = Job(order.roll, order.action, not error, error=error)
        job = replace(job, **self.results.get(self.events[-1], {}))
        if order.action == "install":
            job = replace(job, version=self.installed_version)
        (directory / JOB_FILE).write_bytes(msgspec.json.encode(job))

    def agree(self):
        NodePaths("wit").upgrade_consent.write_text(consent.public_key(NodePaths("gw1")))

    def plan(self, work, leader="gw1", nodes=(), confirmed=None):
        NODE.set(leader)
        request = UpgradeNodes(work, nodes, 30, confirmed or (), dry_run=confirmed is None)
        return asyncio.run(self.managers[leader].start_upgrade(request))

    def begin(self, work, leader="gw1", nodes=()):
        self.plan(work, leader, nodes, tuple(self.plan(work, leader, nodes)[0]))

    def upgrade(self, work, leader="gw1", nodes=()):
        self.begin(work, leader, nodes)
        return self.finish(leader)

    def tick_until(self, event):
        for _ in range(100):
            if event in self.events:
                return
            asyncio.run(self.tick())
        raise AssertionError(self.events)

    def begin_trial(self, work=SYSTEM, leader="gw1"):
        """Begin an upgrade, and return when gw2 has carried the traffic for five seconds."""
        self.faults_after_restart.setdefault("gw2", {})["processes"] = {"leased": 7}
        self.begin(work, leader)
        for _ in range(100):
            asyncio.run(self.tick())
            trial = self.managers[leader].roll.trial
            if trial and trial.begun_at and self.now == trial.begun_at + 5:
                assert self.holder == "gw2"
                return
        raise AssertionError(self.events)

    def assert_gone_back(self):
        assert "install gw1" not in self.events
        assert self.holder == "gw1"
        assert self.states() == {"gw1": "online", "gw2": "draining", "wit": "online"}

    def conditions(self):
        """Return the code and the fields of the condition of each node that has one."""
        found = {}
        for name in ALL:
            for condition in self.managers[name].conditions():
                found[name] = (condition.code, condition.fields)
        return found

    def order_witness(self, order, signature=b""):
        request = msgspec.msgpack.encode(SignedOrder(msgspec.msgpack.encode(order), signature))
        return asyncio.run(self.ask("wit", ORDER_TOPIC, request, 1))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    for name in ALL:
        paths = NodePaths(name)
        paths.etc.mkdir(parents=True)
        for key in (paths.lease_key, paths.raft_key, *([] if name == "wit" else [paths.sync_key])):
            key.write_bytes(hashlib.sha256(key.name.encode()).digest())
            key.chmod(0o600)
    (tmp_path / "cgroup").write_text("0::/system.slice/hafwd.service\n")
    made = Machines()
    monkeypatch.setattr("os.fsync", lambda _fd: None)
    monkeypatch.setattr(machine, "_run", made.run)
    monkeypatch.setattr(machine, "CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(machine, "running_version", lambda: "1")
    monkeypatch.setattr(machine, "needs_reboot", lambda: NODE.get() in made.wants_reboot)
    for module in (machine, manager):
        monkeypatch.setattr(module, "boot_identity", lambda: str(made.boots[NODE.get()]))
    monkeypatch.setattr(manager, "boot_seconds", lambda: made.now)
    monkeypatch.setattr(manager, "SETTLE_S", 0.0)
    return made


@pytest.fixture
def package(tmp_path):
    content = os.urandom(2 * CHUNK_BYTES + 1)
    file = tmp_path / "my sample.deb"
    file.write_bytes(content)
    digest = hashlib.sha256(content).hexdigest()
    return Package(str(file), "sample", "2", "amd64", len(content), digest)


@pytest.mark.parametrize("leader", ["gw1", "gw2"])
def test_all_nodes_check_first_and_the_leader_goes_on_after_its_reboot(cluster, package, leader):
    cluster.agree()
    roll = cluster.upgrade(Work((package,), reboot=True), leader)
    assert (roll.error, roll.upgrade.rebooted) == ("", ("gw2", "gw1", "wit"))
    assert cluster.events == [
        "prepare gw2", "prepare gw1", "prepare wit", "install gw2", "reboot gw2",
        "install gw1", "reboot gw1", "install wit", "reboot wit",
    ]  # fmt: skip
    assert set(cluster.states().values()) == {"online"}


def test_only_a_node_that_needs_it_reboots(cluster):
    cluster.wants_reboot = {"gw1"}
    roll = cluster.upgrade(SYSTEM)
    assert (roll.error, cluster.restarts, roll.upgrade.rebooted) == ("", ["gw2", "gw1"], ("gw1",))


def test_a_leader_that_was_away_for_too_long_takes_no_further_node(cluster):
    cluster.absence_ticks = 40
    roll = cluster.upgrade(REBOOT, "gw2")
    assert "away for too long" in roll.error
    assert cluster.restarts == ["gw2"]


def test_a_leader_that_reboots_by_accident_goes_on(cluster):
    cluster.begin(SYSTEM, "gw2")
    asyncio.run(cluster.tick())
    cluster.boot("gw2")
    assert cluster.finish("gw2").done == ("gw2", "gw1")


def test_a_failed_check_on_the_last_node_changes_no_node(cluster):
    cluster.agree()
    cluster.failing = {"prepare wit"}
    assert "the check on wit has failed" in cluster.upgrade(SYSTEM).error
    assert cluster.events == ["prepare gw2", "prepare gw1", "prepare wit"]
    assert set(cluster.states().values()) == {"online"}


def test_a_failed_installation_says_how_to_go_on_and_back(cluster, package):
    cluster.failing = {"install gw1"}
    roll = cluster.upgrade(Work((package,)))
    assert f"hafwctl cluster upgrade '{package.path}' --wait 30 --only gw1\n" in roll.error
    assert roll.error.endswith("OLD-sample.deb --allow-downgrades --only gw2 --only gw1")
    assert (cluster.restarts, cluster.states()["gw1"]) == (["gw2"], "draining")
    cluster.failing = set()
    assert cluster.upgrade(Work((package,)), nodes=("gw1",)).error == ""
    assert set(cluster.states().values()) == {"online"}


@pytest.mark.parametrize("leader", ["gw1", "gw2"])
def test_a_node_that_was_revived_with_the_old_version_stops_the_upgrade(cluster, package, leader):
    cluster.installed_version = "2"
    roll = cluster.upgrade(Work((package,)), leader)
    assert "gw2 runs hafw 1, but the upgrade has installed 2" in roll.error
    assert "install gw1" not in cluster.events


def test_the_way_back_does_not_need_a_hafwd_that_the_package_has_broken(cluster, package):
    cluster.begin(Work((package,)))
    cluster.tick_until("install gw2")
    cluster.down["gw2"] = 1000
    assert cluster.finish().error.endswith("dpkg --install ./OLD-sample.deb")


def run_command(node, *words):
    """Run `cluster upgrade` on a node, and return its error, or ""."""
    result = CliRunner().invoke(cli, ["cluster", "upgrade", *words, "--node", node])
    return str(result.exception or "")


@pytest.mark.parametrize("leader", ["gw1", "gw2"])
def test_the_first_gateway_carries_the_traffic_for_a_minute(cluster, leader):
    cluster.begin_trial(leader=leader)
    begun_at = cluster.now - 5
    cluster.tick_until("install gw1")
    assert 60 <= cluster.now - begun_at <= 63
    assert cluster.finish(leader).error == ""


@pytest.mark.parametrize("leader", ["gw1", "gw2"])
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"processes": {"leased": 8}}, "its leased has exited"),
        ({"processes": {}}, "its leased has exited"),
        ({"outages": {"dns": "no name service"}}, "no name service"),
    ],
)
def test_a_failed_trial_moves_the_traffic_back_and_stops(cluster, package, leader, fault, reason):
    cluster.begin_trial(Work((package,)), leader)
    cluster.faults["gw2"] = cluster.faults["gw2"] | fault
    error = cluster.finish(leader).error
    assert f"gw2 has failed its trial: {reason}\nThe traffic has gone back" in error
    assert "--only gw2 --only gw1\n" in error
    assert error.endswith("OLD-sample.deb --allow-downgrades --only gw2")
    cluster.assert_gone_back()


def test_a_trial_fails_if_the_old_gateway_has_to_take_over(cluster):
    cluster.begin_trial()
    cluster.holder = "gw1"
    asyncio.run(cluster.managers["gw1"].reconcile())
    assert "gw1 had to take the traffic back" in cluster.finish().error
    cluster.assert_gone_back()


def test_the_traffic_does_not_go_back_into_an_outage(cluster):
    cluster.begin_trial()
    cluster.faults["gw2"] = {"keeps_traffic": "gw1 has no carrier"}
    assert "has not gone back: gw1 has no carrier" in cluster.finish().error
    assert (cluster.holder, set(cluster.states().values())) == ("gw2", {"online"})


def test_an_outage_from_before_is_not_blamed_on_the_release(cluster):
    outage = {"outages": {"line": "the provider is silent"}}
    cluster.faults["gw1"] = outage
    cluster.begin_trial()
    cluster.faults = {"gw2": cluster.faults["gw2"] | outage}
    assert cluster.finish().error == ""


def test_a_backup_knows_the_holders_outage_by_a_key_that_does_not_depend_on_the_cause():
    def outages(node, *conditions):
        faulty = status_faults.Cluster().alarm("gw1", "hafwd", *conditions)
        return set(node_state(office(), node, status_on(node, faulty, office())).outages)

    before = outages("gw2", line("no lease"), SILENT)
    assert not outages("gw1", line())
    assert set() < outages("gw1", providers.PROVIDER_REFUSES_LOGIN(provider="isp")) <= before
    assert outages("gw1", line(), DNS_FAILED) - before
    assert outages("gw1", line(), units.NAME_SERVERS_SILENT(service="dns", groups=["main"]))
    assert outages("gw1", line(), hafwd.WEBD_CRASHED(reason="exit code 1")) - before


@pytest.mark.parametrize(("times", "passes"), [(1, True), (2, False)])
def test_short_problems_are_tolerated_until_they_add_up(cluster, times, passes):
    cluster.begin_trial()
    for _ in range(times):
        for outages in ({"line": "dialling"}, {}):
            cluster.faults["gw2"]["outages"] = outages
            for _ in range(int(TOLERATED_S) - 5):
                asyncio.run(cluster.tick())
    assert (cluster.finish().error == "") is passes


def test_a_stop_or_a_reboot_of_the_leader_ends_the_trial_like_a_failure(cluster):
    cluster.begin_trial()
    assert run_command("gw1", "--stop") == ""
    assert "an operator has asked" in cluster.finish().error
    cluster.assert_gone_back()
    cluster.begin_trial()
    cluster.boot("gw1")
    assert "was away during the trial" in cluster.finish().error
    cluster.assert_gone_back()


def test_an_upgrade_that_the_previous_release_has_begun_gets_its_trial(cluster):
    stored = (ROOT / "tests/stored/b2c44758/lib/upgrade/restart.json").read_text()
    stored = stored.replace('"boot"', '"0"').replace('"1"', f'"{"a" * 32}"')
    NodePaths("gw1").upgrade.mkdir(parents=True)
    (NodePaths("gw1").upgrade / FILE_NAME).write_text(stored)
    cluster.start_hafwd("gw1")
    cluster.tick_until("install gw1")
    assert cluster.now > 60


def test_a_node_with_nothing_new_is_not_restarted_but_still_tried(cluster):
    cluster.results = {"prepare gw2": {"is_current": True}}
    roll = cluster.upgrade(SYSTEM, nodes=("gw1", "gw2"))
    assert (cluster.restarts, roll.done, roll.upgrade.is_proven) == (["gw1"], ("gw1",), True)
    cluster.results["prepare gw1"] = {"is_current": True}
    assert cluster.upgrade(SYSTEM, nodes=("gw1", "gw2")).done == ()
    assert run_command("gw1") == ""
    cluster.wants_reboot = {"gw2"}
    assert cluster.upgrade(SYSTEM).done == ("gw2",)


def test_a_gateway_that_was_left_drained_is_restarted_although_nothing_is_new(cluster):
    cluster.failing = {"install gw2"}
    cluster.upgrade(SYSTEM)
    cluster.failing = set()
    cluster.results = {"prepare gw2": {"is_current": True}}
    assert cluster.upgrade(SYSTEM, nodes=("gw2",)).done == ("gw2",)


def test_what_apt_has_kept_back_is_an_error_and_old_libraries_are_named(cluster):
    cluster.results = {
        "prepare gw1": {"kept_back": ("linux-image-amd64",)},
        "install gw1": {"outdated": ("ssh.service",)},
        "install gw2": {"outdated": ("cron.service",)},
    }
    cluster.wants_reboot = {"gw2"}
    roll = cluster.upgrade(SYSTEM, nodes=("gw1", "gw2"))
    assert roll.upgrade.outdated == {"gw1": ("ssh.service",)}
    assert "kept back linux-image-amd64 on gw1" in run_command("gw1")


def test_only_replaced_code_makes_a_program_outdated(tmp_path, monkeypatch):
    processes = {
        "1": ("r-xp", "/usr/lib/libssl.so.3 (deleted)", "/system.slice/ssh.service"),
        "2": ("r-xp", "/usr/bin/bash (deleted)", "/user.slice/user@0.service/app.scope"),
        "3": ("r--p", "/usr/lib/locale/locale-archive (deleted)", "/system.slice/a.service"),
        "4": ("r-xp", "/memfd:jit (deleted)", "/system.slice/b.service"),
        "5": ("r-xp", "/usr/lib/libssl.so.3", "/system.slice/c.service"),
    }
    for pid, (mode, file, cgroup) in processes.items():
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "maps").write_text(f"10-20 {mode} 00000000 08:01 12     {file}\n")
        (tmp_path / pid / "cgroup").write_text(f"0::{cgroup}\n")
        (tmp_path / pid / "comm").write_text("bash\n")
    monkeypatch.setattr(outdated, "PROCESSES", tmp_path)
    assert outdated.outdated_programs() == {"ssh.service", "bash"}


@pytest.fixture
def full_disks(monkeypatch):
    """The nodes on whose disk no roll can be stored."""
    names = set()
    write = roll_file.write_atomically

    def write_unless_full(path, content, *, mode):
        if any(path.parent == NodePaths(name).upgrade for name in names):
            raise StateError(f"cannot write {path}: No space left on device")
        write(path, content, mode=mode)

    monkeypatch.setattr(roll_file, "write_atomically", write_unless_full)
    return names


def test_a_full_disk_stops_the_upgrade_for_good_but_not_the_way_back(cluster, full_disks):
    cluster.begin(SYSTEM)
    cluster.tick_until("install gw2")
    full_disks.add("gw1")
    assert "No space left" in cluster.finish().error
    assert "To go back" in run_command("gw1")
    cluster.start_hafwd("gw1")
    assert cluster.managers["gw1"].roll.state == "failed"
    assert cluster.upgrade(SYSTEM, nodes=("gw2",)).error == ""
    cluster.boot("gw1")
    assert read_roll_file(NodePaths("gw1")) is None


@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_traffic_goes_back_although_the_leaders_disk_is_full(cluster, full_disks, is_stopped):
    cluster.begin_trial()
    full_disks.add("gw1")
    if is_stopped:
        assert run_command("gw1", "--stop") == ""
        cluster.start_hafwd("gw1")
    assert ("an operator has asked" if is_stopped else "No space") in cluster.finish().error
    cluster.assert_gone_back()


def test_an_operator_stops_the_upgrade_although_its_hafwd_does_not_run(cluster):
    cluster.begin(REBOOT, "gw2")
    cluster.tick_until("reboot gw2")
    assert "is gw2: run this command there" in run_command("gw1", "--stop")
    assert run_command("gw2", "--stop") == ""
    assert "an operator has asked" in cluster.finish("gw2").error
    assert cluster.restarts == ["gw2"]
    assert "go on with: hafwctl cluster upgrade --reboot" in run_command("gw2")
    cluster.starting.clear()
    assert cluster.upgrade(REBOOT, "gw2").error == ""


def test_a_gateway_does_not_show_its_own_upgrade_in_place_of_a_newer_one(cluster):
    cluster.agree()
    cluster.upgrade(SYSTEM, "gw1")
    assert run_command("gw1") == ""
    cluster.upgrade(SYSTEM, "gw2")
    assert "is gw2: run this command there" in run_command("gw1")


def test_all_nodes_know_of_an_upgrade_until_it_ends(cluster):
    cluster.begin(SYSTEM)
    cluster.tick_until("install gw2")
    running = ("upgrade_running", {"leader": "gw1", "peer": "gw2"})
    assert cluster.conditions() == dict.fromkeys(ALL, running)
    cluster.finish()
    assert cluster.conditions() == {}


def test_a_gateway_that_a_failed_upgrade_leaves_drained_warns_at_once(cluster):
    cluster.failing = {"install gw2"}
    cluster.upgrade(SYSTEM)
    cluster.plan(SYSTEM)
    asyncio.run(cluster.tick())
    assert cluster.conditions() == {"gw2": ("upgrade_stopped", {"leader": "gw1"})}
    cluster.raft = agreed(cluster.raft, SetMemberState("gw2", "online"))
    asyncio.run(cluster.tick())
    assert cluster.conditions() == {}


def test_a_machine_with_a_half_installed_package_is_not_rebooted(cluster, monkeypatch):
    def check(listing):
        monkeypatch.setattr(installer, "run_process", lambda _spec: ProcessResult(0, listing))
        order = RunJob("a" * 32, "prepare")
        return installer.Installer(NodePaths("gw1"), Path("cluster.yaml"), order).run().error

    assert check(b"installed bash\nconfig-files old\n") == ""
    assert "installing linux-image-7," in check(b"installed bash\nhalf-configured linux-image-7\n")


def test_a_package_that_vanishes_stops_the_upgrade(cluster, package):
    cluster.begin(Work((package,)))
    Path(package.path).unlink()
    assert "cannot read" in cluster.finish().error
    assert cluster.events == []


def test_a_gateway_that_does_not_come_back_stops_the_upgrade(cluster):
    cluster.absence_ticks = 1000
    assert "gw2 has not come back" in cluster.upgrade(REBOOT).error
    assert (cluster.restarts, cluster.holder) == (["gw2"], "gw1")


def test_no_node_is_taken_while_its_loss_would_not_be_survived(cluster):
    cluster.faults["wit"] = {"losses": {"gw2": "only the witness says so"}}
    cluster.faults_after_restart["gw2"] = {"losses": {"gw1": "a port is dead"}}
    assert "a port is dead" in cluster.upgrade(REBOOT).error
    assert (cluster.restarts, cluster.states()["gw1"]) == (["gw2"], "online")
    with pytest.raises(RefusedError, match="a port is dead"):
        cluster.plan(REBOOT, nodes=("gw1",))


def test_a_witness_without_consent_is_named_and_not_touched(cluster):
    roll = cluster.upgrade(SYSTEM)
    assert roll.done == ("gw2", "gw1")
    assert (
        f"allow-upgrades {consent.public_key(NodePaths('gw2'))}" in roll.upgrade.remaining["wit"]
    )
    assert cluster.order_witness(Reboot("0"))
    assert "wit" not in cluster.restarts
    assert not NodePaths("wit").upgrade.exists()


def test_an_upgrade_succeeds_only_if_no_requested_node_remains(cluster):
    cluster.upgrade(SYSTEM)
    assert "not upgraded: wit" in run_command("gw1")
    cluster.upgrade(SYSTEM, nodes=("gw1", "gw2"))
    assert run_command("gw1") == ""


def test_a_witness_takes_only_a_current_order_of_a_gateway(cluster):
    def signed(order):
        challenge = cluster.machines["wit"]._challenge
        encoded = msgspec.msgpack.encode(order)
        return order, consent.sign(NodePaths("gw1"), "wit", challenge, encoded)

    cluster.agree()
    earlier = signed(Reboot("0"))
    cluster.order_witness(Reboot("0"))
    cluster.order_witness(Reboot("0"), signed(Reboot("1"))[1])
    cluster.order_witness(*signed(RunJob("a" * 32, "prepare")))
    cluster.order_witness(*earlier)
    assert cluster.events == ["prepare wit"]
    cluster.order_witness(*signed(Reboot("0")))
    assert cluster.events == ["prepare wit", "reboot wit"]


def test_a_witness_cannot_begin_an_upgrade(cluster):
    with pytest.raises(RefusedError, match="is a witness"):
        cluster.plan(REBOOT, "wit")


def test_a_chunk_cannot_name_another_file(cluster):
    order = msgspec.msgpack.encode(StoreChunk("a" * 32, "../x", 0, b"x"))
    with pytest.raises(PeerError):
        asyncio.run(cluster.handlers["gw2 upgrade"](msgspec.msgpack.encode(SignedOrder(order))))


def test_a_gateway_that_cannot_take_part_is_left_out_only_on_request(cluster, package):
    cluster.old = ("gw2",)
    cluster.start_hafwd("gw2")
    cluster.agree()
    work = Work((package,), reboot=True)
    with pytest.raises(RefusedError, match="add --only wit --only gw1") as refusal:
        cluster.plan(work)
    assert "install sample there, then run hafwctl node drain gw2" in str(refusal.value)
    roll = cluster.upgrade(work, nodes=("wit", "gw1"))
    assert (roll.error, cluster.restarts) == ("", ["wit", "gw1"])


def test_a_node_is_left_out_unless_a_package_fits_and_it_owns_its_machine(cluster, package):
    with pytest.raises(RefusedError, match="fits its architecture"):
        cluster.plan(Work((replace(package, architecture="arm64"),)))
    machine.CGROUPS.write_text("0::/user.slice/lab.scope\n")
    with pytest.raises(RefusedError, match="does not run as root in systemd"):
        cluster.plan(REBOOT)


def test_only_the_confirmed_plan_begins_and_excludes_another(cluster):
    with pytest.raises(RefusedError, match="plan has changed"):
        cluster.plan(REBOOT, confirmed=("gw1",))
    cluster.begin(REBOOT)
    assert [note.code for note in cluster.managers["gw1"].conditions()] == ["upgrade_running"]
    for leader in ("gw1", "gw2"):
        with pytest.raises(RefusedError, match="upgrade"):
            cluster.start(leader)


def test_a_kernel_from_after_the_boot_needs_a_reboot(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "KERNELS", tmp_path)
    monkeypatch.setattr(machine, "REBOOT_REQUIRED", tmp_path / "reboot-required")
    assert not machine.needs_reboot()
    (tmp_path / "vmlinuz-7").touch()
    assert machine.needs_reboot()
    monkeypatch.setattr(machine, "boot_seconds", lambda: -5.0)
    assert not machine.needs_reboot()
    machine.REBOOT_REQUIRED.touch()
    assert machine.needs_reboot()


def test_the_owner_gives_and_withdraws_the_consent(cluster):
    def allow(node, word):
        return (
            CliRunner().invoke(cli, ["cluster", "allow-upgrades", word, "--node", node]).exit_code
        )

    key = consent.public_key(NodePaths("gw1"))
    assert (allow("gw1", key), allow("wit", key[1:])) == (1, 1)
    assert (allow("wit", key), "wit" in cluster.plan(SYSTEM)[0]) == (0, True)
    assert (allow("wit", "--revoke"), "wit" in cluster.plan(SYSTEM)[0]) == (0, False)
