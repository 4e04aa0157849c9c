"""Run a policy's tests before an apply: ``python -m hafw.policy.testing.worker``. Shell.

The result is one line of JSON, as from `hafw.policy.loader.worker`. The loader itself never runs
tests, so they cannot stop a boot, a rollback or a gateway that catches up.
"""

from __future__ import annotations

from hafw.base.process.quick_start import spare_collections

if __name__ == "__main__":
    spare_collections()  # The imports below are most of the work.

import argparse
import sys
from pathlib import Path

import msgspec

from hafw.base.errors import ConfigError, HafwError
from hafw.config.daemon_main import load_cluster
from hafw.config.model import ClusterConfig
from hafw.policy.loader.client import PolicyResult
from hafw.policy.loader.worker import pin_to_policy_cpu
from hafw.policy.reader import read_policy
from hafw.policy.testing.run import run_tests


def why_tests_refuse(file: Path, cluster: ClusterConfig) -> str:
    """Return why a policy must not be applied, or "" if it passes its tests."""
    try:
        run_tests(*read_policy(file, cluster), cluster)
    except ConfigError as error:
        return str(error)
    except HafwError as error:
        return f"the policy's tests cannot be run: {error}; to apply it untested, remove `tests`"
    return ""


def main() -> int:
    """Test the policy that the command line names, print the result and return the exit code."""
    parser = argparse.ArgumentParser(description="Run the tests of a policy.")
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--policy", required=True, type=Path)
    given = parser.parse_args()
    try:
        cluster = load_cluster(given.config)
        pin_to_policy_cpu(cluster.cpus)
        refusal = why_tests_refuse(given.policy, cluster)
    except HafwError as error:
        refusal = str(error)
    result = PolicyResult(ok=not refusal, error=refusal)
    sys.stdout.write(msgspec.json.encode(result).decode() + "\n")
    return 0 if result.ok else 1


if __name__ == "__main__":
    sys.exit(main())
