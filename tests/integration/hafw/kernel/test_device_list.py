"""Test that hafwd sees the same interfaces as iproute2, whatever their kind."""

import json

import pytest

from hafw.kernel.device_list import read_devices
from hafw.kernel.netns import entered
from tests.support.network import batch, ip, spaces, sysctl

pytestmark = [pytest.mark.integration, pytest.mark.quick]
MADE = """
link add v0 type veth peer name v1
link set v0 up
link add m0 link v0 address 02:00:00:00:00:07 type macvlan mode private
link add m1 link v0 type macvlan mode bridge
link add b0 type bridge
address add 192.0.2.1/24 dev v0
address add 198.51.100.1 peer 198.51.100.2 dev m0
address add 2001:db8:1::1/64 dev v0 nodad
address add 2001:db8:2::fe/128 dev m0 nodad preferred_lft 0
address add 2001:db8:3::1/64 dev v1
"""


@pytest.fixture
def namespace():
    with spaces("devices") as (name,):
        sysctl(name, "net.ipv6.conf.default.accept_dad=1")
        batch(name, MADE)
        yield name


def test_all_that_iproute2_shows(namespace):
    shown = json.loads(ip(namespace, "-j -d address"))
    with entered(namespace):
        found = {device.name: device for device in read_devices()}
    assert list(found) == [link["ifname"] for link in shown]
    for link in shown:
        device, info = found[link["ifname"]], link.get("linkinfo", {})
        assert device.ifindex == link["ifindex"]
        assert device.up == ("UP" in link["flags"])
        assert device.mac == link["address"]
        assert device.kind == info.get("info_kind", "")
        assert device.mode == info.get("info_data", {}).get("mode", "") or device.kind != "macvlan"
        assert {at.text: at.settled for at in device.addresses} == {
            f"{at['local']}/{at['prefixlen']}": not at.get("tentative", False)
            for at in link["addr_info"]
        }
    assert found["m0"].parent_ifindex == found["v0"].ifindex
    assert [at.settled for at in found["v1"].addresses] == [False], "still in detection"
