"""Test `hafwctl node add`, `replace` and `remove` against a fake cluster, with interruptions."""

import json
from contextlib import nullcontext
from itertools import count

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from cluster.raft.state import ClearLosses, DropVoter, Leave, SetMemberState, SetVotes, encode
from cluster.raft.state_machine import apply, find_member
from hafw.base.errors import RefusedError
from hafw.base.ipc.messages import ProposeReply
from hafw.base.paths import NodePaths
from hafw.cli import members
from hafw.cli import node as node_commands
from hafw.cli import status as status_command
from hafw.cli.main import cli
from hafw.cli.show.outcome import outcome
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.clients.raft import RaftClient
from hafw.status import departure
from hafw.tools.setup.node_files import NodeFiles
from tests.support.node_facts import FOUNDED, IDS, ROOT, acting, agreed, raft

LAB = ROOT / "hafw/lab/cluster.yaml"
WITH_WITNESS = LAB.read_text()
WITHOUT_WITNESS = WITH_WITNESS.partition("  wit:")[0] + "".join(
    WITH_WITNESS.partition("groups:")[1:]
)
TWO_NODE = WITHOUT_WITNESS + "quorum: two-node\n"


class Cluster:
    """The daemons of gw1, in a cluster where the machine of one node is dead."""

    def __init__(self, monkeypatch, name):
        self.name, self.id = name, IDS[name]
        self.text, self.state, self.voters = WITH_WITNESS, FOUNDED, {1, 2, 9}
        self.silent = {self.id}
        self.forgot = False
        """True if a new machine runs as a voter, and therefore does not vote."""
        self.steps: list[object] = []
        self.problems: list[dict[str, str]] = []
        self.releases = dict.fromkeys(IDS, "0.12.0")
        self.given: NodeFiles
        self.interrupt_after = 0
        cluster = self

        class Server:
            def __init__(self, files, nodes, *, invite, running, **_):
                assert (nodes, running, files.cluster) == ([name], True, cluster.text)
                cluster.given = files
                invite(name, "TOKEN")

            async def run(self):
                cluster.silent.discard(cluster.id)
                cluster.forgot = cluster.id in cluster.voters and cluster.text != TWO_NODE
                cluster.step("files")

        for owner, attribute, fake in (
            (LocalClient, "ask_leased", lambda *_: self.leased()),
            (RaftClient, "status", lambda *_: self.raft()),
            (RaftClient, "agree", lambda _, command: self.agree(command)),
            (node_commands, "require_root", lambda: None),
            (node_commands, "running_gateway", lambda _: NodePaths("gw1")),
            (members, "ask_own_hafwd", lambda *_: {"text": self.text}),
            (
                members,
                "files_in_force",
                lambda _: NodeFiles("gw1", self.text, "p", {}, {"a": "b"}),
            ),
            (members, "node_namespace", lambda *_: nullcontext()),
            (
                members,
                "collect",
                lambda _: {"problems": self.problems, "notes": [], "reports": self.reports()},
            ),
            (status_command, "collect", lambda _: {"verdict": {"state": "online"}}),
            (departure, "standby_obstacles", lambda *_: []),
            (members, "read_roll", lambda _: None),
            (members, "JoinServer", Server),
            (members, "VOTE_S", 0.0),
        ):
            monkeypatch.setattr(owner, attribute, fake)

    def step(self, what):
        self.steps.append(what)
        if len(self.steps) == self.interrupt_after:
            raise RefusedError("interrupted")

    def reports(self):
        return [
            {"of": name, "age_ms": 0, "up": True, "release": release}
            for name, release in self.releases.items()
            if IDS[name] not in self.silent
        ]

    def leased(self):
        status = acting(*self.voters, silent=self.silent)
        peers = [replace(at, votes=at.votes and not (self.forgot and at.node_id == self.id))
                 for at in status.peers]  # fmt: skip
        return replace(status, peers=peers)

    def raft(self):
        alone = self.text == TWO_NODE and bool(self.silent)
        return replace(raft("gw1"), state=encode(self.state), read_only=alone)

    def agree(self, command):
        assert not self.raft().read_only
        self.state, refusal = apply(self.state, command)
        if self.member().votes == "no":
            self.voters, self.forgot = self.voters - {self.id}, False
        elif self.member().votes == "yes" and self.id not in self.silent:
            self.voters |= {self.id}
        self.step(command)
        return ProposeReply(not refusal, refusal)

    def member(self):
        return find_member(self.state, self.name)

    def run(self, verb, *words, name=None):
        where = ["--node", "gw1", "--config", str(LAB), "--yes", "--json"]
        done = CliRunner().invoke(cli, ["node", verb, name or self.name, *where, *words])
        document = json.loads(done.stdout)
        return done.exit_code, document["changed"]

    def is_whole(self):
        voting = self.id in self.voters and not (self.forgot or self.silent)
        return voting and self.member().state == "online"


@pytest.mark.parametrize("name", ["gw2", "wit"])
def test_the_dead_node_stops_voting_before_the_new_one_starts(monkeypatch, name):
    cluster = Cluster(monkeypatch, name)
    assert (cluster.run("replace", "--dry-run"), cluster.steps) == ((0, True), [])
    assert cluster.run("replace") == (0, True)
    assert cluster.steps == [
        SetVotes(name, "no"),
        "files",
        ClearLosses(name),
        SetVotes(name, "yes"),
    ]
    assert (cluster.run("replace"), len(cluster.steps)) == ((0, False), 4)


@pytest.mark.parametrize("before", [SetMemberState("gw2", "maintenance"), Leave("gw2")])
def test_it_can_be_typed_again_after_every_step(monkeypatch, before):
    for steps in count(1):
        cluster = Cluster(monkeypatch, "gw2")
        cluster.state, cluster.interrupt_after = agreed(FOUNDED, before), steps
        if cluster.run("replace")[0] == 0:
            break
        assert cluster.run("replace")[0] == 0
        assert (cluster.is_whole(), cluster.steps.count("files")) == (True, 1)
    assert steps > 4


def test_a_machine_that_was_reinstalled_as_a_voter_is_removed_and_added(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    cluster.silent, cluster.forgot = set(), True
    assert cluster.run("replace") == (0, True)
    assert cluster.steps == [SetVotes("gw2", "no"), ClearLosses("gw2"), SetVotes("gw2", "yes")]


def test_a_policy_in_a_subdirectory_arrives_with_its_files(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    cluster.text += "policy: rules/main.yaml\n"
    assert cluster.run("replace") == (0, True)
    assert cluster.given.named == {"a": "b", "rules/a": "b", "rules/main.yaml": "p"}


def test_a_running_node_stays_in_maintenance(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    cluster.silent, cluster.state = set(), agreed(FOUNDED, SetMemberState("gw2", "maintenance"))
    assert (cluster.run("replace"), cluster.steps) == ((0, False), [])


def test_two_nodes_keep_their_voters_and_need_no_raft_meanwhile(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    cluster.text, cluster.voters = TWO_NODE, {1, 2}
    cluster.state = agreed(FOUNDED, SetMemberState("gw2", "draining"))
    assert cluster.run("replace") == (0, True)
    assert (cluster.steps[0], len(cluster.steps), cluster.is_whole()) == ("files", 3, True)


def test_without_a_majority_and_for_other_names_nothing_is_changed(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    cluster.silent = {2, 9}
    for verb, name in (("replace", "gw2"), ("replace", "gw1"), ("replace", "x"), ("add", "x")):
        assert (cluster.run(verb, name=name), cluster.steps) == ((1, False), [])


def test_a_new_node_is_applied_once_and_then_gets_its_files(monkeypatch):
    def apply_revision(_scope, *, yes):
        outcome().note(True)
        if not outcome().dry_run:
            cluster.text = WITH_WITNESS
            cluster.step("apply")

    cluster = Cluster(monkeypatch, "wit")
    cluster.text, cluster.voters, cluster.interrupt_after = WITHOUT_WITNESS, {1, 2}, 1
    monkeypatch.setattr(members, "apply_revision", apply_revision)
    assert (cluster.run("add", "--dry-run"), cluster.steps) == ((0, True), [])
    assert [cluster.run("add")[0], cluster.run("add")[0]] == [1, 0]
    assert cluster.steps == ["apply", "files", ClearLosses("wit"), SetVotes("wit", "yes")]


def test_two_nodes_get_their_witness_only_after_both_have_left_that_mode(monkeypatch):
    cluster = Cluster(monkeypatch, "wit")
    cluster.text, cluster.voters = TWO_NODE, {1, 2}
    assert (cluster.run("add"), cluster.steps) == ((1, False), [])
    cluster.text, cluster.state = WITH_WITNESS, agreed(FOUNDED, SetVotes("wit", "no"))
    cluster.problems = [{"code": "cluster_file_differs"}]
    assert (cluster.run("add"), cluster.steps) == ((1, False), [])
    cluster.problems = []
    assert cluster.run("add") == (0, True)
    assert cluster.steps == ["files", ClearLosses("wit"), SetVotes("wit", "yes")]
    assert cluster.run("add") == (0, False)


@pytest.mark.parametrize("behind", ["gw2", "wit"])
def test_no_voter_is_added_while_it_or_another_runs_another_release(monkeypatch, behind):
    cluster = Cluster(monkeypatch, "wit")
    cluster.voters = {1, 2}
    cluster.releases[behind] = "0.11.0"
    assert cluster.run("add")[0] == 1
    assert cluster.voters == {1, 2}
    cluster.releases[behind] = "0.12.0"
    assert cluster.run("add") == (0, True)
    assert cluster.is_whole()


def test_a_voter_that_is_not_in_the_file_is_removed_by_its_id(monkeypatch):
    def agree(command):
        cluster.steps.append(command)
        cluster.voters.remove(3)
        return ProposeReply(True, "")

    cluster = Cluster(monkeypatch, "wit")
    cluster.silent = {3}
    cluster.voters = {1, 2, 3, 9}
    monkeypatch.setattr(cluster, "agree", agree)
    assert cluster.run("remove", name="node4") == (0, False)
    assert cluster.run("remove", name="node3") == (0, True)
    assert cluster.steps == [DropVoter(3)]


def test_two_nodes_keep_their_voters_and_a_configured_node_its_vote(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    for cluster.text in (TWO_NODE, WITH_WITNESS):
        assert (cluster.run("remove", "--force"), cluster.steps) == ((1, False), [])


def test_adding_a_voter_that_is_only_switched_off_asks_first(monkeypatch):
    cluster = Cluster(monkeypatch, "gw2")
    words = ["node", "add", "gw2", "--node", "gw1", "--config", str(LAB)]
    assert (CliRunner().invoke(cli, words, input="n\n").exit_code, cluster.steps) == (1, [])


@pytest.mark.parametrize(
    ("encoding", "name"),
    [("utf-8-sig", "policy.yaml"), ("utf-16", "policy.yaml"), ("utf-8", "firewall.yaml")],
)
def test_files_in_force_are_copied_by_hand_however_they_are_saved(
    monkeypatch, tmp_path, encoding, name
):
    cluster, policy = Cluster(monkeypatch, "gw2"), LAB.with_name("policy.yaml").read_text()
    cluster.text += f"policy: {name}\n"
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path))
    monkeypatch.setattr(members, "files_in_force", lambda _: NodeFiles("gw1", "", policy, {}))
    (keys := NodePaths("gw1").etc).mkdir(parents=True)
    for key in ("lease", "raft", "sync"):
        (keys / f"{key}.key").write_bytes(bytes(32))
    (tmp_path / "cluster.yaml").write_text(cluster.text, encoding)
    (tmp_path / name).write_text(policy, encoding)
    assert cluster.run("replace", "--by-hand", "--dry-run") == (0, True)
