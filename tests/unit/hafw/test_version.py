"""Test that different builds get different versions, and that later builds sort higher."""

import re
import runpy
import subprocess
from itertools import pairwise

import pytest
from packaging.version import Version

from hafw.base.version import RELEASE, running_version, source_version
from tests.support.paths import ROOT


def git(root, *words):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    subprocess.run(["git", "-C", root, *identity, *words], check=True, capture_output=True)


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "hafw").mkdir()
    (tmp_path / "hafw/module.py").write_text("first")
    return tmp_path


@pytest.fixture
def commit(tree, monkeypatch):
    """Return a function that commits with the given version file, and returns the version."""

    def commit(release):
        monkeypatch.setattr("hafw.base.version.RELEASE", release)
        (tree / "hafw/VERSION").write_text(release)
        git(tree, "add", ".")
        git(tree, "commit", "--allow-empty", "-m", "change")
        return source_version(tree)

    git(tree, "init")
    return commit


@pytest.fixture
def package_version(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "debian")
    return runpy.run_path(str(ROOT / "debian/build.py"))["package_version"]


def test_the_version_file_names_a_release_or_its_development():
    assert re.fullmatch(r"\d+\.\d+\.\d+(\.dev)?", RELEASE)
    assert Version(RELEASE) >= Version("0.9.0.dev0")


def test_later_commits_sort_higher_for_pip_and_for_dpkg(commit, package_version):
    versions = ["0.1.0.post9999+gabc", "0.9.0.dev0+srcabc"]
    versions += [commit("0.9.0.dev") for _ in range(10)]  # The count gains a digit.
    versions += [commit("0.9.0"), commit("0.9.0"), commit("0.9.1.dev")]
    assert versions[-3] == "0.9.0"
    for older, newer in pairwise(versions):
        assert Version(older) < Version(newer)
        assert str(Version(newer)) == newer
        older_package = package_version(older, {"ID": "debian", "VERSION_ID": "13"})
        newer_package = package_version(newer, {"ID": "debian", "VERSION_ID": "12"})
        compare = ["dpkg", "--compare-versions", older_package, "lt", newer_package]
        assert subprocess.run(compare, check=False).returncode == 0


def test_each_release_of_ubuntu_has_its_own_package_version(package_version):
    assert package_version("0.9.0", {"ID": "ubuntu", "VERSION_ID": "24.04"}) == "0.9.0+ubuntu24.04"


@pytest.mark.parametrize("release", ["0.9.0.dev", "0.9.0"])
def test_uncommitted_changes_show_in_the_version(tree, commit, release):
    commit("0.9.0.dev")
    assert not commit(release).endswith(".dirty")
    (tree / "hafw/module.py").write_text("second")
    assert source_version(tree).endswith(".dirty")


def test_an_sdist_keeps_its_version_inside_another_repository(tree):
    git(tree, "init")
    git(tree, "commit", "--allow-empty", "-m", "unrelated")
    (tree / "hafw/PKG-INFO").write_text("Metadata-Version: 2.4\nVersion: 0.1.0.post7+gabc\n")
    assert source_version(tree / "hafw") == "0.1.0.post7+gabc"


@pytest.mark.parametrize("release", ["0.9.0.dev", "0.9.0"])
def test_sources_without_history_differ_by_their_contents(tree, monkeypatch, release):
    monkeypatch.setattr("hafw.base.version.RELEASE", release)
    first = source_version(tree)
    assert str(Version(first)) == first == source_version(tree)
    (tree / "hafw/module.py").write_text("second")
    assert source_version(tree) != first


def test_an_installed_package_has_the_version_of_the_metadata_beside_it(tree, monkeypatch):
    (tree / "hafw-0.1.0.post7.dist-info").mkdir()
    (tree / "hafw-0.1.0.post7.dist-info/METADATA").write_text("Version: 0.1.0.post7\n")
    monkeypatch.setattr("hafw.base.version.__file__", str(tree / "hafw/base/version.py"))
    assert running_version.__wrapped__() == "0.1.0.post7"
