"""Test which clients a gateway's hafwd answers on the policy channel.

The tests run in one namespace that has the addresses of both gateways.
"""

import asyncio
import os
import subprocess
from contextlib import contextmanager

import pytest

from hafw.base.crypto.keyring import Keyring, RingKey, encode_keyring
from hafw.base.durable import write_atomically
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.kernel.netns import empty_namespace, entered
from hafw.runtime.channel import CONNECTIONS_MAX, PolicyChannel
from tests.support.own_lab import FOLDER

pytestmark = pytest.mark.integration
SYNC, NEXT, RAFT = b"s" * 32, b"n" * 32, b"r" * 32
ROTATING = encode_keyring(Keyring((RingKey(0, SYNC), RingKey(1, NEXT)), 0, bytes(32)))
SYN_BYTES = 60


@contextmanager
def both_gateways(config, gw1_keys=(SYNC, RAFT), gw2_keys=(SYNC, RAFT)):
    """Enter a namespace with both gateways' addresses on sync1, and write their keys."""
    with empty_namespace() as space, entered(space):
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        for node, (sync_key, raft_key) in (("gw1", gw1_keys), ("gw2", gw2_keys)):
            paths = NodePaths(node)
            paths.etc.mkdir()
            write_atomically(paths.sync_key, sync_key, mode=0o600)
            write_atomically(paths.raft_key, raft_key, mode=0o600)
            address = config.nodes[node].links["sync1"].address.ip
            subprocess.run(["ip", "address", "add", str(address), "dev", "lo"], check=True)
        yield


@pytest.mark.parametrize(
    ("sync", "raft", "answered"),
    [(SYNC, RAFT, True), (NEXT, RAFT, True), (RAFT, RAFT, False), (SYNC, SYNC, False)],
    ids=["the same keys", "in a rotation", "a witness's keys", "the sync key alone"],
)
def test_megabytes_over_the_second_link(tmp_path, monkeypatch, sync, raft, answered):
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path))
    config, request, heard = load_cluster(FOLDER / "cluster.yaml"), os.urandom(8 << 20), []

    async def answer(said):
        heard.append(said)
        return said[::-1]

    async def ask():
        server, client = (
            PolicyChannel(config, NodePaths(node), answer) for node in ("gw1", "gw2")
        )
        await server.listen()
        said = await client.ask("gw1", request, 20)
        server.close()
        return said == request[::-1], len(heard), server.refused

    with both_gateways(config, gw1_keys=(ROTATING, RAFT), gw2_keys=(sync, raft)):
        assert asyncio.run(ask()) == ((True, 1, 0) if answered else (False, 0, 1))


def test_idle_connections_make_room_for_a_gateway(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path))
    monkeypatch.setattr("hafw.runtime.channel.GREET_S", 60)
    config = load_cluster(FOLDER / "cluster.yaml")
    addresses = {
        node: str(config.nodes[node].links["sync1"].address.ip) for node in ("gw1", "gw2")
    }

    async def ask():
        asked, may_answer = asyncio.Event(), asyncio.Event()

        async def answer(said):
            if said == b"before":
                asked.set()
                await may_answer.wait()
            return said

        async def idle():
            reader, writer = await asyncio.open_connection(addresses["gw1"], config.raft.port)
            await reader.read(1)
            return reader, writer

        server, client = (PolicyChannel(config, NodePaths(node), answer) for node in addresses)
        await server.listen()
        slow = asyncio.create_task(client.ask("gw1", b"before", 20))
        await asked.wait()
        idlers = [await idle() for _ in range(2 * CONNECTIONS_MAX)]
        answers = [await client.ask("gw1", b"after", 20)]
        may_answer.set()
        answers.append(await slow)
        async with asyncio.timeout(5):
            await idlers[0][0].read()  # The oldest was closed.
        for _, writer in idlers:
            writer.close()
        server.close()
        return answers

    with both_gateways(config):
        assert asyncio.run(ask()) == [b"after", b"before"]


def test_lost_syns_are_repeated_only_to_a_node_that_has_answered(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path))
    config = load_cluster(FOLDER / "cluster.yaml")

    async def echo(request):
        return request

    async def ask_with_losses(losses):
        server, client = (PolicyChannel(config, NodePaths(node), echo) for node in ("gw1", "gw2"))
        await server.listen()
        answers = []
        for count in losses:
            rules = f"""
              add table lossy; flush table lossy
              add chain lossy input {{ type filter hook input priority 0; }}
              add rule lossy input tcp flags == syn quota until {SYN_BYTES * count + 1} bytes drop
            """
            await asyncio.to_thread(subprocess.run, ["nft", rules], check=True)
            answers.append(await client.ask("gw1", b"hello", 20))
        server.close()
        return answers

    with both_gateways(config):
        assert asyncio.run(ask_with_losses([0, 2, 100, 1])) == [b"hello", b"hello", None, None]
