"""Test `hafwctl cluster token` without a cluster."""

import random
import secrets

from click.testing import CliRunner

from cluster.raft.state import hash_token
from hafw.cli import cluster, node
from hafw.cli.main import cli


def test_node_join_never_takes_a_token_for_an_option(monkeypatch):
    proposed = []
    monkeypatch.setattr(secrets, "token_bytes", random.Random(0).randbytes)
    monkeypatch.setattr(cluster, "require_root", lambda: None)
    monkeypatch.setattr(cluster, "find_scope", lambda *_: None)
    monkeypatch.setattr(cluster, "ask_raft", lambda _: ("gw1", None))
    monkeypatch.setattr(cluster, "propose", lambda _, command: proposed.append(command))
    for _ in range(300):
        token = CliRunner().invoke(cli, ["cluster", "token"]).stdout.strip()
        assert hash_token(token) in repr(proposed[-1])
        assert node.join.make_context("join", [token]).params["given"] == token
