"""The era and voters files on a real file system without a free block."""

import os
import subprocess
from contextlib import suppress

import pytest

from cluster.lease.events import VoterRecord
from cluster.leased.era_file import write_era
from cluster.leased.voters_file import read_voters, write_voters
from hafw.config.sections import VoterSet

pytestmark = [pytest.mark.integration, pytest.mark.quick]
VOTERS = VoterSet(id=1, members=(1, 2, 9))


@pytest.fixture
def disk(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "small", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


def fill(disk):
    """Take every free block, as a runaway log does."""
    with (disk / "log").open("ab", buffering=0) as log, suppress(OSError):
        for _ in range(100):
            log.write(bytes(4096))
    assert os.statvfs(disk).f_bavail == 0


def test_files_grow_and_shrink_on_a_disk_that_is_kept_full(disk):
    short = VoterRecord(VOTERS)
    long = VoterRecord(VOTERS, VoterSet(id=2, members=(1, 2, 3, 9)))
    write_voters(disk / "voters", short)
    write_era(disk / "era", 8)
    for era, record in [(9, long), (10, long), (100, short), (101, short)]:
        fill(disk)
        write_era(disk / "era", era)
        write_voters(disk / "voters", record)
        assert (disk / "era").read_text() == f"{era} voters\n"
        assert read_voters(disk / "voters", VOTERS, first_start=False) == (record, "")


def test_file_without_a_spare_is_overwritten_only_if_that_is_atomic(disk):
    (disk / "era").write_text("8 voters\n")
    fill(disk)
    write_era(disk / "era", 9)
    with pytest.raises(OSError, match="No space"):
        write_era(disk / "era", 10)
    assert (disk / "era").read_text() == "9 voters\n"
