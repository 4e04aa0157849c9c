"""`nat` of policy.yaml, and what must agree in it."""

from __future__ import annotations

import operator
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from hafw.config.fields import (
    Address,
    Model,
    Name,
)
from hafw.policy.file.conditions import (
    Comment,
    Names,
    OneAddress,
    Only,
    OnlyAddresses,
    Ports,
    Segments,
    SyncClass,
    families_of,
    unknown_name,
)
from hafw.policy.file.fields import (
    Handoff,
    OneOrMore,
    Target,
    ValueIfGiven,
)

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.policy.file.model import Policy


class Masquerade(Model):
    """Translate the source to the group's VIP on the segment the packet leaves by. Never to the
    device's own address: that would die with the node."""

    from_: Names = Field(alias="from", description="Zones the packet comes from.")
    to: Names = Field(description="Zones it leaves to.")
    source: Only = Field(None, description="Only these sources.")
    destination: Only = Field(None, description="Only these destinations.")
    except_destination: Only = Field(
        None,
        description="None of these destinations: what a VPN between sites leads to.",
        exclude_if=operator.not_,
    )
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class Snat(Masquerade):
    """Translate the source to given addresses. Tried before every masquerade."""

    address: Annotated[list[OneAddress], *OneOrMore] = Field(
        description="One a family: a VIP, or an address that is routed to one."
    )


class Dnat(Model):
    """Translate the destination of what comes to a VIP, and accept it. A rule may still drop or
    reject it first: rules are tried before."""

    on: Segments = Field(description="Segments or devices the packet comes from.")
    vip: OnlyAddresses = Field(
        None, description="VIPs on those segments; all of them if left out."
    )
    source: Only = Field(None, description="Only these sources.")
    protocol: Annotated[list[Literal["tcp", "udp", "sctp"]], *OneOrMore] = Field(
        default=["tcp"], description="Protocols of these ports."
    )
    ports: Ports = Field(description="Destination ports at the VIP.")
    to: Annotated[list[Target], *OneOrMore] = Field(
        description="One a family: address, or address:port."
    )
    sync: SyncClass = Field("always", description="As of a rule.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")
    owner: Annotated[Name | None, *ValueIfGiven] = Field(
        None,
        description="As of a rule. If a rule accepts the flow and has `owner`, `handoff` or "
        "`sync`, the rule's keys count.",
        exclude_if=operator.not_,
    )
    handoff: Annotated[Handoff | None, *ValueIfGiven] = Field(
        None, description="The same.", exclude_if=operator.not_
    )


class Redirect(Model):
    """Send what asks for a port anywhere to one server, and accept it: DNS, time, a web proxy. Not
    what is for the gateways themselves (that is `dnat`), nor what the server asks itself."""

    on: Segments = Field(description="Segments the packet comes from.")
    source: Only = Field(None, description="Only these sources.")
    except_destination: Only = Field(None, description="None of these destinations.")
    protocol: Annotated[list[Literal["tcp", "udp", "sctp"]], *OneOrMore] = Field(
        default=["tcp"], description="Protocols of these ports."
    )
    ports: Ports = Field(description="Destination ports.")
    to: Annotated[list[Target], *OneOrMore] = Field(
        description="One a family: address, or address:port. A VIP is a service of the gateway."
    )
    sync: SyncClass = Field("always", description="As of a rule.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class Nat(Model):
    """Address translation."""

    snat: list[Snat] = Field(default=[], description="Tried before masquerade.")
    masquerade: list[Masquerade] = Field(default=[], description="Sources to VIPs.")
    dnat: list[Dnat] = Field(default=[], description="Destinations, from VIPs.")
    redirect: list[Redirect] = Field(
        default=[],
        description="Destinations, from anywhere. Tried after dnat.",
        exclude_if=operator.not_,
    )

    @property
    def destinations(self) -> list[tuple[str, Dnat | Redirect]]:
        """What translates destinations, with its dotted path, in the order of trial."""
        return [
            *((f"nat.dnat.{number}", rule) for number, rule in enumerate(self.dnat)),
            *((f"nat.redirect.{number}", rule) for number, rule in enumerate(self.redirect)),
        ]


def nat_problems(policy: Policy) -> Iterator[str]:
    zones = [*policy.zones, "any"]
    rules: list[tuple[str, Masquerade]] = [
        *((f"nat.snat.{n}", rule) for n, rule in enumerate(policy.nat.snat)),
        *((f"nat.masquerade.{n}", rule) for n, rule in enumerate(policy.nat.masquerade)),
    ]
    for path, rule in rules:
        for key, names in (("from", rule.from_), ("to", rule.to)):
            for name in names:
                if name == "self":
                    yield f"{path}.{key}: the node's own packets are not translated"
                elif name not in zones:
                    yield unknown_name(f"{path}.{key}", "zone", name, zones)
        if not families_of(rule.source) & families_of(rule.destination):
            yield f"{path}: source and destination have no address family in common"
    for number, snat in enumerate(policy.nat.snat):
        path = f"nat.snat.{number}.address"
        yield from _one_a_family(path, snat.address)
        possible = families_of(snat.source) & families_of(snat.destination)
        for place, address in enumerate(snat.address):
            if address.version not in possible:
                yield f"{path}.{place}: source or destination has no address of this family"
    for path, dnat in policy.nat.destinations:
        yield from _destination(path, dnat)


def _one_a_family(path: str, addresses: Sequence[Address]) -> Iterator[str]:
    for family in (4, 6):
        if sum(address.version == family for address in addresses) > 1:
            yield f"{path}: more than one IPv{family} address"


def _destination(path: str, dnat: Dnat | Redirect) -> Iterator[str]:
    targets = [target.address for target in dnat.to]
    yield from _one_a_family(f"{path}.to", targets)
    for number, target in enumerate(dnat.to):
        if target.port is not None and (len(dnat.ports) > 1 or len(set(dnat.ports[0])) > 1):
            yield f"{path}.to.{number}: a port is given, so ports must be a single port"
        if not families_of([target.address]) & families_of(dnat.source):
            yield f"{path}.to.{number}: source has no address of this family"


def _segments_of(policy: Policy, zone: str, every: list[str]) -> list[str]:
    return every if zone == "any" else policy.zones.get(zone, [])


def _vips(cluster: ClusterConfig, segments: Sequence[str]) -> list[Address]:
    return [
        vip
        for group in cluster.groups.values()
        for segment in segments
        for vip in group.vips.get(segment, [])
    ]


def nat_site_problems(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    own = {
        str(address.ip): name
        for name, node in cluster.nodes.items()
        for port in node.segments.values()
        for address in port.addresses
    }
    every = sorted({name for node in cluster.nodes.values() for name in node.segments})
    for number, rule in enumerate(policy.nat.masquerade):
        for zone in rule.to:
            for segment in _segments_of(policy, zone, every):
                if segment in cluster.devices:
                    yield (
                        f"nat.masquerade.{number}.to: device {segment} has no VIP; use snat, with "
                        "an address that every gateway has there"
                    )
                elif segment in every and not _vips(cluster, [segment]):
                    yield f"nat.masquerade.{number}.to: no group has a VIP on segment {segment}"
    for number, snat in enumerate(policy.nat.snat):
        yield from _own_address(f"nat.snat.{number}.address", snat.address, own)
        egress = [s for zone in snat.to for s in _segments_of(policy, zone, every)]
        if any(device in cluster.devices for device in egress):
            egress = every  # Any VIP may be routed to a device that has none.
        for place, address in enumerate(snat.address):
            if address in _vips(cluster, every) and address not in _vips(cluster, egress):
                yield f"nat.snat.{number}.address.{place}: {address} is a VIP of another segment"
    for path, item in policy.nat.destinations:
        yield from _own_address(f"{path}.to", [target.address for target in item.to], own)
    for number, dnat in enumerate(policy.nat.dnat):
        vips = _vips(cluster, dnat.on)
        if dnat.vip is None and not vips and any(on in cluster.devices for on in dnat.on):
            yield f"nat.dnat.{number}: which vip? device {dnat.on[0]} has none of its own"
            continue
        for place, vip in enumerate(dnat.vip or []):
            if vip not in _vips(cluster, every):
                known = ", ".join(str(known) for known in vips) or "none"
                yield f"nat.dnat.{number}.vip.{place}: not a VIP there; the VIPs are {known}"
        families = families_of(dnat.vip or vips)
        for place, target in enumerate(dnat.to):
            if target.address.version not in families:
                version = target.address.version
                yield f"nat.dnat.{number}.to.{place}: there is no IPv{version} VIP to translate"


def _own_address(path: str, addresses: Sequence[Address], own: dict[str, str]) -> Iterator[str]:
    for place, address in enumerate(addresses):
        if str(address) in own:
            yield (
                f"{path}.{place}: this is {own[str(address)]}'s own address and would die with "
                "it; use a VIP"
            )
