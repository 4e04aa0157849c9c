"""The `marks` and `uplinks` sections of policy.yaml, and their consistency checks.

Both are stored in the user's half of a flow's ct mark, and are replicated with it. With uplinks,
bits 14 to 8 hold the uplink's id and bits 7 to 0 the mark. Otherwise all 16 bits hold the mark.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, Protocol

from pydantic import BeforeValidator, Field

from hafw.base.errors import Violation
from hafw.base.flow import (
    HANDOVER_MARK,
    UPLINK_ID_MAX,
    UPLINK_SHIFT,
    USER_MARK_MASK,
)
from hafw.config.fields import Model, Name, SegmentName
from hafw.policy.schema.conditions import Comment, Conditions, Names, OnlyAddresses, unknown_name
from hafw.policy.schema.fields import Flag, ValueIfGiven
from hafw.policy.schema.nat import Weight, own_addresses, unknown_places, vips_on

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

OWN_PACKET_MARKS = range(HANDOVER_MARK, HANDOVER_MARK + 4)
"""hafw's own packet marks; see `hafw.base.flow` and `hafw.policy.compiler.gate_marks`."""


class Uplink(Model):
    """A connection to the Internet ([guide](../operating/second-provider.md)). Replies leave
    through the uplink that the request arrived on.
    """

    segment: SegmentName = Field(
        "",
        description="The provider, segment or device that the uplink is on. The default is the "
        "uplink's name.",
    )
    via: OnlyAddresses = Field(
        None,
        description="The uplink's router, one per address family. A provider or a tunnel "
        "needs none.",
    )
    id: Annotated[Annotated[int, Field(ge=1, le=UPLINK_ID_MAX)] | None, *ValueIfGiven] = Field(
        None,
        description="The uplink's number in the conntrack mark; derived from its name if omitted.",
    )


def _with_segments(value: Any) -> Any:
    """Give each uplink that has no `segment` its own name as that."""
    if not isinstance(value, dict):
        return value
    return {
        name: {"segment": name} | uplink if isinstance(uplink, dict) else uplink
        for name, uplink in value.items()
    }


Uplinks = Annotated[dict[Name, Uplink], BeforeValidator(_with_segments)]


def _as_shares(value: Any) -> Any:
    """Convert one uplink name or a list of names to a mapping with equal weights."""
    names = [value] if isinstance(value, str) else value
    if isinstance(names, list) and all(isinstance(name, str) for name in names):
        return dict.fromkeys(names, 1)
    return value


Shares = Annotated[
    dict[Name, Weight],
    BeforeValidator(_as_shares, json_schema_input_type=dict[Name, Weight] | list[Name] | Name),
]


class Mark(Conditions):
    """An entry that gives a new connection a firewall mark or an uplink, which the connection
    keeps until it ends. The first entry that matches the connection's first packet applies. The
    entry does not accept the connection; a filter rule must do that.
    """

    from_: Names = Field(default=["any"], alias="from", description="Zones the packet comes from.")
    mark: Annotated[Annotated[int, Field(ge=1, le=65535)] | None, *ValueIfGiven] = Field(
        None,
        description="The value that a rule's `mark` matches. It is also set on each packet, for "
        "tc and `ip rule`. If the policy has `uplinks`, the highest allowed mark is 255.",
    )
    uplink: Annotated[Shares | None, *ValueIfGiven] = Field(
        None,
        description="The uplink for new connections. To spread the connections, give a list of "
        "uplinks, or weights such as `{fibre: 3, cable: 1}`. An uplink with weight 0 is "
        "used only when the others are down.",
    )
    sticky: Flag = Field(False, description="All connections of a source take the same uplink.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class _WithMarks(Protocol):
    """The sections of a policy that define its marks."""

    @property
    def uplinks(self) -> dict[Name, Uplink]:
        """The policy's `uplinks` section."""

    @property
    def marks(self) -> list[Mark]:
        """The policy's `marks` section."""


def mark_mask(policy: _WithMarks) -> int:
    """Return the mask of the ct mark bits that hold a policy's `mark` values."""
    return (1 << UPLINK_SHIFT) - 1 if policy.uplinks else USER_MARK_MASK


def uplink_id(policy: _WithMarks, name: str) -> int:
    """Return an uplink's `id`, or a number derived from its name.

    It is not the position in the file, so that flows keep their uplink when others are added.
    """
    return policy.uplinks[name].id or zlib.crc32(name.encode()) % UPLINK_ID_MAX + 1


def marks_problems(policy: _WithMarks) -> Iterator[Violation]:
    """Yield the errors within `uplinks` and `marks`, except those in zones, services and
    addresses.
    """
    taken: dict[int, str] = {}
    for name, uplink in policy.uplinks.items():
        number = uplink_id(policy, name)
        if (other := taken.setdefault(number, name)) != name:
            yield Violation(
                f"uplinks.{name}", f"has id {number}, as {other} has; give the newer one an `id`"
            )
        if uplink.via and len({router.version for router in uplink.via}) < len(uplink.via):
            yield (
                Violation(
                    f"uplinks.{name}.via",
                    "only one router per address family is allowed; declare a second uplink",
                )
            )
    for number, item in enumerate(policy.marks):
        path = f"marks.{number}"
        if item.mark is None and item.uplink is None:
            yield Violation(path, "has no effect; give `mark`, `uplink` or both")
        yield from mark_problems(path, item.mark, policy)
        if item.uplink is not None and not any(item.uplink.values()):
            yield Violation(f"{path}.uplink", "all weights are 0; at least one must be higher")
        for name in item.uplink or ():
            if not policy.uplinks:
                yield Violation(
                    f"{path}.uplink", f"no uplink is named {name}; declare it under uplinks"
                )
            elif name not in policy.uplinks:
                yield unknown_name(f"{path}.uplink", "uplink", name, list(policy.uplinks))


def mark_problems(path: str, mark: int | None, policy: _WithMarks) -> Iterator[Violation]:
    """Yield an error if a mark value is too large or reserved by hafw."""
    if mark and mark > mark_mask(policy):
        yield Violation(
            f"{path}.mark", f"must be up to {mark_mask(policy)}; uplinks have the other bits"
        )
    elif mark in OWN_PACKET_MARKS:
        yield Violation(
            f"{path}.mark", "hafw marks packets with this number itself; choose another"
        )


def marks_site_problems(policy: _WithMarks, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for uplinks whose segment, device or router contradicts cluster.yaml."""
    modems = {provider.segment: name for name, provider in cluster.providers.items()}
    for name, uplink in policy.uplinks.items():
        path = f"uplinks.{name}"
        place = uplink.segment
        if unknown := list(unknown_places(f"{path}.segment", [place], cluster)):
            yield from unknown
        elif place in cluster.providers:
            if uplink.via:
                yield Violation(f"{path}.via", f"the router comes from {place}; leave `via` out")
        elif place in modems and not vips_on(cluster, [place]):
            yield Violation(f"{path}.segment", f"name the provider on {place}: {modems[place]}")
        elif place not in cluster.devices:
            yield from _router_problems(path, uplink, cluster)
        elif any(cluster.devices[place].on(node).endswith("*") for node in cluster.nodes):
            yield Violation(
                f"{path}.segment", f"a route needs one device; give {place} a name without *"
            )


def _router_problems(path: str, uplink: Uplink, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors if an uplink's router is missing, is not on its segment, or is the cluster
    itself.
    """
    segment = uplink.segment
    if not uplink.via:
        yield Violation(path, f"which router on {segment}? give its address as `via`")
    ports = [node.segments[segment] for node in cluster.nodes.values() if segment in node.segments]
    networks = {address.network for port in ports for address in port.addresses}
    vips = vips_on(cluster, [segment])
    # With a single public address, the provider's network is not configured anywhere.
    unknown = {vip.version for vip in vips if not any(vip in network for network in networks)}
    for place, router in enumerate(uplink.via or ()):
        near = router.is_link_local or any(router in network for network in networks)
        if router in vips or router in own_addresses(cluster):
            yield Violation(
                f"{path}.via.{place}", "this is the cluster's own address; give the router's"
            )
        elif not near and router.version not in unknown:
            known = ", ".join(sorted(map(str, networks)))
            yield Violation(
                f"{path}.via.{place}", f"is not on segment {segment}; that has {known}"
            )
