"""Test that bpf/build.py rebuilds outdated objects, and names the packages to install if it
fails.
"""

import os
import runpy
import shutil
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def build(tmp_path):
    """Return the build function of a copy of bpf/ that has one program."""
    shutil.copytree(ROOT / "bpf", tmp_path / "bpf", ignore=shutil.ignore_patterns("[!r]*.bpf.c"))
    return runpy.run_path(str(tmp_path / "bpf/build.py"))["build"]


def test_an_object_is_rebuilt_only_after_a_source_or_header_has_changed(build, tmp_path, capfd):
    build(tmp_path)
    (built,) = tmp_path.rglob("*.o")
    assert os.fsencode(tmp_path) not in built.read_bytes()
    for source in ("renamed.bpf.c", "common.h"):
        built.write_bytes(b"")
        build(tmp_path)
        assert built.read_bytes() == b""
        later = built.stat().st_mtime + 1
        os.utime(tmp_path / "bpf" / source, (later, later))
        build(tmp_path)
        assert built.read_bytes().startswith(b"\x7fELF")
        os.utime(tmp_path / "bpf" / source, (0, 0))
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize(
    ("clang", "cause"), [("no-such-clang", "is not installed"), ("false", "cannot compile bpf/")]
)
def test_a_failure_names_the_packages(build, tmp_path, monkeypatch, clang, cause):
    monkeypatch.setenv("CLANG", clang)
    with pytest.raises(SystemExit, match=f"{cause}.*apt-get install clang libbpf-dev"):
        build(tmp_path)
