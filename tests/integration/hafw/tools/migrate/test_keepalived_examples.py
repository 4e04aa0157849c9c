"""Test that keepalived and conntrackd accept the example files used to test `hafwctl import`.

Another test checks that an import on one of the nodes finds that machine's own addresses.
"""

import os
import subprocess
from pathlib import Path

import pytest

from hafw.kernel.netns import entered
from hafw.lab.timeouts import wait_until
from hafw.tools.migrate.keepalived.local_host import read_local_host
from tests.bench.systems import find_keepalived, require_conntrackd
from tests.support.keepalived_pair import PAIR
from tests.support.network import batch, spaces

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.quick]

ADDRESSES = {"eth0": "192.0.2.1/24", "eth1": "198.51.100.1/24", "eth2": "10.99.0.1/29"}
READ_S_MAX = 20.0
"""conntrackd reads its file or exits at once, but the machine may be busy."""


@pytest.fixture
def space():
    with spaces("import") as [name]:
        for number, (device, address) in enumerate(ADDRESSES.items()):
            batch(
                name,
                f"link add {device} type veth peer name far{number}",
                f"link set {device} up",
                f"address add {address} dev {device}",
            )
        yield name


def environment(program):
    """Return an environment in which the program finds the libraries unpacked with it."""
    root = program.parents[2]
    folders = root.glob("**/*-linux-gnu") if root != Path("/") else []
    return {**os.environ, "LD_LIBRARY_PATH": ":".join(map(str, folders))}


@pytest.mark.parametrize("name", ["gw1.conf", "gw2.conf"])
def test_keepalived_finds_nothing_wrong_in_the_examples(name, tmp_path, space):
    file = tmp_path / name
    file.write_text(PAIR[name])
    program = find_keepalived()
    done = subprocess.run(
        ["ip", "netns", "exec", space, program, "--config-test", f"--use-file={file}"],
        capture_output=True, text=True, env=environment(program), check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")


def test_conntrackd_starts_with_the_example(tmp_path, space):
    program = require_conntrackd()
    text = PAIR["conntrackd.conf"].replace("/var/lock/", f"{tmp_path}/")
    file, log = tmp_path / "conntrackd.conf", tmp_path / "log"
    file.write_text(text.replace("/var/run/", f"{tmp_path}/"))
    words = ["ip", "netns", "exec", space, program, "-C", file]
    with log.open("wb") as said:
        daemon = subprocess.Popen(words, stdout=said, stderr=said, env=environment(program))
    try:
        assert wait_until(
            READ_S_MAX,
            lambda: "initialization completed" in log.read_text() or daemon.poll() is not None,
        )
        assert "initialization completed" in log.read_text()
    finally:
        daemon.terminate()
        daemon.wait(READ_S_MAX)


def test_the_machines_own_addresses_are_found(space):
    with entered(space):
        found = read_local_host().addresses
    for device, address in ADDRESSES.items():
        assert address in map(str, found[device])
