"""Run every command that the README and the docs show (``$ `` in a console block).

For the targets in `NOT_INSIDE_A_TEST`, the test only checks that they exist and resolve.
`test_drills.py` covers the drills, `tests/packaging` the package, and CI calls the others.
"""

import re
import shlex
import subprocess

import pytest

from tests.support.own_lab import TOLERANT_TIMERS
from tests.support.paths import ROOT
from tests.support.waiting import wait_20s

pytestmark = [
    pytest.mark.integration, pytest.mark.alone,
    pytest.mark.usefixtures("lab_alone"),
]  # fmt: skip
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
HEADS = {"node", "probe", "fault", "drill", "group", "member"}
NOT_INSIDE_A_TEST = {"make drill", "make check", "make deb", "make test", "make test-system"}
TIMERS = "--heartbeat-ms {heartbeat_ms} --lease-ms {lease_ms}".format(**TOLERANT_TIMERS)
"""Added to the commands that choose a lab. At the default lease, a 50 ms pause fails a drill."""


def commands(page):
    blocks = re.findall(r"^```console\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    return [line[2:] for block in blocks for line in block.splitlines() if line.startswith("$ ")]


def run(command):
    return subprocess.run(
        shlex.split(command), cwd=ROOT, capture_output=True, text=True, timeout=600, check=False
    )


def heads(text):
    """Return the header cells of the tables that hafwctl printed, ignoring column widths."""
    lines = (tuple(re.split(" {2,}", line.strip())) for line in text.splitlines())
    return {cells for cells in lines if cells[0] in HEADS and len(cells) > 2}


def shown(page):
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)
    return "\n".join(text for language, text in blocks if not language)


@pytest.mark.parametrize("page", [p for p in PAGES if commands(p)], ids=lambda p: p.name)
def test_the_commands_of_the_page_work_and_print_its_tables(page):
    printed: set[tuple[str, ...]] = set()
    try:
        for command in commands(page):
            if command in NOT_INSIDE_A_TEST:
                done = run(command.replace("make ", "make -n "))
            elif re.search("hafwctl (lab up|drill run)", command):
                done = run(f"{command} {TIMERS}")
            else:
                done = run(command)
            assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
            if command.endswith("lab up"):  # On a busy machine, gw1 may not have won the group.
                run(".venv/bin/hafwctl group move main gw1 --yes --wait 20")
                wait_20s("a healthy lab", lambda: not run(".venv/bin/hafwctl status").returncode)
            printed |= heads(done.stdout)
        assert heads(shown(page)) <= printed
    finally:
        run(".venv/bin/hafwctl lab down")


def test_the_readme_shows_the_two_commands():
    assert {"make drill", "make test"} <= set(commands(ROOT / "README.md"))
