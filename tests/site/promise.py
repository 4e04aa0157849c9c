"""What a site must do once `status` or a drain has said that it would survive a loss. Pure.

The product makes the prediction here, and the model only says which traffic has worked before.

The steps `lose` and `retire` first give `status` up to 20 s to notice the site's faults. All
traffic that worked before must then continue: after `lose` within the time that `hafwctl timers`
gives for that loss, and after `retire` at once. The test adds only its own resolution, which is
one probe or TCP's wait before it retransmits, and the time of a routed site's routers. WireGuard's
new handshake and the traffic of a dead port on an optional segment are exempt.
"""

from tests.site import excuses
from tests.site.checker import Finding
from tests.site.outages import PLANNED_S, dial_s, routers_s

POWER_CUT = "power cut or freeze of the ACTIVE node"
NO_CARRIER = "a segment of the ACTIVE node loses its carrier"
OTHER_NODE = "a BACKUP or the witness lost"
ONE_PATH = "one of several links, or a segment's heartbeats, cut"
"""These four name rows of `hafwctl timers`."""
ROUND_S = 0.32
"""The interval of the probes."""
RETRANSMISSION_S_MAX = 1.0


def promised_s(timers, state, active, loss):
    """Return the outage that `hafwctl timers --json` gives for a loss; None if it has no end."""
    is_active = loss.node in active.values()
    if loss.kind == "off":
        names = [OTHER_NODE, POWER_CUT] if is_active else [OTHER_NODE]
    elif loss.network in state.segments:
        names = [OTHER_NODE, NO_CARRIER] if is_active else [OTHER_NODE]
    else:
        names = [ONE_PATH]
    worst_ms = {row["fault"]: row["worst_ms"] for row in timers["worst_cases"]}
    times_ms = [worst_ms[name] for name in names]
    if None in times_ms:
        return None
    is_rerouted = loss.node in state.gateways and loss.network not in state.links
    return max(times_ms) / 1000 + (routers_s(state) if is_rerouted else 0)


def working_traffic(state, seen, broken=()):
    """Return the traffic that must continue, as keys of `Seen.outages_s`.

    `broken` are the segments on which the holder may be left without a working port.
    """
    routes = {}
    for probe in seen.answered:
        holder = seen.active.get(state.group_of(probe))
        routes[probe, False] = set.union(*state.routes(probe, holder).values())
    for probe, connection in seen.connections.items():
        routes[probe, True] = state.route_of_connection(probe, connection.source)
    working = set()
    for (probe, is_connection), route in routes.items():
        group = state.group_of(probe)
        if any(excuses.is_optional(state, group, name) for name in route.intersection(broken)):
            continue
        if group in seen.active and state.serves(seen.active[group], route):
            working.add((probe, is_connection))
    return working


def check_survival(state, working, seen, timers_s):
    """Return a finding for each part of the traffic that has stopped for longer than promised."""
    found = []
    for probe, is_connection in _due(working, seen):
        outage_s = seen.outages_s.get((probe, is_connection), 0)
        connection = seen.connections.get(probe) if is_connection else None
        bound_s = timers_s + dial_s(state, probe, connection, seen)
        if outage_s > bound_s + _resolution_s(bound_s, is_connection):
            what = "its connection" if is_connection else "new flows"
            text = f"{probe} stopped {what} for {outage_s:.2f} s, but {bound_s:.2f} s was promised"
            found.append(Finding("promise", text))
    return sorted(found)


def has_resumed(working, seen):
    """Return True if all traffic that has worked before works now."""
    passing = {(probe, False) for probe in seen.answered}
    passing |= {(probe, True) for probe, stream in seen.connections.items() if stream.is_moving}
    return _due(working, seen) <= passing


def _due(working, seen):
    if "main" not in seen.interrupted:
        return working
    return {key for key in working if not excuses.needs_a_new_session(key[0])}


def _resolution_s(outage_s, is_connection):
    """Return by how much the hosts may overstate an outage. TCP backs off up to a limit."""
    if not is_connection:
        return ROUND_S
    return min(outage_s + PLANNED_S, RETRANSMISSION_S_MAX + ROUND_S)
