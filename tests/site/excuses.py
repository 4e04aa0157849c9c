"""The only cases in which the site test accepts that a working gateway does not forward. Pure.

Each docstring says why no product could do better. That the manual describes an outage is no
reason to add it here.
"""

from tests.site.paths import LINE, UPLINK, UPLINKS


def looks_like_a_partition(state, holder):
    """A gateway that suddenly hears nobody cannot know whether a peer forwards.

    Unless it was given the vote beforehand, it needs the command `node run-alone`.
    """
    has_pledge = "lease.alone_after_s" in state.features and holder == state.last_gateway
    return bool(state.last_gateway) and not has_pledge


def has_no_third_vote(state):
    """Two nodes that survive each other's death must both forward when they are separated."""
    return "two-node" in state.features


def may_forward_on_both_sides(state, story):
    """A gateway that replaces a silent holder cannot stop that holder in a separate network.

    The operator has accepted this, with `node run-alone` or in cluster.yaml.
    """
    return state.decides_by_itself or story.replaces_the_holder


def unaware_of_healing_s(state):
    """A holder in a separate network forwards by its own policy until it hears the other holder.

    One heartbeat may just have been missed, and a peer that has rebooted must prove its session.
    """
    return 3 * state.heartbeat_ms / 1000


def may_miss_its_peer(state, gateway, group):
    """Without a third vote, a gateway's own pulled cables could be hiding a peer that forwards."""
    segments = state.groups[group]["vips"].keys()
    required = segments - state.groups[group].get("optional_segments", ())
    live = {segment for segment in segments if state.has_carrier(gateway, segment)}
    if not has_no_third_vote(state) or state.present != [gateway] or required <= live:
        return False
    if live and not live & state.silent_segments:
        return False
    audible = required - state.silent_segments
    return len(audible & live) <= len(audible - live)


def is_forbidden_to_forward(state, gateway):
    """The operator has ruled the gateway out, by maintenance or by requiring a strict majority."""
    is_strict = "quorum-strict" in state.features
    return state.has("maintenance", gateway) or (is_strict and not state.has_majority(gateway))


def has_no_evidence(state, gateway, group, segment):
    """A dead port with a carrier looks like an idle one, unless a check or a self-test asks."""
    return segment not in state.known_dead(gateway, group) | state.exposed_ports(gateway, group)


def is_optional(state, group, segment):
    """The operator has ruled that the segment's faults do not decide where the group runs."""
    return segment in state.groups[group].get("optional_segments", ())


def has_no_way_back(state, probe):
    """The operator routes all replies to the first provider, which drops foreign sources."""
    return "one-uplink" in state.features and probe.path.target.network == UPLINKS[1]


def has_lost_all_copies(state):
    """Connections are kept in memory, and end when no gateway that knows them is left."""
    return not state.present_gateways


def has_lost_its_address(state, connection):
    """A connection cannot outlive an address that the provider has taken away."""
    addresses = connection.client, connection.source, connection.target
    return "provider" in state.features and any(map(state.has_lost, addresses))


def is_refused(step):
    """A customer must stop using an address that the provider refuses (RFC 2131, section 3.2)."""
    return step[:2] == ("trouble", "refuses")


def waits_for_a_lease(before, after, probe):
    """A provider withdraws an address or a prefix before it grants the next one.

    Meanwhile, the flows that need one cannot use the line. The tunnel needs the address.
    """
    path = probe.path
    if before.lease.address != after.lease.address:
        if after.has_pppoe:  # The new address comes with the dial, but the branch must learn it.
            return needs_a_new_session(probe)
        uses_line = {path.client.segment, path.target.segment} & {UPLINK, LINE.segment}
        return needs_a_new_session(probe) or (probe.family == 4 and bool(uses_line))
    ends = [before.lease.address_of(end, probe.family) for end in (path.client, path.target)]
    return probe.family == 6 and any(map(after.has_lost, ends))


def has_to_learn_the_prefix(states):
    """A source is known to be forged only once a gateway has learnt that the prefix is its own."""
    is_new = states[0].lease.prefix != states[-1].lease.prefix
    return is_new or any(map(has_lost_all_copies, states))


def needs_a_dial(state, probe, connection):
    """A PPPoE session is in the memory of one pppd, so the line waits for the next one's dial.

    `connection` is None for the probe's new flows.
    """
    if not state.has_pppoe:
        return False
    if connection:
        return LINE.segment in state.route_of_connection(probe, connection.source)
    return any(LINE.segment in route for route in state.routes(probe, "").values())


def cannot_dial(step):
    """Return the node whose hafwd the step stops during a move, or None.

    The move cannot know of that fault, and only hafwd can dial and install the session's routes.
    """
    if step[0] == "strike" and step[4:7] == ("hafwd", "during", "move"):
        return step[3]
    return None


def may_be_flooded(state, changed_ports, holders):
    """A switch forgets the MACs of a port that goes down, and floods the frames for them.

    The peer cannot know that at once, and a BACKUP must go on probing a holder to test the ports.
    `changed_ports` and `holders` are the nodes whose port has changed, and that have held the
    group, during the step.
    """
    has_changed = not changed_ports.isdisjoint(state.gateways)
    return has_changed or not all(state.passes(holder, LINE.segment) for holder in holders)


def has_no_room(step, active):
    """A full connection table could admit a new flow only by ending an established one."""
    return step[0] == "crowd" and step[1] in active.values()


def cannot_renew(step):
    """Return the node whose hafw-leased the step stops, or None.

    Its peer cannot tell this from a power cut and takes over, so the node must not forward.
    Meanwhile, only the paths that the peer has can work.
    """
    if step[0] == "pause":
        return step[1]
    fault = step[2:5] if step[0] == "strike" else step
    return fault[1] if fault[0] in ("kill", "freeze") and fault[2] == "leased" else None


def needs_a_new_session(probe):
    """WireGuard never reveals its session keys, so another gateway has to shake hands again."""
    return "branch" in (probe.path.client.host, probe.path.server.host)


def judges_only_new_flows(feature):
    """A classifier and an inspection engine decide by packets that an old flow has long sent."""
    return feature.name in ("classifier", "inspect")
