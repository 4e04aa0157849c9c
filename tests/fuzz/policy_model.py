"""Try the model with many random policies: ``python -m tests.fuzz.policy_model TRIAL``.

`kernel` compares the model with the kernel, and needs root. `holes` and `refusals` plant one
mistake in each policy, which the model must find. Each seed stands for one policy, so a run can
go on from the last seed that it has printed.
"""

import argparse
import gc
import random
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path
from unittest import mock

from hafw.policy.lint.gap import Gap
from hafw.policy.lint.warnings import lint
from hafw.policy.model import gateway
from hafw.policy.model import space as space_module
from hafw.policy.testing.proof import prove_tests
from tests.support.model_comparison import compare
from tests.support.policy_mistakes import with_hole, with_useless_refusal
from tests.support.random_policies import CLUSTERS, SEEDS_OF_A_CLUSTER, Policies

SITE = CLUSTERS["site"]
BLOCK = 10
NODES_KEPT = 1 << 21


def find_hole(seed, directory):
    policies = Policies(random.Random(seed), SITE, directory)
    sound, holed = with_hole(policies)
    assert prove_tests(policies.read(holed)[1], SITE)[0].is_broken, holed
    if seed % 10 == 0:  # A model that calls every test broken would find all holes.
        assert prove_tests(policies.read(sound)[1], SITE)[0].is_proven, sound
    return Counter(found=1, controls=int(seed % 10 == 0))


def find_refusal(seed, directory):
    policies = Policies(random.Random(seed), SITE, directory)
    policy, path = with_useless_refusal(policies)
    found = lint(policies.read(policy)[1], SITE)
    assert (path,) in [gap.paths for gap in found if isinstance(gap, Gap)], policy
    return Counter(found=1)


def new_space():
    """Return a space for many policies. Its cache then knows the rules that all of them have."""
    with mock.patch.multiple(space_module, NODES_MAX=8 * NODES_KEPT, _CACHE_ENTRIES=1 << 20):
        space = space_module.Space()
    space.check_time = lambda: None
    return space


def report(text):
    print(text, flush=True)  # noqa: T201


TRIALS = {"kernel": compare, "holes": find_hole, "refusals": find_refusal}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trial", choices=TRIALS)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1000)
    given = parser.parse_args()
    counts = Counter()
    failed = []
    space = new_space()
    gc.freeze()
    gc.disable()
    with tempfile.TemporaryDirectory() as directory:
        for done, seed in enumerate(range(given.seed, given.seed + given.count), 1):
            is_new_cluster = given.trial == "kernel" and seed % SEEDS_OF_A_CLUSTER == 0
            if is_new_cluster or space.all.manager.num_inner_nodes() > NODES_KEPT:
                space = new_space()
            try:
                with mock.patch.object(gateway, "Space", return_value=space):
                    counts += TRIALS[given.trial](seed, Path(directory))
            except Exception:  # noqa: BLE001 - the other seeds go on
                failed.append(seed)
                report(f"seed {seed} failed: {traceback.format_exc(-3)}")
            gc.collect()  # Python does not see the memory of a model.
            if done % BLOCK == 0 or done == given.count:
                cpu = f"{time.process_time():.0f} s of CPU"
                report(f"seeds {given.seed}-{seed}: {cpu}, {dict(counts)}, {failed=}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
