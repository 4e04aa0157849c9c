"""Test the site test's rules for PPPoE with planted mistakes, and the two stand-ins."""

from dataclasses import replace
from pathlib import Path

import pytest

from hafw.features.providers.program_files import pppd_file
from tests.site import excuses, promise
from tests.site.checker import check_status, check_ways_out
from tests.site.features import PASSWORD
from tests.site.outages import DIAL_S, PLANNED_S, check_outages
from tests.site.plan import parse
from tests.site.pppoe import frames
from tests.site.pppoe.concentrator import SILENCE_S, Concentrator
from tests.site.pppoe.stand_in_pppd import EndedError, parse_options
from tests.support.checks import with_providers
from tests.unit.site.test_checker import CABLE, SSH, WEB, WEB6, rules, state_after, status
from tests.unit.site.test_provider_rules import NEW, OLD, broken, correct_line

SITE = "provider provider-pppoe"
MOVED = {"interrupted": frozenset({"main"})}
HUNG_UP = {"is_hung_up": True}
PROVIDER_MAC, CUSTOMER_MAC = b"\2prov.", b"\2cust."


@pytest.mark.parametrize(
    ("steps", "dialled", "expected"),
    [
        ("", {"gw1"}, set()),
        ("", set(), {"session"}),
        ("", {"gw1", "gw2"}, {"session"}),
        ("mute internet wan", set(), set()),
        ("mute internet wan", {"gw1"}, {"session"}),
    ],
)
def test_only_the_holder_of_a_working_line_has_a_session(steps, dialled, expected):
    state = state_after(f"{SITE}: {steps}")
    assert broken(state, replace(correct_line(state), dialled=dialled)) == expected


@pytest.mark.parametrize("is_connection", [False, True])
@pytest.mark.parametrize(
    ("site", "event", "probe", "outage_s", "expected"),
    [
        (SITE, MOVED, WEB, PLANNED_S + DIAL_S, set()),
        (SITE, HUNG_UP, WEB, PLANNED_S + DIAL_S, set()),
        (SITE, MOVED, WEB, PLANNED_S + DIAL_S + 0.1, {"outage"}),
        (SITE, {}, WEB, 1, {"outage"}),
        (SITE, MOVED, SSH, 1, {"outage"}),
        (SITE, MOVED, WEB6, 1, {"outage"}),
        ("provider provider-dhcp", MOVED, WEB, 1, {"outage"}),
    ],
)
def test_a_dial_delays_only_the_line(site, event, probe, outage_s, expected, *, is_connection):
    state = state_after(f"{site}:")
    earlier = correct_line(state)
    seen = replace(earlier, outages_s={(probe, is_connection): outage_s}, **event)
    assert rules(check_outages(PLANNED_S, (state, state, state), earlier, seen)) == expected


@pytest.mark.parametrize(
    ("probe", "outage_s", "expected"),
    [(WEB, 2.24, set()), (WEB, 2.56, {"promise"}), (SSH, 1.6, {"promise"})],
)
def test_a_promise_is_extended_by_one_dial(probe, outage_s, expected):
    state = state_after(f"{SITE}:")
    earlier = correct_line(state)
    seen = replace(earlier, outages_s={(probe, False): outage_s}, **MOVED)
    working = promise.working_traffic(state, earlier)
    assert rules(promise.check_survival(state, working, seen, 1)) == expected


@pytest.mark.parametrize(
    ("fault", "probe", "expected"),
    [
        ("freeze gw2 hafwd", WEB, set()),
        ("freeze gw2 hafwd", SSH, {"outage"}),
        ("freeze gw1 hafwd", WEB, {"outage"}),
        ("freeze gw2 syncd", WEB, {"outage"}),
    ],
)
def test_only_the_line_waits_for_the_hafwd_of_the_successor(fault, probe, expected):
    state = state_after(f"{SITE}:")
    earlier = correct_line(state)
    seen = replace(earlier, active={"main": "gw2"}, outages_s={(probe, False): 6}, **MOVED)
    [step] = parse(f"{SITE}: strike 1 {fault} during move main gw2").steps
    late = excuses.cannot_dial(step)
    findings = check_outages(PLANNED_S, (state, state, state), earlier, seen, late_dialler=late)
    assert rules(findings) == expected


def test_a_new_address_takes_no_longer_than_the_dial():
    before = state_after(f"{SITE}:")
    after = state_after(f"{SITE}: redial hangup new")
    seen = replace(correct_line(after), outages_s={(WEB, False): 2}, **HUNG_UP)
    findings = check_outages(PLANNED_S, (before, before, after), correct_line(before), seen)
    assert rules(findings) == {"outage"}


@pytest.mark.parametrize(
    ("step", "ended"),
    [("hangup same", set()), ("move new", {"lan>4", "guest>4", "internet>4"})],
)
def test_connections_end_only_with_their_address(step, ended):
    connections = correct_line(state_after(f"{SITE} provider-prefix:")).connections
    after = state_after(f"{SITE} provider-prefix: redial {step}")
    excused = [at for at in connections if excuses.has_lost_its_address(after, connections[at])]
    assert {f"{probe.path.client.network}>{probe.family}" for probe in excused} == ended


@pytest.mark.parametrize(
    ("steps", "backups"),
    [("", ["gw2"]), ("drain gw2", ["gw2"]), ("mute gw2 wan", []), ("mute internet wan", [])],
)
def test_which_backups_need_a_way_out(steps, backups):
    assert state_after(f"{SITE}: {steps}").backups_behind("gw1") == backups


@pytest.mark.parametrize(
    ("source", "expected"),
    [(NEW.address, set()), (OLD.address, {"way-out"}), (CABLE, {"way-out"}), ("", {"way-out"})],
)
def test_a_backup_sends_from_the_present_address(source, expected):
    state = state_after(f"{SITE}: redial hangup new")
    assert rules(check_ways_out(state, {("gw2", 4): source})) == expected


@pytest.mark.parametrize(
    ("steps", "fields", "is_true"),
    [
        ("redial hangup new", {"state": "up", "address": NEW.address}, True),
        ("redial hangup new", {"state": "up", "address": OLD.address}, False),
        ("", {"state": "down"}, False),
        ("mute internet wan", {"state": "down"}, True),
        ("mute internet wan", {"state": "up", "address": OLD.address}, False),
    ],
)
def test_status_must_show_the_line_as_it_is(steps, fields, is_true):
    state = state_after(f"{SITE}: {steps}")
    statuses = status(notes=[{"code": "provider_line", "node": "gw1", "fields": fields}])
    assert (
        "line-status" not in rules(check_status(state, correct_line(state), statuses))
    ) == is_true


@pytest.mark.parametrize(
    "text",
    [
        "provider: redial hangup same",
        f"{SITE} provider-dhcp:",
        f"{SITE}: dead wan; redial hangup same",
        f"{SITE}: drain gw2; redial move new",
    ],
)
def test_a_plan_without_a_session_to_end_is_refused(text):
    with pytest.raises(ValueError):
        parse(text)


def test_the_stand_in_reads_the_options_that_hafw_writes():
    text = pppd_file("dsl", with_providers().providers["dsl"], PASSWORD, Path("/run/a b"))
    options = parse_options(text)
    assert options["nic"] == "hp-dsl"
    assert options["password"] == PASSWORD
    assert options["set"] == "HAFW_REPORTS=/run/a b"
    with pytest.raises(EndedError):
        parse_options(f"{text}persist\n")


def send_to(concentrator, code, session=0):
    frame = frames.discovery_frame(PROVIDER_MAC, CUSTOMER_MAC, code, session, {})
    concentrator.receive(frames.Frame(frame), now=0)


@pytest.mark.parametrize(
    ("ended_session", "waited_s", "is_offered"),
    [(1, 0, True), (256, 0, False), (2, SILENCE_S - 1, False), (2, SILENCE_S, True)],
)
def test_the_provider_allows_one_session(ended_session, waited_s, is_offered):
    sent = []
    concentrator = Concentrator(PROVIDER_MAC, "192.0.2.1", b"", sent.append, print)
    send_to(concentrator, frames.PADR)
    send_to(concentrator, frames.PADT, ended_session)
    concentrator.tick(now=waited_s)
    send_to(concentrator, frames.PADI)
    assert (frames.Frame(sent[-1]).code == frames.PADO) == is_offered
