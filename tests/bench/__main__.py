"""Run a benchmark: `python -m tests.bench NAME [OPTION]...`."""

import os
import sys
from contextlib import nullcontext
from importlib import import_module

from hafw.base.errors import HafwError
from hafw.lab.files import pickup

name, *arguments = sys.argv[1:]
command = import_module(f"tests.bench.{name.replace('-', '_')}").main
files = {"json_file": f"build/bench-{name}.json", "markdown": f"build/bench-{name}.md"}
try:
    with pickup(allowed=False) if os.geteuid() == 0 else nullcontext():
        command(arguments, prog_name=f"python -m tests.bench {name}", default_map=files)
except HafwError as error:
    sys.exit(f"error: {error}")
