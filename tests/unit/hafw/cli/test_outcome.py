"""Test that commands report `changed` truthfully, and that their dry runs change nothing."""

import json
import shutil
from ipaddress import ip_address
from random import Random

import pytest
from click.testing import CliRunner
from msgspec import structs

from cluster.raft.state import encode
from cluster.raft.state_machine import apply
from hafw.base.ipc.messages import ProposeReply
from hafw.base.paths import NodePaths
from hafw.cli import cluster, group, node, scope
from hafw.cli.main import cli
from hafw.cli.traffic.rows import stream_rows
from hafw.features.operations.lists import _differs
from hafw.lists.spans import (
    DELETED,
    FOREVER,
    active_spans,
    merged,
    range_of,
    replacement,
    spans_of,
    stamped_update,
)
from hafw.runtime.clients import raft as raft_client
from tests.support.node_facts import FOUNDED, raft
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab/cluster.yaml"


@pytest.fixture(autouse=True)
def _machine(tmp_path, monkeypatch):
    for root in ("RUN", "ETC", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    monkeypatch.setenv("HAFW_NODE", "gw1")
    monkeypatch.setenv("HAFW_CONFIG", str(LAB))
    for module in (cluster, group, node, scope):
        monkeypatch.setattr(module, "require_root", lambda: None)


class Raft:
    """A hafw-raftd with the real state machine, in a cluster where gw2 holds the group."""

    def __init__(self, monkeypatch):
        self.states, self.read_only = [FOUNDED], False
        self.reply: ProposeReply | None = None
        monkeypatch.setattr(raft_client.RaftClient, "propose", lambda _, one: self.propose(one))
        monkeypatch.setattr(raft_client.RaftClient, "status", lambda _: self.status())
        monkeypatch.setattr(raft_client, "LEADER_S", 0.0)
        monkeypatch.setattr(node, "_holders", lambda _scope: {"main": "gw2"})

    def propose(self, command):
        if self.reply:
            return self.reply
        after, refusal = apply(self.states[-1], command)
        self.states.append(after)
        return ProposeReply(not refusal, refusal)

    def status(self):
        state = encode(self.states[-1])
        return structs.replace(raft("gw1"), state=state, read_only=self.read_only)


@pytest.fixture
def raftd(monkeypatch):
    return Raft(monkeypatch)


def run(words, code=0):
    done = CliRunner().invoke(cli, [*words.split(), "--json"])
    assert done.exit_code == code, (done.output, done.exception)
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    "words",
    [
        "group order main gw2 gw1",
        "group preempt main on --after 5",
        "node drain gw1 --why disk",
        "node maintenance gw1",
        "node online gw1 --why back --wait 0",
    ],
)
def test_only_the_first_real_run_changes_the_agreed_state(raftd, words, monkeypatch):
    assert run(f"{words} --dry-run") == {"changed": True, "dry_run": True}
    assert raftd.states == [FOUNDED]
    assert run(words) == {"changed": True, "dry_run": False}
    del raftd.states[:-1]
    monkeypatch.setattr("time.time", lambda: 4e9)
    assert run(f"{words} --dry-run") == {"changed": False, "dry_run": True}
    assert run(words) == {"changed": False, "dry_run": False}
    assert all(state == raftd.states[0] != FOUNDED for state in raftd.states)


def test_the_dry_run_of_maintenance_looks_beyond_the_drain(raftd):
    run("node drain gw1")
    assert run("node maintenance gw1 --dry-run")["changed"] is True


def test_a_dry_run_asks_nothing_and_a_declined_question_is_a_document(raftd):
    assert run("node drain gw2 --dry-run")["changed"] is True
    done = CliRunner().invoke(cli, ["node", "drain", "gw2", "--json"], input="")
    assert json.loads(done.stdout) == {
        "changed": False, "dry_run": False, "error": "aborted", "exit_code": 1,
    }  # fmt: skip
    assert raftd.states == [FOUNDED]


def test_a_dry_run_is_refused_like_the_command(raftd):
    dry, real = run("group order main gw1 --dry-run", 1), run("group order main gw1", 1)
    assert dry == real | {"dry_run": True}
    assert real["changed"] is False
    raftd.read_only = True
    assert run("group order main gw2 gw1 --dry-run", 1)["changed"] is False


def test_an_unknown_outcome_is_not_reported_as_unchanged(raftd):
    raftd.reply = ProposeReply(False, "the Raft leader changed meanwhile", known=False)
    assert run("group order main gw2 gw1", 1)["changed"] is None


def test_a_failure_after_the_change_reports_the_change(raftd):
    assert run("node drain gw2 --yes --wait 0", 1)["changed"] is True


def test_a_table_stays_a_list_whose_rows_report_the_change(raftd, tmp_path, monkeypatch):
    (file := tmp_path / "cluster.yaml").write_text(f"{LAB.read_text()}    balance: syn-owner\n")
    monkeypatch.setenv("HAFW_CONFIG", str(file))
    monkeypatch.setattr(group, "_require_balanced", lambda *_, **__: None)
    dry = run("group weights main gw1=7 --dry-run")
    assert raftd.states == [FOUNDED]
    assert [(row["weight"], row["changed"]) for row in dry] == [(7, True), (100, True)]
    assert run("group weights main gw1=7") == [row | {"dry_run": False} for row in dry]
    assert run("group weights main gw1=7")[0]["changed"] is False
    assert "changed" not in run("group weights main")[0]


def test_keys_are_changed_only_if_their_content_differs(tmp_path):
    etc = NodePaths("gw1").etc
    assert run("key init --dry-run")["changed"] is True
    assert not etc.exists()
    assert sorted(run("key init")["files"]) == sorted(map(str, etc.iterdir()))
    assert run("key init --dry-run", 1)["changed"] is False
    assert run("key init --missing")["changed"] is False
    copy = shutil.copytree(etc, tmp_path / "copy")
    assert run(f"key init --force --from {copy}")["changed"] is False
    assert run(f"key init --force --from {copy} --witness --dry-run")["changed"] is True


def test_check_gives_the_line_of_each_problem(tmp_path):
    (file := tmp_path / "policy.yaml").write_text("zones: {lan: [lan]}\nrules: 7\n")
    document = run(f"check {file}", 1)
    [row] = document["files"]
    assert (document["ok"], row["kind"]) == (False, "policy")
    assert [(one["path"], one["line"]) for one in row["problems"]] == [("rules", 2)]


@pytest.mark.parametrize("rows", [[], [{"a": 1}], [{"a": 1}, {"a": 2}]])
def test_streamed_rows_are_one_list(rows, capsys):
    stream_rows(iter(rows), "json")
    assert json.loads(capsys.readouterr().out) == rows


def test_a_live_list_differs_exactly_if_some_address_gets_another_expiry():
    def expiries(spans, now):
        return {
            ip_address(address): span[2][1]
            for span in active_spans(spans, now)
            for address in range(range_of(span)[0], range_of(span)[1] + 1)
        }

    rng, seen = Random(1), set()
    stored = spans_of([], 4, (0, 0))
    for now in range(1, 2000):
        first, until = rng.randrange(8), rng.choice((DELETED, FOREVER, now + 2, now + 9))
        wanted = spans_of([(first, first + rng.randrange(4))], 4, (now, until))
        if until != DELETED and rng.random() < 0.3:
            wanted = replacement(stored, wanted, now)
        after = merged(stored, stamped_update(stored, wanted))
        differs = _differs({"set": stored}, {"set": wanted}, now)
        assert differs == (expiries(stored, now) != expiries(after, now))
        stored = after
        seen.add(differs)
    assert seen == {False, True}
