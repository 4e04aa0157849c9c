"""Test that hafwd's repeated repairs are reported with a count and logged once a minute."""

from hafw.base.conditions import Severity
from hafw.base.conditions.model import sentences
from hafw.runtime.repair_log import RepairLog


def test_once_is_said_for_a_minute():
    mended = RepairLog()
    assert mended.add("forwarding", "it was off", now=100.0) == 1
    assert sentences(mended.conditions_at(130.0)) == ["it was off (30 s ago)"]
    assert sentences(mended.conditions_at(160.0)) == []


def test_what_comes_each_second_is_counted_and_logged_each_minute():
    mended = RepairLog()
    logged = [mended.add("forwarding", "off", now=float(second)) for second in range(130)]
    assert [(second, times) for second, times in enumerate(logged) if times] == [
        (0, 1), (60, 61), (120, 121),
    ]  # fmt: skip
    assert sentences(mended.conditions_at(130.0)) == ["off (1 s ago, 130 times so far)"]


def test_after_a_quiet_minute_it_begins_anew():
    mended = RepairLog()
    for now in (0.0, 1.0):
        mended.add("forwarding", "off", now=now)
    assert mended.add("forwarding", "off", now=61.0) == 1


def test_kinds_do_not_hide_each_other():
    mended = RepairLog()
    mended.add("forwarding", "off", now=0.0)
    assert mended.add("policy", "flushed", now=1.0) == 1
    assert len(sentences(mended.conditions_at(2.0))) == 2


def test_what_was_mended_is_no_failure_however_often():
    mended = RepairLog()
    for now in (0.0, 1.0):
        mended.add("forwarding", "somebody switched it off", now=now)
        [condition] = mended.conditions_at(now)
        assert condition.severity is Severity.WARNING
