"""Test the voters files of all releases. Each sample was written by the release that it names."""

import json
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from cluster.lease.events import PledgeRecord, VoterRecord
from cluster.leased.disk_writer import DiskWriter
from cluster.leased.era_file import read_era
from cluster.leased.voters_file import read_voters, write_voters
from hafw.base.paths import NodePaths
from hafw.config.sections import VoterSet
from tests.support.earlier_release import PREVIOUS, ROOT

DIRECTORY = Path(__file__).with_name("voters_samples")
FOUNDERS = VoterSet(id=1, members=(1, 2, 9))
CURRENT = VoterSet(id=7, members=(1, 2, 9))
CHANGING = VoterRecord(CURRENT, VoterSet(id=8, members=(1, 2, 3, 9)))
ENDED = VoterRecord(CURRENT, pledge=PledgeRecord(term=5, voters_id=7, agreed=True))
PLEDGED = VoterRecord(
    CURRENT, pledge=PledgeRecord(term=5, to=1, to_term=3, voters_id=7, agreed=True)
)
SAMPLES = {
    **dict.fromkeys(("17b8730", "52ede1a", "406c472b", "0ea2237b"), CHANGING),
    "0ea2237b-pledge-ended": ENDED,
    "0ea2237b-pledged": PLEDGED,
    "0.9.0": CHANGING,
    "0.9.0-pledge-ended": ENDED,
    "0.9.0-pledged": PLEDGED,
}


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr(NodePaths, "lib", tmp_path)
    return NodePaths("gw1")


def start(paths):
    """Do what hafw-leased does with its files at a start, and return the record that it finds."""
    config = SimpleNamespace(quorum="majority", voters=FOUNDERS)
    with socket.socket(socket.AF_UNIX) as wake:
        writer = DiskWriter(paths, wake, config)
        assert writer.begin() == ""
    return writer.record


@pytest.mark.parametrize("sample", SAMPLES)
def test_a_start_leaves_the_same_record_as_plain_json(paths, sample):
    record = SAMPLES[sample]
    shutil.copy(DIRECTORY / sample, paths.voters)
    assert start(paths) == record
    line = paths.voters.read_text().splitlines()[0]
    assert line.endswith("}")
    assert json.loads(line)["version"] == 2
    assert json.loads(line)["pledge"]["term"] == record.pledge.term

    inode = paths.voters.stat().st_ino
    assert start(paths) == record
    assert paths.voters.stat().st_ino == inode, "the file was converted twice"


def test_a_failed_conversion_keeps_the_term_and_does_not_hold_up_the_era(paths):
    shutil.copy(DIRECTORY / "0ea2237b-pledge-ended", paths.voters)
    paths.voters.with_name(".voters.new").mkdir()
    assert start(paths) == ENDED
    assert read_era(paths.era) == 1
    assert read_voters(paths.voters, FOUNDERS, first_start=False) == (ENDED, "")


@pytest.mark.parametrize("record", [CHANGING, ENDED, PLEDGED, VoterRecord(CURRENT, lost=True)])
def test_the_previous_release_reads_what_is_written(paths, monkeypatch, record):
    git = ["git", "-C", ROOT, "-c", f"safe.directory={ROOT}"]
    source = subprocess.check_output([*git, "show", f"{PREVIOUS}:cluster/leased/voters_file.py"])
    previous = ModuleType("previous_voters_file")
    monkeypatch.setitem(sys.modules, previous.__name__, previous)  # msgspec looks up types there.
    exec(source, vars(previous))
    write_voters(paths.voters, record)
    assert previous.read_voters(paths.voters, FOUNDERS, first_start=False) == (record, "")
