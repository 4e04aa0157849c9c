"""Test a holder's gratuitous ARP against the budget, and a model of Open vSwitch's lock."""

from ipaddress import IPv4Address, IPv6Address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.lease.move_budget import LOCK_NS
from cluster.leased.arp_schedule import ArpSchedule, MacLock
from hafw.config.attraction.virtual_mac import announcement_frames, arp_frames
from hafw.kernel.neighbours.budget import Share
from tests.support.arp_budgets import simulated_budget
from tests.support.arp_meter import busiest_second

MAC = "00:00:5e:00:01:01"
S = 1_000_000_000
STEP_NS = S // 20


def frames_of(segments, vips=1):
    return {
        f"hv1-s{segment}": announcement_frames(
            MAC, [IPv4Address(f"10.0.{segment}.{1 + vip}") for vip in range(vips)]
        )
        for segment in range(segments)
    }


def hold(schedule, from_ns, until_ns):
    """Return the time, the interface and the bytes of each frame that a holder sends."""
    now_ns = from_ns
    budget = simulated_budget(lambda: now_ns / S)
    sent = []
    for now_ns in range(from_ns, until_ns, STEP_NS):
        if now_ns > from_ns and (now_ns - from_ns) % (10 * S) == 0:
            schedule.repeat(is_burst=False)
        while (share := schedule.due_share(now_ns)) and budget.take(share):
            sent.append((now_ns, *schedule.pop(now_ns)))
    schedule.stop()
    return sent


def flow_of(frame):
    """Return what Open vSwitch compares: a request's addresses, and nothing of a reply."""
    return frame[28:32] if frame[21] == 1 else "reply"


def is_broadcast(frame):
    return frame[:6] == b"\xff" * 6


@pytest.mark.parametrize(("segments", "vips"), [(2, 1), (40, 1), (1, 50), (8, 5)])
@pytest.mark.parametrize("has_own_mac", [False, True])
def test_every_vip_is_announced_within_the_budget(segments, vips, has_own_mac):
    frames = frames_of(segments, vips)
    schedule = ArpSchedule(frames, frames if has_own_mac else ())
    schedule.begin(0, 0)
    sent = hold(schedule, 0, 60 * S)
    assert len(busiest_second((at / S, frame) for at, _, frame in sent)) <= Share.TAKEOVER
    assert {port for _, port, _ in sent[:segments]} == set(frames)
    assert {frame for *_, frame in sent} >= {frame for of in frames.values() for frame in of[1:]}
    at_rest = [(at / S, frame) for at, _, frame in sent if at > 40 * S]
    assert 0 < len(busiest_second(at_rest)) <= 2
    assert {is_broadcast(frame) for _, frame in at_rest} == {has_own_mac}


def test_a_segment_without_ipv4_gets_arp_only_at_a_takeover():
    schedule = ArpSchedule({"hv1-lan": announcement_frames(MAC, [IPv6Address("2001:db8::1")])}, ())
    schedule.begin(0, 0)
    assert 0 < max(at for at, *_ in hold(schedule, 0, 30 * S)) < S


def test_bursts_in_quick_succession_do_not_starve_the_last_vip():
    schedule = ArpSchedule(frames_of(1, 20), ())
    sent = []
    for second in range(5):
        schedule.begin(0, second * S)
        sent += [schedule.pop(second * S)[1] for _ in range(8) if schedule.due_share(second * S)]
    assert arp_frames(MAC, IPv4Address("10.0.0.20"))[0] in sent


@settings(max_examples=30, deadline=None)
@given(st.sampled_from([1, 2, 5, 40]), st.lists(st.integers(1, 20), min_size=1, max_size=5))
def test_a_switch_with_a_lock_follows_every_move(segments, tenures_s):
    frames = frames_of(segments)
    lock = MacLock()
    now_ns = 0
    locked_ns = dict.fromkeys(frames, 0)
    for tenure_s in [*tenures_s, 30]:
        schedule = ArpSchedule(frames, ())
        is_recent = lock.is_set(now_ns)
        schedule.begin(lock.on_burst(schedule.length_ns, now_ns), now_ns, is_recent=is_recent)
        until_ns = now_ns + tenure_s * S
        sent = [each for each in hold(schedule, now_ns, until_ns) if is_broadcast(each[2])]
        if tenure_s > 25:
            dropped = {(port, flow_of(frame)) for at, port, frame in sent if at < locked_ns[port]}
            followed = {port for _, port, frame in sent if (port, flow_of(frame)) not in dropped}
            assert followed == set(frames)
        locked_ns |= {port: at + LOCK_NS for at, port, _ in sent}
        now_ns = until_ns


def test_a_takeover_after_a_quiet_tenure_is_over_at_once():
    schedule = ArpSchedule(frames_of(2), ())
    lock = MacLock()
    lock.on_burst(schedule.length_ns, 0)
    schedule.begin(lock.on_burst(schedule.length_ns, 20 * S), 20 * S)
    sent = hold(schedule, 20 * S, 60 * S)
    assert max(at for at, _, frame in sent if is_broadcast(frame)) < 21 * S


def test_only_a_takeover_gets_the_largest_share():
    for is_takeover, share in ((True, Share.TAKEOVER), (False, Share.URGENT)):
        schedule = ArpSchedule(frames_of(2), ())
        schedule.begin(0, 0, is_takeover=is_takeover)
        assert schedule.due_share(0) is share
