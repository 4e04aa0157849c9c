"""Decide how naming, reserving and forgetting a host change hosts.yaml. Pure.

The functions raise RefusedError, and return the edits with sentences for the operator.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from ipaddress import ip_address
from typing import NamedTuple

from hafw.base.errors import RefusedError
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.features.hosts.generated import serves_reservations
from hafw.features.hosts.table import cluster_addresses
from hafw.policy.hosts.document import Host, HostsDocument, check_name
from hafw.policy.hosts.edit import EntryEdit
from hafw.policy.hosts.names import host_networks
from hafw.policy.schema.addresses import mac_text, parse_mac


class HostPlan(NamedTuple):
    """The edits for a job, and what they mean. The first sentence goes into the history."""

    edits: list[EntryEdit]
    summary: list[str]


def parse_host(names: Collection[str], text: str) -> str | int | Address:
    """Return the declared name, the MAC or the address by which an operator means a host."""
    text = text.strip()
    if text.lower() in names:
        return text.lower()
    try:
        if mac := parse_mac(text):
            return mac
    except ValueError as error:
        raise RefusedError(f"{text} {error}") from None
    try:
        return ip_address(text.partition("%")[0])
    except ValueError:
        raise RefusedError(
            f"{text[:64]!a} is no declared host, MAC or address. A name that a device gives "
            "itself does not count; find its MAC with: hafwctl host list"
        ) from None


def declared_name(document: HostsDocument, host: str | int) -> str:
    """Return the name of a host that is given by its name or by a MAC."""
    if isinstance(host, str):
        return host
    if host not in document.name_of_mac:
        mac = mac_text(host)
        raise RefusedError(f"{mac} has no name. To give it one: hafwctl host name {mac} NAME")
    return document.name_of_mac[host]


def plan_name(document: HostsDocument, host: str | int, name: str, *, force: bool) -> HostPlan:
    """Name a new MAC, or rename a host. With `force`, a MAC joins a host that has the name."""
    try:
        check_name(name)
    except ValueError as error:
        raise RefusedError(f"{name[:64]!a}: {error}") from None
    if isinstance(host, str) or host in document.name_of_mac:
        old = declared_name(document, host)
        if old == name:
            return HostPlan([], [f"The host has the name {name} already."])
        if name in document.identities:
            raise RefusedError(f"the name {name} is taken")
        edit = EntryEdit("hosts", old, document.hosts[old].as_entry(), new_name=name)
        return HostPlan([edit], [f"The host {old} gets the name {name}."])
    if name not in document.identities:
        edit = EntryEdit("hosts", name, Host((host,)).as_entry())
        return HostPlan([edit], [f"The device {mac_text(host)} gets the name {name}."])
    if name not in document.hosts:
        raise RefusedError(f"the name {name} is taken")
    known = document.hosts[name]
    if not force:
        raise RefusedError(
            f"the name {name} is taken by {mac_text(known.macs[0])}. If {mac_text(host)} is "
            "another interface of that device, add --yes"
        )
    edit = EntryEdit("hosts", name, known._replace(macs=(*known.macs, host)).as_entry())
    return HostPlan([edit], [f"The host {name} also gets the MAC {mac_text(host)}."])


def plan_reservation(
    config: ClusterConfig,
    document: HostsDocument,
    name: str,
    address: Address,
    users: Mapping[bytes, int],
    *,
    force: bool,
) -> HostPlan:
    """Reserve an address. `users` has the MAC that holds it now, by a lease or an answer."""
    host = document.hosts[name]
    if address in host.addresses:
        return HostPlan([], [f"{address} is reserved for {name} already."])
    if owner := document.name_of_address.get(address.packed):
        raise RefusedError(f"{address} is reserved for {owner}")
    if whose := cluster_addresses(config).get(address.packed):
        raise RefusedError(f"{address} is {whose}")
    networks = [net for nets in host_networks(config).values() for net in nets if address in net]
    for network in networks:
        if network.num_addresses > 2 and address in (network[0], network[-1]):
            raise RefusedError(f"{address} is the first or last address of {network}")
    if not (networks or force):
        raise RefusedError(
            f"{address} is on none of the segments; if the host is behind a DHCP relay, add --yes"
        )
    user = users.get(address.packed)
    if user is not None and user not in host.macs:
        other = document.name_of_mac.get(user, mac_text(user))
        raise RefusedError(f"{address} is in use by {other}; choose another address")
    kept = [other for other in host.addresses if other.version != address.version]
    addresses = tuple(sorted([*kept, address], key=lambda each: each.version))
    summary = [f"{address} is reserved for {name}."]
    if not serves_reservations(config):
        summary.append("The gateways run no dnsmasq, so give the host this address yourself.")
    elif user is None:
        summary.append("The host gets it when it next renews its DHCP lease.")
    edit = EntryEdit("hosts", name, host._replace(addresses=addresses).as_entry())
    return HostPlan([edit], summary)


def plan_release(document: HostsDocument, name: str) -> HostPlan:
    """End a host's reservations."""
    host = document.hosts[name]
    if not host.addresses:
        return HostPlan([], [f"{name} has no reserved address."])
    edit = EntryEdit("hosts", name, host._replace(addresses=()).as_entry())
    addresses = " and ".join(map(str, host.addresses))
    return HostPlan([edit], [f"{name} loses its reservation of {addresses}."])


def plan_forgetting(document: HostsDocument, name: str) -> HostPlan:
    """Remove a host's name and reservations."""
    summary = [f"The host {name} is forgotten.", "The device stays online, or stays blocked."]
    if document.hosts[name].addresses:
        summary.insert(1, plan_release(document, name).summary[0])
    return HostPlan([EntryEdit("hosts", name, None)], summary)
