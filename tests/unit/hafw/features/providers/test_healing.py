"""Test when a provider is asked again, and when a line counts as one that does not forward."""

import socket
import struct
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.features.providers.healing import AskSchedule, ForwardingCheck, Remote, Sample
from hafw.features.providers.wire import is_nak, remote_end

WEB, MAIL, NEWS = (Remote(bytes([198, 19, 0, host]), 6, 443) for host in (1, 2, 3))
SYSLOG = Remote(WEB.address, 17, 514)


def turns(schedule, times, *, has_trouble=True, is_repeating=False):
    return [
        now
        for now in times
        if schedule.take_turn(has_trouble=has_trouble, is_repeating=is_repeating, now=now)
    ]


def test_the_pause_grows_to_a_limit_and_is_short_again_after_a_calm_time():
    schedule = AskSchedule()
    assert turns(schedule, range(100)) == [2, 12, 32, 52, 72, 92]
    assert turns(schedule, range(100, 200), has_trouble=False) == []
    assert turns(schedule, range(200, 215)) == [202, 212]


def test_a_client_that_repeats_its_request_is_left_to_it():
    assert turns(AskSchedule(), range(120), is_repeating=True) == [2, 50, 98]


def test_a_router_that_returns_is_asked_once():
    schedule = AskSchedule()
    schedule.on_asked(now=0)
    schedule.ask_once()
    assert turns(schedule, range(100), has_trouble=False, is_repeating=True) == [5]


@given(st.lists(st.tuples(st.booleans(), st.booleans(), st.integers(1, 70)), max_size=30))
def test_no_series_of_faults_causes_more_than_four_turns_a_minute(phases):
    schedule = AskSchedule()
    asked = []
    now = 0
    for has_trouble, has_returned, seconds in phases:
        if has_returned:
            schedule.ask_once()
        asked += turns(schedule, range(now, now + seconds), has_trouble=has_trouble)
        now += seconds
    assert all(later - earlier >= 5 for earlier, later in pairwise(asked))
    assert all(later - earlier >= 60 for earlier, later in zip(asked, asked[4:], strict=False))


def judged(earlier, sample, start=1):
    check = ForwardingCheck()
    check.on_sample(Sample(received=earlier), now=0)
    for now in range(start, start + 8):
        assert not check.is_suspect
        check.on_sample(sample, now=now)
    return check


@pytest.mark.parametrize(
    ("earlier", "sample", "is_suspect", "has_failed"),
    [
        ([WEB], Sample(requests=[WEB]), True, True),
        ([SYSLOG], Sample(others=[SYSLOG]), True, True),
        ([], Sample(requests=[WEB, MAIL, NEWS]), True, True),
        ([WEB], Sample(requests=[MAIL]), True, False),
        ([WEB], Sample(others=[SYSLOG]), False, False),
        ([WEB], Sample(received=[SYSLOG], requests=[WEB, MAIL, NEWS]), False, False),
        ([WEB], Sample(), False, False),
    ],
)
def test_only_packets_that_should_be_answered_accuse_a_line(
    earlier, sample, is_suspect, has_failed
):
    check = judged(earlier, sample)
    assert (check.is_suspect, check.has_failed) == (is_suspect, has_failed)


def test_one_server_that_has_answered_long_ago_is_no_failure_of_the_line():
    assert not judged([WEB], Sample(requests=[WEB]), start=100).has_failed


@pytest.mark.parametrize(("sample", "now"), [(Sample(received=[MAIL]), 9), (Sample(), 30)])
def test_a_failure_ends_with_any_answer_or_with_the_attempts(sample, now):
    check = judged([WEB], Sample(requests=[WEB]))
    check.on_sample(sample, now=now)
    assert not check.is_suspect
    assert not check.has_failed


@pytest.mark.parametrize(
    ("protocol", "payload", "is_sent", "counts"),
    [
        (socket.IPPROTO_TCP, struct.pack("!HH9xB", 5000, 443, 0x02), True, True),
        (socket.IPPROTO_TCP, struct.pack("!HH9xB", 5000, 443, 0x04), True, False),
        (socket.IPPROTO_UDP, struct.pack("!HH", 5000, 53), True, True),
        (socket.IPPROTO_UDP, struct.pack("!HH", 5000, 514), True, False),
        (socket.IPPROTO_UDP, struct.pack("!HH", 67, 68), False, False),
        (socket.IPPROTO_ICMP, b"\0", False, True),
        (socket.IPPROTO_ICMP, b"\3", False, False),
        (socket.IPPROTO_ESP, b"", False, True),
    ],
)
def test_which_packets_are_requests_and_answers(protocol, payload, is_sent, counts):
    ends = bytes(4) + WEB.address if is_sent else WEB.address + bytes(4)
    frame = bytes(14) + struct.pack("!B8xB2x", 0x45, protocol) + ends + payload
    remote, is_counted = remote_end(frame, is_sent=is_sent)
    assert (remote.address, is_counted) == (WEB.address, counts)


def test_a_nak_is_found_behind_other_options():
    assert is_nak(bytes(240) + bytes([54, 4, 53, 1, 5, 0, 0, 53, 1, 6, 255]))
    assert not is_nak(bytes(240) + bytes([54, 4, 53, 1, 6, 0, 53, 1, 5, 255]))
    assert not is_nak(bytes(240) + bytes([54, 200]))


def test_a_line_stays_in_doubt_after_the_hosts_have_given_up():
    check = judged([WEB], Sample(requests=[WEB]))
    check.on_sample(Sample(), now=1000)
    assert (check.is_suspect, check.is_doubtful) == (False, True)
    check.on_sample(Sample(received=[WEB]), now=1001)
    assert not check.is_doubtful
