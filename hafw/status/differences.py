"""Find the settings that differ between the gateways, from the nodes' reports. Pure.

A difference never moves a group, because operators change one node after the other. It is reported
with a remedy, and shown before a planned move to that node.

Each node is compared with the majority. In a tie, the ACTIVE node is taken to be right.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import combinations

import msgspec

from hafw.base.conditions import Condition, comparison
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.status.model import ReportRow

NAMES_MAX = 3
"""The most routes or sysctls that a text names. The rest are only counted."""
FILES_MAX = 6
"""The most files that a text names."""
TUNNEL_PARTS = ("key", "port", "peers", "allowed addresses")
ALIKE = 1.1
"""The ratio up to which two sysctls count as equal. Sizes that the kernel derives from the memory
differ slightly between equal machines.
"""


class Difference(msgspec.Struct, frozen=True):
    """A setting in which `node` differs from `others`, with its text and remedy."""

    node: str
    others: tuple[str, ...]
    what: str
    """``policy``, ``cluster.yaml``, ``routes``, ``sizes``, ``MTU``, ``shaping``, ``WireGuard``,
    ``ports``, ``files``, ``time zone``, or the ``MAC address``, which should differ."""
    text: str
    do: str
    loses: bool = False
    """True if the node's flows would be dropped, for example because it lacks a route."""
    condition: Condition = UNCLASSIFIED(text="")
    """The difference as a condition, from which `text` and `do` are rendered."""


def _difference(
    node: str, others: tuple[str, ...], what: str, condition: Condition, *, loses: bool
) -> Difference:
    """Return a `Difference` whose text and remedy are rendered from a condition."""
    return Difference(node, others, what, condition.text, condition.remedy(node), loses, condition)


def find_differences(reports: Iterable[ReportRow]) -> list[Difference]:
    """Return all differences between the nodes, given one report row for each."""
    rows = sorted(reports, key=lambda row: row["of"])
    gateways = [row for row in rows if row["role"] == "gateway"]
    return [
        *_find_outliers(rows, _file_key, _same_file, "cluster.yaml", _file_condition),
        *_find_outliers([r for r in gateways if r["policy"]], _policy_key, _same_policy, "policy",
              _policy_condition),
        *_find_outliers([r for r in gateways if r["routes_hash"]], _routes_key, _never, "routes",
              _routes_condition),
        *_find_outliers([r for r in gateways if r["sizes"]], _sizes_key, _same_sizes, "sizes",
              _sizes_condition),
        *_find_outliers([r for r in gateways if r.get("mtus")], _mtus_key, _same_mtus, "MTU",
              _mtus_condition),
        *_find_outliers([r for r in gateways if r.get("shapers") is not None], _shapers_key,
              _never, "shaping", _shapers_condition),
        *_same_macs(rows),
        *_tunnel_differences(gateways),
        *_port_differences(gateways),
        *_file_differences(gateways),
        *_find_outliers([row for row in gateways if _time_zone(row)], _time_zone, _never,
              "time zone", _time_zone_condition),
    ]  # fmt: skip


def differences_of(reports: Iterable[ReportRow], node: str, other: str) -> list[Difference]:
    """Return how `node` differs from `other`, or nothing if either has no report."""
    pair = {row["of"]: row for row in reports if row["of"] in (node, other)}
    if len(pair) < 2:
        return []
    # `other` holds the group, so it is the reference.
    rows: list[ReportRow] = [{**pair[node], "roles": {}}, {**pair[other], "roles": {"": "ACTIVE"}}]
    return [found for found in find_differences(rows) if found.node == node]


def different_releases(reports: Iterable[ReportRow]) -> Condition | None:
    """Return a note on which node runs which release, if they do not all run the same."""
    nodes: dict[str, list[str]] = {}
    for row in sorted(reports, key=lambda row: row["of"]):
        if row["release"]:
            nodes.setdefault(row["release"], []).append(row["of"])
    if len(nodes) < 2:
        return None
    text = ", ".join(
        f"{release} on {' and '.join(names)}" for release, names in sorted(nodes.items())
    )
    return comparison.RELEASES_DIFFER(text=text)


def _same_macs(rows: list[ReportRow]) -> Iterator[Difference]:
    """Yield a difference for each pair of nodes that share a MAC address.

    This happens to machines cloned with their machine-id, from which systemd derives the addresses
    of bonds and bridges. Switches then send the frames for both to whichever sent last.
    """
    for first, other in combinations(rows, 2):
        for name, mac in sorted(first["macs"].items()):
            if other["macs"].get(name) == mac:
                row, usual = (
                    (first, other) if "ACTIVE" in other["roles"].values() else (other, first)
                )
                same = comparison.SAME_MAC(
                    peer=row["of"], other=usual["of"], link=name, address=mac
                )
                yield _difference(row["of"], (usual["of"],), "MAC address", same, loses=True)
                break


def _find_outliers(
    rows: list[ReportRow],
    key: Callable[[ReportRow], object],
    same: Callable[[ReportRow, ReportRow], bool],
    what: str,
    describe: Callable[[ReportRow, ReportRow], Condition],
) -> list[Difference]:
    """Return a difference for each node whose `key` is not that of the majority.

    A node is exempt if `same` considers it equivalent to the majority.
    """
    if not rows:
        return []
    counts = Counter(key(row) for row in rows)
    usual = max(
        rows,
        key=lambda row: (
            counts[key(row)],
            "ACTIVE" in row["roles"].values(),
            row["role"] == "gateway",
        ),
    )
    others = tuple(row["of"] for row in rows if key(row) == key(usual))
    found = []
    for row in rows:
        if key(row) != key(usual) and not same(row, usual):
            loses = what == "routes" and _lacks_routes(row, usual)
            found.append(_difference(row["of"], others, what, describe(row, usual), loses=loses))
    return found


def _never(_one: ReportRow, _other: ReportRow) -> bool:
    """Return False, for settings in which no difference is tolerated."""
    return False


# ---- cluster.yaml and policy --------------------------------------------------------------------


def _file_key(row: ReportRow) -> object:
    """Return the value by which the nodes' cluster.yaml is compared."""
    return row["cluster_hash"]


def _same_file(row: ReportRow, other: ReportRow) -> bool:
    """Return True if two nodes' cluster.yaml are equivalent although their hashes differ.

    Different releases may hash one file differently, and a witness needs no `on_role`.
    """
    if "witness" in (row["role"], other["role"]):
        hashes = {row["witness_hash"] for row in (row, other)}
        if len(hashes) == 1:
            return True
    return not row["cluster_hash"] or not other["cluster_hash"] or (
        row["release"] != other["release"] and row["cluster_file"] == other["cluster_file"]
    )  # fmt: skip


def _file_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node whose cluster.yaml differs from that of `usual`."""
    return comparison.CLUSTER_FILE_DIFFERS(peer=row["of"], other=usual["of"])


def _policy_key(row: ReportRow) -> object:
    """Return the value by which the nodes' policies are compared."""
    return row["policy"]


def _same_policy(row: ReportRow, other: ReportRow) -> bool:
    """Return True if two nodes compiled their policies from identical files."""
    source = row["policy_source"]
    return bool(source) and source == other["policy_source"]


def _policy_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node whose policy differs from that of `usual`."""
    return comparison.POLICY_DIFFERS(
        peer=row["of"],
        other=usual["of"],
        digest=(row["policy"] or "")[:12],
        other_digest=(usual["policy"] or "")[:12],
    )


# ---- routes and sizes ---------------------------------------------------------------------------


def _routes_key(row: ReportRow) -> object:
    """Return the value by which the nodes' routes are compared."""
    return row["routes_hash"]


def _lacks_routes(row: ReportRow, usual: ReportRow) -> bool:
    """Return True if a node lacks a route of `usual`. A long report has only their number."""
    if not usual["route_names"]:
        return (row["routes"] or 0) < (usual["routes"] or 0)
    return not set(usual["route_names"]) <= set(row["route_names"])


def _routes_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition that names the routes which a node lacks or has in excess."""
    node = row["of"]
    other = usual["of"]
    own = set(row["route_names"])
    wanted = set(usual["route_names"])
    if len(own) != row["routes"] or len(wanted) != usual["routes"]:
        return comparison.ROUTES_DIFFER(
            peer=node, other=other, count=row["routes"] or 0, other_count=usual["routes"] or 0
        )
    missing = sorted(wanted - own)
    more = sorted(own - wanted)
    first = (missing or more)[0]
    command = _route_command(first)
    route = _name_some("route", [first])
    if missing:
        return comparison.ROUTES_LACKING(
            peer=node,
            other=other,
            what=_name_some("route", missing),
            text=_name_some("route", more) if more else "",
            command=command,
            route=route,
        )
    return comparison.ROUTES_EXTRA(
        peer=node, other=other, what=_name_some("route", more), command=command, route=route
    )


def _route_command(name: str) -> str:
    """Return the command that adds a route or rule; empty if it would differ from node to node."""
    if name.startswith("rule "):
        if re.search("own address| [io]if ", name):
            return ""
        family = "ip -6" if "IPv6" in name or ":" in name else "ip"
        return f"{family} rule add {name.removeprefix('rule ').replace('all IPv6', 'all')}"
    destination, _, hop = name.partition(" via ")
    if not hop or "," in hop or hop.startswith("fe80:"):
        return ""
    return f"{'ip -6' if ':' in hop else 'ip'} route add {destination} via {hop}"


def _name_some(thing: str, names: list[str]) -> str:
    """Return a phrase that lists the first few names, such as ``5 routes (a, b, c and 2
    more)``.
    """
    listed = ", ".join(names[:NAMES_MAX])
    if len(names) == 1:
        return f"the {listed}" if listed.startswith("rule ") else f"the {thing} {listed}"
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"{len(names)} {thing}s ({listed}{more})"


def _sizes_key(row: ReportRow) -> object:
    """Return the value by which the nodes' sysctls are compared."""
    return tuple(sorted(row["sizes"].items()))


def _same_sizes(row: ReportRow, other: ReportRow) -> bool:
    """Return True if two nodes' sysctls are equal within the tolerance."""
    return not _differing_sysctls(row, other)


def _differing_sysctls(row: ReportRow, other: ReportRow) -> list[str]:
    """Return the names of the sysctls that differ. One that a node lacks is ignored."""
    return [
        name
        for name, size in sorted(row["sizes"].items())
        if name in other["sizes"] and not _nearly_equal(float(size), float(other["sizes"][name]))
    ]


def _nearly_equal(first: float, other: float) -> bool:
    """Return True if two numbers differ by at most the ratio `ALIKE`."""
    return max(first, other) <= ALIKE * min(first, other)


def _sizes_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node whose sysctls differ from those of `usual`."""
    names = _differing_sysctls(row, usual)
    return comparison.SYSCTLS_DIFFER(
        peer=row["of"],
        other=usual["of"],
        what=", ".join(f"{name} is {row['sizes'][name]}" for name in names[:NAMES_MAX]),
        text=", ".join(str(usual["sizes"][name]) for name in names[:NAMES_MAX]),
        count=len(names[NAMES_MAX:]),
        sysctl=names[0],
        size=usual["sizes"][names[0]],
    )


# ---- shaping ------------------------------------------------------------------------------------


def _shapers_key(row: ReportRow) -> object:
    """Return the value by which the nodes' queueing disciplines are compared."""
    return tuple(sorted((row["shapers"] or {}).items()))


def _shapers_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for the first segment on which a node is shaped differently."""
    own = row["shapers"] or {}
    wanted = usual["shapers"] or {}
    segment = min(name for name, _ in own.items() ^ wanted.items())
    return comparison.SHAPERS_DIFFER(
        peer=row["of"],
        other=usual["of"],
        segment=segment,
        what=own.get(segment, "no shaper"),
        text=wanted.get(segment, "no shaper"),
    )


# ---- MTU ----------------------------------------------------------------------------------------


def _mtus_key(row: ReportRow) -> object:
    """Return a node's MTUs as sorted (name, MTU) pairs, so that nodes can be compared."""
    return tuple(sorted(row["mtus"].items()))


def _same_mtus(row: ReportRow, other: ReportRow) -> bool:
    """Return True if two nodes have equal MTUs on all segments and links that they share."""
    return not _networks_with_other_mtu(row, other)


def _networks_with_other_mtu(row: ReportRow, other: ReportRow) -> list[str]:
    """Return the shared segments and links on which two nodes have different MTUs."""
    return sorted(name for name, mtu in row["mtus"].items() if other["mtus"].get(name, mtu) != mtu)


def _mtus_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node whose MTUs differ from those of `usual`."""
    node = row["of"]
    other = usual["of"]
    names = _networks_with_other_mtu(row, usual)
    pairs = ", ".join(
        f"{name} ({row['mtus'][name]}, not {usual['mtus'][name]})" for name in names[:NAMES_MAX]
    )
    return comparison.MTUS_DIFFER(peer=node, other=other, what=pairs, count=len(names[NAMES_MAX:]))


# ---- services -----------------------------------------------------------------------------------


def _tunnel_differences(gateways: list[ReportRow]) -> Iterator[Difference]:
    """Yield the differences of each WireGuard tunnel, among the gateways that have it."""
    owners: dict[str, list[ReportRow]] = {}
    for row in gateways:
        for device in row.get("serving", {}).get("wireguard", {}):
            owners.setdefault(device, []).append(row)
    for device, rows in owners.items():
        key = partial(_tunnel_key, device)
        yield from _find_outliers(
            rows, key, _never, "WireGuard", partial(_tunnel_condition, device)
        )


def _tunnel_key(device: str, row: ReportRow) -> tuple[str, ...]:
    """Return the hashes of a node's tunnel, in the order of `TUNNEL_PARTS`."""
    hashes = row["serving"]["wireguard"][device]["hashes"]
    return tuple(hashes.get(part, "") for part in TUNNEL_PARTS)


def _tunnel_condition(device: str, row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node whose tunnel differs from that of `usual`."""
    hashes = zip(TUNNEL_PARTS, _tunnel_key(device, row), _tunnel_key(device, usual), strict=True)
    parts = [part for part, own, wanted in hashes if own != wanted]
    return comparison.WIREGUARD_DIFFERS(
        peer=row["of"],
        other=usual["of"],
        device=device,
        group=usual["serving"]["wireguard"][device]["group"],
        what=" and ".join(parts),
    )


def differing_files(one: Mapping[str, list[str]], other: Mapping[str, list[str]]) -> list[str]:
    """Return the paths whose files differ between two gateways, given their digests.

    If either has had to combine some digests under "", a path that it lacks may be among those.
    """
    paths = []
    for path in sorted({*one, *other}):
        is_combined = any(path not in digests and "" in digests for digests in (one, other))
        if set(one.get(path, ())).isdisjoint(other.get(path, ())):
            paths.append("" if is_combined else path)
    named = [path for path in paths if path]
    return ["one of many other files"] if paths and not named else named


def _file_differences(gateways: list[ReportRow]) -> Iterator[Difference]:
    """Yield the differences in the files that each service reads but no revision carries."""
    owners: dict[str, list[ReportRow]] = {}
    for row in gateways:
        for service in row.get("serving", {}).get("other_files", {}):
            owners.setdefault(service, []).append(row)
    for service, rows in owners.items():
        key = partial(_files_key, service)
        same = partial(_same_files, service)
        yield from _find_outliers(rows, key, same, "files", partial(_files_condition, service))


def _digests(service: str, row: ReportRow) -> dict[str, list[str]]:
    """Return the digests of the other files that a service reads on a node."""
    return row["serving"]["other_files"][service]["digests"]


def _files_key(service: str, row: ReportRow) -> object:
    """Return the value by which the nodes' other files of a service are compared."""
    return str(sorted(_digests(service, row).items()))


def _same_files(service: str, row: ReportRow, other: ReportRow) -> bool:
    """Return True if a service's other files are alike on two nodes."""
    return not differing_files(_digests(service, row), _digests(service, other))


def _files_condition(service: str, row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node on which a service reads other files than on `usual`."""
    paths = differing_files(_digests(service, row), _digests(service, usual))
    return comparison.UNLISTED_FILES_DIFFER(
        peer=row["of"],
        other=usual["of"],
        service=service,
        groups=usual["serving"]["other_files"][service]["groups"],
        what=", ".join(paths[:FILES_MAX]),
        count=len(paths[FILES_MAX:]),
    )


def _port_differences(gateways: list[ReportRow]) -> Iterator[Difference]:
    """Yield a difference for each gateway that lacks a server which another gateway has."""
    rows = [row for row in gateways if "ports" in row.get("serving", {})]
    for row in rows:
        for other in rows:
            if missing := _missing_ports(row, other):
                condition = comparison.PORTS_NOT_LISTENING(
                    peer=row["of"],
                    other=other["of"],
                    what=", ".join(missing[:NAMES_MAX]),
                    count=len(missing[NAMES_MAX:]),
                )
                yield _difference(row["of"], (other["of"],), "ports", condition, loses=False)
                break


def _missing_ports(row: ReportRow, other: ReportRow) -> list[str]:
    """Return the ports of `other` that a node lacks, except those that may follow the role."""
    if row["policy"] != other["policy"] and not _same_policy(row, other):
        return []  # A node reports only the ports that its own policy opens.
    own = row["serving"]
    theirs = other["serving"]
    expected = {*own.get("standby_ports", ()), *theirs.get("standby_ports", ())}
    expected.intersection_update(theirs.get("steady_ports", ()))
    return sorted(expected.difference(own["ports"]))


def _time_zone(row: ReportRow) -> str:
    """Return a node's offsets from UTC, or "" if it does not report them."""
    return row.get("serving", {}).get("time_zone", "")


def _time_zone_condition(row: ReportRow, usual: ReportRow) -> Condition:
    """Return the condition for a node whose time zone differs from that of `usual`."""
    return comparison.TIME_ZONES_DIFFER(
        peer=row["of"], other=usual["of"], what=_time_zone(row), text=_time_zone(usual)
    )
