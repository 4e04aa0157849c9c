"""Test that the system's own uses of a provider's port are found, and only those."""

import subprocess

import pytest

from hafw.config.sections import SegmentPort
from hafw.features.providers.system_clients import RunningProgram, port_uses
from hafw.kernel.device_list import AddressState, DeviceState

INTERFACES = "etc/network/interfaces"
LINK = {"run/systemd/netif/links/2": "NETWORK_FILE=/etc/wan.network\n"}
MANAGER = "dhcpcd: [manager] [ip4] [ip6]"


@pytest.mark.parametrize(
    ("files", "command_line", "remedy"),
    [
        ({INTERFACES: "iface eth0 inet dhcp\n"}, "dhclient eth0", "ifdown eth0"),
        (
            {INTERFACES: "source /etc/a/*\n", "etc/a/b": "iface eth0 inet dhcp"},
            "sh",
            "ifdown eth0",
        ),
        ({INTERFACES: "# iface eth0 inet dhcp\niface eth0.7 inet dhcp\n"}, "sh", None),
        (LINK | {"etc/wan.network": "DHCP=ipv4\n"}, "systemd-network", "networkctl reload"),
        (LINK | {"etc/wan.network": "DHCP=no\n"}, "systemd-network", None),
        (LINK | {"etc/wan.network": "DHCP=yes\n"}, "sh", None),
        (
            {"run/NetworkManager/devices/2": "[device]\nmanaged=true\n"},
            "NetworkManager",
            "nmcli device set eth0 managed no",
        ),
        ({"run/NetworkManager/devices/2": "[device]\n"}, "NetworkManager", None),
        ({}, MANAGER, "systemctl restart dhcpcd"),
        ({"etc/dhcpcd.conf": "denyinterfaces wlan0,eth*\n"}, MANAGER, None),
        ({"etc/dhcpcd.conf": "allowinterfaces eth1\n"}, MANAGER, None),
        ({}, "dhcpcd: eth0 [ip4]", "kill 7"),
        ({}, "dhcpcd: hp-isp [ip4]", None),
        ({}, "tcpdump -i eth0", None),
    ],
)
def test_each_client_gets_its_own_remedy(tmp_path, files, command_line, remedy):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    words = command_line.split()
    programs = [RunningProgram(7, words[0].rstrip(":"), words)]
    device = DeviceState("eth0", 2, True, "", "", "", 0)
    uses = port_uses(SegmentPort(device="eth0"), device, programs, tmp_path)
    assert [remedy in use.commands for use in uses] == ([True] if remedy else [])


def test_only_an_unlisted_address_counts(tmp_path):
    held = ("192.168.100.2/24", "198.51.100.7/24", "fe80::1/64")
    addresses = tuple(AddressState(text, settled=True) for text in held)
    device = DeviceState("eth0", 2, True, "", "", "", 0, addresses)
    (use,) = port_uses(SegmentPort(device="eth0", addresses=[held[0]]), device, [], tmp_path)
    assert use.commands == ["ip address delete 198.51.100.7/24 dev eth0"]


def test_the_systems_dhcpcd_is_kept_off_every_interface_on_the_port(tmp_path):
    programs = [RunningProgram(7, "dhcpcd", MANAGER.split())]
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/dhcpcd.conf").write_text("hostname\n")

    def uses(name):
        device = DeviceState(name, 2, True, "", "", "", 0)
        return port_uses(SegmentPort(device=name), device, programs, tmp_path)

    (use,) = uses("eth0")
    edit = use.commands[0].replace("/etc", f"{tmp_path}/etc")
    subprocess.run(["sh", "-c", edit], check=True)
    for name in ("eth0", "hp-isp", "hb-isp"):
        assert not uses(name), name
    assert uses("eth1")
