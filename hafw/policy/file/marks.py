"""`marks` and `uplinks` of policy.yaml, and what must agree in them.

Both are kept in the user's half of a flow's ct mark, and so are replicated with it. With uplinks
that is [14:8] the uplink's id and [7:0] the mark; without, all of it is the mark.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, Protocol

from pydantic import BeforeValidator, Field

from hafw.config.fields import Model, Name, SegmentName
from hafw.flow import HANDOVER_MARK, USER_MARK_MASK
from hafw.policy.file.conditions import Comment, Conditions, Names, OnlyAddresses, unknown_name
from hafw.policy.file.fields import ValueIfGiven
from hafw.policy.file.nat import Weight, own_addresses, unknown_places, vips_on

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

UPLINK_ID_MAX, UPLINK_SHIFT = 0x7F, 8
OWN_PACKET_MARKS = range(HANDOVER_MARK, HANDOVER_MARK + 4)
"""`hafw.flow` and `hafw.policy.tables.judged_devices` name them."""


class Uplink(Model):
    """A way to the Internet ([recipes](nat.md#several-uplinks)). What comes by it is answered by
    it."""

    segment: SegmentName = Field(description="The segment or device that leads there.")
    via: OnlyAddresses = Field(
        None, description="Its router, one a family. A tunnel or PPP needs none."
    )
    id: Annotated[Annotated[int, Field(ge=1, le=UPLINK_ID_MAX)] | None, *ValueIfGiven] = Field(
        None, description="Its number in the marks of flows; made from its name if left out."
    )


def _as_shares(value: Any) -> Any:
    names = [value] if isinstance(value, str) else value
    if isinstance(names, list) and all(isinstance(name, str) for name in names):
        return dict.fromkeys(names, 1)
    return value


Shares = Annotated[
    dict[Name, Weight],
    BeforeValidator(_as_shares, json_schema_input_type=dict[Name, Weight] | list[Name] | Name),
]


class Mark(Conditions):
    """Mark and uplink of a flow, for its whole life. The first entry that matches its first packet
    decides. It accepts nothing: rules do."""

    from_: Names = Field(default=["any"], alias="from", description="Zones the packet comes from.")
    mark: Annotated[Annotated[int, Field(ge=1, le=65535)] | None, *ValueIfGiven] = Field(
        None,
        description="For `mark` of rules, and on each packet for tc and `ip rule`. Up to 255 if "
        "there are uplinks.",
    )
    uplink: Annotated[Shares | None, *ValueIfGiven] = Field(
        None,
        description="A name, several, or names with their shares of new flows. One with 0 only "
        "stands in for those that are down.",
    )
    sticky: bool = Field(False, description="All flows of a source take the same uplink.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class _WithMarks(Protocol):
    """The sections of a policy that define its marks."""

    @property
    def uplinks(self) -> dict[Name, Uplink]: ...

    @property
    def marks(self) -> list[Mark]: ...


def mark_mask(policy: _WithMarks) -> int:
    """The bits of a ct mark that `mark` speaks of."""
    return (1 << UPLINK_SHIFT) - 1 if policy.uplinks else USER_MARK_MASK


def uplink_id(policy: _WithMarks, name: str) -> int:
    """Not its place in the file: flows keep the number while other uplinks come and go."""
    return policy.uplinks[name].id or zlib.crc32(name.encode()) % UPLINK_ID_MAX + 1


def marks_problems(policy: _WithMarks) -> Iterator[str]:
    """Beside those of names and conditions, which are as in rules."""
    taken: dict[int, str] = {}
    for name, uplink in policy.uplinks.items():
        number = uplink_id(policy, name)
        if (other := taken.setdefault(number, name)) != name:
            yield f"uplinks.{name}: has id {number}, as {other} has; give the newer one an `id`"
        if uplink.via and len({router.version for router in uplink.via}) < len(uplink.via):
            yield f"uplinks.{name}.via: one router a family; a second one is another uplink"
    for number, item in enumerate(policy.marks):
        path = f"marks.{number}"
        if item.mark is None and item.uplink is None:
            yield f"{path}: says nothing; give `mark`, `uplink` or both"
        yield from mark_problems(path, item.mark, policy)
        if item.uplink is not None and not any(item.uplink.values()):
            yield f"{path}.uplink: none has a share; one must take the flows"
        for name in item.uplink or ():
            if not policy.uplinks:
                yield f"{path}.uplink: no uplink is named {name}; declare it under uplinks"
            elif name not in policy.uplinks:
                yield unknown_name(f"{path}.uplink", "uplink", name, list(policy.uplinks))


def mark_problems(path: str, mark: int | None, policy: _WithMarks) -> Iterator[str]:
    """Of a rule's, too."""
    if mark and mark > mark_mask(policy):
        yield f"{path}.mark: must be up to {mark_mask(policy)}; uplinks have the other bits"
    elif mark in OWN_PACKET_MARKS:
        yield f"{path}.mark: hafw marks packets with this number itself; take another"


def marks_site_problems(policy: _WithMarks, cluster: ClusterConfig) -> Iterator[str]:
    for name, uplink in policy.uplinks.items():
        path, place = f"uplinks.{name}", uplink.segment
        if unknown := list(unknown_places(f"{path}.segment", [place], cluster)):
            yield from unknown
        elif place not in cluster.devices:
            yield from _routers(path, uplink, cluster)
        elif any(cluster.devices[place].on(node).endswith("*") for node in cluster.nodes):
            yield f"{path}.segment: a route needs one device; give {place} a name without *"


def _routers(path: str, uplink: Uplink, cluster: ClusterConfig) -> Iterator[str]:
    segment = uplink.segment
    if not uplink.via:
        yield f"{path}: which router on {segment}? give its address as `via`"
    ports = [node.segments[segment] for node in cluster.nodes.values() if segment in node.segments]
    networks = {address.network for port in ports for address in port.addresses}
    vips = vips_on(cluster, [segment])
    # With one public address the provider's network is written nowhere.
    unknown = {vip.version for vip in vips if not any(vip in network for network in networks)}
    for place, router in enumerate(uplink.via or ()):
        near = router.is_link_local or any(router in network for network in networks)
        if router in vips or router in own_addresses(cluster):
            yield f"{path}.via.{place}: this is the cluster's own address; give the router's"
        elif not near and router.version not in unknown:
            there = ", ".join(sorted(map(str, networks)))
            yield f"{path}.via.{place}: is not on segment {segment}; that has {there}"
