"""Compare what was observed at the site with what the model promises. Pure.

These are the rules. `BOUNDS_S` says how long after a step each may be broken.

- `split-brain`: Two gateways never both answer the observer twice in a row. Two gates of a group
  are never open together; they are read every 40 ms. Only some splits are exempt.
- `leak`: Nothing arrives that the policy forbids both before and after the step.
- `cleartext`: No packet for the networks behind the tunnel reaches a provider.
- `connection-reset`: No established connection is reset, unless every gateway that had it was
  lost.
- `outage`: A path that works before and after a step is not interrupted for longer than the step
  allows (`tests.site.outages`).
- `move-budget`: No move that hafw chooses is a group's fifth in the window (`tests.site.moves`).
- `promise`: Traffic continues as `status` or a drain has promised. Nothing is promised while the
  only other gateway has an outdated service file.
- `command`: Every `hafwctl` command succeeds, but a move to a worse gateway fails, and `check`
  refuses a cluster.yaml that the policy does not fit.
- `one-mac`: All frames that a provider gets from the gateways have the same source MAC. Flooded
  copies of frames between the gateways are exempt in a step that changes a gateway's port, and
  while the holder's port is dead. A card's own MAC is never exempt.
- `arp-limit`: No gateway sends more than the 15 ARP frames in a second at which a switch disables
  a port: neither on one segment, nor on all together apart from a router's ordinary ARP with its
  hosts. Answers to the observer are exempt, and so is the release from which `upgrade` starts.
- `lease`: No flow uses an address or a prefix that has been replaced or has expired, although the
  provider would still route it.
- `prefix`: The hosts prefer their address in the present prefix, and none in an earlier one.
- `session`: With PPPoE, the holder has a session if its line works, and no other gateway has one.
- `way-out`: With PPPoE, a BACKUP reaches the Internet from the line's address and prefix, if its
  port and a link to the holder work.
- `holder`: A gateway that may forward holds the group, and no other such gateway has a proper
  subset of the holder's faults. The holder alone answers the observer.
- `still-open`: A path that the step has closed passes nothing.
- `old-connection`: A UDP flow or TCP connection that the policy's rules or lists refuse passes
  nothing, in either direction.
- `returned`: A flow that hafw has ended stays ended, although both ends go on sending. A UDP flow
  may return once the policy accepts it again, and a TCP connection never.
- `devices`: Exactly the blocked devices are offline, in both IP versions and on old flows too. The
  others are answered whenever the LAN's usual host is. A packet of a device that was blocked
  before the step, and still is, counts as a `leak`.
- `served`, `connects`: Every allowed path over the holder's working segments is answered, accepts
  connections, and has the right source address.
- `tunnel`: As `served`, for the paths through WireGuard.
- `connection-stalled`: Established connections over the holder's working segments carry data in
  both directions.
- `redundancy`: Every reachable gateway runs all daemons, votes, is synced and has the same policy.
  Votes are pledged and given back when that is due.
- `true-cause`: If an allowed path fails, the first problem in `status` is a real fault, and
  `status` names a fault on that path. A gateway reports its full disk or table.
- `verdict`: `status` is not healthy while no host reaches the Internet in some IP version, and
  reports no outage while all do. During `trouble`, the verdict is read every second: it must not
  say `online` once the hosts have been offline for 15 s, nor `outage` once they have been back
  for 5 s.
- `heals`: After `trouble`, the line carries traffic again without a command. A busy machine does
  not extend this time. The bound is 30 s.
- `line-status`: With PPPoE, `status` on the holder and on its linked peers shows the line as up
  with its address, or as down.
- `services`: Every reachable gateway has the applied file with its mode, and has loaded it.
  `status` names a failed service, and makes no promise unless two gateways have a working one.
- `healthy`: Without faults, `status` has no problem or warning, apart from warnings about the past
  such as `link_flapping`.
- `no-promise`: Without faults, `status` on every gateway says that any one loss would be survived,
  unless it still remembers the hosts of `stray`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import product
from typing import Any, NamedTuple

from hafw.status.causes import find_causes
from tests.site import excuses
from tests.site.features import BGP_SEGMENT, LINE_NAME, PROXY, PROXY_MODE, proxy_text
from tests.site.model import ALL_LINKS, DISK, ORDERS, PROVIDER
from tests.site.paths import (
    DELEGATED,
    INTERNET,
    LAN,
    LINE,
    LINKS,
    UPLINK,
    UPLINKS,
    Path,
    Place,
    Probe,
    delegated_host,
)
from tests.support import arp_meter

BOUNDS_S = {
    "split-brain": 0,
    "leak": 0,
    "cleartext": 0,
    "returned": 0,
    "connection-reset": 0,
    "outage": 0,
    "move-budget": 0,
    "one-mac": 0,
    "arp-limit": 0,
    "lease": 10,
    "prefix": 10,
    "session": 10,
    "way-out": 10,
    "line-status": 20,
    "holder": 10,
    "still-open": 10,
    "old-connection": 10,
    "devices": 10,
    "served": 10,
    "connects": 10,
    "tunnel": 25,  # A WireGuard peer replaces a lost session after 15 s, and retries after 5 s.
    "connection-stalled": 10,
    "redundancy": 20,
    "true-cause": 20,
    "verdict": 15,
    "services": 20,
    "healthy": 30,
    "promise": 0,
    "no-promise": 30,
}
"""The rules, and how long after a step each may be broken."""
_OPTIONAL = {"optional_segment_fault"}
_NO_CARRIER = {"segment_no_carrier", "interface_down", "no_bgp_neighbour"} | _OPTIONAL
_NO_HEARTBEATS = {"link_cut", "node_link_cut", "optional_link_unreachable"}
_NO_ANSWERS = {"upstream_check_fails", "self_test_segment", "self_test_port", "no_bgp_neighbour"}
_NO_FRAMES = _NO_HEARTBEATS | _NO_ANSWERS | _OPTIONAL | {"provider_port_dead"}
_NO_LINE = {"provider_silent"}
SIGNS = {
    "cut": _NO_CARRIER | _NO_HEARTBEATS,
    "dead": _NO_CARRIER | _NO_HEARTBEATS,
    "mute": _NO_FRAMES,
    "deaf": _NO_FRAMES | {"peer_unreachable"},
    "lossy": _NO_HEARTBEATS,
    "block": {"relay_link_blocked"},
    "fill": {"disk_full"},
    "remove": {"segment_no_interface", "interface_missing", "no_bgp_neighbour"} | _OPTIONAL,
    "fail": {"check_fails"},
    "off": {"peer_unreachable"},
    "isolate": {"peer_unreachable"},
    "apart": {"peer_unreachable", "vote_pledged"},
    "unheard": {"peer_unreachable"},
    "crash": {"service_failed"},
    "expire": {"provider_silent"},
}
"""The codes with which `status` names each kind of fault."""
HEADLINES = {"no_active_node", "no_majority", "cut_off"}
"""These state the outage itself, and stand above its cause."""
LINGERING = {"link_flapping", "lease_too_short"}
"""Warnings about earlier faults or about the test machine, which stay for minutes."""
STRAY_HOSTS = "sent_to_own_mac"
"""The warning that stays for minutes once the step `stray` has been repeated."""
REPAIRED_STEPS = {"flush", "remove"}
"""The steps that damage something of hafw's. Only they explain the warning `repaired`."""
FALSE_HEALTH = "says that the hosts are online, although they are not"
FALSE_OUTAGE = "reports an outage, although the hosts are online"


class Finding(NamedTuple):
    """A broken rule."""

    rule: str
    text: str


class BrokenRuleError(Exception):
    """The findings that end a run."""


class ServiceCopy(NamedTuple):
    """A service's file on one gateway, and the text that the service has loaded there."""

    text: str
    mode: int
    loaded: str


class Connection(NamedTuple):
    """An established TCP connection, and the source address that its server sees."""

    source: str
    is_moving: bool = True
    is_reset: bool = False
    target: str = ""
    """The address that the client has connected to."""
    client: str = ""
    """The client's own address."""


@dataclass(frozen=True)
class Seen:
    """What the packets and the gateways' kernels show."""

    active: Mapping[str, str]
    """The gateway whose gate is open, for each group that has one."""
    answered: Mapping[Probe, str]
    """The probes of the last round that were answered, with the source that the server saw."""
    arrived: frozenset[Probe] = frozenset()
    """The probes of the last round that reached their server."""
    connections: Mapping[Probe, Connection] = field(default_factory=dict)
    ever_arrived: frozenset[Probe] = frozenset()
    """The probes that reached their server at any time since the step began."""
    overlaps: frozenset[str] = frozenset()
    """The groups that had two open gates at once."""
    interrupted: frozenset[str] = frozenset()
    """The groups whose holder has changed or paused since the step began."""
    outages_s: Mapping[tuple[Probe, bool], float] = field(default_factory=dict)
    """The step's longest outage of each probe's new flows (False) and connection (True)."""
    on_wire: Mapping[tuple[str, str], set[str]] = field(default_factory=dict)
    """The gateways that answered ARP for a VIP in the last round, by group and segment."""
    wire_overlaps: frozenset[str] = frozenset()
    """The groups for which two gateways have answered at once."""
    line_macs: frozenset[str] = frozenset()
    """The source MACs of all frames that the provider has ever got from the gateways."""
    preferred: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The addresses that each segment's host has from advertisements, and prefers."""
    dialled: frozenset[str] = frozenset()
    """The gateways that have a PPPoE session."""
    is_hung_up: bool = False
    """True if the provider has ended a PPPoE session since the step began."""
    old_arrived: frozenset[Probe] = frozenset()
    """The probes on whose UDP flow or TCP connection from before the step data has arrived in the
    last round, in either direction."""
    returned_flows: frozenset[Probe] = frozenset()
    """The probes on whose ended UDP flow a datagram has arrived since the step began."""
    returned_connections: frozenset[Probe] = frozenset()
    """The probes on whose ended TCP connection a segment has ever arrived."""
    cleartext: frozenset[str] = frozenset()
    """The addresses behind the tunnel for which a provider has ever got a packet."""
    busiest_arp: Mapping[str, list[tuple[float, bytes]]] = field(default_factory=dict)
    """The times and the ARP frames of each gateway's busiest second so far."""
    devices_arrived: frozenset[tuple[str, int]] = frozenset()
    """The devices, each with an IP version, of which any packet has just reached the Internet."""
    devices_answered: frozenset[tuple[str, int]] = frozenset()
    """Those that got an answer on a new flow."""
    blocked_earlier: frozenset[str] = frozenset()
    """The devices that were blocked when the site last settled."""


def check_packets(state, seen, permitted):
    """Return the findings about traffic. `permitted` was allowed at some time during the step."""
    found = [Finding("split-brain", f"two gates of {group} were open") for group in seen.overlaps]
    found += _check_wire(state, seen)
    found += _check_line(state, seen)
    found += _check_session(state, seen)
    found += _check_devices(state, seen)
    found += [Finding("leak", f"{probe} passed") for probe in seen.ever_arrived - permitted]
    found += [Finding("still-open", f"{probe} passes") for probe in seen.arrived - state.allowed]
    for probe in seen.old_arrived & state.refused:
        found.append(Finding("old-connection", f"{probe} goes on, although it is refused"))
    for probe in seen.returned_flows - permitted:
        found.append(Finding("returned", f"the ended UDP flow of {probe} has returned"))
    for probe in seen.returned_connections:
        found.append(Finding("returned", f"an ended connection of {probe} has returned"))
    for address in seen.cleartext:
        found.append(Finding("cleartext", f"a packet for {address} has left by an uplink"))
    for node, frames in seen.busiest_arp.items():
        if len(frames) > arp_meter.LIMIT:
            text = f"{node} has sent {len(frames)} ARP frames in a second"
            found.append(Finding("arp-limit", f"{text}:\n{arp_meter.describe(frames)}"))
    for group in state.groups:
        holder, expected = seen.active.get(group), state.holders(group)
        if holder not in (expected or [None]):
            text = f"{holder or 'no node'} holds {group}, instead of one of {expected}"
            found.append(Finding("holder", text))
    for probe in state.usable:
        if holder := seen.active.get(state.group_of(probe)):
            found += _check_new_flows(state, seen, probe, holder)
    for probe, connection in seen.connections.items():
        holder = seen.active.get(state.group_of(probe))
        route = state.route_of_connection(probe, connection.source)
        if connection.is_reset:
            found.append(Finding("connection-reset", f"{probe} was reset"))
        elif holder and state.serves(holder, route) and not connection.is_moving:
            rule = "tunnel" if excuses.needs_a_new_session(probe) else "connection-stalled"
            found.append(Finding(rule, f"{probe} carries no data"))
    return sorted(set(found))


def _check_devices(state, seen):
    """Require that exactly the blocked devices are offline."""
    for device, family in product(state.devices if "devices" in state.features else (), (4, 6)):
        who = f"{device.name} at {Place('lan', device.number).address(family)}"
        has_way_out = Probe(Path(LAN, INTERNET, 443, stream=True), family) in seen.answered
        if device.is_blocked:
            if (device.name, family) in seen.devices_arrived:
                rule = "leak" if device.name in seen.blocked_earlier else "devices"
                yield Finding(rule, f"{who} is online, although it is blocked")
        elif (
            device.is_awake and has_way_out and (device.name, family) not in seen.devices_answered
        ):
            yield Finding("devices", f"{who} is offline, although it is not blocked")


def _check_wire(state, seen):
    for group in seen.wire_overlaps:
        yield Finding("split-brain", f"two gateways answered for a VIP of {group}")
    for (group, segment), gateways in seen.on_wire.items():
        holder = seen.active.get(group)
        expected = {holder} if holder and state.works(holder, segment) else set()
        if gateways != expected:
            text = f"{sorted(gateways)} answer for {group} on {segment}, which {holder} holds"
            yield Finding("holder", text)


def _check_line(state, seen):
    """Require that the provider sees one customer, who uses only what it has been given."""
    if "provider" not in state.features:
        return
    if len(seen.line_macs) > 1:
        yield Finding("one-mac", f"the provider has seen {', '.join(sorted(seen.line_macs))}")
    used = list(seen.answered.items())
    for probe, connection in seen.connections.items():
        if connection.is_moving:
            used += [(probe, connection.source), (probe, connection.target)]
    for probe, address in used:
        if state.has_lost(address):
            yield Finding("lease", f"{probe} still uses {address}")
    holder = seen.active.get("main")
    for segment in DELEGATED if holder and "provider-prefix" in state.features else ():
        preferred = seen.preferred.get(segment, frozenset())
        expected = {state.lease.address_of(delegated_host(segment), 6)}
        if not (preferred or state.works(holder, LINE.segment)):
            continue  # Without a way out, the prefix is deprecated.
        if state.works(holder, segment) and preferred != expected:
            yield Finding("prefix", f"the host on {segment} prefers {sorted(preferred)}")


def _check_session(state, seen):
    """Require that the holder has the PPPoE session, and that no other gateway keeps one."""
    holder = seen.active.get("main")
    expected = {holder} if holder and state.works(holder, LINE.segment) else set()
    if state.has_pppoe and seen.dialled != expected:
        yield Finding("session", f"{sorted(seen.dialled)} have a session, and {holder} is ACTIVE")


def check_ways_out(state, sources):
    """Return the findings about the BACKUPs' own flows, whose sources are by node and family."""
    return [
        Finding("way-out", f"IPv{family} of {node} arrives from {source or 'nowhere'}")
        for (node, family), source in sources.items()
        if not state.lease.covers(source)
    ]


def _check_line_status(state, seen, statuses):
    """Require that each gateway in contact with the holder shows a PPPoE line as it is."""
    holder = seen.active.get("main")
    if not (state.has_pppoe and holder in statuses):
        return
    is_up = state.works(holder, LINE.segment)
    expected = ("up", state.lease.address) if is_up else ("down", "")
    for node, status in statuses.items():
        shown = [
            (row["fields"]["state"], row["fields"].get("address", ""))
            for row in status["notes"]
            if row.get("code") == "provider_line" and row["node"] == node
        ]
        if state.linked(node, holder) and shown != [expected]:
            yield Finding("line-status", f"{node} shows the line as {shown}, not {expected}")


def _check_new_flows(state, seen, probe, holder):
    routes = state.routes(probe, holder)
    if not all(state.serves(holder, route) for route in routes.values()):
        return
    rule = "tunnel" if excuses.needs_a_new_session(probe) else "served"
    if probe not in seen.answered:
        yield Finding(rule, f"{probe} is not answered")
    elif seen.answered[probe] not in routes:
        yield Finding(rule, f"{probe} arrives from {seen.answered[probe]}")
    elif probe.path.stream and probe not in seen.connections:
        yield Finding("connects" if rule == "served" else rule, f"{probe} does not connect")


def check_status(state, seen, statuses: Mapping[str, Any]):
    """Return the findings about `hafwctl status --json` of each present gateway."""
    found = check_redundancy(state, seen, statuses)
    found += _check_line_status(state, seen, statuses)
    for node, status in statuses.items():
        wrong = wrong_verdict(state, seen, status)
        # Some faults leave evidence for a problem, but not for the hosts' loss.
        if wrong == FALSE_OUTAGE or (wrong and status["healthy"]):
            found.append(Finding("verdict", f"{node} {wrong}: {status['verdict']}"))
    if not state.failures:
        found += [
            Finding("healthy", f"{node} reports {row['code']}: {row['scope']}: {row['problem']}")
            for node, status in statuses.items()
            for row in status["problems"]
            if row["code"] not in _lingering(state)
        ]
        return found + _check_promise_is_made(state, statuses)
    for node, status in statuses.items():
        codes = {row["code"] for row in status["problems"]}
        if state.has("fill", node, DISK) and "disk_full" not in codes:
            found.append(Finding("true-cause", f"{node} does not report its full disk"))
        if _has_a_blocked_tunnel(state, node) and "relay_link_blocked" not in codes:
            found.append(Finding("true-cause", f"{node} does not report its blocked relay"))
    if statuses and (failed := state.usable - seen.answered.keys()):
        node = seen.active.get("main") or next(iter(statuses))
        found += _check_cause(state, seen, failed, node, statuses[node]["problems"])
    return found


def ways_out(state, family):
    """Return the probes with which the hosts should reach the Internet in one IP version."""
    outward = (probe for probe in state.usable if probe.path.server.segment == UPLINK)
    return {probe for probe in outward if probe.family == family}


def wrong_verdict(state, seen, status):
    """Return how the verdict of `status` contradicts the hosts' traffic, or an empty string."""
    verdict = status.get("verdict", {}).get("state")  # The last release has none.
    by_family = [ways_out(state, family) for family in (4, 6)]
    if any(probes.isdisjoint(seen.answered) for probes in by_family):
        return FALSE_HEALTH if verdict == "online" else ""
    inside = set(state.segments).difference(UPLINKS)
    if any(fault.network in inside for fault in state.failures):
        return ""  # Not every segment has a host that goes to the Internet.
    is_online = set.union(*by_family) <= seen.answered.keys()
    return FALSE_OUTAGE if is_online and verdict == "outage" else ""


def awaits_merge(statuses):
    """Return True if a revision has been overruled, and its merge has not been loaded yet."""
    for status in statuses.values():
        codes = {row["code"] for row in status["problems"]}
        if "revision_overruled" in codes and "revision_conflict" not in codes:
            return True
    return False


def check_services(state, statuses, copies, *, is_merging=False):
    """Return the findings about the service. `copies` did not change while `statuses` ran.

    While a merge is awaited, equal copies keep the promise, although their text will change.
    """
    found = []
    promisers = [node for node, status in statuses.items() if status["survives_any_loss"]]
    text = proxy_text(state.edition)
    for node, copy in copies.items():
        if copy != ServiceCopy(text, PROXY_MODE, text):
            # A gateway must catch up before it counts as ready.
            is_promised = promisers and len(state.gateways) == 2
            if is_merging and copy and all(other == copy for other in copies.values()):
                is_promised = False
            rule = "promise" if is_promised and (not copy or copy.text != text) else "services"
            found.append(Finding(rule, f"{node} has {copy}, instead of {text!r}"))
    failed = [node for node in statuses if state.has("crash", node, PROXY)]
    for node, status in statuses.items():
        named = {row["scope"] for row in status["problems"] if row["code"] == "service_failed"}
        if hidden := {other for other in failed if state.linked(node, other)} - named:
            found.append(Finding("services", f"{node} hides the failed service of {min(hidden)}"))
    if failed and promisers and len(statuses) - len(failed) < 2:
        found.append(Finding("services", f"{promisers} promise despite a failed service"))
    return found


def _probes_all_ports(state):
    """Return True if the self-test tries the BACKUP's ports. Otherwise only a switchover does.

    Without `spare_mac`, it tries only veths. Behind cards that prune, it is inconclusive.
    It never tries an optional segment (`reach_targets`).
    """
    if state.features & {"pruning-cards", "optional-segments"}:
        return False
    has_only_veths = not {"bridge", "vlan"} & set(state.features)
    return "no-self-test" not in state.features and (
        "spare-mac" in state.features or has_only_veths
    )


def _check_promise_is_made(state, statuses):
    """Require that a sound site gets the promise, so that caution cannot pass the test."""
    found = []
    has_orders = any(fault.kind in ORDERS for fault in state.faults)
    for node, status in statuses.items():
        codes = {row["code"] for row in status["problems"]}
        is_sound = not has_orders and STRAY_HOSTS not in codes
        # Before the step `upgrade`, the site runs a release without this key.
        promise = status.get("survives_any_loss", True)
        is_untested = promise is None and not _probes_all_ports(state)
        if is_sound and not (promise or is_untested):
            reasons = sorted({row["why"] for row in status["survival"] if not row["survives"]})
            found.append(Finding("no-promise", f"{node} makes no promise: {reasons}"))
    return found


def names_all_faults(state, status):
    """Return True if `status` has noticed each of the site's faults."""
    rows = [*status["problems"], *find_causes(status["problems"])]
    return all(any(_names(state, row, fault) for row in rows) for fault in state.failures)


def _has_a_blocked_tunnel(state, node):
    return any(
        state.has("block", "", link) and state.passes(node, link) and state.passes(peer, link)
        for link in LINKS
        for peer in state.present_gateways
        if peer != node
    )


def _lingering(state):
    codes = set(LINGERING)
    if state.past & REPAIRED_STEPS:
        codes.add("repaired")
    if "stray" in state.past:
        codes.add(STRAY_HOSTS)
    if any(fault.kind == "maintenance" for fault in state.faults):
        codes.add("no_successor")
    return codes


def check_redundancy(state, seen, statuses):
    """Return what keeps the present nodes from being ready for the next fault or command."""
    lacking = []
    for node, status in statuses.items():
        lacking += [
            f"{row['daemon']} on {node} is {row['state']}"
            for row in status["daemons"]
            if row["state"] != "up"
        ]
        lacking += [
            f"{node} is not synced for {row['group']}: {row['reason']}"
            for row in status["sync"]
            if row["group"] in seen.active and not row["synced"]
        ]
        lacking += [
            f"{node} has no vote from {row['peer']}"
            for row in status["peers"]
            if row["peer"] in state.present
            and state.hears(node, row["peer"])
            and not (row["alive"] and row["votes"])
        ]
        lacking += [
            f"{row['scope']} is not ready to announce: {row['problem']}"
            for row in status["problems"]
            if row.get("code") in ("no_bgp_neighbour", "routing_daemon_down")
            and row["scope"] in state.present
            and state.passes(row["scope"], BGP_SEGMENT)
        ]
        if not all(row["may_vote"] for row in status["lease"]):
            lacking.append(f"{node} does not vote")
        if not _has_settled_its_votes(state, status):
            lacking.append(f"{node} waits for a vote to be pledged or given back")
        if state.is_manageable and any(row["read_only"] for row in status["raft"]):
            lacking.append(f"{node} knows no Raft leader")
    if len({row["hash"] for status in statuses.values() for row in status["policy"]}) > 1:
        lacking.append("the gateways have different policies")
    return [Finding("redundancy", text) for text in lacking]


def _has_settled_its_votes(state, status):
    """Return True if there is a sole voter when one is due, and none when all nodes are back."""
    if not state.is_connected or len(state.nodes) != 3:
        return True
    codes = {row.get("code") for row in status["problems"]}
    if "took_over_alone" in codes:
        return False
    if state.present == state.nodes or "quorum-strict" in state.features:
        return codes.isdisjoint({"sole_voter", "runs_alone", "two_node_fallback"})
    is_due = "lease.alone_after_s" in state.features and state.candidates
    due = {"sole_voter"}
    if state.falls_back:
        # The two-node rules begin without the witness, and last until all are back.
        due = {"two_node_fallback", *due} if "wit" in state.present else {"two_node_fallback"}
    return "runs_alone" not in codes and (due & codes or not is_due)


def _check_cause(state, seen, failed, node, problems):
    """Require that the first problem is a real fault, and that each failed probe is explained."""
    roots = [
        row for row in find_causes(problems) if row["code"] not in HEADLINES | _lingering(state)
    ]
    roots.sort(key=lambda row: row["severity"] != "failure")  # Warnings are shown last.
    if not roots:
        yield Finding("true-cause", f"{min(map(str, failed))} fails, and {node} names no cause")
        return
    if not any(_names(state, roots[0], fault) for fault in state.failures):
        first = f"{roots[0]['code']}: {roots[0]['scope']}: {roots[0]['problem']}"
        yield Finding("true-cause", f"{node} first reports {first}")
    named = set()
    for fault in state.failures:
        if any(_names(state, root, fault) for root in roots):
            named.add(fault.network)
    for probe in failed:
        holder = seen.active.get(state.group_of(probe))
        if not holder:
            continue
        segments = set.union(*state.routes(probe, holder).values())
        if segments.isdisjoint(named | state.unnoticed(holder, state.group_of(probe))):
            yield Finding("true-cause", f"{probe} fails, and {node} names none of its segments")


def _names(state, problem, fault):
    """Return True if a problem has a code for this fault, and mentions its node and network."""
    words = {problem["scope"], "", PROVIDER, DISK, ALL_LINKS}
    for value in problem["fields"].values():
        words.update(value if isinstance(value, list | tuple) else [value])
    words.update([state.carriers[link] for link in state.carriers.keys() & words])
    if problem["code"] == "peer_unreachable" and "wit" in words and _cuts_witness(state, fault):
        return True  # A witness without its last link looks like a dead one.
    if (
        fault.kind in ("cut", "mute", "dead", "deaf", "lossy")
        and problem["code"] in _NO_HEARTBEATS
    ):
        words.add(fault.node)  # Missing heartbeats do not show at which end the fault is.
    signs = SIGNS[fault.kind]
    if LINE_NAME in words and "provider" in state.features:
        words.add(LINE.segment)
        if fault.network == LINE.segment:
            signs = signs | _NO_LINE
    if fault.network in state.carriers.values():
        signs = signs | _NO_HEARTBEATS
    return problem["code"] in signs and {fault.node, fault.network} <= words


def _cuts_witness(state, fault):
    """Return True if a fault is on one of the witness's paths, and a gateway has none left."""
    networks = {state.carriers.get(link, link) for link in state.links_of("wit")}
    is_linked = all(state.linked(gateway, "wit") for gateway in state.gateways)
    return fault.network in networks and not is_linked
