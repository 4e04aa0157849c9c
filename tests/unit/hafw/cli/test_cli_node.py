"""Test what `hafwctl node` checks and reports, also when a change is only partly made."""

from types import SimpleNamespace

from click.testing import CliRunner
from msgspec import structs

from cluster.raft.state import SetMemberState, encode
from cluster.raft.state_machine import apply
from hafw.cli import node as module
from hafw.cli.main import cli
from hafw.errors import RefusedError
from hafw.messages import ProposeReply
from hafw.node.local.raft import RaftClient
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
