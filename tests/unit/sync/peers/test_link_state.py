"""Test how two nodes probe a simulated link for multicast and the largest datagram size."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sync.peers.detour import segment_name
from sync.peers.link_state import ALARM_S, BRIEF, FORGET_S, OBSERVE_S, PROBE_S, SIZES, PeerPaths
from sync.wire.control import PathProbe, encode_control, padded

Passes = Callable[[str, int], bool]
"""A predicate that says whether a datagram of a given size arrives over a link.

Size 0 stands for a multicast beacon.
"""
WHOLE, SMALLEST = SIZES[0], SIZES[-1]
BRIEF_BYTES = 120
LAN = segment_name("lan")


def all_pass(_link, _size):
    return True


class Two:
    """Nodes 1 and 2 on two links, which exchange datagrams once every `PROBE_S`."""

    def __init__(self, *, unicast=False, segments=(), confirms=True):
        self.now = 0.0
        self.nodes = {
            n: PeerPaths({3 - n: ["a", "b"]}, unicast=unicast, segments={3 - n: segments})
            for n in (1, 2)
        }
        self.probes_said = self.bytes_sent = 0
        self.confirms = confirms
        """False if the nodes send no age, like an earlier release."""

    def run(self, seconds, there, back=all_pass):
        """Run both nodes for a while and return node 1. `there` filters from node 1 to node 2."""
        until = self.now + seconds
        while self.now < until:
            for sender, passes in ((1, there), (2, back)):
                self._step(sender, passes)
            self.now += PROBE_S
        return self.nodes[1]

    def _step(self, sender, passes):
        mine, its = self.nodes[sender], self.nodes[3 - sender]
        for link in ("a", "b"):
            if passes(link, 0):
                its.on_multicast(sender, link, now=self.now)
        for probe in mine.due(now=self.now):
            self.probes_said += sender == 1
            size = BRIEF_BYTES if probe.bytes == BRIEF else probe.bytes
            self.bytes_sent += size * (sender == 1)
            if passes(probe.link, size):
                age_ms = mine.full_age_ms(3 - sender, now=self.now) if self.confirms else None
                heard = mine.hears(3 - sender, now=self.now)
                its.on_probe(
                    sender, probe.link, probe.bytes, heard, now=self.now, full_age_ms=age_ms
                )


@pytest.mark.parametrize(("confirms", "probes"), [(False, 2), (True, 1)])
def test_where_all_arrives_nothing_changes_and_few_probes_are_enough(confirms, probes):
    two = Two(confirms=confirms)
    node = two.run(20, all_pass)
    assert node.datagram_bytes == WHOLE
    assert not node.by_unicast
    assert not node.small(now=two.now)
    assert not node.unheard(now=two.now)
    before = two.probes_said
    two.run(5, all_pass)
    assert two.probes_said - before == 5 / PROBE_S * 2 * probes


def test_only_every_fifth_probe_of_a_confirmed_path_is_padded():
    two = Two()
    two.run(20, all_pass)
    before = two.bytes_sent
    two.run(5 * PROBE_S, all_pass)
    assert two.bytes_sent - before == 2 * (WHOLE + 4 * BRIEF_BYTES)


@pytest.mark.parametrize("phase", range(5))
def test_brief_probes_do_not_delay_the_discovery_of_a_smaller_mtu(phase):
    two = Two()
    two.run(20 + phase * PROBE_S, all_pass)
    assert two.run(OBSERVE_S + PROBE_S, lambda _, size: size <= 1100).datagram_bytes <= 1024


@pytest.mark.parametrize("phase", range(5))
@pytest.mark.parametrize("rounds", [1, 3, 6, 12])
def test_an_outage_is_not_taken_for_a_smaller_mtu(phase, rounds):
    two = Two()
    two.run(20 + phase * PROBE_S, all_pass)
    for passes in [lambda link, _: link == "a"] * rounds + [all_pass] * 20:
        assert two.run(PROBE_S, passes).datagram_bytes == WHOLE


def test_seven_lost_full_probes_are_not_taken_for_a_smaller_mtu():
    two = Two()
    two.run(20, all_pass)
    fates = iter([False] * 7)
    for _ in range(20):
        node = two.run(
            PROBE_S, lambda link, size: link == "a" or size < WHOLE or next(fates, True)
        )
        assert node.datagram_bytes == WHOLE


@pytest.mark.parametrize("carries", [SIZES[1], 1100, SIZES[2], 900, SMALLEST])
def test_datagrams_shrink_to_what_the_way_carries_and_it_is_named(carries):
    two = Two()
    node = two.run(3 * OBSERVE_S, lambda link, size: link == "a" or size <= carries)
    fits = max(size for size in SIZES if size <= carries)
    assert node.datagram_bytes == fits
    assert node.small(now=two.now) == [(2, "b", fits)]
    assert not node.by_unicast
    assert two.nodes[2].datagram_bytes == WHOLE, "the way back carries all"


def test_they_grow_again_when_the_way_does():
    two = Two()
    two.run(12, lambda _, size: size <= 1024)
    node = two.run(2 * OBSERVE_S, all_pass)
    assert node.datagram_bytes == WHOLE
    assert not node.small(now=two.now)


def test_a_mtu_that_falls_while_all_runs_is_found():
    two = Two()
    two.run(30, all_pass)
    node = two.run(2 * OBSERVE_S, lambda _, size: size <= 1100)
    assert node.datagram_bytes == 1024


def test_where_multicast_does_not_arrive_all_goes_by_unicast():
    two = Two()
    node = two.run(3 * OBSERVE_S, lambda link, size: link == "a" or size != 0)
    assert node.by_unicast == {(2, "b")}
    assert node.unheard(now=two.now) == [(2, "b")]
    assert node.datagram_bytes == WHOLE
    node = two.run(2 * OBSERVE_S, all_pass)
    assert not node.by_unicast
    assert not node.unheard(now=two.now)


def test_a_link_that_is_dead_says_nothing_of_multicast_or_sizes():
    two = Two()
    node = two.run(20, lambda link, _: link == "a")
    assert not node.by_unicast
    assert node.datagram_bytes == WHOLE


def test_what_was_found_stays_while_a_link_or_a_peer_is_away():
    two = Two()
    two.run(12, lambda _, size: 0 < size <= 1100)
    node = two.run(60, lambda *_: False, lambda *_: False)
    assert node.datagram_bytes == 1024
    assert node.by_unicast == {(2, "a"), (2, "b")}
    assert two.now > ALARM_S
    assert not node.small(now=two.now), "a peer that is gone is not the MTU's fault"
    assert not node.unheard(now=two.now)


@pytest.mark.parametrize("dead", ["a", LAN])
def test_a_way_that_died_limits_the_others_no_longer(dead):
    two = Two(segments=(LAN,))
    node = two.run(3 * OBSERVE_S, lambda way, size: way != dead or size <= SMALLEST)
    assert node.datagram_bytes == SMALLEST
    node = two.run(FORGET_S - 1, lambda way, _: way != dead)
    assert node.datagram_bytes == SMALLEST, "it may come back"
    node = two.run(OBSERVE_S + 2, lambda way, _: way != dead)
    assert node.datagram_bytes == WHOLE
    assert not node.small(now=two.now)
    node = two.run(3 * OBSERVE_S, lambda way, size: way != dead or size <= SMALLEST)
    assert node.datagram_bytes == SMALLEST, "it is back, as narrow as it was"


def test_a_limit_outlives_a_peer_that_hears_nothing():
    two = Two()
    two.run(3 * OBSERVE_S, lambda _, size: size <= 1100)
    node = two.run(2 * FORGET_S, lambda *_: False)  # Nothing arrives for a long time.
    assert node.datagram_bytes == 1024


def test_a_limit_outlives_an_absence_of_the_peer():
    two = Two()
    narrow: Passes = lambda link, size: link == "b" or size <= 1100  # noqa: E731
    two.run(3 * OBSERVE_S, narrow)
    two.run(10 * FORGET_S, lambda *_: False, lambda *_: False)
    for _ in range(round(2 * OBSERVE_S / PROBE_S)):
        assert two.run(PROBE_S, narrow).datagram_bytes == 1024


def test_with_unicast_by_configuration_nothing_is_missed():
    two = Two(unicast=True)
    node = two.run(20, lambda _, size: size != 0)
    assert node.by_unicast == {(2, "a"), (2, "b")}
    assert not node.unheard(now=two.now)


def test_a_peer_that_has_just_started_says_nothing_yet():
    two = Two()
    node = two.run(OBSERVE_S - PROBE_S, lambda _, size: 0 < size <= 1100)
    assert node.datagram_bytes == WHOLE
    assert not node.by_unicast


def test_what_cannot_be_is_not_believed():
    node = PeerPaths({2: ["a"]}, unicast=False)
    node.on_probe(2, "a", 9, {"a": (1, True), "nowhere": (9, False)}, now=1.0)
    node.on_probe(9, "a", 9, {"a": (1, False)}, now=1.0)
    assert node.datagram_bytes == SMALLEST
    assert not node.by_unicast


@given(
    st.dictionaries(st.text("abcdefgh", min_size=1, max_size=32), st.tuples(
        st.integers(0, WHOLE), st.booleans()), max_size=8),
    st.sampled_from(SIZES),
)  # fmt: skip
def test_a_probe_has_the_size_it_should(heard, size):
    payload = size - 64
    assert len(encode_control(padded(PathProbe(1, heard), payload))) in (payload, payload - 1)
