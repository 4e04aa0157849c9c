"""Test that hafwd notifies hafw-leased before and after a policy load.

The worker and hafw-leased are fakes that record the order of calls.
"""

import asyncio
import os
import socket
import sys

import msgspec
import pytest

from hafw.base.errors import RefusedError
from hafw.base.ipc.messages import HEAVY_S_MAX, HeavyWork, StatusRequest, decode_leased, encode
from hafw.base.paths import NodePaths
from hafw.features.ruleset.manager import PolicyManager, pack_rule_edit
from hafw.policy.loader.client import PolicyResult
from hafw.policy.reader import pack
from tests.support.node_facts import leased

WORKER = """
import socket, sys
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as telling:
    telling.sendto(b"load", sys.argv[1])
print(sys.argv[2])
"""


class Leased:
    """A fake hafw-leased that answers requests on its socket and records the messages."""

    def __init__(self, path):
        self.heard: list[object] = []
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.socket.bind(str(path))

    def read(self):
        datagram, sender = self.socket.recvfrom(1 << 16)
        message = "load" if datagram == b"load" else decode_leased(datagram)
        if isinstance(message, StatusRequest):
            self.socket.sendto(encode(leased("gw1")), sender)
        else:
            self.heard.append(message)

    async def during(self, manager):
        loop = asyncio.get_running_loop()
        loop.add_reader(self.socket, self.read)
        try:
            await manager.load()
        finally:
            loop.remove_reader(self.socket)
            while True:
                try:
                    self.read()
                except BlockingIOError:
                    break


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir()
    return paths


@pytest.fixture
def there(paths, monkeypatch):
    # The notice would be repeated for a worker that is slow to start.
    monkeypatch.setattr("hafw.features.ruleset.long_lease.REPEAT_S", 600.0)
    there = Leased(paths.leased_socket)
    yield there
    there.socket.close()


def manager_of(paths, result):
    said = msgspec.json.encode(result).decode()
    return PolicyManager(
        paths,
        configured=paths.run / "policy.yaml",
        config_file=paths.run / "cluster.yaml",
        command=[sys.executable, "-c", WORKER, str(paths.leased_socket), said],
        cpus=frozenset(os.sched_getaffinity(0)),
        in_kernel=lambda: True,
    )


def test_leased_hears_of_a_load_before_it_begins_and_when_it_is_over(paths, there):
    loading = manager_of(paths, PolicyResult(ok=True, hash="ab", rules=7))
    asyncio.run(there.during(loading))
    assert there.heard == [HeavyWork(HEAVY_S_MAX), "load", HeavyWork(0.0)]
    assert (loading.loads, loading.in_force) == (1, True)


def test_leased_hears_that_a_load_is_over_that_failed(paths, there):
    loading = manager_of(paths, PolicyResult(ok=False, error="line 3: no such zone"))
    with pytest.raises(RefusedError, match="line 3: no such zone"):
        asyncio.run(there.during(loading))
    assert there.heard == [HeavyWork(HEAVY_S_MAX), "load", HeavyWork(0.0)]


ZONES = "zones: {lan: [lan], wan: [wan]}\n"
LISTED = f"{ZONES}addresses: {{office: {{file: office.txt}}}}\n"


@pytest.mark.parametrize(
    ("loaded", "edit", "is_packed"),
    [
        (ZONES, f"{ZONES}rules: [{{from: lan, action: accept}}]\n", True),
        (ZONES, f"{ZONES}rules: [{{from: ! lan, action: accept}}]\n", False),
        (ZONES, f"{ZONES}rules: [", False),
        (ZONES, LISTED, False),
        (LISTED, LISTED, False),
    ],
)
def test_only_an_edit_of_rules_is_packed_without_the_worker(tmp_path, loaded, edit, is_packed):
    file = tmp_path / "policy.yaml"
    file.write_text(loaded)
    (tmp_path / "office.txt").write_text("192.0.2.1\n")
    (tmp_path / "loaded").write_bytes(pack(file))
    file.write_text(edit)
    assert pack_rule_edit(file, tmp_path / "loaded") == (pack(file) if is_packed else None)
