"""Test how MACs are stored in live lists, and how they follow the block of an address."""

from ipaddress import ip_address

from hafw.features.operations.blocked_hosts import host_changes, with_hosts_lifted
from hafw.lists.spans import DELETED, FOREVER, merged, spans_of
from hafw.policy.schema.addresses import MAC
from hafw.policy.sets.blocked_hosts import BLOCKED, as_kernel_sets, blocked_macs, mac_list
from hafw.policy.sets.list_names import entries_with_timeouts, sets_by_list

PC = 0x02AB00000009
ADDRESS = ip_address("192.0.2.9")


def of_address(stamp):
    return {BLOCKED[4]: spans_of([(int(ADDRESS), int(ADDRESS))], 4, stamp)}


def after(lists, *changes):
    for change in changes:
        lists = lists | {name: merged(lists.get(name, []), s) for name, s in change.items()}
    return lists


def blocked(until=FOREVER):
    return of_address((1, until)) | host_changes({}, {ADDRESS: PC}, (1, until))


def test_a_mac_is_blocked_for_as_long_as_its_address():
    assert blocked_macs(blocked(5000)) == {PC: 5000}
    assert blocked_macs(after(blocked(), of_address((2, DELETED)))) == {}


def test_an_address_that_is_blocked_again_does_not_stand_for_its_former_host():
    removal = with_hosts_lifted(blocked(), of_address((2, DELETED)), 2, lambda _: None)
    assert blocked_macs(after(blocked(), removal, of_address((3, FOREVER)))) == {}


def test_every_stored_list_has_the_form_that_0_11_0_backs_up():
    """That release takes the last character of a name for the IP version of the entries."""
    lists = blocked() | {mac_list("kids"): spans_of([(PC, PC + 1)], MAC, (1, FOREVER))}
    for name, spans in lists.items():
        assert {ip_address(start).version for start, _, _ in spans} == {int(name[-1])}
    assert list(sets_by_list(list(lists))) == ["blocked4", "blocked6", "kids"]
    assert len(as_kernel_sets(lists)["live_kids_mac"]) == 2
    assert entries_with_timeouts(lists[mac_list("kids")], MAC, 0) == [
        ("02:ab:00:00:00:09", None),
        ("02:ab:00:00:00:0a", None),
    ]
