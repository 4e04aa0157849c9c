"""Test the Debian package's copy of the manual, without building the package."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def docs(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(ROOT / "debian")
    directory = tmp_path / "usr/share/doc/hafw"
    runpy.run_path(str(ROOT / "debian/build.py"))["add_manual"](directory)
    return directory


def test_every_linked_file_is_in_the_package(docs):
    links = [
        (page, file)
        for page in docs.rglob("*.md")
        for file in re.findall(r"\]\(([^):#\s]+)[#)]", page.read_text())
    ]
    assert links
    assert [(page, file) for page, file in links if not (page.parent / file).exists()] == []


def test_it_has_the_examples_and_the_pages_that_the_units_name(docs):
    for file in (ROOT / "examples/site").glob("*.yaml"):
        assert (docs / "examples/site" / file.name).read_bytes() == file.read_bytes()
    for name in ("examples/cluster.yaml", "examples/policy.yaml", "operating/operate.md"):
        assert (docs / name).is_file()
    assert not list(docs.rglob("*.py*"))


def test_it_has_every_page_that_a_message_or_a_unit_names(docs):
    files = [file for name in ("hafw", "cluster", "sync") for file in (ROOT / name).rglob("*.py")]
    files += [file for file in (ROOT / "debian").iterdir() if file.is_file()]
    named = {
        page
        for file in files
        for page in re.findall(r"(?:\bdocs|/doc/hafw)/([\w/-]+\.md)", file.read_text())
    }
    assert "emergency.md" in named
    assert [page for page in sorted(named) if not (docs / page).is_file()] == []


@pytest.fixture
def to_roff():
    return runpy.run_path(str(ROOT / "debian/manual.py"))["emergency_page"]


def test_the_emergency_man_page_has_every_command_and_names_installed_files(to_roff, docs):
    markdown = (ROOT / "docs/emergency.md").read_text()
    roff = to_roff(markdown, "1").replace("\\-", "-")
    commands = re.compile(r"^gw\d# .+$", re.MULTILINE)
    assert commands.findall(roff) == commands.findall(markdown) != []
    assert not re.search(r"`|\*\*|\]\(", roff)
    files = re.findall(r"\(/usr/share/doc/hafw/(.+?)\)", roff)
    assert files
    assert [file for file in files if not (docs / file).is_file()] == []


@pytest.mark.parametrize(
    "markdown", ["| a | b |", "1. a\n   - b", "- a\n  - b", "```\na\n\nb\n```"]
)
def test_markdown_that_the_man_page_would_garble_is_refused(to_roff, markdown):
    with pytest.raises(ValueError, match="cannot convert"):
        to_roff(markdown, "1")
