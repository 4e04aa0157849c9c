"""Test the keys `hours`, `days` and `time_zone`, and the dates that they are compiled to."""

import random
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import policy_hash
from hafw.policy.compiler.hours import RuleHours, policy_timetable
from hafw.policy.reader import validate_policy
from hafw.policy.schema.hours import parse_time_of_week, times_text
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.timetable import DAY_S, Time, time_text
from hafw.policy.trace.suspects import suspects_of_hours
from tests.support.paths import ROOT

ZONES = ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "Asia/Kathmandu", "UTC"]


def read(keys, zone="Europe/Berlin", action="accept"):
    text = f"zones: {{lan: [lan]}}\nrules:\n  - {{action: {action}, {keys}}}\n"
    text += f"time_zone: {zone}\n" if zone else ""
    return validate_policy(parse_document("policy.yaml", text))


def error(*args, **options):
    with pytest.raises(ConfigError) as caught:
        read(*args, **options)
    return str(caught.value)


def utc(text):
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())


def in_kernel(policy, compiled_s):
    """Return a function that says whether the compiled first rule applies at a time."""
    outside = RuleHours(policy, Time.CLOCK, compiled_s).outside(policy.rules[0])
    gaps = [gap["range"] for gap in outside[0]["match"]["right"]["set"]] if outside else []
    return lambda at_s: not any(start <= at_s + 0.5 <= end for start, end in gaps)


@pytest.mark.parametrize(
    ("keys", "meaning"),
    [
        *(
            (f"hours: {typed}", "08:00-16:00")
            for typed in (
                *("8:00-16:00", "08:00 - 16:00", "8-16", "8.00-16.00", "0800-1600", "8am-4pm"),
                *("8:00\u201316:00", "8:00 A.M. to 4:00 P.M.", "[08:00:00-16:00:00]"),
                *("'8:00\u00a0-\u00a016:00'", "[8:00-12:00, 11:00-16:00]"),
            )
        ),
        ("hours: '8-12, 13-17'", "08:00-12:00, 13:00-17:00"),
        ("hours: 22:00-6:00", "22:00-06:00"),
        ("hours: 09:00-05:00", "09:00-05:00"),
        ("hours: 12am-12pm", "00:00-12:00"),
        *(
            (f"hours: 22:00-{end}", "22:00-24:00")
            for end in ("0:00", "24:00", "23:59", "23:59:59")
        ),
        ("hours: 0:00-23:59", "always"),
        *(
            (f"days: {typed}", "Mon-Fri")
            for typed in ("Mon-Fri", "monday to friday", "MO - FR", "[Mon, Tues, Wed-Fri]")
        ),
        ("days: 'Sat, Sun'", "Sat-Sun"),
        ("days: Sat Sun", "Sat-Sun"),
        ("days: Fri-Mon", "Mon, Fri-Sun"),
        ("days: Sun-Thu, hours: 22:00-06:00", "Mon-Thu, Sun 22:00-06:00"),
    ],
)
def test_forms_that_people_type_are_understood(keys, meaning):
    assert times_text(read(keys).rules[0].times) == meaning


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ("hours: 9-5", "write 09:00-17:00, or, if it ends on the next morning, 09:00-05:00"),
        ("hours: 9:00-5:30", "write 09:00-17:30"),
        ("hours: 8-4pm", "am or pm at only one end"),
        ("hours: 8:00", "single time"),
        ("hours: [8:00, 16:00]", "single time"),
        ("hours: [480, 960]", "is a number"),
        ("hours: 8.30", "is a number"),
        ("hours: 8:00-8:00", "same time"),
        ("hours: 22:00-30:00", "over midnight"),
        ("hours: 8:60-9:00", "range of times"),
        ("hours: 13pm-2pm", "1 to 12"),
        ("hours: Mon-Fri 8:00-16:00", "under `days`"),
        ("hours: {from: 8:00, to: 16:00}", "such as 08:00-16:00"),
        ("hours: []", "remove the key"),
        ("hours: ''", "remove the key"),
        ("days: ", "remove the key"),
        ("days: weekend", "Sat-Sun"),
        ("days: 1-5", "in English"),
        ("days: [1, 2]", "such as Mon-Fri"),
        ("days: S", "in English"),
        ("days: Mon-Mon", "same day"),
    ],
)
def test_an_unclear_form_is_refused_with_its_cause(keys, cause):
    message = error(keys)
    assert "policy.yaml:3: rules.0." in message
    assert cause in message


@pytest.mark.parametrize(
    ("zone", "cause"),
    [
        (None, "time_zone: Europe/Berlin"),
        ("berlin", "did you mean Europe/Berlin?"),
        ("America/New York", "did you mean America/New_York?"),
        *((zone, "a place") for zone in ("EST", "Etc/GMT+1", "+1", "localtime", "../../etc/x")),
        ("America/Argentina", "a place"),
    ],
)
def test_the_time_zone_must_be_a_place(zone, cause):
    assert cause in error("days: Mon", zone)


@settings(max_examples=150, derandomize=True, deadline=None)
@given(st.sampled_from(["hours", "days"]), st.text("0123459:.- ,apmtoSunFri", max_size=14))
def test_any_text_is_refused_or_keeps_its_meaning_when_written_again(key, text):
    try:
        rule = Rule.model_validate({"action": "drop", key: text})
    except ValueError:
        return
    written = rule.model_dump(mode="json", include={key, "action"})
    assert Rule.model_validate(written).times == rule.times


def test_equal_hours_have_one_hash_and_a_policy_without_any_keeps_its_own():
    assert policy_hash(read("hours: 8-16")) == policy_hash(read("hours: 8am-4pm"))
    assert policy_hash(read("hours: 8-16")) != policy_hash(read("hours: 8-16", "UTC"))
    dumped = read("tcp: 22", None).model_dump_json()
    assert not any(key in dumped for key in ("hours", "days", "time_zone"))


@pytest.mark.parametrize("seed", range(10))
def test_the_compiled_dates_agree_with_the_zones_clocks(seed):
    rng = random.Random(seed)
    start, end = (timedelta(minutes=30 * half) for half in rng.sample(range(48), 2))
    days = rng.sample(["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"], rng.randint(1, 7))
    zone = ZONES[seed % len(ZONES)]
    hours = "-".join(f"{datetime.fromtimestamp(0, UTC) + time:%H:%M}" for time in (start, end))
    policy = read(f"hours: {hours}, days: {days}", zone, rng.choice(["accept", "drop"]))
    compiled_s = utc(rng.choice(["2027-03-01", "2027-09-01"]))
    applies = in_kernel(policy, compiled_s)
    timetable = policy_timetable(policy, compiled_s)
    for at_s in range(compiled_s, compiled_s + 70 * DAY_S, 900):
        since = datetime.fromtimestamp(at_s, ZoneInfo(zone)).replace(tzinfo=None) - start
        passed = timedelta(hours=since.hour, minutes=since.minute)
        expected = f"{since:%a}" in days and passed < (end - start) % timedelta(days=1)
        assert applies(at_s) == expected, at_s
        if expected != applies(at_s - 1):
            assert timetable.changes_between(at_s - 1, at_s)
            assert timetable.changes_between(at_s, at_s - 1)


def test_the_missing_hour_never_comes_and_the_doubled_one_comes_twice():
    policy = read("hours: 02:00-02:30")
    for night, expected in (("2027-03-28", []), ("2027-10-31", [0, 2])):
        midnight_s = utc(night)
        applies = in_kernel(policy, midnight_s)
        assert [half for half in range(-4, 8) if applies(midnight_s + 1800 * half)] == expected


@pytest.mark.parametrize("stepped_to", ["1970-01-01 12:00", "2031-01-01 03:00"])
def test_beyond_its_dates_a_ruleset_refuses(stepped_to):
    now_s = utc("2027-01-08")
    for action, applies in (("accept", False), ("drop", True), ("reject", True)):
        policy = read("hours: 8-16", action=action)
        assert in_kernel(policy, now_s)(utc(stepped_to)) == applies
    assert policy_timetable(policy, now_s).changes_between(now_s, utc(stepped_to))


def test_a_gateway_that_boots_in_1970_has_hours_too():
    applies = in_kernel(read("hours: 00:00-01:00", "UTC"), 20)
    assert applies(30)
    assert not applies(3600)


def test_only_the_hosts_of_rules_that_restrict_now_are_suspects():
    rules = [
        {"source": "192.0.2.1", "hours": "8-16", "action": "accept"},
        {"source": "192.0.2.2", "hours": "8-16", "action": "drop"},
    ]
    policy = Policy.model_validate({"zones": {"lan": "lan"}, "time_zone": "UTC", "rules": rules})
    cluster = load_cluster(ROOT / "hafw/lab/cluster.yaml")
    for hour, host in ((9, "192.0.2.2"), (17, "192.0.2.1")):
        [suspects] = suspects_of_hours(policy, hour * 3600, cluster)
        assert suspects.addresses.texts() == [host]


@pytest.mark.parametrize(
    ("typed", "meaning"),
    [("23:00", "Wed 23:00"), ("sat 8pm", "Sat 20:00"), ("Sunday, 24:00", "Mon 00:00")],
)
def test_the_time_of_a_trace_is_parsed(typed, meaning):
    assert time_text(parse_time_of_week(typed, today=2)) == meaning
