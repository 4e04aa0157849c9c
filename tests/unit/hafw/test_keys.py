"""Test that keys are created once, are equal on all nodes and are not overwritten by accident."""

import os
from contextlib import nullcontext

import pytest
from click.testing import CliRunner

from hafw.base.crypto.keyring import read_key
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.key import key
from hafw.features.membership.keys import init_keys
from tests.support.paths import ROOT


@pytest.fixture(autouse=True)
def _roots(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path / "etc"))


def test_a_gateway_gets_three_different_keys_that_only_it_may_read():
    paths = NodePaths("gw1")
    three = [paths.lease_key, paths.sync_key, paths.raft_key]
    assert init_keys(paths) == three
    assert len({read_key(path) for path in three}) == 3
    for path in three:
        assert path.stat().st_mode & 0o777 == 0o600
    assert paths.etc.stat().st_mode & 0o777 == 0o700
    assert sorted(os.listdir(paths.etc)) == ["lease.key", "raft.key", "sync.key"]


def test_the_witness_never_gets_the_sync_key():
    source, witness = NodePaths("gw1"), NodePaths("wit")
    init_keys(source)
    init_keys(witness, role="witness", source=source.etc)
    assert sorted(os.listdir(witness.etc)) == ["lease.key", "raft.key"]
    assert read_key(witness.lease_key) == read_key(source.lease_key)


def test_a_gateway_made_a_witness_loses_the_sync_key():
    paths = NodePaths("gw1")
    init_keys(paths)
    init_keys(paths, role="witness", force=True)
    assert sorted(os.listdir(paths.etc)) == ["lease.key", "raft.key"]


def test_copies_are_the_same():
    one, two = NodePaths("gw1"), NodePaths("gw2")
    init_keys(one)
    init_keys(two, source=one.etc)
    assert read_key(one.lease_key) == read_key(two.lease_key)
    assert read_key(one.sync_key) == read_key(two.sync_key)


def test_existing_keys_are_refused_and_left_alone():
    paths = NodePaths("gw1")
    init_keys(paths)
    before = read_key(paths.lease_key)
    paths.sync_key.unlink()
    with pytest.raises(RefusedError, match=r"raft\.key exist; nothing was changed"):
        init_keys(paths)
    assert read_key(paths.lease_key) == before
    assert not paths.sync_key.exists(), "half of a refused command was done"


def test_missing_makes_only_what_a_newer_release_wants():
    one, two = NodePaths("gw1"), NodePaths("gw2")
    init_keys(one)
    init_keys(two, source=one.etc)
    two.raft_key.unlink()
    before = read_key(two.lease_key)
    assert init_keys(two, source=one.etc, missing=True) == [two.raft_key]
    assert read_key(two.raft_key) == read_key(one.raft_key)
    assert read_key(two.lease_key) == before
    assert init_keys(two, missing=True) == []


def test_force_replaces_both():
    paths = NodePaths("gw1")
    init_keys(paths)
    before = read_key(paths.lease_key), read_key(paths.sync_key)
    init_keys(paths, force=True)
    assert read_key(paths.lease_key) != before[0]
    assert read_key(paths.sync_key) != before[1]


def test_a_bad_source_changes_nothing():
    one, two = NodePaths("gw1"), NodePaths("gw2")
    init_keys(one)
    one.sync_key.write_bytes(b"short")
    with pytest.raises(StateError, match="has 5 bytes"):
        init_keys(two, source=one.etc)
    assert not two.etc.exists()


@pytest.mark.parametrize("name", ["../x", "", "GW1", "a" * 33, "gw1/..", "gw1\n"])
def test_a_name_that_leads_elsewhere_is_refused(name):
    with pytest.raises(RefusedError, match="cannot be a node's name"):
        NodePaths(name)


@pytest.mark.parametrize("relays", [False, True])
def test_a_rotation_says_that_it_keeps_the_secret_of_the_relay(monkeypatch, relays):
    paths = NodePaths("gw1")
    init_keys(paths)
    rotated = {"gateways": ["gw1", "gw2"], "key": 1, "fingerprint": 7}
    monkeypatch.setattr("hafw.cli.key.require_root", lambda: None)
    monkeypatch.setattr("hafw.cli.key.running_gateway", lambda _: paths)
    monkeypatch.setattr("hafw.features.operations.scope.ask_gateway", lambda *_: rotated)
    monkeypatch.setenv("HAFW_CONFIG", str(ROOT / "hafw/lab/cluster.yaml"))
    monkeypatch.setattr("hafw.runtime.clients.namespace.node_namespace", lambda *_: nullcontext())
    monkeypatch.setattr(
        "hafw.config.attraction.routed.RELAY_DEVICE", "lo" if relays else "missing"
    )
    result = CliRunner().invoke(key, ["rotate", "--node", "gw1"])
    assert result.exit_code == 0, result.output
    assert ("replace all keys" in result.stderr) == relays
