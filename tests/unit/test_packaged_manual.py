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
