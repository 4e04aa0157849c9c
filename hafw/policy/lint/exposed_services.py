"""Find rules that open a gateway's own services to more senders than they seem to. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from itertools import product

from hafw.policy.lint.asking import Asked, Leak
from hafw.policy.lint.gap import Gap
from hafw.policy.model.space import Packets
from hafw.policy.testing.ranges import EVERYTHING, of_ports, of_values

_STRANGERS = of_values(int(ip_address(address)) for address in ("64.0.0.0", "2400::"))
"""Addresses of ordinary Internet hosts, which no list of private or reserved networks has."""


def exposed_management_ports(asked: Asked) -> Iterator[Leak]:
    """Yield a gap for each rule that gives senders more rights on the BACKUP than here.

    cluster.yaml does not have the gateways' addresses on `devices`. The ACTIVE gateway therefore
    forwards to them as to any other host, and the BACKUP takes the sender for a neighbour. It
    drops the sources of segments as spoofed, so only remote addresses count.
    """
    site = asked.site
    named = asked.named
    if not (site.other_gateways(4) or site.other_gateways(6)):
        return
    ports = [name for name, device in site.cluster.devices.items() if device.group is None]
    offered = {place: _offered(asked, place) for place in asked.model.network.places if ports}
    for port, sender in product(ports, offered):
        packets = named.remote_hosts("source", sender) & named.remote_hosts("destination", port)
        packets &= offered[port] & ~offered[sender]
        zone = next((zone for zone, places in asked.policy.zones.items() if port in places), "any")
        for number, rule, share in asked.accepting(packets):
            if not (rule.destination or rule.except_destination):
                text = (
                    f"rules.{number} also reaches the BACKUP's address on {port}, where its "
                    f"senders get the rights of zone {zone}. Add the gateways' addresses on "
                    f"{port} to its except_destination"
                )
                yield Leak(Gap((f"rules.{number}",), text), share)


def _offered(asked: Asked, place: str) -> Packets:
    """Return the remote sources and the services for which rules open a gateway at a place."""
    space = asked.space
    packets = asked.named.remote_hosts("source", place) & asked.model.run.local
    packets &= ~asked.model.run.state.translated
    accepted = space.union(
        share for _, rule, share in asked.accepting(packets) if not rule.destination
    )
    ways = space.variables("entry", "exit", "destination4", "destination6")
    return space.possibly(accepted).exists(ways)


def open_resolvers(asked: Asked) -> Iterator[Leak]:
    """Yield a gap for each rule without `source` that opens dnsmasq to the Internet.

    dnsmasq answers whoever reaches it. Other servers have access lists of their own.
    """
    services = asked.site.cluster.services.values()
    if not any(service.preset.has_dnsmasq_options for service in services):
        return
    named = asked.named
    queries = named.addressed("source", _STRANGERS) & asked.model.run.local
    queries &= named.served(of_ports("udp", [(53, 53)]))
    for place in asked.traffic.internet(EVERYTHING):
        for number, rule, share in asked.accepting(queries & named.remote_hosts("source", place)):
            if not (rule.source or rule.destination or rule.is_conditional):
                text = (
                    f"rules.{number} lets anybody behind {place} use dnsmasq, also for attacks on "
                    "others. Name only inner zones in `from`, or list the clients under `source`"
                )
                yield Leak(Gap((f"rules.{number}",), text), share)
