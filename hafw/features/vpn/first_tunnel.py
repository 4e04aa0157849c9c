"""Plan the revision that gives a site its tunnel for VPN users. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from difflib import unified_diff
from fnmatch import fnmatchcase
from io import StringIO
from ipaddress import IPv4Network, IPv6Network
from itertools import chain, count
from typing import Any, NamedTuple

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq

from hafw.base.errors import RefusedError
from hafw.config.fields import Network
from hafw.config.gated_devices import name_matches
from hafw.features.services.dnsmasq_file import DIRECTORY
from hafw.features.vpn.site import VpnSite
from hafw.policy.hosts.edit import EntryEdit, edited
from hafw.policy.hosts.vpn import VpnTunnel
from hafw.policy.sources import HOSTS_FILE
from hafw.runtime.clients.vpn import TunnelPlan

PORT = 51820
PREFIX_LENGTH = 22
"""Room for 1,000 users."""
_POOLS = "10.0.8.0/21", "10.208.0.0/12", "172.24.0.0/13", "192.168.192.0/18"
"""Private networks that home routers seldom use."""
_HIDDEN = "(hidden)"
_NO_CONDITIONS = {"from", "to", "action", "log", "comment", "name", "counter"}


class InUse(NamedTuple):
    """What the gateway has besides its revision, and a new tunnel must avoid."""

    interfaces: Container[str] = ()
    """The names of its interfaces, and of the files in /etc/wireguard."""
    networks: Collection[Network] = ()
    ports: Container[int] = ()
    has_ipv6: bool = True


class SiteTexts(NamedTuple):
    """The files of the revision in force."""

    number: int
    cluster_name: str
    cluster: str
    policy: str
    hosts: str


def plan_tunnel(
    site: VpnSite, texts: SiteTexts, in_use: InUse, private_key: str, endpoint: str
) -> TunnelPlan:
    """Return the changes of all files for a new tunnel. Raises RefusedError."""
    config = site.config
    policy = _yaml().load(texts.policy)
    zones = {name: _listed(places) for name, places in (policy.get("zones") or {}).items()}
    outer = _zones_of(zones, site.outside)
    if not outer:
        raise RefusedError(
            "hafw cannot tell which zone leads to the Internet. Declare a tunnel yourself, and "
            "name it with --tunnel: /usr/share/doc/hafw/operating/vpn.md"
        )
    group = _group_of(site)
    port = _free_port(site, in_use)
    dialled, _ = site.endpoint(group, port, endpoint)
    interface = _free_interface(site, in_use)
    places = {*config.devices, *config.services, *config.nodes[site.node].links}
    places.update(name for node in config.nodes.values() for name in node.segments)
    name = _unused("vpn", places)
    zone = _unused("remote", zones.keys() | places)
    networks = _free_networks(site, in_use)
    path = f"/etc/wireguard/{interface}.conf"

    cluster = _yaml().load(texts.cluster)
    _add_entry(cluster, "services", name, {"unit": f"wg-quick@{interface}", "files": [path]})
    _add_entry(cluster, "devices", name, {"device": interface, "group": group, "vip_port": port})

    inner_zone = _inner_zone(site, zones, outer)
    rules: list[dict[str, Any]] = [{"from": outer, "to": "self", "udp": [port]}]
    if inner_zone:
        rules.append({"from": zone, "to": inner_zone})
    files = {path: _tunnel_file(networks, port)}
    if dnsmasq := _dnsmasq_file(site, interface):
        rules.append({"from": zone, "to": "self", "services": ["dns"]})
        files |= {dnsmasq: f"interface={interface}\n"}
    _add_entry(policy, "zones", zone, [name])
    _add_rules(policy, [rule | {"action": "accept"} for rule in rules])

    entry = EntryEdit("vpn_tunnels", interface, VpnTunnel(endpoint).as_entry())
    old = {texts.cluster_name: texts.cluster, config.policy: texts.policy, HOSTS_FILE: texts.hosts}
    new = {
        texts.cluster_name: _dumped(cluster, texts.cluster),
        config.policy: _dumped(policy, texts.policy),
        HOSTS_FILE: edited(texts.hosts, [entry]),
    }
    diff = "".join(_diff(old, new | files))
    files[path] = files[path].replace(_HIDDEN, private_key)
    new |= {f"services{file}": text for file, text in files.items()}
    summary = [
        f"Set up the tunnel {interface} for VPN users at {dialled}.",
        f"Its users may reach the zone {inner_zone}."
        if inner_zone
        else f"Its users reach no network until you add a rule with `from: {zone}`.",
    ]
    if site.setups:
        summary.append(f"To use {' or '.join(site.setups)} instead, decline and pass --tunnel.")
    return TunnelPlan(texts.number, new, diff, summary)


def _zones_of(zones: Mapping[str, list[str]], places: Collection[str]) -> list[str]:
    """Return the zones that have any of these segments or providers."""
    return [zone for zone, members in zones.items() if any(name in places for name in members)]


def _inner_zone(site: VpnSite, zones: Mapping[str, list[str]], outer: list[str]) -> str:
    """Return the zone that users may reach at first, or "" if it is not obvious."""
    segments = [name for name in site.inside if not set(_zones_of(zones, [name])) & set(outer)]
    found = _zones_of(zones, ["lan"] if "lan" in segments else segments)
    if "lan" in found:
        return "lan"
    return found[0] if len(found) == 1 else ""


def _group_of(site: VpnSite) -> str:
    """Return the group that has the site's first way in."""
    config = site.config
    for place in site.outside:
        if place in config.providers and (group := config.devices[place].group):
            return group
        for name, each in config.groups.items():
            if each.vips.get(place):
                return name
    return next(iter(config.groups))


def _free_port(site: VpnSite, in_use: InUse) -> int:
    """Return the first UDP port from WireGuard's usual one that nothing uses."""
    used = {str(device.vip_port) for device in site.config.devices.values()}
    used |= {setup.main.value("ListenPort") for setup in site.setups.values()}
    return next(port for port in count(PORT) if str(port) not in used and port not in in_use.ports)


def _free_interface(site: VpnSite, in_use: InUse) -> str:
    """Return an unused interface name that no pattern under `devices` puts into another zone."""
    declared = [
        device.on(node) for device in site.config.devices.values() for node in site.config.nodes
    ]
    for name in (f"{stem}{number}" for stem in ("wg", "vpn") for number in range(100)):
        is_declared = any(name_matches(names, name) for names in declared)
        if not (is_declared or name in site.setups or name in in_use.interfaces):
            return name
    raise RefusedError("no interface name is free: declare a tunnel, and name it with --tunnel")


def _unused(stem: str, taken: Container[str]) -> str:
    """Return a name, with a number if it is taken."""
    names = chain([stem], (f"{stem}{number}" for number in count(2)))
    return next(name for name in names if name not in taken)


def _free_networks(site: VpnSite, in_use: InUse) -> list[Network]:
    """Return a private network of each IP version that the site does not route elsewhere."""
    config = site.config
    used = [*in_use.networks, *chain.from_iterable(site.networks.values())]
    used += [route.to for route in config.routes]
    used += [route.to for group in config.groups.values() for route in group.routes]
    used += [
        link.address.network for node in config.nodes.values() for link in node.links.values()
    ]
    for setup in site.setups.values():
        used += setup.main.connected
        used += [network for peer in setup.peers.values() for network in peer.networks]
    used = [network for network in used if network.prefixlen > 3]
    pools = (IPv4Network(pool).subnets(new_prefix=PREFIX_LENGTH) for pool in _POOLS)
    for ipv4 in chain.from_iterable(pools):
        if not any(other[0] in ipv4 or ipv4[0] in other for other in used):
            break
    else:
        raise RefusedError("no private network is free: declare a tunnel, and pass --tunnel")
    # The global ID must differ between sites (RFC 4193), and not between a dry run and an apply.
    global_id = hashlib.sha256(f"{config.name} {config.groups} {used}".encode()).digest()[:5]
    ipv6 = IPv6Network((b"\xfd" + global_id + bytes(10), 64))
    return [ipv4, ipv6] if in_use.has_ipv6 else [ipv4]


def _tunnel_file(networks: Iterable[Network], port: int) -> str:
    """Return wg-quick's file, with a placeholder for its key."""
    addresses = ", ".join(f"{network[1]}/{network.prefixlen}" for network in networks)
    return f"[Interface]\nPrivateKey = {_HIDDEN}\nListenPort = {port}\nAddress = {addresses}\n"


def _dnsmasq_file(site: VpnSite, interface: str) -> str:
    """Return the path of a new file that makes dnsmasq answer in the tunnel, or "".

    The first `interface` option would silence dnsmasq everywhere else.
    """
    patterns = site.dnsmasq_interfaces
    path = f"{DIRECTORY}/{interface}.conf"
    is_listed = any(service.covers(path) for service in site.config.services.values())
    is_needed = patterns and not any(fnmatchcase(interface, pattern) for pattern in patterns)
    return path if is_needed and is_listed and path not in site.files else ""


def _add_entry(document: CommentedMap, section: str, name: str, value: Any) -> None:
    """Add the first entry to a section. A last one would follow the next section's comment."""
    if not document.get(section):
        document[section] = CommentedMap()
    document[section].insert(0, name, _on_one_line(value))


def _add_rules(policy: CommentedMap, rules: Iterable[dict[str, Any]]) -> None:
    """Add rules below the operator's, but above those that refuse whatever is left."""
    if not policy.get("rules"):
        policy["rules"] = CommentedSeq()
    place = len(policy["rules"])
    while place and _refuses_the_rest(policy["rules"][place - 1]):
        place -= 1
    for offset, rule in enumerate(rules):
        policy["rules"].insert(place + offset, _on_one_line(rule))


def _refuses_the_rest(rule: Mapping[str, Any]) -> bool:
    """Return True if a rule refuses all traffic between its zones."""
    return rule.get("action") in ("drop", "reject") and rule.keys() <= _NO_CONDITIONS


def _on_one_line(value: Any) -> Any:
    """Return a mapping or a list in YAML's flow style."""
    styled = CommentedMap(value) if isinstance(value, dict) else CommentedSeq(value)
    styled.fa.set_flow_style()
    return styled


def _listed(value: Any) -> list[str]:
    """Return a key that has one value or a list of them as a list."""
    return list(value) if isinstance(value, list) else [value]


def _yaml() -> YAML:
    """Return a parser and emitter that keeps comments and quotes, and breaks no line."""
    yaml = YAML()
    yaml.preserve_quotes = True
    yaml.width = 1 << 16
    yaml.indent(mapping=2, sequence=4, offset=2)
    return yaml


def _dumped(document: CommentedMap, original: str) -> str:
    """Return the text of an edited document, with the line ends of its original."""
    stream = StringIO()
    _yaml().dump(document, stream)
    text = stream.getvalue().replace("\r\n", "\n")
    return text.replace("\n", "\r\n") if "\r\n" in original else text


def _diff(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines of a unified diff of some files."""
    for name, text in new.items():
        before = old.get(name, "").splitlines()
        for line in unified_diff(before, text.splitlines(), name, name, n=1, lineterm=""):
            yield f"{line}\n"
