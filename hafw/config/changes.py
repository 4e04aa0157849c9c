"""Compare two versions of cluster.yaml, and say how each difference takes effect. Pure.

`RULES` classifies every key of the schema. A few changes depend on more than their key, such as a
VIP that passes to another group; `compare_configs` adds those.

Nodes take a new file one after the other, and one of them may never take it. A change is therefore
refused if a node with the old file and a node with the new one could both answer for an address,
or could not talk to each other.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any, NamedTuple

from hafw.base.human import first_few
from hafw.config.balance import handoff_segments, segments_without_ipv4_handoff
from hafw.config.fields import Model
from hafw.config.lease_changes import group_resources, moved_between_groups
from hafw.config.link_addresses import readdressed_node, separated_pairs
from hafw.config.model import ClusterConfig
from hafw.config.provider_entries import is_derived
from hafw.config.replicas import omitted_groups
from hafw.config.sections import GroupConfig
from hafw.config.vlan_entries import follows_from_vlans


class Effect(StrEnum):
    """How a change takes effect, from the least to the most disruptive."""

    LIVE = "live"
    RESTART = "restart"
    REFUSED = "refused"


class Rule(NamedTuple):
    """How the change of a key takes effect, and why if it is not live."""

    effect: Effect
    reason: str = ""


class ConfigChange(NamedTuple):
    """One difference between two files. `text` is a sentence that quotes no command or URL."""

    path: str
    text: str
    effect: Effect
    reason: str = ""


_STOP_ALL = (
    "stop hafwd on all nodes, run hafwctl config apply --local with the new file on each, and "
    "start them again"
)
_LIVE = Rule(Effect.LIVE)
_AT_START = Rule(Effect.RESTART, "the daemons read it only when they start")
_MEMBERS = Rule(Effect.RESTART, "the daemons read the members and links only when they start")
_APART = Rule(Effect.REFUSED, f"nodes with the old and the new value cannot talk; {_STOP_ALL}")
_IDENTITY = Rule(Effect.REFUSED, "remove the node in one revision, and add it again in the next")
_CANDIDATE = Rule(Effect.RESTART, "a gateway must hand the group over before it leaves the order")
_RENAMED = Rule(Effect.RESTART, "the daemons know a running group by its name")
_NEW_LINE = Rule(Effect.RESTART, "the line's interface is created anew")
_HANDOFF = Rule(
    Effect.RESTART, "hafw-syncd must restart, and flows that it has handed off would lose packets"
)
_TWO_GROUPS = Rule(
    Effect.REFUSED,
    "two groups would use it while the nodes' files differ; remove it in one revision, and add it "
    "in the next",
)
_UNREPLICATED = Rule(
    Effect.REFUSED,
    "no group can be handed over without replication; change sync.enabled in a revision of its "
    f"own while no group is balanced, or {_STOP_ALL}",
)

RULES: dict[str, Rule] = {
    "name": _APART,
    "quorum": Rule(Effect.REFUSED, f"the two modes do not exclude each other; {_STOP_ALL}"),
    "nodes.*": _MEMBERS,
    "nodes.*.id": _IDENTITY,
    "nodes.*.role": _IDENTITY,
    "nodes.*.links": _MEMBERS,
    "nodes.*.segments.*": _LIVE,
    "nodes.*.segments.*.device": Rule(Effect.RESTART, "the group's interfaces are created anew"),
    "nodes.*.segments.*.addresses": _LIVE,
    "nodes.*.segments.*.accept_ra": _LIVE,
    "nodes.*.segments.*.stands_for": _LIVE,
    "groups.*": _LIVE,
    "groups.*.index": Rule(Effect.REFUSED, f"the group would have two leases; {_STOP_ALL}"),
    "groups.*.vrid": Rule(Effect.RESTART, "the group's interfaces are created anew"),
    "groups.*.order": _LIVE,
    "groups.*.preempt_after_s": _LIVE,
    "groups.*.vips": _LIVE,
    "groups.*.networks": _LIVE,
    "groups.*.announce": _LIVE,
    "groups.*.health_port": _LIVE,
    "groups.*.aws": _LIVE,
    "groups.*.own_next_hop": _LIVE,
    "groups.*.own_mac": _LIVE,
    "groups.*.send_from_virtual_mac": _LIVE,
    "groups.*.proxy_arp": _LIVE,
    "groups.*.ignore_conflicts": _LIVE,
    "groups.*.upstream": _LIVE,
    "groups.*.optional_segments": _LIVE,
    "groups.*.segment_weights": _LIVE,
    "groups.*.balance": _HANDOFF,
    "groups.*.weights": _LIVE,
    "groups.*.handoff_packets": _LIVE,
    "groups.*.addresses": _LIVE,
    "groups.*.routes": _LIVE,
    "groups.*.systemd_target": _LIVE,
    "groups.*.on_role": _LIVE,
    "devices": _LIVE,
    "vlans": _LIVE,
    "providers.*": _LIVE,
    "providers.*.segment": _NEW_LINE,
    "providers.*.mac": _NEW_LINE,
    "providers.*.dhcp": _LIVE,
    "providers.*.pppoe": _LIVE,
    "providers.*.address": _LIVE,
    "providers.*.router": _LIVE,
    "providers.*.name_servers": _LIVE,
    "providers.*.delegate": _LIVE,
    "providers.*.prefix_length": _LIVE,
    "providers.*.client_id": _LIVE,
    "providers.*.vendor_class": _LIVE,
    "providers.*.duid": _LIVE,
    "providers.*.group": _LIVE,
    "routes": _LIVE,
    "shaping": _LIVE,
    "checks": _LIVE,
    "services": _LIVE,
    "quiet_segments": _LIVE,
    "routed.segments.*": _LIVE,
    "routed.segments.*.networks": _LIVE,
    "routed.links": _MEMBERS,
    "routed.daemon": _LIVE,
    "routed.daemon_socket": _LIVE,
    "routed.relay_port": _APART,
    "shards": _LIVE,
    "vrf": _LIVE,
    "lease.heartbeat_ms": _AT_START,
    "lease.lease_ms": _AT_START,
    "lease.port": _APART,
    "lease.multicast": _AT_START,
    "lease.announce_interval_s": _AT_START,
    "lease.alone_after_s": _AT_START,
    "sync.port": _APART,
    "sync.snapshot_port": _APART,
    "sync.multicast": _AT_START,
    "sync.transport": _AT_START,
    "sync.segments": _LIVE,
    "sync.gather_ms": _LIVE,
    "sync.postpone": _LIVE,
    "sync.beacon_ms": _AT_START,
    "sync.ring_datagrams": _AT_START,
    "sync.hold_s": _AT_START,
    "sync.refresh_s": _AT_START,
    "sync.delay_s": _AT_START,
    "sync.enabled": _LIVE,
    "raft.port": _APART,
    "cpus": _AT_START,
    "damping": _AT_START,
    "may_differ": _LIVE,
    "notify": _LIVE,
    "acknowledged": _LIVE,
    "metrics": _LIVE,
    "api": _LIVE,
    "accounting": _LIVE,
    "self_test": _LIVE,
    "fast_path": _LIVE,
    "policy": _LIVE,
    "repair_policy": _LIVE,
}
"""The rule of each key, where ``*`` stands for a name. A rule covers all keys below it, except
that one which ends in ``*`` covers only adding and removing the whole entry.
"""
_UNQUOTED = ("on_role", "command", "http", "webhook")
"""The keys whose values often hold a secret."""


def compare_configs(old: ClusterConfig, new: ClusterConfig) -> list[ConfigChange]:
    """Return the differences between two configurations. Only their meaning is compared."""
    changes = [
        ConfigChange(".".join(path), _describe(path, before, after), *rule)
        for path, before, after in _differences((), old, new)
        if not is_derived(path, before, after, (old, new))
        and not follows_from_vlans(path, before, after, (old, new))
        for rule in [_rule_for(path, before, after)]
    ]
    readdressed = readdressed_node(old, new)
    if readdressed:
        changes = _with_live_links(changes, readdressed)
    changes += [*_moved_between_groups(old, new), *_reused_ids(old, new)]
    changes += _converted_segments(old, new)
    changes += _converted_links(old, new)
    if overall_effect(changes) is Effect.LIVE:
        changes += _handoff_changes(old, new)
    if not readdressed:
        changes += _cut_links(old, new, _without_live_address(old))
    elif overall_effect(changes) is Effect.RESTART:
        changes += _cut_links(old, new, "change the address in a revision that needs no restart")
    if overall_effect(changes) is Effect.RESTART and not (old.sync.enabled and new.sync.enabled):
        text = "the change needs a rolling restart, and sync.enabled is false before or after it"
        changes.append(ConfigChange("sync.enabled", text, *_UNREPLICATED))
    return changes


def overall_effect(changes: Iterable[ConfigChange]) -> Effect:
    """Return the most disruptive effect of the changes; without any it is LIVE."""
    return max((change.effect for change in changes), key=list(Effect).index, default=Effect.LIVE)


def rule_of(path: tuple[str, ...]) -> Rule | None:
    """Return the rule for a key, or None if `RULES` has none."""
    for pattern, rule in RULES.items():
        parts = pattern.split(".")
        covers = len(path) == len(parts) or (len(path) > len(parts) and parts[-1] != "*")
        if covers and all(part in ("*", key) for part, key in zip(parts, path, strict=False)):
            return rule
    return None


def replication_settings(config: ClusterConfig) -> object:
    """Return a comparable value of the settings that hafw-syncd reads only when it starts."""
    return (
        config.name,
        {name: (node.id, node.role) for name, node in config.nodes.items()},
        {name: node.links for name, node in config.nodes.items() if node.role == "gateway"},
        config.sync.model_copy(update={"segments": None, "gather_ms": 0, "postpone": True}),
        config.cpus,
        config.vrf,
        config.uses_fast_path and (config.fast_path.flows_max, config.accounts_flows),
        {
            name: (group.index, group.is_balanced and _handoff_settings(config, group))
            for name, group in config.groups.items()
        },
    )


def restarts_syncd(old: ClusterConfig, new: ClusterConfig, node_name: str) -> bool:
    """Return True if a node's hafw-syncd must restart to take the new configuration."""
    has_other_groups = omitted_groups(old, node_name) != omitted_groups(new, node_name)
    return has_other_groups or replication_settings(old) != replication_settings(new)


def raft_settings(config: ClusterConfig) -> object:
    """Return a comparable value of the members and groups that hafw-raftd proposes."""
    return (
        {name: (node.id, node.role, node.links) for name, node in config.nodes.items()},
        {
            name: (group.index, group.order, group.preempt_after_s)
            for name, group in config.groups.items()
        },
    )


def _handoff_settings(config: ClusterConfig, group: GroupConfig) -> object:
    """Return a comparable value of all that `sync.handoff.settings` derives for a group."""
    segments = handoff_segments(config, group)
    groups = config.groups.values()
    return (
        group.vrid, group.handoff_packets, config.lease.heartbeat_ms,
        {segment: any(segment in group.own_next_hop for group in groups) for segment in segments},
        {
            name: (
                [config.nodes[name].segments[segment].device for segment in segments],
                [config.nodes[name].segments[segment].addresses for segment in segments],
                segments_without_ipv4_handoff(config, name, group),
            )
            for name in group.order
        },
        bool(config.may_differ.routes) or any(group.routes or group.addresses for group in groups),
    )  # fmt: skip


def _differences(
    path: tuple[str, ...], old: Any, new: Any
) -> Iterator[tuple[tuple[str, ...], Any, Any]]:
    """Yield the path and both values of each difference. A missing value is None."""
    if isinstance(old, Model) and isinstance(new, Model):
        old = vars(old)
        new = vars(new)
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _differences((*path, key), old.get(key), new.get(key))
    elif old != new:
        yield path, old, new


def _rule_for(path: tuple[str, ...], old: Any, new: Any) -> Rule:
    """Return the rule for one difference."""
    if path[::2] == ("groups", "order") and len(path) == 3 and set(old) - set(new):
        return _CANDIDATE
    if path == ("quorum",) and "two-node" not in (old, new):
        return _AT_START if "strict" in (old, new) else _LIVE
    return rule_of(path) or _AT_START


def _describe(path: tuple[str, ...], old: Any, new: Any) -> str:
    """Return a sentence about one difference."""
    key = ".".join(path)
    values = [old, new]
    lists = [value for value in values if isinstance(value, list | tuple)]
    values += [item for items in lists for item in items]
    if path[-1] in _UNQUOTED or path[-2:-1] in [(unquoted,) for unquoted in _UNQUOTED]:
        return f"{key} changes"
    if path[0] == "services" and path[2:] in (("check",), ("reload",), ("status",)):
        return f"{key} changes"
    if any(isinstance(value, Model) for value in values):
        return f"{key} {'is added' if not old else 'is removed' if not new else 'changes'}"
    if len(lists) == 2 and set(old) != set(new):
        parts = (
            ("gets", [str(item) for item in new if item not in old]),
            ("loses", [str(item) for item in old if item not in new]),
        )
        return f"{key} " + " and ".join(
            f"{verb} {first_few(items)}" for verb, items in parts if items
        )
    if old is None or new is None:
        return f"{key} is removed" if new is None else f"{key} is set to {_text(new)}"
    return f"{key} changes from {_text(old)} to {_text(new)}"


def _text(value: Any) -> str:
    """Return a value in the notation of the file."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(str, value))}]"
    return str(value).lower() if isinstance(value, bool) else str(value)


def _moved_between_groups(old: ClusterConfig, new: ClusterConfig) -> Iterator[ConfigChange]:
    """Yield a change for each index that gets another name, and whatever changes its group."""
    names = {group.index: name for name, group in old.groups.items()}
    for name, group in new.groups.items():
        if name not in old.groups and group.index in names:
            text = f"index {group.index} passes from group {names[group.index]} to group {name}"
            yield ConfigChange(f"groups.{name}.index", text, *_RENAMED)
    new_names = {group.index: name for name, group in new.groups.items()}
    before = group_resources(old)
    after = group_resources(new)
    for what in moved_between_groups(before, after):
        giver = names[before[what]]
        taker = new_names[after[what]]
        if giver != taker:  # Otherwise the group's index changes, which has its own rule.
            text = f"{what} passes from group {giver} to group {taker}"
            yield ConfigChange(f"groups.{taker}", text, *_TWO_GROUPS)


def _with_live_links(changes: list[ConfigChange], node: str) -> list[ConfigChange]:
    """Make the changes of a node's links live. See `hafw.config.link_addresses`."""
    prefix = f"nodes.{node}.links."
    return [
        ConfigChange(change.path, change.text, *_LIVE)
        if change.path.startswith(prefix)
        else change
        for change in changes
    ]


def _without_live_address(config: ClusterConfig) -> str:
    """Return the ways to change links that no single revision can change."""
    ways = ["keep one link unchanged, which you may add in an earlier revision"]
    if len(config.nodes) >= 3:
        if config.segment_links:
            ways.append("or change only one node's address on a segment per revision")
        elif any(node.role == "witness" for node in config.nodes.values()):
            ways.append("or change only the witness's addresses")
    return "; ".join([*ways, f"or {_STOP_ALL}"])


def _cut_links(old: ClusterConfig, new: ClusterConfig, advice: str) -> Iterator[ConfigChange]:
    """Yield a refusal for two nodes that keep no link with the same addresses."""
    for first, other in separated_pairs(old, new):
        text = f"{first} and {other} keep no link with the same addresses"
        yield ConfigChange(f"nodes.{other}.links", text, Effect.REFUSED, advice)


def _converted_links(old: ClusterConfig, new: ClusterConfig) -> Iterator[ConfigChange]:
    """Yield a change for each link that keeps its interface while a segment joins or leaves it."""
    reason = "remove the link in one revision, and add it again in the next"
    for link in sorted(old.segment_links.keys() ^ new.segment_links.keys()):
        for name in sorted(old.nodes.keys() & new.nodes.keys()):
            before = old.nodes[name].links.get(link)
            after = new.nodes[name].links.get(link)
            if new.nodes[name].segments and before and after and before.device == after.device:
                verb = "begins" if link in new.segment_links else "ceases"
                text = f"link {link} {verb} to share its interface with a segment"
                yield ConfigChange(f"nodes.{name}.links.{link}", text, Effect.REFUSED, reason)
                break


def _converted_segments(old: ClusterConfig, new: ClusterConfig) -> Iterator[ConfigChange]:
    """Yield a change for each segment that stays, and becomes routed or ceases to be."""
    for name in sorted(old.routed.segments.keys() ^ new.routed.segments.keys()):
        if all(
            any(name in node.segments for node in config.nodes.values()) for config in (old, new)
        ):
            text = f"segment {name} {'is no longer' if name in old.routed.segments else 'becomes'}"
            yield ConfigChange(
                f"routed.segments.{name}", f"{text} routed", *RULES["groups.*.vrid"]
            )


def _reused_ids(old: ClusterConfig, new: ClusterConfig) -> Iterator[ConfigChange]:
    """Yield a change for each new node that has the id of another node of the old file."""
    names = {node.id: name for name, node in old.nodes.items()}
    for name, node in new.nodes.items():
        if name not in old.nodes and node.id in names:
            text = f"id {node.id} passes from {names[node.id]} to {name}"
            yield ConfigChange(f"nodes.{name}.id", text, *_IDENTITY)


def _handoff_changes(old: ClusterConfig, new: ClusterConfig) -> list[ConfigChange]:
    """Return a change if hafw-syncd would restart while a group is balanced."""
    balanced = [
        name for name, group in old.groups.items() if group.is_balanced and old.sync.enabled
    ]
    if not any(
        restarts_syncd(old, new, node) for name in balanced for node in old.groups[name].order
    ):
        return []
    text = f"the change concerns the hand-off of the balanced group {balanced[0]}"
    return [ConfigChange(f"groups.{balanced[0]}.balance", text, *_HANDOFF)]
