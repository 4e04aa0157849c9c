"""Test the warning about a declared list `blocked` that would cut off a segment."""

from hafw.config.load import load_cluster
from hafw.policy.compiler.declared_block_list import block_list_warnings
from hafw.policy.schema.model import Policy
from tests.support.policy_namespaces import LAB


def warnings(name, *entries):
    policy = Policy.model_validate({"zones": {"lan": ["lan"]}, "addresses": {name: list(entries)}})
    return list(block_list_warnings(policy, load_cluster(LAB / "cluster.yaml")))


def test_only_entries_that_cover_a_segment_are_reported():
    [warning] = warnings("blocked", "192.0.0.0/16", "198.51.100.0/25")
    assert "192.0.0.0/16" in warning
    assert "198.51" not in warning
    assert not warnings("bogons", "192.0.0.0/16")
