"""Test how API tokens and their revocations reach other nodes, with real files and commands."""

import asyncio
import json
import random
import shutil
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from hafw.base.errors import PeerError, RefusedError
from hafw.base.paths import NodePaths
from hafw.cli import api
from hafw.node.web import audit, token_sharing, tokens
from hafw.node.web.token_sharing import REVOCATIONS_TOPIC, TOKENS_TOPIC, TokenSharing

NODES = ("gw1", "gw2", "wit")
SECRET = "s" * 40


class Cluster:
    """Three nodes whose channels call each other directly, unless a node is `away`."""

    def __init__(self):
        self.away = set()
        self.handlers = {}
        self.sharing = {name: TokenSharing(self.peers(name)) for name in NODES}

    def peers(self, name):
        async def ask_about(other, topic, request, _timeout_s):
            if {name, other} & self.away:
                return None
            if (other, topic) not in self.handlers:
                raise RefusedError("it runs an earlier release")
            return await self.handlers[other, topic](request)

        def serve(topic, handler):
            self.handlers[name, topic] = handler

        return SimpleNamespace(
            config=SimpleNamespace(nodes=NODES, api=SimpleNamespace(enabled=True)),
            names=NODES[:2],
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
    monkeypatch.setattr("os.fsync", lambda _fd: None)
    monkeypatch.setattr("os.fdatasync", lambda _fd: None)
    for root in ("LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr(api, "_local_nodes", lambda node, _file: [NodePaths(node)])
    stored = {"name": "ci", "scope": "read", "sha256": tokens.hash_secret(SECRET), "created": ""}
    for paths in map(NodePaths, NODES):
        paths.etc.mkdir(parents=True)
        if paths.node != "wit":
            paths.sync_key.touch()
        tokens.local_file(paths).write_text(json.dumps([stored]))
    made = Cluster()
    made.tick()
    return made


def run(node, words, secret=SECRET, code=0):
    done = CliRunner().invoke(api.api, ["token", *words.split(), "--node", node], input=secret)
    assert done.exit_code == code, done.output
    return done.stdout.strip()


def rights(secret):
    """Return what a token allows on each node that accepts it."""
    found = {
        name: tokens.find_token(tokens.read_tokens(NodePaths(name)), secret) for name in NODES
    }
    return {name: tokens.format_scopes(token.scopes) for name, token in found.items() if token}


def accepting():
    return list(rights(SECRET))


def replace_machine(cluster, name):
    paths = NodePaths(name)
    shutil.rmtree(paths.etc)
    paths.etc.mkdir()
    paths.sync_key.touch()
    cluster.sharing[name] = TokenSharing(cluster.peers(name))


def test_a_token_is_valid_on_all_gateways_and_outlives_both_machines(cluster):
    secret = run("gw1", "add desk --scope hosts --scope write")
    for name in ("gw1", "gw2"):
        cluster.tick()
        replace_machine(cluster, name)
    cluster.tick()
    assert rights(secret) == {"gw1": "write,hosts", "gw2": "write,hosts"}


def test_a_gateway_that_was_away_gives_no_revoked_token_to_a_new_machine(cluster):
    secret = run("gw1", "add desk")
    cluster.tick()
    stale = msgspec.msgpack.encode(tokens.read_shared(NodePaths("gw2")))
    cluster.away = {"gw2"}
    run("gw1", "revoke desk")
    cluster.tick()
    replace_machine(cluster, "gw1")
    cluster.tick()  # Only the witness remembers.
    asyncio.run(cluster.handlers["gw1", TOKENS_TOPIC](stale))
    assert rights(secret) == {"gw2": "read"}
    cluster.away = set()
    cluster.tick()
    assert rights(secret) == {}


def test_an_earlier_token_gains_neither_a_node_nor_a_scope(cluster):
    tokens.local_file(NodePaths("gw2")).unlink()
    run("gw1", "add ci --from -")  # A script that adds it again must not widen it either.
    cluster.tick()
    assert rights(SECRET) == {"gw1": "read", "wit": "read"}
    run("gw2", "add ci --scope write --scope hosts --from -")
    cluster.tick()
    assert rights(SECRET) == {"gw1": "read", "gw2": "write,hosts", "wit": "read"}


def test_a_witness_neither_gives_nor_gets_tokens(cluster):
    own = run("wit", "add own --scope write")
    run("wit", "add desk --scope hosts", code=1)
    cluster.tick()
    assert rights(own) == {"wit": "write"}
    assert ("wit", TOKENS_TOPIC) not in cluster.handlers


def test_tokens_with_one_name_keep_their_own_scopes_and_are_revoked_together(cluster):
    reader, writer = run("gw1", "add desk"), run("gw2", "add desk --scope write")
    cluster.tick()
    assert rights(reader) == {"gw1": "read", "gw2": "read"}
    assert rights(writer) == {"gw1": "write", "gw2": "write"}
    run("gw2", "revoke desk")
    cluster.tick()
    assert rights(reader) == rights(writer) == {}


def test_one_value_that_was_added_twice_allows_only_what_both_allow(cluster):
    run("gw1", "add one --scope write --from -", "v" * 40)
    run("gw2", "add two --scope read --scope hosts --from -", "v" * 40)
    cluster.tick()
    assert rights("v" * 40) == {"gw1": "read", "gw2": "read"}


def test_a_gateway_of_an_earlier_release_still_exchanges_revocations(cluster):
    del cluster.handlers["gw2", TOKENS_TOPIC], cluster.sharing["gw2"]._exchange._loops["gw1"]
    secret = run("gw1", "add desk")
    run("gw1", "revoke ci")
    cluster.tick()
    assert (accepting(), rights(secret)) == ([], {"gw1": "read"})
    assert not cluster.sharing["gw1"]._exchange._loops["gw2"]._pending_since


@pytest.mark.parametrize("seed", range(8))
def test_after_any_history_the_gateways_accept_exactly_the_tokens_not_revoked(cluster, seed):
    rng = random.Random(seed)
    valid, revoked = set(), set()
    for _ in range(25):
        node, name = rng.choice(NODES[:2]), rng.choice("abc")
        match rng.choice(["add", "revoke", "away", "tick"]):
            case "add":
                valid |= {run(node, f"add {name}")} - {""}
            case "revoke":
                stored = [at for at in tokens.read_tokens(NodePaths(node)) if at.name == name]
                revoked |= {secret for secret in valid if tokens.find_token(stored, secret)}
                run(node, f"revoke {name}")
            case "away":
                cluster.away ^= {rng.choice(NODES)}
            case "tick":
                cluster.tick()
    cluster.away = set()
    cluster.tick()
    for secret in valid:
        assert list(rights(secret)) == ([] if secret in revoked else ["gw1", "gw2"])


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


def test_a_full_list_takes_only_the_revocations_of_its_own_tokens(cluster, monkeypatch):
    monkeypatch.setattr(tokens, "REVOCATIONS_MAX", 2)
    asyncio.run(
        cluster.handlers["gw2", REVOCATIONS_TOPIC](
            msgspec.msgpack.encode({"a": 1, "b": 1, "c": 1})
        )
    )
    run("gw1", "revoke ci")
    cluster.tick()
    assert accepting() == []
    assert tokens.read_revocations(NodePaths("gw2")).keys() == {
        "a",
        "b",
        tokens.hash_secret(SECRET),
    }


@pytest.mark.parametrize(
    "message",
    [b"\xc1", msgspec.msgpack.encode({"a": -1}), bytes(token_sharing.MESSAGE_BYTES_MAX + 1)],
    ids=["damaged", "negative", "long"],
)
@pytest.mark.parametrize("topic", [REVOCATIONS_TOPIC, TOKENS_TOPIC])
def test_a_malformed_message_is_refused(cluster, topic, message):
    with pytest.raises(PeerError):
        asyncio.run(cluster.handlers["gw2", topic](message))
