"""Test what a cluster does and refuses while some of its nodes run the previous release."""

import re

import pytest

from hafw.base.paths import NodePaths
from tests.support.commands import hafwctl
from tests.support.earlier_release import READY_S, TODAY, previous_release_lab

pytestmark = [pytest.mark.integration, pytest.mark.early]


def test_the_key_changes_and_the_nodes_stay_while_a_gateway_runs_the_previous_release(
    lab_alone, tmp_path
):
    def refusal(*words):
        done = hafwctl(*words, "--node", "gw1")
        assert done.returncode == 1, done.stderr
        return done.stderr

    with previous_release_lab(tmp_path / "previous") as lab:
        lab.choose("gw1", TODAY)
        lab.power_off("gw1")
        lab.start("gw1")
        lab.wait_ready(READY_S)
        key = NodePaths("gw1").sync_key.read_bytes()
        lab.hafwctl("gw1", "key", "rotate")
        lab.wait_ready(READY_S)
        assert NodePaths("gw1").sync_key.read_bytes() != key
        assert NodePaths("gw2").sync_key.read_bytes() != key

        running = (NodePaths("lab").run / "cluster.yaml").read_text()
        edit = tmp_path / "cluster.yaml"
        edit.write_text(re.sub(r"(?s)  wit:.*?(?=groups:)", "", running))
        said = refusal("node", "remove", "wit", "--config", str(edit), "--force", "--yes")
        assert "gw2 runs hafw 0.12.0" in said
