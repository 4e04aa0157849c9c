"""Test that the system's own uses of a provider's port are found, and only those."""

import subprocess

import pytest
from ruamel.yaml import YAML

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
    for name in ("eth0", "hp-isp", "hb-isp", "hq-guest", "hv1-lan"):
        assert not uses(name), name
    assert uses("eth1")


def uses_in(root, files, program="sh"):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    port = SegmentPort(device="eth0")
    device = DeviceState("eth0", 2, True, "", "", "", 0)
    return port_uses(port, device, [RunningProgram(7, program, [program])], root)


def test_ifupdown_keeps_its_other_ports(tmp_path):
    text = "iface eth0 inet static\niface eth0 inet6 auto\niface eth01 inet dhcp\n"
    (use,) = uses_in(tmp_path, {INTERFACES: text})
    subprocess.run(["sh", "-c", use.commands[1]], check=True)
    wanted = text.replace("static", "manual").replace("auto", "manual")
    assert (tmp_path / INTERFACES).read_text() == wanted
    assert not uses_in(tmp_path, {})


def test_netplan_stops_waiting_for_the_port_and_networkd_leaves_all_interfaces_alone(tmp_path):
    generated = "run/systemd/network/10-netplan-wan.network"
    files = {"run/systemd/netif/links/2": f"NETWORK_FILE=/{generated}\n", generated: "DHCP=ipv4\n"}
    files |= {"etc/netplan/50.yaml": "", "etc/systemd/network/lan.network": ""}
    (use,) = uses_in(tmp_path, files, "systemd-network")
    for command in use.commands[:3]:
        subprocess.run(["sh", "-c", command.replace("/etc/", f"{tmp_path}/etc/")], check=True)
    amended = YAML(typ="safe").load(tmp_path / "etc/netplan/99-hafw-eth0.yaml")
    assert amended["network"]["ethernets"]["wan"]["optional"]
    text = (tmp_path / "etc/systemd/network/00-hafw-eth0.network").read_text()
    assert {"Name=eth0", "hp-*", "hq-*", "Unmanaged=yes"} <= set(text.split())


def test_an_entry_that_creates_a_vlan_is_left_to_a_person(tmp_path):
    files = LINK | {"etc/wan.network": "DHCP=yes\nVLAN=lan\n"}
    (use,) = uses_in(tmp_path, files, "systemd-network")
    assert (use.needs_person, use.commands) == (True, [])
