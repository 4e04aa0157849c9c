"""Adapt the texts of cluster.yaml and policy.yaml to what setup learns later. Pure.

The first node only guessed the other nodes' devices and addresses, so what a node reports takes
precedence. A line is replaced only if it is exactly as `templates` writes it. For a line that was
edited by hand, the operator is told what to change.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_network

from hafw.base.errors import ConfigError, RefusedError
from hafw.config.document import parse_installed, validate
from hafw.config.load import read_cluster
from hafw.config.vlan_entries import vlan_interfaces
from hafw.kernel.logins import SSH_PORT
from hafw.policy.schema.model import Policy
from hafw.tools.setup.plan import Address, FoundDevice, FoundPort, Interface, Network
from hafw.tools.setup.templates import link_line, own_mac_line, rules_head, segment_line, ssh_line


def adapt_cluster(
    text: str,
    node: str,
    devices: Sequence[FoundDevice],
    configured: Sequence[FoundDevice] = (),
    free_ports: Sequence[FoundPort] = (),
) -> tuple[str, list[str]]:
    """Return cluster.yaml with a node's real devices and addresses, and a line for each change.

    Nothing changes for a device that is `configured` as the file says. Raises RefusedError if the
    node is not on all of its networks.
    """
    changes = []
    present = {found.device: set(found.addresses) for found in configured}
    cluster = read_cluster(text)
    config = cluster.nodes[node]
    created = vlan_interfaces(cluster, node)
    wanted = [
        (
            f"nodes.{node}.segments.{name}",
            segment_line,
            name,
            FoundDevice(port.device, tuple(port.addresses)),
        )
        for name, port in config.segments.items()
        if port.addresses and name not in created
    ] + [
        (f"nodes.{node}.links.{name}", link_line, name, FoundDevice(link.device, (link.address,)))
        for name, link in config.links.items()
    ]
    used = set()
    for path, line, name, expected in wanted:
        if present.get(expected.device, set()).issuperset(expected.addresses):
            used.add(expected.device)
            continue
        if name in (cluster.routed.links if line is link_line else cluster.routed.segments):
            actual = _locate_routed(node, name, expected, configured or devices)
        else:
            actual = _locate(node, name, expected, devices)
        used.add(actual.device)
        if actual == expected:
            continue
        text = _replace(text, node, line(name, expected), line(name, actual), path)
        changes.append(f"{node} is on {name} by {actual.device} with {_listed(actual.addresses)}")
    for name, port in config.segments.items():
        if port.addresses:
            continue
        expected = FoundDevice(port.device, ())
        actual = _locate_modem(node, name, expected, free_ports, present.keys(), used)
        used.add(actual.device)
        if actual != expected:
            path = f"nodes.{node}.segments.{name}"
            text = _replace(
                text, node, segment_line(name, expected), segment_line(name, actual), path
            )
            changes.append(f"{node} is on {name} by {actual.device}")
    read_cluster(text)
    return text, changes


def _locate_modem(
    node: str,
    name: str,
    expected: FoundDevice,
    free_ports: Sequence[FoundPort],
    present: Collection[str],
    used: Collection[str],
) -> FoundDevice:
    """Return the port of a segment without addresses. Raises RefusedError if that is unclear.

    It has the expected name, or is the only free port, or the only free one with a carrier.
    """
    if expected.device in present and expected.device not in used:
        return expected
    ports = [port for port in free_ports if port.device not in used]
    connected = [port for port in ports if port.has_carrier]
    for candidates in (ports, connected):
        if len(candidates) == 1:
            return FoundDevice(candidates[0].device, ())
    if not ports:
        raise RefusedError(
            f"{node} needs a port without a static address for the provider's modem ({name}), "
            "and this machine has none"
        )
    raise RefusedError(
        f"it is unclear which port of {node} leads to the provider's modem ({name}): "
        f"{', '.join(port.device for port in ports)}. Connect that port, set only that one up "
        "(ip link set DEVICE up), and try again"
    )


def _locate(
    node: str, name: str, expected: FoundDevice, devices: Sequence[FoundDevice]
) -> FoundDevice:
    """Return the node's real device and addresses on an expected network. Raises RefusedError."""
    for found in devices:
        if set(expected.addresses) <= set(found.addresses):
            return FoundDevice(found.device, expected.addresses)
    networks = [address.network for address in expected.addresses]
    on_it = [
        FoundDevice(
            found.device,
            tuple(address for address in found.addresses if address.network in networks),
        )
        for found in devices
    ]
    on_it = [found for found in on_it if found.addresses]
    if len(on_it) == 1 and len(on_it[0].addresses) == len(expected.addresses):
        return on_it[0]
    raise _not_found(node, name, expected, devices)


def _locate_routed(
    node: str, name: str, expected: FoundDevice, devices: Sequence[FoundDevice]
) -> FoundDevice:
    """Return the real device and prefix lengths of the expected addresses. Raises RefusedError."""
    for found in devices:
        held = {address.ip: address for address in found.addresses}
        if all(address.ip in held for address in expected.addresses):
            return FoundDevice(
                found.device, tuple(held[address.ip] for address in expected.addresses)
            )
    raise _not_found(node, name, expected, devices)


def _not_found(
    node: str, name: str, expected: FoundDevice, devices: Sequence[FoundDevice]
) -> RefusedError:
    """Return the error for a node that lacks its addresses on a segment or link."""
    has = "; ".join(f"{found.device} {_listed(found.addresses)}" for found in devices) or "nothing"
    return RefusedError(
        f"{node} should have {_listed(expected.addresses)} on a device ({name}), and this "
        f"machine has {has}. Give it the address, or use the command for another node"
    )


def _replace(text: str, node: str, old: str, new: str, path: str) -> str:
    """Replace a line in one node's block of cluster.yaml. Raises RefusedError if it is missing."""
    block = re.search(rf"(?m)^  {re.escape(node)}:.*\n(?:    .*\n|\s*\n)*", text)
    end = "\r\n" if block and f"{old}\r\n" in block[0] else "\n"
    if block is None or old + end not in block[0]:
        raise RefusedError(f"cluster.yaml does not fit: write {new.strip()} for {path}")
    changed = block[0].replace(old + end, new + end, 1)
    return text[: block.start()] + changed + text[block.end() :]


def _listed(addresses: Iterable[Interface]) -> str:
    """Join addresses with commas."""
    return ", ".join(map(str, addresses))


def with_own_mac(text: str, segments: Sequence[str]) -> str | None:
    """Return cluster.yaml with more segments in `own_mac`, or None if it needs an edit by hand."""
    group, *others = read_cluster(text).groups.values()
    new = own_mac_line(dict.fromkeys([*group.own_mac, *segments]))
    if group.own_mac:
        pattern = re.escape(own_mac_line(group.own_mac))
        changed, count = re.subn(rf"(?m)^{pattern}", new, text)
    else:
        changed, count = re.subn(r"(?m)^    vips:(\r?\n)", rf"{new}\1\g<0>", text)
    if others or count != 1 or changed == text:
        return None
    try:
        read_cluster(changed)
    except ConfigError:
        return None
    return changed


def allow_ssh(text: str, clients: Iterable[Address], ports: Iterable[int] = ()) -> str:
    """Return policy.yaml with ssh open to these clients and on these ports, too.

    Lines that differ from what setup writes are left unchanged.
    """
    match = re.search(r"(?m)^ssh_from: \[([^]\n]*)\]([ \t]+#.*)?$", text)
    if match is None:
        return text
    entries = [entry.strip().strip('"') for entry in match[1].split(",") if entry.strip()]
    known = list(_as_networks(entries))
    new = [client for client in clients if not any(client in network for network in known)]
    admin = re.search(r"(?m)^  admin: \{tcp: \[(\d+(?:, \d+)*)\]\}", text)
    open_ports = [int(port) for port in admin[1].split(",")] if admin else []
    old_head = "\n".join([match[0], *rules_head(entries, open_ports), "  - "])
    line = ssh_line([*entries, *new]) + (match[2] or "") if new else match[0]
    if old_head not in text or len(re.findall(r"(?m)^services:", text)) > bool(admin):
        return text.replace(match[0], line)
    head = "\n".join([line, *rules_head([*entries, *new], [*open_ports, *ports]), "  - "])
    return text.replace(old_head, head)


def closed_ssh_ports(text: str, ports: Iterable[int]) -> list[int]:
    """Return those ports of sshd, other than 22, that certainly no rule of policy.yaml opens."""
    try:
        policy = validate(parse_installed("policy.yaml", text), Policy)
    except ConfigError:
        return []  # The validation of the files reports this error.
    rules = [r for r in policy.enabled_rules if "self" in r.to and r.action == "accept"]
    if policy.nft or any(rule.all_services is None for rule in rules):
        return []
    services = [policy.service(name) for rule in rules for name in rule.all_services or ()]
    if any({"tcp", 6} & set(service.protocols) for service in services):
        return []
    ranges = [(SSH_PORT, SSH_PORT), *(ports for service in services for ports in service.tcp)]
    return [port for port in ports if not any(low <= port <= high for low, high in ranges)]


def _as_networks(entries: Iterable[str]) -> Iterator[Network]:
    """Yield the entries that parse as IP networks, and skip the others."""
    for entry in entries:
        try:
            yield ip_network(entry)
        except ValueError:  # The name of an address list, which is not resolved here.
            continue
