"""Test that a cluster can be founded without an absent node, which is added when it starts."""

import json
import re
import shutil

import pytest

from hafw.lab.lab import Lab
from tests.support.commands import hafwctl, told
from tests.support.local_revisions import store_locally
from tests.support.own_lab import STARTING_TIMERS
from tests.support.site import Site, in_force
from tests.support.waiting import wait_15s as wait_for

pytestmark = [
    pytest.mark.integration, pytest.mark.timed, pytest.mark.long, pytest.mark.timeout(600),
]  # fmt: skip

GATEWAYS = ("gw1", "gw2")


def restart(lab, text, *nodes):
    """Power off the nodes and start them again with this cluster.yaml."""
    for node in nodes:
        lab.power_off(node)
    lab.config_file.write_text(text)
    for node in nodes:
        store_locally(lab.paths(node), lab.config_file, is_live=False)
        lab.start(node)


def problems(node):
    """Return the code and fields of each problem. There are none until a daemon answers."""
    status = json.loads(hafwctl("status", "--json", "--node", node).stdout)
    return [(row["code"], row["fields"]) for row in status.get("problems", [])]


def test_a_witness_that_did_not_come_is_left_out_and_added_later(lab_alone):
    lab = Lab()
    lab.up(**STARTING_TIMERS)
    lab.wait_ready(30)
    cluster = Site(lab)
    whole = lab.config_file.read_text()
    for node in lab.config.nodes:
        lab.power_off(node)
    for node in lab.config.nodes:
        shutil.rmtree(lab.paths(node).lib)  # As if no node had ever run.
    for node in GATEWAYS:
        lab.start(node)
    for node in GATEWAYS:
        wait_for(
            f"{node} says who is missing and what to do",
            lambda node=node: ("voters_unknown", {"peers": ["wit"]}) in problems(node),
        )
    assert cluster.holders() == []

    without, count = re.subn(r"(?ms)^  wit:\n.*?(?=^\S)", "", whole)
    assert count == 1
    restart(lab, without, *GATEWAYS)
    active = cluster.active()
    for node in GATEWAYS:
        assert (found := cluster.leased(node).voters) is not None
        assert (found.id, found.members) == (1, [1, 2])

    for node in GATEWAYS:
        restart(lab, whole, node)
        cluster.active()
    lab.start("wit")
    wait_for(
        "the witness' hafw-raftd answers, and its leader's state has it",
        lambda: '"wit"' in hafwctl("cluster", "members", "--node", "wit", "--json").stdout,
        30,
    )
    active = cluster.active()
    said = told("node", "add", "wit", "--node", active).splitlines()
    assert "wit votes: the number of voters is now 3" in said
    in_force(cluster, *GATEWAYS, "wit")
    lab.wait_ready(30)
