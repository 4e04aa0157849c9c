"""Decide which claims on a segment conflict with a group's VRID, virtual MAC or VIPs. Pure.

Only the group's ACTIVE node judges, and only after `SETTLE_S`. It then knows that no peer sends
from the virtual MAC, and a cluster that waits beside keepalived reports nothing. Its own frames
may still come back from a switch, so a claim from the virtual MAC counts only for an address that
is not the cluster's. A conflict is only reported: a move would not end it (ADR 0033).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from hafw.base.conditions import Condition, syncd
from hafw.base.conditions.model import Kind
from hafw.base.frames import unused_address
from hafw.config.attraction import group_interfaces, node_methods
from hafw.config.attraction.model import GroupInterface
from hafw.config.model import ClusterConfig
from hafw.kernel.claims import (
    Address,
    AddressClaim,
    Claim,
    VridClaim,
    claim_filter,
    parse_claim,
    probe_frame,
    vrid_of,
)
from hafw.kernel.neighbours.budget import Share, TakeFrames, unlimited

SETTLE_S = 1.5
"""How long after a takeover the frames are ignored, which may be the previous holder's."""
HOLD_S = 10.0
"""How long a conflict outlasts its last frame, unless that frame announces a longer interval."""
MAC_HOLD_S = 90.0
"""The same for a virtual MAC without advertisements. Another hafw announces it once a minute or
more often."""
PROBE_S, CONFIRM_S = 30.0, 3.0
"""How often each VIP is probed, and how often while another host is known to have it."""
PROBES_MAX = 16
"""The most probes that one `tick` returns."""
ARP_PROBES_MAX = 2
"""The most ARP probes among them for VIPs in conflict, and the most for the others."""
CONDITIONS_MAX = 8


class Probe(NamedTuple):
    """A frame to send on a group's interface, where the gate applies to it."""

    interface: GroupInterface
    frame: bytes


class _Key(NamedTuple):
    """What a conflict is about. The configuration bounds the number of keys, whatever arrives."""

    kind: Kind
    interface: str
    vip: Address | None = None


class _Conflict(NamedTuple):
    """The first claim of the other host, and when the conflict ends unless it is repeated."""

    claim: Claim
    ends_at: float


class ConflictDetector:
    """The conflicts on one gateway's segments. Call `tick` about once a second.

    `is_local` tells whether this machine has an address now, for example from DHCP. `mac_of`
    returns the current MAC of an interface.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        is_local: Callable[[Address], bool],
        mac_of: Callable[[str], str | None] = lambda _: None,
        take: TakeFrames = unlimited,
    ) -> None:
        self._take = take
        self._is_local = is_local
        self._mac_of = mac_of
        interfaces = group_interfaces(config, node_name)
        self._own_macs = {interface.mac for interface in interfaces}
        self._own_addresses = _cluster_addresses(config, node_name)
        self._interfaces = {
            interface.name: interface
            for interface in interfaces
            if not interface.routed
            and interface.segment not in config.groups[interface.group].ignore_conflicts
        }
        self._quiet = frozenset(config.quiet_segments)
        self._by_parent: dict[str, list[GroupInterface]] = {}
        for interface in self._interfaces.values():
            self._by_parent.setdefault(interface.parent, []).append(interface)
        self._vips = {
            name: frozenset(interface.vips) for name, interface in self._interfaces.items()
        }
        self._held_since: dict[tuple[int, int], float] = {}
        """When this node was first seen to hold each pair of a group's index and an epoch."""
        self.judged: frozenset[int] = frozenset()
        """The indexes of the groups for which claims count now."""
        self._conflicts: dict[_Key, _Conflict] = {}
        self._to_probe: deque[tuple[GroupInterface, Address]] = deque()
        self._to_confirm: deque[tuple[GroupInterface, Address]] = deque()
        self._probe_at = self._confirm_at = 0.0

    def filters(self) -> dict[str, bytes]:
        """Return the socket filter for each interface on which to listen."""
        return {
            parent: claim_filter(
                (vrid_of(interface.mac) for interface in interfaces),
                (vip for interface in interfaces for vip in interface.vips),
            )
            for parent, interfaces in self._by_parent.items()
        }

    def tick(self, held: Mapping[int, int], *, now: float) -> list[Probe]:
        """End old conflicts and return the probes to send. `held` maps the index of each group
        that is ACTIVE on this node to its epoch.
        """
        self._held_since = {lease: self._held_since.get(lease, now) for lease in held.items()}
        judged = frozenset(
            group for (group, _), since in self._held_since.items() if now - since >= SETTLE_S
        )
        if judged != self.judged:
            self.judged = judged
            self._probe_at = now
            self._to_probe.clear()
            self._to_confirm.clear()
        self._conflicts = {
            key: conflict
            for key, conflict in self._conflicts.items()
            if now < conflict.ends_at and self._interfaces[key.interface].group_index in judged
        }
        return [
            Probe(interface, probe_frame(interface.mac, vip))
            for interface, vip in self._due_probes(now)
        ]

    def settle_again(self, group: int) -> None:
        """Make the next tick drop a group's conflicts. Those that last are found again."""
        for lease in list(self._held_since):
            if lease[0] == group:
                del self._held_since[lease]

    def taps_to_empty(self) -> set[str]:
        """Return the interfaces whose frames must be read now, before their group is judged.

        With `own_mac`, the previous holder's announcements look like those of another host.
        """
        settling = {group for group, _ in self._held_since} - self.judged
        return {
            interface.parent
            for interface in self._interfaces.values()
            if interface.own_mac and interface.group_index in settling
        }

    def _due_probes(self, now: float) -> list[tuple[GroupInterface, Address]]:
        """Return the next VIPs to probe: those in conflict first, then all in turn.

        VIPs on `quiet_segments` are never probed.
        """
        if now >= self._probe_at and not self._to_probe:
            self._probe_at = now + PROBE_S
            judged = (
                interface
                for interface in self._interfaces.values()
                if interface.group_index in self.judged
            )
            probed = (interface for interface in judged if interface.segment not in self._quiet)
            self._to_probe.extend(
                (interface, vip) for interface in probed for vip in interface.vips
            )
        if now >= self._confirm_at:
            self._confirm_at = now + CONFIRM_S
            taken = [(self._interfaces[name], vip) for _, name, vip in self._conflicts if vip]
            confirmed = [
                (interface, vip)
                for interface, vip in taken
                if interface.segment not in self._quiet
            ]
            self._to_confirm.extend(
                probe for probe in confirmed[: PROBES_MAX // 2] if probe not in self._to_confirm
            )
        due: list[tuple[GroupInterface, Address]] = []
        for queue in (self._to_confirm, self._to_probe):
            arp_probes = 0
            while queue and len(due) < PROBES_MAX:
                if queue[0][1].version == 4:
                    if arp_probes >= ARP_PROBES_MAX or not self._take(Share.INQUIRY, 1):
                        break
                    arp_probes += 1
                due.append(queue.popleft())
        return due

    def on_claim(self, parent: str, claim: Claim, *, overheard: bool, now: float) -> None:
        """Judge a claim that arrived on a segment's interface.

        `overheard` is true for a unicast frame to another MAC than the interface's.
        """
        for interface in self._by_parent[parent]:
            if interface.group_index not in self.judged:
                continue
            if isinstance(claim, VridClaim):
                self._on_advertisement(interface, claim, now)
            elif interface.own_mac and claim.mac == self._mac_of(parent):
                continue  # A switch has sent this node's own frame back.
            elif claim.address in self._vips[interface.name] and claim.mac not in self._own_macs:
                key = _Key(syncd.VIP_CONFLICT, interface.name, claim.address)
                self._record(key, claim, now + HOLD_S)
            # A mirrored reply of this node's proxy ARP is for an address of another host.
            elif claim.mac == interface.mac and not overheard:
                self._on_virtual_mac(interface, claim, now)

    def _on_advertisement(self, interface: GroupInterface, claim: VridClaim, now: float) -> None:
        """Record a router that advertises the group's VRID, from the virtual MAC or another."""
        if claim.vrid == vrid_of(interface.mac):
            kind = syncd.VRID_CONFLICT if claim.mac == interface.mac else syncd.VRID_SHARED
            ends_at = now + max(HOLD_S, 3 * claim.interval_s)
            self._record(_Key(kind, interface.name), claim, ends_at)
            if kind is syncd.VRID_CONFLICT:
                self._conflicts.pop(_Key(syncd.VIRTUAL_MAC_CONFLICT, interface.name), None)

    def _on_virtual_mac(self, interface: GroupInterface, claim: AddressClaim, now: float) -> None:
        """Record a host that has the virtual MAC, unless its advertisements say so already."""
        if not (
            claim.address in self._own_addresses
            or claim.address == unused_address(int(claim.address))
            or _Key(syncd.VRID_CONFLICT, interface.name) in self._conflicts
            or self._is_local(claim.address)
        ):
            self._record(_Key(syncd.VIRTUAL_MAC_CONFLICT, interface.name), claim, now + MAC_HOLD_S)

    def _record(self, key: _Key, claim: Claim, ends_at: float) -> None:
        """Begin or prolong a conflict. It names one host until that host falls silent, so that
        forged senders cannot make the condition change with every frame.
        """
        first = self._conflicts.get(key, _Conflict(claim, ends_at)).claim
        if (first.address, first.mac) == (claim.address, claim.mac):
            self._conflicts[key] = _Conflict(first, ends_at)

    def conditions(self) -> list[Condition]:
        """Return the oldest conflicts. The VIPs that one host has on a segment count as one."""
        found: dict[tuple[Kind, str, str], list[Claim]] = {}
        for key, (claim, _) in self._conflicts.items():
            found.setdefault((key.kind, key.interface, claim.mac), []).append(claim)
        return [
            _condition(kind, self._interfaces[name], claims)
            for (kind, name, _), claims in list(found.items())[:CONDITIONS_MAX]
        ]


def _condition(kind: Kind, interface: GroupInterface, claims: list[Claim]) -> Condition:
    """Return the condition for one host's conflicting claims of one kind."""
    claim = claims[0]
    condition = {
        "segment": interface.segment,
        "group": interface.group,
        "address": str(claim.address),
        "mac": claim.mac,
    }
    if isinstance(claim, VridClaim):
        return kind(**condition, protocol=claim.protocol, vrid=claim.vrid)
    if kind is syncd.VIP_CONFLICT:
        return kind(**condition, count=len(claims) - 1)
    return kind(**condition)


def _cluster_addresses(config: ClusterConfig, node_name: str) -> set[Address]:
    """Return the addresses that this node announces for its groups, and those of all gateways."""
    ports = (port for node in config.nodes.values() for port in node.segments.values())
    found: set[Address] = {address.ip for port in ports for address in port.addresses}
    for method in node_methods(config, node_name).values():
        for frames in method.announcements(config.nodes[node_name]).values():
            found.update(claim.address for claim in map(parse_claim, frames) if claim)
    return found
