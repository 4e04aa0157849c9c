"""Test that bench-peers sees the compared system's flows survive with replication, and only
then.
"""

import json

import pytest
from click.testing import CliRunner

from hafw.lab.lab import Lab
from tests.bench import peers
from tests.bench.systems import SYSTEMS, KeepalivedWithConntrackd, SystemSpec
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.long]


class NeverCommits(KeepalivedWithConntrackd):
    as_master = ""


def test_flows_live_by_replication_and_are_lost_without(lab_alone, tmp_path, monkeypatch):
    setups = {
        "hafw-slow": (SystemSpec("hafw", timers=(50, 400)), KeepalivedWithConntrackd),
        "peer-wired": (SYSTEMS["keepalived-100ms"], KeepalivedWithConntrackd),
        "peer-tuned": peers.SETUPS["peer-tuned"],
        "peer-unwired": (SYSTEMS["keepalived-100ms"], NeverCommits),
    }
    monkeypatch.setattr(peers, "SETUPS", setups)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    done = CliRunner().invoke(
        peers.main, "--rounds 1 --cuts 2 --cost-s 1 --json p.json --markdown p.md"
    )
    assert done.exit_code == 0, done.output
    table = (tmp_path / "p.md").read_text()
    assert "| NAT flows lost at takeover | 0 of 20 | 0 of 20 | 0 of 20 | 20 of 20 |" in table
    assert "| FTP flows lost at takeover | 0 of 30 |" in table
    for column in json.loads((tmp_path / "p.json").read_text())["columns"]:
        assert column["faults"]
        assert all(column["load"].values())
        assert column["rest"]["sent_bytes_s"] > 0
    assert not Lab().exists()
