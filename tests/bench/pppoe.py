"""Run tests/vm/pppoe_bench.py in a virtual machine, because not every kernel has PPP."""

import sys
import tempfile
from pathlib import Path

import click

from tests.vm.machines import run_in_one
from tests.vm.test_pppoe import INSIDE, NEEDED, ONLY_PPP

EMULATED_SECOND_S = 10
"""With a faster clock, three nodes with a lease of 100 ms would keep the emulated CPU busy."""


@click.command()
def main():
    """Measure power cuts behind a provider with one PPPoE session, beside an ordinary dial."""
    script = INSIDE.format(ONLY_PPP, "pppoe_bench")
    with tempfile.TemporaryDirectory() as directory:
        sys.exit(run_in_one(Path(directory), NEEDED, script, EMULATED_SECOND_S))
