"""Test `hafwctl cluster restart` on gateways that share the flows of a balanced group."""

import json

import pytest

from tests.support.busy_connections import connections
from tests.support.commands import hafwctl, table, well
from tests.support.own_lab import FOLDER, own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]


def test_handed_off_flows_outlive_the_restart_of_their_owner(lab_alone, tmp_path):
    cluster = (FOLDER / "balanced-2.yaml").read_text().replace("balanced-policy", "policy")
    policy = (FOLDER / "balanced-policy.yaml").read_text()
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
    with own_lab(tmp_path, timers, policy, cluster) as lab:
        running = Site(lab)
        well("group", "weights", "main", f"{running.active()}=0", f"{running.backup()}=100")
        with connections():
            wait_20s(
                "the BACKUP carries flows",
                lambda: any(
                    row["carried"]
                    for row in json.loads(hafwctl("status", "--json").stdout)["balance"]
                ),
            )
            before = {node: lab.pids(node)["leased"] for node in lab.config.nodes}
            well("cluster", "restart", "--yes", "--wait", "60")
        assert all(lab.pids(node)["leased"] != pid for node, pid in before.items())
        assert {row["state"] for row in table("cluster", "members")} == {"online"}
