"""Run the policy worker without hafwd."""

import sys
from pathlib import Path

from hafw.base.process.runner import ProcessSpec, run_process
from hafw.policy.loader.client import LOAD_S_MAX, PolicyResult, parse_result


def worker_command(
    config_file: Path,
    node: str,
    policy_file: Path | None = None,
    *,
    check: bool = False,
    verify: bool = False,
) -> list[str]:
    """Return the command line that runs the policy worker to load, check or verify a policy."""
    command = [sys.executable, "-m", "hafw.policy.loader.worker", "--node", node]
    command += ["--config", str(config_file)]
    if policy_file is not None:
        command += ["--policy", str(policy_file)]
    if check:
        command.append("--check")
    if verify:
        command.append("--verify")
    return command


def apply_policy(
    config_file: Path,
    node: str,
    policy_file: Path | None = None,
    *,
    check: bool = False,
    verify: bool = False,
    timeout_s: float = LOAD_S_MAX,
) -> PolicyResult:
    """Run the policy worker in the caller's network namespace, and wait for its result.

    A refused policy or a timeout does not raise: `ok` is then false, and `error` says why.
    """
    command = worker_command(config_file, node, policy_file, check=check, verify=verify)
    done = run_process(ProcessSpec(command, timeout_s))
    if done.timed_out:
        return PolicyResult(ok=False, error=f"the policy worker took more than {timeout_s:g} s")
    result = parse_result(done.stdout)
    if result is not None:
        return result
    reason = done.error or "exit code 0"
    return PolicyResult(ok=False, error=f"the policy worker gave no result: {reason}")
