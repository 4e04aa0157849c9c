"""Render hosts.yaml into the services' files of a revision (ADR 0088). Pure.

Every new revision passes here, so a generated file is checked, installed and undone like any
other file of its service, and always fits the revision's hosts.yaml.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address

from hafw.base.errors import StateError
from hafw.config.model import ClusterConfig
from hafw.features.services.bundle import (
    FileAccess,
    FileMap,
    ServiceBundle,
    ServiceFile,
    contents_of,
)
from hafw.features.services.disk import bundled_service
from hafw.features.services.dnsmasq_file import DIRECTORY, parse_options
from hafw.features.vpn.peers import render_peers
from hafw.policy.hosts.document import HostsDocument
from hafw.policy.schema.addresses import mac_text, parse_mac

RESERVATIONS_FILE = f"{DIRECTORY}/hafw-hosts.conf"
GENERATED_FILES = (RESERVATIONS_FILE,)
"""The files that have nothing but what hosts.yaml says. A site directory leaves them out."""
_HEADING = "# hafw writes this file from hosts.yaml. To change it: hafwctl host reserve\n"
_PUBLIC = FileAccess("root", "root", 0o644)
_DIRECTORY = FileAccess("root", "root", 0o755)

Renderer = Callable[[ClusterConfig, HostsDocument, FileMap], FileMap]
"""Returns the files to replace, or None for one to delete. Raises StateError."""


def serves_reservations(config: ClusterConfig) -> bool:
    """Return True if the gateways run a dnsmasq, to which hafw passes the reserved addresses."""
    return any(service.preset.has_dhcp_leases for service in config.services.values())


def render_reservations(config: ClusterConfig, document: HostsDocument, files: FileMap) -> FileMap:
    """Return dnsmasq's file with the reserved addresses. Raises StateError for a conflict."""
    lines = []
    for name, host in document.hosts.items():
        addresses = [str(a) if a.version == 4 else f"[{a}]" for a in host.addresses]
        if addresses:
            lines.append(f"dhcp-host={','.join([*map(mac_text, host.macs), *addresses, name])}\n")
    if not (lines and serves_reservations(config)):
        return {RESERVATIONS_FILE: None} if files.get(RESERVATIONS_FILE) else {}
    dnsmasq = [service for service in config.services.values() if service.preset.has_dhcp_leases]
    if not any(service.covers(RESERVATIONS_FILE) for service in dnsmasq):
        raise StateError(
            f"reserved addresses reach dnsmasq in {RESERVATIONS_FILE}: in cluster.yaml, list "
            f"{DIRECTORY}/ under the service's `files`"
        )
    for path, content in contents_of(files).items():
        if path != RESERVATIONS_FILE and any(service.covers(path) for service in dnsmasq):
            _refuse_conflicts(document, path, content)
    content = "".join([_HEADING, *lines]).encode()
    return {RESERVATIONS_FILE: ServiceFile(content, _PUBLIC, (_DIRECTORY, _DIRECTORY))}


def _refuse_conflicts(document: HostsDocument, path: str, content: bytes) -> None:
    """Raise StateError if an operator's `dhcp-host` has the MAC or address of a reservation.

    dnsmasq does not start with an address in two lines, and uses only one line for a MAC.
    """
    for option in parse_options(content, path):
        for value in option.values if option.name == "dhcp-host" else ():
            name = None
            with suppress(ValueError):
                name = document.name_of_mac.get(parse_mac(value) or 0)
                name = name or document.name_of_address.get(ip_address(value.strip("[]")).packed)
            if name and name in document.hosts and document.hosts[name].addresses:
                raise StateError(
                    f"{option.place} has a `dhcp-host` for {value}, which conflicts with the "
                    f"reservation for {name}: remove that line"
                )


RENDERERS: tuple[Renderer, ...] = (render_reservations, render_peers)


def with_generated_files(
    bundle: ServiceBundle, config: ClusterConfig, document: HostsDocument
) -> ServiceBundle:
    """Return a bundle whose generated files fit a hosts.yaml. Raises StateError."""
    files = dict(bundle.files)
    changed = []
    for render in RENDERERS:
        for path, file in render(config, document, files).items():
            if files.get(path) != file:
                files[path] = file
                changed.append(path)
    services = dict(bundle.services)
    for name, service in config.services.items():
        if any(map(service.covers, changed)):
            services[name] = bundled_service(config, name, files)
    return ServiceBundle(services, files)
