"""Test that a node reports the missing interface of a segment or link."""

import pytest

from hafw.config.load import load_cluster
from hafw.features.network.interfaces import interface_conditions, with_node
from hafw.kernel.device_list import AddressState, DeviceState
from hafw.lab.config_files import default_config_file

NODES = load_cluster(default_config_file()).nodes


def devices(node, without):
    own = {port.device: port.addresses for port in node.segments.values()}
    own |= {link.device: [link.address] for link in node.links.values()}
    return [
        DeviceState(
            name, index, True, "", "", "", 0, tuple(AddressState(str(a), True) for a in addresses)
        )
        for index, (name, addresses) in enumerate(own.items(), 1)
        if name != without
    ]


@pytest.mark.parametrize(
    ("name", "missing", "expected"),
    [
        ("gw1", "sync1", "node gw1, link sync1: sync1 is missing"),
        ("gw1", "wan0", "node gw1, segment wan: wan0 is missing"),
        ("wit", "sync0", "node wit, link sync0: sync0 is missing"),
    ],
)
def test_a_missing_interface_is_reported(name, missing, expected):
    [condition] = interface_conditions(NODES[name], devices(NODES[name], missing))
    assert with_node(name, condition) == expected
