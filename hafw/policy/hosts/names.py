"""Replace the names from hosts.yaml in a policy by what they stand for (ADR 0088). Pure.

This happens before the policy is validated, so the compiler, the lints and the model see only MACs
and addresses. A sender is known by its MACs. A receiver is known only by its addresses, and a
device can give itself more of them. Where a missing address would let a packet pass, the name
therefore stands for every address that the device could have.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from ipaddress import IPv4Network, IPv6Network
from typing import Any

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.config.document import PROBLEMS_MAX, Document, in_file_order, locate
from hafw.config.model import ClusterConfig
from hafw.config.parsed import Path_
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.hosts.document import HostsDocument
from hafw.policy.schema.addresses import mac_text
from hafw.policy.schema.macs import ethernet_segments

_Network = IPv4Network | IPv6Network
_ADDRESS_KEYS = ("source", "except_source", "destination", "except_destination")
_EVERYTHING = {4: "0.0.0.0/0", 6: "::/0"}


def host_networks(cluster: ClusterConfig) -> dict[str, list[_Network]]:
    """Return the networks of each Ethernet segment that cluster.yaml knows."""
    found: dict[str, set[_Network]] = {segment: set() for segment in ethernet_segments(cluster)}
    for node in cluster.nodes.values():
        for segment, networks in segment_networks(cluster, node).items():
            found.get(segment, set()).update(networks)
    return {segment: sorted(networks, key=str) for segment, networks in found.items()}


def with_names_resolved(
    document: Document, hosts: HostsDocument, cluster: ClusterConfig | None
) -> tuple[Document, list[str]]:
    """Return a policy that needs no hosts.yaml, and warnings about it. Raises ConfigError.

    Without `cluster`, a destination is only the declared addresses, and must not be compiled.
    """
    if not hosts.identities:
        return document, []
    resolver = _Resolver(document, hosts, cluster)
    value = resolver.resolved()
    if resolver.problems:
        raise ConfigError(document.file, in_file_order(resolver.problems[:PROBLEMS_MAX]))
    return replace(document, value=value), list(resolver.warnings)


class _Resolver:
    """One pass over a policy that is not validated yet. It passes on what it does not know."""

    def __init__(
        self, document: Document, hosts: HostsDocument, cluster: ClusterConfig | None
    ) -> None:
        self._document = document
        self._identities = hosts.identities
        self._cluster = cluster
        self._lists = _mapping(document.value.get("addresses"))
        self._members = {
            name: members
            for name, listed in self._lists.items()
            if (members := self._names_among(listed))
        }
        """The declared names in each list of the policy that has any."""
        self._added_lists: dict[str, list[str]] = {}
        self.problems: list[ConfigProblem] = []
        self.warnings: dict[str, None] = {}

    def resolved(self) -> dict[str, Any]:
        """Return a copy of the policy's value without declared names."""
        value = dict(self._document.value)
        for name in self._lists.keys() & self._identities.keys():
            self._refuse(("addresses", name), "hosts.yaml has this name too; rename one of them")
        for section in ("rules", "notrack", "marks", "tests"):
            if section in value:
                value[section] = self._section((section,), value[section])
        if nat := _mapping(value.get("nat")):
            value["nat"] = {key: self._section(("nat", key), nat[key]) for key in nat}
        if "ssh_from" in value:
            value["ssh_from"] = self._senders(("ssh_from",), value["ssh_from"])
        for name, members in self._members.items():
            texts = [
                text for member in members for text in self._sender(("addresses", name), member)
            ]
            self._added_lists[name] = self._others_in(name) + texts
        if self._added_lists and isinstance(value.get("addresses", {}), dict):
            value["addresses"] = self._lists | self._added_lists
        return value

    def _section(self, path: Path_, items: Any) -> Any:
        """Resolve the names in a list of rules, NAT rules, marks or tests."""
        if not isinstance(items, list):
            return items
        return [self._item((*path, number), item) for number, item in enumerate(items)]

    def _item(self, path: Path_, item: Any) -> Any:
        """Resolve the names in one entry."""
        if not isinstance(item, dict):
            return item
        changed = {}
        for key in filter(item.__contains__, _ADDRESS_KEYS):
            if key.endswith("source") and path[0] != "notrack":
                changed[key] = self._senders((*path, key), item[key])
            else:
                changed[key] = self._receivers((*path, key), item[key], item)
        if path[:2] in (("nat", "dnat"), ("nat", "redirect")) and "to" in item:
            changed["to"] = self._targets((*path, "to"), item["to"])
        return item | changed

    def _senders(self, path: Path_, entries: Any) -> Any:
        """Declare a list for each name among the entries, which then stay as they are."""
        for name in self._names_among(entries):
            if name not in self._added_lists:
                self._added_lists[name] = self._sender(path, name)
        return entries

    def _sender(self, path: Path_, name: str) -> list[str]:
        """Return the MACs or the addresses by which the packets from a name are known."""
        identity = self._identities[name]
        if not identity.macs:
            return list(map(str, identity.addresses))
        if self._cluster and identity.addresses and not self._segment_of(name):
            self._refuse(
                path,
                f"{name} is behind a router, which hides its MAC; write its addresses instead",
            )
        return list(map(mac_text, identity.macs))

    def _receivers(self, path: Path_, entries: Any, item: dict[str, Any]) -> Any:
        """Replace each name, and each list with names, by addresses."""
        found: list[Any] = []
        has_names = False
        for entry in _listed(entries):
            if isinstance(entry, str) and entry in self._members:
                found += self._others_in(entry)
                names = self._members[entry]
            elif not (names := self._names_among(entry)):
                found.append(entry)
            for name in names:
                found += self._receiver(path, name, item)
                has_names = True
        return found if has_names else entries

    def _receiver(self, path: Path_, name: str, item: dict[str, Any]) -> Iterator[str]:
        """Yield the addresses for which a name stands in a condition that cannot see a MAC."""
        identity = self._identities[name]
        if not identity.addresses:
            self._refuse_without_address(path, name)
            return
        yield from map(str, identity.addresses)
        if not (identity.macs and self._cluster and _keeps_out(path, item)):
            return
        segment = self._segment_of(name)
        if not segment:
            self._refuse(
                path,
                f"{name} is behind a router, and may have more addresses than the reserved ones; "
                "write its addresses or its network instead",
            )
            return
        has_ipv4 = any(address.version == 4 for address in identity.addresses)
        for family in (6,) if has_ipv4 else (4, 6):
            if networks := self._possible_networks(path, name, item, segment, family):
                where = ".".join(map(str, path[:2]))
                warning = (
                    f"{where} keeps traffic from all of {segment} in IPv{family}, because a host "
                    "can give itself any address there"
                )
                self.warnings[warning] = None
                yield from networks

    def _possible_networks(
        self, path: Path_, name: str, item: dict[str, Any], segment: str, family: int
    ) -> list[str]:
        """Return the networks of one IP version in which a host may have addresses."""
        assert self._cluster is not None
        providers = self._cluster.providers.values()
        if family == 4 or not any(segment in provider.delegate for provider in providers):
            return [str(net) for net in self._networks[segment] if net.version == family]
        zones = _mapping(self._document.value.get("zones"))
        places = [_listed(zones.get(str(zone))) for zone in _listed(item.get("to", "any"))]
        if not all(segment in members for members in places):
            self._refuse(
                path,
                f"{name} chooses its own addresses in the network that the provider delegates to "
                f"{segment}; give `to` only the zone of {segment}",
            )
        return [_EVERYTHING[family]]

    def _targets(self, path: Path_, targets: Any) -> Any:
        """Replace ``NAME`` and ``NAME:PORT`` among the targets of a port forward.

        A target has one IP version, and IPv4 is the one that needs a port forward.
        """
        found = []
        for target in _listed(targets):
            name, colon, port = str(target).partition(":")
            identity = self._identities.get(name)
            if identity is None or ":" in port:
                found.append(target)
            elif not identity.addresses:
                self._refuse_without_address(path, name)
            else:
                address = min(identity.addresses, key=lambda address: address.version)
                host = str(address) if address.version == 4 else f"[{address}]"
                found.append(host + colon + port)
        return targets if found == _listed(targets) else found

    @cached_property
    def _networks(self) -> dict[str, list[_Network]]:
        """The networks of each Ethernet segment."""
        return host_networks(self._cluster) if self._cluster else {}

    def _segment_of(self, name: str) -> str:
        """Return the Ethernet segment that has a reserved address of a host, or ""."""
        for address in self._identities[name].addresses:
            for segment, networks in self._networks.items():
                if any(address in network for network in networks):
                    return segment
        return ""

    def _names_among(self, entries: Any) -> list[str]:
        """Return the declared names in one entry or in a list of entries."""
        texts = (entry for entry in _listed(entries) if isinstance(entry, str))
        return [text for text in texts if text in self._identities]

    def _others_in(self, name: str) -> list[Any]:
        """Return the entries of one of the policy's lists that are no declared names."""
        return [entry for entry in _listed(self._lists[name]) if not self._names_among([entry])]

    def _refuse_without_address(self, path: Path_, name: str) -> None:
        """Note that a name is used where only an address can be matched."""
        self._refuse(
            path, f"{name} needs a reserved address here: hafwctl host reserve {name} [ADDRESS]"
        )

    def _refuse(self, path: Path_, message: str) -> None:
        """Note a problem at a path of the policy."""
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(locate(self._document, path, message, None))


def _keeps_out(path: Path_, item: dict[str, Any]) -> bool:
    """Return True if a filter rule would let more pass with fewer addresses at this path."""
    if path[0] not in ("rules", "notrack"):
        return False
    is_exception = str(path[-1]).startswith("except_")
    action = str(item.get("action", "accept")).lower()
    if item.get("jump"):
        return not is_exception and action != "accept"
    return action == "accept" if is_exception else action in ("drop", "reject")


def _listed(value: Any) -> list[Any]:
    """Return a key that has one value or a list of them as a list."""
    return value if isinstance(value, list) else [value]


def _mapping(value: Any) -> dict[str, Any]:
    """Return a value if it is a mapping, and else an empty one."""
    return value if isinstance(value, dict) else {}
