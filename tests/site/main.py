"""The command behind `make site-test`. Run it as `tests/world -m tests.site.main`."""

import argparse
import os
import secrets
import shlex
import sys
import time
from contextlib import nullcontext

from tests.site.gate import PLANS
from tests.site.plan import draw, parse, shrink
from tests.site.reverts import REVERTS, SHORT_PLANS, reverted
from tests.site.runner import BUILD, run

FINDINGS_SHOWN_MAX = 8
REQUIRED = {
    "routed": "routed",
    "provider": "provider",
    "dhcp": "provider provider-dhcp",
    "devices": "devices",
}
NAMED_PLANS = PLANS | SHORT_PLANS


def say(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def report(name, failure, shrink_runs):
    """Print a failure, and the shortest plan found that breaks the same rule."""
    say(f"FAILED: {name}. The nodes' logs are in {BUILD / name}")
    for finding in failure.findings[:FINDINGS_SHOWN_MAX]:
        say(f"  {finding.rule}: {finding.text}")
    say(f"To repeat it: make site-test PLAN={shlex.quote(str(failure.plan))}")

    def fails(plan):
        again = run(plan, BUILD / f"{name}-shrinking")
        is_same = again is not None and again.rule == failure.rule
        say(f"  {'fails' if is_same else 'does not fail so'}: {plan}")
        return again.plan if is_same else None

    if shrink_runs:
        shortest = shrink(failure.plan, fails, shrink_runs)
        say(f"FAILED: {name}, shortened: make site-test PLAN={shlex.quote(str(shortest))}")


def main():
    parser = argparse.ArgumentParser(
        prog="tests.site.main", description="The randomized site test."
    )
    parser.add_argument(
        "--seed", type=int, default=secrets.randbelow(10**6), help="the first seed"
    )
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--steps", type=int, default=10, help="the steps of each seed")
    only = parser.add_mutually_exclusive_group()
    for name, features in REQUIRED.items():
        only.add_argument(
            f"--{name}", action="store_const", const=features, dest="required", default="",
            help=f"draw only sites with the features: {features}",
        )  # fmt: skip
    parser.add_argument("--plan", help="run this printed plan instead of a seed")
    parser.add_argument(
        "--name", choices=NAMED_PLANS, help="run this plan of the release gate or of a revert"
    )
    parser.add_argument(
        "--shrink", type=int, default=20, help="the most runs to shorten a failure"
    )
    parser.add_argument("--revert", choices=REVERTS, help="run the product without this fix")
    options = parser.parse_args()
    # Without bytecode files, each daemon and each command would compile its sources again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    seeds = range(options.seed, options.seed + options.seeds)
    plans = ((f"seed-{seed}", draw(seed, options.steps, options.required)) for seed in seeds)
    text = NAMED_PLANS[options.name] if options.name else options.plan
    try:
        chosen = [(options.name or "plan", parse(text))] if text else plans
    except ValueError as error:
        parser.error(str(error))
    with reverted(options.revert) if options.revert else nullcontext():
        return run_all(chosen, options.shrink)


def run_all(plans, shrink_runs):
    """Run named plans until one fails, and return the exit code."""
    for name, plan in plans:
        say(f"{name}: {plan}")
        began = time.monotonic()
        if failure := run(plan, BUILD / name, say):
            report(name, failure, shrink_runs)
            return 1
        say(f"{name} passed in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
