"""Test that an acknowledgement hides exactly the warning that it names."""

import pytest
from msgspec.structs import replace

from hafw.base.conditions import capacity
from hafw.base.errors import ConfigError
from hafw.config.load import parse_cluster
from hafw.status.document import merge
from hafw.status.facts import PeerReportFacts
from hafw.status.overview import render_overview
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, ROOT, build_report, facts
from tests.unit.hafw.status.test_golden_status import NOW

FILE = ROOT / "hafw/lab/cluster.yaml"


def accepting(entry):
    return parse_cluster(FILE, f"{FILE.read_text()}\nacknowledged: [{{{entry}}}]\n")


def status(on_gw1, on_witness):
    witness = replace(facts("wit"), conditions=[capacity.MEMORY_LOW(count=9)])
    heard = [PeerReportFacts(build_report(on_witness, witness), 1.0)]
    return merge("lab", [build_tables(on_gw1, replace(facts("gw1", active=True), heard=heard))])


@pytest.mark.parametrize(
    ("entry", "healthy"),
    [
        ("warning: memory_low", True),
        ("warning: memory_low, nodes: [wit]", True),
        ("warning: memory_low, nodes: [gw1]", False),
        ("warning: disk_low", False),
    ],
)
def test_it_is_enough_that_either_node_knows_the_acknowledgement(entry, healthy):
    config = accepting(f"{entry}, reason: small")
    for files in ((config, config), (config, CONFIG), (CONFIG, config)):
        assert status(*files)["healthy"] is healthy


def test_the_reason_is_shown_as_text():
    config = accepting(r'warning: memory_low, reason: "{a} [b|c]\e[2J"')
    assert "{a} [b|c] [2J" in render_overview(status(config, config), width=200, now=NOW)


@pytest.mark.parametrize(
    ("entry", "key"),
    [
        ("warning: split_brain, reason: x", "warning"),
        ("warning: no_such_code, reason: x", "warning"),
        ("warning: disk_low", "reason"),
        ("warning: disk_low, reason: ' '", "reason"),
        ("warning: disk_low, reason: x, nodes: [gw7]", "nodes"),
    ],
)
def test_an_invalid_entry_is_refused(entry, key):
    with pytest.raises(ConfigError) as raised:
        accepting(entry)
    assert [problem.path for problem in raised.value.problems] == [f"acknowledged.0.{key}"]
