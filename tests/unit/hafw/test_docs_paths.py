"""Test that the source paths in the README and the manual exist. `make docs` checks the links."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def missing_paths(text):
    """Return the paths into the source tree that a text mentions and that do not exist."""
    paths = re.findall(
        r"(?<=[`( ])(?:hafw|cluster|sync|bpf|tests|debian|vagrant)/[\w@./*-]*", text
    )
    return [path for path in paths if not any(ROOT.glob(path.rstrip("./")))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_source_paths_exist(page):
    assert missing_paths(page.read_text()) == []


def test_a_missing_source_path_is_found():
    text = "`hafw/api.py`, `hafw/gone.py`, `bpf/*.c`, `/etc/hafw/gw1`; run pytest tests/gone/"
    assert missing_paths(text) == ["hafw/gone.py", "tests/gone/"]


def test_the_overview_has_a_row_for_every_package():
    overview = (ROOT / "docs/internals/overview.md").read_text()
    packages = [
        file.parent.relative_to(ROOT)
        for top in ("hafw", "cluster", "sync")
        for file in (ROOT / top).rglob("__init__.py")
    ]
    assert [package for package in packages if f"\n| `{package}/` |" not in overview] == []
