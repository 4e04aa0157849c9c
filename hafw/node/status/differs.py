"""What should be alike on all gateways and is not, by what the nodes report of themselves. Pure.

Nothing moves for it, for people change one node after the other. It is said, with what to type,
and asked about before a group is moved there on purpose.

Each node is compared with what most have; if as many have this as that, with what the ACTIVE node
has: what forwards now is taken for right.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import combinations
from typing import Any

import msgspec

Row = dict[str, Any]

DIFFERS = "which differs from the ACTIVE node in"
"""Of a successor, before the things: `hafw.node.status.survival` says so, `hafw.cli.show.glance`
finds it."""
NAMES_MAX = 3
"""Routes or sysctls that are named; of the others the number is said."""
ALIKE = 1.1
"""Sizes that a kernel derives from its memory differ a little between two equal machines."""


class Difference(msgspec.Struct, frozen=True):
    """`node` differs from `others`: in which thing, in words, and what to type."""

    node: str
    others: tuple[str, ...]
    what: str
    """``policy``, ``cluster.yaml``, ``routes``, ``sizes``, ``MTU``, or the ``MAC address``, which
    should differ."""
    text: str
    do: str
    loses: bool = False
    """What the others reach by a route `node` does not: its flows would end there."""


def find_differences(reports: Iterable[Row]) -> list[Difference]:
    """`reports`: one row of the table ``reports`` a node."""
    rows = sorted(reports, key=lambda row: str(row["of"]))
    gateways = [row for row in rows if row["role"] == "gateway"]
    return [
        *_odd(rows, _file_key, _same_file, "cluster.yaml", _file_words),
        *_odd([r for r in gateways if r["policy"]], _policy_key, _same_policy, "policy",
              _policy_words),
        *_odd([r for r in gateways if r["routes_hash"]], _routes_key, _never, "routes",
              _routes_words),
        *_odd([r for r in gateways if r["sizes"]], _sizes_key, _same_sizes, "sizes",
              _sizes_words),
        *_odd([r for r in gateways if r.get("mtus")], _mtus_key, _same_mtus, "MTU", _mtus_words),
        *_same_macs(rows),
    ]  # fmt: skip


def differences_of(reports: Iterable[Row], node: str, other: str) -> list[Difference]:
    """Of two nodes alone: `node` beside `other`."""
    pair = {row["of"]: row for row in reports if row["of"] in (node, other)}
    if len(pair) < 2:
        return []
    # The other one counts as what is right: it holds the group.
    rows = [{**pair[node], "roles": {}}, {**pair[other], "roles": {"": "ACTIVE"}}]
    return [found for found in find_differences(rows) if found.node == node]


def release_note(reports: Iterable[Row]) -> str:
    """Which node runs which release, while an upgrade is half done; empty if all run one."""
    nodes: dict[str, list[str]] = {}
    for row in sorted(reports, key=lambda row: str(row["of"])):
        if row["release"]:
            nodes.setdefault(row["release"], []).append(row["of"])
    if len(nodes) < 2:
        return ""
    said = ", ".join(f"{release} on {' and '.join(at)}" for release, at in sorted(nodes.items()))
    return f"the nodes run different releases of hafw: {said}"


def _same_macs(rows: list[Row]) -> Iterator[Difference]:
    """Machines cloned with their machine-id: systemd makes the addresses of bonds and bridges of
    it. Switches bring what is for either to the one that spoke last."""
    for one, other in combinations(rows, 2):
        for name, mac in sorted(one["macs"].items()):
            if other["macs"].get(name) == mac:
                row, usual = (one, other) if "ACTIVE" in other["roles"].values() else (other, one)
                yield Difference(
                    row["of"],
                    (usual["of"],),
                    "MAC address",
                    f"{row['of']} has the same MAC address on {name} as {usual['of']}, {mac}: "
                    "packets for one reach the other",
                    f"on {row['of']}: rm /etc/machine-id /var/lib/dbus/machine-id; "
                    "systemd-machine-id-setup; reboot",
                    loses=True,
                )
                break


Words = Callable[[Row, Row], tuple[str, str]]


def _odd(
    rows: list[Row],
    key: Callable[[Row], object],
    same: Callable[[Row, Row], bool],
    what: str,
    words: Words,
) -> list[Difference]:
    """The rows that are not as most are."""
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
            text, do = words(row, usual)
            loses = what == "routes" and not set(usual["route_names"]) <= set(row["route_names"])
            found.append(Difference(row["of"], others, what, text, do, loses))
    return found


def _never(_one: Row, _other: Row) -> bool:
    return False


# ---- cluster.yaml and policy --------------------------------------------------------------------


def _file_key(row: Row) -> object:
    return row["cluster_hash"]


def _same_file(one: Row, other: Row) -> bool:
    """Releases may read one file differently: a new one has more keys. A witness needs no
    `on_role`."""
    if "witness" in (one["role"], other["role"]):
        # The rows of an earlier release's hafwd lack the key.
        hashes = {row.get("witness_hash", row["cluster_hash"]) for row in (one, other)}
        if len(hashes) == 1:
            return True
    return not one["cluster_hash"] or not other["cluster_hash"] or (
        one["release"] != other["release"] and one["cluster_file"] == other["cluster_file"]
    )  # fmt: skip


def _file_words(row: Row, usual: Row) -> tuple[str, str]:
    node, other = row["of"], usual["of"]
    return (
        f"{node} runs with another cluster.yaml than {other}",
        f"copy the right one to both, and restart hafwd on {node}",
    )


def _policy_key(row: Row) -> object:
    return row["policy"]


def _same_policy(one: Row, other: Row) -> bool:
    source = one["policy_source"]
    return bool(source) and source == other["policy_source"]


def _policy_words(row: Row, usual: Row) -> tuple[str, str]:
    node, other = row["of"], usual["of"]
    return (
        f"{node} has another policy in force ({row['policy'][:12]}) than {other} "
        f"({usual['policy'][:12]})",
        f"on {other} or {node}, where policy.yaml is right: hafwctl policy apply",
    )


# ---- routes and sizes ---------------------------------------------------------------------------


def _routes_key(row: Row) -> object:
    return row["routes_hash"]


def _routes_words(row: Row, usual: Row) -> tuple[str, str]:
    node, other = row["of"], usual["of"]
    own, wanted = set(row["route_names"]), set(usual["route_names"])
    remedy = "or name it in cluster.yaml (may_differ)"
    if len(own) != row["routes"] or len(wanted) != usual["routes"]:
        text = f"{node} has other routes than {other} ({row['routes']} and {usual['routes']})"
        return text, f"compare `ip route` and `ip -6 route` on both, {remedy}"
    missing, more = sorted(wanted - own), sorted(own - wanted)
    if missing:
        text = f"{node} lacks {_named('route', missing)}, which {other} has"
        if more:
            text += f", and has {_named('route', more)}"
        return text, f"on {node}: {_route_command(missing[0])}, {remedy}"
    text = f"{node} has {_named('route', more)}, which {other} lacks"
    return text, f"on {other}: {_route_command(more[0])}, {remedy}"


def _route_command(name: str) -> str:
    """What to type where it is missing, if that says it all on any node."""
    if name.startswith("rule "):
        if re.search("own address| [io]if ", name):
            return f"add the {name}"
        family = "ip -6" if "IPv6" in name or ":" in name else "ip"
        return f"{family} rule add {name.removeprefix('rule ').replace('all IPv6', 'all')}"
    to, _, hop = name.partition(" via ")
    if not hop or "," in hop or hop.startswith("fe80:"):
        return f"add the route {name}"
    return f"{'ip -6' if ':' in hop else 'ip'} route add {to} via {hop}"


def _named(thing: str, names: list[str]) -> str:
    listed = ", ".join(names[:NAMES_MAX])
    if len(names) == 1:
        return f"the {listed}" if listed.startswith("rule ") else f"the {thing} {listed}"
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"{len(names)} {thing}s ({listed}{more})"


def _sizes_key(row: Row) -> object:
    return tuple(sorted(row["sizes"].items()))


def _same_sizes(one: Row, other: Row) -> bool:
    return not _other_sizes(one, other)


def _other_sizes(one: Row, other: Row) -> list[str]:
    """What one lacks altogether (IPv6 is off there) is no size."""
    return [
        name
        for name, size in sorted(one["sizes"].items())
        if name in other["sizes"] and not _alike(float(size), float(other["sizes"][name]))
    ]


def _alike(one: float, other: float) -> bool:
    return max(one, other) <= ALIKE * min(one, other)


def _sizes_words(row: Row, usual: Row) -> tuple[str, str]:
    node, other = row["of"], usual["of"]
    names = _other_sizes(row, usual)
    said = [f"{name} is {row['sizes'][name]}" for name in names[:NAMES_MAX]]
    more = f" and {len(names) - NAMES_MAX} more differ" if len(names) > NAMES_MAX else ""
    text = f"on {node} {', '.join(said)}{more}; on {other} " + ", ".join(
        str(usual["sizes"][name]) for name in names[:NAMES_MAX]
    )
    return (
        text,
        f"on {node}: sysctl -w {names[0]}={usual['sizes'][names[0]]}, and in /etc/sysctl.d",
    )


# ---- MTU ----------------------------------------------------------------------------------------


def _mtus_key(row: Row) -> object:
    return tuple(sorted(row["mtus"].items()))


def _same_mtus(one: Row, other: Row) -> bool:
    return not _segments_with_other_mtu(one, other)


def _segments_with_other_mtu(one: Row, other: Row) -> list[str]:
    """Compare only the segments on which both nodes have an interface."""
    return sorted(name for name, mtu in one["mtus"].items() if other["mtus"].get(name, mtu) != mtu)


def _mtus_words(row: Row, usual: Row) -> tuple[str, str]:
    node, other = row["of"], usual["of"]
    names = _segments_with_other_mtu(row, usual)
    pairs = ", ".join(
        f"{name} ({row['mtus'][name]}, not {usual['mtus'][name]})" for name in names[:NAMES_MAX]
    )
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return (
        f"{node} has another MTU than {other} on {pairs}{more}: "
        "connections with large packets may hang after a failover",
        f"set the same MTU on {node} and {other}, with `ip link set INTERFACE mtu N` "
        "and in the network configuration",
    )
