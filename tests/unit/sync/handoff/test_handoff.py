"""Test the shares of gateways, hand-off hints, and the encoding of hand-off messages."""

from ipaddress import ip_address

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base import flow
from hafw.config.load import load_cluster
from hafw.kernel import rules
from sync.handoff import routing
from sync.handoff.director import Director
from sync.handoff.programs import pack_tuple, unpack_tuple
from sync.handoff.routing import IpsecPolicies, Selector
from sync.handoff.settings import HandoffSettings, Neighbour
from sync.handoff.shares import BusiestCpu, CpuInterruptLoad, quotas, shares
from sync.peers.link_state import SIZES
from sync.wire import control
from sync.wire.datagram import HEADER_BYTES, TAG_BYTES, MessageType
from tests.support.paths import ROOT


def test_load_takes_half_of_a_weight_at_most():
    assert shares({1: 1, 2: 3}, {1: 0.6, 2: 0.0}) == {1: 0.25, 2: 0.75}
    assert shares({1: 2, 2: 1}, {1: 1.0, 2: 0.0}) == {1: 0.5, 2: 0.5}
    assert shares({1: 0, 2: 1}, {1: 0.0, 3: 0.0}) == {}


def test_load_is_damped():
    load, values = CpuInterruptLoad(), []
    for second in range(60):
        load.sample(f"cpu 5 5 5 {20 * second} 0 {30 * second} {50 * second} 0 0 0")
        values.append(load.value)
    assert values[:2] == pytest.approx([0, 0.08])
    assert values[-1] == pytest.approx(0.8, abs=0.01)


def test_load_is_that_of_the_busiest_cpu():
    load = BusiestCpu()
    for second in range(60):
        ticks = 100 * second
        load.sample([
            f"cpu 0 0 0 {ticks} 0 0 {ticks} 0", f"cpu0 0 0 0 {ticks} 0 0 0 0",
            f"cpu1 0 0 0 0 0 0 {ticks} 0", "intr 1 2",
        ])  # fmt: skip
    assert load.value == pytest.approx(1, abs=0.01)


def test_a_full_link_halves_a_share_until_it_has_been_calm_for_a_minute():
    director = Director(1, 1, [2], poll_s=0.1, patience_s=1)
    director.weights, peer = {1: 0, 2: 1}, director.peers[2]
    peer.answer = control.HandoffAnswer(1, 1, 1, 1, "", 0.0, [], [], [])
    peer.linked, peer.trusted_until = True, 1.0

    def after(*seconds):
        for link in seconds:
            peer.room.sample(link)
        return director.shares(0.0)

    assert after(*["sync0", "sync0", "", "", ""] * 5) == {2: 1}
    assert after(*["sync0"] * 3) == {1: 0.5, 2: 0.5}
    assert after(*["sync0"] * 90) == after(*[""] * 59) == {1: 1, 2: 0}
    assert after("") == {1: 0.875, 2: 0.125}
    assert after(*[""] * 180) == {2: 1}


def test_an_ipsec_policy_covers_both_directions_before_and_after_nat():
    client, server, vip = bytes((10, 0, 0, 1)), bytes((10, 1, 0, 1)), bytes((10, 2, 0, 1))
    orig = flow.Tuple(flow.AF_INET, 17, client, server, 1, 2)
    reply = flow.Tuple(flow.AF_INET, 17, server, vip, 2, 1)

    def covers(source, destination, family=flow.AF_INET):
        selector = Selector(family, 16, 16, 10 << 8 | source, 10 << 8 | destination)
        return IpsecPolicies([selector]).cover(orig, reply)

    assert all((covers(0, 1), covers(1, 0), covers(2, 1), covers(1, 2)))
    assert not any((covers(0, 2), covers(0, 3), covers(0, 1, flow.AF_INET6)))


def test_uplinks_are_looked_up_as_the_policy_marks_them():
    assert (flow.UPLINK_ID_MAX, flow.UPLINK_SHIFT) == (routing.UPLINK_IDS, routing.UPLINK_SHIFT)
    assert (rules.UPLINK_PROTOCOL, rules.uplink_mark(1)) == (routing.OF_UPLINKS, 1 << 24)


def test_releases_without_paths_understand_orders_and_are_understood():
    class EarlierOffer(msgspec.Struct, array_like=True):
        flow: int
        orig: bytes
        life: int

    offer = msgspec.msgpack.encode(control.FlowOffer(1, b"", 2, 3))
    assert msgspec.msgpack.decode(offer, type=EarlierOffer) == EarlierOffer(1, b"", 2)
    earlier = msgspec.msgpack.encode([2, 1, 1, 1, 1, "", 0.0, [], [], [[5, 0, False]]])
    answer = control.decode_control(MessageType.HANDOFF, earlier)
    assert (answer.compares_paths, answer.ends) == (False, [control.FlowEnd(5)])


def test_owners_are_solicited_on_segments_without_ipv4(tmp_path):
    text = (ROOT / "hafw/lab/balanced-2.yaml").read_text()
    for address in ("198.51.100.1/24, ", "198.51.100.2/24, ", "198.51.100.254, "):
        text = text.replace(address, "")
    (tmp_path / "cluster.yaml").write_text(text)
    site = HandoffSettings(load_cluster(tmp_path / "cluster.yaml"), "gw1", "main")
    assert site.neighbours == [Neighbour(2, "wan", "wan0", ip_address("2001:db8:2::2"))]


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
        (flow.HINT_NONE, 200, 0),
        (flow.hint_after_packets(11), 20, 0),
        (flow.hint_for_owner(32), 1, 32),
    ]:
        mark = flow.with_owner(flow.hafw_mark(3, 5, 5) ^ wish << flow.CHOSEN_SHIFT | 7, 62)
        assert (flow.mark_group(mark), flow.mark_owner(mark), mark & 0xFFFF) == (3, 62, 7)
        assert flow.hinted_packets(flow.mark_hint(mark), 200) == packets
        assert flow.hinted_owner(flow.mark_hint(mark)) == owner


@given(st.sampled_from([b"", b"\6\2\0\0", b"\21\12\0\0", b"\6\7"]), st.binary(max_size=40))
def test_a_tuple_is_read_whole_or_not_at_all(head, rest):
    if (one := unpack_tuple(head + rest)) is not None:
        assert len(one.src) == len(one.dst) == (4 if one.family == flow.AF_INET else 16)
        assert (head + rest)[4:].startswith(pack_tuple(one)[4:])


@pytest.mark.parametrize("size", SIZES)
def test_the_largest_words_fit(size):
    large, offers = 1 << 62, control.offers_room(size)
    ends = [control.FlowEnd(large, 8, True, True)] * control.ends_room(size)
    why = "x" * control.WHY_BYTES_MAX
    assert ends
    for word in (
        control.HandoffOrder(
            62,
            15,
            large,
            large,
            [],
            [control.FlowOffer(large, bytes(40), 2**64 - 1, large)] * offers,
        ),
        control.HandoffOrder(62, 15, large, large, [large] * 7 * offers, []),
        control.HandoffAnswer(
            62, 15, large, large, why, 0.3, [bytes(6)] * 8, [large] * offers, ends
        ),
    ):
        payload = control.encode_control(word)
        assert HEADER_BYTES + len(payload) + TAG_BYTES <= size
        assert control.decode_control(MessageType.HANDOFF, payload) == word
