"""Measure the CPU time of `hafwctl --help` beside its floor, a Python that imports click."""

import resource
import subprocess
import sys

import click

ROUNDS = 20


def cpu_ms(*argv: str) -> float:
    """Return the CPU time of a Python with these arguments."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *argv], check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


@click.command()
def main() -> None:
    """Measure how fast hafwctl starts."""
    help_ms = []
    floor_ms = []
    for _ in range(ROUNDS):  # The runs alternate, so that load affects both alike.
        help_ms.append(cpu_ms("-c", "from hafw.cli.main import main; main()", "--help"))
        floor_ms.append(cpu_ms("-c", "import click"))
    sys.stdout.write(
        f"hafwctl --help: {min(help_ms):.0f} ms, floor: {min(floor_ms):.0f} ms, "
        f"ratio: {min(help_ms) / min(floor_ms):.2f} (best of {ROUNDS} runs)\n"
    )
