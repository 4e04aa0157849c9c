"""Test that today's readers open what each release has stored: see tests/stored/README.md."""

import shutil
from ipaddress import ip_address

import pytest

from cluster.leased.era_file import read_era
from cluster.leased.tuning_file import read_tuning
from cluster.leased.voters_file import read_voters
from cluster.raft.journal import Journal, read_dump
from cluster.raft.log import REGULAR
from cluster.raft.state import State, decode_command, decode_state
from cluster.raft.state_machine import apply, find_group
from hafw.base.crypto.keyring import read_key, read_keyring
from hafw.base.paths import NodePaths
from hafw.config.load import parse_cluster
from hafw.config.sections import VoterSet
from hafw.features.providers.memory import LineMemory
from hafw.features.services.disk import stored_bundle
from hafw.features.tunnels.rules import read_stored
from hafw.ledger.cluster_text import starting_text
from hafw.ledger.files import CLOCK, PolicyStore
from hafw.ledger.revisions import read_revision
from hafw.node.restart.roll_file import read_last_upgrade, read_roll_file
from hafw.node.web.tokens import read_revocations, read_tokens
from hafw.policy.loader.stored_access import _read_access
from hafw.policy.reader import load_policy
from hafw.policy.sets.blocked_hosts import blocked_macs
from hafw.policy.sets.clock import StoredClock
from hafw.policy.sets.kernel_sets import read_lists
from hafw.tools.setup.backup_file import decode_backup, restored_lists
from tests.support.paths import ROOT

STORED = ROOT / "tests/stored"
COMMITS = ("17b8730", "52ede1a", "406c472b", "0ea2237b", "c0cf4af1", "b2c44758", "d3cd9bcf")
BANNED = ip_address("198.18.0.7").packed


def since(commit):
    return pytest.mark.parametrize("commit", COMMITS[COMMITS.index(commit) :])


@pytest.fixture
def paths(commit, tmp_path, monkeypatch):
    """Return the paths of a gateway that has a copy of the commit's sample."""
    for root in ("run", "lib", "etc"):
        monkeypatch.setenv(f"HAFW_{root.upper()}_ROOT", str(tmp_path / root))
    paths = NodePaths("gw1")
    shutil.copytree(STORED / commit / "lib", paths.lib)
    shutil.copytree(STORED / commit / "etc", paths.etc)
    for file in paths.etc.iterdir():
        file.chmod(0o600)  # Git does not keep the mode.
    return paths


def starting_config(paths, commit):
    """Return the configuration of a start. Only the samples without revisions have the file."""
    file = STORED / commit / "cluster.yaml"
    return parse_cluster(file, starting_text(paths, file, cold=True))


def test_every_sample_is_tested():
    assert {path.name for path in STORED.iterdir() if path.is_dir()} == set(COMMITS)


@since("17b8730")
def test_keys_era_and_voters(paths):
    assert read_key(paths.lease_key) != read_key(paths.raft_key)
    assert len(read_keyring(paths.sync_key).keys) == 1
    assert read_era(paths.era) >= 1
    record, error = read_voters(paths.voters, VoterSet(id=1, members=(7,)), first_start=False)
    assert error == ""
    assert record.current.members == (1, 2, 9)


@since("17b8730")
def test_the_raft_journal_gives_the_group_its_order(paths):
    directory = paths.lib / "raft"
    journal = Journal(directory, directory, print)
    entries = journal[:]
    journal._destroy()
    assert journal.amnesia == ""
    assert journal.getCurrentTerm() >= 1
    state = State()
    if (directory / "dump").exists():
        state = decode_state(read_dump(directory / "dump")[0])
    for content, _, _ in entries:
        if content.startswith(REGULAR):
            state, _ = apply(state, decode_command(content.removeprefix(REGULAR)))
    assert find_group(state, "main").preferred == ("gw2", "gw1")


@since("52ede1a")
def test_the_policies_and_the_live_lists(paths, commit):
    store = PolicyStore(paths)
    config = starting_config(paths, commit)
    head = store.ledger().head
    policies = [load_policy(store.path(revision.pack), config) for revision in head.history]
    assert "banned" not in policies[0].addresses
    assert "banned" in policies[-1].addresses
    assert [span[0] for span in read_lists(store)["live_banned_4"]] == [BANNED]
    assert not store.damaged


@since("406c472b")
def test_the_revision_and_the_api_tokens(paths, commit):
    assert starting_config(paths, commit).metrics.rules_max == 7
    assert [(token.name, token.scope) for token in read_tokens(paths)] == [("sample", "read")]


@since("406c472b")
def test_the_backup(paths, commit):
    backup = decode_backup((STORED / commit / "backup").read_bytes(), "backup")
    assert backup.cluster == read_revision(paths).text
    assert "banned" in backup.policy
    assert [span[0] for span in restored_lists(backup)["live_banned_4"]] == [BANNED]
    assert tuple(backup.groups["main"].order) == ("gw2", "gw1")
    assert backup.keys["sync.key"] == paths.sync_key.read_bytes()
    assert backup.api


@since("0ea2237b")
def test_the_pledge(paths):
    record, _ = read_voters(paths.voters, VoterSet(id=1, members=(7,)), first_start=False)
    assert record.pledge.is_engaged


@since("c0cf4af1")
def test_the_files_of_services(paths, commit):
    store = PolicyStore(paths)
    files = stored_bundle(store, store.ledger().head.services).files
    assert files["/etc/sample.conf"].content == b"sample\n"
    assert decode_backup((STORED / commit / "backup").read_bytes(), "backup").services == files


@pytest.mark.parametrize("commit", ["c0cf4af1"])
def test_the_older_quorum_keys(paths, commit):
    assert starting_config(paths, commit).quorum == "take-over"


@pytest.mark.parametrize("commit", ["b2c44758"])
def test_the_upgrade_the_provider_and_the_vlan(paths, commit):
    roll = read_roll_file(paths)
    assert (roll.done, roll.pending) == (("gw2",), ("gw1", "wit"))
    assert roll.upgrade.work.system
    assert read_last_upgrade(paths).leader == "gw1"
    memory = LineMemory(paths, "cable", "line", now=0.0)
    assert memory.prefix == "2001:db8:aa::/48"
    assert list(memory.advertised["lan"]) == ["2001:db8:aa:1::/64"]
    assert starting_config(paths, commit).vlans["guest"].id == 30


@since("d3cd9bcf")
def test_the_tuning_the_revocations_and_the_tunnels(paths):
    assert read_tuning(paths.lease_tuning).lease_ms == 60
    assert list(read_revocations(paths).values()) == [1]
    assert [(found.to, found.tunnel) for found in read_stored(paths).networks] == [
        ("10.66.0.0/24", "wg0")
    ]


@since("d3cd9bcf")
def test_the_comments_the_blocked_mac_and_the_access_without_a_policy(paths):
    store = PolicyStore(paths)
    assert store.ledger().head.history[1].comment == "a list of bans"
    assert list(blocked_macs(read_lists(store))) == [0x0200_0000_0130]
    assert store.read(CLOCK, StoredClock)
    assert _read_access(paths).ssh.sources == (("192.0.2.0", "192.0.2.255"),)
