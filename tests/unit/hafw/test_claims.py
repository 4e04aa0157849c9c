"""Test the parser and the socket filter for VRRP, CARP, ARP and neighbour discovery."""

import socket
from ipaddress import IPv4Address, IPv6Address, ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.conditions.fields import is_valid
from hafw.kernel.claims import (
    AddressClaim,
    VridClaim,
    claim_filter,
    parse_claim,
    probe_frame,
    vrid_of,
)
from hafw.kernel.socket_filter import attach_filter
from tests.fuzz.mutation import fuzz
from tests.support.claim_frames import (
    OTHER_MAC,
    advertisement,
    arp,
    carp,
    ip_frame,
    solicitation,
    vrrp2,
    vrrp3,
)

VIRTUAL = "00:00:5e:00:01:07"
V4, V6 = ip_address("192.0.2.254"), ip_address("2001:db8:1::fe")
ROUTER4, ROUTER6 = ip_address("192.0.2.3"), ip_address("fe80::3")
NONCE = b"\x0e\x01" + bytes(6)
CLAIMS = {
    vrrp2(7, VIRTUAL, ROUTER4, interval_s=5): VridClaim(7, "VRRPv2", ROUTER4, VIRTUAL, 5),
    vrrp2(7, VIRTUAL, ROUTER4, count=7): VridClaim(7, "VRRPv2", ROUTER4, VIRTUAL, 1),
    vrrp3(7, OTHER_MAC, ROUTER4, options=bytes(4)): VridClaim(7, "VRRPv3", ROUTER4, OTHER_MAC, 1),
    vrrp3(7, OTHER_MAC, ROUTER6, interval_cs=50): VridClaim(7, "VRRPv3", ROUTER6, OTHER_MAC, 0.5),
    carp(7, VIRTUAL, ROUTER4): VridClaim(7, "CARP", ROUTER4, VIRTUAL, 1),
    carp(7, VIRTUAL, ROUTER6, skew=128): VridClaim(7, "CARP", ROUTER6, VIRTUAL, 1.5),
    arp(OTHER_MAC, V4): AddressClaim(V4, OTHER_MAC),
    arp(VIRTUAL, V4, sent_by=OTHER_MAC): AddressClaim(V4, VIRTUAL),
    arp(VIRTUAL, ROUTER4): AddressClaim(ROUTER4, VIRTUAL),
    advertisement(OTHER_MAC, V6): AddressClaim(V6, OTHER_MAC),
    advertisement(OTHER_MAC, V6, options=b""): AddressClaim(V6, OTHER_MAC),
    advertisement(OTHER_MAC, V6, options=NONCE + b"\2\1\0\0\x5e\0\1\7"): AddressClaim(V6, VIRTUAL),
    solicitation(OTHER_MAC, V6): AddressClaim(V6, OTHER_MAC),
    solicitation(VIRTUAL, ROUTER6): AddressClaim(ROUTER6, VIRTUAL),
}


def passes(program, frames):
    """Return the frames that the kernel's interpreter lets through, on a Unix socket."""
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with sender, receiver:
        attach_filter(receiver, program)
        found = []
        for frame in frames:
            sender.send(frame)
            sender.send(next(iter(CLAIMS)))  # Every filter of these tests passes it.
            if receiver.recv(2048) == frame:
                found.append(frame)
                receiver.recv(2048)
        return found


@pytest.mark.parametrize("frame", CLAIMS, ids=range(len(CLAIMS)))
def test_a_claim_is_parsed_and_passes_the_filter(frame):
    assert parse_claim(frame) == CLAIMS[frame]
    assert passes(claim_filter([7], [V4, V6]), [frame]) == [frame]


@pytest.mark.parametrize(
    "frame",
    [
        vrrp2(7, VIRTUAL, ROUTER4, priority=0),
        vrrp2(7, VIRTUAL, ROUTER4, hops=254),
        vrrp3(7, VIRTUAL, ROUTER6, hops=64),
        vrrp3(0, VIRTUAL, ROUTER6),
        ip_frame(VIRTUAL, ROUTER4, 112, b"\x21\x07"),
        ip_frame(VIRTUAL, ROUTER4, 112, b"\x41\x07" + b"\1" * 10),
        arp(OTHER_MAC, "0.0.0.0", target=V4),
        solicitation(OTHER_MAC, "::", target=V6),
        advertisement(OTHER_MAC, V6, hops=1),
        advertisement(OTHER_MAC, V6, options=bytes(8)),
        probe_frame(VIRTUAL, V4),
    ],
    ids=range(11),
)
def test_other_frames_claim_nothing(frame):
    assert parse_claim(frame) is None


def test_the_filter_drops_ordinary_traffic_and_other_routers():
    frames = [
        ip_frame(VIRTUAL, V4, 17, bytes([7] * 30)),
        ip_frame(VIRTUAL, V6, 6, bytes([7] * 30)),
        ip_frame(VIRTUAL, V6, 58, bytes([128] + [7] * 30)),
        vrrp2(8, "00:00:5e:00:01:08", ROUTER4),
        vrrp3(6, OTHER_MAC, ROUTER6),
        arp(OTHER_MAC, ROUTER4, target=V4),
        arp("00:00:5e:00:01:08", ROUTER4),
        solicitation(OTHER_MAC, ROUTER6, target=V6),
        advertisement(OTHER_MAC, ROUTER6),
        b"\0" * 13,
    ]
    assert passes(claim_filter([7], [V4, V6]), frames) == []


@pytest.mark.system
@given(st.randoms(use_true_random=True), st.integers(1, 15 * 256))
def test_the_filter_passes_every_vip_however_many_there_are(rng, count):
    vips = [rng.choice((IPv4Address, IPv6Address))(rng.getrandbits(32)) for _ in range(count)]
    frames = [(arp if vip.version == 4 else advertisement)(OTHER_MAC, vip) for vip in vips[:20]]
    assert passes(claim_filter([7, *range(11, 39, 2)], vips), frames) == frames


def test_only_a_virtual_mac_of_ipv4_has_a_vrid():
    assert [vrid_of(mac) for mac in (VIRTUAL, "00:00:5e:00:02:07", OTHER_MAC)] == [7, 0, 0]


def parse_to_valid_fields(frame):
    if claim := parse_claim(frame):
        assert is_valid("address", str(claim.address))
        assert len(claim.mac) == 17
        assert isinstance(claim, AddressClaim) or 0 <= claim.interval_s <= 256


@pytest.mark.parametrize("seed", range(3))
def test_mutated_frames_give_valid_claims_or_none(seed):
    fuzz(parse_to_valid_fields, list(CLAIMS), seed, 10_000)


def test_truncated_frames_give_valid_claims_or_none():
    for frame in CLAIMS:
        for length in range(len(frame)):
            parse_to_valid_fields(frame[:length])
