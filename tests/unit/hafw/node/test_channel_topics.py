"""Test topics and the witness on hafwd's channel, with links on loopback addresses."""

import asyncio
import socket

import pytest

from hafw.base.durable import write_atomically
from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.config.load import parse_cluster
from hafw.runtime.channel import PolicyChannel
from tests.support.own_lab import FOLDER

KEYS = {"sync.key": b"s" * 32, "raft.key": b"r" * 32, "lease.key": b"l" * 32}
WITNESS_KEYS = {name: KEYS[name] for name in ("raft.key", "lease.key")}


@pytest.fixture
def ask(tmp_path, monkeypatch):
    """Return a function that sends one request from a client with these keys to a server."""
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path))
    monkeypatch.setattr("hafw.runtime.channel.CONNECT_S", 20)
    monkeypatch.setattr("hafw.runtime.channel.GREET_S", 20)

    async def policy(_):
        return b"policy"

    async def echo(request):
        return request

    async def run(client, keys, server, topic, port):
        text = (FOLDER / "cluster.yaml").read_text().replace("203.0.113.", "127.0.113.")
        config = parse_cluster(FOLDER, f"{text}raft: {{port: {port}}}\n")
        for node, own in ((client, keys), (server, WITNESS_KEYS if server == "wit" else KEYS)):
            NodePaths(node).etc.mkdir()
            for name, key in own.items():
                write_atomically(NodePaths(node).etc / name, key, mode=0o600)
        asking, serving = (PolicyChannel(config, NodePaths(n), policy) for n in (client, server))
        serving.serve("echo", echo)
        await serving.listen()
        try:
            if topic:
                return await asking.ask_about(server, topic, b"hello", 20)
            return await asking.ask(server, b"hello", 20)
        finally:
            serving.close()

    with socket.create_server(("127.0.0.1", 0)) as reserved:
        yield lambda *how: asyncio.run(run(*how, reserved.getsockname()[1]))


@pytest.mark.parametrize(
    ("client", "keys", "server", "topic", "answer"),
    [
        ("gw1", KEYS, "gw2", "echo", b"hello"),
        ("gw1", KEYS, "gw2", "", b"policy"),
        ("gw1", KEYS, "wit", "echo", b"hello"),
        ("gw1", KEYS, "wit", "", b""),
        ("gw1", KEYS | {"lease.key": KEYS["raft.key"]}, "wit", "echo", None),
        ("wit", WITNESS_KEYS, "gw1", "echo", None),
        ("wit", WITNESS_KEYS | {"sync.key": KEYS["lease.key"]}, "gw1", "echo", None),
    ],
)
def test_who_is_answered(ask, client, keys, server, topic, answer):
    assert ask(client, keys, server, topic) == answer


def test_an_unknown_topic_is_refused(ask):
    with pytest.raises(RefusedError):
        ask("gw1", KEYS, "gw2", "later")
