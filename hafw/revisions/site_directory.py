"""Read and write the services' files in a site directory (ADR 0003). Shell.

A site directory has cluster.yaml, the policy's files, and these::

    services/PATH              a service's file, with a placeholder for each secret
    services/permissions.txt   the owner and mode of each, which Git does not keep
    secrets/PATH               its secrets; without them, the gateways keep those that they have

The functions raise StateError, and no message quotes a file's content.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hafw.base.errors import ConfigError, StateError
from hafw.base.human import first_few
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.config.providers import password_service
from hafw.config.services import is_ignored_name
from hafw.features.hosts.generated import GENERATED_FILES, with_generated_files
from hafw.features.services.bundle import FileAccess, FileMap, ServiceBundle, ServiceFile
from hafw.features.services.disk import (
    DIRECTORY_FILES_MAX,
    collect_bundle,
    declared_paths,
    read_service_file,
    write_service_file,
)
from hafw.policy.hosts.document import parse_hosts
from hafw.policy.sources import Sources, is_pattern, unpack
from hafw.revisions.site_secrets import (
    PLACEHOLDER,
    MissingSecretError,
    has_placeholder,
    has_secret,
    only_secrets,
    with_secrets,
    without_secrets,
)

SERVICES = "services"
SECRETS = "secrets"
PERMISSIONS = f"{SERVICES}/permissions.txt"
FILES_MAX = 20_000
"""The most files in a site directory. A search of the wrong directory ends there."""
_DOCUMENT = re.compile(r"(?i)(readme|licen[cs]e)(\..*)?|.*\.md")
_PERMISSION = re.compile(r"([^\s:]+):([^\s:]+)\s+0?([0-7]{3})\s+(/.*)")
_PRIVATE = FileAccess("root", "root", 0o600)
_PUBLIC = FileAccess("root", "root", 0o644)
_DIRECTORY = FileAccess("root", "root", 0o755)


class SiteDirectory(NamedTuple):
    """A directory with a cluster.yaml, and what that file and its policy say."""

    cluster_file: Path
    config: ClusterConfig
    policy_names: Collection[str]
    """The files that the policy names, as they are in its pack."""

    @property
    def root(self) -> Path:
        """The directory itself, without symbolic links."""
        return self.cluster_file.parent.resolve()

    def has_services(self) -> bool:
        """Return True if the directory decides the services' files.

        Otherwise they are read at their own paths, as for the gateway's own directory.
        """
        if (self.root / PERMISSIONS).exists():
            return True
        return any(self._tree(name) & self._declared(name) for name in (SERVICES, SECRETS))

    def read_bundle(self, in_force: ServiceBundle, *, needs_secrets: bool = True) -> ServiceBundle:
        """Return the services' files that an apply of the directory would put into force.

        Without `needs_secrets`, a placeholder stays if its secret is not known here.
        """
        if self.has_services():
            bundle = self._read_own_bundle(in_force, needs_secrets=needs_secrets)
        else:
            bundle = collect_bundle(self.config, in_force)
        with suppress(ConfigError):  # Reading the policy reports it.
            if text := Sources((self.root / self.config.policy).resolve()).hosts():
                return with_generated_files(bundle, self.config, parse_hosts(text))
        return bundle

    def _read_own_bundle(self, in_force: ServiceBundle, *, needs_secrets: bool) -> ServiceBundle:
        """Return the services' files that the directory has below `SERVICES`."""
        present = self._tree(SERVICES)
        declared = declared_paths(self.config, present)
        self._refuse_ignored(self.root / SERVICES / path[1:] for path in present - declared.keys())
        self._require_small_directories(present)
        permissions = self._permissions()
        files: dict[str, ServiceFile | None] = {}
        used_secrets = set()
        for path in declared:
            given = self._read(SERVICES, path)
            if given is None:
                self._require_absent(path, in_force, permissions)
                files[path] = None
                continue
            access = permissions.get(path) or self._default_access(path, given, in_force.files)
            content = given.content
            if has_placeholder(content):
                used_secrets.add(path)
                content = self._with_secrets(path, content, in_force, needs_secrets=needs_secrets)
            files[path] = ServiceFile(content, access, (_DIRECTORY,) * (path.count("/") - 1))
        unused = self._tree(SECRETS) - used_secrets
        self._refuse_ignored(self.root / SECRETS / path[1:] for path in unused)
        deleted = declared_paths(self.config, in_force.files).keys() - files.keys()
        return collect_bundle(self.config, in_force, files | dict.fromkeys(sorted(deleted)))

    def require_usable(self, own_file: Path | None, *, is_whole: bool) -> None:
        """Refuse files that an apply would ignore. `own_file` is this node's cluster.yaml.

        With `is_whole`, the operator has named the directory, and all of its files count. The
        node's own directory has more, such as keys, and its services' files are edited in place.
        """
        if own_file and self.root == own_file.parent.resolve():
            if self.has_services():
                raise StateError(
                    f"{self.root} has the services' files of a site directory, but those at their "
                    f"own paths count here: remove {SERVICES}/ and {SECRETS}/, or apply the "
                    "directory from another place"
                )
        elif is_whole:
            self._refuse_ignored(self._other_files())

    def _other_files(self) -> Iterator[Path]:
        """Yield the files that are no part of the revision, and are not plainly notes."""
        used = {self.root / self.cluster_file.name, *self._policy_files()}
        trees = [self.root / SERVICES, self.root / SECRETS] if self.has_services() else []
        for file in _files_below(self.root):
            is_read = file in used or any(map(file.is_relative_to, trees))
            if not (is_read or _DOCUMENT.fullmatch(file.name)):
                yield file

    def exported(self, bundle: ServiceBundle, *, private: bool) -> dict[Path, bytes | None]:
        """Return the content of each file for a bundle, or None for one that has to go.

        The secrets are included with `private`, and if the directory has them already.
        """
        earlier = self._permissions()
        if not (bundle.services or earlier):
            return {}
        private |= bool(self._tree(SECRETS))
        passwords = [bundle.services.get(password_service(name)) for name in self.config.providers]
        password_files = {path for service in passwords if service for path in service.paths}
        targets: dict[Path, bytes | None] = {
            self.root / tree / path[1:]: None for tree in (SERVICES, SECRETS) for path in earlier
        }
        lines = ["# The owner, the group and the mode of each file on the gateways.\n"]
        for path in sorted(declared_paths(self.config, bundle.files)):
            if (file := bundle.files.get(path)) is None or path in GENERATED_FILES:
                continue
            lines.append(f"{file.access} {path}\n")
            if path in password_files:
                file = replace(file, access=_PRIVATE)
            given = self._read(SERVICES, path)
            is_committed = given is not None and given.content == file.content
            content = file.content if is_committed else without_secrets(file)
            targets[self.root / SERVICES / path[1:]] = content
            if private and content != file.content:
                targets[self.root / SECRETS / path[1:]] = only_secrets(file)
        targets[self.root / PERMISSIONS] = "".join(lines).encode()
        if not (self.root / ".gitignore").exists():
            targets[self.root / ".gitignore"] = f"/{SECRETS}/\n/.*.base\n".encode()
        if private:
            targets = {self.root / SECRETS / ".gitignore": b"*\n", **targets}
        if taken := targets.keys() & self._policy_files():
            raise StateError(f"{min(taken)} is needed for a service, but the policy names it")
        return targets

    def write(self, targets: Mapping[Path, bytes | None]) -> None:
        """Write what `exported` has returned. No symbolic link is followed."""
        owner = FileAccess(os.geteuid(), os.getegid(), 0o600)
        for file, content in targets.items():
            present = read_service_file(str(file))
            if content is None:
                write_service_file(str(file), None)
            elif present is None or present.content != content:
                is_secret = file.is_relative_to(self.root / SECRETS)
                access = present.access if present and not is_secret else owner
                directories = (replace(owner, mode=0o700),) * len(file.parents)
                write_service_file(str(file), ServiceFile(content, access, directories))

    def leftovers(self, bundle: ServiceBundle) -> list[Path]:
        """Return the services' files in the directory that a bundle lacks."""
        paths = {path for path in self._tree(SERVICES) if not bundle.files.get(path)}
        return [self.root / SERVICES / path[1:] for path in sorted(paths)]

    def _policy_files(self) -> set[Path]:
        """Return the paths of the policy and of the files that it names."""
        main = self.root / self.config.policy
        parent = main.resolve().parent
        named = (parent / name for name in self.policy_names if not is_pattern(name))
        files = {Path(os.path.normpath(file)) for file in (main, *named)}
        return files | {file.resolve() for file in files}

    def _tree(self, name: str) -> set[str]:
        """Return the paths on a gateway for which `SERVICES` or `SECRETS` has a file."""
        tree = self.root / name
        files = set(_files_below(tree)) - self._policy_files() - {self.root / PERMISSIONS}
        named = (path for path in declared_paths(self.config, ()) if _exists(tree / path[1:]))
        return {*(f"/{file.relative_to(tree)}" for file in files), *named}

    def _declared(self, name: str) -> set[str]:
        """Return the paths that the services would take from `SERVICES` or `SECRETS`."""
        return set(declared_paths(self.config, self._tree(name)))

    def _read(self, tree: str, path: str) -> ServiceFile | None:
        """Return a file of `SERVICES` or `SECRETS`. No symbolic link is followed."""
        return read_service_file(f"{self.root / tree}{path}")

    def _refuse_ignored(self, files: Iterator[Path]) -> None:
        """Raise StateError if there is any of these files, which an apply would not read."""
        if names := sorted(f"{str(file.relative_to(self.root))!a}"[1:-1] for file in files):
            raise StateError(
                f"{self.root} has files that an apply would ignore: {first_few(names)}. Remove "
                f"them, or name them in the policy or under `services`. A service's file belongs "
                f"at {SERVICES}/PATH, and {SECRETS}/PATH needs {PLACEHOLDER.decode()} in that file"
            )

    def _require_small_directories(self, present: Collection[str]) -> None:
        """Refuse more files in a listed directory than a gateway can watch."""
        for service in self.config.services.values():
            for directory in service.directories:
                if sum(path.startswith(directory) for path in present) > DIRECTORY_FILES_MAX:
                    raise StateError(f"{directory} has more than {DIRECTORY_FILES_MAX} files")

    def _require_absent(
        self, path: str, in_force: ServiceBundle, permissions: Collection[str]
    ) -> None:
        """Refuse to guess whether a listed file was deleted, or only left out."""
        exists = in_force.files[path] if path in in_force.files else _exists(Path(path))
        if exists or path in permissions:
            raise StateError(
                f"cluster.yaml lists {path}, but {self.root / SERVICES}{path} is missing. To keep "
                f"the file as it is, write only {PLACEHOLDER.decode()} into that one. Otherwise "
                "remove it from cluster.yaml"
            )

    def _with_secrets(
        self, path: str, content: bytes, in_force: ServiceBundle, *, needs_secrets: bool
    ) -> bytes:
        """Fill a file's placeholders from `SECRETS`, the revision in force or this machine."""
        sources = []
        try:
            sources.append(self._read(SECRETS, path))
            sources.append(in_force.files.get(path) or read_service_file(path))
        except StateError:
            if needs_secrets:
                raise
        try:
            return with_secrets(content, [source.content for source in sources if source])
        except MissingSecretError as missing:
            if needs_secrets:
                raise StateError(
                    f"{missing} in {path} is a secret that the gateways do not have yet: put it "
                    f"into {self.root / SECRETS}{path}"
                ) from None
        return content

    def _default_access(self, path: str, given: ServiceFile, in_force: FileMap) -> FileAccess:
        """Return the owner and mode for a file without a line in `PERMISSIONS`."""
        known = in_force.get(path)
        if known is None:
            with suppress(StateError):  # Each gateway reports what it cannot write.
                known = read_service_file(path)
        if known:
            return known.access
        if has_placeholder(given.content) or has_secret(replace(given, access=_PUBLIC)):
            return _PRIVATE
        for other, file in sorted(in_force.items()):
            if file and Path(other).parent == Path(path).parent:
                return file.access
        return replace(_PUBLIC, mode=0o755) if given.access.mode & 0o100 else _PUBLIC

    def _permissions(self) -> dict[str, FileAccess]:
        """Return the entries of `PERMISSIONS` by path."""
        file = read_service_file(str(self.root / PERMISSIONS))
        text = file.content.decode("utf-8-sig", errors="replace") if file else ""
        permissions = {}
        for number, line in enumerate(map(str.strip, text.split("\n")), 1):
            if not line or line.startswith("#"):
                continue
            found = _PERMISSION.fullmatch(line)
            if not (found and found[4].isprintable() and found[4] == os.path.normpath(found[4])):
                raise StateError(
                    f"{self.root / PERMISSIONS}:{number}: expected a line such as "
                    "root:root 0644 /etc/dnsmasq.d/site.conf"
                )
            owner, group = (int(name) if name.isdecimal() else name for name in found.group(1, 2))
            permissions[found[4]] = FileAccess(owner, group, int(found[3], 8))
        return permissions


def write_edited_site(
    cluster_file: Path, text: str, policy: bytes, bundle: ServiceBundle, edits: Mapping[str, str]
) -> None:
    """Write a revision into an empty directory, with `edits` by their paths in it.

    Raises StateError or ConfigError.
    """
    config = parse_cluster(cluster_file, text)
    (_, main), *named = unpack(policy).items()
    site = SiteDirectory(cluster_file, config, [name for name, _ in named])
    texts = {cluster_file.name: text, config.policy: main}
    for name, content in named:
        if not is_pattern(name):
            texts[str(Path(config.policy).parent / name)] = content
    targets = site.exported(bundle, private=False)
    for name, content in {**texts, **edits}.items():
        file = Path(os.path.normpath(site.root / name))
        if name.isprintable() and site.root in file.parents:
            targets[file] = content.encode()
        elif name in edits:
            raise StateError(f"{name!a} is not a path inside the site directory")
    site.write(targets)


def _exists(file: Path) -> bool:
    """Return True if anything is at a path, even a broken link."""
    return os.path.lexists(file)


def _files_below(directory: Path) -> Iterator[Path]:
    """Yield all files and links in a tree, but no hidden ones and no editors' backups."""

    def refuse(error: OSError) -> None:
        """Do not take a directory that cannot be read for an empty one."""
        if not isinstance(error, FileNotFoundError | NotADirectoryError):
            raise StateError(f"cannot read {error.filename}: {error.strerror}")

    count = 0
    for parent, directories, files in os.walk(directory, onerror=refuse):
        directories[:] = [name for name in directories if not is_ignored_name(name)]
        links = [name for name in directories if Path(parent, name).is_symlink()]
        count += len(files) + len(directories)
        if count > FILES_MAX:
            raise StateError(f"{directory} has more than {FILES_MAX:,} files")
        yield from (Path(parent, name) for name in (*files, *links) if not is_ignored_name(name))
