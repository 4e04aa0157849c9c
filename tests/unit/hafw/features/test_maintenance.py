"""Test when a group whose successors are in maintenance is reported."""

import pytest
from msgspec.structs import replace

from cluster.raft.state import ClusterMember
from hafw.base.conditions import hafwd
from hafw.base.conditions.takeover import NO_SUCCESSOR
from hafw.features.maintenance import GRACE_S, missing_successors
from hafw.features.notifications.episodes import ASSESS_S, Episodes
from hafw.status.condition_rows import problem_row
from tests.support.node_facts import ASSIGNMENT, leased

NOW_S = 1e9


def reported(*backups, active=True):
    """Return the gateways that gw1 names, given each BACKUP's state and how long it has had it."""
    members = [ASSIGNMENT.members[0]]
    for number, (state, age_s) in enumerate(backups, 2):
        members.append(
            ClusterMember(f"gw{number}", number, "gateway", {}, state, "", NOW_S - age_s)
        )
    group = replace(ASSIGNMENT.groups[0], order=tuple(member.name for member in members))
    state = replace(ASSIGNMENT, members=tuple(members), groups=(group,))
    found = missing_successors(leased("gw1", active=active), state, now_s=NOW_S)
    return [name for condition in found for name in condition.fields["peers"]]


@pytest.mark.parametrize(
    ("backups", "named"),
    [
        ([], []),
        ([("online", 1e6)], []),
        ([("draining", 1e6)], []),
        ([("maintenance", GRACE_S - 1)], []),
        ([("maintenance", GRACE_S)], ["gw2"]),
        ([("maintenance", -1e6)], ["gw2"]),
        ([("maintenance", 1e6), ("online", 1e6)], []),
        ([("maintenance", 1e6), ("draining", 1e6)], []),
        ([("maintenance", 1e6), ("maintenance", 1)], []),
        ([("maintenance", 1e6), ("maintenance", 1e3)], ["gw2", "gw3"]),
        ([("left", 1e6), ("maintenance", 1e3)], ["gw3"]),
    ],
)
def test_only_a_long_maintenance_of_all_successors_is_reported(backups, named):
    assert reported(*backups) == named
    assert not reported(*backups, active=False)


@pytest.mark.parametrize(
    ("warning", "after_s"),
    [
        (NO_SUCCESSOR(group="main", peers=["gw2"], peer="gw2", several=False), 900),
        (hafwd.SERVICE_FILE_EDITED(service="dns", file="/etc/dnsmasq.conf"), 3600),
        (hafwd.NODE_FILE_EDITED(service="dns", file="/etc/dnsmasq.conf"), 3600),
        (hafwd.CLUSTER_FILE_EDITED(file="/etc/hafw/cluster.yaml", what="groups"), 3600),
        (hafwd.CLUSTER_FILE_INVALID(file="/etc/hafw/cluster.yaml"), 3600),
    ],
)
def test_the_receivers_hear_only_of_work_that_was_forgotten(warning, after_s):
    episodes = Episodes()
    raised = [
        now
        for now in range(0, 2 * after_s, int(ASSESS_S))
        if episodes.update([problem_row("gw1", warning)], (), now=now, time="")
    ]
    assert raised == [after_s]
