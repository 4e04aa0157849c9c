"""Refuse the files of a wg-quick service that would not work on a pair of gateways. Pure.

Every function raises ValueError with a path and a line, and never with the text of a file.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase

from hafw.config.fields import Network
from hafw.config.services import ServiceConfig
from hafw.features.services import wireguard_hooks as hooks
from hafw.features.services.wireguard_file import Setting, TunnelFile
from hafw.features.services.wireguard_setup import parse_file, parse_key

_WG_SETTINGS = ("PrivateKey", "ListenPort", "FwMark")
"""`wg` refuses the other settings of [Interface], which are wg-quick's."""
_PROBLEMS_MAX = 10
_UPLINK_MARKS = 1 << 24
"""From this bit up, a packet's mark selects an uplink."""


def check_start(path: str, contents: Mapping[str, bytes]) -> TunnelFile:
    """Require that wg-quick's own file can be started, and return it.

    A BACKUP repeats this for the files in force, so a new rule belongs in `check_tunnel`.
    """
    tunnel = parse_file(path, contents)
    if tunnel.value("SaveConfig").lower() == "true":
        line = max(setting.line for setting in tunnel.settings if setting.name == "SaveConfig")
        raise ValueError(
            f"{path}: line {line}: SaveConfig would overwrite the applied file; remove it"
        )
    if not (tunnel.value("PrivateKey") or tunnel.value("PostUp")):
        raise ValueError(f"{path}: [Interface] has no PrivateKey")
    _check_peers({path: tunnel})
    return tunnel


def check_tunnel(
    service: ServiceConfig, contents: Mapping[str, bytes], *, can_restart: bool = True
) -> None:
    """Check a tunnel before an apply. `contents` has the files of all services."""
    path = service.tunnel_file
    tunnel = check_start(path, contents)
    _check_default_routes(path, tunnel)
    checker = _HookChecker(service, contents, tunnel)
    problems = []
    for setting in tunnel.settings:
        place = f"{path}: line {setting.line}: {setting.name}"
        if harm := _harm_of(setting):
            problems.append(f"{place} {harm}")
        elif setting.name in hooks.HOOKS:
            hook = setting.value.replace("%i", service.tunnel)
            try:
                checker.check(place, hook)
            except ValueError as error:
                problems.append(str(error))
                continue
            if not (can_restart or hooks.is_understood(hook, service.tunnel)):
                problems.append(f"{place} may load peers, which needs systemd or `reload`")
    if problems:
        raise ValueError("\n".join(problems[:_PROBLEMS_MAX]))
    checker.check_scripts()
    _check_peers(checker.peer_files)


def revokes_in_flawed_tunnel(
    service: ServiceConfig, earlier: Mapping[str, bytes], contents: Mapping[str, bytes]
) -> bool:
    """Return True if a change only deletes peers' lines from files that an apply would refuse.

    An earlier release has accepted such files, and their flaw must not hold up a revocation.
    """
    for path in service.paths_in(contents):
        lines = set(contents.get(path, b"").splitlines())
        if not lines <= set(earlier.get(path, b"").splitlines()):
            return False
    try:
        old = parse_file(service.tunnel_file, earlier).settings
        new = check_start(service.tunnel_file, contents).settings
    except ValueError:
        return False
    if [(each.name, each.value) for each in old] != [(each.name, each.value) for each in new]:
        return False
    try:
        check_tunnel(service, earlier)
    except ValueError:
        return True
    return False


def _harm_of(setting: Setting) -> str:
    """Return how a setting other than a hook would harm a gateway, or ""."""
    if setting.name == "DNS" and setting.value:
        return "sends the gateway's own queries into a tunnel that a BACKUP cannot use; remove it"
    if setting.name == "FwMark":
        mark = "".join(setting.value.lower().split())
        if mark != "off" and int(mark, 16 if "x" in mark else 10) >= _UPLINK_MARKS:
            return "has bits with which hafw selects an uplink; use a mark below 0x1000000"
    return ""


def _check_default_routes(path: str, tunnel: TunnelFile) -> None:
    """Refuse a default route, or half of one, that the gateway's own traffic would follow.

    For a default route, wg-quick also adds rules that overwrite hafw's connection marks.
    """
    if tunnel.table not in ("auto", "main", "254"):
        return
    for peer in tunnel.peers.values():
        if any(network.prefixlen <= 1 for network in peer.networks):
            raise ValueError(
                f"{path}: the peer in line {peer.line} would take the gateway's own default "
                "route; set `Table` to a number, and send the hosts there with `ip rule`"
            )


def _check_peers(files: Mapping[str, TunnelFile]) -> None:
    """Refuse a peer that is in two files, and a network that two peers have."""
    keys: dict[str, str] = {}
    networks: dict[Network, str] = {}
    for path, tunnel in files.items():
        for key, peer in tunnel.peers.items():
            place = f"line {peer.line} of {path}"
            # The user would stay admitted after one of the sections has been deleted.
            if keys.setdefault(key, place) != place:
                raise ValueError(f"the peers in {keys[key]} and {place} have the same key")
            for network in peer.networks:
                # WireGuard would silently take the address away from the first peer.
                if (first := networks.setdefault(network, place)) != place:
                    raise ValueError(f"the peers in {first} and {place} share AllowedIPs")


class _HookChecker:
    """The check of a tunnel's hooks, and of the scripts and other files that they use."""

    def __init__(
        self, service: ServiceConfig, contents: Mapping[str, bytes], tunnel: TunnelFile
    ) -> None:
        self._service = service
        self._contents = contents
        self.peer_files = {service.tunnel_file: tunnel}
        self._scripts: list[str] = []
        self._rule_added_at = ""
        self._deletes_rules = False

    def check(self, place: str, command: str) -> None:
        """Check a hook or a line of a script, which messages call `place`."""
        if harm := hooks.harm_of(command, self._service.tunnel):
            raise ValueError(f"{place} {harm}")
        inputs = hooks.wg_inputs(command)
        for found in inputs:
            self._check_input(place, found)
        for path in hooks.paths_read(command):
            if all(path != found.path for found in inputs):
                self._check_path(place, path)
        if hooks.changes_rules(command, ("add",)) and "||" not in command:
            self._rule_added_at = self._rule_added_at or place
        self._deletes_rules |= hooks.changes_rules(command, ("del", "delete"))

    def check_scripts(self) -> None:
        """Check the scripts that the hooks run, and what all commands do together."""
        for path in self._scripts:  # The list grows if a script runs another one.
            lines = self._contents[path].decode(errors="replace").split("\n")
            for number, line in enumerate(lines, start=1):
                self.check(f"{path}: line {number}", re.sub(r"(^|\s)#.*", "", line))
        if self._rule_added_at and not self._deletes_rules:
            raise ValueError(
                f"{self._rule_added_at} adds an `ip rule` that would still exist at a restart of "
                "the tunnel, and make it fail; append `|| true`"
            )

    def _check_input(self, place: str, found: hooks.WgInput) -> None:
        """Require that a file of `wg` is valid, and that a change of it reloads this service."""
        path = found.path
        if not (self._service.covers(path) and path in self._contents):
            name = path if hooks.is_own_path(path) else "a file"
            raise ValueError(f"{place} reads {name}; list it in `files`, by its absolute path")
        if found.kind.endswith("key"):
            parse_key(path, self._contents)
            return
        tunnel = parse_file(path, self._contents)
        for setting in tunnel.settings:
            harm = _harm_of(setting) if setting.name in _WG_SETTINGS else "is unknown to `wg`"
            if harm:
                raise ValueError(f"{path}: line {setting.line}: {setting.name} {harm}")
        if found.kind == "addconf":
            self.peer_files[path] = tunnel

    def _check_path(self, place: str, path: str) -> None:
        """Require that revisions carry a path, and queue a script for `check_scripts`."""
        pattern = re.sub(r"\$\{?\w+\}?", "*", posixpath.normpath(path))
        if re.search(r"[*?\[]", path):
            directory = posixpath.dirname(pattern) + "/"
            if directory not in self._service.directories:
                raise ValueError(f"{place} reads files in {directory}; list it in `files`")
            return
        for carried in self._contents:
            if fnmatchcase(carried, pattern) or carried.startswith(pattern + "/"):
                break
        else:
            if pattern + "/" not in self._service.directories:
                raise ValueError(f"{place} reads {path}; list it in `files`")
        content = self._contents.get(pattern, b"")
        may_be_script = content and b"\0" not in content and not pattern.endswith(".conf")
        if may_be_script and pattern not in self._scripts:
            self._scripts.append(pattern)
