"""The services' files as a revision carries them (ADR 0078). Pure.

A bundle is stored beside the policy's packs, under its SHA-256. It is a file of its own, so that
no code that shows a policy or a cluster.yaml ever holds its secrets.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from difflib import unified_diff
from stat import S_IROTH
from typing import Annotated

import msgspec
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.base.human import first_few
from hafw.base.ipc.untrusted import file_line
from hafw.config.changes import ConfigChange, Effect
from hafw.config.services import is_in_directories, variant_path
from hafw.features.services.wireguard_file import peers_in
from hafw.ledger.decisions import content_hash

BYTES_MAX = 8 << 20
"""The size limit of all services' files together."""
DIFF_LINES_MAX = 5000
"""Longer files are not compared line by line, which can take quadratic time."""
_KEY_SETTING = re.compile(r"(?i)((?:private|preshared)key\s*=).*")
_KEY_FILE = re.compile(rb"-----BEGIN [\w ]*(?i:key)|\A[A-Za-z0-9+/]{43}=\s*\Z")
_Account = (
    Annotated[str, msgspec.Meta(pattern=r"^[^\x00-\x1f\x7f-\x9f]{1,256}\Z")]
    | Annotated[int, msgspec.Meta(ge=0, lt=(1 << 32) - 1)]
)


class FileAccess(msgspec.Struct, frozen=True):
    """An owner, a group and a mode. Accounts go by name, because machines number them freely."""

    owner: _Account
    group: _Account
    mode: Annotated[int, msgspec.Meta(ge=0, le=0o777)]

    def __str__(self) -> str:
        return f"{self.owner}:{self.group} {self.mode:04o}"


class ServiceFile(msgspec.Struct, frozen=True):
    """One file of a service."""

    content: bytes
    access: FileAccess
    directories: tuple[FileAccess, ...] = ()
    """The file's directories from the top down, for a gateway that must create them."""

    def __repr__(self) -> str:
        return f"<{len(self.content)} bytes, {self.access}>"


FileMap = Mapping[str, ServiceFile | None]
"""Files by their absolute paths. None stands for a file that does not exist."""


class BundledService(msgspec.Struct, frozen=True, omit_defaults=True):
    """The paths of a service, and a hash of its files and its entry in cluster.yaml."""

    paths: tuple[str, ...]
    digest: str
    directories: tuple[str, ...] = ()
    """The listed directories. A gateway removes the files in them that `paths` lacks."""
    node_files: tuple[str, ...] = ()
    """The paths at which a gateway installs its variant. `paths` has only the variants."""


class ServiceBundle(msgspec.Struct, frozen=True):
    """All services of a revision. `files` also has deleted files that no service names now."""

    services: dict[str, BundledService] = {}
    files: dict[str, ServiceFile | None] = {}

    def covers(self, path: str) -> bool:
        """Return True if the bundle decides what is at a path, even if that is nothing."""
        if path in self.files:
            return True
        return any(is_in_directories(path, entry.directories) for entry in self.services.values())

    def on_node(self, node: str) -> ServiceBundle:
        """Return the bundle with one gateway's variants also at their real paths."""
        services = {}
        files = dict(self.files)
        for name, service in self.services.items():
            own = [p for p in service.node_files if variant_path(p, node) in service.paths]
            for path in own:
                files[path] = self.files.get(variant_path(path, node))
            services[name] = replace(service, paths=(*service.paths, *own))
        return ServiceBundle(services, files)


def encode_bundle(bundle: ServiceBundle) -> bytes:
    """Return the stored form of a bundle."""
    return msgspec.msgpack.encode(bundle, order="deterministic")


def decode_bundle(content: bytes | None) -> ServiceBundle:
    """Decode a stored bundle. Raises StateError."""
    try:
        return msgspec.msgpack.decode(content or b"", type=ServiceBundle)
    except (ValueError, msgspec.MsgspecError):
        raise StateError("the services' files of this revision are missing or damaged") from None


def file_digest(file: ServiceFile | None) -> str:
    """Return a hash of a file's content, owner and mode, or "" if the file does not exist."""
    if file is None:
        return ""
    return content_hash(f"{file.access}\n".encode() + file.content)


def contents_of(files: FileMap) -> dict[str, bytes]:
    """Return the content of each file that exists."""
    return {path: file.content for path, file in files.items() if file is not None}


def changed_paths(old: FileMap, new: FileMap, *, with_dropped: bool = False) -> dict[str, str]:
    """Return a word for what `new` does to each path that it changes.

    `with_dropped` adds the files of `old` about which `new` says nothing.
    """
    changes = {}
    for path, file in new.items():
        before = old.get(path)
        if file_digest(before) == file_digest(file):
            continue
        if file is None:
            changes[path] = "deleted"
        else:
            changes[path] = "changed" if before else "added"
    if with_dropped:
        for path, file in old.items():
            if file is not None and path not in new:
                changes[path] = "no longer carried"
    return changes


def file_changes(old: FileMap, new: FileMap, *, with_dropped: bool = False) -> list[ConfigChange]:
    """Return an entry for each changed file, in the form of a change of cluster.yaml."""
    changes = []
    for path, word in changed_paths(old, new, with_dropped=with_dropped).items():
        text = f"{path} is {word}"
        if peers := _peer_changes(old.get(path), new.get(path)):
            text += f": it {' and '.join(peers)}"
        changes.append(ConfigChange(path=path, text=text, effect=Effect.LIVE, reason=""))
    return changes


def _peer_changes(old: ServiceFile | None, new: ServiceFile | None) -> list[str]:
    """Return a phrase for the WireGuard peers that a file gains, and one for those it loses."""
    before = peers_in(old.content) if old else {}
    after = peers_in(new.content) if new else {}
    phrases = []
    for verb, peers, others in (("admits", after, before), ("revokes", before, after)):
        if names := [peer.name or key for key, peer in peers.items() if key not in others]:
            phrases.append(f"{verb} {first_few(names)}")
    return phrases


def diff_lines(
    old: FileMap,
    new: FileMap,
    old_name: str,
    new_name: str,
    *,
    with_dropped: bool = False,
    with_private: bool = False,
) -> Iterator[str]:
    """Yield a unified diff for root's terminal. Private keys that hafw recognizes are hidden.

    A file that not everybody may read can hold passwords, so its lines need `with_private`.
    """
    for path, change in changed_paths(old, new, with_dropped=with_dropped).items():
        before = old.get(path)
        after = new.get(path)
        yield f"--- {path}\t{old_name} {before.access if before else 'absent'}"
        yield f"+++ {path}\t{new_name} {after.access if after else 'absent'}"
        old_content = before.content if before else b""
        new_content = after.content if after else b""
        if old_content == new_content:
            continue
        if reason := _why_not_shown(old_content) or _why_not_shown(new_content):
            yield f"The file is {change}. It is not shown, because {reason}."
            continue
        is_private = any(not file.access.mode & S_IROTH for file in (before, after) if file)
        if is_private and not with_private:
            yield f"The file is {change}. It is private: see `config diff --private` on its node."
            continue
        old_lines = old_content.decode(errors="replace").splitlines()
        new_lines = new_content.decode(errors="replace").splitlines()
        for line in list(unified_diff(old_lines, new_lines, lineterm=""))[2:]:
            yield file_line(_KEY_SETTING.sub(r"\1 (hidden)", line))


def _why_not_shown(content: bytes) -> str:
    """Return why a diff leaves out a file's lines, or ""."""
    if b"\0" in content:
        return "it is not text"
    if content.count(b"\n") > DIFF_LINES_MAX:
        return f"it has more than {DIFF_LINES_MAX:,} lines"
    return "it holds a key" if holds_key(content) else ""


def holds_key(content: bytes) -> bool:
    """Return True if a file has a key in PEM format, or is nothing but a WireGuard key."""
    return _KEY_FILE.search(content) is not None
