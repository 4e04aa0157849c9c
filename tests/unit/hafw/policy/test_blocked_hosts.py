"""Test how MACs are stored in live lists, and how they follow the block of an address."""

from ipaddress import ip_address

import msgspec
import pytest

from hafw.features.operations.blocked_hosts import Listed, host_changes, with_hosts_lifted
from hafw.lists.spans import DELETED, FOREVER, active_spans, merged, spans_of
from hafw.policy.schema.addresses import MAC
from hafw.policy.sets.bans import BanBook, BanRecord, record_changes
from hafw.policy.sets.blocked_hosts import BLOCKED, as_kernel_sets, blocked_macs, mac_list
from hafw.policy.sets.list_names import entries_with_timeouts, sets_by_list
from hafw.tools.setup import backup_file

PC = 0x02AB00000009
ADDRESS = ip_address("192.0.2.9")


def of_address(stamp):
    return {BLOCKED[4]: spans_of([(int(ADDRESS), int(ADDRESS))], 4, stamp)}


def after(lists, *changes):
    for change in changes:
        lists = lists | {name: merged(lists.get(name, []), s) for name, s in change.items()}
    return lists


def blocked(until=FOREVER):
    wanted = of_address((1, until))
    return wanted | host_changes({}, "blocked", {ADDRESS: PC}, wanted, 1)


def test_a_mac_is_blocked_for_as_long_as_its_address():
    assert blocked_macs(blocked(5000)) == {PC: 5000}
    assert blocked_macs(after(blocked(), of_address((2, DELETED)))) == {}


def test_an_address_that_is_blocked_again_does_not_stand_for_its_former_host():
    removal = with_hosts_lifted(blocked(), "blocked", of_address((2, DELETED)), 2, lambda _: None)
    assert blocked_macs(after(blocked(), removal, of_address((3, FOREVER)))) == {}


def test_an_address_that_is_added_again_keeps_its_host_and_gets_no_other():
    stored = blocked(5000)
    listed = Listed(stored, "blocked", 2)
    other = (ADDRESS + 1).packed
    assert listed.only_new([ADDRESS.packed, other], pytest.fail) == [other]
    assert listed._replace(now=5000).only_new([ADDRESS.packed], pytest.fail) == [ADDRESS.packed]
    longer = of_address((2, 9000))
    changes = host_changes(stored, "blocked", {}, longer, 2)
    assert blocked_macs(after(stored, longer, changes)) == {PC: 9000}


def test_a_declared_list_has_the_mac_of_its_own_addresses():
    wanted = {"live_kids_4": of_address((1, FOREVER))[BLOCKED[4]]}
    stored = wanted | host_changes({}, "kids", {ADDRESS: PC}, wanted, 1)
    assert [span[0] for span in as_kernel_sets(stored)["live_kids_mac"]] == [PC.to_bytes(6)]
    assert blocked_macs(stored) == {}
    assert list(sets_by_list(list(stored))) == ["blocked4", "blocked6", "kids"]
    removal = {mac_list("kids"): spans_of([(PC, PC)], MAC, (2, DELETED))}
    stored = after(stored, with_hosts_lifted(stored, "kids", removal, 2, lambda _: None))
    assert not active_spans(stored["live_kids_4"], 2)
    assert not as_kernel_sets(stored)["live_kids_mac"]


def test_a_record_stays_with_its_entry_until_that_is_removed_or_gets_a_new_reason():
    def change(stored, stamp, by, why=""):
        wanted = of_address(stamp)
        return after(stored, wanted, record_changes(stored, wanted, by, why, stamp[0]))

    def record(stored):
        found, at_ms = BanBook(stored, 9).find(BLOCKED[4], stored[BLOCKED[4]][0])
        return found.by, found.why, at_ms

    stored = change({}, (1, FOREVER), "anna", "a\nvirus é")
    assert record(change(stored, (2, FOREVER), "cron")) == ("anna", "a virus é", 1)
    assert record(change(stored, (2, FOREVER), "ben", "spam")) == ("ben", "spam", 2)
    stored = change(change(stored, (2, DELETED), "ben"), (3, FOREVER), "")
    assert record(stored) == ("", "", 3)
    assert list(as_kernel_sets(stored)) == [BLOCKED[4]]


def test_the_longest_record_fits_into_a_backup():
    name = BanRecord(mac_list("a" * 32), "\U0001f600" * 200, "\U0001f600" * 300).list_name
    assert msgspec.convert(name, backup_file._SetName)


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
