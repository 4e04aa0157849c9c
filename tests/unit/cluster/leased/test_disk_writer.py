"""Test how hafw-leased writes and restores its era file and voters file.

The era file must never record that a voters file exists before it does.
"""

import shutil
import socket
import time
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from cluster.lease.events import EraFailed, EraPersisted, VoterRecord, VotersPersisted
from cluster.leased.disk_writer import DiskWriter
from cluster.leased.era_file import had_voters, read_era
from cluster.leased.longest_file import read_longest_ms
from cluster.leased.voters_file import read_voters, write_voters
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.sections import VoterSet

FOUNDERS = VoterRecord(VoterSet(id=1, members=(1, 2, 9)))
CONFIG = cast(ClusterConfig, SimpleNamespace(quorum="majority", voters=FOUNDERS.current))
LATER = VoterRecord(VoterSet(id=4, members=(1, 2)))
TOLD = VoterRecord(LATER.current, VoterSet(id=5, members=(1, 2, 9)))


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr(NodePaths, "lib", tmp_path)
    return NodePaths("gw1")


def ended(wake):
    wake.settimeout(10)
    wake.recv(1)


def test_first_era_brings_the_voters_file_and_leaves_one_that_is_there(paths):
    heard, wake = socket.socketpair()
    writer = DiskWriter(paths, wake, CONFIG)
    writer.write_era(3)
    ended(heard)
    assert writer.finished() == [EraPersisted(3)]
    assert had_voters(paths.era)
    assert paths.voters.exists()
    found = read_voters(paths.voters, LATER.current, first_start=False)
    assert found == (VoterRecord.newcomer(LATER.current), "")
    writer.write_voters(LATER)
    ended(heard)
    writer.write_era(4)
    ended(heard)
    assert writer.finished() == [VotersPersisted(LATER), EraPersisted(4)]
    assert read_era(paths.era) == 4
    assert read_voters(paths.voters, FOUNDERS.current, first_start=False) == (LATER, "")
    for end in (heard, wake):
        end.close()


def test_a_voters_file_that_vanished_is_put_back_as_it_was_told(paths):
    heard, wake = socket.socketpair()
    writer = DiskWriter(paths, wake, CONFIG)
    assert writer.begin() == ""
    writer.write_voters(TOLD)
    ended(heard)
    paths.voters.unlink()
    writer.write_era(7)
    ended(heard)
    assert writer.finished() == [VotersPersisted(TOLD), EraPersisted(7)]
    assert read_voters(paths.voters, FOUNDERS.current, first_start=False) == (TOLD, "")
    for end in (heard, wake):
        end.close()


@pytest.mark.parametrize("removed", ["era", "voters", ""])
def test_what_is_removed_under_the_process_is_written_again(paths, removed):
    heard, wake = socket.socketpair()
    with heard, wake:
        writer = DiskWriter(paths, wake, CONFIG)
        assert writer.begin() == ""
        writer.write_voters(TOLD)
        ended(heard)
        writer.write_era(7)
        ended(heard)
        assert (writer.restore_missing(), writer.conditions()) == ("", [])
        if removed:
            (paths.lib / removed).unlink()
        else:
            shutil.rmtree(paths.lib)
        said = writer.restore_missing()
        assert said.startswith(f"{paths.lib / (removed or 'voters')}")
        assert said.endswith(" and has been written again")
        assert [alarm.code for alarm in writer.conditions()] == ["state_files_restored"]
        assert writer.restore_missing() == ""
        again = DiskWriter(paths, wake, CONFIG)
        assert (again.era, again.record, again.wrong) == (7, TOLD, "")


def test_what_cannot_be_written_again_is_an_alarm_until_it_can(paths):
    heard, wake = socket.socketpair()
    with heard, wake:
        writer = DiskWriter(paths, wake, CONFIG)
        assert writer.begin() == ""
        shutil.rmtree(paths.lib)
        paths.lib.write_text("no folder")
        assert "cannot write it again (" in writer.restore_missing()
        assert writer.conditions()[0].fields["directory"] == str(paths.lib)
        paths.lib.unlink()
        assert writer.restore_missing().endswith(" and has been written again")
        assert read_era(paths.era) == 1


def test_two_nodes_get_back_the_set_that_their_file_named(paths):
    write_voters(paths.voters, LATER)
    heard, wake = socket.socketpair()
    with heard, wake:
        writer = DiskWriter(paths, wake, PAIR)
        assert writer.begin() == ""
        paths.voters.unlink()
        writer.restore_missing()
        assert DiskWriter(paths, wake, CONFIG).record == LATER


def test_no_era_without_a_voters_file(paths):
    (paths.lib / ".voters.new").mkdir()
    heard, wake = socket.socketpair()
    writer = DiskWriter(paths, wake, CONFIG)
    writer.write_era(3)
    ended(heard)
    assert writer.finished() == [EraFailed(3, "Is a directory")]
    assert read_era(paths.era) == 0
    for end in (heard, wake):
        end.close()


PAIR = cast(
    ClusterConfig, SimpleNamespace(quorum="two-node", voters=VoterSet(id=1, members=(1, 2)))
)


@pytest.mark.parametrize(
    ("record", "fault"),
    [
        (FOUNDERS, "voters 1 and 2 alone, and voter set 1 is nodes 1, 2, 9"),
        (
            VoterRecord(LATER.current, VoterSet(id=5, members=(1, 2, 9))),
            "voter set 5 is nodes 1, 2, 9",
        ),
        (
            VoterRecord(LATER.current, lost=True),
            "this node has lost its voters file, and was not added again",
        ),
        (VoterRecord.newcomer(LATER.current), "this node was to found a cluster with another"),
    ],
)
def test_one_of_two_does_not_act_alone_if_others_may_hold_the_group(paths, record, fault):
    """The witness is still a voter, or may become one together with the other gateway.

    Those two would form a majority beside the node that decides alone.
    """
    write_voters(paths.voters, record)
    heard, wake = socket.socketpair()
    said = f"quorum: two-node.* {fault}"
    with heard, wake, pytest.raises(StateError, match=said):
        DiskWriter(paths, wake, PAIR)
    assert read_voters(paths.voters, LATER.current, first_start=False) == (record, "")


def test_two_nodes_keep_their_set_and_the_file_that_names_just_them(paths):
    heard, wake = socket.socketpair()
    with heard, wake:
        first = DiskWriter(paths, wake, PAIR)
        assert (first.record, first.wrong, first.begin()) == (VoterRecord(PAIR.voters), "", "")
        again = DiskWriter(paths, wake, PAIR)
        assert (again.record, again.begin()) == (VoterRecord(PAIR.voters), "")
        write_voters(paths.voters, LATER)
        later = DiskWriter(paths, wake, PAIR)
        assert (later.record, later.wrong, later.begin()) == (VoterRecord(PAIR.voters), "", "")
        assert DiskWriter(paths, wake, CONFIG).record == LATER


@pytest.mark.parametrize(("content", "fault"), [(None, "is gone"), (b"{}", "is damaged")])
def test_one_of_two_that_lost_its_voters_file_does_not_act_alone(paths, content, fault):
    """The node may have been one of three voters, and the other two may hold the group."""
    heard, wake = socket.socketpair()
    with heard, wake:
        for _ in range(2):
            assert DiskWriter(paths, wake, CONFIG).begin() == ""
        paths.voters.unlink()
        if content is not None:
            paths.voters.write_bytes(content)
        for _ in range(2):
            with pytest.raises(StateError, match=f"quorum: two-node.*{fault}.*word `voters`"):
                DiskWriter(paths, wake, PAIR)
        # Apply the remedy that the message gives for a cluster of only two nodes.
        paths.voters.unlink(missing_ok=True)
        paths.era.write_bytes(paths.era.read_bytes().replace(b" voters", b""))
        two = DiskWriter(paths, wake, PAIR)
        assert (two.era, two.begin()) == (2, "")
        assert two.record == VoterRecord(PAIR.voters)
        assert DiskWriter(paths, wake, PAIR).era == 3


def test_one_of_two_with_an_era_of_an_earlier_release_has_lost_nothing(paths):
    paths.era.write_bytes(b"7\n")
    heard, wake = socket.socketpair()
    with heard, wake:
        assert DiskWriter(paths, wake, PAIR).begin() == ""
        assert read_era(paths.era) == 8


@pytest.fixture
def wake():
    with socket.socket(socket.AF_UNIX) as unused:
        yield unused


def test_the_longest_lease_is_remembered_until_it_has_ended(paths, wake):
    assert DiskWriter(paths, wake, CONFIG, 10_000).begin() == ""
    for _restart in range(2):
        writer = DiskWriter(paths, wake, CONFIG)
        assert (writer.begin(), writer.longest_ms) == ("", 10_000)
        paths.longest_lease.unlink()
        assert writer.restore_missing()
        writer.forget_earlier_leases(time.monotonic() + 1)
    writer.forget_earlier_leases(time.monotonic() + 10.1)
    assert not paths.longest_lease.exists()
    assert not writer.restore_missing()
    assert DiskWriter(paths, wake, CONFIG).longest_ms == 1000


def test_no_era_and_so_no_vote_until_the_longest_lease_is_stored(paths, wake):
    paths.longest_lease.mkdir()
    assert DiskWriter(paths, wake, CONFIG, 10_000).begin()
    assert not paths.era.exists()


def test_a_damaged_longest_lease_counts_as_the_longest_possible(paths):
    rng = Random(1)
    truncated = [b"20000\n"[:size] for size in range(6)]
    noise = [rng.randbytes(rng.randrange(64)) for _ in range(200)]
    for content in (*truncated, *noise, b"0\n", b"-5000\n", b"9" * 20 + b"\n"):
        paths.longest_lease.write_bytes(content)
        assert read_longest_ms(paths.longest_lease) == 60_000
