"""Test that datagrams have the same effect in the native codec as in the reference.

The tests compare the kernel, the registry, the stream and the counters.
"""

import errno
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.flow import hafw_mark
from sync.groups.follower import SnapshotSource
from sync.wire.datagram import MessageType
from sync.wire.delta import Upsert, Version
from sync.wire.delta_codec import encode_delta
from tests.support.reception_fixture import EPOCHS, Pair
from tests.support.sync_flows import udp


def run(seed, turns):
    pair = Pair(seed)
    for _ in range(turns):
        pair.turn()
        pair.compare()
    return pair


@pytest.mark.system
@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 1 << 32))
def test_any_course_of_datagrams_ends_alike(seed):
    run(seed, 12)


@pytest.mark.system
@pytest.mark.parametrize("seed", range(4))
def test_a_long_course_ends_alike_and_is_mostly_native(seed):
    pair = run(seed, 120)
    counters = pair.fast.inbox.counters
    # Otherwise it would compare the reference with itself, or with nothing.
    assert pair.natively > pair.fast.follower.counters["deltas_received"] // 3 > 100
    assert counters["datagrams_copies"]
    assert counters["refused_bad_tag"]
    assert counters["refused_truncated"]
    assert pair.fast.inbox.stream.counters["gaps"]
    assert pair.fast.inbox.stream.counters["sessions_accepted"] > 1
    assert pair.fast.newer_epochs == pair.slow.newer_epochs > 0


def test_a_newer_epoch_within_a_datagram_is_learnt_once_and_each_delta_handled_once():
    pair = Pair(1)
    old, new = EPOCHS
    payload = bytes(8)
    for port, at in enumerate((old, new, new, old)):
        entry = replace(udp(port), mark=hafw_mark(1, 1, 1))
        payload += encode_delta(Upsert(entry, 7, Version(at, 0)), header_epoch=old)
    pair.hear([pair.seal(MessageType.DELTAS, payload, old)])
    for one in (pair.slow, pair.fast):
        assert one.newer_epochs == 1
        assert one.groups[1].epoch == new
        assert one.follower.counters["deltas_received"] == 4
        assert len(one.kernel.asked) == 3 * 2, "a deletion and a creation each"
        assert one.follower.table.counters["delta_old_epoch"] == 1
    pair.compare()


@pytest.mark.parametrize(
    ("code", "stays"), [(errno.EEXIST, True), (errno.EINVAL, False)], ids=["clash", "other"]
)
def test_a_clash_is_left_to_the_digest(code, *, stays):
    """A tuple that another flow occupies for now is no reason to fetch the whole group again."""
    pair = Pair(1)
    for one in (pair.slow, pair.fast):
        one.kernel.code = code
        one.follower.sources[1] = SnapshotSource(1, pair.sealer.session, 0)
    entry = replace(udp(1), mark=hafw_mark(1, 1, 1))
    payload = encode_delta(Upsert(entry, 7, Version(EPOCHS[0], 0)), header_epoch=EPOCHS[0])
    pair.hear([pair.seal(MessageType.DELTAS, bytes(8) + payload, EPOCHS[0])])
    for one in (pair.slow, pair.fast):
        assert one.follower.counters["replicas_refused"] == 1
        assert one.registry.get(entry.key) is None
        assert (1 in one.follower.sources) == stays
        watch = one.follower.reconciler.watches[1]
        assert watch.missing == stays
        # The node is unsynced either way, until the holder's digest or snapshot says otherwise.
        assert bool(watch.reason("gw1")) == stays
