"""Decide which flows depend on an address or an uplink that is gone (ADR 0062). Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from hafw.base.flow import AF_INET, UPLINK_ID_MAX, UPLINK_SHIFT, FlowEntry

Addresses = frozenset[bytes]
AddressRange = tuple[bytes, bytes]


class Losses(NamedTuple):
    """What the flows of one group can no longer use. All addresses are packed."""

    removed_vips: Addresses = frozenset()
    leased: Addresses = frozenset()
    """The IPv4 addresses of the `active_only` devices. If there are any, earlier ones are lost."""
    failed_uplinks: frozenset[int] = frozenset()
    failed_vips: Addresses = frozenset()
    """The VIPs of the failed uplinks, which flows also get by the main routing table."""

    returned: Addresses = frozenset()
    """The previous addresses of the providers' lines, which may be another customer's by now."""

    def uses_returned(self, entry: FlowEntry) -> bool:
        """Return True if a flow's packets would leave with an address that the site has lost."""
        return entry.reply.dst in self.returned or entry.key.orig.dst in self.returned

    def affect(self, entry: FlowEntry, valid_sources: Collection[AddressRange]) -> bool:
        """Return True if a flow depends on something that is lost.

        `valid_sources` are the IPv4 addresses to which this gateway may translate a source now.
        """
        orig = entry.key.orig
        source = entry.reply.dst
        has_snat = source != orig.src
        has_dnat = entry.reply.src != orig.dst
        if has_dnat and orig.dst in self.removed_vips:
            return True
        if has_dnat and not has_snat:
            return False  # The client of a port forward has chosen its uplink.
        if entry.mark >> UPLINK_SHIFT & UPLINK_ID_MAX in self.failed_uplinks:
            return True
        if not has_snat:
            return False
        if source in self.removed_vips or source in self.failed_vips:
            return True
        if not self.leased or orig.family != AF_INET:
            return False
        return not any(first <= source <= last for first, last in valid_sources)


class UplinkState(NamedTuple):
    """One uplink on this gateway. It counts as failed once it has been down for `grace_s`."""

    is_up: bool
    vips: Addresses
    grace_s: float


class Tenure:
    """The time for which this gateway holds a group.

    Outages count only from its start, because a BACKUP's `active_only` devices are always down.
    """

    def __init__(self, epoch: int, dial_s: float) -> None:
        self.epoch = epoch
        self.handled = Losses()
        """The losses whose flows were deleted last."""
        self._dial_s = dial_s
        self._down_since: dict[str | int, float] = {}
        """The start of each outage, by the name of the device or the id of the uplink."""

    def losses(
        self, leases: Mapping[str, Addresses], uplinks: Mapping[int, UplinkState], *, now: float
    ) -> Losses:
        """Record the addresses of the `active_only` devices and the state of the uplinks, and
        return what is lost by now.
        """
        dialling = [device for device, addresses in leases.items() if not addresses]
        down = [number for number, uplink in uplinks.items() if not uplink.is_up]
        outages: list[str | int] = [*dialling, *down]
        since = {outage: self._down_since.get(outage, now) for outage in outages}
        self._down_since = since

        leased = Addresses().union(*leases.values())
        if any(now - since[device] < self._dial_s for device in dialling):
            leased = frozenset()  # The provider may be about to assign the same address again.
        if len(down) == len(uplinks) > 1:
            return Losses(leased=leased)  # No flow has a better way.
        failed = frozenset(
            number for number in down if now - since[number] >= uplinks[number].grace_s
        )
        vips = Addresses().union(*(uplinks[number].vips for number in failed))
        vips = vips.difference(*(uplinks[number].vips for number in uplinks.keys() - failed))
        return Losses(leased=leased, failed_uplinks=failed, failed_vips=vips)
