"""Test that the lab's commands work while its cluster.yaml is a half-typed draft."""

import pytest

from hafw.base.errors import ConfigError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.config.running import record_config
from hafw.lab.config_files import default_config_file
from hafw.lab.files import LabState, lab_directory, write_state
from hafw.lab.lab import Lab


@pytest.fixture
def draft(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    lab_directory().mkdir()
    state = LabState(
        complete=True, bare=False, heartbeat_ms=None, lease_ms=None,
        without=(), source="x", nodes=("gw1", "gw2", "wit"),
    )  # fmt: skip
    write_state(state)
    file = lab_directory() / "cluster.yaml"
    file.write_text("checks: {uplink: [")
    return file


def test_the_lab_uses_what_a_node_runs_and_reports_the_draft(draft):
    paths = NodePaths("gw2")
    paths.run.mkdir()
    record_config(paths, "hafwd", load_cluster(default_config_file()))
    lab = Lab()
    assert lab.environment("gw1")["HAFW_NODE"] == "gw1"
    assert "hafw-client" in lab.namespaces
    assert "not valid YAML" in lab.problems()[0]

    draft.write_text(default_config_file().read_text().replace("name: lab", "name: repaired"))
    assert lab.config.name == "repaired"


def test_the_draft_is_an_error_if_no_node_has_run(draft):
    with pytest.raises(ConfigError, match=draft.name):
        Lab().environment("gw1")
