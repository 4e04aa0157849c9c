"""Test how a gateway handles stored revisions that are damaged, obsolete or foreign."""

import os

import pytest

from hafw.base.paths import NodePaths
from hafw.features.ruleset.manager import hash_of_files
from hafw.ledger.decisions import Decision, PolicyLedger
from hafw.ledger.files import LEDGER, PolicyStore, encode_with_checksum
from hafw.tools.setup.node_files import NodeFiles, install_files

KEPT = PolicyLedger(Decision(7, "id"))


@pytest.fixture
def store(tmp_path, monkeypatch):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    store = PolicyStore(NodePaths("gw1"))
    store.write(LEDGER, encode_with_checksum(KEPT))
    return store


def test_what_is_damaged_is_not_believed(store):
    name = store.stage(b"id")
    assert (store.ledger(), store.pack(name)) == (KEPT, b"id")
    for file in map(store.path, (LEDGER, name)):
        file.write_bytes(file.read_bytes().replace(b"id", b"ie"))
    assert (store.ledger(), store.pack(name), store.damaged) == (PolicyLedger(), None, {LEDGER})


def test_old_packs_go_unless_they_are_needed(store):
    needed, old, young = names = [*map(store.stage, (b"needed", b"old", b"young"))]
    for name in (needed, old, LEDGER):
        os.utime(store.path(name), (0, 0))
    store.tidy([needed])
    assert [*map(store.pack, names)] == [b"needed", None, b"young"]
    assert [*map(store.on_disk, (needed, LEDGER, young))] == [True, True, False]


def test_a_pack_that_goes_to_the_disk_stays_where_a_worker_was_sent(store):
    file = store.path(name := store.stage(b"pack"))
    store.tidy([name])
    assert (store.on_disk(name), file.read_bytes()) == (True, b"pack")


def test_a_machine_that_is_set_up_with_other_keys_forgets(store):
    for kept in (PolicyLedger(), KEPT):
        install_files(NodeFiles("gw1", "cluster", "policy", {"sync.key": bytes(32)}))
        assert store.ledger() == kept
        store.write(LEDGER, encode_with_checksum(KEPT))


def test_an_edit_of_an_included_file_is_an_edit_of_the_policy(tmp_path):
    (policy := tmp_path / "policy.yaml").write_text("nft: [main.nft]\n")
    (tmp_path / "main.nft").write_text('include "*.nft"\n')
    before = hash_of_files(policy)
    (tmp_path / "more.nft").write_text("table ip more {}\n")
    assert hash_of_files(policy) != before
