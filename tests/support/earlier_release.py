"""The previous release from the git history, and a lab whose nodes run it or this tree."""

import fcntl
import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from hafw.lab.lab import Lab
from tests.packaging.building import build_wheel
from tests.support.own_lab import TOLERANT_TIMERS

PREVIOUS = "7afd4d7d"
"""0.12.0, the only release beside which nodes must work. `tests/stored` has older formats."""
ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "releases"
QUICK_CC = ROOT / "tests/quick-cc"
TODAY = Path(sys.executable).parent
READY_S = 60.0


def built_tree():
    """Return the built source tree of the release. All tests of a checkout share it."""
    BUILD.mkdir(parents=True, exist_ok=True)
    tree = BUILD / f"{PREVIOUS}-{sys.implementation.cache_tag}"
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (complete := tree / ".complete").exists():
            shutil.rmtree(tree, ignore_errors=True)
            _build(tree)
            complete.touch()
    return tree


def _build(tree):
    """Unpack the release, and compile it without optimization to save time."""
    tree.mkdir()
    git = ["git", "-C", ROOT, "-c", f"safe.directory={ROOT}", "archive", PREVIOUS]
    archive = subprocess.run(git, capture_output=True, check=False)
    if archive.returncode:
        pytest.fail(
            f"the release {PREVIOUS} is not in the history of {ROOT}; this test "
            f"needs a whole clone (git fetch --unshallow): {archive.stderr.decode().strip()}"
        )
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
    build = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    subprocess.run(build, cwd=tree, env={**os.environ, "CC": str(QUICK_CC)}, check=True)
    runpy.run_path(str(tree / "bpf/build.py"))["build"](tree)
    compiler = [sys.executable, "-m", "compileall", "-q", "-x", "/(hafw/lab|tests)/", tree]
    subprocess.run(compiler, check=True)


def build_package(folder):
    """Build the release's Debian package with its own scripts, and return the file."""
    tree = folder / "tree"
    git = ["git", "-c", "safe.directory=*"]
    subprocess.run([*git, "clone", "-q", "--shared", "--no-checkout", ROOT, tree], check=True)
    subprocess.run([*git, "-C", tree, "checkout", "-q", PREVIOUS], check=True)
    wheel, _ = build_wheel(tree, folder, f"CC={QUICK_CC}")
    python = install(folder / "release") / "python"  # The script imports the release's commands.
    command = [python, tree / "debian/build.py", wheel, "--into", folder]
    subprocess.run(command, env={**os.environ, "DPKG_DEB_COMPRESSOR_TYPE": "zstd"}, check=True)
    (package,) = folder.glob("*.deb")
    return package


def install(folder):
    """Install the release into a virtual environment, and return its programs' directory."""
    tree = built_tree()
    venv.create(folder, symlinks=True)
    [packages] = folder.glob("lib/python3*/site-packages")
    # The release needs the same packages as the working tree, in the same versions.
    (packages / "release.pth").write_text(f"{tree}\n{sysconfig.get_path('purelib')}\n")
    programs = folder / "bin"
    scripts = tomllib.loads((tree / "pyproject.toml").read_text())["project"]["scripts"]
    for name, place in scripts.items():
        module, function = place.split(":")
        _write_script(
            programs / name,
            f"#!{programs}/python\nimport sys\nfrom {module} import {function}\n"
            f"sys.exit({function}())\n",
        )
    return programs


def _write_script(path, text):
    path.write_text(text)
    path.chmod(0o755)


class MixedLab(Lab):
    """A lab whose nodes start with the previous release, and can each be switched to another."""

    def __init__(self, folder, source=None):
        super().__init__(source)
        self.first = install(folder)
        self.programs = {}
        self._folder = folder
        # labd starts the same hafwd for all nodes, so replace it with a script that follows a
        # per-node symlink.
        (self.first / "hafwd").rename(self.first / "hafwd-itself")
        _write_script(self.first / "hafwd", f'#!/bin/sh\nexec "{folder}/$HAFW_NODE" "$@"\n')
        for node in self.config.nodes:
            self.choose(node, self.first)

    def choose(self, node, programs):
        """Make the node run the release in `programs` from its next start."""
        self.programs[node] = programs
        link = self._folder / node
        link.unlink(missing_ok=True)
        link.symlink_to(programs / ("hafwd-itself" if programs == self.first else "hafwd"))

    def hafwctl(self, node, *arguments):
        """Run hafwctl on a node, from the release that the node runs, and return its output."""
        done = self.spawn(
            node, [str(self.programs[node] / "hafwctl"), *arguments],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        output, _ = done.communicate(timeout=60)
        assert done.returncode == 0, f"hafwctl {' '.join(arguments)}: {output}"
        return output


@contextmanager
def previous_release_lab(folder, source=None):
    """Yield a ready lab whose nodes all run the previous release, and remove it afterwards."""
    lab = MixedLab(folder, source)
    try:
        with mock.patch.object(sys, "executable", str(lab.first / "python")):  # It runs labd.
            lab.up(**({} if source else TOLERANT_TIMERS))
        lab.wait_ready(READY_S)
        yield lab
    finally:
        lab.down()
