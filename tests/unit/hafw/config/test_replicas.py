"""Test which gateways store a group, and which links its hand-off may use."""

import pytest

from hafw.config.changes import restarts_syncd
from hafw.config.replicas import replicated_groups
from sync.handoff.settings import HandoffSettings
from tests.support.config_edits import edited
from tests.support.routed_config import routed_config


def test_only_a_routed_group_is_limited_to_its_candidates(tmp_path):
    assert replicated_groups(routed_config(tmp_path), "gw2") == {2, 7}
    assert replicated_groups(edited({"groups.main.order": ["gw1"]}), "gw2") == {1}


def test_only_a_new_candidate_of_a_routed_group_restarts_its_syncd(tmp_path):
    old = routed_config(tmp_path)
    new = routed_config(tmp_path, ("order: [gw1],", "order: [gw2, gw1],"))
    assert [node for node in ("gw1", "gw2") if restarts_syncd(old, new, node)] == ["gw2"]
    assert not restarts_syncd(edited({"groups.main.order": ["gw1"]}), edited(), "gw2")


def test_a_balanced_group_needs_a_link_that_is_not_routed():
    balanced = {"groups.main.balance": "syn-owner"}
    settings = HandoffSettings(edited(balanced, {"routed.links": ["sync0"]}), "gw1", "main")
    assert list(settings.links) == settings.peers[2] == ["sync1"]
    with pytest.raises(ValueError, match="needs a link between gw1 and gw2"):
        edited(balanced, {"routed.links": ["sync0", "sync1"]})


def test_gathering_changes_without_a_restart_and_its_default_is_not_dumped():
    assert not restarts_syncd(edited(), edited({"sync.gather_ms": 0}), "gw1")
    assert "gather_ms" not in edited().sync.model_dump()
