"""Run hafwctl as an operator does, outside the lab's nodes."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

HAFWCTL = str(Path(sys.executable).with_name("hafwctl"))


def hafwctl(*arguments, given=None, machine=None, variables=None, timeout_s=90):
    """Run hafwctl with `given` on stdin, and assert that it prints no traceback.

    With `machine`, it asks only that node of the lab, as on a real machine. `variables` are added
    to its environment.
    """
    environment = {k: v for k, v in os.environ.items() if k not in ("HAFW_NODE", "HAFW_CONFIG")}
    environment |= variables or {}
    if machine:
        environment["HAFW_NODE"] = machine
    program = "from hafw.cli.main import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        capture_output=True, text=True, timeout=timeout_s, check=False,
        input=given, env=environment,
    )  # fmt: skip
    assert "Traceback" not in done.stderr, done.stderr
    return done


def well(*arguments):
    """Run hafwctl, assert that it succeeds, and return its stdout."""
    done = hafwctl(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def table(*arguments):
    """Run hafwctl with --json and return the rows."""
    rows: list[dict[str, Any]] = json.loads(well(*arguments, "--json"))
    return rows


def told(*arguments):
    """Run hafwctl, assert that it succeeds, and return its stdout and stderr."""
    done = hafwctl(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr
