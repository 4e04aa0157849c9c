"""Extend a change of the list `blocked` from addresses to their hosts (ADR 0041). Shell."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from ipaddress import ip_address

from hafw.base.errors import HafwError, RefusedError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.features.operations.scope import Scope, Tell, local_gateway
from hafw.kernel.neighbours.hosts import ASKED_MAX, UNKNOWN_MAX, Neighbours
from hafw.lists.spans import (
    DELETED,
    Lists,
    Span,
    UpdateStamp,
    active_spans,
    merged,
    spans_of,
    within,
)
from hafw.policy.lint.own_networks import OwnNetwork
from hafw.policy.schema.addresses import MAC, AddressList, list_of, mac_text
from hafw.policy.schema.macs import inside_segments
from hafw.policy.sets.blocked_hosts import BLOCKED, blocked_hosts, host_list, host_lists
from hafw.policy.sets.list_names import span_texts
from hafw.runtime.clients.namespace import node_namespace
from sync.conntrack.table import LocalConntrackTable

ENTRY_ADDRESSES_MAX = 1024
"""A larger entry is about a network, not about its hosts."""


def hosts_to_block(
    scope: Scope, given: AddressList, spared: Callable[[], Sequence[OwnNetwork]] | None, warn: Tell
) -> dict[Address, int]:
    """Return the MAC of each inside host among new entries of `blocked`. Raises HafwError.

    The MACs among the entries are checked too. With `spared`, the MAC of a router or of a spared
    address is refused.
    """
    config = scope.config()
    paths = local_gateway(scope)
    neighbours = Neighbours()
    with node_namespace(paths.node, paths), closing(LocalConntrackTable()) as table:
        neighbours.add(table.network())
    addresses = list(_on_link(neighbours, given))
    if addresses:
        inside = _inside_segments(paths, config)
        addresses = [a for a in addresses if neighbours.segment_of(config, a) in inside]
    if not (addresses or given.macs):
        return {}
    kept = [own for own in (spared() if spared else ()) if own.network.num_addresses == 1]
    neighbours = _known_neighbours(scope, neighbours, warn)
    leases = _leases(config, paths.node, warn)
    named = [mac for first, last in given.macs for mac in range(first, last + 1)]
    with node_namespace(paths.node, paths):
        macs = {mac.to_bytes(6) for mac in named}
        spared_addresses = [own.network[0].packed for own in kept]
        unasked = neighbours.confirm(config, paths.node, addresses, leases, spared_addresses, macs)
    if unasked:
        warn(
            f"{first_few([str(ip_address(address)) for address in unasked])}: other addresses of "
            f"such hosts are not blocked, because one command asks only {ASKED_MAX} known hosts "
            f"or {UNKNOWN_MAX} unknown ones for their MACs. Add their MACs, or fewer at a time"
        )
    hosts = _hosts(config, neighbours, sorted(set(addresses).difference(unasked)), warn)
    for mac in (*named, *hosts.values()):
        packed = mac.to_bytes(6)
        if why := neighbours.why_node(config, packed):
            raise RefusedError(f"{mac_text(mac)} cannot be blocked: {why} (nothing was changed)")
        lost = [str(own) for own in kept if neighbours.macs.get(own.network[0].packed) == packed]
        if why := neighbours.why_router(packed):
            lost = [f"all hosts behind {mac_text(mac)}, since {why}"]
        if lost and spared:
            raise RefusedError(
                f"that would block {lost[0]}; if that is intended, add --yes (nothing was changed)"
            )
    return hosts


def _on_link(neighbours: Neighbours, given: AddressList) -> Iterator[bytes]:
    """Yield the addresses of the entries that name some hosts of a gateway's network.

    An entry that covers the whole network is about that network, not about its hosts.
    """
    for network in set().union(*neighbours.networks.values()):
        [(low, high)] = list_of([network]).of(network.version)
        for first, last in given.of(network.version):
            if (
                low <= first
                and last <= high
                and last - first < min(high - low, ENTRY_ADDRESSES_MAX)
            ):
                size = network.max_prefixlen // 8
                yield from (number.to_bytes(size) for number in range(first, last + 1))


def _inside_segments(paths: NodePaths, config: ClusterConfig) -> list[str]:
    """Return the inside segments of the policy in force. Raises HafwError."""
    from hafw.features.operations.trace import loaded_policy
    from hafw.policy.reader import load_policy

    return inside_segments(load_policy(loaded_policy(paths)), config)


def _known_neighbours(scope: Scope, local: Neighbours, warn: Tell) -> Neighbours:
    """Return what all gateways know, or else `local`."""
    from hafw.features.operations.gateways import GatewayTables
    from hafw.features.operations.hosts import known_neighbours

    neighbours = local
    try:
        with ExitStack() as resources:
            tables = GatewayTables(scope, resources.enter_context, lambda _: None)
            neighbours = known_neighbours(tables)
    except HafwError as error:  # A block must not depend on the other gateways.
        warn(f"only this gateway's neighbours are known: {error}")
    return neighbours


def _leases(config: ClusterConfig, node: str, warn: Tell) -> dict[bytes, bytes]:
    """Return the MAC of each address with a current DHCP lease, as far as that can be read."""
    from hafw.features.services.current_leases import leased_macs

    try:
        return leased_macs(config, node)
    except (HafwError, OSError) as error:
        warn(f"the DHCP leases are not known: {error}")
        return {}


def _hosts(
    config: ClusterConfig, neighbours: Neighbours, addresses: list[bytes], warn: Tell
) -> dict[Address, int]:
    """Return the MAC of each address that is one host's, and warn of the other addresses."""
    hosts = {}
    silent = []
    for packed in sorted(addresses):
        address = ip_address(packed)
        if (mac := neighbours.macs.get(packed)) is None:
            silent.append(str(address))
        elif why := neighbours.why_node(config, mac) or neighbours.why_router(mac):
            warn(f"{address} is blocked without its MAC {mac.hex(':')}, because {why}")
        else:
            hosts[address] = int.from_bytes(mac)
    if silent:
        warn(
            f"no host answers for {first_few(silent)}, so other addresses of such a host are not "
            "blocked. Add its MAC, or repeat the command when the host is on"
        )
    return hosts


def host_changes(stored: Lists, hosts: dict[Address, int], stamp: UpdateStamp) -> Lists:
    """Return the changes that make each address stand for its present host while it is blocked."""
    now = stamp[0]
    changes: Lists = {}
    for address, mac in hosts.items():
        ends = [(int(address), int(address))]
        name = host_list(mac, address.version)
        [(start, end, _)] = added = spans_of(ends, address.version, stamp)
        # The address may be blocked for longer already.
        for *_, (_, until) in within(stored.get(BLOCKED[address.version], []), added):
            added = [(start, end, (now, max(until, stamp[1])))]
        changes[name] = merged(changes.get(name, []), added)
    return changes


def with_hosts_lifted(stored: Lists, wanted: Lists, now: int, note: Tell) -> Lists:
    """Complete the removals in a change of `blocked`, so that each host is lifted as a whole.

    Removing a MAC removes the addresses that stand for it. A removed address stands for no host,
    even if it is blocked again.
    """
    changes = dict(wanted)

    def removed(family: int) -> list[Span]:
        """Return the spans of one family that the change removes."""
        return [span for span in changes.get(BLOCKED[family], []) if span[2][1] == DELETED]

    def remove(name: str, spans: list[Span]) -> None:
        """Add the removal of some spans to the change."""
        if removals := [(start, end, (now, DELETED)) for start, end, _ in spans]:
            changes[name] = merged(changes.get(name, []), removals)

    for mac, family, span in blocked_hosts(stored):
        is_named = within(removed(MAC), spans_of([(mac, mac)], MAC, (now, DELETED)))
        if is_named and active_spans([span], now):
            remove(BLOCKED[family], [span])
    for mac, family, spans in host_lists(stored):
        if lifted := within(active_spans(spans, now), removed(family)):
            remove(host_list(mac, family), lifted)
            addresses = first_few(span_texts(lifted, family))
            note(f"{addresses}: this also lifts the block of the host {mac_text(mac)}")
    return changes
