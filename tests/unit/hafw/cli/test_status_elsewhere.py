"""Test that `hafwctl status --node` shows a remote node's report instead of an outage."""

import json

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.cli import status as module
from hafw.cli.main import cli
from hafw.status.client import collect_status, require_local
from hafw.status.facts import PeerReportFacts
from hafw.status.report import GroupReport, NodeReport, ProblemReport
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, ROOT, facts


def test_only_nodes_of_this_machine_are_examined(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    require_local("gw2")  # No node was started here: this machine may be gw2.
    (tmp_path / "gw1").mkdir()
    (tmp_path / "gw1/hafwd.lock").touch()
    require_local("gw1")
    with pytest.raises(StateError, match="gw2 does not run on this machine"):
        collect_status(CONFIG, "gw2", NodePaths("gw2"))
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab/cluster.yaml").touch()
    require_local("gw2")


@pytest.mark.parametrize(
    "command",
    [
        "config apply --local",
        "config rollback --local",
        "config history",
        "drill schedule list",
        "notify test",
    ],
)
def test_the_files_of_another_machines_node_are_refused(command, on_gw1, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path / "state"))
    result = CliRunner().invoke(cli, [*command.split(), "--node", "gw2"])
    assert result.exit_code != 0
    assert "gw2 does not run on this machine" in f"{result.output}{result.exception}"
    assert not (tmp_path / "state").exists()


GW2 = NodeReport("gw2", "gateway", groups=[GroupReport("main", "BACKUP", True)])
BROKEN = replace(GW2, problems=[ProblemReport("gw2", "a fault", "failure")], problem_count=1)


@pytest.fixture
def on_gw1(tmp_path, monkeypatch):
    """Return a function that asks for a node on gw1, whose own hafw-syncd is down."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setenv("HAFW_CONFIG", str(ROOT / "hafw/lab/cluster.yaml"))
    monkeypatch.setattr(module, "require_root", lambda: None)
    (tmp_path / "gw1").mkdir()
    (tmp_path / "gw1/hafwd.lock").touch()

    def ask(*words, report=None, age_ms=900.0, alive=True):
        heard = [PeerReportFacts(report, age_ms)] if report else []
        tables = build_tables(CONFIG, replace(facts("gw1", active=True), heard=heard))
        tables["sync"][0]["synced"] = False
        for row in tables["peers"]:
            row["alive"] = alive
        monkeypatch.setattr(
            "hafw.features.operations.status._collect_node",
            lambda _scope, node: {"gw1": tables}[node],
        )
        return CliRunner().invoke(cli, ["status", "--node", *words])

    return ask


def test_a_remote_node_is_shown_from_its_report_without_the_local_problems(on_gw1):
    assert on_gw1("gw1", report=GW2).exit_code == 1
    done = on_gw1("gw2", "-v", report=GW2)
    assert done.exit_code == 0, done.output
    assert done.stdout.splitlines()[3].split()[:4] == ["gw2", "BACKUP", "yes", "yes"]
    document = json.loads(on_gw1("gw2", "--json", report=BROKEN).stdout)
    assert [row["problem"] for row in document["problems"]] == ["a fault"]
    assert [row["of"] for row in document["reports"]] == ["gw2"]


@pytest.mark.parametrize(
    ("known", "code"),
    [
        ({"report": GW2, "alive": False}, "peer_unreachable"),
        ({"alive": False}, "peer_unreachable"),
        ({"report": GW2, "age_ms": 60e3}, "reports_missing"),
    ],
)
def test_a_remote_node_that_has_fallen_silent_is_not_healthy(on_gw1, known, code):
    done = on_gw1("gw2", "--json", **known)
    assert [row["code"] for row in json.loads(done.stdout)["problems"]] == [code]
    shown = on_gw1("gw2", **known)
    assert (done.exit_code, shown.exit_code, "BACKUP" in shown.stdout) == (1, 1, False)


@pytest.mark.parametrize("name", ["gw2", "gw7"])
def test_without_a_report_the_health_is_unknown(on_gw1, name):
    done = on_gw1(name, "--json")
    assert done.exit_code == json.loads(done.stdout)["exit_code"] == 3
