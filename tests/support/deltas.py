"""Hypothesis strategies for deltas, two examples whose encoding is pinned, and an encoder."""

from dataclasses import replace
from ipaddress import IPv4Address

from hypothesis import strategies as st

from hafw.base.flow import (
    AF_INET,
    FlowEntry,
    FlowKey,
    TcpState,
    Tuple,
)
from sync.wire.delta import (
    Delta,
    Destroy,
    ExpectDestroy,
    ExpectUpsert,
    Upsert,
    Version,
)
from sync.wire.delta_codec import STATUS_WIRE_MASK, encode_delta
from tests.support.flow_strategies import INCARNATIONS, entries, expectations, tuples

EPOCHS = st.integers(0, (1 << 64) - 1)
VERSIONS = st.builds(Version, epoch=EPOCHS, count=st.integers(0, 0xFFFFFFFF))
KEYS = st.builds(FlowKey, zone=st.sampled_from((0, 7, 0xFFFF)), orig=tuples())
HEADER_EPOCH = 7 << 32 | 1


def as_sent(entry):
    """Return an entry as peers receive it: no kernel id, and only the low seven status bits."""
    return replace(entry, status=entry.status & STATUS_WIRE_MASK, kernel_id=None)


UPSERTS = st.builds(
    Upsert, entries().map(as_sent), incarnation=INCARNATIONS, version=VERSIONS,
    refresh=st.booleans(),
)  # fmt: skip
DESTROYS = st.builds(
    Destroy, KEYS, incarnation=INCARNATIONS, version=VERSIONS,
    contribution=st.integers(0, (1 << 64) - 1),
)  # fmt: skip
EXPECTED = st.builds(
    ExpectUpsert, expectations(), incarnation=INCARNATIONS, version=VERSIONS,
    refresh=st.booleans(),
)  # fmt: skip
UNEXPECTED = EXPECTED.map(
    lambda one: ExpectDestroy(
        one.expectation.master, one.expectation.expected, one.incarnation, one.version
    )
)
DELTAS = UPSERTS | DESTROYS | EXPECTED | UNEXPECTED


def packed(address):
    return IPv4Address(address).packed


CLIENT, SERVER, VIP = packed("192.0.2.10"), packed("198.51.100.10"), packed("198.51.100.254")
KEY = FlowKey(0, Tuple(AF_INET, 6, CLIENT, SERVER, 40000, 80))
ENTRY = FlowEntry(
    KEY,
    Tuple(AF_INET, 6, SERVER, VIP, 80, 1024),
    0x1E,
    432000,
    0x11410007,
    TcpState(3, 0x23, 0x23, 7, 8),
)
INCARNATION = 0xA1B2C3D4
UPSERT = Upsert(ENTRY, INCARNATION, Version(HEADER_EPOCH, 300), refresh=True)
DESTROY = Destroy(KEY, INCARNATION, Version(HEADER_EPOCH, 301), 0xDB8EFAB9A750482C)


def encode_deltas(deltas: list[Delta], *, header_epoch: int | None = None) -> bytes:
    """Encode deltas into one payload. The caller must respect the datagram size."""
    return b"".join([encode_delta(delta, header_epoch=header_epoch) for delta in deltas])
