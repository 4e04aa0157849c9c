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


def try_tests(file: Path, cluster: ClusterConfig) -> PolicyResult:
    """Return why a policy must not be applied, or else a warning for each unproven test."""
    try:
        passed = run_tests(*read_policy(file, cluster), cluster)
    except ConfigError as error:
        return PolicyResult(ok=False, error=str(error))
    except HafwError as error:
        hint = "to apply it untested, remove `tests`"
        return PolicyResult(ok=False, error=f"the policy's tests cannot be run: {error}; {hint}")
    return PolicyResult(ok=True, warnings=passed.notes)


def why_tests_refuse(file: Path, cluster: ClusterConfig) -> str:
    """Return why a policy must not be applied, or "" if it passes its tests."""
    return try_tests(file, cluster).error


def main() -> int:
    """Test the policy that the command line names, print the result and return the exit code."""
    parser = argparse.ArgumentParser(description="Run the tests of a policy.")
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--policy", required=True, type=Path)
    given = parser.parse_args()
    try:
        cluster = load_cluster(given.config)
        pin_to_policy_cpu(cluster.cpus)
        result = try_tests(given.policy, cluster)
    except HafwError as error:
        result = PolicyResult(ok=False, error=str(error))
    sys.stdout.write(msgspec.json.encode(result).decode() + "\n")
    return 0 if result.ok else 1


if __name__ == "__main__":
    sys.exit(main())
