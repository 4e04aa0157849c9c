"""Test how the voters file is written and read, also when it is missing or damaged."""

import zlib

import pytest

from cluster.lease.events import VoterRecord
from cluster.leased.voters_file import read_voters, write_voters
from hafw.config.sections import VoterSet

FOUNDERS = VoterSet(id=1, members=(1, 2, 9))
NEXT = VoterSet(id=8, members=(1, 2, 3, 9))
CURRENT = VoterSet(id=7, members=(1, 2, 9))


@pytest.mark.parametrize("follows", [None, NEXT])
@pytest.mark.parametrize("lost", [False, True])
def test_what_is_written_is_read(tmp_path, follows, lost):
    path = tmp_path / "gw1" / "voters"
    record = VoterRecord(CURRENT, follows, lost)
    write_voters(path, record)
    assert read_voters(path, FOUNDERS, first_start=False) == (record, "")
    assert {entry.name for entry in path.parent.iterdir()} == {"voters", ".voters.new"}


def test_a_new_node_goes_by_its_cluster_yaml_until_it_knows_a_set(tmp_path):
    path = tmp_path / "voters"
    write_voters(path, VoterRecord.newcomer(NEXT))
    newcomer = VoterRecord(VoterSet(id=0, members=FOUNDERS.members))
    assert read_voters(path, FOUNDERS, first_start=False) == (newcomer, "")


def test_the_first_start_is_a_newcomer_and_a_later_one_has_lost_its_file(tmp_path):
    path = tmp_path / "voters"
    assert read_voters(path, FOUNDERS, first_start=True) == (VoterRecord.newcomer(FOUNDERS), "")
    record, wrong = read_voters(path, FOUNDERS, first_start=False)
    assert record == VoterRecord(FOUNDERS, lost=True)
    assert wrong == f"{path} is gone"


def test_any_flipped_bit_and_any_missing_end_is_damage(tmp_path):
    path = tmp_path / "voters"
    write_voters(path, VoterRecord(CURRENT, NEXT))
    whole = path.read_bytes()
    for place in range(len(whole)):
        for damaged in (
            whole[:place],
            whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :],
        ):
            path.write_bytes(damaged)
            record, wrong = read_voters(path, FOUNDERS, first_start=True)
            assert record == VoterRecord(FOUNDERS, lost=True)
            assert wrong == f"{path} is damaged"


def write_sealed(path, text):
    path.write_bytes(b"%s\n%08x\n" % (text, zlib.crc32(text)))


def test_what_a_later_release_has_added_is_passed_over(tmp_path):
    """Otherwise no node would vote after a downgrade to this release."""
    path = tmp_path / "voters"
    write_voters(path, VoterRecord(CURRENT))
    text = path.read_bytes().splitlines()[0]
    write_sealed(path, text.removesuffix(b"}") + b',"why":"added"}')
    assert read_voters(path, FOUNDERS, first_start=False) == (VoterRecord(CURRENT), "")


def test_another_version_is_no_damage(tmp_path):
    path = tmp_path / "voters"
    write_sealed(path, b'{"version":3,"sets":[]}')
    record, wrong = read_voters(path, FOUNDERS, first_start=False)
    assert record == VoterRecord(FOUNDERS, lost=True)
    assert wrong == f"{path} was written by a newer hafw (version 3, here 2)"


@pytest.mark.parametrize("members", [(), (2, 1), (1, 1), (0, 1), (1, 63)])
def test_sets_that_cannot_be_are_damage(tmp_path, members):
    path = tmp_path / "voters"
    write_voters(path, VoterRecord(VoterSet(id=7, members=members)))
    assert read_voters(path, FOUNDERS, first_start=True)[0].lost


def test_a_file_that_cannot_be_read_is_lost(tmp_path):
    (tmp_path / "voters").mkdir()
    record, wrong = read_voters(tmp_path / "voters", FOUNDERS, first_start=True)
    assert record.lost
    assert wrong == f"cannot read {tmp_path / 'voters'}: Is a directory"
