"""Test what `check`, `status` and `doctor` report about a balanced group."""

from pathlib import Path

import pytest

from cluster.leased.meters import GONE_DATAGRAMS, FirstCopy, LinkMeter
from hafw.config.load import load_cluster
from hafw.revisions.validation import check_file
from hafw.status.shares import share_lines
from hafw.tools.doctor import cards
from hafw.tools.doctor.findings import CheckedNode
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab"


@pytest.mark.parametrize(
    ("old", "new", "note"),
    [
        ("198.51.100.254", "100.64.0.2", "IPv4 flows through wan stay on the director"),
        ("    vips:", "    routes: [{to: 10.0.0.0/8}]\n    vips:", "another route"),
    ],
)  # fmt: skip
def test_check_says_which_flows_stay(tmp_path, old, new, note):
    file = tmp_path / "cluster.yaml"
    text = (LAB / "cluster.yaml").read_text().replace(old, new)
    for balance, expected in (("syn-owner", True), ("off", False)):
        file.write_text(f"{text}    balance: {balance}\n")
        assert (note in str(check_file(file).notes)) is expected


def test_status_says_why_flows_stay():
    row = {"group": "main", "owner": "gw1", "weight": 1, "flows": None, "why_not": ""}
    lines = share_lines([row | {"staying": {"these stay": 3, "those stay": 0}}], 100)
    assert lines[-2:] == ["main: these stay (3 now)", "main: those stay"]


def test_the_doctor_examines_the_links_of_a_balanced_group(monkeypatch):
    def examined(file):
        config = load_cluster(LAB / file)
        with monkeypatch.context() as patch:
            patch.setattr(Path, "exists", lambda _: True)
            return {card.name for card in cards._cards(CheckedNode(config, LAB / file, "gw1"))}

    assert examined("balanced-2.yaml") - examined("cluster.yaml") == {"sync0", "sync1"}


def test_a_segment_is_unheard_when_other_paths_bring_what_it_does_not():
    meter = LinkMeter([("sync0", [2]), ("lan", [2]), ("wan", [2])])

    def beat(*paths):
        meter.first(copy := FirstCopy(2, 1, None), "sync0")
        for path in paths:
            meter.again(copy, path, 1)
        return meter.unheard(2, ["ipv6_only", "lan", "wan"])

    assert (beat("lan"), beat("lan", "wan")) == ("wan", "")
    assert [beat("lan") for _ in range(GONE_DATAGRAMS + 1)] == [""] * GONE_DATAGRAMS + ["wan"]
    assert beat("lan", "wan") == ""
