"""Test that a child of hafwd inherits the cluster configuration without parsing it again."""

import json
import os
import subprocess
import sys

import pytest

from hafw.config.inherited import encode_cluster
from hafw.config.load import load_cluster
from hafw.config.pydantic_shim import INHERIT_ON_STDIN
from hafw.lab.config_files import default_config_file

CONFIG = load_cluster(default_config_file())
SEEN = """
import importlib, json, sys
from hafw.config.inherited import encode_cluster
daemon = importlib.import_module(sys.argv[1])
from hafw.config.daemon_main import load_cluster
cluster = load_cluster("no such file")
print(json.dumps({
    "again": encode_cluster(cluster).decode(),
    "heavy": sorted({"pydantic", "ruamel"} & sys.modules.keys()),
    "meaning": [cluster.cluster_id, cluster.voters.hash, cluster.node_name(9),
        cluster.groups["main"].device("lan"), str(cluster.nodes["gw1"].segments["lan"].ipv4)],
}))
"""


@pytest.mark.parametrize("daemon", ["cluster.leased.daemon", "cluster.raft.daemon", "sync.daemon"])
def test_a_given_cluster_is_the_whole_one_and_needs_no_reader(daemon, tmp_path):
    given = tmp_path / "given"
    given.write_bytes(encode_cluster(CONFIG))
    with given.open() as stdin:
        child = subprocess.run(
            [sys.executable, "-c", SEEN, daemon],
            stdin=stdin, stdout=subprocess.PIPE, env=os.environ | INHERIT_ON_STDIN, check=True,
        )  # fmt: skip
    seen = json.loads(child.stdout)
    assert seen["again"].encode() == encode_cluster(CONFIG)
    assert seen["heavy"] == []
    assert seen["meaning"] == [
        CONFIG.cluster_id, CONFIG.voters.hash, "wit", "hv1-lan", "192.0.2.1/24",
    ]  # fmt: skip
