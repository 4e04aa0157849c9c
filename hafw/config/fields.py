"""The field types that cluster.yaml and policy.yaml share, with descriptions of patterns."""

from __future__ import annotations

from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_network,
    summarize_address_range,
)
from typing import Annotated

from hafw.base.errors import ConstraintError, Violation
from hafw.config.pydantic_shim import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    PlainValidator,
    WithJsonSchema,
)

NAME_PATTERN = r"^[a-z][a-z0-9-]{0,31}$"
SEGMENT_PATTERN = r"^[a-z][a-z0-9]{0,7}$"
DEVICE_PATTERN = r"^[^\s/:]{1,15}$"
COMMENT_PATTERN = r'^[^\x00-\x1f"\\]{1,100}$'
CHAIN_PATTERN = r"^[A-Za-z_][A-Za-z0-9_.-]{0,63}$"
DEVICES_PATTERN = r"^[^\s/:*]{1,15}$|^[^\s/:*]{1,14}\*$"
MAC_PATTERN = r"^[0-9A-Fa-f]{2}([:-][0-9A-Fa-f]{2}){5}$"

PATTERN_DESCRIPTIONS = {
    MAC_PATTERN: 'a MAC address in quotes, such as "02:00:00:12:34:56"',
    CHAIN_PATTERN: "the name of a chain: a letter, then up to 63 letters, digits, _, . and -",
    NAME_PATTERN: "a lower-case letter, then up to 31 of a-z, 0-9 and -",
    SEGMENT_PATTERN: "a lower-case letter, then up to 7 of a-z and 0-9",
    DEVICE_PATTERN: "a device name: 1 to 15 characters without space, / or :",
    COMMENT_PATTERN: 'one line of 1 to 100 characters without " and \\',
    DEVICES_PATTERN: "a device name, or a prefix followed by * (ppp*)",
}
"""What a name must look like, for error messages and the reference page."""

PATTERN_NAMES = {
    MAC_PATTERN: "MAC address",
    NAME_PATTERN: "name",
    SEGMENT_PATTERN: "segment name",
    DEVICE_PATTERN: "device name",
    DEVICES_PATTERN: "device name or prefix",
}


def _with_prefix(value: object) -> object:
    """Return `value`, or raise ValueError if it is an address without a prefix length."""
    if isinstance(value, str) and "/" not in value:
        example = f"{value}/{64 if ':' in value else 24}"
        raise ValueError(f"needs its prefix length, such as {example}")
    return value


def without_scope(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Return the address, or raise ValueError if it has a scope, which nft cannot parse."""
    if isinstance(address, IPv6Address) and address.scope_id is not None:
        raise ValueError(f"must be without a device; write {str(address).partition('%')[0]}")
    return address


def needs_scope(address: IPv4Address | IPv6Address) -> bool:
    """Return True for an IPv6 link-local address, which is unique only on its own segment."""
    return address.version == 6 and address.is_link_local


def parse_network(value: object) -> IPv4Network | IPv6Network:
    """Parse an address or a network. Raises ValueError with a hint for fixing it."""
    if isinstance(value, IPv4Network | IPv6Network):
        return value
    if not isinstance(value, str):
        raise ValueError("must be an IPv4 or IPv6 address or network")
    try:
        network = ip_network(value)
        without_scope(network.network_address)
        return network
    except ValueError:
        if "%" in value:
            raise ValueError("must be an address or network without a device (%)") from None
    try:
        loose = ip_network(value, strict=False)
    except ValueError:
        message = "must be an IPv4 or IPv6 address or network" + _network_hint(value)
        raise ValueError(message) from None
    raise ValueError(f"has host bits set; write {loose} or the address without a prefix length")


def _network_hint(text: str) -> str:
    """Return a hint on how to write ``any`` or an address range as networks, or ""."""
    if text in ("any", "all", "*"):
        return '; write 0.0.0.0/0 and "::/0" for all'
    first, dash, last = text.partition("-")
    if not dash:
        return ""
    try:
        ends = ip_address(first.strip()), ip_address(last.strip())
        networks = [str(network) for network in summarize_address_range(*ends)]
    except (ValueError, TypeError):
        return ""
    return (
        f"; write {', '.join(networks)}" if len(networks) <= 8 else "; write the range as networks"
    )


Name = Annotated[str, Field(pattern=NAME_PATTERN)]
SegmentName = Annotated[str, Field(pattern=SEGMENT_PATTERN)]
Device = Annotated[str, Field(pattern=DEVICE_PATTERN)]
DeviceNames = Annotated[str, Field(pattern=DEVICES_PATTERN)]
Port = Annotated[int, Field(ge=1024, le=65535)]
Address = IPv4Address | IPv6Address
Interface = Annotated[IPv4Interface | IPv6Interface, BeforeValidator(_with_prefix)]
LinkInterface = Interface
Network = Annotated[
    IPv4Network | IPv6Network,
    PlainValidator(parse_network),  # A union would report one error per branch.
    PlainSerializer(str),
    WithJsonSchema({"type": "string", "format": "network"}),
]


class Model(BaseModel):
    """The base of all configuration models: they are immutable and reject unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, populate_by_name=True, defer_build=True)


def raise_problems(problems: list[Violation]) -> None:
    """Raise one ConstraintError for the violations, if any. Paths are relative to the model."""
    if problems:
        raise ConstraintError(*problems)
