"""Test that docs/internals/refusals.md matches the counters and log events in the code."""

import re
from pathlib import Path

import pytest

from cluster.refusals import LEASED_REFUSALS, RAFTD_REFUSALS

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/internals/refusals.md"
SOURCES = {"leased": "cluster", "raftd": "cluster", "syncd": "sync"}


def rows():
    """Return the daemon, the counters and the log events of each row of the page."""
    found = []
    for line in PAGE.read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if len(cells) == 5 and cells[2] in SOURCES:
            named = [set(re.findall(r"`([^`]+)`", cell)) for cell in cells[3:]]
            found.append((cells[2], named[0], named[1]))
    return found


def code(folder):
    return "".join(path.read_text() for path in sorted((ROOT / folder).rglob("*.py")))


@pytest.mark.parametrize(
    ("daemon", "watched"), [("leased", LEASED_REFUSALS), ("raftd", RAFTD_REFUSALS)]
)
def test_every_refusal_that_is_watched_is_on_the_page_and_logged(daemon, watched):
    logged = {name for of, names, log in rows() if of == daemon and "datagram_refused" in log
              for name in names}  # fmt: skip
    assert logged == set(watched)


def test_every_counter_and_log_line_on_the_page_is_in_the_code():
    table = rows()
    assert len(table) > 20
    for daemon, counters, logs in table:
        text = code(SOURCES[daemon])
        for name in counters:
            # hafw-syncd adds the prefix "refused_" to the reasons from its wire format.
            assert f'"{name.removeprefix("refused_")}"' in text, name
        for log in logs:
            event = log.rpartition(": ")[2]
            assert event in text, log
