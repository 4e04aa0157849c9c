"""The match conditions that rules, NAT rules and marks share in policy.yaml."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import cached_property
from typing import Annotated, Any, Literal, Protocol, Self, TypeVar

from pydantic import AfterValidator, Field, model_validator

from hafw.base.errors import Violation
from hafw.config.fields import (
    COMMENT_PATTERN,
    Address,
    Model,
    Name,
    SegmentName,
    without_scope,
)
from hafw.policy.schema.addresses import AddressEntry, flattened
from hafw.policy.schema.fields import (
    AnyCase,
    Flag,
    IcmpType,
    Icmpv6Type,
    IfGiven,
    IpProtocol,
    OneOrMany,
    OneOrMore,
    PortRange,
    ServiceName,
)

Comment = Annotated[str, Field(pattern=COMMENT_PATTERN)]
SyncClass = Annotated[Literal["always", "delayed", "never"], AnyCase]
Names = Annotated[list[Name], *OneOrMore]
Segments = Annotated[list[SegmentName], *OneOrMore]
Addresses = Annotated[
    list[AddressEntry], *OneOrMany, Field(min_length=1), AfterValidator(flattened)
]
Ports = Annotated[list[PortRange], *OneOrMore]
AnyPorts = Annotated[list[PortRange], *OneOrMany]
Services = Annotated[list[ServiceName], *OneOrMore]
OneAddress = Annotated[Address, AfterValidator(without_scope)]
Only = Annotated[Addresses | None, *IfGiven]
OnlyServices = Annotated[Services | None, *IfGiven]
OnlyAddresses = Annotated[Annotated[list[OneAddress], *OneOrMore] | None, *IfGiven]
OnlyPorts = Annotated[Ports | None, *IfGiven]
TRANSPORTS = ("tcp", "udp", "sctp")
SERVICES_DESCRIPTION = (
    "Services to match. Without `services`, `tcp`, `udp` and `sctp`, all "
    "protocols and ports match."
)


class _Versioned(Protocol):
    """Any address or network that has an IP version."""

    @property
    def version(self) -> int:
        """The IP version, 4 or 6."""


def families_of(networks: Sequence[_Versioned | str] | None) -> set[int]:
    """Return the IP versions that a list of addresses can match.

    Both are possible if there is no list, or if it names another list, whose contents may change.
    """
    found = {0} if networks is None else {getattr(network, "version", 0) for network in networks}
    return {4, 6} if 0 in found else found


def unknown_name(path: str, kind: str, name: str, known: Sequence[str]) -> Violation:
    """Return the violation for an unknown name, suggesting a close match or listing the known
    names.
    """
    if kind == "service" and name in ("any", "all"):
        return Violation(path, f"no service is named {name}; remove the key for all of them")
    candidates = [other for other in known if not _are_opposite(name, other)]
    close = get_close_matches(name, candidates, n=1, cutoff=0.6)
    words = f"did you mean {close[0]}?" if close else f"there are {', '.join(sorted(known))}"
    return Violation(path, f"no {kind} is named {name}; {words}")


def _are_opposite(name: str, other: str) -> bool:
    """Return True for names that are spelled alike, but mean other sides of a firewall."""
    if other == "any":
        return name in ("lan", "wan")
    return any("lan" in one and "wan" in two for one, two in ((name, other), (other, name)))


def unknown_zone(
    path: str, name: str, zones: Mapping[str, Sequence[str]], known: Sequence[str]
) -> Violation:
    """Return the violation for an unknown zone, which may be a member of one of `zones`."""
    for zone, places in zones.items():
        if name in places:
            return Violation(path, f"no zone is named {name}; it is in zone {zone}: write {zone}")
    return unknown_name(path, "zone", name, known)


class Service(Model):
    """A service: ports, ICMP types or IP protocols. A packet belongs to the service if it matches
    at least one of the keys.
    """

    tcp: AnyPorts = Field(default=[], description="Destination ports.")
    udp: AnyPorts = Field(default=[], description="Destination ports.")
    sctp: AnyPorts = Field(default=[], description="Destination ports.")
    icmp: Annotated[list[IcmpType], *OneOrMany] = Field(
        default=[], description="ICMP types by their nft names (echo-request); `any` matches all."
    )
    icmpv6: Annotated[list[Icmpv6Type], *OneOrMany] = Field(
        default=[], description="ICMPv6 types by their nft names; `any` matches all."
    )
    protocols: Annotated[list[IpProtocol], *OneOrMany] = Field(
        default=[], description="Whole IP protocols, by name or number."
    )

    @cached_property
    def given(self) -> list[str]:
        """The names of the service's keys that are not empty."""
        return [name for name in type(self).model_fields if getattr(self, name)]

    @model_validator(mode="after")
    def _relations(self) -> Self:
        """Refuse a service in which no key is given."""
        if not self.given:
            raise ValueError(
                "a service needs at least one of tcp, udp, sctp, icmp, icmpv6, protocols"
            )
        return self


def optional_field(description: str, default: Any = None) -> Any:
    """Declare a field that is omitted from serialization while it is empty.

    Use it for keys added after the first release. A policy that does not use the key keeps its
    hash, so that nodes of different releases can compare policies.
    """
    return Field(default, description=description, exclude_if=operator.not_)


def disabled_field() -> Any:
    """Declare the key `disabled`, which all rules, NAT rules and marks have."""
    return optional_field(
        "[Do not load this entry](../operating/policy.md#switch-a-rule-off). It stays in the "
        "file, so the later entries keep their numbers.",
        default=False,
    )


class _Switchable(Protocol):
    """Any entry of a policy that has the key `disabled`."""

    @property
    def disabled(self) -> bool:
        """True if the entry is not loaded."""


_Item = TypeVar("_Item", bound=_Switchable)


def enabled(items: Iterable[_Item]) -> Iterator[tuple[int, _Item]]:
    """Yield the entries of a section that are not disabled, each with its number in the file."""
    return ((number, item) for number, item in enumerate(items) if not item.disabled)


class Conditions(Model):
    """Conditions on addresses and services. A packet must meet all that are given."""

    source: Only = Field(
        None,
        description="Source addresses, networks, ranges and list names, IPv4 or IPv6, and "
        "[MAC addresses](../operating/policy.md#name-a-host-by-its-mac).",
    )
    except_source: Only = optional_field("Addresses and MACs to exclude.")
    destination: Only = Field(
        None,
        description="Destination addresses, networks, ranges and list names, matched after DNAT.",
    )
    except_destination: Only = optional_field("Addresses to exclude.")
    services: OnlyServices = Field(None, description=SERVICES_DESCRIPTION)
    tcp: OnlyPorts = optional_field("TCP destination ports, in addition to `services`.")
    udp: OnlyPorts = optional_field("UDP destination ports, in addition to `services`.")
    sctp: OnlyPorts = optional_field("SCTP destination ports, in addition to `services`.")
    source_ports: OnlyPorts = optional_field("Source ports; for TCP, UDP and SCTP only.")
    disabled: Flag = disabled_field()

    @property
    def all_services(self) -> list[str] | None:
        """The services that the entry matches, or None for all traffic.

        Each range of `tcp`, `udp` and `sctp` is a service with a name such as ``tcp/80-90``, which
        no declared service can have. `Policy.service` resolves both kinds.
        """
        if not (self.tcp or self.udp or self.sctp):
            return self.services
        ports = ((key, *span) for key in TRANSPORTS for span in getattr(self, key) or ())
        return [*(self.services or ()), *(f"{key}/{low}-{high}" for key, low, high in ports)]
