"""Carry out the requests about VPN users, for hafwctl and the HTTP API. Shell."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path
from typing import TypeVar

from hafw.base.errors import RefusedError
from hafw.features.services.bundle import contents_of
from hafw.features.services.disk import stored_bundle
from hafw.features.uplinks.line_state import LineState
from hafw.features.vpn.first_tunnel import InUse, SiteTexts, plan_tunnel
from hafw.features.vpn.handshakes import HandshakeLog
from hafw.features.vpn.keys import new_private_key
from hafw.features.vpn.site import VpnSite, free_addresses
from hafw.kernel.device_list import read_devices
from hafw.kernel.routes import read_routes
from hafw.ledger.cluster_text import stored_head
from hafw.ledger.files import PolicyStore
from hafw.ledger.revisions import read_revision
from hafw.node.hosts.editor import HostsEditor, HostsInForce
from hafw.policy.hosts.document import HostsDocument, check_name
from hafw.policy.hosts.edit import EntryEdit
from hafw.policy.hosts.vpn import VpnTunnel, VpnUser, parse_endpoint, parse_public_key
from hafw.policy.sources import unpack
from hafw.revisions.changes import UNCHANGED
from hafw.runtime.clients.api import AddVpnUser, ListVpnUsers, PlanVpnTunnel, RemoveVpnUser
from hafw.runtime.clients.vpn import TunnelPlan, VpnList, VpnResult, VpnRow
from hafw.runtime.peers import GatewayPeers

_Value = TypeVar("_Value")


class VpnRequests:
    """The jobs with VPN users. All methods raise HafwError."""

    def __init__(
        self,
        peers: GatewayPeers,
        cluster_file: Path,
        editor: HostsEditor,
        handshakes: HandshakeLog,
        lines: Callable[[], Mapping[str, LineState]],
    ) -> None:
        self._config = peers.config
        self._paths = peers.paths
        self._cluster_file = cluster_file
        self._editor = editor
        self._handshakes = handshakes
        self._lines = lines

    async def handle(
        self, request: ListVpnUsers | PlanVpnTunnel | AddVpnUser | RemoveVpnUser
    ) -> VpnList | TunnelPlan | VpnResult:
        """Carry out one request."""
        match request:
            case ListVpnUsers():
                return await self._list_users()
            case PlanVpnTunnel(user):
                return await self._needed_tunnel(user)
            case AddVpnUser():
                return await self._add(request)
            case RemoveVpnUser():
                return await self._remove(request)

    async def _list_users(self) -> VpnList:
        """Return all users, with their last handshakes."""
        hosts, times = await asyncio.gather(
            asyncio.to_thread(self._editor.in_force), self._handshakes.latest()
        )
        rows = [
            VpnRow(name, tuple(map(str, addresses)), key, times.get(key))
            for name, (key, addresses) in sorted(hosts.document.vpn_users.items())
        ]
        return VpnList(hosts.revision, bool(self._tunnels(hosts.document)), rows)

    async def _needed_tunnel(self, request: AddVpnUser) -> TunnelPlan:
        """Return the revision that must come before a user can be added, if there is one."""
        hosts = await asyncio.to_thread(self._editor.in_force)
        _check_new_user(hosts.document, request)
        if request.tunnel or self._tunnels(hosts.document):
            return TunnelPlan(hosts.revision)
        return await asyncio.to_thread(self._plan_tunnel, hosts, request, dict(self._lines()))

    async def _add(self, request: AddVpnUser) -> VpnResult:
        """Add a user to a tunnel that exists, and return the profile without its private key."""
        async with self._editor.turn:
            hosts = await asyncio.to_thread(self._editor.in_force)
            lines = dict(self._lines())
            edits, planned = await asyncio.to_thread(self._plan_user, hosts, request, lines)
            done = await self._editor.apply(hosts, edits, request.asker, planned.summary)
        profile = "" if request.asker.dry_run else planned.profile
        warnings = planned.warnings + done.warnings
        return VpnResult(done.changed, done.summary, warnings, done.revision, profile)

    async def _remove(self, request: RemoveVpnUser) -> VpnResult:
        """Revoke a user. Each gateway ends the connections of a peer that its tunnel has lost."""
        name = request.name
        async with self._editor.turn:
            hosts = await asyncio.to_thread(self._editor.in_force)
            user = hosts.document.vpn_users.get(name)
            if user is None:
                raise RefusedError(f"there is no VPN user {name!a}: see hafwctl vpn list")
            summary = [f"Remove the VPN user {name}.", "The user's connections end."]
            entry = None
            # A rule must not hold up a revocation, nor come to mean the next user of an address.
            if await asyncio.to_thread(self._editor.is_in_policy, name, *user.addresses):
                entry = user._replace(public_key="").as_entry()
                summary.append("The name and the addresses stay, because the policy has them.")
            edits = [EntryEdit("vpn_users", name, entry)]
            done = await self._editor.apply(hosts, edits, request.asker, summary)
        return VpnResult(done.changed, done.summary, done.warnings, done.revision)

    def _tunnels(self, document: HostsDocument) -> list[str]:
        """Return the interfaces of the services that are tunnels for users."""
        declared = {service.tunnel for service in self._config.services.values()}
        return [interface for interface in document.vpn_tunnels if interface in declared]

    def _plan_user(
        self, hosts: HostsInForce, request: AddVpnUser, lines: Mapping[str, LineState]
    ) -> tuple[list[EntryEdit], VpnResult]:
        """Return the edits that add a user, and what to tell the operator."""
        document = hosts.document
        _check_new_user(document, request)
        tunnels = [request.tunnel] if request.tunnel else self._tunnels(document)
        if not tunnels:
            raise RefusedError(
                "the site has no tunnel for VPN users yet: add the first user with hafwctl vpn add"
            )
        site = self._site(lines)
        tunnel = site.tunnel(tunnels[0])
        settings = document.vpn_tunnels.get(tunnel.interface, VpnTunnel())
        if request.endpoint:
            settings = settings._replace(endpoint=parse_endpoint(request.endpoint))
        key = parse_public_key(request.public_key)
        if key == tunnel.public_key:
            raise RefusedError(f"that is the gateways' own public key {UNCHANGED}")
        if known := document.vpn_users.get(request.name):
            addresses = known.addresses
            networks = tunnel.setup.main.connected
            if not all(any(address in net for net in networks) for address in addresses):
                raise RefusedError(f"{request.name} belongs to another tunnel: pass --tunnel")
        else:
            addresses = tuple(free_addresses(tunnel, document.name_of_address, hosts.revision))
        profile, doubts = site.profile(tunnel, settings, addresses)
        edits = []
        if known != VpnUser(key, addresses):
            edits.append(EntryEdit("vpn_users", request.name, VpnUser(key, addresses).as_entry()))
        if settings != document.vpn_tunnels.get(tunnel.interface):
            edits.append(EntryEdit("vpn_tunnels", tunnel.interface, settings.as_entry()))
        summary = [
            f"Add the VPN user {request.name}.",
            f"The user has {' and '.join(map(str, addresses))} in the tunnel {tunnel.interface}.",
        ]
        return edits, VpnResult(True, summary, doubts, profile=profile)

    def _plan_tunnel(
        self, hosts: HostsInForce, request: AddVpnUser, lines: Mapping[str, LineState]
    ) -> TunnelPlan:
        """Plan the first tunnel from the revision in force."""
        revision = read_revision(self._paths)
        policy = next(iter(unpack(revision.policy).values()))
        texts = SiteTexts(
            hosts.revision, self._cluster_file.name, revision.text, policy, hosts.text
        )
        endpoint = request.endpoint and parse_endpoint(request.endpoint)
        return plan_tunnel(self._site(lines), texts, _in_use(), new_private_key(), endpoint)

    def _site(self, lines: Mapping[str, LineState]) -> VpnSite:
        """Read the services' files in force, and the system's default routes."""
        bundle = stored_bundle(PolicyStore(self._paths), stored_head(self._paths).services)
        defaults = [route for route in read_routes() if route.default and not route.kind]
        routers = [ip_address(via) for route in defaults if not route.on_link for via in route.via]
        indexes = {route.ifindex for route in defaults}
        devices = [device.name for device in read_devices() if device.ifindex in indexes]
        files = contents_of(bundle.on_node(self._paths.node).files)
        return VpnSite(self._config, self._paths.node, files, lines, routers, devices)


def _check_new_user(document: HostsDocument, request: AddVpnUser) -> None:
    """Raise RefusedError unless the request is valid. It may repeat an earlier one."""
    name = request.name
    _checked(f"{name[:40]!a}:", check_name, name)
    key = _checked("the key", parse_public_key, request.public_key)
    if request.endpoint:
        _checked("the endpoint", parse_endpoint, request.endpoint)
    if name in document.hosts:
        raise RefusedError(f"{name} is the name of a host: choose another {UNCHANGED}")
    if name in document.vpn_users and document.vpn_users[name].public_key not in ("", key):
        raise RefusedError(
            f"the VPN user {name} exists {UNCHANGED}. Each device needs a name of its own. To "
            "replace a lost profile, remove the user first"
        )
    for other, user in document.vpn_users.items():
        if user.public_key == key and other != name:
            raise RefusedError(f"that key belongs to {other} already {UNCHANGED}")


def _checked(what: str, parse: Callable[[str], _Value], text: str) -> _Value:
    """Parse a part of a request. Raises RefusedError."""
    try:
        return parse(text)
    except ValueError as error:
        raise RefusedError(f"{what} {error} {UNCHANGED}") from None


def _in_use() -> InUse:
    """Return the names, networks and UDP ports that this machine uses. Raises KernelError."""
    devices = read_devices()
    interfaces = {device.name for device in devices}
    interfaces.update(file.stem for file in Path("/etc/wireguard").glob("*.conf"))
    networks = [ip_interface(own.text).network for device in devices for own in device.addresses]
    networks += [ip_network(route.to) for route in read_routes() if not route.default]
    ports: set[int] = set()
    for table in ("udp", "udp6"):
        with suppress(FileNotFoundError):
            rows = Path("/proc/self/net", table).read_text().splitlines()[1:]
            ports.update(int(row.split()[1].partition(":")[2], 16) for row in rows)
    has_ipv6 = False
    with suppress(FileNotFoundError):
        has_ipv6 = Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").read_text() == "0\n"
    return InUse(interfaces, networks, ports, has_ipv6)
