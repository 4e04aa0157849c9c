"""Trace a packet through a copy of a gateway, and describe the result. Shell."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

from hafw.base import flow
from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.base.flow import FlowEntry, FlowKey, Tuple, inverse
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.config.transit import transit_owner
from hafw.features.operations import fast_path
from hafw.features.operations.flow_query import FlowRow, flow_row
from hafw.features.operations.gateways import GatewayTables
from hafw.features.operations.hosts import ask_hosts, known_neighbours
from hafw.features.operations.steering import why_steered
from hafw.features.operations.trace_task import parse_packet as parse_packet
from hafw.kernel.clock import system_ms
from hafw.kernel.neighbours.hosts import Neighbours
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.messages import set_contains
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE
from hafw.kernel.nft.tables import open_query_socket
from hafw.policy.compiler.declared_block_list import DECLARED_BLOCKED
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import POLICY_TABLE, TABLES
from hafw.policy.loader.client import read_ruleset
from hafw.policy.reader import load_policy
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.hours import parse_time_of_week, times_text
from hafw.policy.schema.model import Policy
from hafw.policy.schema.places import bare_segments
from hafw.policy.sets.line_addresses import LineAddresses
from hafw.policy.sets.line_sets import saved_lines
from hafw.policy.testing.network import described_sandbox, gateway_at, route_remote_addresses
from hafw.policy.timetable import DAY_S, includes, time_of_week, time_text
from hafw.policy.trace.follow import PacketTrace, trace_packet
from hafw.policy.trace.packets import build
from hafw.policy.trace.reach import looked_up_addresses, names_macs
from hafw.policy.trace.sandbox import (
    FENCE_DEVICE,
    SELF,
    SOME_MAC,
    Sandbox,
    gateway_sandbox,
    live_elements,
    named_macs,
)
from hafw.runtime.clients.namespace import node_namespace


def trace_flow(
    cluster: GatewayTables,
    packet: Tuple,
    *,
    way: str | None = None,
    group: str | None = None,
    file: Path | None = None,
    mac: bytes | None = None,
    at: str | None = None,
    **header: Any,
) -> FlowRow:
    """Return the document of `hafwctl trace --json` for a flow's first packet. Raises HafwError.

    `way` is the segment or device on which the packet arrives, and `file` a policy to use instead
    of the one in force. `mac` replaces the sender's real MAC, and `at` the present time. `header`
    goes to `hafw.policy.trace.packets.build`.
    """
    cluster.group_index(group)
    packet, notes = _with_vip(cluster.config, packet)
    data = build(packet, **header)
    steered = _steered_group(cluster, packet, way, group)
    node = _tracing_node(cluster, steered or group)
    lines = saved_lines(NodePaths(cluster.local[0]))
    if way != SELF and not gateway_at(cluster.config, packet.src, lines):
        node = _session_holder(cluster, steered or group) or node
    node = _transit_sender(cluster, packet, way) or node
    direct = _direct_receiver(cluster, packet, way, lines)
    if direct and (direct in cluster.local or direct in cluster.reached):
        node = direct
    local_node = node if node in cluster.local else cluster.local[0]
    policy = file or loaded_policy(NodePaths(local_node))
    loaded = load_policy(policy)
    time = _traced_time(loaded, at)
    with node_namespace(local_node, NodePaths(local_node)):
        lists = live_elements(lambda: looked_up_addresses(loaded, [packet]))
        compares_macs = bool(named_macs()) or names_macs(loaded)
    neighbours = Neighbours()
    if compares_macs:
        neighbours.add(cluster.table(node).network())
        ask_hosts(cluster, neighbours, [packet.src, packet.dst])

    def trace_on(gateway: str) -> tuple[Sandbox, str, PacketTrace]:
        """Return a gateway's closed sandbox, the incoming device and the packet's way there."""
        with gateway_sandbox(cluster.config, gateway, cluster.table(gateway).network()) as copy:
            device = _ingress_device(copy, packet, way, group)
            copy.neighbours |= neighbours.macs
            sender = mac or copy.mac_of(packet.src)
            journey = trace_packet(copy, policy, lists, device, data, sender or SOME_MAC, time)
            journey.mac = sender if compares_macs and device != SELF else None
            return copy, device, journey

    sandbox, device, journey = trace_on(node)
    # A packet for a gateway, also after NAT, may reach it only through the ACTIVE one.
    if gateway_at(cluster.config, journey.left.dst, lines) and not direct:
        holder = _holder_behind(cluster, sandbox, device)
        if holder and holder != node:
            node = holder
            local_node = node if node in cluster.local else local_node
            sandbox, device, journey = trace_on(node)
    with node_namespace(local_node, NodePaths(local_node)):
        notes += _caveats(cluster, node, packet, steered)
    if compares_macs and device != SELF and not journey.mac:
        notes.append(
            f"the MAC of {ip_address(packet.src)} is not known, so this assumes a host whose MAC "
            "no rule or list names: give its MAC with --mac"
        )
    receiver = gateway_at(cluster.config, journey.left.dst, lines)
    if receiver and journey.verdict == "forwarded":
        peer, segment = receiver
        view = GatewayView(loaded, cluster.config, peer)
        with described_sandbox(view, sandbox.devices.keys() - {FENCE_DEVICE}, lines) as copy:
            route_remote_addresses(view, segment)
            onward: dict[str, Any] = header | {"ttl": journey.ttl}
            data = build(journey.left, **onward)
            arrival = trace_packet(copy, policy, lists, view.device(segment), data, SOME_MAC, time)
        if arrival.passes or arrival.verdict == "taken":
            notes.append(f"on {peer} it is {arrival.verdict}: {arrival.why}")
        else:
            journey.verdict = arrival.verdict
            journey.why = f"on {peer}, to which {node} forwards it: {arrival.why}"
            journey.steps += arrival.steps
    with node_namespace(local_node, NodePaths(local_node)):
        replies_blocked = journey.verdict in ("forwarded", "sent") and _is_blocked(
            journey.left.dst, neighbours.macs.get(journey.left.dst)
        )
    if replies_blocked:
        notes.append("the destination is in the list `blocked`, so its replies are dropped")
    ports = cluster.config.nodes[node].segments
    segments = [name for name, port in ports.items() if port.device == way]
    if segments and way not in ports and not journey.passes:
        notes.append(
            f"{way} stands for frames to the gateway's own MAC. For what hosts send to their "
            f"router, name the segment: {' or '.join(segments)}"
        )
    notes += _hour_notes(loaded, journey, time)
    if sandbox.left_out:
        notes.append(f"{sandbox.left_out} addresses, routes or routing rules could not be copied")
    row = _row(cluster, node, packet, device, journey, candidate=file) | {
        "replies_blocked": replies_blocked,
        "notes": notes,
    }
    if loaded.timed_rules:
        row["time"] = f"{time_text(time)} {loaded.time_zone}"
    if steered and (why := why_steered(cluster.config, steered, packet)):
        row["steered"] = why
    return row


def _traced_time(policy: Policy, typed: str | None) -> int:
    """Return the time of the week that is typed, or else the present one. Raises RefusedError."""
    now = time_of_week(
        ZoneInfo(policy.time_zone) if policy.time_zone else UTC, system_ms() // 1000
    )
    try:
        return now if typed is None else parse_time_of_week(typed, today=now // DAY_S)
    except ValueError as error:
        raise RefusedError(f"--at: {error}") from None


def _hour_notes(policy: Policy, journey: PacketTrace, time: int) -> list[str]:
    """Return a note for each rule that a packet has met outside of the rule's hours."""
    met = {step.place.key for step in journey.steps}
    return [
        f"rules.{number} is skipped, because it applies only {times_text(rule.times)}"
        for number, rule in enabled(policy.rules)
        if f"rules.{number}" in met and not includes(rule.times, time)
    ]


def _with_vip(config: ClusterConfig, packet: Tuple) -> tuple[Tuple, list[str]]:
    """Replace a destination that stands for a VIP, as a gateway does, and return a note on it."""
    ports = (port for node in config.nodes.values() for port in node.segments.values())
    for entry in (entry for port in ports for entry in port.stands_for):
        if entry.address.packed == packet.dst:
            replaced = Tuple(
                packet.family,
                packet.proto,
                packet.src,
                entry.vip.packed,
                packet.sport,
                packet.dport,
            )
            return replaced, [f"{entry.address} stands for {entry.vip}"]
    return packet, []


def _steered_group(
    cluster: GatewayTables, packet: Tuple, way: str | None, named: str | None
) -> str | None:
    """Return the group of a packet that arrives on a routed segment, or None for other packets.

    Raises RefusedError if the options name a segment or group that the addresses rule out.
    """
    config = cluster.config
    node = _tracing_node(cluster, named)
    if not config.routed.segments:
        return None
    with gateway_sandbox(config, node, cluster.table(node).network()) as sandbox:
        segment = sandbox.routed_segment(
            sandbox.carrier(_ingress_device(sandbox, packet, way, None)), packet
        )
        if segment is None:
            return None
        group = sandbox.steered_group(segment, packet)
    if way in config.routed.segments and way != segment:
        raise RefusedError(f"{way} shares its interface, where this source belongs to {segment}")
    if named not in (None, group):
        chosen = f"group {group}" if group else "no group"
        raise RefusedError(
            f"{segment} is routed, and these addresses choose {chosen}: omit --group"
        )
    return group


def _tracing_node(cluster: GatewayTables, group: str | None) -> str:
    """Return the gateway to copy: a candidate of the group, if possible a local and ACTIVE one."""
    if group is None:
        return cluster.local[0]
    order = cluster.config.groups[group].order
    holder = cluster.holders.get(group, "")
    nodes = [name for name in cluster.local if name in order]
    if not (nodes := nodes or [name for name in order if name in cluster.reached]):
        raise StateError(f"no gateway of group {group} is reachable: ask on {' or '.join(order)}")
    return holder if holder in nodes else nodes[0]


def _session_holder(cluster: GatewayTables, group: str | None) -> str | None:
    """Return the reachable gateway with a PPPoE session, whose routes a BACKUP lacks."""
    config = cluster.config
    for name, provider in config.providers.items():
        its_group = config.provider_group(name)
        holder = cluster.holders.get(its_group)
        if provider.pppoe and group in (None, its_group) and holder in cluster.reached:
            return holder
    return None


def _transit_sender(cluster: GatewayTables, packet: Tuple, way: str | None) -> str | None:
    """Return the gateway that sends from a transit address, because its own rules decide."""
    sender = transit_owner(cluster.config, packet.src) if way in (None, SELF) else None
    if sender and sender not in cluster.local and sender not in cluster.reached:
        raise StateError(f"this source belongs to {sender}, which is not reachable: ask there")
    return sender


def _direct_receiver(
    cluster: GatewayTables, packet: Tuple, way: str | None, lines: LineAddresses
) -> str | None:
    """Return the gateway whose address a host on that address's own segment sends to, if any."""
    receiver = gateway_at(cluster.config, packet.dst, lines)
    if receiver is None or gateway_at(cluster.config, packet.src, lines):
        return None
    gateway, segment = receiver
    addresses = cluster.config.nodes[gateway].segments[segment].addresses
    networks = [address.network for address in addresses]
    if ip_address(packet.dst) in lines.gateways(cluster.config):
        networks = [lines.networks[segment]]
    is_neighbour = any(ip_address(packet.src) in network for network in networks)
    return gateway if is_neighbour and way in (None, segment) else None


def _holder_behind(cluster: GatewayTables, sandbox: Sandbox, device: str) -> str | None:
    """Return the reachable ACTIVE gateway of the group that a device belongs to, if any."""
    node = sandbox.node
    groups = [interface.group for name, interface in sandbox.virtual.items() if name == device]
    entries = cluster.config.devices.values()
    declared = [entry for entry in entries if name_matches(entry.on(node), device)]
    groups += [entry.group for entry in declared if entry.group]
    holder = cluster.holders.get(groups[0]) if groups else None
    return holder if holder in cluster.reached else None


def loaded_policy(paths: NodePaths) -> Path:
    """Return the path of the policy that is loaded on a node. Raises StateError if none is."""
    if (ruleset := read_ruleset(paths)) is None:
        raise StateError(f"{paths.node} has no policy in force: name a file with --policy")
    return paths.loaded_pack if paths.loaded_pack.exists() else Path(ruleset.file)


def _is_blocked(address: bytes, mac: bytes | None) -> bool:
    """Return True if the gateway drops all packets from an address or its MAC. Raises
    KernelError.
    """
    keys = {"4" if len(address) == 4 else "6": address} | ({"mac": mac} if mac else {})
    with open_query_socket() as sock:
        for suffix, key in keys.items():
            if set_contains(sock, POLICY_TABLE, DECLARED_BLOCKED + suffix, key):
                return True
            sets = (f"blocked{suffix}", f"live_blocked{suffix}")
            table = POLICY_TABLE if key is mac else "hafw_state"
            if any(set_contains(sock, table, name, key) for name in sets):
                return True
    return False


def with_address_of(cluster: GatewayTables, packet: Tuple, mac: bytes) -> Tuple:
    """Return a packet with a known address of a MAC as its source. Raises RefusedError."""
    for address in known_neighbours(cluster).addresses_of(mac):
        if len(address) == len(packet.dst) and not ip_address(address).is_link_local:
            return Tuple(
                packet.family, packet.proto, address, packet.dst, packet.sport, packet.dport
            )
    raise RefusedError(
        f"no gateway knows an IPv{ip_address(packet.dst).version} address of {mac.hex(':')}: name "
        f"an address of its segment as the source, and add --mac {mac.hex(':')}"
    )


def _caveats(cluster: GatewayTables, node: str, packet: Tuple, steered: str | None) -> list[str]:
    """Return notes on why a real packet might be treated differently from the traced one."""
    notes = []
    holders = {holder for group, holder in cluster.holders.items() if steered in (None, group)}
    if others := sorted(holders - {node}):
        notes.append(f"as if {node} were ACTIVE, without routes that only {others[0]} has")
    with suppress(KernelError):  # The tuple of an ICMP error cannot be looked up.
        if cluster.table(node).get([FlowKey(0, packet)]):
            notes.append("such a flow exists, and keeps its original verdict: see hafwctl explain")
    chains = foreign_base_chains((*TABLES, ANCHOR_TABLE)) if node in cluster.local else []
    if tables := sorted({f"{c.family} {c.table}" for c in chains if c.drops}):
        notes.append(f"tables that are not the policy's may drop it too: {first_few(tables)}")
    return notes


def _ingress_device(sandbox: Sandbox, packet: Tuple, name: str | None, group: str | None) -> str:
    """Return the device on which the traced packet arrives: by `name`, or by its source's
    route.
    """
    config = sandbox.cluster
    segments = sandbox.cluster.nodes[sandbox.node].segments
    known = ", ".join([*segments, *config.devices])
    if name is None:
        if ways := sandbox.ways_in(packet, group):
            return ways[0]
        raise RefusedError(
            f"{sandbox.node} has no route to the source: add --in with one of {known}"
        )
    name = bare_segments(config).get(name, name)
    if name in segments and segments[name].device in sandbox.devices:
        return sandbox.ways_on(segments[name].device, packet, group)[0]
    if name in config.devices:
        names = config.devices[name].on(sandbox.node)
        candidates = [sandbox.route_to(packet.src), *sandbox.devices]
        name = next(
            (d for d in candidates if d and name_matches(names, d)), names.replace("*", "0")
        )
        if name not in sandbox.devices:
            sandbox.add_device(name)
    if name in (SELF, "lo"):
        return SELF
    if name not in sandbox.devices:
        raise RefusedError(f"{sandbox.node} has no segment or device {name}; there are {known}")
    return name


def _row(
    cluster: GatewayTables,
    node: str,
    packet: Tuple,
    way: str,
    journey: PacketTrace,
    *,
    candidate: Path | None,
) -> FlowRow:
    """Build the JSON result of a trace: verdict, devices, NAT, owner and steps."""
    entry = journey.entry if journey.passes else None
    row = flow_row(None, node, FlowEntry(FlowKey(0, packet), inverse(journey.left), 0))
    local_node = node if node in cluster.local else cluster.local[0]
    del row["state"], row["zone"]
    steps = [
        {"table": step.table, "chain": step.chain, "verdict": step.verdict, **step.place._asdict()}
        for step in journey.steps
    ]
    return {
        "verdict": journey.verdict,
        "why": journey.why,
        "node": node,
        "in": way,
        "mac": journey.mac and journey.mac.hex(":"),
        "out": journey.way_out,
        **row,
        **_ownership(cluster, node, entry),
        "mark": entry and journey.mark,
        "helper": entry and entry.helper,
        "fast_path": fast_path.predict(cluster.config, local_node, entry, candidate),
        "steps": steps,
    }


def _ownership(cluster: GatewayTables, node: str, entry: FlowEntry | None) -> FlowRow:
    """Derive a traced flow's group, owner, sync mode and hand-off from its ct mark."""
    mark = entry.mark if entry else 0
    at_once = cluster.groups.get(flow.mark_group(mark))
    group = at_once or cluster.groups.get(mark >> flow.CHOSEN_SHIFT)
    handoff = None
    if group is not None and (config := cluster.config.groups[group]).is_balanced:
        hint = flow.mark_hint(mark) if at_once else flow.HINT_NONE
        if pinned := flow.hinted_owner(hint):
            handoff = f"to {cluster.config.node_name(pinned)} at once"
        elif hint not in (flow.HINT_DIRECTOR, *flow.INSPECT_HINTS):
            handoff = (
                f"by weight after {flow.hinted_packets(hint, config.handoff_packets)} packets"
            )
    return {
        "group": group,
        "owner": entry and cluster.holders.get(group or "", node),
        "sync": entry and ("always" if at_once else "delayed" if group else "never"),
        "handoff": handoff,
        "inspected": flow.is_inspected(mark),
    }
