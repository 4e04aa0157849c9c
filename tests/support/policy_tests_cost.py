"""Measure what twenty tests add to an apply: ``tests/world -m tests.support.policy_tests_cost``.

Applies with and without tests alternate in one lab. Each changes a rule.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.own_lab import FOLDER, TOLERANT_TIMERS, own_lab

APPLY = [str(Path(sys.executable).with_name("hafwctl")), "config", "apply", "--yes"]
POLICY = (FOLDER / "policy.yaml").read_text()
ROUNDS = 3


def twenty_tests():
    text = "tests:\n  - {from: wan, to: lan, expect: refused}\n"
    for port in range(2201, 2220):
        text += f"  - {{from: wan, to: self, tcp: {port}, expect: refused}}\n"
    return text


def apply_s(lab, port, tests):
    rule = f"rules:\n  - {{from: lan, tcp: {port}, action: drop}}\n"
    lab.config_file.with_name("policy.yaml").write_text(POLICY.replace("rules:\n", rule) + tests)
    started = time.monotonic()
    assert lab.spawn("gw1", APPLY, stdout=subprocess.DEVNULL).wait(200) == 0
    return time.monotonic() - started


def main():
    with (
        tempfile.TemporaryDirectory() as directory,
        own_lab(Path(directory), f"lease: {TOLERANT_TIMERS}", POLICY) as lab,
    ):
        plain = []
        tested = []
        for number in range(ROUNDS):
            plain.append(apply_s(lab, 1000 + number, ""))
            tested.append(apply_s(lab, 2000 + number, twenty_tests()))
    for name, seconds in (("without tests", plain), ("with 20 tests", tested)):
        sys.stdout.write(f"{name}: median {statistics.median(seconds):.2f} s\n")


if __name__ == "__main__":
    main()
