"""Test that the rule `devices` of the site test catches planted mistakes."""

from dataclasses import replace
from itertools import product

import pytest

from tests.site.checker import check_packets
from tests.site.paths import DEVICE_MACS
from tests.unit.site.test_checker import WEB6, correct, state_after, without

STATE = state_after("devices: ban gw1 visitor ipv4; roam visitor 31; sleep laptop")
PHONE = frozenset(product(["phone"], (4, 6)))


def rules(answered, arrived=frozenset(), seen=None, **more):
    seen = seen or correct(STATE)
    seen = replace(seen, devices_answered=answered, devices_arrived=answered | arrived, **more)
    return {finding.rule for finding in check_packets(STATE, seen, STATE.allowed)}


def test_devices_swap_their_addresses_and_keep_their_blocks():
    assert [device[1:] for device in map(STATE.device, DEVICE_MACS)] == [
        (33, True, False),
        (32, False, False),
        (31, True, True),
    ]
    assert rules(PHONE) == set()


@pytest.mark.parametrize("family", [4, 6])
def test_a_blocked_device_must_not_reach_the_internet(family):
    assert rules(PHONE, {("visitor", family)}) == {"devices"}
    assert rules(PHONE, {("visitor", family)}, blocked_earlier={"visitor"}) == {"leak"}


@pytest.mark.parametrize("family", [4, 6])
def test_the_next_user_of_a_blocked_address_must_be_online(family):
    assert rules(PHONE - {("phone", family)}) == {"devices"}


def test_a_device_need_not_be_online_while_the_lan_is_not():
    assert "devices" not in rules(PHONE - {("phone", 6)}, seen=without(correct(STATE), WEB6))
