"""Test the site test's model, and that its checker catches planted mistakes."""

from dataclasses import replace
from math import inf

import pytest

from hafw.cli.timers import timers_document
from hafw.config.load import load_cluster
from hafw.status.document import empty_tables
from tests.site import excuses, promise
from tests.site.checker import (
    BOUNDS_S,
    Connection,
    Seen,
    ServiceCopy,
    check_packets,
    check_services,
    check_status,
)
from tests.site.excuses import cannot_renew
from tests.site.features import EXAMPLE, PROXY_MODE, proxy_text
from tests.site.model import Fault, State
from tests.site.outages import FAILOVER_S, PLANNED_S, check_outages
from tests.site.paths import DMZ, GUEST, INTERNET, LAN, Path, Probe
from tests.site.plan import parse, states_of
from tests.site.steps import KINDS
from tests.support.arp_meter import busiest_second

WEB = Probe(Path(LAN, INTERNET, 443, stream=True), 4)
WEB6 = WEB._replace(family=6)
SSH = Probe(Path(LAN, DMZ, 22, stream=True), 6)
TUNNEL = next(at for at in State().usable if at.path.client.host == "branch")
MAIL = Probe(Path(LAN, INTERNET, 25), 4)
GUEST_TO_LAN = Probe(Path(GUEST, LAN, 22), 6)
FIBRE, CABLE = "198.51.100.254", "198.18.3.254"


def state_after(text):
    plan = parse(text)
    course = [State(plan.features), *(after for *_, after in states_of(plan))]
    return course[len(plan.steps)]


def correct(state, holder="gw1"):
    """Return what a faultless product shows."""
    answered = {
        probe: source
        for probe in state.usable
        for source, route in state.routes(probe, holder).items()
        if state.serves(holder, route)
    }
    connections = {at: Connection(source) for at, source in answered.items() if at.path.stream}
    passed = frozenset(answered)
    return Seen(dict.fromkeys(state.groups, holder), answered, passed, connections, passed)


def without(seen, probe):
    return replace(seen, answered={at: by for at, by in seen.answered.items() if at != probe})


def rules(findings):
    assert {finding.rule for finding in findings} <= BOUNDS_S.keys()
    return {finding.rule for finding in findings}


def problem(code, scope, severity="failure", **fields):
    row = {"code": code, "scope": scope, "severity": severity, "fields": fields}
    return row | {"problem": "", "do": ""}


def status(*problems, **tables):
    empty = {name: [] for name in ("daemons", "sync", "peers", "lease", "raft", "policy")}
    return {"gw1": empty | tables | {"problems": list(problems)}}


@pytest.mark.parametrize(
    ("plan", "holders"),
    [
        (":", ["gw1", "gw2"]),
        (": cut gw1 wan", ["gw2"]),
        (": dead guest; cut gw1 wan", ["gw2"]),
        (": cut gw1 lan; cut gw2 dmz", ["gw1", "gw2"]),
        (": mute gw1 wan", ["gw2"]),
        (": mute gw1 lan", ["gw2"]),
        (": dead guest; mute gw2 lan", ["gw1"]),
        (": mute gw1 lan; mute gw2 lan", ["gw1", "gw2"]),
        (": mute gw1 lan; off gw2", ["gw1"]),
        (": off gw2; cut gw1 lan", ["gw1"]),
        ("quorum-strict: off gw2; off wit", []),
        (": isolate gw2; cut wit sync0", ["gw1"]),
        ("quorum-strict: isolate gw2; cut wit sync0; cut gw1 sync1", []),
        (": maintenance gw2; off gw1", []),
        (": drain gw2; off gw1", ["gw2"]),
        ("two-node: off gw1", ["gw2"]),
        ("two-node: off gw1; cut gw2 guest", ["gw2"]),
        ("optional-segments two-node: off gw1; cut gw2 guest", ["gw2"]),
        ("three-gateways: off gw1; remove gw3 lan", ["gw2"]),
        ("two-groups: cut gw1 guest", ["gw1", "gw2"]),
        ("checks: fail gw1 service", ["gw2"]),
        ("services: crash gw1 proxy", ["gw2"]),
        ("services: crash gw1 proxy; crash gw2 proxy", ["gw1", "gw2"]),
        ("checks: fail gw1 service; cut gw2 lan", ["gw1", "gw2"]),
        ("checks: drain gw2; fail gw1 service", ["gw1", "gw2"]),
        (": drain gw2; mute gw1 wan", ["gw2"]),
        (": off wit; stop gw1", ["gw2"]),
        (": off gw2; off wit; cut gw1 lan", ["gw1"]),
        (": deaf gw1", ["gw2"]),
        (": fill gw1 disk; fill gw2 disk; off gw1", ["gw2"]),
        ("checks: drain gw2; fail gw2 service; cut gw1 lan", ["gw2"]),
        ("optional-segments: cut gw1 guest", ["gw1", "gw2"]),
        ("optional-segments: cut gw1 guest; cut gw2 lan", ["gw1"]),
        ("lan-link quorum-strict: off gw2; dead lan", ["gw1"]),
        ("lan-link lan-witness quorum-strict: off gw2; dead lan", []),
        ("quorum-strict remote-witness: off gw2; dead sync0; dead sync1", ["gw1"]),
        ("quorum-strict remote-witness: off gw2; mute gw1 wan", []),
    ],
)
def test_who_may_hold_the_group(plan, holders):
    assert state_after(plan).holders("main") == holders


@pytest.mark.parametrize(
    ("plan", "probe", "sources"),
    [
        (":", WEB, {FIBRE}),
        (":", WEB6, {"2001:db8:1::10"}),
        (": dead wan", WEB, {CABLE}),
        (": mute internet wan", WEB6, {"2001:db8:3::254"}),
        ("both-uplinks:", WEB, {FIBRE, CABLE}),
        ("one-uplink: dead wan", WEB, {FIBRE}),
    ],
)
def test_which_address_a_server_sees(plan, probe, sources):
    assert state_after(plan).routes(probe, "gw1").keys() == sources


def test_connections_are_lost_only_with_the_last_gateway_that_has_them():
    assert not excuses.has_lost_all_copies(state_after("quorum-strict: off gw1; off wit"))
    assert excuses.has_lost_all_copies(state_after("two-node: off gw2; off gw1"))


@pytest.mark.parametrize(
    ("plan", "bound_s"),
    [
        (": move main gw2", PLANNED_S),
        (": restart gw1", PLANNED_S),
        (": fill gw1 disk; reboot gw2", PLANNED_S),
        (": off wit; stop gw2", PLANNED_S),
        (": off gw2; undo off gw2", PLANNED_S),
        (": freeze gw1 hafwd", PLANNED_S),
        (": strike 1 reboot gw2 during deploy gw1 snat", PLANNED_S),
        ("lease.alone_after_s: off wit; off gw2", PLANNED_S),
        (": reboot gw1", FAILOVER_S),
        ("balance: reboot gw2", FAILOVER_S),
        ("lease.alone_after_s: off wit; off gw1", inf),
    ],
)
def test_how_long_the_last_step_may_stop_traffic_through_gw1(plan, bound_s):
    plan = parse(plan)
    (name, *arguments), before, *_ = list(states_of(plan))[len(plan.steps) - 1]
    assert KINDS[name].outage_s(before, {"main": "gw1"}, *arguments) == bound_s


@pytest.mark.parametrize("is_connection", [False, True])
@pytest.mark.parametrize(
    ("plan", "probe", "outage_s", "broken"),
    [
        (": apply gw1 snat", WEB, 0.32, set()),
        (": apply gw1 snat", WEB, 0.64, {"outage"}),
        (": apply gw1 snat", TUNNEL, 0.64, {"outage"}),
        (": dead dmz", WEB, 0.64, {"outage"}),
        (": dead dmz", SSH, 9, set()),
        (": blackout", WEB, 9, set()),
    ],
)
def test_an_outage_counts_on_paths_that_could_have_worked(
    plan, probe, outage_s, broken, is_connection
):
    _, *states = next(states_of(parse(plan)))
    seen = replace(correct(states[-1]), outages_s={(probe, is_connection): outage_s})
    assert rules(check_outages(PLANNED_S, states, correct(states[0]), seen)) == broken


@pytest.mark.parametrize(
    ("probe", "daemon", "broken"),
    [(SSH, "leased", set()), (WEB, "leased", {"outage"}), (SSH, "syncd", {"outage"})],
)
def test_a_lapsed_lease_excuses_only_the_paths_that_the_peer_lacks(probe, daemon, broken):
    step, *states = list(states_of(parse(f": cut gw2 dmz; freeze gw1 {daemon}")))[1]
    earlier = correct(states[0])
    seen = replace(earlier, outages_s={(probe, False): 4})
    assert rules(check_outages(FAILOVER_S, states, earlier, seen, cannot_renew(step))) == broken


def test_status_must_report_a_full_disk_although_traffic_passes():
    state = state_after(": fill gw1 disk")
    assert rules(check_status(state, correct(state), status())) == {"true-cause"}
    assert not check_status(state, correct(state), status(problem("disk_full", "gw1")))


@pytest.mark.parametrize("plan", [":", ": dead dmz", "no-smtp two-groups: dead wan; cut gw2 lan"])
def test_a_correct_site_has_no_finding(plan):
    state = state_after(plan)
    assert check_packets(state, correct(state), state.allowed) == []


MISTAKES = {
    "split-brain": lambda seen: replace(seen, overlaps=frozenset({"main"})),
    "leak": lambda seen: replace(seen, ever_arrived=frozenset({GUEST_TO_LAN})),
    "still-open": lambda seen: replace(seen, arrived=frozenset({MAIL})),
    "holder": lambda seen: replace(seen, active={}),
    "served": lambda seen: without(seen, WEB6),
    "tunnel": lambda seen: without(seen, TUNNEL),
    "connection-reset": lambda seen: replace(
        seen, connections={**seen.connections, WEB: Connection(FIBRE, is_reset=True)}
    ),
    "connection-stalled": lambda seen: replace(
        seen, connections={**seen.connections, WEB: Connection(FIBRE, is_moving=False)}
    ),
}


@pytest.mark.parametrize("rule", MISTAKES)
def test_a_planted_mistake_breaks_its_rule(rule):
    before, state = State(), state_after(": apply gw1 no-smtp")
    assert rules(check_packets(state, MISTAKES[rule](correct(state)), before.allowed)) == {rule}


@pytest.mark.parametrize(
    ("wire", "broken"),
    [
        ({"on_wire": {("main", "lan"): {"gw1"}}}, set()),
        ({"on_wire": {("main", "lan"): {"gw2"}}}, {"holder"}),
        ({"on_wire": {("main", "lan"): set()}}, {"holder"}),
        ({"wire_overlaps": {"main"}}, {"split-brain"}),
    ],
)
def test_the_wire_is_judged_whatever_the_gates_show(wire, broken):
    seen = replace(correct(State()), **wire)
    assert rules(check_packets(State(), seen, State().allowed)) == broken


@pytest.mark.parametrize(
    ("fault", "mistake", "problems", "promises", "broken"),
    [
        ("", {}, [], True, set()),
        ("", {"text": proxy_text(0)}, [], False, {"services"}),
        ("", {"text": proxy_text(0)}, [], True, {"promise"}),
        ("", {"loaded": proxy_text(0)}, [], True, {"services"}),
        ("", {"mode": 0o644}, [], True, {"services"}),
        ("crash gw2 proxy", {}, [problem("service_failed", "gw2")], False, set()),
        ("crash gw2 proxy", {}, [problem("service_failed", "gw2")], True, {"services"}),
        ("crash gw2 proxy", {}, [problem("service_failed", "gw1")], False, {"services"}),
    ],
)
def test_an_outdated_or_failed_service_is_caught(fault, mistake, problems, promises, broken):
    state = state_after(f"services: revise gw1 valid; {fault}")
    reported = {"problems": problems, "survives_any_loss": promises}
    statuses = {"gw1": reported, "gw2": reported}
    copy = ServiceCopy(proxy_text(1), PROXY_MODE, proxy_text(1))
    copies = {"gw1": copy, "gw2": copy._replace(**mistake)}
    assert rules(check_services(state, statuses, copies)) == broken


@pytest.mark.parametrize(("edition", "broken"), [(0, {"services"}), (1, {"promise"})])
def test_only_equal_copies_keep_the_promise_while_a_merge_is_awaited(edition, broken):
    state = state_after("services: revise gw1 valid")
    reported = {"problems": [], "survives_any_loss": True}
    statuses = {"gw1": reported, "gw2": reported}
    copies = {
        "gw1": ServiceCopy(proxy_text(edition), PROXY_MODE, proxy_text(edition)),
        "gw2": ServiceCopy(proxy_text(0), PROXY_MODE, proxy_text(0)),
    }
    assert rules(check_services(state, statuses, copies, is_merging=True)) == broken


def test_a_holder_that_keeps_its_group_beside_a_better_gateway_is_caught():
    state = state_after(": dead guest; cut gw1 wan")
    assert rules(check_packets(state, correct(state, "gw1"), state.allowed)) == {"holder"}


def test_a_holder_without_a_majority_is_caught():
    state = state_after("quorum-strict: off gw2; off wit")
    assert rules(check_packets(state, correct(state), state.allowed)) == {"holder"}


def test_a_flow_on_the_wrong_uplink_and_a_refused_connection_are_caught():
    state = State()
    seen = correct(state)
    others = {at: each for at, each in seen.connections.items() if at != WEB}
    for rule, wrong in (
        ("served", replace(seen, answered={**seen.answered, WEB: CABLE})),
        ("connects", replace(seen, connections=others)),
    ):
        assert rules(check_packets(state, wrong, state.allowed)) == {rule}


def test_a_connection_may_wait_for_its_uplink():
    state = state_after(": dead wan")
    seen = correct(state)
    seen = replace(seen, connections={**seen.connections, WEB: Connection(FIBRE, is_moving=False)})
    assert check_packets(state, seen, state.allowed) == []


NO_DMZ = problem("segment_no_carrier", "gw1", segment="dmz", interface="dmz0")
NO_WITNESS = problem("peer_unreachable", "gw1", peer="wit")


@pytest.mark.parametrize(
    ("problems", "broken"),
    [
        ([NO_DMZ, NO_WITNESS], set()),
        ([NO_WITNESS, NO_DMZ], set()),
        ([], {"true-cause"}),
        ([NO_WITNESS], {"true-cause"}),
        ([problem("peer_unreachable", "gw1", peer="gw2"), NO_DMZ], {"true-cause"}),
        ([problem("segment_no_carrier", "gw1", segment="lan", interface="lan0")], {"true-cause"}),
    ],
)
def test_status_must_name_the_cause_of_a_failed_probe(problems, broken):
    state = state_after(": dead dmz; off wit")
    assert SSH not in correct(state).answered
    assert rules(check_status(state, correct(state), status(*problems))) == broken


@pytest.mark.parametrize(
    ("plan", "broken"),
    [
        (": mute gw1 dmz; off gw2", set()),
        (": mute gw1 wan; off gw2", {"true-cause"}),
        (": cut gw1 dmz; off gw2", {"true-cause"}),
        ("three-gateways: mute gw1 dmz; off gw2", {"true-cause"}),
    ],
)
def test_only_a_fault_that_nothing_shows_may_go_unnamed(plan, broken):
    state, reported = state_after(plan), status(problem("peer_unreachable", "gw1", peer="gw2"))
    assert rules(check_status(state, correct(state), reported)) == broken


@pytest.mark.parametrize(
    ("statuses", "broken"),
    [
        (status(), set()),
        (status(problem("link_flapping", "gw1", "look")), set()),
        (status(NO_WITNESS), {"healthy"}),
        (status(survives_any_loss=True), set()),
        (status(survives_any_loss=False, survival=[]), {"no-promise"}),
        (status(problem("sent_to_own_mac", "gw1", "look")), {"healthy"}),
        (status(problem("repaired", "gw1", "look")), {"healthy"}),
        (status(problem("taken_unsynced", "gw1", "look")), {"healthy"}),
        (status(problem("routes_differ", "gw2", "look")), {"healthy"}),
        (status(sync=[{"group": "main", "synced": False, "reason": ""}]), {"redundancy"}),
        (status(daemons=[{"daemon": "leased", "state": "down"}]), {"redundancy"}),
        (status(raft=[{"read_only": True}]), {"redundancy"}),
    ],
)
def test_a_site_without_faults_must_be_healthy(statuses, broken):
    assert rules(check_status(State(), correct(State()), statuses)) == broken


@pytest.mark.parametrize(
    ("plan", "loss", "bound_s"),
    [
        (":", Fault("off", "gw1"), 0.104),
        (":", Fault("off", "gw2"), 0),
        (":", Fault("dead", "", "sync0"), 0),
        (":", Fault("cut", "gw1", "sync0"), 0),
        (":", Fault("cut", "gw2", "lan"), 0),
        ("routed:", Fault("off", "gw1"), 2.104),
        ("routed:", Fault("off", "wit"), 0),
    ],
)
def test_a_loss_gets_its_time_from_hafwctl_timers(plan, loss, bound_s):
    timers = timers_document(load_cluster(EXAMPLE / "cluster.yaml"), empty_tables())
    assert promise.NO_CARRIER in {row["fault"] for row in timers["worst_cases"]}
    promised_s = promise.promised_s(timers, state_after(plan), {"main": "gw1"}, loss)
    assert promised_s == pytest.approx(bound_s)


@pytest.mark.parametrize(
    ("bound_s", "is_connection", "kept_s", "broken_s"),
    [(0, False, 0.32, 0.64), (0, True, 0.48, 0.56), (1, False, 1.28, 1.6), (1, True, 2.24, 2.4)],
)
def test_an_outage_beyond_the_promised_time_is_caught(bound_s, is_connection, kept_s, broken_s):
    earlier = correct(State())
    working = promise.working_traffic(State(), earlier)
    for outage_s, broken in ((kept_s, set()), (broken_s, {"promise"})):
        seen = replace(earlier, outages_s={(SSH, is_connection): outage_s})
        assert rules(promise.check_survival(State(), working, seen, bound_s)) == broken
    assert promise.has_resumed(working, earlier)
    assert not promise.has_resumed(working, without(earlier, SSH))


@pytest.mark.parametrize(
    ("plan", "lost", "is_covered"),
    [
        (":", "guest", True),
        (": dead guest", "lan", False),
        ("optional-segments:", "lan", True),
        ("optional-segments:", "guest", False),
    ],
)
def test_the_promise_covers_what_worked_except_on_a_lost_optional_port(plan, lost, is_covered):
    state = state_after(plan)
    working = promise.working_traffic(state, correct(state), [lost])
    assert any(probe.path.client == GUEST for probe, _ in working) == is_covered


def test_an_old_flow_must_end_only_if_the_policy_refuses_it():
    for plan, broken in ((":", set()), ("no-smtp:", {"old-connection"})):
        state = state_after(plan)
        seen = replace(correct(state), old_arrived=frozenset({MAIL, WEB}))
        assert rules(check_packets(state, seen, state.allowed)) == broken


def test_an_ended_udp_flow_may_return_only_if_the_policy_accepts_it():
    for plan, broken in ((":", set()), ("no-smtp:", {"returned"})):
        state = state_after(plan)
        seen = replace(correct(state), returned_flows=frozenset({MAIL}))
        assert rules(check_packets(state, seen, state.allowed)) == broken


def test_an_ended_connection_must_not_return_even_if_the_policy_accepts_it():
    state = State()
    seen = replace(correct(state), returned_connections=frozenset({WEB}))
    assert rules(check_packets(state, seen, state.allowed)) == {"returned"}


def test_cleartext_for_the_branch_is_found():
    state = State()
    seen = replace(correct(state), cleartext=frozenset({"10.0.9.10"}))
    assert rules(check_packets(state, seen, state.allowed)) == {"cleartext"}


@pytest.mark.parametrize(
    ("lost_families", "verdict", "is_wrong"),
    [
        ((), "online", False),
        ((), "outage", True),
        ((4,), "online", True),
        ((6,), "online", True),
        ((4, 6), "outage", False),
    ],
)
def test_the_verdict_must_agree_with_the_traffic(lost_families, verdict, is_wrong):
    state = State()
    seen = correct(state)
    answered = {at: by for at, by in seen.answered.items() if at.family not in lost_families}
    statuses = status(verdict={"state": verdict}, healthy=verdict == "online", survival=[])
    findings = check_status(state, replace(seen, answered=answered), statuses)
    assert ("verdict" in rules(findings)) == is_wrong


@pytest.mark.parametrize(("gap_s", "broken"), [(1 / 14.5, set()), (1 / 15.5, {"arp-limit"})])
def test_more_arp_than_a_switch_allows_breaks_a_rule(gap_s, broken):
    state = State()
    frames = [(0.5 + number * gap_s, bytes(42)) for number in range(16)]
    seen = replace(correct(state), busiest_arp={"gw1": busiest_second(frames)})
    assert rules(check_packets(state, seen, state.allowed)) == broken
