"""Measure the handshakes a second that the rulesets of earlier commits and today's forward.

The commits are the arguments. Each compiles its own copy of the lab's policy. All rulesets get
today's gates and fast path, and take turns in the rounds of `make bench-forward`.
"""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack

import click

from tests.bench import forward
from tests.bench.harness import render_figures
from tests.support.earlier_release import ROOT

ROUNDS = 200
COMPILE = """
import json
from pathlib import Path
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import load_policy
cluster = load_cluster(Path("hafw/lab/cluster.yaml"))
policy = load_policy(Path("hafw/lab/policy.yaml"), cluster)
print(json.dumps(compile_policy(policy, cluster, "gw1")))
"""


def compiled_at(commit):
    """Return the lab's ruleset as the compiler of a commit writes it."""
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
    with tempfile.TemporaryDirectory() as tree:
        subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
        return json.loads(subprocess.check_output([sys.executable, "-c", COMPILE], cwd=tree))


def measure(rulesets):
    """Yield a figure for each ruleset and IP version, with the equivalent gateway as baseline."""
    with ExitStack() as stack:
        numbers = range(2 + len(rulesets))
        testbeds = [stack.enter_context(forward.forwarding_testbed(number)) for number in numbers]
        testbeds[0].use_ingress_drop()
        testbeds[1].use_equivalent_nft()
        for testbed, ruleset in zip(testbeds[2:], rulesets.values(), strict=True):
            testbed.use_hafw(ruleset)
            testbed.use_fast_path()
        ends = [forward.TrafficEnds(testbed, stack) for testbed in testbeds]
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        for family in (4, 6):
            rounds = forward._time_rounds(ends, forward.HANDSHAKES, family, ROUNDS)
            equivalent, *costs = zip(*rounds, strict=True)
            if any(end.lost() for end in ends[1:]):
                sys.exit(f"a gateway lost packets of IPv{family}")
            for name, cost in zip(rulesets, costs, strict=True):
                yield forward.workload_figure(forward.HANDSHAKES, family, name, cost, equivalent)


@click.command()
@click.argument("commits", nargs=-1)
def main(commits):
    """Compare the rulesets of COMMITS with this tree's, in handshakes a second."""
    rulesets = {commit: compiled_at(commit) for commit in commits}
    rulesets["this tree"] = forward.gateway_rules(2)
    title = f"Handshakes a second, median of {ROUNDS} rounds"
    sys.stdout.write(render_figures(title, list(measure(rulesets)), baseline=forward.EQUIVALENT))
