"""What of the machine and its files should be alike on all gateways, for the node's report. Shell.

The routes and sysctls are those of the calling thread's network namespace.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from typing import get_args

from hafw.config.model import ClusterConfig, Comparable
from hafw.config.on_role_file import has_commands, without_commands
from hafw.errors import KernelError
from hafw.kernel import sysctl
from hafw.kernel.device_list import mac_of, mtu_of
from hafw.kernel.routes import MAIN, Route, read_routes
from hafw.kernel.rules import Rule, read_rules
from hafw.node.status.facts import HostFacts
from hafw.version import running_version

TABLES_MAX = 8
"""Beside the main one, of those that rules name."""
_ALL = {4: "0.0.0.0/0", 6: "::/0"}
_BUILT_IN = (MAIN, MAIN - 1, MAIN + 1)


class HostReader:
    """Of one node. The files are read when this is made: hafwd runs by what they said then."""

    def __init__(self, config: ClusterConfig, config_file: Path | None, node: str) -> None:
        self._config, self._node = config, node
        self._cluster_file = ""
        self._worded: tuple[object, tuple[str, ...]] = None, ()
        if config_file is not None:
            with suppress(OSError):
                self._cluster_file = _hash(config_file.read_bytes())
        self._cluster_hash = _config_hash(config)
        self._witness_hash = _config_hash(without_commands(config)) if has_commands(config) else ""
        self._release = running_version()

    def read(self) -> HostFacts:
        sizes = {}
        for name in get_args(Comparable):
            if name not in self._config.may_differ.sysctls:
                with suppress(KernelError, ValueError):  # Without IPv6 some are not there.
                    sizes[name] = int(sysctl.read(name.replace(".", "/")))
        words, defaults = None, {}
        with suppress(KernelError):
            rules = read_rules()
            tables = sorted({rule.table for rule in rules}.difference(_BUILT_IN))
            routes = read_routes(tables[:TABLES_MAX])
            defaults = {n: any(r.default and r.family == n for r in routes) for n in (4, 6)}
            if self._worded[0] != (routes, rules):
                self._worded = (routes, rules), self.words(routes, rules)
            words = self._worded[1]
        node = self._config.nodes[self._node]
        devices = {name: port.device for name, port in node.segments.items()}
        mtus = {name: mtu for name, device in devices.items() if (mtu := mtu_of(device))}
        devices |= {name: port.device for name, port in node.links.items()}
        macs = {name: mac for name, device in devices.items() if (mac := mac_of(device))}
        return HostFacts(
            self._release, self._cluster_hash, self._cluster_file, words, defaults, sizes, macs,
            mtus, witness_hash=self._witness_hash,
        )  # fmt: skip

    def words(self, routes: list[Route], rules: list[Rule]) -> tuple[str, ...]:
        """Without the routes that come with an address, should somebody have put one back."""
        config, node = self._config, self._node
        ports = config.nodes[node].segments.values()
        own = {(str(at.network), (port.device,)) for port in ports for at in port.addresses}
        said = [
            route_words(config, node, route)
            for route in routes
            if is_compared(config, route.to)
            and not (route.on_link and (route.to, route.via) in own)
        ]
        return (
            *said,
            *(
                rule_words(config, node, rule)
                for rule in rules
                if is_compared(config, rule.to or rule.source or _ALL[rule.family])
            ),
        )


def is_compared(config: ClusterConfig, to: str) -> bool:
    """Unless cluster.yaml says that routes to this network may differ."""
    wanted = ip_network(to)
    return not any(_covers(network, wanted) for network in config.may_differ.routes)


def _covers(network: IPv4Network | IPv6Network, to: IPv4Network | IPv6Network) -> bool:
    if network.version != to.version or to.prefixlen < network.prefixlen:
        return False
    if network.prefixlen == 0:
        return to.prefixlen == 0
    return to.supernet(new_prefix=network.prefixlen) == network


def route_words(config: ClusterConfig, node: str, route: Route) -> str:
    """As `ip route` has it, but for the device: a segment or a link has another one on each
    gateway, so its name stands there."""
    table = "" if route.table == MAIN else f" table {route.table}"
    if route.kind:
        return f"{route.kind} {route.to}{table}"
    to = "default" if route.default else route.to
    if route.on_link:
        places = _places(config, node)
        via = ", ".join(places.get(device, device) for device in route.via)
        return f"{to} dev {via}{table}"
    return f"{to} via {', '.join(route.via)}{table}"


def rule_words(config: ClusterConfig, node: str, rule: Rule) -> str:
    """As `ip rule` has it, but for devices and for the node's own addresses."""
    own = {
        str(ip_network(address.ip)): f"its own address on {name}"
        for name, port in config.nodes[node].segments.items()
        for address in port.addresses
    }
    places = _places(config, node)
    source = own.get(rule.source, rule.source or ("all" if rule.family == 4 else "all IPv6"))
    said = [
        f"{'not ' if rule.inverted else ''}from {source}",
        f"to {rule.to}" if rule.to else "",
        f"fwmark {rule.mark}" if rule.mark else "",
        f"iif {places.get(rule.iif, rule.iif)}" if rule.iif else "",
        f"oif {places.get(rule.oif, rule.oif)}" if rule.oif else "",
        f"lookup {rule.table}",
    ]
    return "rule " + " ".join(filter(None, said))


def _places(config: ClusterConfig, node: str) -> dict[str, str]:
    """By a device's name on this node: what cluster.yaml calls the place."""
    own = config.nodes[node]
    places = {port.device: name for name, port in own.segments.items()}
    places |= {link.device: name for name, link in own.links.items()}
    return places | {device.on(node): name for name, device in config.devices.items()}


def _config_hash(config: ClusterConfig) -> str:
    """Leave out what is at its default, because a later release has more keys."""
    said = config.model_dump(mode="json", exclude_defaults=True)
    return _hash(json.dumps(said, sort_keys=True).encode())


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]
