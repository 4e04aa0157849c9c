"""Run a benchmark: `python -m tests.bench NAME [OPTION]...`."""

import sys
from importlib import import_module

from hafw.errors import HafwError

name, *arguments = sys.argv[1:]
command = import_module(f"tests.bench.{name.replace('-', '_')}").main
files = {"json_file": f"build/bench-{name}.json", "markdown": f"build/bench-{name}.md"}
try:
    command(arguments, prog_name=f"python -m tests.bench {name}", default_map=files)
except HafwError as error:
    sys.exit(f"error: {error}")
