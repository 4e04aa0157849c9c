"""The command that sets up, checks or tears down a node's network. Shell.

This runs in the node's network namespace and the machine's mount namespace, as a worker process of
hafwd or by hand::

    python -m hafw.node.network.setup --node gw1 --config cluster.yaml [--check | --teardown]
"""

from __future__ import annotations

from hafw.base.process.quick_start import spare_collections

if __name__ == "__main__":
    spare_collections()  # The imports below are most of the work.

import argparse
import json
import sys
from pathlib import Path

from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.config.daemon_main import load_cluster
from hafw.features.network.interfaces import (
    PARTLY_PREPARED,
)
from hafw.features.network.node_setup import (
    SegmentSetupError,
    check_node,
    prepare_node,
    teardown_node,
)


def main(argv: list[str] | None = None) -> int:
    """Set up, check or tear down a node as the command line says, and return the exit code.

    Success prints one JSON object. An error prints one line on stderr, and `PARTLY_PREPARED` on
    stdout if it is a SegmentSetupError.
    """
    parser = argparse.ArgumentParser(prog="hafw.node.network.setup", description="Prepare a node.")
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    verb = parser.add_mutually_exclusive_group()
    verb.add_argument("--teardown", action="store_true", help="remove devices, then pins")
    verb.add_argument("--check", action="store_true", help="say what is wrong, change nothing")
    parser.add_argument(
        "--gate-always-pass", action="store_true", help="UNSAFE: a gate that never drops (drills)"
    )
    options = parser.parse_args(argv)
    try:
        config = load_cluster(options.config)
        if options.check:
            problems = check_node(config, options.node, gate_always_pass=options.gate_always_pass)
            return _print_result(ok=not problems, problems=problems)
        if options.teardown:
            NodePaths(options.node).torn_down.touch()  # Other rules may replace the policy.
            return _print_result(ok=True, changes=teardown_node(config, options.node))
        changes = prepare_node(config, options.node, gate_always_pass=options.gate_always_pass)
        return _print_result(ok=True, changes=changes)
    except HafwError as error:
        text = str(error).replace("\n", "; ")
        if isinstance(error, SegmentSetupError):
            sys.stdout.write(PARTLY_PREPARED)
        sys.stderr.write(f"hafw.node.network.setup: error: {text}\n")
        return 1


def _print_result(*, ok: bool, **fields: list[str]) -> int:
    """Print the result as a JSON object, and return the exit code that goes with `ok`."""
    sys.stdout.write(json.dumps({"ok": ok, **fields}) + "\n")
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
