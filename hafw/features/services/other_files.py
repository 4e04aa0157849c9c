"""Find the files that a known program reads but no revision carries, and digest them. Shell.

The gateways compare the digests, at an apply and in their reports (ADR 0078). A report reaches the
witness, and a file may hold a password, so the digests have a key that only the gateways know.
"""

from __future__ import annotations

import hmac
import os  # noqa: TID251 - a shell
import posixpath
import re
import socket  # noqa: TID251 - a shell
from contextlib import suppress
from fnmatch import fnmatchcase

from hafw.base.crypto.keyring import read_keyring
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.services import ServiceConfig
from hafw.features.services import dnsmasq_file
from hafw.features.services.file_view import FileView, absolute, printable, real_path

FILES_MAX = 1000
FileDigests = dict[str, list[str]]
"""The digests of files by their paths. Two files are alike if they have a digest in common."""
_WITHOUT_EFFECT = re.compile(rb"(?m)^[ \t\r]*(?:#.*)?(?:\n|\Z)|\r$")
"""Comment lines, empty lines, and the CR of a line's end."""
_STANDARD_NAMES = (b"localhost", b"ip6-")


def files_read(service: ServiceConfig, view: FileView) -> list[str]:
    """Return the paths that a service's program reads, as far as its preset tells."""
    preset = service.preset
    paths = [path for pattern in preset.reads for path in _matches(pattern, view)]
    if preset.has_dnsmasq_options:
        paths += dnsmasq_file.DnsmasqFiles(view).paths()
    if preset.includes:
        for path in paths:  # The list grows meanwhile.
            for pattern in re.findall(preset.includes, os.fsdecode(view.read(path) or b"")):
                if len(paths) < FILES_MAX:
                    paths += [file for file in _matches(pattern, view) if file not in paths]
    return paths


def other_files(config: ClusterConfig, paths: NodePaths, view: FileView) -> dict[str, FileDigests]:
    """Return the digests of this gateway's other files, by service. They need the sync key."""
    services = config.services_of(paths.node)
    read = {name: files_read(service, view) for name, service in services.items()}
    if not any(read.values()):
        return {}
    view.size(str(paths.sync_key))  # Another key makes the view outdated.
    try:
        key = hmac.digest(read_keyring(paths.sync_key).flow_secret, b"other files", "sha256")
    except StateError:
        return {}
    found = {}
    for name, files in read.items():
        if files:
            others = [path for path in files if _is_compared(config, path)]
            found[name] = _digests(config, key, others, view)
    return found


def _matches(pattern: str, view: FileView) -> list[str]:
    """Return the files of a path whose last part may have wildcards."""
    pattern = absolute(pattern)
    if set(pattern).isdisjoint("*?["):
        return [pattern]
    files = view.files_in(posixpath.dirname(pattern))
    visible = [path for path in files if not posixpath.basename(path).startswith(".")]
    return [path for path in visible if fnmatchcase(path, pattern)]


def _is_compared(config: ClusterConfig, path: str) -> bool:
    """Return True if no service lists a file, and cluster.yaml does not let it differ."""
    for name in (path, real_path(path)):
        if any(service.covers(name) for service in config.services.values()):
            return False
    return not any(fnmatchcase(path, pattern) for pattern in config.may_differ.files)


def _digests(config: ClusterConfig, key: bytes, paths: list[str], view: FileView) -> FileDigests:
    """Return the digests of files. A file without any effect is like one that does not exist."""
    digests = {}
    for path in paths:
        content = view.read(path)
        if path == dnsmasq_file.HOSTS_FILE:
            own_name = socket.gethostname()
            forms = [_hosts(content, [*config.nodes, *more]) for more in ([], [own_name])]
        elif content is None:
            forms = [str(view.size(path) or "").encode()]
        else:
            forms = [_WITHOUT_EFFECT.sub(b"", content).rstrip()]
        if forms != [b""]:
            texts = [os.fsencode(path) + b"\0" + form for form in dict.fromkeys(forms)]
            digests[printable(path)] = [
                hmac.digest(key, text, "sha256").hex()[:12] for text in texts
            ]
    return digests


def _hosts(content: bytes | None, own_names: list[str]) -> bytes:
    """Return the entries of a hosts file, without the names of the machines themselves.

    A gateway whose host name is not its node's name has two forms of the file, with and without
    that name, because the other gateways may list it too.
    """
    ignored = {_first_label(os.fsencode(name)) for name in own_names}
    entries = set()
    for line in (content or b"").lower().splitlines():
        with suppress(ValueError):
            address, *names = line.partition(b"#")[0].split()
            for name in names if address != b"127.0.1.1" else ():
                if _first_label(name) not in ignored and not name.startswith(_STANDARD_NAMES):
                    entries.add(address + b" " + name)
    return b"\n".join(sorted(entries))


def _first_label(name: bytes) -> bytes:
    """Return a host's name without its domain."""
    return name.partition(b".")[0].lower()
