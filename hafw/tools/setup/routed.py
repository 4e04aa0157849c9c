"""Plan a cluster whose segments and links are all routed. Pure.

The nodes share no subnet, so no address can be guessed, and none shows by itself to which segment
or link it belongs. The operator therefore writes ``NAME=VALUE``, and may leave the name out
wherever there is only one choice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from ipaddress import ip_interface

from hafw.base.errors import RefusedError
from hafw.config.fields import parse_network
from hafw.tools.setup.plan import (
    Address,
    DeviceRoles,
    FoundDevice,
    Interface,
    MachineInventory,
    Network,
    NodePlan,
    parse_address,
    propose_roles,
)


def propose_routed_roles(machine: MachineInventory, named: DeviceRoles) -> DeviceRoles:
    """Propose the devices' roles. If there are too few devices, segments and link share one."""
    roles = propose_roles(machine, named)
    if shared := next(iter([*roles.segments.values(), *roles.links.values()]), None):
        if not named.segments and len(roles.segments) < 2:
            roles.segments = {"lan": shared, "wan": shared}
        roles.links = roles.links or {"sync0": shared}
    return roles


def address_form(first: NodePlan, *, witness: bool) -> str:
    """Return the form in which another node's addresses are given, such as ``lan=ADDRESS``."""
    names: dict[str, str] = {}
    for place, found in (first.links if witness else first.places).items():
        names.setdefault(found.device, place)
    return (
        ",".join(f"{place}=ADDRESS" for place in names.values()) if len(names) > 1 else "ADDRESS"
    )


def routed_node(
    first: NodePlan, name: str, number: int, given: Sequence[str], *, witness: bool = False
) -> NodePlan:
    """Plan another node from its addresses. Raises RefusedError if one is wrong or missing.

    Segments and links that share a device on the first node share their addresses by default.
    Devices and prefix lengths are the first node's until the node reports its own.
    """
    places = first.links if witness else first.places
    has_one_device = len({found.device for found in places.values()}) == 1
    addresses = [
        (place, _interface(text, places[place]))
        for place, text in _named(given, places, next(iter(places)) if has_one_device else None)
    ]
    segments = {}
    links = {}
    for place, model in places.items():
        found = [address for given_place, address in addresses if given_place == place]
        found = found or [
            address
            for given_place, address in addresses
            if places[given_place].device == model.device
        ]
        for family in sorted(
            {address.version for address in model.addresses}
            - {address.version for address in found}
        ):
            if found or place in first.segments:
                raise RefusedError(f"{name} needs an IPv{family} address on {place}")
        if place in first.segments:
            segments[place] = FoundDevice(model.device, tuple(dict.fromkeys(found)))
        elif usable := [
            address for address in found if address.version == model.addresses[0].version
        ]:
            links[place] = FoundDevice(model.device, (usable[0],))
    if not links:
        raise RefusedError(f"{name} needs an address on a link: {', '.join(first.links)}")
    return NodePlan(name, number, segments, links)


def routed_vips(
    first: NodePlan, outside: str | None, given: Sequence[str]
) -> dict[str, tuple[Address, ...]]:
    """Return the VIPs of each segment. A plain one is on `outside`. Raises RefusedError."""
    named = list(_named([text for text in given if text != "-"], first.segments, outside))
    return {
        segment: tuple(parse_address(text) for place, text in named if place == segment)
        for segment in first.segments
    }


def inside_networks(inner: Sequence[str], given: Sequence[str]) -> dict[str, tuple[Network, ...]]:
    """Return the networks behind the inner segments that have any. Raises RefusedError."""
    found: dict[str, tuple[Network, ...]] = {}
    for place, text in _named(given, inner, inner[0] if len(inner) == 1 else None):
        try:
            found[place] = (*found.get(place, ()), parse_network(text))
        except ValueError as error:
            raise RefusedError(f"{text}: {error}") from None
    return found


def _named(
    given: Sequence[str], places: Collection[str], default: str | None
) -> Iterator[tuple[str, str]]:
    """Split each ``[NAME=]VALUE`` into one of `places` and the value. Raises RefusedError."""
    for text in given:
        named, _, value = text.rpartition("=")
        place = named or default
        if place is None or place not in places:
            raise RefusedError(
                f"{text}: write NAME={value}, where NAME is one of: {', '.join(places) or 'none'}"
            )
        yield place, value


def _interface(text: str, model: FoundDevice) -> Interface:
    """Parse an address, by default with the prefix length in `model`. Raises RefusedError."""
    address, _, prefix = text.partition("/")
    ip = parse_address(address)
    usual = (
        address.network.prefixlen for address in model.addresses if address.version == ip.version
    )
    try:
        return ip_interface(f"{ip}/{prefix or next(usual, ip.max_prefixlen)}")
    except ValueError:
        raise RefusedError(f"{text!r} has an invalid prefix length") from None
