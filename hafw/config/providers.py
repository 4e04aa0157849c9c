"""The schema of `providers` in cluster.yaml (ADR 0085)."""

from __future__ import annotations

import hashlib
import operator
import re
from typing import Annotated, Literal, Self

from hafw.base.errors import Violation
from hafw.config.fields import (
    MAC_PATTERN,
    Address,
    Interface,
    Model,
    Name,
    SegmentName,
    raise_problems,
)
from hafw.config.pydantic_shim import Field, model_validator
from hafw.config.services import path_problem

PROVIDERS_MAX = 8
SUBNET_MAX = 0xFFFF
"""The last /64 of a /48, which is the largest prefix that hafw divides."""
LINE_PREFIX = "hp-"
PPP_PREFIX = "ppp-"
OCTETS_PATTERN = r"^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2})+$"
_DHCP_TEXT_PATTERN = r"^[A-Za-z0-9_.,:/@=+()-]+( [A-Za-z0-9_.,:/@=+()-]+)*$"
"""The characters that have no meaning in dhcpcd's file."""

_CLIENT_ID_MAX = 47
"""dhcpcd takes 48 octets, of which the first is the type."""
_NEEDS = {
    "prefix_length": "delegate",
    "duid": "delegate",
    "client_id": "dhcp",
    "vendor_class": "dhcp",
}

ProviderKind = Literal["dhcp", "pppoe", "fixed"]


class PppoeConfig(Model):
    """The login for a line with PPPoE."""

    user: str = Field(min_length=1, max_length=255, description="The user name.")
    password_file: str = Field(
        max_length=255,
        description="A file with the password as its only line. Each revision carries it to the "
        "gateways, like the file of a service.",
    )
    service: str = Field(
        "", max_length=255, description="The service name, if the provider requires one."
    )
    mtu: int = Field(
        1492,
        ge=1280,
        le=1500,
        description="The MTU and MRU of the session. It is at most the port's MTU minus 8.",
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check the path, and that the names are single lines."""
        problems = []
        if message := path_problem(self.password_file):
            problems.append(Violation("password_file", message))
        unprintable = [key for key in ("user", "service") if not getattr(self, key).isprintable()]
        problems += [Violation(key, "must not have control characters") for key in unprintable]
        raise_problems(problems)
        return self


class ProviderConfig(Model):
    """A line to the Internet ([guide](../operating/provider.md)). All gateways share its MAC and
    its addresses, and the ACTIVE one uses them. In policy.yaml, the provider's name stands in
    `zones` and `uplinks`, like that of a segment.
    """

    segment: SegmentName = Field(
        description="The segment of the modem. The gateways need no `addresses` there."
    )
    dhcp: bool = Field(
        False, description="The provider assigns the address by DHCP.", exclude_if=operator.not_
    )
    pppoe: PppoeConfig | None = Field(
        None, description="The provider requires PPPoE.", exclude_if=operator.not_
    )
    address: Interface | None = Field(
        None,
        description="The fixed IPv4 address, with its prefix length.",
        exclude_if=operator.not_,
    )
    router: Address | None = Field(
        None, description="With `address`: the provider's router.", exclude_if=operator.not_
    )
    name_servers: list[Address] = Field(
        default=[],
        max_length=3,
        description="The name servers to use with this line. The default is those that the "
        "provider sends, and a fixed line has none.",
        exclude_if=operator.not_,
    )
    delegate: dict[SegmentName, Annotated[int, Field(ge=0, le=SUBNET_MAX)]] = Field(
        default={},
        description="Ask for an IPv6 prefix by DHCPv6. Each segment gets the /64 with this number "
        "in the prefix.",
        exclude_if=operator.not_,
    )
    prefix_length: int | None = Field(
        None,
        ge=48,
        le=64,
        description="With `delegate`: the prefix length to ask for. By default the provider "
        "chooses it.",
        exclude_if=operator.not_,
    )
    mac: str | None = Field(
        None,
        pattern=MAC_PATTERN,
        description="The MAC that the provider sees, for example that of your former router. The "
        "default is derived from the names of the cluster and the provider, and from the VRID.",
        exclude_if=operator.not_,
    )
    client_id: str | None = Field(
        None,
        max_length=140,
        pattern=_DHCP_TEXT_PATTERN,
        description="With `dhcp`: the client identifier (option 61) that the provider requires, "
        "as a text or as octets with colons. The default is the MAC.",
        exclude_if=operator.not_,
    )
    vendor_class: str | None = Field(
        None,
        max_length=140,
        pattern=_DHCP_TEXT_PATTERN,
        description="With `dhcp`: the vendor class (option 60) that the provider requires.",
        exclude_if=operator.not_,
    )
    duid: str | None = Field(
        None,
        max_length=140,
        pattern=OCTETS_PATTERN,
        description="With `delegate`: the client identifier for DHCPv6 that the provider "
        "requires, as octets with colons. The default is derived from the MAC.",
        exclude_if=operator.not_,
    )
    group: Name | None = Field(
        None,
        description="The group that uses the line. It is required if there are several groups.",
        exclude_if=operator.not_,
    )

    @property
    def kind(self) -> ProviderKind:
        """How the line gets its IPv4 address."""
        if self.pppoe:
            return "pppoe"
        return "dhcp" if self.dhcp else "fixed"

    @property
    def has_octets_as_id(self) -> bool:
        """Whether `client_id` is written as octets, and not as a text."""
        return bool(re.fullmatch(OCTETS_PATTERN, self.client_id or ""))

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the line has one kind, and the keys that belong to it."""
        problems = []
        kinds = [key for key in ("dhcp", "pppoe", "address") if getattr(self, key)]
        if not kinds:
            problems.append(Violation("", "needs `dhcp: true`, `pppoe` or `address`"))
        elif len(kinds) > 1:
            problems.append(Violation(kinds[1], f"cannot be combined with `{kinds[0]}`"))
        else:
            problems += self._address_problems()
        for key, needed in _NEEDS.items():
            if getattr(self, key) and not getattr(self, needed):
                problems.append(Violation(key, f"has no effect without `{needed}`"))
        if len(self.client_id or "") > _CLIENT_ID_MAX and not self.has_octets_as_id:
            problems.append(Violation("client_id", f"has more than {_CLIENT_ID_MAX} characters"))
        problems += self._subnet_problems()
        if self.mac and (int(self.mac[:2], 16) & 1 or not self.mac.strip("0:-")):
            problems.append(Violation("mac", "must be the MAC of one host"))
        raise_problems(problems)
        return self

    def _address_problems(self) -> list[Violation]:
        """Return the errors in `address` and `router`."""
        if self.address is None:
            return [Violation("router", "is only for a fixed `address`")] if self.router else []
        if self.router is None:
            return [Violation("address", "needs the provider's `router`")]
        problems = []
        for key, ip in (("address", self.address.ip), ("router", self.router)):
            if ip.version != 4:
                problems.append(Violation(key, "must be IPv4; for IPv6, use `delegate`"))
            elif ip.is_multicast or ip.is_unspecified or ip.is_loopback or ip.is_reserved:
                problems.append(Violation(key, "must be the address of a host"))
        if self.router == self.address.ip:
            problems.append(Violation("router", "is the line's own address"))
        return problems

    def _subnet_problems(self) -> list[Violation]:
        """Return the errors in the numbers of `delegate`."""
        problems = []
        owners: dict[int, str] = {}
        for segment, number in self.delegate.items():
            owner = owners.setdefault(number, segment)
            if owner != segment:
                problems.append(Violation(f"delegate.{segment}", f"{owner} has this number"))
            elif self.prefix_length and number >> (64 - self.prefix_length):
                last = (1 << (64 - self.prefix_length)) - 1
                message = f"a /{self.prefix_length} has only the numbers 0 to {last}"
                problems.append(Violation(f"delegate.{segment}", message))
        return problems


def line_interface(name: str) -> str:
    """Return the name of the macvlan that has a line's MAC, behind the gate."""
    return LINE_PREFIX + name


def routed_interface(name: str, provider: ProviderConfig) -> str:
    """Return the name of the interface that has a line's addresses and routes."""
    return PPP_PREFIX + name if provider.pppoe else line_interface(name)


def password_service(name: str) -> str:
    """Return the name of the service that carries a provider's password file."""
    return f"provider-{name}"


def derived_mac(*names: object) -> str:
    """Return a locally administered unicast MAC that depends only on the given names."""
    digest = hashlib.sha256(" ".join(map(str, names)).encode()).digest()
    return (b"\x02" + digest[:5]).hex(":")
