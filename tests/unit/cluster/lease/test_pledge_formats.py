"""Test how pledges are written to the voters file."""

import json
import zlib
from random import Random

import pytest
from msgspec.structs import asdict

from cluster.lease import wire
from cluster.lease.events import PledgeRecord, VoterRecord
from cluster.leased.voters_file import read_voters, write_voters
from hafw.config.sections import VoterSet

VOTERS = VoterSet(id=1, members=(1, 2, 9))


@pytest.mark.parametrize(
    "pledge",
    [
        PledgeRecord(),
        PledgeRecord(term=wire.TERM_MAX, voters_id=1, agreed=True, asks=True),
        PledgeRecord(to=1, to_term=3, voters_id=1),
        PledgeRecord(giver=9, voters_id=1),
        PledgeRecord(forced=True),
    ],
)
def test_the_file_shows_its_version_and_the_complete_pledge_record(tmp_path, pledge):
    path = tmp_path / "voters"
    record = VoterRecord(VOTERS, pledge=pledge)
    write_voters(path, record)
    assert read_voters(path, VOTERS, first_start=False) == (record, "")
    stored = json.loads(path.read_text().splitlines()[0])
    assert stored["version"] == 2
    assert stored["pledge"] == asdict(pledge)


@pytest.mark.parametrize("pledge", [PledgeRecord(term=0), PledgeRecord(to=300)])
def test_a_pledge_out_of_range_marks_the_file_as_lost(tmp_path, pledge):
    path = tmp_path / "voters"
    write_voters(path, VoterRecord(VOTERS, pledge=pledge))
    record, _ = read_voters(path, VOTERS, first_start=False)
    assert record == VoterRecord(VOTERS, lost=True)


def with_checksum(text):
    return b"%s\n%08x\n" % (text, zlib.crc32(text))


def test_arbitrary_white_space_marks_the_file_as_lost(tmp_path):
    path = tmp_path / "voters"
    text = b'{"current":{"id":1,"members":[1,2,9]},"next":null,"lost":false}'
    rng = Random(0)
    for length in range(1, 200):
        path.write_bytes(with_checksum(text + bytes(rng.choices(b" \t", k=length))))
        assert read_voters(path, VOTERS, first_start=False)[0].lost
