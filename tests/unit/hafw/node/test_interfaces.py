"""Test that a gateway refuses a missing segment interface, but only reports a missing link."""

import pytest

from hafw.config.load import load_cluster
from hafw.errors import StateError
from hafw.kernel.device_list import AddressState, DeviceState
from hafw.lab.config_files import default_config_file
from hafw.node.network.interfaces import interface_problems, require_interfaces

NODES = load_cluster(default_config_file()).nodes
NODE, WITNESS = NODES["gw1"], NODES["wit"]


def devices(*without, node=NODE):
    own = {port.device: port.addresses for port in node.segments.values()}
    own |= {link.device: [link.address] for link in node.links.values()}
    return [
        DeviceState(
            name, index, True, "", "", "", 0, tuple(AddressState(str(a), True) for a in addresses)
        )
        for index, (name, addresses) in enumerate(own.items(), 1)
        if name not in without
    ]


def test_a_missing_link_is_told_and_keeps_no_gateway_from_its_work():
    found = devices("sync1")
    require_interfaces("gw1", NODE, found)
    assert interface_problems("gw1", NODE, found) == ["node gw1, link sync1: sync1 is missing"]


def test_a_missing_segment_is_refused():
    with pytest.raises(StateError, match="node gw1, segment wan: there is no interface wan0"):
        require_interfaces("gw1", NODE, devices("wan0"))


def test_a_witness_serves_whom_it_reaches():
    found = devices("sync0", node=WITNESS)
    require_interfaces("wit", WITNESS, found)
    assert interface_problems("wit", WITNESS, found) == ["node wit, link sync0: sync0 is missing"]
    with pytest.raises(StateError, match=r"link sync0: .*link sync1: there is no interface sync1"):
        require_interfaces("wit", WITNESS, [])
