"""Test that `hafwctl status --node` refuses a remote node instead of reporting an outage."""

import pytest

from hafw.errors import StateError
from hafw.paths import NodePaths
from hafw.status.client import collect_status, require_local
from tests.support.node_facts import CONFIG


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
