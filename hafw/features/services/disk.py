"""Read and write the services' files at their own paths, without following links. Shell.

A service's user may own a directory on the way. Each directory is therefore opened relative to the
one above it, and the file is reached through the last descriptor. No error quotes a file.
"""

from __future__ import annotations

import grp
import json
import os
import pwd
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path, PurePath
from typing import NamedTuple

from hafw.base.durable import fsync_directory, replace_file
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.services import is_in_directories, variant_path
from hafw.features.services.bundle import (
    BYTES_MAX,
    BundledService,
    FileAccess,
    FileMap,
    ServiceBundle,
    ServiceFile,
    contents_of,
    decode_bundle,
    file_digest,
)
from hafw.ledger.decisions import content_hash
from hafw.ledger.files import PolicyStore

DIRECTORY_FILES_MAX = 500
"""The most entries of a listed directory. hafwd looks at each of them once a second."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_LIMIT = f"the services' files may have {BYTES_MAX >> 20} MiB together"


class Listing(NamedTuple):
    """The paths in a listed directory, without hidden files and editors' backups."""

    files: list[str]
    subdirectories: list[str]


def declared_paths(config: ClusterConfig, known: Collection[str]) -> dict[str, str]:
    """Return the name of the service for each path that a revision carries.

    `known` has the candidates for the listed directories. Of `node_files`, a revision carries the
    variants.
    """
    owners: dict[str, str] = {}
    for name, service in config.services.items():
        paths = [path for path in service.paths_in(known) if path not in service.node_files]
        owners |= dict.fromkeys([*paths, *_variants(config, name)], name)
    return owners


def _variants(config: ClusterConfig, name: str) -> dict[str, str]:
    """Return the gateway for each variant of a service's `node_files`."""
    variants = {}
    for path in config.services[name].node_files:
        for node in sorted(config.nodes):
            if name in config.services_of(node):
                variants[variant_path(path, node)] = node
    return variants


def list_directory(directory: str) -> Listing:
    """Return what is in a listed directory. A missing one is empty. Raises StateError."""
    listing = Listing([], [])
    try:
        with _located(f"{directory}file") as (file, _), os.scandir(file.parent) as entries:
            for entry in entries:
                path = directory + entry.name
                if not is_in_directories(path, [directory]):
                    continue
                if not path.isprintable():
                    raise StateError(f"{path!a} has a name that is not printable: rename it")
                if entry.is_dir(follow_symlinks=False):
                    listing.subdirectories.append(f"{path}/")
                else:
                    listing.files.append(path)
                if len(listing.files) + len(listing.subdirectories) > DIRECTORY_FILES_MAX:
                    raise StateError(f"{directory} has more than {DIRECTORY_FILES_MAX} files")
    except FileNotFoundError:
        pass
    except OSError as error:
        raise StateError(f"cannot read {directory}: {error.strerror}") from None
    return Listing(sorted(listing.files), sorted(listing.subdirectories))


def files_in_directories(config: ClusterConfig) -> list[str]:
    """Return the files that this machine has in all listed directories. Raises StateError."""
    paths = []
    for service in config.services.values():
        for directory in service.directories:
            paths += list_directory(directory).files
    return paths


def stored_bundle(store: PolicyStore, name: str) -> ServiceBundle:
    """Return the bundle that a revision names, or an empty one for "". Raises StateError."""
    return decode_bundle(store.pack(name)) if name else ServiceBundle()


def collect_bundle(
    config: ClusterConfig, in_force: ServiceBundle, given: FileMap | None = None
) -> ServiceBundle:
    """Return the bundle of the `given` files, or else of this machine's. Raises StateError."""
    files: dict[str, ServiceFile | None] = {}
    size = 0
    for path in declared_paths(config, files_in_directories(config) if given is None else given):
        file = read_service_file(path) if given is None else given[path]
        size += len(file.content) if file else 0
        if size > BYTES_MAX:
            raise StateError(f"{path} does not fit: {_LIMIT}")
        # Different directories alone must not make a new revision.
        known = in_force.files.get(path)
        files[path] = known if file_digest(known) == file_digest(file) else file
    node_files = {path for service in config.services.values() for path in service.node_files}
    for path in in_force.files:
        if path not in files and path not in node_files and not os.path.lexists(path):
            files[path] = None  # The deletion must also reach a gateway that is away.
    services = {}
    for name in config.services:
        for path, node in _variants(config, name).items():
            if files[path] is None:
                raise StateError(
                    f"{path} is missing: service {name} needs this variant of its file for {node}"
                )
        services[name] = bundled_service(config, name, files)
    return ServiceBundle(services, files)


def bundled_service(config: ClusterConfig, name: str, files: FileMap) -> BundledService:
    """Return a service's entry in a bundle that has these files."""
    service = config.services[name]
    owners = declared_paths(config, contents_of(files))
    paths = [path for path in owners if owners[path] == name]
    declaration = service.model_dump(mode="json", exclude_defaults=True)
    hashed: list[object] = [declaration, [file_digest(files.get(path)) for path in paths]]
    if paths != service.files:
        hashed.append(paths)
    digest = content_hash(json.dumps(hashed, sort_keys=True).encode())
    return BundledService(
        tuple(paths), digest, tuple(service.directories), tuple(service.node_files)
    )


def read_service_file(path: str) -> ServiceFile | None:
    """Return a file, or None if it does not exist. Raises StateError."""
    try:
        with _located(path) as (file, directories):
            _require_regular(path, file.lstat())
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
            with open(os.open(file, flags), "rb") as stream:
                status = os.fstat(stream.fileno())
                _require_regular(path, status)
                content = stream.read(min(status.st_size, BYTES_MAX) + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StateError(f"cannot read {path}: {error.strerror}") from None
    if len(content) > BYTES_MAX:
        raise StateError(f"{path} is too large: {_LIMIT}")
    if len(content) != status.st_size:
        raise StateError(f"{path} changed while it was read")
    return ServiceFile(content, _access_of(status), tuple(map(_access_of, directories)))


def write_service_file(path: str, wanted: ServiceFile | None) -> None:
    """Replace a file atomically, or delete it. Raises StateError."""
    try:
        if wanted is None:
            with suppress(FileNotFoundError), _located(path) as (file, _):
                file.unlink()
                fsync_directory(file.parent)
        else:
            owner = account_ids(path, wanted.access)
            with _located(path, create=wanted.directories) as (file, _):
                replace_file(file, wanted.content, mode=wanted.access.mode, owner=owner)
    except OSError as error:
        raise StateError(f"cannot write {path}: {error.strerror}") from None


def keep_copy(paths: NodePaths, path: str, file: ServiceFile) -> Path:
    """Save a numbered copy of a file for root, unless there is one. Raises StateError."""
    directory = paths.replaced_files
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for number in count(1):
            copy = Path(f"{directory}{path}.{number}")
            if not copy.exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                replace_file(copy, file.content, mode=0o600)
                break
            if copy.read_bytes() == file.content:
                break
    except OSError as error:
        raise StateError(f"cannot keep a copy of {path}: {error.strerror}") from None
    return copy


def account_ids(path: str, access: FileAccess) -> tuple[int, int]:
    """Return this machine's numbers for an owner and a group. Raises StateError."""
    owner = access.owner
    group = access.group
    try:
        uid = owner if isinstance(owner, int) else pwd.getpwnam(owner).pw_uid
        gid = group if isinstance(group, int) else grp.getgrnam(group).gr_gid
    except KeyError:
        raise StateError(
            f"{path} belongs to {owner}:{group}, and this machine lacks that user or group"
        ) from None
    return uid, gid


def _access_of(status: os.stat_result) -> FileAccess:
    """Return the owner, the group and the permission bits of a file."""
    owner: str | int = status.st_uid
    group: str | int = status.st_gid
    with suppress(KeyError):
        owner = pwd.getpwuid(status.st_uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(status.st_gid).gr_name
    return FileAccess(owner, group, status.st_mode & 0o777)


def _require_regular(path: str, status: os.stat_result) -> None:
    """Raise StateError unless this is a regular file."""
    if stat.S_ISLNK(status.st_mode):
        raise _link_error(path)
    if stat.S_ISDIR(status.st_mode):
        raise StateError(f"{path} is not a regular file: list a directory as {path}/")
    if not stat.S_ISREG(status.st_mode):
        raise StateError(f"{path} is not a regular file")


def _link_error(path: str) -> StateError:
    """Return the error for a symbolic link."""
    return StateError(
        f"{path} is a symbolic link: replace it with a copy, or list only the real path"
    )


@contextmanager
def _located(
    path: str, create: Sequence[FileAccess] = ()
) -> Iterator[tuple[Path, list[os.stat_result]]]:
    """Yield a name for a file whose directory cannot be swapped, and each directory's status.

    Missing directories get their owner and mode from `create`. Raises OSError or StateError.
    """
    _, *names, file_name = PurePath(path).parts
    with ExitStack() as descriptors:
        parent = os.open("/", _DIRECTORY)
        descriptors.callback(os.close, parent)
        statuses = []
        shown = ""
        for depth, name in enumerate(names):
            shown += f"/{name}"
            directory = Path(f"/proc/self/fd/{parent}", name)
            if directory.is_symlink():
                raise _link_error(shown)
            if depth < len(create) and not directory.exists():
                access = create[depth]
                _make_directory(directory, account_ids(shown, access), access.mode)
            parent = os.open(directory, _DIRECTORY)
            descriptors.callback(os.close, parent)
            statuses.append(os.fstat(parent))
        yield Path(f"/proc/self/fd/{parent}", file_name), statuses


def _make_directory(directory: Path, owner: tuple[int, int], mode: int) -> None:
    """Create a directory. Other users never get to write into it. Raises OSError."""
    directory.mkdir(mode=0o700)
    descriptor = os.open(directory, _DIRECTORY)
    try:
        os.fchown(descriptor, *owner)
        os.fchmod(descriptor, mode & ~stat.S_IWOTH)
    finally:
        os.close(descriptor)
    fsync_directory(directory.parent)
