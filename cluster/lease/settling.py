"""Keep a change of cluster.yaml from looking like a fault. Pure.

The nodes take a new file one after another, and each sets up its interfaces afterwards. Their
burdens (`cluster.lease.burden`) cannot be compared meanwhile: a node has no fault in a segment
that it does not know, and weighs a fault by its own file. Two rules prevent a move:

1. *New things are on probation.* A fault of a segment, VIP, check or address family that is new or
   changed does not count for `LeaseParams.settle_ns`. If the old file lacked it altogether, that
   time begins only when all reachable gateways run the new file, which a digest in heartbeats
   shows. What has merely changed carries traffic, so a stuck peer must not hide its faults.
2. *Old faults are excused.* When this node or a peer changes its file, the faults that this node
   has in a group in which a peer has faults too start no move until just after `settle_ns`.
   Neither do faults whose probation has just ended, because the peer's may end a heartbeat later.
   While the files differ in that time, a default route that only a peer reports is no new fault,
   because a gateway with `providers` reports routes that it does not have.

Any other fault, such as a pulled cable on an unchanged segment, moves the group as fast as ever.
Mutual exclusion depends on neither rule. In two-node mode, a segment on probation is like an
optional one: its carrier is not required for continuing alone, as long as some segment has one.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping

from hafw.config.attraction import attraction_method
from hafw.config.inherited import encode_part
from hafw.config.model import ClusterConfig
from hafw.config.vlan_entries import vlan_interfaces

Subjects = tuple[tuple[str, int], ...]
"""The things that can have faults in a group, each with a checksum of its configuration."""

SETTLE_MS = 10_000
PROBATION_MARGIN = 10
"""A fault whose probation ends is excused for `settle_ns` divided by this."""


def group_subjects(config: ClusterConfig, group_name: str, node_name: str) -> Subjects:
    """Return what a node watches for a group. It is nothing unless the node is a candidate."""
    group = config.groups[group_name]
    ports = config.nodes[node_name].segments
    if node_name not in group.order:
        return ()
    parts: dict[str, object] = {f"family {family}": None for family in config.families_of(group)}
    ingress = attraction_method(config, group_name).ingress(config.nodes[node_name])
    vlans = vlan_interfaces(config, node_name)
    for name in group.segments:
        # hafwd creates a VLAN's interface anew, under the same name, if its port or ID changes.
        vlan = vlans.get(name)
        interface = (vlan.parent, vlan.vlan_id) if vlan else ports[name].device
        parts[f"segment {name}"] = interface, name in group.optional_segments
        parts[f"addresses {name}"] = (
            ingress[name].interface,
            [
                address.packed.hex()
                for address in (*group.vips.get(name, ()), *group.proxied_on(name))
            ],
            ports[name].addresses,
            ingress[name].next_hop,
        )
    parts |= {f"upstream {name}": check for name, check in group.upstream.items()}
    for name, check in config.checks_of(node_name).items():
        if group_name in (check.groups or config.groups):
            parts[f"check:{name}"] = check
    return tuple(sorted((name, zlib.crc32(encode_part(part))) for name, part in parts.items()))


def files_digest(config: ClusterConfig) -> int:
    """Return a digest, never 0, of the heartbeat paths, and of how faults are weighed."""
    parts = {
        group.index: (
            group.segment_weights,
            {node: group_subjects(config, name, node) for node in group.order},
        )
        for name, group in config.groups.items()
    }
    segments = {name: sorted(node.segments) for name, node in config.nodes.items()}
    weighed: list[object] = [parts, segments, sorted(config.quiet_segments)]
    # `own_mac` ends the fault of a port that refuses the virtual MAC. Without the key, the digest
    # equals that of the previous release.
    groups = config.groups.values()
    if own_mac := {group.index: sorted(group.own_mac) for group in groups if group.own_mac}:
        weighed.append(own_mac)
    return zlib.crc32(encode_part(tuple(weighed))) or 1


class Settling:
    """The subjects that are on probation on one node, and the faults that are excused."""

    def __init__(self, settle_ns: int) -> None:
        self._settle_ns = settle_ns
        self._margin_ns = settle_ns // PROBATION_MARGIN
        self.probation: dict[int, dict[str, int]] = {}
        """When the probation of each new or changed subject ends, by group index."""
        self.excused: dict[int, set[str]] = {}
        """The identities of the faults that start no move, by group index."""
        self.active = False
        """True from a change of any node's file until burdens can be compared again."""
        self._unknown: set[tuple[int, str]] = set()
        """The group and the name of each subject that some gateway may not have in its file."""
        self._excused_until_ns = 0

    def begin_probation(
        self, old: Mapping[int, Subjects], new: Mapping[int, Subjects], now_ns: int
    ) -> list[int]:
        """Put the subjects that `new` adds or changes on probation, and return their groups.

        A group that is new here is compared with all old ones, so that a known dead segment
        counts at once.
        """
        changed = []
        for index, subjects in new.items():
            known = old.get(index) or [
                subject for subjects in old.values() for subject in subjects
            ]
            if fresh := {name for name, _ in set(subjects).difference(known)}:
                ends = dict.fromkeys(fresh, now_ns + self._settle_ns)
                self.probation.setdefault(index, {}).update(ends)
                self._unknown |= {(index, name) for name in fresh.difference(dict(known))}
                self.active = True
                changed.append(index)
        return changed

    def excuse(self, faults: Mapping[int, Iterable[str]], now_ns: int) -> None:
        """Excuse these faults, by group and identity, because some node has changed its file."""
        self._excuse(faults, now_ns + self._settle_ns + self._margin_ns)

    def is_recent(self, now_ns: int) -> bool:
        """Return True while the last change of any node's file still excuses faults."""
        return now_ns < self._excused_until_ns

    def advance(self, waived: Mapping[int, Iterable[str]], *, agreed: bool, now_ns: int) -> bool:
        """End what is over, once per heartbeat. Return True if a probation has just ended.

        `waived` has the faults that do not count because of a probation. `agreed` is True if all
        reachable gateways run this node's file.
        """
        for index, name in self._unknown:
            self.probation[index][name] = now_ns + self._settle_ns
        if agreed:
            self._unknown = set()
        if now_ns >= self._excused_until_ns:
            self.excused = {}
            self.active = bool(self.probation)
        if all(now_ns < min(ends.values()) for ends in self.probation.values()):
            return False
        self.probation = {
            index: left
            for index, ends in self.probation.items()
            if (left := {name: end_ns for name, end_ns in ends.items() if now_ns < end_ns})
        }
        self._excuse(waived, now_ns + self._margin_ns)
        return True

    def _excuse(self, faults: Mapping[int, Iterable[str]], until_ns: int) -> None:
        """Add to the excused faults, and keep all of them excused until `until_ns` at least."""
        for index, identities in faults.items():
            self.excused.setdefault(index, set()).update(identities)
        self._excused_until_ns = max(self._excused_until_ns, until_ns)
        self.active = True
