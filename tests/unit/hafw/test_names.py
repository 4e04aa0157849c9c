"""Alarms and refusals of leased name groups and nodes as cluster.yaml does."""

import pytest

from hafw.node.status.names import named
from tests.unit.hafw.node_facts import CONFIG


@pytest.mark.parametrize(
    ("said", "told"),
    [
        (
            "group 1: held alone, node 2 does not answer",
            "group main: held alone, gw2 does not answer",
        ),
        ("silent: nodes 1, 9", "silent: gw1, wit"),
        ("node 7 is not heard", "node 7 is not heard"),
        ("group 4: fetch", "group 4: fetch"),
        ("hafwctl node undamp node 2", "hafwctl node undamp gw2"),
        ("era 2 of set 1", "era 2 of set 1"),
    ],
)
def test_numbers_become_names(said, told):
    assert named(CONFIG, said) == told
