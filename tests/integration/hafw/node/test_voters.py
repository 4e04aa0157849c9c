"""Test that changing the voter set of a running cluster with hafwctl costs no node its lease."""

import json
import shutil
from contextlib import contextmanager
from typing import Any

import pytest

from hafw.lab.lab import Lab
from hafw.membership.voters import redundancy_warning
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


def sets(node):
    rows: list[dict[str, Any]] = json.loads(told("cluster", "voters", "--node", node, "--json"))
    return rows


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


def test_a_backup_leaves_and_joins_again_and_its_vote_with_it(cluster):
    with held_throughout(cluster) as active:
        backup = cluster.backup()
        rest = [node for node in cluster.lab.config.nodes if node != backup]
        number = sets(active)[0]["set"]
        assert f"{active} is ACTIVE" in refusal("cluster", "voters", "--remove", active)
        assert f"{backup} votes already" in refusal("cluster", "voters", "--add", backup)
        assert "is ACTIVE" in refusal("node", "leave", "--node", active, "--yes")

        said = told("node", "leave", "--node", backup, "--yes").splitlines()
        assert said == [
            f"{backup} leaves the cluster; joining again requires a token",
            f"{backup} has left",
            f"{backup} no longer votes: the number of voters is now 2",
            redundancy_warning([1, 2]),
        ]
        in_force(cluster, *rest)
        assert not cluster.leased(backup).may_vote
        row = members(active)[backup]
        assert (row["state"], row["votes"], row["voting"]) == ("left", False, "")
        notes = json.loads(hafwctl("status", "--node", backup, "--json").stdout)["notes"]
        assert "not_a_voter" in [note["code"] for note in notes]

        token = hafwctl("cluster", "token", "--node", active).stdout.strip()
        said = told("node", "join", "--node", backup, token).splitlines()
        assert said == [
            f"{backup} is a member of the cluster, online",
            f"{backup} votes: the number of voters is now 3",
        ]
        in_force(cluster, *cluster.lab.config.nodes)
        assert sets(active)[0]["set"] == number + 2
        assert members(active)[backup]["votes"] is True


def test_a_broken_witness_is_replaced(cluster):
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
        said = refusal("cluster", "voters", "--node", active, "--remove", cluster.backup())
        assert "only 1 of the 2 resulting voters are reachable and vote" in said
        told("cluster", "voters", "--node", active, "--remove", "wit")
        assert "wit is unreachable" in refusal(
            "cluster", "voters", "--node", active, "--add", "wit"
        )
        shutil.rmtree(paths.lib)  # Simulate a freshly installed replacement.
        cluster.lab.start("wit")

        def knows_the_voters():
            leased = cluster.leased(active)
            return any(
                peer.alive and peer.era and peer.voters_id == leased.voters.id
                for peer in leased.peers
                if peer.node_id == 9
            )

        wait_for("the new witness knows the voters", knows_the_voters, 20)
        told("cluster", "voters", "--node", active, "--add", "wit")
        in_force(cluster, *cluster.lab.config.nodes)
        wait_for("the new witness votes", lambda: cluster.leased("wit").may_vote)
