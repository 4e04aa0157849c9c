"""Test how flow queries and filters on the command line are parsed and matched."""

from ipaddress import ip_address, ip_network

import pytest

from hafw.base.flow import AF_INET, AF_INET6, FlowEntry, FlowKey, Tuple
from hafw.features.operations.flow_query import FlowQuery, parse_flow


def entry(proto, *directions):
    orig, reply = (
        Tuple(
            AF_INET6 if ":" in a else AF_INET,
            proto,
            ip_address(a).packed,
            ip_address(b).packed,
            *ports,
        )
        for a, b, *ports in directions
    )
    return FlowEntry(FlowKey(0, orig), reply, 0)


FLOWS = {
    "nat": entry(6, ("10.0.0.1", "10.0.0.2", 4000, 80), ("10.1.0.4", "10.1.0.3", 8080, 5000)),
    "six": entry(17, ("fd00::1", "fd00::2", 4000, 53), ("fd00::2", "fd00::1", 53, 4000)),
    "ping": entry(1, ("10.0.0.1", "10.0.0.2", 7, 2048), ("10.0.0.2", "10.1.0.3", 9, 0)),
}


def meant(wanted):
    return " ".join(name for name, flow in FLOWS.items() if wanted.matches(flow))


@pytest.mark.parametrize(
    ("typed", "flows"),
    [
        ("tcp 10.0.0.1:4000 10.0.0.2:80", "nat"),
        ("TCP 10.1.0.4:8080->10.1.0.3:5000", "nat"),
        ("6,10.0.0.1,4000,10.1.0.4,8080", "nat"),
        ("from 10.0.0.1 to 10.0.0.2 port 80/tcp", "nat"),
        ("12:00:00.1 IP 10.0.0.2.80 > 10.0.0.1.4000: Flags [.], ack 1", "nat"),
        ("tcp 6 9 CLOSE src=10.0.0.1 dst=10.0.0.2 sport=4000 dport=80 src=10.9.9.9", "nat"),
        ("IN=a OUT= SRC=10.0.0.1 DST=10.1.0.4 ID=3 PROTO=TCP SPT=4000 DPT=8080", "nat"),
        ("SRC=10.0.0.1 DST=10.0.0.2 ID=3 PROTO=ICMP TYPE=8 CODE=0 ID=7 SEQ=1", "ping"),
        ("IP 10.0.0.2 > 10.1.0.3: ICMP echo reply, id 9", "ping"),
        ("icmp 10.0.0.1 10.0.0.2 id 7", "ping"),
        ("[fd00::2]:53 [fd00::1]:*", "six"),
        ("IP6 fd00::1.4000 > fd00::2.53: UDP", "six"),
        ("10.0.0.2", "nat ping"),
        ("icmp 10.0.0.1 10.0.0.2 id 8", ""),
        ("udp 10.0.0.1 10.0.0.2", ""),
        ("10.0.0.1:80 10.0.0.2:4000", ""),
        ("10.0.0.1 10.1.0.3", ""),
    ],
)
def test_what_is_typed_finds_its_flows(typed, flows):
    assert meant(parse_flow(typed)) == flows


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("tcp", "one or two addresses"),
        ("10.0.0.1 fd00::1", "IPv4 and the other IPv6"),
        ("10.0.0.1:65536", "not a port"),
        ("10.0.0.1:", "not a port"),
        ("443 10.0.0.1", "not a protocol"),
        ("example.org:80", "neither a protocol nor an address"),
    ],
)
def test_what_is_no_flow_is_refused(typed, said):
    with pytest.raises(ValueError, match=said):
        parse_flow(typed)


def test_all_filters_must_match_before_or_after_translation():
    assert meant(FlowQuery(ports=(4000,))) == "nat six"
    assert meant(FlowQuery(ports=(4000,), networks=(ip_network("10.1.0.4/30"),))) == "nat"
    assert meant(FlowQuery(ports=(2048,))) == ""
