"""Test that hafw-leased uses the group and node names of cluster.yaml in its messages."""

from cluster.lease.events import LeaseParams
from cluster.lease.handover import no_candidate
from cluster.leased.status import readable_log_fields
from hafw.base.human import make_epoch
from tests.support.node_facts import CONFIG


def test_alarms_and_refusals_have_the_names():
    params = LeaseParams.from_config(CONFIG, "gw1")
    assert [params.label(node) for node in (2, 7)] == ["gw2", "node 7"]
    refusal = no_candidate(9, params.groups[0], params.label)
    assert refusal == "wit is not a candidate for group main; candidates are gw1, gw2"


def test_the_log_of_leased_has_them_too():
    facts = {"group": 1, "epoch": make_epoch(1, 1, 1), "target_id": 2, "why": "no carrier"}
    assert readable_log_fields(CONFIG, facts) == {
        "group": "main", "epoch": "1.1.1", "target": "gw2", "why": "no carrier"
    }  # fmt: skip
    assert readable_log_fields(CONFIG, {"group": 7, "to": 9}) == {"group": 7, "to": "wit"}
