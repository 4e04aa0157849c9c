"""What a tunnel's files ask for, and how that differs from what was loaded (ADR 0078). Pure."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

import msgspec

from hafw.config.services import ServiceConfig
from hafw.features.services import wireguard_hooks as hooks
from hafw.features.services.wireguard_file import (
    KEY,
    TunnelFile,
    TunnelPeer,
    host_name,
    parse_tunnel,
)


class LoadedPeer(msgspec.Struct, array_like=True):
    """What the files have said about one peer."""

    digest: str = ""
    """The digest of its settings, or "" if the interface may have other ones."""
    has_preshared_key: bool = False
    routes: list[str] = []


class LoadedTunnel(msgspec.Struct):
    """What an interface has got from files. Whatever else it has is not hafw's to change."""

    index: int = 0
    """The index of the interface. It changes at each start."""
    start_digest: str = ""
    """The `TunnelSetup.start_digest` of its start, or "" if that is unknown."""
    stop_file: str = ""
    """The `TunnelSetup.stop_file` of its start."""
    peers: dict[str, LoadedPeer] = {}
    endpoints: dict[str, str] = {}
    """The endpoint that each peer was last given, as its file has it."""

    def doubt(self, peers: Mapping[str, LoadedPeer]) -> None:
        """Note that the interface may have these peers, instead of or besides the known ones."""
        for key, peer in peers.items():
            known = self.peers.get(key, LoadedPeer())
            if not peer.digest or peer != known:
                has_key = peer.has_preshared_key or known.has_preshared_key
                self.peers[key] = LoadedPeer("", has_key, sorted({*peer.routes, *known.routes}))


@dataclass
class TunnelSetup:
    """What wg-quick and the hooks that hafw understands make of a service's files."""

    main: TunnelFile
    peers: dict[str, TunnelPeer]
    private_key: str = field(default="", repr=False)
    """The key that a hook loads, or ""."""
    names: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The endpoints that have a host name, each with its file and line, by public key."""
    files_digest: str = ""
    """A digest of the other files that only a start reads. It is "" if nothing can read any."""
    stop_file: str = field(default="", repr=False)
    """A file with which ``wg-quick down`` undoes this start."""

    @property
    def start_digest(self) -> str:
        """A digest of everything whose change needs a restart."""
        return self.main.restart_digest + self.files_digest

    def loaded(self, index: int = 0) -> LoadedTunnel:
        """Return the state of an interface that was started with these files."""
        state = LoadedTunnel(index, self.start_digest, self.stop_file)
        for key, peer in self.peers.items():
            # wg-quick adds its routes before PostUp runs.
            networks = self.main.peers[key].networks if key in self.main.peers else set()
            routes = sorted(str(network) for network in networks if self.main.needs_route(network))
            state.peers[key] = LoadedPeer(
                _digest(peer.section()), bool(peer.preshared_key), routes
            )
            if peer.endpoint:
                state.endpoints[key] = peer.endpoint
        for key, (endpoint, _) in self.names.items():
            state.endpoints[key] = endpoint
        return state


@dataclass
class PeerChanges:
    """The steps from a running interface to a setup, in the order of the fields."""

    removed: list[str] = field(default_factory=list)
    old_routes: set[str] = field(default_factory=set)
    written: list[TunnelPeer] = field(default_factory=list)
    new_routes: set[str] = field(default_factory=set)


def parse_file(path: str, contents: Mapping[str, bytes]) -> TunnelFile:
    """Parse one of the files. Raises ValueError with its path."""
    if path not in contents:
        raise ValueError(f"{path} is missing")
    try:
        return parse_tunnel(contents[path].decode(errors="replace"))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def parse_key(path: str, contents: Mapping[str, bytes]) -> str:
    """Return the key in one of the files. Raises ValueError with its path."""
    key = contents.get(path, b"").rstrip().decode(errors="replace")
    if not re.fullmatch(KEY, key):
        raise ValueError(f"{path}: line 1 must have a key, and the file nothing else")
    return key


def read_setup(service: ServiceConfig, contents: Mapping[str, bytes]) -> TunnelSetup:
    """Return the setup of a service's files. Raises ValueError if wg-quick's own is invalid."""
    files = {path: contents[path] for path in service.paths_in(contents) if path in contents}
    main = parse_file(service.tunnel_file, files)
    setup = TunnelSetup(main, dict(main.peers), stop_file=_stop_file(main, service.tunnel))
    followed = {service.tunnel_file}
    is_understood = True
    for setting in main.settings:
        if setting.name not in ("PreUp", "PostUp"):
            continue
        hook = setting.value.replace("%i", service.tunnel)
        if not hooks.is_understood(hook, service.tunnel):
            is_understood = False
            continue
        for found in hooks.wg_inputs(hook):
            try:
                if _follow(setup, found, files):
                    followed.add(found.path)
            except ValueError:
                is_understood = False  # 0.10.0 has accepted hooks that read any file.
    if is_understood:
        read_at_start = set(service.named_files) - followed
    else:
        read_at_start = files.keys() - {service.tunnel_file}
    if read_at_start or not is_understood:
        setup.files_digest = _digest([(path, files.get(path)) for path in sorted(read_at_start)])
    for path in sorted((followed | read_at_start) & files.keys()):
        with suppress(ValueError):
            _add_names(
                setup, path, main if path == service.tunnel_file else parse_file(path, files)
            )
    return setup


def plan_changes(
    loaded: LoadedTunnel, wanted: TunnelSetup, running: Mapping[str, TunnelPeer]
) -> PeerChanges:
    """Return the changes for the peers whose files have changed, or that the interface lacks."""
    changes = PeerChanges()
    targets = wanted.loaded().peers
    for key, before in loaded.peers.items():
        changes.old_routes.update(before.routes)
        if key in running and key not in targets:
            changes.removed.append(key)
    for key, peer in wanted.peers.items():
        before = loaded.peers.get(key, LoadedPeer())
        current = running.get(key)
        changes.old_routes.difference_update(targets[key].routes)
        if current is None or before != targets[key]:
            changes.new_routes.update(targets[key].routes)
        elif peer.preshared_key in ("", current.preshared_key):
            continue
        # A name is resolved later, and a peer that has roamed keeps its address.
        is_new_address = current is None or peer.endpoint != loaded.endpoints.get(key)
        endpoint = peer.endpoint if is_new_address and not host_name(peer.endpoint) else ""
        new = replace(peer, endpoint=endpoint)
        if current is not None:
            if not (peer.preshared_key or before.has_preshared_key):
                new.preshared_key = current.preshared_key  # A script may have set it.
            if new.preshared_key != current.preshared_key:
                changes.removed.append(key)  # A session would outlive the change of its key.
                new.endpoint = endpoint or current.endpoint
            elif current == replace(new, endpoint=endpoint or current.endpoint):
                continue
        changes.written.append(new)
    return changes


def _follow(setup: TunnelSetup, found: hooks.WgInput, files: Mapping[str, bytes]) -> bool:
    """Add what `wg` reads from a file. Return False if a part of it needs a restart."""
    if found.kind == "addconf":
        added = parse_file(found.path, files)
        setup.peers |= added.peers
        setup.private_key = "".join(added.value("PrivateKey").split()) or setup.private_key
        return all(setting.name == "PrivateKey" for setting in added.settings)
    key = parse_key(found.path, files)
    if found.kind == "private-key":
        setup.private_key = key
    elif re.fullmatch(KEY, found.peer):
        peer = setup.peers.get(found.peer, TunnelPeer(0, found.peer))
        setup.peers[found.peer] = replace(peer, preshared_key=key)
    return True


def _add_names(setup: TunnelSetup, path: str, file: TunnelFile) -> None:
    """Add the endpoints with a host name. A peer that hafw knows has only its own endpoint."""
    for key, peer in file.peers.items():
        if host_name(peer.endpoint) and setup.peers.get(key, peer).endpoint == peer.endpoint:
            setup.names[key] = (peer.endpoint, f"line {peer.line} of {path}")


def _stop_file(main: TunnelFile, interface: str) -> str:
    """Return the settings that ``wg-quick down`` reads, without hooks that stop the firewall."""
    lines = []
    for _, name, value in main.settings:
        hook = value.replace("%i", interface)
        is_drastic = hooks.changes_sysctls(hook, interface) or re.search(r"nft +(fl|-f)", hook)
        if name in ("DNS", "PreDown", "PostDown") and not is_drastic:
            lines.append(f"{name} = {value}\n")
    return f"[Interface]\nTable = {main.table}\n{''.join(lines)}" if lines else ""


def _digest(value: object) -> str:
    """Return a short digest of strings, bytes and lists of them."""
    return hashlib.sha256(msgspec.msgpack.encode(value)).hexdigest()[:32]
