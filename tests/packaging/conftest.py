"""What is packaged is built once, however many processes test it."""

import fcntl
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.packaging.building import ROOT, build_sdist, build_wheel, run

QUICK_COMPRESSOR = "DPKG_DEB_COMPRESSOR_TYPE=zstd"


@pytest.fixture(scope="session")
def built(tmp_path_factory, worker_id):
    """A folder with the sdist, and the wheel that was built from it."""
    base = tmp_path_factory.getbasetemp()
    out = (base if worker_id == "master" else base.parent) / "built"
    with out.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not out.exists():
            parts = out.with_suffix(".parts")
            sdist = build_sdist(tmp_path_factory.mktemp("tree"), parts)
            build_wheel(sdist, parts, f"CC={ROOT / 'tests/quick-cc'}")
            parts.rename(out)
    return out


@pytest.fixture(scope="session")
def wheel(built):
    (file,) = built.glob("*.whl")
    return file


@pytest.fixture(scope="session")
def deb(wheel, tmp_path_factory):
    out = tmp_path_factory.getbasetemp() / "package"
    if not out.exists():  # The tests of the Ansible role may have built it.
        out.mkdir()
        done = run(
            "env", QUICK_COMPRESSOR, sys.executable, ROOT / "debian/build.py", wheel, "--into", out
        )
        assert done.returncode == 0, done.stderr
    (file,) = out.glob("*.deb")
    return file


class Machine:
    """See the file `machine`."""

    def __init__(self, pid):
        self._enter = ["nsenter", f"--target={pid}", "--all", "--root", "--wd"]

    def start(self, *argv, **more):
        path = "PATH=/usr/sbin:/usr/bin:/sbin:/bin"
        command = [*self._enter, "env", "-i", path, *map(str, argv)]
        return subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **more
        )

    def run(self, *argv, code=0):
        """What it says."""
        process = self.start(*argv)
        said, _ = process.communicate(timeout=120)
        assert process.returncode == code, said
        return said

    def sh(self, script, code=0):
        return self.run("sh", "-ec", script, code=code)


@contextmanager
def new_machine():
    with subprocess.Popen(
        [os.fspath(ROOT / "tests/packaging/machine")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as living:
        yield Machine(int(living.stdout.readline()))
        living.stdin.close()


@pytest.fixture
def machine():
    with new_machine() as made:
        yield made
