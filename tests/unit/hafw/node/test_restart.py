"""Test the rolling restart: real managers on fake nodes, and the state that a status yields."""

import asyncio
import random
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import structlog
from msgspec.structs import replace

from cluster.raft.state import SetMemberState, encode
from cluster.raft.state_machine import apply
from hafw.base.conditions import raftd, status, syncd
from hafw.base.errors import HafwError, PeerError, RefusedError
from hafw.base.paths import NodePaths
from hafw.config.load import parse_cluster
from hafw.ledger.cluster_text import ClusterRecord
from hafw.ledger.files import CLUSTER, PolicyStore, encode_with_checksum
from hafw.node.restart import manager
from hafw.node.restart.manager import RestartManager, RestartRequest
from hafw.node.restart.roll import DRAINED_WHY, NodeState
from hafw.node.restart.roll_file import FILE_NAME
from hafw.node.restart.state import StateReader
from hafw.status.facts import HostFacts, PeerReportFacts
from hafw.status.report import GroupReport, NodeReport
from tests.support.node_facts import CONFIG, FOUNDED, IDS, ROOT, acting, agreed, facts, raft

ALL = ("gw1", "gw2", "wit")
DOWN_TICKS, STARTING_TICKS = 2, 3


class Cluster:
    """Three nodes with a real `RestartManager` each, which asserts that every restart is safe."""

    def __init__(self):
        self.now, self.raft, self.holder = 0.0, FOUNDED, "gw1"
        self.restarts: list[str] = []
        self.down: dict[str, int] = {}
        self.starting: dict[str, int] = {}
        self.faults: dict[str, dict[str, Any]] = {}
        """Fields of a node's state, from now on."""
        self.faults_after_restart: dict[str, dict[str, Any]] = {}
        self.environments: dict[str, Any] = {name: {} for name in ALL}
        self.announced: dict[str, str] = {}
        """The node whose restart was last announced to each node."""
        self.handlers: dict[str, Any] = {}
        self.managers: dict[str, RestartManager] = {}
        for name in ALL:
            NodePaths(name).run.mkdir(parents=True)
            self.start_hafwd(name)

    def start_hafwd(self, name):
        async def describe():
            return self.state(name)

        def serve(_topic, handler):
            self.handlers[name] = handler

        def publish(event):
            self.announced[name] = event.node

        self.managers[name] = RestartManager(
            CONFIG, NodePaths(name), cast(Any, SimpleNamespace(serve=serve, ask_about=self.ask)),
            cast(Any, self), describe, lambda environment: self.restart(name, environment),
            self.environments[name], publish, structlog.get_logger(),
        )  # fmt: skip

    def state(self, name):
        others_vote = not (self.down.keys() | self.starting.keys()) - {name}
        state = NodeState(
            groups=int(name == self.holder),
            needed="" if others_vote or name in self.starting else "no majority",
            not_drained="it holds main" if name == self.holder else "",
            not_ready="it does not vote" if name in self.starting else "",
        )
        return replace(state, **self.faults.get(name, {}))

    def restart(self, name, environment):
        assert name != self.holder
        assert not (self.down.keys() | self.starting.keys()) - {name}
        assert name == "wit" or self.states()[name] != "online"
        self.restarts.append(name)
        self.environments[name], self.down[name] = environment, DOWN_TICKS
        self.faults[name] = self.faults_after_restart.get(name, {})

    def states(self):
        return {member.name: member.state for member in self.raft.members}

    async def ask(self, name, _topic, request, _timeout_s):
        with suppress(HafwError):
            return None if name in self.down else await self.handlers[name](request)
        return None

    async def status_async(self):
        return replace(raft("gw1"), state=encode(self.raft))

    async def propose_async(self, command):
        self.raft = apply(self.raft, command)[0]

    async def tick(self):
        self.now += 1
        self.starting = {name: left - 1 for name, left in self.starting.items() if left}
        for name in [name for name, left in self.down.items() if not left]:
            self.starting[name] = STARTING_TICKS
            self.start_hafwd(name)
        self.down = {name: left - 1 for name, left in self.down.items() if left}
        other = "gw2" if self.holder == "gw1" else "gw1"
        can_take = other not in self.down and not self.state(other).not_ready
        if self.states()[self.holder] != "online" == self.states()[other] and can_take:
            self.holder = other
        for name in ALL:
            if name not in self.down:
                await self.managers[name].reconcile()

    def start(self, leader="gw1", nodes=ALL, **more):
        return asyncio.run(self.managers[leader].start(nodes, why="test", step_s=30, **more))

    def finish(self, leader="gw1", each_tick=lambda: None):
        async def run():
            for _ in range(300):
                roll = self.managers[leader].roll
                assert roll is not None
                if roll.state != "running":
                    return roll
                await self.tick()
                each_tick()
            raise AssertionError(roll)

        return asyncio.run(run())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr("os.fsync", lambda _fd: None)
    made = Cluster()
    monkeypatch.setattr(manager, "boot_seconds", lambda: made.now)
    monkeypatch.setattr(manager, "SETTLE_S", 0.0)
    return made


@pytest.mark.parametrize("leader", ["gw1", "gw2"])
def test_each_node_restarts_once_the_backup_first_also_the_third_time(cluster, leader):
    for order in (["gw2", "gw1"], ["gw1", "gw2"], ["gw2", "gw1"]):
        cluster.restarts.clear()
        cluster.start(leader)
        assert cluster.finish(leader).state == "done"
        assert cluster.restarts == [*order, "wit"]
        assert set(cluster.states().values()) == {"online"}


def test_all_nodes_learn_whose_turn_it_is_before_that_node_restarts(cluster):
    restart, known = cluster.restart, []

    def note_and_restart(name, environment):
        known.append(dict(cluster.announced))
        restart(name, environment)

    cluster.restart = note_and_restart
    cluster.start(dry_run=True)
    asyncio.run(cluster.handlers["gw2"](msgspec.msgpack.encode(RestartRequest(turn="gw9"))))
    assert not cluster.announced
    cluster.start()
    cluster.finish()
    assert known == [dict.fromkeys(ALL, name) for name in ("gw2", "gw1", "wit")]


@pytest.mark.parametrize("seed", range(10))
def test_it_completes_although_any_hafwd_is_killed_at_any_step(cluster, seed):
    rng = random.Random(seed)

    def kill():
        name = rng.choice(ALL)
        if rng.random() < 0.4 and name not in cluster.down:
            cluster.environments[name] = {}
            cluster.start_hafwd(name)

    cluster.start()
    assert cluster.finish(each_tick=kill).state == "done"
    assert (set(cluster.restarts), set(cluster.states().values())) == (set(ALL), {"online"})


@pytest.mark.parametrize("fault", [{"not_ready": "not synced"}, {"failures": {"new": "broken"}}])
def test_it_stops_at_a_node_that_does_not_recover_and_goes_on_after_the_repair(cluster, fault):
    cluster.faults_after_restart["gw2"] = fault
    cluster.start()
    roll = cluster.finish()
    assert (roll.state, roll.step, cluster.restarts) == ("failed", "ready", ["gw2"])
    assert cluster.states() == {"gw1": "online", "gw2": "draining", "wit": "online"}
    cluster.faults_after_restart.clear()
    cluster.start(nodes=roll.pending)
    assert cluster.finish().done == ("gw2", "gw1", "wit")
    assert set(cluster.states().values()) == {"online"}


def test_it_waits_for_the_budget_of_moves_beyond_the_time_of_a_step(cluster):
    def free_the_budget():
        if cluster.now < 100:
            assert cluster.states()["gw1"] == "online"
        elif cluster.now == 100:
            cluster.faults["gw1"] = {}

    cluster.faults["gw1"] = {"budget_waits_s": (100.0, 120.0)}
    cluster.start()
    assert cluster.finish(each_tick=free_the_budget).state == "done"


def test_a_failure_from_before_does_not_stop_it(cluster):
    cluster.faults["gw2"] = cluster.faults_after_restart["gw2"] = {"failures": {"old": "broken"}}
    cluster.start()
    assert cluster.finish().state == "done"


def test_a_gateway_that_keeps_its_flows_is_not_restarted(cluster):
    cluster.faults["gw2"] = {"not_drained": "it still carries 3 flows"}
    cluster.start()
    assert (cluster.finish().step, cluster.restarts) == ("drain", [])


def test_the_next_node_waits_if_another_dies_meanwhile(cluster):
    def lose_witness():
        if cluster.restarts:
            cluster.down["wit"] = 2

    cluster.start()
    assert (cluster.finish(each_tick=lose_witness).state, cluster.restarts) == ("failed", ["gw2"])


def test_an_operators_drain_stays_and_the_last_online_gateway_is_not_restarted(cluster):
    cluster.raft = agreed(cluster.raft, SetMemberState("gw2", "maintenance", "new disk"))
    with pytest.raises(RefusedError):
        cluster.start()
    cluster.start(nodes=("gw2", "wit"))
    assert (cluster.finish().state, cluster.states()["gw2"]) == ("done", "maintenance")


def test_a_drain_that_a_rebooted_leader_left_behind_is_ended(cluster):
    cluster.raft = agreed(cluster.raft, SetMemberState("gw1", "draining", DRAINED_WHY))
    cluster.start("gw2")
    assert cluster.finish("gw2").done == ALL
    assert set(cluster.states().values()) == {"online"}


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("fault", ["cannot_start", "needed"])
def test_what_would_stop_it_halfway_is_refused_at_once(cluster, name, fault):
    cluster.faults[name] = {fault: "reason"}
    with pytest.raises(RefusedError):
        cluster.start()
    assert not (NodePaths("gw1").run / FILE_NAME).exists()


@pytest.mark.parametrize(("leader", "nodes"), [("wit", ALL), ("gw1", ["gw9"]), ("gw1", [])])
def test_a_witness_leads_none_and_names_must_be_known(cluster, leader, nodes):
    with pytest.raises(RefusedError):
        cluster.start(leader, nodes)


def test_a_revision_may_replace_the_interface_that_the_backup_lacks(cluster):
    def start(new):
        asyncio.run(cluster.managers["gw1"].start(ALL, why="test", new=new))

    cluster.faults["gw2"] = {"missing_interfaces": ("lan0",)}
    cluster.faults["gw1"] = {"keeps_traffic": "gw2 cannot forward"}
    for unrepaired in (None, CONFIG):
        with pytest.raises(RefusedError, match="gw2 cannot forward"):
            start(unrepaired)
    start(parse_cluster(ROOT / "cluster.yaml", LAB.replace("lan0", "lan1")))
    for _ in range(60):
        asyncio.run(cluster.tick())
    assert cluster.restarts == ["gw2"], "the holder stays until the BACKUP can take its traffic"
    assert cluster.states()["gw1"] == "online"
    del cluster.faults["gw1"]
    for _ in range(60):
        asyncio.run(cluster.tick())
    assert cluster.restarts == ["gw2", "gw1", "wit"]


def test_the_forecast_believes_the_backup_before_the_holder_knows_its_fault(cluster):
    def segments(lan):
        return {"main": {"lan": lan, "wan": ""}}

    cluster.faults["gw1"] = {"held": ("main",), "segments": segments("")}
    cluster.faults["gw2"] = {"segments": segments("there is no interface lan0")}
    with pytest.raises(RefusedError, match="gw2: there is no interface lan0"):
        cluster.start(dry_run=True)
    cluster.faults["gw1"]["segments"] = segments("lan0 has no carrier")
    assert cluster.start(dry_run=True).pending == ("gw2", "gw1", "wit")


def test_one_restart_at_a_time_and_a_key_makes_the_request_idempotent(cluster):
    assert cluster.start(dry_run=True).pending == ("gw2", "gw1", "wit")
    roll = cluster.start(key="7")
    for leader in ("gw1", "gw2"):
        with pytest.raises(RefusedError):
            cluster.start(leader)
    cluster.finish()
    assert (cluster.start(key="7").id, len(cluster.restarts)) == (roll.id, 3)


def test_of_two_that_begin_at_once_one_yields(cluster):
    leader, cluster.managers["gw2"].roll = cluster.managers["gw2"], None
    other = cluster.start("gw2", dry_run=True)
    cluster.start("gw1")
    leader.roll = other
    assert {cluster.finish("gw1").state, cluster.finish("gw2").state} == {"done", "failed"}
    assert sorted(cluster.restarts) == list(ALL)


def test_a_node_that_holds_a_group_ignores_the_request(cluster):
    asyncio.run(cluster.handlers["gw1"](msgspec.msgpack.encode(RestartRequest("ab"))))
    assert cluster.restarts == []


def test_odd_requests_and_answers_do_no_harm(cluster):
    rng = random.Random(1)
    with pytest.raises(PeerError):
        asyncio.run(cluster.handlers["gw2"](msgspec.msgpack.encode({"roll": "a\0b"})))
    lie = msgspec.msgpack.encode(NodeState(leads=True, cannot_start="a\x1b[2J\nb"))
    for answer in (*(rng.randbytes(rng.randrange(20)) for _ in range(50)), lie):

        async def handler(_request, answer=answer):
            return answer

        cluster.handlers["wit"] = handler
        with pytest.raises(RefusedError) as refused:
            cluster.start()
        assert str(refused.value).isprintable()
    assert cluster.start(nodes=["gw1", "gw2"]).state == "running"


# ---- a node's own state ------------------------------------------------------------------------

LAB = (ROOT / "hafw/lab/cluster.yaml").read_text()


@pytest.fixture
def state_of(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path / "lib"))
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))

    def read(*voters, silent=(), active=False, config=CONFIG, text=LAB, **changes):
        async def current():
            leased = acting(*voters, silent=silent)
            groups = [replace(leased.groups[0], active=active, holder_id=1 if active else 2)]
            own = replace(facts("gw1", active=active), leased=replace(leased, groups=groups))
            return replace(own, **changes)

        (tmp_path / "cluster.yaml").write_text(text)
        return asyncio.run(StateReader(config, tmp_path / "cluster.yaml", "gw1", current).read())

    return read


def test_a_healthy_backup_has_no_reason_against_a_restart_and_the_holder_one(state_of):
    backup = state_of(1, 2, 9)
    segments = {"main": {"lan": "", "wan": ""}}
    assert backup == NodeState(losses=backup.losses, segments=segments, processes=backup.processes)
    assert "gw1" not in backup.losses
    holder = state_of(1, 2, 9, active=True)
    assert (holder.groups, bool(holder.not_drained)) == (1, True)


def test_a_vote_is_needed_unless_the_others_are_a_majority_or_two_nodes_run_alone(state_of):
    assert state_of(1, 2, 9, silent=[IDS["wit"]]).needed
    assert "gw1" in state_of(1, 2, 9, silent=[IDS["wit"]]).losses
    assert state_of(1, 2).needed
    two_node = CONFIG.model_copy(update={"quorum": "two-node"})
    assert not state_of(1, 2, config=two_node).needed
    assert state_of(1, 2, silent=[2], config=two_node).needed


def test_a_gateway_without_leased_does_not_veto_its_own_repair(state_of):
    state = state_of(1, 2, 9, leased=None)
    assert (state.losses, state.needed, state.not_drained) == ({}, "", "")


def test_a_node_is_not_ready_without_its_replicas_or_raft(state_of):
    own = facts("gw1")
    behind = replace(own.syncd, groups=[replace(own.syncd.groups[0], synced=False)])
    assert state_of(1, 2, 9, syncd=behind).not_ready
    assert state_of(1, 2, 9, raft=replace(own.raft, read_only=True)).not_ready


def test_failures_that_a_new_node_in_the_file_causes_are_left_out(state_of):
    differs = raftd.CONFIG_DIFFERS(peer="gw2")
    assert not state_of(1, 2, silent=[9], conditions=[differs]).failures
    assert state_of(1, 2, 9, silent=[9]).failures
    assert state_of(1, 2, 9, conditions=[syncd.CONNTRACK_FLUSHED(count=3)]).failures


@pytest.mark.parametrize("peers_file", ["new", "old"])
def test_a_link_or_group_that_the_peer_does_not_have_yet_is_no_failure(state_of, peers_file):
    own, groups = facts("gw1"), [GroupReport("main", "ACTIVE")] * (peers_file == "new")
    report = NodeReport("gw2", "gateway", groups=groups, cluster_hash=peers_file)
    state = state_of(
        1, 2, 9, host=HostFacts(cluster_hash="new"), heard=[PeerReportFacts(report, 1.0)],
        syncd=replace(own.syncd, groups=[replace(own.syncd.groups[0], synced=False)]),
        conditions=[status.LINK_UNREACHABLE(peer="gw2", link="sync2")],
    )  # fmt: skip
    assert (len(state.failures), bool(state.not_ready)) == (
        (2, True) if peers_file == "new" else (0, False)
    )


@pytest.mark.parametrize(
    ("text", "starts"),
    [
        (LAB + "lease: {heartbeat_ms: 50, lease_ms: 500}\n", True),
        (LAB + "secret: [\n", False),
        (LAB.replace("gw1", "gw7"), False),
        (LAB.replace("name: lab", "name: other"), False),
    ],
    ids=["timers", "invalid", "renamed", "another cluster"],
)
def test_a_node_is_not_restarted_into_a_file_that_it_cannot_run(state_of, text, starts):
    reason = state_of(1, 2, 9, text=text).cannot_start
    assert (not reason, "secret" in reason) == (starts, False)


def test_a_draft_does_not_keep_a_gateway_with_a_revision_from_restarting(
    state_of, monkeypatch, tmp_path
):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path / "lib"))
    newer = LAB.replace("192.0.2.254", "192.0.2.254, 192.0.2.253")
    PolicyStore(NodePaths("gw1")).write(CLUSTER, encode_with_checksum(ClusterRecord(newer, LAB)))
    assert not state_of(1, 2, 9, text=LAB).cannot_start
    assert not state_of(1, 2, 9, text=f"# An edit.\n{newer}").cannot_start
    assert not state_of(1, 2, 9, text=f"# An edit.\n{LAB}").cannot_start
    assert not state_of(1, 2, 9, text=LAB.replace("name: lab", "name: other")).cannot_start


def reboot_in_turn_of(cluster, leader, node):
    """Let the leader lose its power, and with it the roll, while a node is drained."""
    cluster.start(leader)
    while cluster.states()[node] == "online":
        asyncio.run(cluster.tick())
    (NodePaths(leader).run / FILE_NAME).unlink()
    cluster.environments[leader] = {}
    cluster.start_hafwd(leader)


@pytest.mark.parametrize("leader", ["gw1", "gw2"])
@pytest.mark.parametrize("drained", ["gw1", "gw2"])
def test_the_next_restart_takes_up_a_gateway_that_was_left_drained(cluster, leader, drained):
    reboot_in_turn_of(cluster, leader, drained)
    cluster.start(leader, set(ALL) - {drained})
    assert cluster.finish(leader).state == "done"
    assert set(cluster.states().values()) == {"online"}


@pytest.mark.parametrize(("not_ready", "state"), [("", "online"), ("no flows", "draining")])
def test_a_gateway_that_has_booted_in_its_turn_goes_online_when_ready(cluster, not_ready, state):
    reboot_in_turn_of(cluster, "gw1", "gw1")
    cluster.faults["gw1"] = {"not_ready": not_ready}
    for _ in range(70):
        asyncio.run(cluster.tick())
    assert cluster.states()["gw1"] == state


def test_a_drain_is_reported_once_its_leader_has_rebooted(cluster):
    def reporting_after(ticks):
        for _ in range(ticks):
            asyncio.run(cluster.tick())
        return [name for name in ALL if "restart_abandoned" in codes(name)]

    def codes(name):
        return [condition.code for condition in cluster.managers[name].conditions()]

    cluster.faults["gw2"] = {"not_drained": "it still has flows"}
    asyncio.run(cluster.managers["gw1"].start(ALL, why="test"))
    assert reporting_after(70) == []
    assert [codes(name) for name in ALL] == [["restart_running"]] * 3
    (NodePaths("gw1").run / FILE_NAME).unlink()
    cluster.start_hafwd("gw1")
    assert reporting_after(70) == ["gw2"]
    assert [codes(name) for name in ALL] == [[], ["restart_abandoned"], []]
    cluster.raft = agreed(cluster.raft, SetMemberState("gw2", "online"))
    assert reporting_after(1) == []
    cluster.raft = agreed(cluster.raft, SetMemberState("gw2", "draining", "new disk"))
    assert reporting_after(1) == []
