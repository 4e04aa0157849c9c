"""Test bench-scale on three shards, and the commands on gateways that store only two of them."""

import re

import pytest

from hafw.lab.drills.run import lab_for_drills
from hafw.lab.files import Routing
from tests.bench.scale import (
    ENTRIES,
    ClusterCost,
    ScaleReport,
    ShardLoad,
    measure_lab,
    render_scale,
    ring_lab,
)
from tests.support.commands import hafwctl, table
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab"), pytest.mark.early]


def test_each_of_three_gateways_stores_two_shards(lab_alone, tmp_path):
    load, ecmp = ShardLoad(flows=50, rate=20, seconds=1), Routing(follow="ecmp")
    lab = ring_lab(tmp_path, 3, 2)
    with lab_for_drills(lab, print, routing=ecmp):
        figures = measure_lab(lab, load, print)
        assert figures[ENTRIES] == [2 * load.flows] * 3
        assert all(len(values) == 3 and min(values) > 0 for values in figures.values())
        text = render_scale(ScaleReport("", load, [ClusterCost(3, 2, figures)]))
        assert re.search(rf"{ENTRIES} +100 \(100\)", text)

        candidates = {
            (at, name) for name, group in lab.config.groups.items() for at in group.order
        }
        for command in ("status", "verify"):
            assert {(row["node"], row["group"]) for row in table("sync", command)} == candidates
        listed = table("flows", "--node", "gw1", "--group", "group2", "--port", "9001")
        assert [row["owner"] for row in listed] == ["gw2"] * load.flows
        wait_20s(lambda: hafwctl("status").stdout, lambda: not hafwctl("status").returncode)
