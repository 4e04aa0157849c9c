"""Test what `hafwctl node` checks and reports, also when a change is only partly made."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec import structs

from cluster.leased import placement_file
from cluster.raft.state import SetMemberState, encode
from cluster.raft.state_machine import apply
from hafw.base.errors import RefusedError
from hafw.base.ipc.messages import ProposeReply
from hafw.cli import node as module
from hafw.cli.main import cli
from hafw.runtime.clients.raft import RaftClient
from tests.support.node_facts import ASSIGNMENT, leased, raft
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab/cluster.yaml"


def test_maintenance_that_is_refused_halfway_says_that_the_node_stays_drained(monkeypatch):
    states = [ASSIGNMENT]

    def propose(_client, command):
        if isinstance(command, SetMemberState) and command.state == "maintenance":
            return ProposeReply(
                False, "no gateway but gw1 is online: no node could take its groups"
            )
        after, refusal = apply(states[-1], command)
        states.append(after)
        return ProposeReply(not refusal, refusal)

    def status(_client):
        return structs.replace(raft("gw1"), state=encode(states[-1]))

    monkeypatch.setattr(RaftClient, "propose", propose)
    monkeypatch.setattr(RaftClient, "status", status)
    monkeypatch.setattr(module, "require_root", lambda: None)
    monkeypatch.setattr(module, "_holders", lambda _scope: {"main": "gw2"})
    where = ["--node", "gw1", "--config", str(LAB)]
    done = CliRunner().invoke(cli, ["node", "maintenance", "gw1", "--yes", *where])
    assert isinstance(done.exception, RefusedError)
    assert str(done.exception) == (
        "no gateway but gw1 is online: no node could take its groups; gw1 stays drained until "
        "you run: hafwctl node online gw1"
    )
    assert {m.name: m.state for m in states[-1].members}["gw1"] == "draining"


@pytest.mark.parametrize("typed_on", ["gw1", "gw2"])
@pytest.mark.parametrize("learns", [True, False])
def test_maintenance_waits_until_the_node_knows_of_it(monkeypatch, typed_on, learns):
    polls = []

    def knows():
        return learns and len(polls) >= 3

    def statuses(_scope):
        polls.append(None)
        peer = SimpleNamespace(node_id=1, alive=True, able=not knows())
        return {typed_on: SimpleNamespace(peers=[peer] if typed_on == "gw2" else [])}

    monkeypatch.setattr(RaftClient, "propose", lambda *_: ProposeReply(True, ""))
    monkeypatch.setattr(
        RaftClient, "status", lambda _: structs.replace(raft(typed_on), state=encode(ASSIGNMENT))
    )
    monkeypatch.setattr(
        placement_file, "read_placement", lambda _: SimpleNamespace(out=[1] * knows())
    )
    monkeypatch.setattr(module, "require_root", lambda: None)
    monkeypatch.setattr(module, "_holders", lambda _scope: {"main": "gw2"})
    monkeypatch.setattr(module, "_leased_statuses", statuses)
    monkeypatch.setattr(module, "OUT_OF_SERVICE_S", 60 if learns else 0)
    where = ["--node", typed_on, "--config", str(LAB)]
    done = CliRunner().invoke(cli, ["node", "maintenance", "gw1", "--yes", *where])
    assert (done.exit_code, len(polls)) == (0, 3 if learns else 1)
    assert ("has not learned of its maintenance" in done.output) != learns
    assert ("it claims nothing" in done.output) == learns


def test_a_node_that_is_alone_on_its_machine_is_asked_whether_it_is_synced(monkeypatch):
    own = leased("gw2")
    member = next(member for member in ASSIGNMENT.members if member.name == "gw2")
    for synced, said in ((True, ""), (False, "main: no snapshot yet")):
        groups = [structs.replace(g, synced=synced, reason="no snapshot yet") for g in own.groups]
        status = structs.replace(own, groups=groups)
        monkeypatch.setattr(
            module, "_leased_statuses", lambda _scope, status=status: {"gw2": status}
        )
        assert module._why_not_ready(SimpleNamespace(nodes=["gw2"]), member, ASSIGNMENT) == said


@pytest.mark.parametrize("votes", [False, True])
def test_a_gateway_on_another_machine_is_ready_only_when_it_votes(monkeypatch, votes):
    status = leased("gw1")
    peers = [structs.replace(peer, able=True, votes=votes) for peer in status.peers]
    status = structs.replace(status, peers=peers)
    monkeypatch.setattr(module, "_leased_statuses", lambda _scope: {"gw1": status})
    member = next(member for member in ASSIGNMENT.members if member.name == "gw2")
    reason = module._why_not_ready(SimpleNamespace(nodes=["gw1"]), member, ASSIGNMENT)
    assert reason == ("" if votes else "gw1 reports that it does not vote")
