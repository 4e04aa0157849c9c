"""Test how hafwd judges an inspection engine's queues, and reads its log."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.features.inspection.drops import blocked_connection
from hafw.features.inspection.sharing import reported_connections
from hafw.kernel.bpf_tuple import pack_tuple
from hafw.kernel.nfqueue import QueueSample, QueueWatch
from tests.support.inspection_engine import drop_record

ENDS = "192.0.2.1", "192.0.2.2", 1000, 80
LINE = drop_record(*ENDS)
PORTS = st.integers(0, 65535)


@pytest.mark.parametrize(
    ("samples", "failed"),
    [
        pytest.param([(1, 0, 5)] * 4, [], id="idle"),
        pytest.param([(1, 9, n) for n in range(4)], [], id="always behind"),
        pytest.param([(1, 9, n % 2**32) for n in range(-1, 3)], [], id="numbers wrap"),
        pytest.param([(1, n, 5) for n in (0, 0, 1, 2, 3)] + [(1, 0, 8)], [4], id="hangs"),
        pytest.param([(1, 9, 5 - n, n) for n in (3, 1, 4, 0)], [2, 3], id="socket overflows"),
        pytest.param([(1, 9, 50)] * 3 + [(2, 9, 0)], [2], id="restarted"),
        pytest.param([(1, 9, 50), None, None, (1, 9, 0)], [1, 2], id="dead"),
    ],
)
def test_the_seconds_in_which_a_queue_counts_as_failed(samples, failed):
    watch, idle = QueueWatch(), {0: QueueSample(7, 0, 0)}
    reasons = [
        watch.failure([0, 1], idle | ({1: QueueSample(*sample)} if sample else {}), now=now)
        for now, sample in enumerate(samples)
    ]
    assert [now for now, reason in enumerate(reasons) if reason] == failed


@given(st.ip_addresses(), st.ip_addresses(), PORTS, PORTS)
def test_a_drop_names_its_packet(source, target, sport, dport):
    found = blocked_connection(drop_record(source.exploded, str(target), sport, dport))
    if source.version != target.version:
        assert found is None
    else:
        assert (found.src, found.dst) == (source.packed, target.packed)
        assert (found.sport, found.dport) == (sport, dport)


@pytest.mark.parametrize(
    "line",
    [
        drop_record(*ENDS, syn=True),
        drop_record(*ENDS, reason="stream error"),
        LINE.replace(b"wire/pcap", b"gre tunnel"),
        LINE.replace(b"TCP", b"UDP"),
        LINE.replace(b"1000", b"70000"),
        LINE.replace(b"192", b"\xff"),
        LINE[:-9],
        pytest.param(b'{"a":' + b"[" * 60_000, id="deep"),
        b"",
    ],
)
def test_other_lines_end_no_connection(line):
    assert blocked_connection(line) is None


@given(st.integers(0, len(LINE)), st.integers(0, 4), st.binary(max_size=4))
def test_a_damaged_line_is_ignored_or_read_as_json_would_be(at, removed, added):
    line = LINE[:at] + added + LINE[at + removed :]
    if found := blocked_connection(line):
        assert found.sport == json.loads(line.decode(errors="replace"), strict=False)["src_port"]


@given(st.binary(max_size=200))
def test_a_report_keeps_its_connections_whatever_follows(rest):
    blocked = blocked_connection(LINE)
    assert blocked in reported_connections(pack_tuple(blocked).ljust(40, b"\0") + rest)
