"""Test how a slew of the clock is measured and reported."""

import pytest

from cluster.leased.meters import SPAN_NS, ClockRate, SlewMeter

START = 7 * 10**15
RAW = 3 * 10**15


def watched(error):
    rate = ClockRate(START, RAW)
    for tenth in range(1, 11):
        raw_ns = tenth * SPAN_NS // 10
        rate.observe(START + round(raw_ns * (1 + error)), RAW + raw_ns)
    return rate


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (0.0, ""),
        (0.0005, ""),  # NTP's largest slew without adjusting the tick.
        (-0.0049, ""),
        (0.0051, "0.5% too fast"),
        (0.083, "8.3% too fast"),  # chrony's default.
        (-0.083, "8.3% too slow"),
        (30.0, ""),  # Suspended for five minutes.
    ],
)
def test_rate_error(error, said):
    alarms = watched(error).alarms()
    assert len(alarms) == bool(said)
    assert all(alarm.code == "clock_rate" and said in alarm.text for alarm in alarms)


def test_alarm_ends_with_a_span_that_is_right():
    rate = watched(0.05)
    at_boottime, at_raw = START + round(SPAN_NS * 1.05), RAW + SPAN_NS
    rate.observe(at_boottime + SPAN_NS - 1, at_raw + SPAN_NS - 1)
    assert rate.alarms()
    rate.observe(at_boottime + SPAN_NS, at_raw + SPAN_NS)
    assert rate.alarms() == []


def test_nothing_is_said_before_a_span_is_over():
    rate = ClockRate(START, RAW)
    rate.observe(START + SPAN_NS, RAW + SPAN_NS - 1)
    assert rate.alarms() == []


@pytest.mark.parametrize("interval_ms", [1, 20, 500])
@pytest.mark.parametrize("ppm", [0, 500, -500, 5000, -83_333, 100_000])
def test_a_slew_is_reported_in_full_and_a_tuned_frequency_is_not(ppm, interval_ms):
    meter = SlewMeter(100_000_000, RAW, START)
    times_ms = range(interval_ms, 2001, interval_ms)
    gained_ns = sum(meter.gain_ns(RAW + ms * ppm, START + ms * 1_000_000) for ms in times_ms)
    assert gained_ns == (pytest.approx(2000 * ppm, abs=250_000) if abs(ppm) > 500 else 0)
