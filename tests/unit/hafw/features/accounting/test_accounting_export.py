"""Test what collectors and log shippers need: start times, plain records and readable files."""

import grp
import os
import stat
import struct
from contextlib import closing

import pytest

from hafw.base import flow as mark_layout
from hafw.features.accounting import ipfix
from hafw.features.accounting.files import LOG_GROUP, JsonLinesFile
from hafw.features.accounting.flows import FlowAccountingRecord, InterimStartTimes
from hafw.features.accounting.ipfix import data_sets

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="it changes the group of files")


def test_parts_follow_each_other_over_busy_and_idle_passes():
    parts, starts = InterimStartTimes(), []
    for now, is_busy in ((100, True), (200, True), (300, False), (400, True)):
        parts.begin_pass(now_ns=now, before_ns=now - 50)
        if is_busy:
            starts.append(parts.take(1, 10, now + 5, goes_on=True))
        parts.end_pass()
    assert [*starts, parts.take(1, 10, 450, goes_on=False)] == [10, 105, 300, 405]


def test_an_entry_that_the_last_pass_did_not_cover_counts_from_its_creation():
    parts = InterimStartTimes()
    parts.begin_pass(now_ns=100, before_ns=50)
    parts.end_pass()
    assert parts.take(1, 60, 120, goes_on=False) == 60, "it was too young"
    assert parts.take(2, 10, 90, goes_on=False) == 10, "it had ended before"


@pytest.mark.parametrize(
    ("protocol", "dport", "counts", "expected"),
    [
        (17, 53, (2, 1, 1), [(b"cccc", 7, 53, 2, 1), (b"ssss", 53, 7, 1, 0)]),
        (17, 53, (2, 0, 0), [(b"cccc", 7, 53, 2, 0)]),
        (17, 53, (0, 1, 0), [(b"ssss", 53, 7, 1, 0)]),
        (17, 53, (0, 0, 1), [(b"cccc", 7, 53, 0, 1)]),
        (1, 2048, (1, 1, 1), [(b"cccc", 7, 2048, 1, 1), (b"ssss", 7, 0, 1, 0)]),
    ],
)
def test_plain_records_count_the_flow_once(protocol, dport, counts, expected):
    packets, replies, ends = counts
    way = b"cccc", 7, b"ssss", dport, b"vvvv", 7, b"ssss", dport
    flow = FlowAccountingRecord("gw1", None, 1, 2, protocol, *way, 0, packets, 0, replies, 0, ends)
    [(content, count)] = data_sets([flow], biflow=False)
    assert list(struct.iter_unpack("!4s12xHH12xQ8xB19x", content[4:])) == expected
    assert count == len(expected)


def test_the_uplink_is_read_where_the_policy_writes_it():
    ours = ipfix._UPLINK_SHIFT, ipfix._UPLINK_ID_MAX
    assert ours == (mark_layout.UPLINK_SHIFT, mark_layout.UPLINK_ID_MAX)


def write_as_hafwd_would(path):
    before = os.umask(0o077)
    try:
        with closing(JsonLinesFile(path, "gw1", 2, 2)) as file:
            assert file.write([1]) == file.write([2]) == 0
    finally:
        os.umask(before)


def access(path):
    return stat.S_IMODE(path.stat().st_mode), path.stat().st_gid


@as_root
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_the_group_for_logs_can_read_the_files(tmp_path, is_upgrade):
    directory, gid = tmp_path / "var/hafw", grp.getgrnam(LOG_GROUP).gr_gid
    if is_upgrade:
        directory.mkdir(0o700, parents=True)
        (directory / "f.jsonl").write_text("0\n")
        (directory / "f.jsonl").chmod(0o600)
    write_as_hafwd_would(directory / "f.jsonl")
    assert access(directory) == (0o750, gid)
    assert [access(file) for file in directory.iterdir()] == [(0o640, gid)] * 2
    assert is_upgrade or access(directory.parent) == (0o755, 0)


@as_root
def test_a_directory_of_the_operator_keeps_its_mode_and_gives_its_group(tmp_path):
    os.chown(tmp_path, 0, 4321)
    tmp_path.chmod(0o710)
    write_as_hafwd_would(tmp_path / "f.jsonl")
    assert access(tmp_path) == (0o710, 4321)
    assert access(tmp_path / "f.jsonl") == (0o640, 4321)
