"""Test the site test's model of a provider, and that its checker catches planted mistakes."""

from dataclasses import replace

import pytest

from tests.site import excuses
from tests.site.checker import Connection, check_packets, check_status
from tests.site.features import LINE_MAC, LINE_NAME
from tests.site.outages import DIAGNOSIS_S, PLANNED_S, check_outages
from tests.site.paths import (
    BY_SUFFIX,
    DELEGATED,
    LEASES,
    PREFIX_ALLOWED,
    Probe,
    delegated_host,
    port_forward,
)
from tests.site.plan import parse
from tests.unit.site.test_checker import (
    CABLE,
    SSH,
    WEB,
    WEB6,
    correct,
    problem,
    rules,
    state_after,
    status,
    without,
)

SITE = "provider provider-dhcp provider-prefix"
OLD, NEW = LEASES
DELEGATED_WEB = Probe(PREFIX_ALLOWED[0], 6)
FORWARD = Probe(port_forward("wan", stream=True), 4)


def correct_line(state):
    """Return what a faultless product shows at a site with a provider."""
    preferred = {at: {state.lease.address_of(delegated_host(at), 6)} for at in DELEGATED}
    seen = correct(state)
    connections = {
        probe: connection._replace(target=state.lease.address_of(probe.path.target, probe.family))
        for probe, connection in seen.connections.items()
    }
    return replace(seen, connections=connections, preferred=preferred, line_macs={LINE_MAC})


def broken(state, seen):
    return rules(check_packets(state, seen, state.allowed))


@pytest.mark.parametrize(
    "plan",
    [
        "provider:",
        "provider provider-prefix: renumber prefix",
        f"{SITE}: renumber address; halt internet dhcp",
        f"{SITE}: expire internet wan",
    ],
)
def test_a_correct_site_breaks_no_rule(plan):
    state = state_after(plan)
    assert broken(state, correct_line(state)) == set()


def test_a_second_mac_is_caught():
    state = state_after("provider:")
    seen = replace(correct_line(state), line_macs={LINE_MAC, "02:68:61:66:00:08"})
    assert broken(state, seen) == {"one-mac"}


def test_ipv6_takes_the_second_uplink_if_the_line_has_none():
    state = state_after("provider:")
    assert list(state.routes(WEB6, "gw1").values()) == [{"lan", "wan2"}]
    assert broken(state, without(correct_line(state), WEB6)) == {"served"}


@pytest.mark.parametrize(
    ("step", "probe", "connection"),
    [
        ("renumber address", WEB, Connection(OLD.address)),
        ("renumber address", FORWARD, Connection("203.0.113.10", target=OLD.address)),
        ("renumber prefix", DELEGATED_WEB, Connection(DELEGATED_WEB.path.client.address(6))),
        ("expire internet wan", WEB, Connection(OLD.address)),
    ],
)
def test_a_connection_that_outlives_its_lease_is_caught(step, probe, connection):
    state = state_after(f"{SITE}: {step}")
    seen = correct_line(state)
    seen = replace(seen, connections={**seen.connections, probe: connection})
    assert broken(state, seen) == {"lease"}


def test_only_the_line_leads_to_a_delegated_host():
    state = state_after(f"{SITE}:")
    assert list(state.routes(Probe(BY_SUFFIX, 6), "gw1").values()) == [{"lan", "wan"}]


def test_a_new_flow_from_the_old_address_is_caught():
    state = state_after(f"{SITE}: renumber address")
    seen = correct_line(state)
    assert seen.answered[WEB] == NEW.address
    assert "lease" in broken(state, replace(seen, answered={**seen.answered, WEB: OLD.address}))


@pytest.mark.parametrize("leases", [(), (OLD,), (OLD, NEW)])
def test_a_host_that_does_not_prefer_the_new_prefix_alone_is_caught(leases):
    state = state_after(f"{SITE}: renumber prefix")
    seen = correct_line(state)
    addresses = {lease.address_of(delegated_host("lan"), 6) for lease in leases}
    seen = replace(seen, preferred={**seen.preferred, "lan": addresses})
    assert broken(state, seen) == {"prefix"}


@pytest.mark.parametrize(
    ("step", "ended"),
    [
        ("renumber address", {"lan>4", "guest>4", "internet>4"}),
        ("renumber prefix", {"lan-delegated>6", "guest-delegated>6", "internet>6"}),
        ("halt internet dhcp", set()),
    ],
)
def test_only_the_connections_of_the_old_lease_may_end(step, ended):
    connections = correct_line(state_after(f"{SITE}:")).connections
    after = state_after(f"{SITE}: {step}")
    excused = [at for at in connections if excuses.has_lost_its_address(after, connections[at])]
    assert {f"{probe.path.client.network}>{probe.family}" for probe in excused} == ended
    assert not any(probe.path.target.network == "wan2" for probe in excused)
    assert not excuses.has_lost_its_address(after, Connection(CABLE))


@pytest.mark.parametrize(
    ("part", "probe", "outage_s", "expected"),
    [
        ("address", WEB, DIAGNOSIS_S, set()),
        ("address", WEB, DIAGNOSIS_S + 1, {"outage"}),
        ("address", DELEGATED_WEB, 1, {"outage"}),
        ("address", SSH, 1, {"outage"}),
        ("prefix", DELEGATED_WEB, DIAGNOSIS_S, set()),
        ("prefix", WEB6, 1, {"outage"}),
        ("prefix", WEB, 1, {"outage"}),
    ],
)
def test_a_new_lease_interrupts_only_the_flows_that_need_it(part, probe, outage_s, expected):
    before = state_after(f"{SITE}:")
    after = state_after(f"{SITE}: renumber {part}")
    seen = replace(correct_line(after), outages_s={(probe, False): outage_s})
    findings = check_outages(PLANNED_S, (before, before, after), correct_line(before), seen)
    assert rules(findings) == expected


@pytest.mark.parametrize(
    ("problems", "expected"),
    [
        ([problem("provider_silent", "gw1", provider=LINE_NAME)], set()),
        ([], {"true-cause"}),
        ([problem("segment_no_carrier", "gw1", segment="wan")], {"true-cause"}),
        ([problem("provider_refuses_login", "gw1", provider=LINE_NAME)], {"true-cause"}),
    ],
)
def test_status_must_name_the_provider_whose_lease_has_ended(problems, expected):
    state = state_after(f"{SITE}: expire internet wan")
    assert rules(check_status(state, correct_line(state), status(*problems))) == expected


@pytest.mark.parametrize(
    "text",
    [
        "provider: renumber address",
        "provider: halt internet dhcp",
        "provider provider-dhcp: renumber prefix",
        f"{SITE}: halt internet dhcp; renumber address",
        f"{SITE}: dead wan; renumber prefix",
        f"{SITE}: expire internet wan; halt internet dhcp",
        "provider routed:",
    ],
)
def test_a_plan_that_the_provider_cannot_follow_is_refused(text):
    with pytest.raises(ValueError):
        parse(text)


@pytest.mark.parametrize(
    ("steps", "changed", "holders", "is_excused"),
    [
        ("", set(), {"gw1", "gw2"}, False),
        ("", {"internet"}, {"gw1"}, False),
        ("cut gw2 wan", {"gw2"}, {"gw1"}, True),
        ("cut gw2 wan", set(), {"gw1"}, False),
        ("cut gw2 wan", set(), {"gw1", "gw2"}, True),
    ],
)
def test_flooding_is_excused_only_while_a_port_explains_it(steps, changed, holders, is_excused):
    state = state_after(f"provider: {steps}")
    assert excuses.may_be_flooded(state, changed, holders) == is_excused
