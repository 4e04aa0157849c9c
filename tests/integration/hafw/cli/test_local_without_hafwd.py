"""Test that hafwctl runs the pipeline with the real workers on a node whose hafwd never ran."""

import json

import pytest
from click.testing import CliRunner

from hafw.base.paths import NodePaths
from hafw.cli.main import cli
from hafw.ledger.cluster_text import waiting_revision
from hafw.policy.reader import pack
from tests.support.own_lab import FOLDER

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("node", ["gw1", "wit"])
def test_only_a_policy_that_fits_is_stored(tmp_path, monkeypatch, node):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    cluster, policy = tmp_path / "cluster.yaml", tmp_path / "policy.yaml"
    cluster.write_text((FOLDER / "cluster.yaml").read_text())

    def apply(text):
        policy.write_text(text)
        words = ["config", "apply", "--local", "--json", "--node", node, "--config", str(cluster)]
        done = CliRunner().invoke(cli, words)
        return json.loads(done.stdout), waiting_revision(NodePaths(node))

    if node == "gw1":
        result, stored = apply("zones: {dmz: [dmz]}\n")
        assert ("dmz" in result["error"], result["changed"], stored) == (True, False, None)
    result, stored = apply("zones: {lan: [lan], wan: [wan]}\n")
    assert (result.get("error"), result["nodes"]) == (None, {node: "restart"})
    assert stored.text == cluster.read_text()
    assert stored.policy == (pack(policy) if node == "gw1" else b"")
