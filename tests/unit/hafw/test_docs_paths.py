"""Test that the source paths and decision records that are named exist.

`make docs` checks the links.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SOURCES = ("hafw", "cluster", "sync", "bpf", "tests", "docs", "examples")
SUFFIXES = {".py", ".pyx", ".pxi", ".c", ".h", ".pml", ".md", ".yaml"}
RECORDS = {record.name[:4] for record in (ROOT / "docs/adr").glob("0*.md")}


def missing_paths(text):
    """Return the paths into the source tree that a text mentions and that do not exist."""
    paths = re.findall(
        r"(?<=[`( ])(?:hafw|cluster|sync|bpf|tests|debian|vagrant)/[\w@./*-]*", text
    )
    return [path for path in paths if not any(ROOT.glob(path.rstrip("./")))]


def missing_records(text):
    """Return the numbers of the decision records that a text mentions and that do not exist."""
    numbers = re.findall(r"\b(?:ADR[\s#*]+|adr/)(\d+)", text)
    return [number for number in numbers if number not in RECORDS]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_source_paths_exist(page):
    assert missing_paths(page.read_text()) == []


def test_a_missing_source_path_is_found():
    text = "`hafw/api.py`, `hafw/gone.py`, `bpf/*.c`, `/etc/hafw/gw1`; run pytest tests/gone/"
    assert missing_paths(text) == ["hafw/gone.py", "tests/gone/"]


def test_decision_records_exist():
    files = list(ROOT.glob("*.md"))
    for directory in SOURCES:
        files += [file for file in (ROOT / directory).rglob("*") if file.suffix in SUFFIXES]
    missing = [
        (str(file.relative_to(ROOT)), number)
        for file in files
        for number in missing_records(file.read_text(errors="replace"))
    ]
    assert missing == []


def test_a_missing_decision_record_is_found():
    text = "ADR {}, ADR\n    # {}, ../adr/{}-gone.md".format("0001", "9998", "9999")
    assert missing_records(text) == ["9998", "9999"]


def test_the_overview_has_a_row_for_every_package():
    overview = (ROOT / "docs/internals/overview.md").read_text()
    packages = [
        file.parent.relative_to(ROOT)
        for top in ("hafw", "cluster", "sync")
        for file in (ROOT / top).rglob("__init__.py")
    ]
    assert [package for package in packages if f"\n| `{package}/` |" not in overview] == []
