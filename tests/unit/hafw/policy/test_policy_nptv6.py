"""Test the arithmetic, the errors and the warning of checksum-neutral NPTv6."""

import random
from ipaddress import IPv6Address, IPv6Network

import pytest

from hafw.base.errors import ConfigError
from hafw.base.flow import AF_INET6, Tuple
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import validate_policy
from hafw.policy.schema.nptv6 import NeutralMapping
from hafw.policy.trace.reach import looked_up_addresses
from tests.support.nat_cases import cluster_text

TEXT = cluster_text().replace("2001:db8:1::", "fd00:0:0:ffff::")
CLUSTER = validate(parse_document("c", TEXT), ClusterConfig)


def entry(inside, outside, neutral="true"):
    return f'{{on: wan, inside: "{inside}", outside: "{outside}", checksum_neutral: {neutral}}}'


def read(*entries, key="nptv6"):
    text = f"zones: {{lan: [lan], wan: [wan]}}\nnat: {{{key}: [{', '.join(entries)}]}}"
    return validate_policy(parse_document("p", text), CLUSTER)


def test_the_example_of_rfc_6296():
    policy = read(entry("fd01:203:405::/48", "2001:db8:1::/48"))
    [rule] = policy.nat.nptv6
    inside = IPv6Address("fd01:203:405:1::1234")
    outside = IPv6Address("2001:db8:1:d550::1234")
    assert rule.outside_ranges(int(inside), int(inside)) == [(int(outside), int(outside))]
    assert rule.inside_address(outside) == inside
    assert rule.inside_address(IPv6Address("2001:db8:1:ffff::1234")) is None
    packet = Tuple(AF_INET6, 6, bytes(16), outside.packed, 1, 2)
    assert inside.packed in looked_up_addresses(policy, [packet])


@pytest.mark.parametrize("length", [46, 48, 62, 64])
def test_a_range_is_translated_like_its_addresses(length):
    rng = random.Random(length)
    old = IPv6Network(("fd01:203::", length))
    mapping = NeutralMapping(old, IPv6Network(("2001:db8::", length)))
    points = [int(old[rng.randrange(old.num_addresses)]) for _ in range(12)] + [int(old[0])]
    for first in points:
        for last in [*(point for point in points if point >= first), int(old[-1])]:
            ranges = list(mapping.translate_range(first, last))
            for point in points:
                new = mapping.translate(point)
                assert sum(low <= new <= high for low, high in ranges) == (first <= point <= last)


@pytest.mark.parametrize(
    ("key", "inside", "outside", "path"),
    [
        ("nptv6", "fd01::/65", "2001:db8:9::/65", "checksum_neutral"),
        ("netmap", "10.0.0.0/24", "198.18.9.0/24", "checksum_neutral"),
        ("nptv6", "fd01::/48", "2001:db8:9::/56", "outside"),
    ],
)
def test_unsuitable_prefixes_are_refused(key, inside, outside, path):
    with pytest.raises(ConfigError) as caught:
        read(entry(inside, outside), key=key)
    assert [problem.path for problem in caught.value.problems] == [f"nat.{key}.0.{path}"]


def test_the_option_is_not_hashed_while_it_is_off():
    policy = read(entry("fd01::/48", "2001:db8:9::/48", "false"))
    assert "checksum_neutral" not in policy.model_dump_json()


def test_a_segment_in_subnet_ffff_is_warned_of():
    whole = entry("fd00::/48", "2001:db8:9::/48")
    subnet = entry("fd00:0:0:ffff::/64", "2001:db8:9:ffff::/64")
    [warning] = policy_warnings(read(whole), CLUSTER)
    assert warning.startswith("nat.nptv6.0 refuses the hosts of fd00:0:0:ffff::/64 on lan")
    assert not policy_warnings(read(subnet, whole), CLUSTER)
    assert not policy_warnings(read(whole.replace("true", "false")), CLUSTER)


@pytest.mark.parametrize(
    ("inside", "outside", "key", "message"),
    [
        ("fd01::1/48", "fd02::/48", "inside", "has host bits set; write fd01::/48"),
        ("lan", "fd02::/48", "inside", "must be an IPv6 prefix, such as 2001:db8:1::/48"),
        ("fd01::/48", "any", "outside", "must be an IPv6 prefix, such as 2001:db8:1::/48"),
        ("10.0.0.1/8", "fd::/48", "inside", "must be an IPv6 prefix; netmap is for both families"),
        ("fd01::", "fd02::/48", "inside", "needs the length of outside, /48"),
    ],
)
def test_the_advice_for_a_bad_prefix_leads_to_a_valid_one(inside, outside, key, message):
    with pytest.raises(ConfigError) as caught:
        read(entry(inside, outside))
    [problem] = caught.value.problems
    assert (problem.path, problem.message) == (f"nat.nptv6.0.{key}", message)
