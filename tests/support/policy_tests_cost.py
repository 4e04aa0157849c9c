"""Measure what twenty tests add to an apply: ``python -m tests.support.policy_tests_cost``.

An apply waits for one run of the test worker. The policy is that of the reference site.
"""

import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path

from hafw.policy.loader.client import tests_command
from hafw.policy.reader import load_policy
from tests.support.paths import ROOT

SITE = ROOT / "examples/site"
ROUNDS = 5


def main():
    text = (SITE / "policy.yaml").read_text()  # It ends with four tests.
    targets = ("lan", "branch", "self, tcp: 2222", "self, services: snmp")
    for zone, target in product(("guest", "dmz", "fibre", "cable"), targets):
        text += f"  - {{from: {zone}, to: {target}, expect: refused}}\n"
    with tempfile.TemporaryDirectory() as directory:
        policy = Path(directory) / "policy.yaml"
        policy.write_text(text)
        count = len(load_policy(policy).tests)
        for _ in range(ROUNDS):
            started = time.monotonic()
            subprocess.check_output(tests_command(SITE / "cluster.yaml", policy))
            sys.stdout.write(f"{count} tests: {time.monotonic() - started:.2f} s\n")


if __name__ == "__main__":
    main()
