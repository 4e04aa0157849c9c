"""Test that hafwd starts without large modules that it does not need."""

import subprocess
import sys

from hafw.lab.config_files import default_config_file

LOADED = """
import sys
from pathlib import Path
from hafw.node.daemon import _load
from hafw.base.paths import NodePaths
_load(Path(sys.argv[1]), NodePaths("absent"))
import hafw.node.node
print(*sys.modules)
"""


def test_hafwd_does_not_load_the_schema_of_the_policy():
    command = [sys.executable, "-c", LOADED, str(default_config_file())]
    loaded = set(subprocess.check_output(command, text=True).split())
    assert "hafw.node.node" in loaded
    assert "hafw.policy.schema.model" not in loaded
