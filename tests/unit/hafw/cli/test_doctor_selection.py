"""Test which problems of the status `hafwctl doctor` reports when only some checks are chosen."""

import pytest

from hafw.cli.doctor import command
from hafw.cli.scope import Scope
from tests.support.node_facts import ROOT, document
from tests.support.status_faults import FAULTS


@pytest.mark.parametrize(
    ("checks", "reported_by"), [({"interface"}, "interface"), ({"interface", "status"}, "status")]
)
def test_a_missing_interface_is_reported_by_one_chosen_check(monkeypatch, checks, reported_by):
    monkeypatch.setattr(
        command, "collect", lambda _: document(FAULTS["missing interface"]().nodes)
    )
    monkeypatch.setattr(command, "run_checks", lambda *_, **__: None)
    monkeypatch.setattr(command, "_add", lambda *_: None)
    scope = Scope(["gw1"], ROOT / "hafw/lab/cluster.yaml")
    assert {row["check"] for row in command.diagnose(scope, checks)["findings"]} == {reported_by}
