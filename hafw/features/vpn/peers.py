"""Render the VPN users of hosts.yaml into their tunnels' files. Pure.

The users are a marked block of peers in wg-quick's own file. A tunnel can therefore get users
without a restart, and the operator's peers stay as they are.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping

from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.config.model import ClusterConfig
from hafw.features.services.bundle import FileMap
from hafw.features.services.wireguard_file import parse_tunnel
from hafw.policy.hosts.document import HostsDocument
from hafw.policy.hosts.vpn import VpnUser

BEGIN = "# BEGIN users of hosts.yaml. To change them: hafwctl vpn\n"
END = "# END users of hosts.yaml, checksum "
"""hafw/features/services/wg-quick.bash looks for these lines too."""
_MARK = re.compile(r"(?m)^[ \t]*# (?:BEGIN|END) users of hosts\.yaml\b.*\n?")


def render_peers(config: ClusterConfig, document: HostsDocument, files: FileMap) -> FileMap:
    """Return each tunnel's file with exactly its users. Raises StateError.

    A user belongs to the tunnel whose networks have the user's addresses.
    """
    waiting = {name: user for name, user in document.vpn_users.items() if user.public_key}
    rendered = {}
    for service in config.services.values():
        path = service.tunnel_file
        if not service.tunnel or (file := files.get(path)) is None:
            continue
        before, after = _around_block(path, file.content.decode(errors="surrogateescape"))
        users = {}
        if service.tunnel in document.vpn_tunnels:
            users = _users_in(path, before + after, waiting)
            waiting = {name: user for name, user in waiting.items() if name not in users}
        if users and not before.endswith("\n"):
            before += "\n"
        text = before + _block(users) + after
        rendered[path] = replace(file, content=text.encode(errors="surrogateescape"))
    if waiting and any(each.tunnel in document.vpn_tunnels for each in config.services.values()):
        name, user = next(iter(waiting.items()))
        raise StateError(
            f"VPN user {name} has {', '.join(map(str, user.addresses))}, but no tunnel under "
            "vpn_tunnels has an `Address` in those networks: change one of the two"
        )
    return rendered


def _around_block(path: str, text: str) -> tuple[str, str]:
    """Return the text before and after the users. Raises StateError if somebody has edited them.

    Whoever deletes a peer there believes that it is revoked, so it must not silently return.
    """
    marks = list(_MARK.finditer(text))
    if not marks:
        return text, ""
    first, last = marks[0], marks[-1]
    if len(marks) != 2 or last[0].strip() != END + _checksum(text[first.end() : last.start()]):
        raise StateError(
            f"{path} was edited between the lines BEGIN and END, which hafw writes from "
            "hosts.yaml. Delete all from BEGIN to END, and use `hafwctl vpn` for those users"
        )
    return text[: first.start()], text[last.end() :]


def _users_in(path: str, own_text: str, users: Mapping[str, VpnUser]) -> dict[str, VpnUser]:
    """Return the users whose addresses are in a tunnel's networks. Raises StateError."""
    try:
        tunnel = parse_tunnel(own_text)
    except ValueError as error:
        raise StateError(f"{path}, without the users of hosts.yaml: {error}") from None
    found = {}
    for name, user in users.items():
        if all(any(address in net for net in tunnel.connected) for address in user.addresses):
            found[name] = user
            if user.public_key in tunnel.peers:
                raise StateError(f"{path} has another peer with the key of VPN user {name}")
    return found


def _block(users: Mapping[str, VpnUser]) -> str:
    """Return the marked block for some users, or "" for none."""
    sections = []
    for name, user in users.items():
        networks = ", ".join(f"{address}/{address.max_prefixlen}" for address in user.addresses)
        sections.append(
            f"[Peer]\n# {name}\nPublicKey = {user.public_key}\nAllowedIPs = {networks}\n"
        )
    body = "".join(sections)
    return f"{BEGIN}{body}{END}{_checksum(body)}\n" if users else ""


def _checksum(body: str) -> str:
    """Return a hash of the block that no change of blanks or line ends affects."""
    return hashlib.sha256("".join(body.split()).encode(errors="replace")).hexdigest()[:8]
