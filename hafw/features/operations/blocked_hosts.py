"""Extend a change of a list that refuses from addresses to their hosts (ADR 0041). Shell."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from ipaddress import ip_address
from typing import NamedTuple

from hafw.base.errors import HafwError, RefusedError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.features.hosts.finding import local_neighbours
from hafw.features.operations.scope import Scope, Tell, local_gateway
from hafw.kernel.neighbours.hosts import ASKED_MAX, UNKNOWN_MAX, Neighbours
from hafw.lists.spans import (
    DELETED,
    Lists,
    Span,
    active_spans,
    merged,
    spans_of,
    within,
)
from hafw.policy.hosts.names import host_networks
from hafw.policy.lint.own_networks import OwnNetwork
from hafw.policy.schema.addresses import MAC, AddressList, list_of, mac_text
from hafw.policy.schema.macs import inside_segments, refusing_lists
from hafw.policy.sets.blocked_hosts import (
    BUILT_IN,
    blocked_hosts,
    host_list,
    host_lists,
    stored_name,
)
from hafw.policy.sets.list_names import span_texts
from hafw.runtime.clients.namespace import node_namespace

ENTRY_ADDRESSES_MAX = 1024
"""A larger entry is about a network, not about its hosts."""
_BLOCK_A_DEVICE = "To block a device with all its addresses: hafwctl host block"


class Listed(NamedTuple):
    """A live list among the stored ones, at the time of a change."""

    stored: Lists
    name: str
    now: int

    def only_new(self, addresses: list[bytes], warn: Tell) -> list[bytes]:
        """Return the addresses that the list lacks, and warn of others that stand for no host.

        An address stands for the host that had it when it was added, and never for a later one.
        """
        with_host = [span for *_, span in blocked_hosts(self.stored, self.name)]
        with_host = active_spans(with_host, self.now)
        new = []
        bare = []
        for packed in addresses:
            address = ip_address(packed)
            entry = spans_of([(int(address), int(address))], address.version, (1, 1))
            listed = self.stored.get(stored_name(self.name, address.version), [])
            if not active_spans(within(listed, entry), self.now):
                new.append(packed)
            elif not any(
                len(start) == len(packed) and start <= packed < end for start, end, _ in with_host
            ):
                bare.append(address)
        if bare:
            warn(f"{first_few(bare)}: listed already, and only as an address. {_BLOCK_A_DEVICE}")
        return new


def hosts_to_block(
    scope: Scope, listed: Listed, given: AddressList,
    spared: Callable[[], Sequence[OwnNetwork]] | None, warn: Tell, *, force: bool,
) -> dict[Address, int]:  # fmt: skip
    """Return the MAC of each inside host among new entries, if the list refuses. Raises HafwError.

    The MACs among the entries are checked too. With `spared`, the MAC of a router or of a spared
    address is refused. Without `force`, so is an address whose host would stay online.
    """
    config = scope.config()
    paths = local_gateway(scope)
    name = listed.name
    with node_namespace(paths.node, paths):
        neighbours = local_neighbours()
    addresses = list(_on_link(neighbours, given))
    if addresses or (given.macs and name != BUILT_IN):
        inside = _refused_segments(paths, config, name, given)
        addresses = [a for a in addresses if neighbours.segment_of(config, a) in inside]
        addresses = listed.only_new(addresses, warn)
    if not (addresses or (given.macs and name == BUILT_IN)):
        return {}
    kept = [own for own in (spared() if spared else ()) if own.network.num_addresses == 1]
    neighbours = _known_neighbours(scope, neighbours, warn)
    leases = _leases(config, paths.node, warn)
    alone = {first for first, last in (*given.ipv4, *given.ipv6) if first == last}
    singles = {address for address in addresses if int.from_bytes(address) in alone}
    named = [mac for first, last in given.macs for mac in range(first, last + 1)]
    with node_namespace(paths.node, paths):
        macs = {mac.to_bytes(6) for mac in named}
        spared_addresses = [own.network[0].packed for own in kept]
        unasked = neighbours.confirm(
            config, paths.node, addresses, leases, spared_addresses, macs, singles
        )
    unknown = [a for a in sorted(addresses) if a in unasked or a not in neighbours.macs]
    _check_unknown(config, neighbours, singles, unknown, warn, force=force, was_asked=not unasked)
    hosts = _hosts(config, neighbours, sorted(set(addresses).difference(unknown)), warn)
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


def _refused_segments(
    paths: NodePaths, config: ClusterConfig, name: str, given: AddressList
) -> list[str]:
    """Return the inside segments if the policy in force refuses by a list. Raises HafwError."""
    from hafw.features.operations.trace import loaded_policy
    from hafw.policy.compiler.address_sets import lists_without_macs
    from hafw.policy.reader import load_policy

    policy = load_policy(loaded_policy(paths))
    if name == BUILT_IN:
        return inside_segments(policy, config)
    if given.macs and name in lists_without_macs(policy):
        raise RefusedError(
            f"{name} takes no MAC, because it is a destination or a part of notrack"
        )
    return inside_segments(policy, config) if name in refusing_lists(policy) else []


def _check_unknown(
    config: ClusterConfig, neighbours: Neighbours, singles: set[bytes], unknown: list[bytes],
    warn: Tell, *, force: bool, was_asked: bool,
) -> None:  # fmt: skip
    """Refuse single addresses whose hosts are not known, and could use the other IP version.

    Waiting for a host to appear would catch whichever device gets the address next.
    """
    if not unknown:
        return
    networks = host_networks(config)
    delegated = {
        segment for provider in config.providers.values() for segment in provider.delegate
    }
    bypassed = []
    for address in map(ip_address, unknown):
        segment = str(neighbours.segment_of(config, address.packed))
        versions = {network.version for network in networks.get(segment, ())}
        if address.packed in singles and (versions - {address.version} or segment in delegated):
            bypassed.append(address)
    why = "no host answers or has a DHCP lease"
    if not was_asked:
        why = f"one command asks only {ASKED_MAX} known hosts or {UNKNOWN_MAX} unknown ones"
    if bypassed and not force:
        raise RefusedError(
            f"{first_few(bypassed)}: {why}, so the device would stay online in the other IP "
            "version. Give its name or MAC instead: see hafwctl host list. To list only the "
            "address, add --yes (nothing was changed)"
        )
    warn(
        f"{first_few(list(map(ip_address, unknown)))}: {why}, so other addresses of such a host "
        f"are not blocked. {_BLOCK_A_DEVICE}"
    )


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
    for packed in addresses:
        address = ip_address(packed)
        mac = neighbours.macs[packed]
        if why := neighbours.why_node(config, mac) or neighbours.why_router(mac):
            warn(f"{address} is blocked without its MAC {mac.hex(':')}, because {why}")
        else:
            hosts[address] = int.from_bytes(mac)
    return hosts


def host_changes(
    stored: Lists, name: str, hosts: dict[Address, int], wanted: Lists, now: int
) -> Lists:
    """Return the changes that make the `wanted` addresses stand for hosts while they are listed.

    `hosts` has those of the new addresses. Any other address keeps the host that it has.
    """
    changes: Lists = {}

    def extend(mac: int, family: int, addresses: list[Span]) -> None:
        """Have some addresses stand for a MAC for as long as they are wanted."""
        added = active_spans(within(wanted.get(stored_name(name, family), []), addresses), now)
        if added:
            key = host_list(mac, family, name)
            changes[key] = merged(changes.get(key, []), added)

    for mac, family, span in blocked_hosts(stored, name):
        extend(mac, family, active_spans([span], now))
    for address, mac in hosts.items():
        ends = [(int(address), int(address))]
        extend(mac, address.version, spans_of(ends, address.version, (1, 1)))
    return changes


def with_hosts_lifted(stored: Lists, name: str, wanted: Lists, now: int, note: Tell) -> Lists:
    """Complete the removals in a change of a list, so that each host is lifted as a whole.

    Removing a MAC removes the addresses that stand for it. A removed address stands for no host,
    even if it is added again.
    """
    changes = dict(wanted)

    def removed(family: int) -> list[Span]:
        """Return the spans of one family that the change removes."""
        spans = changes.get(stored_name(name, family), [])
        return [span for span in spans if span[2][1] == DELETED]

    def remove(key: str, spans: list[Span]) -> None:
        """Add the removal of some spans to the change."""
        if removals := [(start, end, (now, DELETED)) for start, end, _ in spans]:
            changes[key] = merged(changes.get(key, []), removals)

    for mac, family, span in blocked_hosts(stored, name):
        is_named = within(removed(MAC), spans_of([(mac, mac)], MAC, (now, DELETED)))
        if is_named and active_spans([span], now):
            remove(stored_name(name, family), [span])
    for mac, family, spans in host_lists(stored, name):
        if lifted := within(active_spans(spans, now), removed(family)):
            remove(host_list(mac, family, name), lifted)
            addresses = first_few(span_texts(lifted, family))
            note(f"{addresses}: this also lifts the block of the host {mac_text(mac)}")
    return changes
