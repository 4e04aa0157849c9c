"""Test that a table pass gives the same result with the native adopter as with the reference."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.flow import TCP_STATES, TcpState, hafw_mark
from sync.codecs import make_adopter_factory
from sync.conntrack.applier import Applier
from sync.conntrack.replies import parse_dump
from sync.flows.native_registry import NativeRegistry
from sync.groups.liberal import LiberalFlows
from sync.groups.publisher import Publisher
from sync.groups.replica import ReplicaGroup
from sync.groups.table_pass import TablePass
from sync.wire.delta import Version
from sync.wire.delta_codec import decode_deltas, encode_delta
from tests.support.flow_strategies import entries
from tests.support.sync_flows import GROUP, HASHES, epoch, tcp, udp
from tests.unit.sync.native.test_native_serve import written

NOW = epoch(3, 1)
TIMEOUTS = {f"tcp_{state.lower()}": 100 + n for n, state in enumerate(TCP_STATES[1:])}
TIMEOUTS |= {"udp": 30, "udp_stream": 31}


class Kernel(list):
    def execute(self, messages):
        self.extend(messages)
        return [0] * len(messages)

    def execute_batch(self, batch):
        self.extend(batch.as_messages())
        return []


def passed(flows, *, refresh, natively):
    """Run a table pass, and return its results and the number of entries read in Python."""
    registry, kernel = NativeRegistry(HASHES), Kernel()
    for _, known, version, _ in flows:
        if known is not None:
            registry.put(known, 7, version)
    own = TablePass(
        GROUP, NOW, node_id=1, registry=registry, group=ReplicaGroup(NOW, True, False),
        publisher=Publisher(registry, Random(1)), timeouts_s=TIMEOUTS,
        liberal=LiberalFlows(registry, GROUP).add, refresh=refresh,
    )  # fmt: skip
    for entry, _, _, flags in flows:
        registry.set(entry.key, flags)
    applier, said = Applier(hold_s=900, requests=kernel), []
    dump = b"".join(written(entry) for entry, *_ in flows)
    if natively:
        _, own.adopted, runs, dump = own.natively(make_adopter_factory(registry)).walk(
            dump, 300, applier.apply_native
        )
        assert all(len(deltas) <= 300 for deltas, _ in runs)
        said = decode_deltas(b"".join(deltas for deltas, _ in runs), header_epoch=NOW)
    output = own.on_entries(parse_dump(dump).entries)
    applier.apply(output.ops)
    deltas = sorted(encode_delta(each, header_epoch=NOW) for each in said + output.publications)
    records = [registry.get(entry.key) for entry, *_ in flows]
    return (sorted(kernel), deltas, records, output.again, own.adopted), own.entries


@st.composite
def flow(draw):
    states = st.builds(
        TcpState,
        st.integers(1, 9),
        *[st.sampled_from([3, 11, 0x23, 0x2B, 0x6B])] * 2,
        *[st.just(7)] * 2,
    )
    ports = st.integers(1, 999)
    entry = draw(entries() | ports.map(udp) | st.builds(replace, ports.map(tcp), tcp=states))
    mark = hafw_mark(GROUP, draw(st.integers(1, 3)), draw(st.integers(1, 3)))
    entry = replace(
        entry, status=entry.status & 0x7F ^ draw(st.sampled_from([0, 0, 4])), mark=mark | 5
    )
    known = [entry, entry, None, replace(entry, mark=mark), replace(entry, reply=entry.key.orig)]
    if entry.tcp is not None:
        known += [replace(entry, tcp=draw(states))] * 2
    version = Version(
        draw(st.sampled_from([epoch(1, 1), epoch(2, 2), NOW])), draw(st.integers(0, 1))
    )
    return (
        entry,
        draw(st.sampled_from(known)),
        version,
        draw(st.just(0) | st.sampled_from([1 << n for n in range(10)])),
    )


@pytest.mark.system
@settings(max_examples=300, deadline=None)
@given(st.lists(flow(), max_size=8, unique_by=lambda each: each[0].key), st.booleans())
def test_any_table_ends_alike(flows, refresh):
    assert (
        passed(flows, refresh=refresh, natively=True)[0]
        == passed(flows, refresh=refresh, natively=False)[0]
    )


def test_plain_replicas_do_not_reach_python():
    flows = [(e, e, Version(epoch(2, 2), 0), 0) for n in range(1, 100) for e in (tcp(n), udp(n))]
    assert passed(flows, refresh=True, natively=True) == (
        passed(flows, refresh=True, natively=False)[0],
        0,
    )
