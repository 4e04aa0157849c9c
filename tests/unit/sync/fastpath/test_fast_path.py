"""Test the pure parts of the fast path: neighbours, explanations and status."""

import struct
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.flow import (
    IPS_ASSURED,
    IPS_SEQ_ADJUST,
    TCP_FLAG_BE_LIBERAL,
    TCP_FLAG_OFFLOADED,
    FlowEntry,
    FlowKey,
    TcpState,
    Tuple,
    hafw_mark,
    inverse,
)
from hafw.config.changes import replication_settings
from hafw.config.load import load_cluster
from hafw.features.operations.fast_path import why_never_fast, why_slow_now
from hafw.kernel import uapi
from hafw.kernel.fast_flows import FastCounts
from hafw.kernel.netlink import attribute
from hafw.kernel.rtnetlink import neighbour_body
from hafw.status.peer_report import accept_report
from hafw.status.report import FastPathReport, NodeReport, change_checksum, encode_report
from sync.fastpath.manager import NeighbourMacs
from tests.bench.forward import LAB_CLUSTER

ADDRESS = bytes((192, 0, 2, 7))
ORIGINAL = Tuple(2, 6, ADDRESS, bytes((198, 51, 100, 9)), 40000, 443)
STRICT = TcpState(3, 0, 0, 7, 7)
ENTRY = FlowEntry(
    FlowKey(0, ORIGINAL), inverse(ORIGINAL), IPS_ASSURED, mark=hafw_mark(1, 1, 1), tcp=STRICT
)
NOTHING = FastCounts(0, 0, 0, 0, 0)


def cluster_with(directory, settings):
    (directory / "cluster.yaml").write_text(f"{LAB_CLUSTER.read_text().rstrip()}\n{settings}\n")
    return load_cluster(directory / "cluster.yaml")


def test_only_a_changed_or_lost_mac_address_counts_as_a_change():
    first, second = (neighbour_body(3, ADDRESS, bytes((2, 0, 0, 0, 0, n))) for n in (1, 2))
    failed = struct.pack("=BxxxiHxx", 2, 3, 0x20) + attribute(uapi.NDA_DST, ADDRESS)
    new, gone = uapi.RTM_NEWNEIGH, uapi.RTM_DELNEIGH
    steps = [
        (new, failed, False), (new, first, False), (new, first, False), (new, second, True),
        (new, failed, True), (new, first, False), (gone, first, True), (gone, first, False),
    ]  # fmt: skip
    macs = NeighbourMacs()
    assert [macs.update(kind, body) for kind, body, _ in steps] == [step[2] for step in steps]


@given(st.integers(0, 40), st.binary(max_size=80))
def test_no_first_neighbour_message_is_a_change(kind, body):
    assert not NeighbourMacs().update(kind, body)


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ({"mark": 0}, "not replicated"),
        ({"helper": "ftp"}, "helper ftp"),
        ({"status": IPS_ASSURED | IPS_SEQ_ADJUST}, "sequence numbers"),
        ({"key": FlowKey(7, ORIGINAL)}, "zone"),
        ({"key": FlowKey(0, replace(ORIGINAL, proto=132))}, "not TCP or UDP"),
    ],
)
def test_why_a_flow_never_goes_fast(tmp_path, change, word):
    cluster = cluster_with(tmp_path, "")
    assert not why_never_fast(cluster, ENTRY)
    assert word in why_never_fast(cluster, replace(ENTRY, **change))
    assert "balanced" in why_never_fast(cluster_with(tmp_path, "    balance: syn-owner"), ENTRY)


@pytest.mark.parametrize(
    ("state", "flags", "word"),
    [
        (3, 0, "too few packets"),
        (4, 0, "closing"),
        (3, TCP_FLAG_BE_LIBERAL, "not known yet"),
        (3, TCP_FLAG_BE_LIBERAL | TCP_FLAG_OFFLOADED, "idle"),
    ],
)
def test_why_a_flow_is_slow_now(state, flags, word):
    entry = replace(ENTRY, tcp=TcpState(state, flags, flags, 7, 7))
    assert word in why_slow_now(entry, NOTHING)
    assert not why_slow_now(entry, NOTHING._replace(directions=1))


def test_syncd_restarts_only_for_what_it_reads_at_its_start(tmp_path):
    def settings(text):
        return replication_settings(cluster_with(tmp_path, text))

    on, accounting = "fast_path: {enabled: true}", "accounting: {folder: /var/log/flows}"
    off = "fast_path: {enabled: false, flows_max: 5}"
    assert settings(off) == settings(f"fast_path: {{enabled: false}}\n{accounting}")
    assert settings("") == settings(on)
    assert settings(on) == settings("fast_path: {enabled: true, bypass_rules: true}")
    assert settings(off) != settings(on) != settings(f"{on}\n{accounting}")


@pytest.mark.parametrize(
    ("node", "figures", "is_kept"),
    [
        ("gw1", FastPathReport(5, 100), True),
        ("gw1", FastPathReport(-1, 50), False),
        ("gw1", FastPathReport(5, 101), False),
        ("wit", FastPathReport(5, 100), False),
    ],
)
def test_a_peers_figures_are_checked_and_cause_no_extra_report(tmp_path, node, figures, is_kept):
    cluster, report = cluster_with(tmp_path, ""), NodeReport(node, fast_path=figures)
    accepted = accept_report(cluster, cluster.nodes[node].id, encode_report(report))
    assert (accepted.fast_path == figures) == is_kept
    assert change_checksum(report) == change_checksum(NodeReport(node))
