"""Test the native renewer against a simple model, and with damaged and replayed pulses."""

import socket
import time
from hashlib import blake2s
from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.lease.steady import StandingOrder
from cluster.leased.realtime import read_skew_ns
from cluster.native._pulses import PulseLoop, Renewer

KEY, NODES = b"k" * 32, (1, 2, 3, 9, 62)


def renewer(node, **changes):
    """Return a renewer that starts at time 1000. Node 1 holds a lease until 1100."""
    order = StandingOrder(
        node=node, key=KEY, links={peer: 0b11 for peer in NODES if peer != node}, numbers={},
        holders=frozenset([1]), grants=frozenset([1]), votes_needed=2, interval_ns=20,
        silence_ns=30, usable_ns=99,
    )  # fmt: skip
    made = Renewer(replace(order, **changes), now_ns=1000)
    made.deadline_ns = 1100 if node == 1 else 0
    return made


def pulse(sender, holder, number, requested_ns, key=KEY):
    text = pack(">2sBBqq", b"HP", sender, holder, number, requested_ns)
    return text + blake2s(text, key=key, digest_size=16).digest()


def test_the_format_of_a_request_a_grant_and_a_refusal():
    request = renewer(1, numbers={1: 41}).request(1010)
    assert request == pulse(1, 1, 42, 1010)
    assert renewer(62).receive(request, 0, 5) == pulse(62, 1, 1, 1010)
    assert renewer(2, grants=frozenset()).receive(request, 0, 5) == pulse(2, 1, 1, 0)
    assert renewer(2).request(10**12) is None


def test_a_copy_or_a_replay_is_no_sign_of_life():
    voter = renewer(2, numbers={1: 7})
    assert voter.receive(pulse(1, 1, 7, 1), 0, 1001) is None
    assert voter.receive(pulse(1, 1, 8, 2), 0, 1002)
    assert voter.receive(pulse(1, 1, 8, 2), 1, 1003) is None
    assert voter.progress(1) == (8, 1002, 1002)


def test_every_flipped_bit_other_length_and_other_key_is_ignored():
    voter, good = renewer(2), pulse(1, 1, 1, 1010)
    bad = [(int.from_bytes(good) ^ 1 << bit).to_bytes(len(good)) for bit in range(8 * len(good))]
    bad += [good[:size] for size in range(len(good))]
    bad += [good + b"\0", pulse(1, 1, 1, 1010, b"other"), pulse(2, 2, 1, 1), pulse(255, 1, 1, 1)]
    assert not any(voter.receive(each, 0, 1010) for each in bad)
    assert (voter.ignored, voter.progress(1)) == (len(bad), (0, 0, 0))


BYTE = st.sampled_from(NODES) | st.integers(0, 255)
NUMBER = st.integers(-(2**63), 2**63 - 1)


@given(st.lists(st.binary(max_size=40) | st.builds(pulse, BYTE, BYTE, NUMBER, NUMBER)), BYTE)
def test_nothing_extends_a_lease_that_was_not_requested(pulses, link):
    holder = renewer(1, votes_needed=1)
    for each in pulses:
        holder.receive(each, link, 1001)
    assert holder.deadline_ns == 1100


@given(st.lists(st.tuples(st.integers(10, 45), st.sampled_from(NODES[1:]), st.integers(0, 3))))
def test_a_lease_counts_from_the_request_that_a_majority_has_granted_in_time(steps):
    holder, now, expected = renewer(1), 1000, 1100
    requests, granted = [], dict.fromkeys(NODES[1:], 0)
    for number, (pause, voter, age) in enumerate(steps, 1):
        now += pause
        if holder.request(now):
            requests.insert(0, now)
        requested = requests[age % len(requests)]
        holder.receive(pulse(voter, 1, number, requested), 0, now)
        is_new, granted[voter] = requested > granted[voter], max(granted[voter], requested)
        if is_new and now < expected and sorted(granted.values())[-2] >= requested:
            expected = max(expected, requested + 99)
        assert holder.deadline_ns == expected


@pytest.mark.parametrize("missing", [None, (1, 0), (9, 1)])
def test_doubt_begins_when_any_peer_is_overdue_on_any_link(missing):
    voter = renewer(2)
    assert voter.doubt_ns() == 0
    for now, lost in ((1010, None), (1030, missing)):
        for sender, link in {(n, link) for n in NODES if n != 2 for link in (0, 1)} - {lost}:
            voter.receive(pulse(sender, 1, now, now), link, now)
    assert voter.doubt_ns() == (1040 if missing else 1060)


@pytest.mark.parametrize("other", [b"beacoN", b"beaco", b"beacon!", b"", b"beacon" * 999], ids=len)
def test_the_loop_takes_only_repeats_of_the_beacon(other):
    local, syncd = socket.socketpair(type=socket.SOCK_DGRAM)
    with local, syncd:
        began_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        loop = PulseLoop(renewer(2), [], [local.fileno()], {}, [])
        loop.expect_beacon(local.fileno(), b"beacon", began_ns, 20_000_000)
        for datagram in (b"beacon", b"beacon", other, b"beacon"):
            syncd.send(datagram)
        until_ns = began_ns + 20 * 10**9
        assert loop.wait(until_ns, False) == [local.fileno()]
        assert local.recv(9999) == other
        heard_ns = loop.beacon_ns
        assert loop.wait(until_ns, False) == []  # The beacon after the last one is overdue.
        assert began_ns < heard_ns < loop.beacon_ns
        assert loop.beacon_ns + 20_000_000 <= time.clock_gettime_ns(time.CLOCK_BOOTTIME) < until_ns


@pytest.mark.parametrize("gain_ns", [-(10**9), 0, 10**9])
def test_the_loop_returns_when_the_clock_was_slewed(gain_ns):
    local, syncd = socket.socketpair(type=socket.SOCK_DGRAM)
    with local, syncd:
        began_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        loop = PulseLoop(renewer(2), [], [local.fileno()], {}, [])
        loop.expect_beacon(local.fileno(), b"beacon", began_ns, 20 * 10**9)
        loop.expect_skew(read_skew_ns() - gain_ns, 10**9 // 2)
        for datagram in (b"beacon", b"other"):
            syncd.send(datagram)
        assert loop.wait(began_ns + 20 * 10**9, False) == ([] if gain_ns else [local.fileno()])
