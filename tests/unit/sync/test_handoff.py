"""Shares, wishes, and what fits a datagram."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw import flow
from sync.handoff.programs import pack_tuple, unpack_tuple
from sync.handoff.shares import Load, quotas, shares
from sync.peers.link_state import SIZES
from sync.wire import control
from sync.wire.datagram import HEADER_BYTES, TAG_BYTES, MessageType


def test_load_takes_half_of_a_weight_at_most():
    assert shares({1: 1, 2: 3}, {1: 0.6, 2: 0.0}) == {1: 0.25, 2: 0.75}
    assert shares({1: 2, 2: 1}, {1: 1.0, 2: 0.0}) == {1: 0.5, 2: 0.5}
    assert shares({1: 0, 2: 1}, {1: 0.0, 3: 0.0}) == {}


def test_load_is_damped():
    load, values = Load(), []
    for second in range(60):
        load.sample(f"cpu 5 5 5 {20 * second} 0 {30 * second} {50 * second} 0 0 0")
        values.append(load.value)
    assert values[:2] == pytest.approx([0, 0.08])
    assert values[-1] == pytest.approx(0.8, abs=0.01)


@given(
    st.dictionaries(st.integers(1, 62), st.integers(1, 1000), min_size=1), st.integers(0, 99999)
)
def test_quotas_leave_no_flow_over(weights, flows):
    parts = shares(weights, dict.fromkeys(weights, 0.0))
    whole = quotas(parts, flows)
    assert sum(whole.values()) == flows
    assert all(abs(whole[node] - parts[node] * flows) < 1 for node in weights)


def test_a_wish_goes_with_its_flow_from_owner_to_owner():
    for wish, packets, owner in [
        (flow.WISH_NONE, 200, 0),
        (flow.wish_after(11), 20, 0),
        (flow.wish_owner(32), 1, 32),
    ]:
        mark = flow.with_owner(flow.hafw_mark(3, 5, 5) ^ wish << flow.CHOSEN_SHIFT | 7, 62)
        assert (flow.mark_group(mark), flow.mark_owner(mark), mark & 0xFFFF) == (3, 62, 7)
        assert flow.wished_packets(flow.mark_wish(mark), 200) == packets
        assert flow.wished_owner(flow.mark_wish(mark)) == owner


@given(st.sampled_from([b"", b"\6\2\0\0", b"\21\12\0\0", b"\6\7"]), st.binary(max_size=40))
def test_a_tuple_is_read_whole_or_not_at_all(head, rest):
    if (one := unpack_tuple(head + rest)) is not None:
        assert len(one.src) == len(one.dst) == (4 if one.family == flow.AF_INET else 16)
        assert (head + rest)[4:].startswith(pack_tuple(one)[4:])


@pytest.mark.parametrize("size", SIZES)
def test_the_largest_words_fit(size):
    large, offers = 1 << 62, control.offers_room(size)
    ends = [control.End(large, 8, True)] * control.ends_room(size)
    why = "x" * control.WHY_BYTES_MAX
    assert ends
    for word in (
        control.Order(
            62, 15, large, large, [], [control.Offer(large, bytes(40), 2**64 - 1)] * offers
        ),
        control.Order(62, 15, large, large, [large] * 7 * offers, []),
        control.Answer(62, 15, large, large, why, 0.3, [bytes(6)] * 8, [large] * offers, ends),
    ):
        payload = control.encode_control(word)
        assert HEADER_BYTES + len(payload) + TAG_BYTES <= size
        assert control.decode_control(MessageType.HANDOFF, payload) == word
