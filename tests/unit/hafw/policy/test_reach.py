"""Test which addresses of the live lists a sandbox needs for a packet."""

from ipaddress import ip_address

import pytest

from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.policy.reader import load_policy
from hafw.policy.trace.reach import looked_up_addresses

POLICY = """
zones: {lan: [lan], wan: [wan]}
addresses: {feed: {live: true}}
nat:
  dnat: [{on: wan, ports: 1, to: 192.0.2.20}]
  netmap: [{on: wan, inside: 192.0.2.64/28, outside: 203.0.113.128/28}]
  nptv6: [{on: wan, inside: "fd00::/64", outside: "2001:db8::/64"}]
nft: own.nft
"""


def needed(tmp_path, source, destination, nft="", key="source"):
    (tmp_path / "own.nft").write_text(nft + "\n")
    (file := tmp_path / "policy.yaml").write_text(
        f"{POLICY}rules: [{{{key}: feed, action: drop}}]"
    )
    ends = ip_address(source).packed, ip_address(destination).packed
    packet = Tuple(AF_INET6 if ":" in source else AF_INET, 17, *ends, 1, 1)
    found = looked_up_addresses(load_policy(file), [packet])
    return found and {str(ip_address(address)) for address in found}


@pytest.mark.parametrize(
    "addresses", [("198.18.0.1", "203.0.113.131", "192.0.2.67"), ("::7", "2001:db8::9", "fd00::9")]
)
def test_the_ends_of_a_packet_and_its_translations_are_needed(tmp_path, addresses):
    assert needed(tmp_path, *addresses[:2]) == {*addresses, "192.0.2.20"}


@pytest.mark.parametrize(
    ("nft", "key", "is_known"),
    [
        ("ip saddr & 255.255.255.0 @live_feed_4 drop", "source", False),
        ("ip saddr set 192.0.2.1", "source", False),
        ("dnat to 192.0.2.1", "except_destination", False),
        ("dnat to 192.0.2.1", "source", True),
        ("# dnat @live_feed_4", "destination", True),
    ],
)
def test_nft_syntax_may_need_the_whole_list(tmp_path, nft, key, is_known):
    assert bool(needed(tmp_path, "198.18.0.1", "198.18.0.2", nft, key)) == is_known
