"""Test that different builds get different versions, and that later builds sort higher."""

import subprocess
from itertools import pairwise

import pytest
from packaging.version import Version

from hafw.version import RELEASE, running_version, source_version


def git(root, *words):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    subprocess.run(["git", "-C", root, *identity, *words], check=True, capture_output=True)


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "hafw").mkdir()
    (tmp_path / "hafw/module.py").write_text("first")
    return tmp_path


def test_later_commits_sort_higher_for_pip_and_for_dpkg(tree):
    git(tree, "init")
    git(tree, "add", ".")
    versions = [RELEASE]
    for _ in range(10):  # The count gains a digit.
        git(tree, "commit", "--allow-empty", "-m", "change")
        versions.append(source_version(tree))
    for older, newer in pairwise(versions):
        assert Version(older) < Version(newer)
        assert str(Version(newer)) == newer
        compare = ["dpkg", "--compare-versions", f"{older}+deb13", "lt", f"{newer}+deb12"]
        assert subprocess.run(compare, check=False).returncode == 0
    (tree / "hafw/module.py").write_text("second")
    assert source_version(tree) == f"{versions[-1]}.dirty"


def test_an_sdist_keeps_its_version_inside_another_repository(tree):
    git(tree, "init")
    git(tree, "commit", "--allow-empty", "-m", "unrelated")
    (tree / "hafw/PKG-INFO").write_text("Metadata-Version: 2.4\nVersion: 0.1.0.post7+gabc\n")
    assert source_version(tree / "hafw") == "0.1.0.post7+gabc"


def test_sources_without_history_differ_by_their_contents(tree):
    first = source_version(tree)
    assert str(Version(first)) == first == source_version(tree)
    (tree / "hafw/module.py").write_text("second")
    assert source_version(tree) != first


def test_an_installed_package_has_the_version_of_the_metadata_beside_it(tree, monkeypatch):
    (tree / "hafw-0.1.0.post7.dist-info").mkdir()
    (tree / "hafw-0.1.0.post7.dist-info/METADATA").write_text("Version: 0.1.0.post7\n")
    monkeypatch.setattr("hafw.version.__file__", str(tree / "hafw/version.py"))
    assert running_version.__wrapped__() == "0.1.0.post7"
