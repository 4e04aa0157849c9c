"""Test that the checkers of the drills for balanced groups catch planted errors."""

import struct

import pytest
from click.testing import CliRunner

from hafw.cli.main import cli
from hafw.config.load import load_cluster
from hafw.lab.config_files import balanced_config_file
from hafw.policy.reader import load_policy
from tests.bench.balance_capture import HOLES_MAX, RetransmissionDetector
from tests.bench.balance_drills import SCRIPTS, default_flows, main
from tests.bench.balance_load import PendingEchoes, resized_rate
from tests.bench.balance_monitor import LoadTotals, check_flow_shares
from tests.bench.dispatch import dispatch_figures


@pytest.mark.parametrize("gateways", [2, 3])
def test_the_labs_are_balanced(gateways):
    file = balanced_config_file(gateways)
    config = load_cluster(file)
    load_policy(file.parent / config.policy, config)
    assert config.groups["main"].is_balanced
    assert len(config.groups["main"].order) == gateways


@pytest.mark.parametrize(
    ("start", "full_rate", "spare_cpus", "settled"),
    [(10, 10, 0, 3), (50, 50, 0, 16), (2, 2, 0, 2), (5, 10, 0.4, 5), (3, 10, 6, 10)],
)
def test_the_load_follows_the_idle_cpu_time_within_limits(start, full_rate, spare_cpus, settled):
    rate = start
    for _ in range(10):
        rate = resized_rate(rate, full_rate, spare_cpus)
    assert rate == settled


def test_wrong_words_are_refused_before_a_lab_is_built():
    both = CliRunner().invoke(cli, ["lab", "up", "--balance", "--config", __file__])
    assert "--balance or --config" in both.output
    assert "no drill cut" in str(CliRunner().invoke(main, ["cut"]).exception)
    assert all(name in str(main.help) for name in SCRIPTS)


@pytest.mark.parametrize("is_tcp", [True, False])
def test_any_wrong_byte_breaks_a_flow(is_tcp):
    for place in range(64):
        echoes = PendingEchoes(7, is_tcp=is_tcp)
        frame = bytearray(echoes.ask(1))
        frame[place] ^= 1
        assert not echoes.hear(bytes(frame), [])
        assert echoes.broken


@pytest.mark.parametrize("is_tcp", [True, False])
def test_only_a_stream_may_come_in_pieces(is_tcp):
    echoes = PendingEchoes(7, is_tcp=is_tcp)
    frame = echoes.ask(1)
    assert not echoes.hear(frame[:9], [])
    assert echoes.hear(frame[9:], []) == is_tcp == (not echoes.broken)


def test_skipped_datagrams_are_lost_and_none_may_come_twice():
    echoes, lost_ns = PendingEchoes(7, is_tcp=False), list[int]()
    frames = [echoes.ask(now) for now in (10, 20, 30)]
    assert echoes.hear(frames[2], lost_ns)
    assert (lost_ns, echoes.answered_ns, echoes.broken) == ([10, 20], 30, "")
    assert not echoes.hear(frames[2], lost_ns)
    assert echoes.broken


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize(
    ("starts", "repeated"),
    [
        ([0, 10, 20], 0),
        ([0, 10, 10], 1),
        ([0, 5], 1),
        ([0, 30, 10, 20], 0),
        ([0, 20, 10, 10], 1),
        ([2**32 - 10, 0, 10], 0),
        ([2**32 - 10, 0, 2**32 - 10], 1),
        ([*range(0, 20 * (HOLES_MAX + 2), 20), 10], 1),
    ],
)
def test_bytes_that_were_sent_before_are_found(family, starts, repeated):
    ip = {4: struct.pack("!12xH2xH16x", 0x0800, 50), 6: struct.pack("!12xH4xH34x", 0x86DD, 30)}
    found = RetransmissionDetector()
    for seq in starts:
        found.add_frame(ip[family] + struct.pack("!HHI4xBB16x", 1, 2, seq, 0x50, 0x10))
    assert found.segments == len(starts)
    assert found.repeated == [f"IPv{family} port 1 to 2"] * repeated


@pytest.mark.parametrize(
    ("before", "after", "weights", "holds"),
    [
        ((529, 471), (529, 471), (1, 1), True),
        ((531, 469), (531, 469), (1, 1), False),
        ((510, 490), (500, 500), (1, 1), False),
        ((490, 490), (490, 490), (1, 1), False),
        ((1000, 0), (1000, 0), (1, 0), True),
        ((999, 1), (999, 1), (1, 0), False),
    ],
)
def test_shares_are_near_the_weights_and_at_rest(before, after, weights, holds):
    first, second = (dict(enumerate("a" * a + "b" * b)) for a, b in (before, after))
    assert (
        check_flow_shares(first, second, dict(zip("ab", weights, strict=True)), 1000)[1] == holds
    )


@pytest.mark.parametrize(
    ("planted", "planned", "cut"),
    [
        ({}, True, True),
        ({"lost_flows": ["x"]}, False, False),
        ({"exchanges": 0}, False, False),
        ({"lost_ns": [5]}, False, True),
        ({"lost_ns": [101_000_000, 0]}, False, False),
        ({"repeated": ["x"]}, False, True),
        ({"missed": 1}, False, True),
        ({"segments": 0}, False, True),
    ],
)
def test_only_a_cut_may_cost_packets(planted, planned, cut):
    account = LoadTotals(**{"exchanges": 9, "segments": 9} | planted)
    assert [all(holds for _, holds in account.claims(ms, 0)) for ms in (0, 100)] == [planned, cut]


def test_the_busiest_gateway_sets_the_throughput():
    ns = {
        "base": 500, "full": 1500, "staying": 1500, "dispatched": 750,
        "before owner": 900, "behind owner": 2000, "before veth": 600, "behind veth": 700,
    }  # fmt: skip
    ratios = [figure.ratio for figure in dispatch_figures(4, ns)]
    assert ratios == pytest.approx([1, 1, 0.25, 1, 1, 1.6, 1.75, 2, 2.5])


def test_only_three_gateways_get_a_load_that_follows_the_cpus():
    assert [default_flows(3, cpus) for cpus in (1, 2, 64)] == [2000, 4000, 10_000]
    assert default_flows(2, 2) == 10_000
