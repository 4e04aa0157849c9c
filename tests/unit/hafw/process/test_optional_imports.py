"""Test that hafwd reads its configuration without the modules of pydantic's plugin search."""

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
print(sorted({"importlib.metadata", "email"} & sys.modules.keys()))
"""


def test_hafwd_does_not_load_importlib_metadata():
    command = [sys.executable, "-c", LOADED, str(default_config_file())]
    assert subprocess.check_output(command, text=True) == "[]\n"
