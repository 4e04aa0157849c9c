"""Test that the revocation of an API token reaches every node, with real files and commands."""

import asyncio
import json
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from hafw.base.errors import PeerError
from hafw.base.paths import NodePaths
from hafw.cli import api
from hafw.node.web import audit, tokens
from hafw.node.web import revocations as token_revocations
from hafw.node.web.revocations import RevocationSharing

NODES = ("gw1", "gw2", "wit")
SECRET = "s" * 40


class Cluster:
    """Three nodes whose channels call each other directly, unless a node is `away`."""

    def __init__(self):
        self.away = set()
        self.handlers = {}
        self.sharing = {name: RevocationSharing(self.peers(name)) for name in NODES}

    def peers(self, name):
        async def ask_about(other, _topic, request, _timeout_s):
            return None if {name, other} & self.away else await self.handlers[other](request)

        def serve(_topic, handler):
            self.handlers[name] = handler

        return SimpleNamespace(
            config=SimpleNamespace(nodes=NODES, api=SimpleNamespace(enabled=True)),
            paths=NodePaths(name),
            channel=SimpleNamespace(ask_about=ask_about, serve=serve),
            leased=True,
            heard=lambda: [other for other in NODES if not {name, other} & self.away],
        )

    def tick(self):
        """Run one pass of each gateway's loops."""
        for gateway in NODES[:2]:
            sharing = self.sharing[gateway]
            for loop in (sharing, *sharing._exchange._loops.values()):
                asyncio.run(loop.reconcile())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Return a cluster whose nodes all have the token `ci`, as 0.11.0 has stored it."""
    for root in ("LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr(api, "_local_nodes", lambda node, _file: [NodePaths(node)])
    stored = {"name": "ci", "scope": "read", "sha256": tokens.hash_secret(SECRET), "created": ""}
    for paths in map(NodePaths, NODES):
        paths.etc.mkdir(parents=True)
        tokens.tokens_file(paths).write_text(json.dumps([stored]))
    made = Cluster()
    made.tick()
    return made


def run(node, words):
    done = CliRunner().invoke(api.api, ["token", *words.split(), "--node", node], input=SECRET)
    assert done.exit_code == 0, done.output


def accepting():
    return [
        name for name in NODES if tokens.find_token(tokens.read_tokens(NodePaths(name)), SECRET)
    ]


@pytest.mark.parametrize("away", ["gw2", "wit"])
def test_a_revocation_reaches_all_nodes_and_one_that_was_away(cluster, away):
    assert accepting() == list(NODES)
    cluster.away = {away}
    run("gw1", "revoke ci")
    cluster.tick()
    assert accepting() == [away]

    cluster.away = set()
    cluster.tick()
    assert accepting() == []
    assert [row["event"] for row in audit.read_records(NodePaths(away))] == ["token_revoked"]


def test_a_revocation_on_the_witness_is_fetched_in_the_next_round(cluster):
    run("wit", "revoke ci")
    Cluster().tick()
    assert accepting() == []


def test_a_token_that_is_added_again_stays_until_it_is_revoked_again(cluster):
    run("gw1", "revoke ci")
    run("gw1", "add ci --scope write --from -")
    cluster.tick()
    run("gw2", "add ci --scope write --from -")
    cluster.tick()
    assert accepting() == ["gw1", "gw2"]

    run("gw2", "revoke ci")
    cluster.tick()
    assert accepting() == []


def test_a_full_list_does_not_grow_and_still_ends_a_token(cluster, monkeypatch):
    monkeypatch.setattr(tokens, "REVOCATIONS_MAX", 2)
    asyncio.run(cluster.handlers["gw2"](msgspec.msgpack.encode({"a": 1, "b": 1, "c": 1})))
    run("gw1", "revoke ci")
    cluster.tick()
    assert accepting() == []
    assert len(tokens.read_revocations(NodePaths("gw2"))) == 2


@pytest.mark.parametrize(
    "message",
    [b"\xc1", msgspec.msgpack.encode({"a": -1}), bytes(token_revocations.MESSAGE_BYTES_MAX + 1)],
    ids=["damaged", "negative", "long"],
)
def test_a_malformed_message_is_refused(cluster, message):
    with pytest.raises(PeerError):
        asyncio.run(cluster.handlers["gw2"](message))
