"""Test that changing the voter set of a running cluster with hafwctl costs no node its lease."""

import json
import shutil
from contextlib import contextmanager

import pytest
from ruamel.yaml import YAML

from cluster.membership.voters import redundancy_warning
from hafw.base.paths import NodePaths
from hafw.lab.lab import Lab
from tests.support.commands import hafwctl, told
from tests.support.site import Site, in_force
from tests.support.time_bounds import assert_lease_kept, assert_still_holder
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.early]


@pytest.fixture(scope="module")
def cluster(lab_alone):
    lab = Lab()
    lab.up(heartbeat_ms=100, lease_ms=1000)
    lab.wait_ready(30)
    return Site(lab)


def refusal(*arguments):
    done = hafwctl(*arguments)
    assert done.returncode == 1, done.stdout
    return done.stderr


def edit_without(cluster, name, folder):
    """Return the options for a removal, with a cluster.yaml that lacks a node."""
    document = YAML().load(NodePaths("lab").run / "cluster.yaml")
    del document["nodes"][name]
    for group in document["groups"].values():
        group["order"] = [node for node in group["order"] if node != name]
    file = folder / "cluster.yaml"
    YAML().dump(document, file)
    return "--node", cluster.active(), "--config", str(file), "--yes"


@contextmanager
def held_throughout(cluster):
    """Require that one node holds the group throughout the block, in one epoch and with no lost
    lease.
    """
    active = cluster.active()
    epoch = cluster.epoch(active)
    lost = cluster.leased(active).counters.get("leases_lost", 0)
    yield active
    assert_still_holder(cluster.holders(), active)
    assert_lease_kept(cluster.epoch(active) == epoch)
    assert_lease_kept(cluster.leased(active).counters.get("leases_lost", 0) == lost)


def members(node):
    rows = json.loads(told("cluster", "members", "--node", node, "--json"))
    return {row["member"]: row for row in rows}


def test_a_backup_leaves_and_joins_again_and_its_vote_with_it(cluster, tmp_path):
    with held_throughout(cluster) as active:
        backup = cluster.backup()
        rest = [node for node in cluster.lab.config.nodes if node != backup]
        number = cluster.leased(active).voters.id
        edit = edit_without(cluster, backup, tmp_path)
        assert "still has" in refusal("node", "remove", backup, "--node", active, "--yes")
        assert "only 2 of the voters would remain" in refusal("node", "remove", backup, *edit)

        said = refusal("node", "remove", backup, *edit, "--force").splitlines()
        assert said[-3:-1] == [
            f"{backup} no longer votes: the number of voters is now 2",
            redundancy_warning([1, 2]),
        ]
        assert "cannot restart one at a time" in said[-1]
        in_force(cluster, *rest)
        assert not cluster.leased(backup).may_vote
        row = members(active)[backup]
        assert (row["state"], row["votes"], row["voting"]) == ("left", False, "")
        notes = json.loads(hafwctl("status", "--node", backup, "--json").stdout)["notes"]
        assert "not_a_voter" in [note["code"] for note in notes]

        said = told("node", "add", backup, "--node", active).splitlines()
        assert f"{backup} votes: the number of voters is now 3" in said
        in_force(cluster, *cluster.lab.config.nodes)
        assert cluster.leased(active).voters.id == number + 2
        assert members(active)[backup]["votes"] is True


@pytest.mark.gate("features")
def test_a_broken_witness_is_replaced(cluster, tmp_path):
    wait_for(
        "both gateways vote", lambda: all(cluster.leased(n).may_vote for n in cluster.gateways)
    )
    with held_throughout(cluster) as active:
        paths = cluster.lab.paths("wit")
        cluster.lab.power_off("wit")
        wait_for(
            "the witness is not heard",
            lambda: not any(p.alive for p in cluster.leased(active).peers if p.node_id == 9),
        )
        edit = edit_without(cluster, cluster.backup(), tmp_path)
        assert "wit is down" in refusal("node", "remove", cluster.backup(), *edit, "--force")
        assert members(active)[cluster.backup()]["state"] == "online"
        shutil.rmtree(paths.lib)  # Simulate a freshly installed replacement.
        cluster.lab.start("wit")
        wait_for(
            "the new witness is heard",
            lambda: any(p.alive for p in cluster.leased(active).peers if p.node_id == 9),
        )
        said = told("node", "replace", "wit", "--node", active, "--yes")
        assert "wit no longer votes" in said
        in_force(cluster, *cluster.lab.config.nodes)
        wait_for("the new witness votes", lambda: cluster.leased("wit").may_vote)
