"""Test how pledges are written to heartbeats and to the voters file."""

import json
import zlib
from random import Random

import pytest

from cluster.lease import wire
from cluster.lease.events import PledgeRecord, VoterRecord
from cluster.leased.voters_file import read_voters, write_voters
from hafw.config.sections import VoterSet

VOTERS = VoterSet(id=1, members=(1, 2, 9))


def beat_with(*echoes):
    own = [wire.multicast_echo(1, ()), wire.limits_echo(1, 0, 0), *echoes]
    return wire.Beat(1, True, True, [], own, wire.AdvertisedVoters(1, VOTERS.members), None)


def test_any_numbers_decode_to_a_report_that_survives_a_round_trip():
    rng = Random(0)
    for _ in range(500):
        beat = beat_with((1, rng.getrandbits(63), rng.getrandbits(63)))
        report = wire.advertised_pledge(beat, sender=1)
        assert max(report.term, report.to_term) <= wire.TERM_MAX
        assert wire.advertised_pledge(beat_with(wire.pledge_echo(1, report)), sender=1) == report
        assert wire.advertised_limits(beat, sender=1) == (0, 0)


def test_an_older_release_is_not_willing():
    assert not wire.advertised_pledge(beat_with(), sender=1).willing


@pytest.mark.parametrize(
    ("pledge", "version"),
    [
        (PledgeRecord(term=7, agreed=True), 1),
        (PledgeRecord(to=1, to_term=3, voters_id=1), 2),
        (PledgeRecord(giver=9, voters_id=1), 2),
        (PledgeRecord(forced=True), 2),
    ],
)
def test_only_a_file_with_a_pledge_is_closed_to_older_releases(tmp_path, pledge, version):
    path = tmp_path / "voters"
    record = VoterRecord(VOTERS, pledge=pledge)
    write_voters(path, record)
    assert read_voters(path, VOTERS, first_start=False) == (record, "")
    assert json.loads(path.read_text().splitlines()[0]).get("version", 1) == version


@pytest.mark.parametrize("pledge", [PledgeRecord(term=0), PledgeRecord(to=300)])
def test_a_pledge_out_of_range_marks_the_file_as_lost(tmp_path, pledge):
    path = tmp_path / "voters"
    write_voters(path, VoterRecord(VOTERS, pledge=pledge))
    record, _ = read_voters(path, VOTERS, first_start=False)
    assert record == VoterRecord(VOTERS, lost=True)


def with_checksum(text):
    return b"%s\n%08x\n" % (text, zlib.crc32(text))


@pytest.mark.parametrize(
    "pledge",
    [
        PledgeRecord(),
        PledgeRecord(agreed=True),
        PledgeRecord(term=wire.TERM_MAX, voters_id=1, agreed=True, asks=True),
    ],
)
def test_a_file_without_a_pledge_has_only_the_keys_and_lines_of_17b8730(tmp_path, pledge):
    path = tmp_path / "voters"
    record = VoterRecord(VOTERS, pledge=pledge)
    write_voters(path, record)
    text = path.read_bytes().splitlines()[0]
    assert path.read_bytes() == with_checksum(text)
    assert set(json.loads(text)) == {"current", "next", "lost"}
    assert read_voters(path, VOTERS, first_start=False) == (record, "")


def test_arbitrary_white_space_marks_the_file_as_lost(tmp_path):
    path = tmp_path / "voters"
    write_voters(path, VoterRecord(VOTERS))
    text = path.read_bytes().splitlines()[0]
    rng = Random(0)
    for length in range(1, 200):
        path.write_bytes(with_checksum(text + bytes(rng.choices(b" \t", k=length))))
        assert read_voters(path, VOTERS, first_start=False)[0].lost
