"""Bring the peers of a running WireGuard interface, and their routes, to those of a file. Shell.

``systemctl reload wg-quick@`` is not enough. It changes no route, keeps a preshared key that the
file no longer has, and removes nobody while one peer's host name cannot be resolved.
"""

from __future__ import annotations

import json
from dataclasses import replace
from ipaddress import ip_network

from hafw.config.fields import Network
from hafw.services.commands import ServiceCommands, ServiceError
from hafw.services.wireguard_file import TunnelFile, parse_tunnel


async def sync_peers(commands: ServiceCommands, interface: str, wanted: TunnelFile) -> None:
    """Remove, change and add peers, and leave the others alone. Raises ServiceError."""
    try:
        running = parse_tunnel(await commands.run("wg showconf", ["wg", "showconf", interface]))
    except ValueError as error:
        raise ServiceError(f"wg showconf: {error}") from None
    removals = []
    for key, peer in running.peers.items():
        # A session would outlive the change of its preshared key.
        if key not in wanted.peers or wanted.peers[key].preshared_key != peer.preshared_key:
            removals += ["peer", key, "remove"]
    if removals:
        await commands.run("wg set", ["wg", "set", interface, *removals])
    await _set_routes(commands, interface, wanted, running.networks - wanted.networks, "delete")
    sections = []
    for key, peer in wanted.peers.items():
        current = running.peers.get(key)
        if current is None or current != replace(peer, endpoint=peer.endpoint or current.endpoint):
            sections.append(peer.section())
    if sections:
        await commands.run(
            "wg addconf",
            ["wg", "addconf", interface, "/dev/stdin"],
            stdin="".join(sections),
            variables={"WG_ENDPOINT_RESOLUTION_RETRIES": "0"},
        )
    await _set_routes(commands, interface, wanted, wanted.networks, "add")


async def remove_tunnel(commands: ServiceCommands, interface: str) -> None:
    """Delete a WireGuard interface that its unit has left, or that was started by hand."""
    if not (await commands.attempt(["wg", "show", interface, "listen-port"])).error:
        await commands.attempt(["ip", "link", "delete", "dev", interface])


async def _set_routes(
    commands: ServiceCommands,
    interface: str,
    tunnel: TunnelFile,
    networks: set[Network],
    verb: str,
) -> None:
    """Add the missing routes to these networks, or delete the present ones."""
    routed = set(filter(tunnel.needs_route, networks))
    if not routed:
        return
    selector = ["dev", interface, "table", "main" if tunnel.table == "auto" else tunnel.table]
    present = set()
    for family, default in (("-4", "0.0.0.0/0"), ("-6", "::/0")):
        shown = await commands.attempt(["ip", "-json", family, "route", "show", *selector])
        if not shown.error:  # A table without routes does not exist.
            for route in json.loads(shown.text or "[]"):
                present.add(ip_network(route["dst"].replace("default", default)))
    changed = routed - present if verb == "add" else routed & present
    lines = [f"route {verb} {network} {' '.join(selector)}\n" for network in changed]
    if lines:
        await commands.run(f"ip route {verb}", ["ip", "-batch", "-"], stdin="".join(lines))
