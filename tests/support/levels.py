"""The reader of tests/levels.toml, which gives each test to CI, a part of the gate or the soak."""

import tomllib
from typing import NamedTuple

from tests.support.paths import ROOT

CI = "ci"
GATE = "gate"
SOAK = "soak"


class Pattern(NamedTuple):
    """The long or the short tests of a file whose names contain `text`."""

    part: str
    is_long: bool
    file: str
    text: str

    def matches(self, nodeid, is_long):
        file, _, name = nodeid.partition("::")
        return file == self.file and is_long == self.is_long and self.text in name


def read_patterns(table):
    """Return the patterns of a table, the longest first."""
    patterns = []
    for part, section in tomllib.loads(table).items():
        for key, lines in section.items():
            if key not in ("short", "long"):
                raise ValueError(f"the part {part} has the key {key}; use short or long")
            for line in lines:
                file, _, text = line.partition(" ")
                patterns.append(Pattern(part, key == "long", f"tests/{file}", text))
    return sorted(patterns, key=lambda pattern: len(pattern.text), reverse=True)


PATTERNS = read_patterns((ROOT / "tests/levels.toml").read_text())
GATE_PARTS = sorted({pattern.part for pattern in PATTERNS} - {CI, SOAK})


def is_marked_long(item):
    return bool(item.get_closest_marker("long")) and not item.get_closest_marker("sample")


def pattern_of(nodeid, is_long):
    """Return the pattern that decides where a test runs, or None."""
    return next((pattern for pattern in PATTERNS if pattern.matches(nodeid, is_long)), None)


def part_of(item):
    """Return CI, SOAK or the name of a part of the gate."""
    is_long = is_marked_long(item)
    if pattern := pattern_of(item.nodeid, is_long):
        return pattern.part
    return SOAK if is_long else CI


def level_of(item):
    part = part_of(item)
    return GATE if part in GATE_PARTS else part


def file_may_be_in(file, part):
    """Return False if a file has no test of this part, so that it need not be imported."""
    if part in (CI, SOAK):
        return True
    return any(pattern.part == part and pattern.file == file for pattern in PATTERNS)
