"""Test that the links, headings and source paths in the README and the manual exist."""

import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def prose(page):
    """Return the text of a page without its code blocks."""
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


@cache
def anchors(page):
    """Return the anchors that GitHub gives to the headings of a page."""
    found, seen = set(), Counter[str]()
    for heading in re.findall(r"(?m)^#+ (.+)$", prose(page)):
        words = re.sub(r"\]\([^)]*\)", "", heading).lower()
        anchor = re.sub(r"[^\w -]", "", words).replace(" ", "-")
        found.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return found


def broken_links(page):
    """Return the relative links of a page whose file or heading does not exist."""
    broken = []
    for link in re.findall(r"\]\(([^):\s]+)\)", prose(page)):
        file, _, anchor = link.partition("#")
        target = (page.parent / file).resolve() if file else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    return broken


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page):
    assert broken_links(page) == []


def test_a_missing_file_and_a_missing_heading_are_found(tmp_path):
    (tmp_path / "b.md").write_text("## What `--fix` does\n## Twice\n## Twice\n```\n# code\n```\n")
    (tmp_path / "a.md").write_text(
        "# Top\n[1](b.md#what---fix-does) [2](b.md#twice-1) [3](#top) [4](https://example.org/#x)\n"
        "[5](c.md) [6](b.md#code) [7](#bottom)\n"
    )
    assert broken_links(tmp_path / "a.md") == ["c.md", "b.md#code", "#bottom"]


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
