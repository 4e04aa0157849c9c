"""Test that bench-flood tells survivors from lost connections, and equal from unequal tables.

The floods are slow, so that no result depends on the machine's speed.
"""

import msgspec
import pytest
from click.testing import CliRunner

from cluster.lease.stand_in import WAIT_VARIABLE
from hafw.lab.lab import Lab
from tests.bench import flood
from tests.bench.systems import KeepalivedWithConntrackd

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.timeout(600),
    pytest.mark.gate("revisions"),
]


class NeverCommits(KeepalivedWithConntrackd):
    as_master = ""


def measure(tmp_path, options):
    file = tmp_path / "flood.json"
    command = f"--capacity 10 --flood-s 6 {options} --json {file}"
    done = CliRunner().invoke(flood.main, command, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    assert not Lab().exists()
    report = msgspec.json.decode(file.read_bytes(), type=flood.FloodReport)
    return {(figure.name, figure.system): figure for figure in report.figures}


def test_connections_survive_only_with_replicas(lab_alone, tmp_path, monkeypatch):
    monkeypatch.setenv(WAIT_VARIABLE, "600")
    monkeypatch.setitem(flood.PEERS, "peer", NeverCommits)
    figures = measure(tmp_path, "--systems hafw,peer --rows answered")
    assert figures["answered: survivors over 5 s", "hafw"].ratio == 1
    assert figures["answered: survivors over 5 s", "peer"].ratio == 0
    assert figures["answered: outage", "hafw"].value > 0.5


def test_tables_become_equal_only_if_the_flood_is_replicated(lab_alone, tmp_path):
    figures = measure(tmp_path, "--systems hafw-control,peer-tuned --rows recovery")
    assert ("recovery: equal after", "hafw-control") in figures
    assert figures["recovery: still unequal", "peer-tuned"].value > 100
