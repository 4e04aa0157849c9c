"""Test how a node's fitness follows from rtnetlink messages and from what its groups need."""

import struct
from ipaddress import ip_interface

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.health.needs import (
    ForwardingRequirements,
    InterfaceModel,
    RequiredInterface,
    connected_networks,
)
from cluster.lease.events import LeaseParams
from cluster.lease.wire import REASON_CHARS_MAX
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.kernel.rtnetlink import (
    ALL_DEVICES,
    AddressMessage,
    ForwardingMessage,
    InterfaceMessage,
    LinkMessage,
)
from hafw.kernel.rtnetlink import parse_interface_datagram as parse

UP, NO_CARRIER, DOWN = 0x11043, 0x1003, 0x1002
GROUP = 1
CLUSTER = """
name: machine
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8:1::1/64"]}
      dmz: {device: dmz0, addresses: [203.0.113.1/24]}
    links: {sync0: {device: sync0, address: 198.51.100.1/25}}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8:1::2/64"]}
      dmz: {device: dmz0, addresses: [203.0.113.2/24]}
    links: {sync0: {device: sync0, address: 198.51.100.2/25}}
  wit: {id: 9, role: witness, links: {sync0: {device: sync0, address: 198.51.100.9/25}}}
groups:
  main:
    index: 1
    vrid: 7
    order: [gw1, gw2]
    vips: {lan: [192.0.2.254, "2001:db8:1::fe"]}
"""
LAN, VIRTUAL = 2, 3
LAN_MAC, MAC = bytes.fromhex("020000000001"), bytes.fromhex("00005e000107")
ADDRESSES = {
    LAN: ("192.0.2.1/24", "2001:db8:1::1/64", "fe80::1/64"),
    VIRTUAL: ("192.0.2.254/32", "2001:db8:1::fe/128", "fe80::200:5eff:fe00:107/64"),
}


NEEDS = ForwardingRequirements.from_config(
    validate(parse_document("cluster.yaml", CLUSTER), ClusterConfig), "gw1"
)


def message(kind, body):
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, 0) + body


def attribute(kind, value):
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def link(index, name, flags, *, kind=16, family=0, mac=b""):
    """Return an rtnetlink link message as the kernel would encode it."""
    body = struct.pack("=BxHiII", family, 1, index, flags, 0) + attribute(1, mac) * bool(mac)
    return message(kind, body + attribute(13, bytes(4)) + attribute(3, name.encode() + b"\0"))


def address(index, text, *, kind=20):
    at = ip_interface(text)
    body = struct.pack("=BBBBi", 2 if at.version == 4 else 10, at.network.prefixlen, 0, 0, index)
    return message(kind, body + attribute(1, at.ip.packed))


def netconf(family, index, *, on):
    values = attribute(1, struct.pack("=i", index)) + attribute(2, struct.pack("=i", on))
    return message(80, bytes([family, 0, 0, 0]) + values)


def test_links_are_read_with_their_carrier():
    buffer = link(2, "lan0", UP) + link(3, "wan0", NO_CARRIER) + link(4, "x", DOWN)
    assert parse(buffer) == (
        [
            LinkMessage(2, "lan0", True, True),
            LinkMessage(3, "wan0", True, False),
            LinkMessage(4, "x", False, False),
        ],
        False,
    )
    assert parse(link(2, "lan0", UP, kind=17)) == (
        [LinkMessage(2, "lan0", True, True, True)],
        False,
    )
    assert parse(link(2, "lan0", UP, kind=17, family=7)) == ([], False), "a bridge port"
    assert parse(struct.pack("=IHHIII", 20, 3, 0, 1, 0, 0)) == ([], True)


def test_addresses_and_forwarding_are_read():
    four, six = bytes([192, 0, 2, 1]), ip_interface("2001:db8::1/64").ip.packed
    assert parse(address(2, "192.0.2.1/24") + address(2, "2001:db8::1/64", kind=21))[0] == [
        AddressMessage(2, four, 24), AddressMessage(2, six, 64, gone=True),
    ]  # fmt: skip
    peer = struct.pack("=BBBBi", 2, 32, 0, 0, 5) + attribute(1, bytes(4)) + attribute(2, four)
    assert parse(message(20, peer))[0] == [AddressMessage(5, four, 32)], (
        "its own, not the far end's"
    )
    assert parse(netconf(2, -1, on=False) + netconf(10, 7, on=True))[0] == [
        ForwardingMessage(4, ALL_DEVICES, False), ForwardingMessage(6, 7, True),
    ]  # fmt: skip


WHOLE = link(2, "lan0", UP) + address(2, "192.0.2.1/24") + netconf(2, -1, on=True)


@given(st.binary(max_size=200) | st.integers(0, len(WHOLE)).map(lambda n: WHOLE[:n]))
def test_what_is_cut_off_does_no_harm(buffer):
    parse(buffer)


def machine(text=CLUSTER, node="gw1"):
    """Return an interface model of `node` that meets all its forwarding requirements."""
    made = InterfaceModel(
        ForwardingRequirements.from_config(
            validate(parse_document("cluster.yaml", text), ClusterConfig), node
        )
    )
    told: list[InterfaceMessage] = [
        LinkMessage(LAN, "lan0", True, True, mac=LAN_MAC),
        LinkMessage(VIRTUAL, "hv7-lan", True, True, mac=MAC),
        LinkMessage(4, "dmz0", True, True),
    ]
    for index, texts in ADDRESSES.items():
        told += parse(b"".join(address(index, text) for text in texts))[0]
    for family in (4, 6):
        told += [ForwardingMessage(family, index, True) for index in (ALL_DEVICES, LAN, VIRTUAL)]
    made.take(told)
    return made


def test_a_machine_with_all_that_it_needs_is_fit():
    assert machine().unfit_reasons() == ()
    assert machine().dead() == frozenset()


@pytest.mark.parametrize(
    ("news", "why"),
    [
        (netconf(2, -1, on=False), "IPv4 forwarding is off: sysctl -w net.ipv4.ip_forward=1"),
        (
            netconf(10, -1, on=False),
            "IPv6 forwarding is off: sysctl -w net.ipv6.conf.all.forwarding=1",
        ),
        (
            netconf(2, VIRTUAL, on=False),
            "IPv4 forwarding is disabled on hv7-lan: sysctl -w net.ipv4.conf.hv7-lan.forwarding=1",
        ),
        (
            address(LAN, "192.0.2.1/24", kind=21),
            "lan0 lacks 192.0.2.1/24 of segment lan: ip addr add 192.0.2.1/24 dev lan0",
        ),
        (
            address(LAN, "2001:db8:1::1/64", kind=21),
            "lan0 lacks 2001:db8:1::1/64 of segment lan: ip addr add 2001:db8:1::1/64 dev lan0",
        ),
        (address(VIRTUAL, "192.0.2.254/32", kind=21), "hv7-lan lacks 192.0.2.254/32: "),
        (address(VIRTUAL, "2001:db8:1::fe/128", kind=21), "hv7-lan lacks 2001:db8:1::fe/128: "),
        (
            address(LAN, "fe80::1/64", kind=21),
            "lan0 lacks a link-local address: ip addr add fe80::ff:fe00:1/64 dev lan0",
        ),
        (link(VIRTUAL, "hv7-lan", UP, mac=LAN_MAC), "hv7-lan has the wrong MAC address: "),
        (link(VIRTUAL, "hv7-lan", DOWN), "hv7-lan is down: "),
        (link(VIRTUAL, "hv7-lan", DOWN, kind=17), "hv7-lan is missing: "),
        (link(VIRTUAL, "other", UP), "hv7-lan is missing: "),
    ],
)
def test_whatever_is_missing_is_a_reason_with_what_to_do(news, why):
    found = machine()
    assert found.take(parse(news)[0]), "it matters"
    [(group, said)] = found.unfit_reasons()
    assert group == GROUP
    assert str(said).startswith(why)
    assert len(said.text) <= REASON_CHARS_MAX


def test_a_segment_without_carrier_is_no_second_reason():
    found = machine()
    found.take(parse(link(LAN, "lan0", NO_CARRIER))[0])
    assert (found.dead(), found.unfit_reasons()) == (frozenset({"lan"}), ())
    found.take(parse(link(LAN, "lan0", DOWN, kind=17))[0])
    assert (found.dead(), found.unfit_reasons()) == (frozenset({"lan"}), ())


def test_a_missing_interface_is_the_only_reason():
    found = machine()
    assert "lan" not in found.absent()
    gone = link(VIRTUAL, "hv7-lan", DOWN, kind=17) + link(LAN, "lan0", DOWN, kind=17)
    found.take(parse(gone)[0])
    assert ("lan" in found.dead() & found.absent(), found.unfit_reasons()) == (True, ())


def test_what_the_groups_do_not_need_does_not_matter():
    found = machine()
    assert not found.take(parse(link(9, "veth0", UP) + address(9, "10.0.0.1/8"))[0])
    assert not found.take([ForwardingMessage(4, 9, False)])
    # The segment has no VIP, so no group forwards there.
    found.take([AddressMessage(4, bytes([203, 0, 113, 1]), 24, gone=True)])
    assert found.unfit_reasons() == ()


def test_in_a_family_without_a_vip_nothing_is_needed():
    found = machine(CLUSTER.replace(', "2001:db8:1::fe"', ""))
    found.take([ForwardingMessage(6, ALL_DEVICES, False)])
    found.take(parse(address(LAN, "2001:db8:1::1/64", kind=21))[0])
    assert found.unfit_reasons() == ()


def test_each_segment_with_a_vip_has_a_network_with_a_host_that_is_not_this_node():
    four, six = connected_networks(NEEDS.ports)
    assert ip_interface(four.host) == ip_interface("192.0.2.253"), "not the VIP"
    assert six.host[:8] == ip_interface("2001:db8:1::").ip.packed[:8]
    assert four.route_missing.fields == {"network": "192.0.2.0/24", "interface": "lan0"}
    assert machine().attached([four, six]) == [four, six]
    lonely = [
        RequiredInterface("lan0", 1, frozenset({(bytes([192, 0, 2, 1]), 32)}), virtual=False)
    ]
    assert connected_networks(lonely) == []


def test_a_network_goes_with_its_address_or_its_carrier():
    found, [four, six] = machine(), connected_networks(NEEDS.ports)
    found.take(parse(address(LAN, "192.0.2.1/24", kind=21))[0])
    assert found.attached([four, six]) == [six]
    found.take(parse(link(LAN, "lan0", NO_CARRIER))[0])
    assert found.attached([four, six]) == []


def test_a_repair_of_many_vips_is_told_in_few_words():
    many = ", ".join(f"192.0.2.{octet}" for octet in range(240, 255))
    found = machine(CLUSTER.replace("192.0.2.254", many))
    said = set()
    for octet in range(240, 255):
        said.add(found.unfit_reasons())
        found.take([AddressMessage(VIRTUAL, bytes([192, 0, 2, octet]), 32)])
    assert found.unfit_reasons() == ()
    assert len(said) <= 3


def test_a_segment_with_a_routers_next_hop_and_no_vip_is_needed_as_well():
    """On a transit network, the physical interface receives the packets to be forwarded."""
    text = CLUSTER + "    own_next_hop: [dmz]\n"
    config = validate(parse_document("cluster.yaml", text), ClusterConfig)
    (group,) = LeaseParams.from_config(config, "gw1").groups
    assert group.segments == (("dmz", "dmz0"), ("lan", "lan0")), "their carrier"
    found = machine(text)
    assert [why.text for _, why in found.unfit_reasons()] == [
        "dmz0 lacks 203.0.113.1/24 of segment dmz"
    ]
    found.take([AddressMessage(4, bytes([203, 0, 113, 1]), 24)])
    assert found.unfit_reasons() == ()
    found.take([ForwardingMessage(4, 4, False)])
    assert [str(why) for _, why in found.unfit_reasons()] == [
        "IPv4 forwarding is disabled on dmz0: sysctl -w net.ipv4.conf.dmz0.forwarding=1"
    ]
