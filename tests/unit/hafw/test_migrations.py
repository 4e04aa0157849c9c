"""Test that nodes compare the same hash as the previous release, by running that release."""

import json
import subprocess
import sys
from pathlib import Path

from hafw.config.load import compared_settings, parse_cluster
from tests.support.earlier_release import PREVIOUS, ROOT
from tests.support.small_office import WITH_CABLE

NO_WITNESS = WITH_CABLE[: WITH_CABLE.index("  wit:")] + WITH_CABLE[WITH_CABLE.index("groups:") :]
TEXTS = [
    WITH_CABLE,
    WITH_CABLE + "start_from: revision\n",
    WITH_CABLE + "start_from: file\n",
    WITH_CABLE + "quorum: strict\n",
    WITH_CABLE + "quorum: take-over\n",
    WITH_CABLE + "quorum: take-over\nlease: {lease_ms: 900}\n",
    WITH_CABLE + "lease: {strict_majority: true}\n",
    WITH_CABLE + "lease: {strict_majority: false}\n",
    WITH_CABLE + "lease: {two_node_fallback: true}\n",
    WITH_CABLE + "quorum: majority\nlease: {two_node_fallback: true, lone_takeover: true}\n",
    NO_WITNESS + "quorum: two-node\nlease: {strict_majority: true}\n",
]
DUMP_SETTINGS = """
import json, pathlib, sys
from hafw.config.load import compared_settings, parse_cluster
for text in json.load(sys.stdin):
    print(compared_settings(parse_cluster(pathlib.Path("cluster.yaml"), text), text).decode())
"""


def test_the_compared_settings_are_those_of_the_previous_release(tmp_path):
    git = ["git", "-C", ROOT, "-c", f"safe.directory={ROOT}"]
    archive = subprocess.check_output([*git, "archive", PREVIOUS, "hafw"])
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    previous = subprocess.check_output(
        [sys.executable, "-c", DUMP_SETTINGS], input=json.dumps(TEXTS).encode(), cwd=tmp_path
    )
    today = [compared_settings(parse_cluster(Path("cluster.yaml"), text), text) for text in TEXTS]
    assert today == previous.splitlines()
