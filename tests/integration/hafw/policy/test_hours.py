"""Test rules with hours against the kernel's clock, without any daemon."""

import time
from contextlib import closing
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from hafw.base.paths import NodePaths
from hafw.features.operations.flush import Change, FlowSource
from hafw.kernel.netns import entered
from sync.conntrack.table import LocalConntrackTable
from tests.integration.hafw.policy.test_changed_flows import CLUSTER, OPEN, rules
from tests.integration.hafw.policy.test_changed_flows import gateway as gateway
from tests.support.policy_packets import arrived, load

pytestmark = pytest.mark.integration


@pytest.fixture
def _machine_in_another_zone(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "America/St_Johns")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("_machine_in_another_zone")
@pytest.mark.parametrize("zone", ["Pacific/Kiritimati", "Pacific/Pago_Pago"])
def test_the_kernel_follows_the_policys_zone(site, zone):
    """At any time, one of the two zones has another day than UTC."""
    now = datetime.now(ZoneInfo(zone))
    before, after = now - timedelta(minutes=10), now + timedelta(minutes=10)
    keys = [
        f"hours: {before:%H:%M}-{after:%H:%M}, days: {before:%a}",
        f"hours: {after:%H:%M}-{before:%H:%M}",
        f"hours: {before:%H:%M}-{after:%H:%M}, days: {before + timedelta(days=1):%a}",
        f"days: [{now:%a}, {after:%a}]",
    ]
    entries = [f"{{udp: {1 + n}, {when}, action: accept}}" for n, when in enumerate(keys)]
    entries += [f"{{udp: {11 + n}, {when}, action: reject}}" for n, when in enumerate(keys)]
    entries.append("{udp: 11-14, action: accept}")
    load(site, f"time_zone: {zone}\nrules: [{', '.join(entries)}]\n")
    assert arrived(site, [1, 2, 3, 4, 11, 12, 13, 14]) == [1, 4, 12, 13]


def test_hours_end_and_begin_without_a_load(site):
    end = datetime.now(ZoneInfo("Asia/Kathmandu")).replace(microsecond=0) + timedelta(seconds=6)
    hours = f"{end - timedelta(hours=1):%T}-{end:%T}"
    entries = (
        f"{{udp: 1, hours: {hours}, action: accept}}, {{udp: 2, hours: {hours}, action: drop}}"
    )
    load(site, f"time_zone: Asia/Kathmandu\nrules: [{entries}, {{udp: 2, action: accept}}]\n")
    early = arrived(site, [1, 2])
    assert early == [1] or time.time() >= end.timestamp()
    time.sleep(max(0, end.timestamp() - time.time()) + 0.01)
    assert arrived(site, [1, 2]) == [2]


def period(first_min, last_min):
    """Return the key `hours` for a time from some minutes after now to some others."""
    now = datetime.now(ZoneInfo("Asia/Kathmandu"))
    first, last = (now + timedelta(minutes=minutes) for minutes in (first_min, last_min))
    return f"hours: {first:%T}-{last:%T}"


@pytest.mark.parametrize("family", [4, 6])
def test_flows_are_judged_by_the_present_hours(gateway, family):
    gateway.load(OPEN)
    gateway.connect(family, *range(1001, 1008))
    timed = "time_zone: Asia/Kathmandu\n" + rules(
        f"tcp: 1001, {period(-60, 60)}, action: accept",
        f"tcp: 1002, {period(-60, -1)}, action: accept",
        f"tcp: 1003, {period(-1, 60)}, action: drop",
        f"tcp: 1004, {period(30, 60)}, action: drop",
        f"tcp: 1005, {period(-60, -1)}, action: accept",
        f"tcp: 1005, {period(-1, 60)}, action: accept",
        "tcp: [1003, 1004, 1006], action: accept",
    )
    assert gateway.ended(timed) == {1002, 1003, 1007}

    # No hour lets 1007 in, so the operator has kept it.
    change = Change([], gateway.version("new", timed, CLUSTER), hours_changed=True)
    with entered(gateway.site.gateway), closing(LocalConntrackTable()) as table:
        source = FlowSource("gw1", table, lambda _: True)
        ended = change.judge(gateway.old.cluster, NodePaths("gw1"), source).changed
    assert {entry.key.orig.dport for entry in ended} == {1002, 1003}
