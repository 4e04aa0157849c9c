"""Test the order of a switch to another cluster.yaml, on a fake machine that checks each step."""

import asyncio
import json
from contextlib import suppress
from itertools import count, permutations
from types import SimpleNamespace
from typing import Any

import pytest
import structlog

from hafw.base.conditions import hafwd
from hafw.base.errors import ConfigError, RefusedError
from hafw.base.paths import NodePaths
from hafw.config.attraction import group_interfaces
from hafw.config.running import ConfigOffers, record_config
from hafw.features.network import devices
from hafw.revisions import switch
from hafw.revisions.switch import ConfigSwitch, SwitchServices
from hafw.runtime.clients.configure import Configured
from hafw.runtime.worker import WorkerResult
from hafw.status.rows import assess_node, build_tables
from tests.support.config_edits import DMZ, SECOND, edited
from tests.support.node_facts import healthy

LOG = structlog.wrap_logger(structlog.ReturnLogger())
PATHS = NodePaths("gw1")
ROUTE = {"groups.main.routes": [{"to": "10.9.0.0/16"}]}
CONFIGS = {
    "plain": edited(),
    "other vip": edited({"groups.main.vips.wan": ["198.51.100.250"]}),
    "segment": edited(DMZ, ROUTE),
    "group": edited({"groups.second": SECOND}, ROUTE),
}


def interfaces(config):
    return {at.name: set(at.vips) for at in group_interfaces(config, "gw1")}


class Machine:
    """The kernel and the daemons of gw1. hafwd is killed after `steps_left` changes to them."""

    def __init__(self, config, file):
        self.file, self.devices = file, interfaces(config)
        self.policy = self.leased = self.config = config
        self.daemons = dict.fromkeys(("syncd", "raftd", "roled"), config)
        self.pids = dict.fromkeys(("leased", *self.daemons), 1)
        self.steps: list[str] = []
        self.steps_left = -1
        self.answer, self.policy_loads, self.setup_errors = "running", True, 0
        for daemon in ("hafwd", *self.daemons):
            record_config(PATHS, daemon, config)

    def step(self, what):
        self.steps.append(what)
        known = interfaces(self.policy)
        assert self.devices.keys() <= known.keys(), "the policy does not know an interface"
        assert all(known[name] <= vips for name, vips in self.devices.items()), "a VIP is missing"
        assert {"hv1-lan", "hv1-wan"} <= self.devices.keys()
        gone = interfaces(self.leased).keys() - self.devices.keys()
        assert what != "devices" or self.leased == self.config or not gone, "one is missed"
        self.steps_left -= 1
        if self.steps_left == 0:
            self.loop.call_soon_threadsafe(self.task.cancel)

    async def run_worker(self, _command, *, cluster, **_):
        await asyncio.sleep(0)
        if self.setup_errors:
            self.setup_errors -= 1
            return WorkerResult(b"", "another program changes the same devices")
        self.devices = interfaces(cluster)
        self.step("devices")
        return WorkerResult(b"", "")

    def read_devices(self):
        return [
            SimpleNamespace(
                name=name, kind="macvlan", mac="00:00:5e:00:01:01", up=True,
                addresses=[SimpleNamespace(text=text) for text in ("fe80::1/64", *map(str, vips))],
            )
            for name, vips in self.devices.items()
        ]  # fmt: skip

    def check(self, config):
        return ([] if interfaces(config) == self.devices else ["differs"]), []

    def configure_leased(self, config):
        if self.answer == "running" and config != self.leased:
            self.leased = config
            self.step("leased")
        return Configured(self.answer, "lease changes")  # type: ignore[arg-type]

    def restart(self, daemon):
        record_config(PATHS, daemon, self.config)
        self.daemons[daemon] = self.config
        self.pids[daemon] += 1
        self.step(f"restart {daemon}")

    def take_offer(self, daemon):
        if config := ConfigOffers(PATHS, daemon).take():
            self.daemons[daemon] = config
            self.step(daemon)

    async def others(self, component, policy):
        """Do what the policy's reconciler and hafw-roled do beside the switch."""
        while True:
            if component.may_load.is_set():
                if self.policy_loads and self.policy != self.config:
                    self.policy, policy.loads = self.config, policy.loads + 1
                    self.step("policy")
                policy.decided = True
            self.take_offer("roled")
            await asyncio.sleep(0.001)

    def hafwd(self, config):
        self.config = config
        self.setup = devices.DeviceSetup(
            lambda: self.check(config), [], frozenset(), LOG, config, self.check
        )
        policy: Any = SimpleNamespace(
            decided=False, loading=False, loads=0, up_to_date=lambda: self.policy == config
        )
        services = SwitchServices(
            configure_leased=self.configure_leased,
            wake_syncd=lambda: self.take_offer("syncd"),
            end_flows=lambda index: self.steps.append(f"end flows {index}"),
            missing_features=lambda *_: [],
            read_devices=self.read_devices,
            replace_hafwd=lambda: self.steps.append("exec"),
        )
        children: Any = self
        made = ConfigSwitch(
            config, self.file, PATHS, self.setup, policy, children, services, lambda _: None, LOG
        )
        return made, policy

    def start(self, config, until=lambda component: component.taken):
        """Run a hafwd until it is killed or `until` holds, and return its component."""
        component, policy = self.hafwd(config)

        async def run():
            self.loop = asyncio.get_running_loop()
            async with asyncio.timeout(60), asyncio.TaskGroup() as group:
                self.task = asyncio.current_task()
                tasks = [
                    group.create_task(work)
                    for work in (
                        self.setup.check_and_repair(),
                        component.run(),
                        self.others(component, policy),
                    )
                ]
                while not until(component):
                    await asyncio.sleep(0.001)
                for task in tasks:
                    task.cancel()

        with suppress(asyncio.CancelledError):
            asyncio.run(run())
        return component

    def runs(self, config):
        daemons = {"syncd": self.daemons["syncd"], "leased": self.leased, "policy": self.policy}
        if config.followed_groups("gw1"):
            daemons["roled"] = self.daemons["roled"]
        return (
            self.devices == interfaces(config)
            and all(one == config for one in daemons.values())
            and self.daemons["raftd"].groups.keys() == config.groups.keys()
        )


@pytest.fixture
def machine_with(tmp_path, monkeypatch):
    monkeypatch.setattr(switch, "POLL_S", 0.001)
    monkeypatch.setattr(switch, "TICK_S", 0.004)
    monkeypatch.setattr("os.fsync", lambda _: None)
    numbers = count()

    def make(config):
        monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / str(next(numbers))))
        PATHS.run.mkdir(parents=True)
        machine = Machine(config, tmp_path / "cluster.yaml")
        monkeypatch.setattr(devices, "run_worker", machine.run_worker)
        monkeypatch.setattr(switch, "running_pid", lambda _, name: machine.pids.get(name))
        return machine

    return make


@pytest.mark.parametrize(
    ("old", "new", "steps"),
    [
        ("plain", "plain", ""),
        ("plain", "other vip", "devices, policy, syncd, leased, devices"),
        ("plain", "segment", "policy, devices, syncd, leased, roled"),
        ("segment", "plain", "leased, devices, policy, syncd"),
        ("plain", "group", "policy, devices, restart syncd, leased, roled, restart raftd"),
        ("group", "plain", "leased, devices, policy, restart syncd, restart raftd, end flows 2"),
    ],
)
def test_only_the_necessary_steps_are_taken(machine_with, old, new, steps):
    machine = machine_with(CONFIGS[old])
    assert machine.start(CONFIGS[new]).taken
    assert ", ".join(machine.steps) == steps
    assert machine.setup.repairs == 0
    assert machine.start(CONFIGS[new]).taken
    assert ", ".join(machine.steps) == steps


@pytest.mark.system
@pytest.mark.parametrize(("old", "new"), list(permutations(CONFIGS, 2)))
@pytest.mark.parametrize("goes_back", [False, True])
def test_the_next_hafwd_completes_or_undoes_a_switch_after_a_kill_at_any_step(
    machine_with, old, new, goes_back
):
    last = CONFIGS[old if goes_back else new]
    for steps in count(1):
        machine = machine_with(CONFIGS[old])
        machine.steps_left = steps
        machine.start(CONFIGS[new])
        was_killed, machine.steps_left = machine.steps_left <= 0, -1
        assert machine.start(last).taken
        assert machine.runs(last), machine.steps
        if not was_killed:
            break


def test_a_policy_that_does_not_load_keeps_new_interfaces_away(machine_with, monkeypatch):
    monkeypatch.setattr(switch, "OVERDUE_S", 0.0)
    machine = machine_with(CONFIGS["plain"])
    machine.policy_loads, polls = False, count()
    component = machine.start(
        CONFIGS["segment"], lambda at: at.waiting_for == "the policy" and next(polls) > 20
    )
    assert machine.steps == []
    assert [at.code for at in component.conditions()] == [hafwd.CLUSTER_FILE_NOT_TAKEN.code]


def test_one_failed_set_up_does_not_stop_the_daemons(machine_with):
    machine = machine_with(CONFIGS["plain"])
    machine.setup_errors, prepared = 1, []
    machine.start(
        CONFIGS["other vip"], lambda at: prepared.append(machine.setup.prepared) or at.taken
    )
    assert all(prepared)
    assert machine.runs(CONFIGS["other vip"])


@pytest.mark.parametrize("edit", [{"lease.lease_ms": 200}, {"sync.port": 9000}, ROUTE])
def test_a_file_that_needs_a_restart_is_reported_and_reaches_no_daemon(machine_with, edit):
    machine = machine_with(CONFIGS["plain"])
    if edit is ROUTE:
        (PATHS.run / "syncd.config").unlink()  # An earlier release has started it.
    component = machine.start(edited(edit), lambda at: at.conditions() and machine.steps)
    assert machine.steps == ["policy"]
    assert component.settled.is_set()
    assert not component.taken


def test_hafwd_goes_on_beside_a_leased_that_refuses(machine_with):
    machine = machine_with(CONFIGS["plain"])
    machine.answer = "refused"
    component = machine.start(edited(ROUTE), lambda at: at.conditions() and at.settled.is_set())
    assert not component.taken


def test_no_interface_goes_until_leased_has_answered(machine_with):
    machine = machine_with(CONFIGS["segment"])
    machine.answer, polls = "failed", count()
    machine.start(
        CONFIGS["plain"], lambda at: at.waiting_for == "hafw-leased" and next(polls) > 50
    )
    assert machine.steps == []


def test_hafwd_replaces_itself_only_for_a_valid_file_with_live_changes(machine_with):
    machine = machine_with(CONFIGS["plain"])
    component, _ = machine.hafwd(CONFIGS["plain"])

    def request(config):
        machine.file.write_text(json.dumps(config.model_dump(mode="json")))
        component.request()

    with pytest.raises(ConfigError):
        component.request()
    with pytest.raises(RefusedError):
        request(edited(DMZ, {"lease.lease_ms": 200}))
    request(CONFIGS["plain"])
    assert machine.steps == []
    (PATHS.run / "hafwd.config").unlink()
    request(CONFIGS["segment"])
    assert machine.steps == ["exec"]
    assert machine.start(CONFIGS["segment"]).taken
    assert machine.runs(CONFIGS["segment"])


def test_only_the_faults_that_a_new_file_brings_are_problems(machine_with):
    machine = machine_with(CONFIGS["plain"])  # It has none of the system's interfaces.
    component = machine.start(CONFIGS["plain"])

    def problems(*edits):
        return asyncio.run(component.problems(edited(*edits)))

    assert problems(ROUTE) == problems(DMZ, {"groups.main.optional_segments": ["dmz"]}) == []
    assert ["dmz0" in text for text in problems(DMZ)] == [True]
    assert len(problems({"groups.main.on_role": [{"run": "true", "user": "no-such-user"}]})) == 1
    assert len(problems({"cpus.lease": 100_000})) == 1
    assert problems({"lease.lease_ms": 200}) == []


@pytest.mark.parametrize("edit", [{"groups.second": SECOND}, {"groups.main.index": 5}, DMZ])
def test_the_status_takes_daemons_that_run_another_file(edit):
    config = edited(edit)
    for facts in healthy().values():
        assess_node(config, facts)
        assert [row["group"] for row in build_tables(config, facts)["groups"]] == [*config.groups]
