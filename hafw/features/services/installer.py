"""Bring the services' files on one gateway to a revision's bundle (ADR 0078). Shell.

A record says what was written last, so the installer can tell an edit from an outdated file. It
rewrites only the services that differ from the record. All methods block.
"""

from __future__ import annotations

import fcntl
import time  # noqa: TID251 - a shell
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from hafw.base.durable import replace_file
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.services.bundle import (
    BundledService,
    FileMap,
    ServiceBundle,
    ServiceFile,
    file_digest,
)
from hafw.features.services.disk import (
    account_ids,
    declared_paths,
    keep_copy,
    list_directory,
    read_service_file,
    write_service_file,
)
from hafw.ledger.files import SERVICE_FILES, PolicyStore, encode_with_checksum

_UNWRITTEN = "unwritten"
"""The digest of a file whose write has begun. After a kill, the next hafwd repeats the write."""
LOCK_WAIT_S = 5.0
_LOCK_STEP_S = 0.02


class InstalledFiles(msgspec.Struct, frozen=True):
    """A gateway's persistent record of the bundle that it has written."""

    bundle: str = ""
    files: dict[str, str] = {}
    services: dict[str, str] = {}
    """The digests of the bundle's files and services."""
    changed: tuple[str, ...] = ()
    """The services in which the bundle differs from the one before it."""
    originals: dict[str, ServiceFile | None] = {}
    """What was replaced when a revision first covered a path, for an undo or a rollback."""


class InstallReport(NamedTuple):
    """The paths that were written or deleted, the copies that were kept, and the errors."""

    written: list[str]
    copies: dict[str, Path]
    errors: dict[str, str]


@contextmanager
def writing_lock(paths: NodePaths, wait_s: float = LOCK_WAIT_S) -> Iterator[None]:
    """Keep other processes from writing the services' files. Raises StateError."""
    deadline = time.monotonic() + wait_s
    with ExitStack() as stack:
        try:
            paths.run.mkdir(parents=True, exist_ok=True)
            lock = stack.enter_context((paths.run / "service-files.lock").open("ab"))
        except OSError as error:
            raise StateError(f"cannot lock the services' files: {error.strerror}") from None
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() >= deadline:
                raise StateError("another process is writing the services' files")
            time.sleep(_LOCK_STEP_S)
        yield


class FileInstaller:
    """The writer of one gateway's service files, with its record."""

    def __init__(self, paths: NodePaths, store: PolicyStore) -> None:
        self._paths = paths
        self._store = store
        self.record = store.read(SERVICE_FILES, InstalledFiles) or InstalledFiles()

    def has(self, name: str) -> bool:
        """Return True if all files of the bundle with this name have been written."""
        record = self.record
        return record.bundle == name and _UNWRITTEN not in record.files.values()

    def changed_services(self, bundle: ServiceBundle) -> list[str]:
        """Return the services of a bundle that differ from those that were written."""
        known = self.record.services
        return [name for name, new in bundle.services.items() if new.digest != known.get(name)]

    def watched(self, config: ClusterConfig) -> dict[str, str]:
        """Return the service for each file and directory whose edit on this gateway matters."""
        known = {path for path, digest in self.record.files.items() if digest}
        owners: dict[str, str] = {}
        for name, service in config.services.items():
            owners |= dict.fromkeys(service.directories, name)
            for directory in service.directories:
                with suppress(StateError):  # `edited` reports the directory.
                    known.update(list_directory(directory).files)
        owners |= declared_paths(config, known)
        for name, service in config.services_of(self._paths.node).items():
            owners |= dict.fromkeys(service.node_files, name)
        return owners

    def edited(self, paths: Iterable[str]) -> list[str]:
        """Return the paths whose files are not those of the revision, or that it lacks."""
        found = []
        for path in paths:
            known = self.record.files.get(path)
            with suppress(StateError):
                if path.endswith("/"):
                    list_directory(path)
                    continue
                if known == _UNWRITTEN or known == file_digest(read_service_file(path)):
                    continue
            found.append(path)
        return found

    def endangered(self, bundle: ServiceBundle) -> dict[str, ServiceFile]:
        """Return the files that a bundle would replace, although no revision has them.

        Raises StateError if the bundle cannot be written.
        """
        found = {}
        for path, wanted in self._due(self._local(bundle)).items():
            present = read_service_file(path)
            if wanted:
                account_ids(path, wanted.access)
            known = file_digest(wanted), self.record.files.get(path)
            if present and file_digest(present) not in known:
                found[path] = present
        return found

    def deletions(self, bundle: ServiceBundle) -> list[str]:
        """Return the paths that a bundle would delete. Raises StateError."""
        due = self._due(self._local(bundle))
        return [path for path, wanted in due.items() if wanted is None]

    def install(
        self,
        name: str,
        bundle: ServiceBundle,
        *,
        undone: str = "",
        is_rollback: bool = False,
        everything: bool = False,
    ) -> InstallReport:
        """Write what is due, or `everything`. A file that fails does not stop the others.

        `undone` names the bundle of a revision that has been undone. After an undo or a rollback,
        a path that the bundle lacks gets back what this gateway had before the path was listed.
        """
        report = InstallReport([], {}, {})
        bundle = self._local(bundle, everything=everything, errors=report.errors)
        is_undo = bool(undone) and undone == self.record.bundle != name
        if is_undo or is_rollback:
            for path, original in self.record.originals.items():
                if not bundle.covers(path):
                    self._replace(path, original, self.record.files.get(path), report)
        for service in self.record.services if everything else self.changed_services(bundle):
            with suppress(OSError):
                self.drafts_file(service).unlink()
        before = self.record
        swept = self._swept(bundle, everything=everything)
        due = self._due(bundle, everything=everything)
        digests = {path: file_digest(file) for path, file in bundle.files.items()}
        record = before if name == before.bundle else self._next_record(name, bundle)
        self._save(replace(record, files=digests | dict.fromkeys([*due, *swept], _UNWRITTEN)))
        for path, wanted in due.items():
            self._replace(path, wanted, before.files.get(path), report, is_undo=is_undo)
            if path in report.errors:
                digests[path] = _UNWRITTEN
        for directory in swept:
            if any(path.startswith(directory) for path in report.errors):
                digests[directory] = _UNWRITTEN
        self._save(replace(record, files=digests))
        return report

    def restore(self, bundle: ServiceBundle, service: str, report: InstallReport) -> None:
        """Undo the edits of one service of the installed bundle, and remember their copies."""
        if service not in bundle.services:
            return
        alone = ServiceBundle({service: bundle.services[service]}, bundle.files)
        alone = self._local(alone, everything=True, errors=report.errors)
        copies = []
        for path in alone.services[service].paths:
            self._replace(path, alone.files[path], None, report)
            # A file whose write was interrupted is outdated, and no edit.
            if path in report.copies and self.record.files.get(path) != _UNWRITTEN:
                copies.append(str(report.copies[path]))
        if copies:
            content = msgspec.json.encode(sorted({*self.drafts(service), *copies}))
            with suppress(OSError):
                self.drafts_file(service).parent.mkdir(mode=0o700, exist_ok=True)
                replace_file(self.drafts_file(service), content, mode=0o600)

    def drafts_file(self, service: str) -> Path:
        """Return the file that lists the edits which a service's starts have set aside."""
        return self._paths.lib / "drafts" / f"{service}.json"

    def drafts(self, service: str) -> list[str]:
        """Return the remaining copies of edits since the last revision that changed a service."""
        try:
            copies = msgspec.json.decode(self.drafts_file(service).read_bytes(), type=list[str])
        except (OSError, ValueError):
            return []
        return [copy for copy in copies if Path(copy).exists()]

    def _swept(self, bundle: ServiceBundle, *, everything: bool) -> list[str]:
        """Return the directories from which surplus files must go now."""
        changed = self.changed_services(bundle)
        directories: list[str] = []
        for name, service in bundle.services.items():
            if everything or name in changed or self._is_sweep_unfinished(service):
                directories += service.directories
        return directories

    def _is_sweep_unfinished(self, service: BundledService) -> bool:
        """Return True if the record has a service's directory, as after a kill or an error."""
        return any(directory in self.record.files for directory in service.directories)

    def _local(
        self,
        bundle: ServiceBundle,
        *,
        everything: bool = False,
        errors: dict[str, str] | None = None,
    ) -> ServiceBundle:
        """Return the bundle with this gateway's variants, and a deletion for each surplus file.

        A directory that cannot be read goes into `errors`. Without `errors`, it raises StateError.
        """
        bundle = bundle.on_node(self._paths.node)
        swept = self._swept(bundle, everything=everything)
        services = dict(bundle.services)
        files = dict(bundle.files)
        for name, service in bundle.services.items():
            surplus = []
            for directory in service.directories:
                if directory not in swept:
                    continue
                try:
                    present = list_directory(directory).files
                except StateError as error:
                    if errors is None:
                        raise
                    errors[directory] = str(error)
                    continue
                surplus += [path for path in present if path not in service.paths]
            services[name] = replace(service, paths=(*service.paths, *surplus))
            files |= dict.fromkeys(surplus)
        return ServiceBundle(services, files)

    def _due(self, bundle: ServiceBundle, *, everything: bool = False) -> FileMap:
        """Return the changed files, and the other files of their services or of all services.

        A service must load exactly what was checked, and so none of this gateway's edits.
        """
        paths = set[str]()
        for name in bundle.services if everything else self.changed_services(bundle):
            paths.update(bundle.services[name].paths)
        for service in bundle.services.values():
            if self._is_sweep_unfinished(service):
                paths.update(service.paths)
        return {
            path: file
            for path, file in bundle.files.items()
            if path in paths or file_digest(file) != self.record.files.get(path)
        }

    def _next_record(self, name: str, bundle: ServiceBundle) -> InstalledFiles:
        """Return the record for another bundle, without the digests of its files."""
        known = self.record.originals
        originals = {path: known[path] for path in known if bundle.covers(path)}
        for path in bundle.files.keys() - self.record.files.keys():
            with suppress(StateError):  # The write reports it.
                present = read_service_file(path)
                if file_digest(present) != file_digest(bundle.files[path]):
                    originals[path] = present
        return InstalledFiles(
            name,
            services={service: entry.digest for service, entry in bundle.services.items()},
            changed=tuple(self.changed_services(bundle)),
            originals=originals,
        )

    def _replace(
        self,
        path: str,
        wanted: ServiceFile | None,
        known: str | None,
        report: InstallReport,
        *,
        is_undo: bool = False,
    ) -> None:
        """Write one file if it differs. Keep a copy, unless it has the `known` digest."""
        try:
            present = read_service_file(path)
            if file_digest(present) == file_digest(wanted):
                return
            if present and file_digest(present) != known:
                report.copies[path] = keep_copy(self._paths, path, present)
            elif present and is_undo:
                with suppress(StateError):  # The history has this edit too.
                    report.copies[path] = keep_copy(self._paths, path, present)
            write_service_file(path, wanted)
            report.written.append(path)
        except StateError as error:
            report.errors[path] = str(error)

    def _save(self, record: InstalledFiles) -> None:
        """Store a changed record."""
        if record != self.record:
            self.record = record
            with suppress(StateError):  # The store keeps it in memory until the disk has room.
                self._store.write(SERVICE_FILES, encode_with_checksum(record))
