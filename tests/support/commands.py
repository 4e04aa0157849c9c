"""hafwctl as an operator types it, beside the lab and outside all of its nodes."""

import json
import os
import subprocess
import sys
from typing import Any


def hafwctl(*arguments, given=None):
    """With `given` on its input. Whatever it answers, it never ends with a traceback."""
    environment = {k: v for k, v in os.environ.items() if k not in ("HAFW_NODE", "HAFW_CONFIG")}
    program = "from hafw.cli.main import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        capture_output=True, text=True, timeout=90, check=False, input=given, env=environment,
    )  # fmt: skip
    assert "Traceback" not in done.stderr, done.stderr
    return done


def well(*arguments):
    done = hafwctl(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def table(*arguments):
    rows: list[dict[str, Any]] = json.loads(well(*arguments, "--json"))
    return rows


def told(*arguments):
    """What a command that is carried out says, on both outputs."""
    done = hafwctl(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr
