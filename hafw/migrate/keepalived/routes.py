"""Conversion of `virtual_routes` to a group's `routes`. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from ipaddress import IPv4Network, IPv6Network

from pydantic import ValidationError

from hafw.config.roles import ROUTES_MAX, ActiveRoute
from hafw.migrate.keepalived.blocks import Statement
from hafw.migrate.keepalived.plan import Keys, PlannedGroup
from hafw.migrate.keepalived.sources import LeftOutStatement

_KEYS = {
    "to": "to", "via": "via", "gw": "via", "dev": "device", "oif": "device", "src": "source",
    "metric": "metric", "preference": "metric", "table": "table",
}  # fmt: skip
_INSTEAD = "the system's own routes on both gateways, or `ip route` in groups.NAME.on_role"


def add_routes(
    groups: Collection[PlannedGroup],
    segment_of: Mapping[tuple[str, str], str],
    networks: Collection[IPv4Network | IPv6Network],
    left_out: list[LeftOutStatement],
) -> None:
    """Give each group the routes that all of its nodes have, and report the others.

    `segment_of` maps a node's name and interface to the segment's name. `networks` are those of
    the segments.
    """
    taken: set[object] = set()
    for group in groups:
        found: dict[ActiveRoute, dict[str, Statement]] = {}
        refused: list[tuple[Statement, str]] = []
        for node, instance in group.instances:
            for line in instance.routes:
                try:
                    route = _parse_route(line.words)
                except ValueError as error:
                    refused.append((line, str(error)))
                    continue
                device = instance.device if route.device in instance.vmacs else route.device
                device = segment_of.get((node, device or ""), device)
                found.setdefault(route.model_copy(update={"device": device}), {})[node] = line
        nodes = {node for node, _ in group.instances}
        for route, lines in found.items():
            key = route.to, route.metric, route.table
            if lines.keys() != nodes:
                why = "the nodes' files differ in this route, and a group has the same on all"
            elif route.to in networks and route.table == 254:
                why = "it leads to the network of a segment, which has its route already"
            elif key in taken or len(group.routes) >= ROUTES_MAX:
                why = f"a group has at most {ROUTES_MAX} routes, and a destination only one"
            else:
                taken.add(key)
                group.routes.append(route.model_dump(mode="json", exclude_defaults=True))
                continue
            refused += [(line, why) for line in lines.values()]
        left_out += [
            LeftOutStatement(line.file, line.line, "virtual_routes", why, _INSTEAD)
            for line, why in refused
        ]


def _parse_route(words: tuple[str, ...]) -> ActiveRoute:
    """Parse one line of `virtual_routes`. Raises ValueError with the reason for the report."""
    keys: Keys = {}
    rest = (word for word in words if word not in ("no_track", "blackhole", "unicast"))
    for word in rest:
        key, value = (_KEYS[word], next(rest, "")) if word in _KEYS else ("to", word)
        if key in keys:
            raise ValueError("it has several next hops, or an option that `routes` lacks")
        keys[key] = value
    if keys.get("to") in ("default", "default6"):
        is_ipv6 = keys["to"] == "default6" or any(":" in word for word in words)
        keys["to"] = "::/0" if is_ipv6 else "0.0.0.0/0"
    if keys.get("table") == "main":
        del keys["table"]
    try:
        route = ActiveRoute.model_validate(keys)
    except ValidationError as error:
        place = error.errors()[0]["loc"]
        what = f"its value for `{place[0]}`" if place else "this combination of values"
        raise ValueError(f"`routes` does not accept {what}") from None
    if bool(route.via or route.device) == ("blackhole" in words):
        raise ValueError("it must either be a blackhole or have a next hop")
    return route
