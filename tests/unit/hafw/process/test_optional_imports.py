"""Test that hafwd starts without large modules that it does not need."""

import subprocess
import sys

from hafw.lab.config_files import default_config_file

LOADED = """
import sys
from pathlib import Path
from hafw.node.daemon import _load
from hafw.paths import NodePaths
from hafw.version import running_version
_load(Path(sys.argv[1]), NodePaths("absent"))
import hafw.node.node
running_version()
print(*sys.modules)
"""


def test_hafwd_loads_neither_importlib_metadata_nor_the_schema_of_the_policy():
    command = [sys.executable, "-c", LOADED, str(default_config_file())]
    loaded = set(subprocess.check_output(command, text=True).split())
    assert "hafw.node.node" in loaded
    assert not loaded & {"importlib.metadata", "email", "hafw.policy.schema.model"}
