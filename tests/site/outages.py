"""How long a step may interrupt the traffic that works both before and after it. Pure.

Outages are counted in lost probes, and in the intervals in which a connection sent data and
received none. A busy machine does not extend these bounds.
"""

from math import inf

from tests.site import excuses
from tests.site.checker import Finding

PLANNED_S = 0.5
"""One lost probe, or one retransmission by TCP. A lease that runs out takes twice as long."""
FAILOVER_S = 3.0
"""Two leases, and the second that TCP may then wait before it retransmits."""
FALLBACK_S = 4.0
"""As `FAILOVER_S`, and a second in which a gateway without a majority asks its neighbours."""
DIAGNOSIS_S = 10.0
"""For a fault that only repeated probes reveal, or that costs a voter or a replica as well."""
SELF_TEST_S = 20
"""For a fault of forwarding that the self-test must find and confirm."""
DIAL_S = 1.0
"""What a new PPPoE session adds, on the paths that cross the line."""
ROUTERS_S = 2.0
LATE_ROUTERS_S = 3.0
LEASE_END_S = 1.5
"""By then, the leases from before a fault have ended."""


def loss_s(state, active, node, bound_s=FAILOVER_S):
    """Return the outage for a fault of a node. It is none if the node carries no traffic."""
    is_shared = node in state.gateways and state.features & {"balance", "ecmp", "late-routers"}
    return bound_s if node in active.values() or is_shared else PLANNED_S


def healing_s(state):
    """Return how long the holders of two separate networks may overlap once these are joined."""
    leases = 1 if excuses.has_no_third_vote(state) else 2
    return (leases * state.lease_ms + 3 * state.heartbeat_ms) / 1000


def check_outages(bound_s, states, earlier, seen, lapsed=None, late_dialler=None):
    """Return the findings about a finished step.

    `states` are those before, during and after the step, and `earlier` was seen before it.
    `lapsed` is a node that could not renew its lease during the step, and `late_dialler` one
    that could not dial.
    """
    found = []
    for (probe, is_connection), outage_s in seen.outages_s.items():
        group = states[0].group_of(probe)
        holders = earlier.active.get(group), seen.active.get(group)
        if not all(holders) or not all(_is_possible(state, probe) for state in states):
            continue
        if is_connection:
            is_served = _keeps_connection(states, probe, holders, earlier, lapsed)
        else:
            is_served = _keeps_path(states, probe, holders, lapsed)
        allowed_s = _allowed_s(bound_s, states[-1], probe, seen)
        connection = earlier.connections.get(probe) if is_connection else None
        allowed_s += dial_s(states[0], probe, connection, seen)
        is_late = late_dialler == holders[1] and excuses.needs_a_dial(states[0], probe, connection)
        if is_late or excuses.waits_for_a_lease(states[0], states[-1], probe):
            allowed_s = max(allowed_s, DIAGNOSIS_S)
        if is_served and outage_s > allowed_s:
            what = "its connection" if is_connection else "new flows"
            text = f"{probe} stopped {what} for {outage_s:.1f} s, more than {allowed_s:g} s"
            found.append(Finding("outage", text))
    return sorted(found)


def _allowed_s(bound_s, state, probe, seen):
    if excuses.needs_a_new_session(probe) and "main" in seen.interrupted:
        return inf  # The rule `tunnel` still applies.
    return bound_s + routers_s(state) if bound_s > PLANNED_S else bound_s


def dial_s(state, probe, connection, seen):
    """Return how long a connection, or for None new flows, may wait for a PPPoE session."""
    is_due = "main" in seen.interrupted or seen.is_hung_up
    return DIAL_S if is_due and excuses.needs_a_dial(state, probe, connection) else 0


def routers_s(state):
    """Return how long the site's routers may go on sending to a gateway that has failed."""
    if not state.routed_segments:
        return 0
    return ROUTERS_S + LATE_ROUTERS_S * ("late-routers" in state.features)


def _is_possible(state, probe):
    return probe in state.usable and state.holders(state.group_of(probe))


def _keeps_path(states, probe, holders, lapsed):
    """Return True if the routes of new flows work before the step and after it."""
    before, _, after = states
    routes = [*before.routes(probe, holders[0]).values()]
    routes += after.routes(probe, holders[1]).values()
    return all(_keeps_route(states, route, holders, lapsed) for route in routes)


def _keeps_connection(states, probe, holders, earlier, lapsed):
    if probe not in earlier.connections:
        return False
    route = states[0].route_of_connection(probe, earlier.connections[probe].source)
    return _keeps_route(states, route, holders, lapsed)


def _keeps_route(states, route, holders, lapsed):
    before, during, after = states
    if not (before.serves(holders[0], route) and after.serves(holders[1], route)):
        return False
    if holders[0] in during.present and holders[0] != lapsed:
        return True
    return all(during.serves(gateway, route) for gateway in during.candidates)
