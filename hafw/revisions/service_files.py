"""Keep this gateway's services on the files of the agreed revision (ADR 0078). Shell.

The files are written right after the policy, and before a booting gateway starts hafw-leased. The
services load them in a loop of their own, so that a service never holds up the firewall.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from itertools import islice

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.conditions.units import SERVICE_EDIT_SET_ASIDE, SERVICE_FAILED
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import Fault
from hafw.config.model import ClusterConfig
from hafw.features.services.bundle import ServiceBundle, contents_of, diff_lines
from hafw.features.services.checking import check_services, own_reviews
from hafw.features.services.disk import declared_paths, read_service_file, stored_bundle
from hafw.features.services.file_view import FileView
from hafw.features.services.installer import FileInstaller, InstallReport, writing_lock
from hafw.ledger.decisions import Decision, PolicyAnswer, ReplacedFile
from hafw.ledger.files import PolicyStore
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler
from hafw.runtime.faults import FaultSource
from hafw.runtime.peers import GatewayPeers

RETRY_S = 5.0
SETTLE_MS = 3000
"""How much later than this gateway another may fail to write the same files."""
SHOWN_LINES_MAX = 40
NAMED_EDITS_MAX = 8
"""The most edited files of a service that `status` names, so that the node's report has room."""
LoadServices = Callable[[Mapping[str, bytes], Collection[str]], Awaitable[Mapping[str, str]]]


class ServiceFiles(Reconciler):
    """The component that writes the services' files, has them loaded, and notices edits.

    `load` gets the contents and the paths that were rewritten, and returns errors by service.
    `works` tells whether the service with a given name works now.
    """

    gateway_only = True

    def __init__(
        self,
        peers: GatewayPeers,
        store: PolicyStore,
        load: LoadServices,
        faults: FaultSource,
        log: structlog.stdlib.BoundLogger,
        *,
        works: Callable[[str], bool],
    ) -> None:
        super().__init__()
        self._config = peers.config
        self._paths = peers.paths
        self._store = store
        self._load = load
        self._works = works
        self._faults = faults
        self._log = log
        self._watched: dict[str, str] = {}
        """The service of each path that is polled for edits."""
        self.installer = FileInstaller(peers.paths, store)
        self._writing = asyncio.Lock()
        self._tried = ""
        self._retry_at = 0.0
        """The bundle of the last attempt to write, and when to repeat it if it has failed."""
        self._write_errors: dict[str, str] = {}
        self._load_errors: Mapping[str, str] = {}
        self._late: Collection[str] = ()
        """The services that changed without this gateway, and have not been loaded since."""
        self._rewritten: set[str] = set()
        self._has_begun = False
        self._must_load = False
        self.loaded = asyncio.Event()
        """Set while no service is waiting to load its files."""
        self._edited: list[str] = []
        self._drafts: dict[str, str] = {}
        """The service of each copy of an edit that a start has set aside."""
        self._compared: object = None

    async def check(self, config: ClusterConfig, name: str) -> PolicyAnswer:
        """Test a stored bundle's changed services, and return what it would overwrite or create.

        Raises HafwError.
        """
        bundle = await asyncio.to_thread(stored_bundle, self._store, name)
        endangered = await asyncio.to_thread(self.installer.endangered, bundle)
        changed = self.installer.changed_services(bundle)
        services = {key: service for key, service in config.services.items() if key in changed}
        narrowed = config.model_copy(update={"services": services})
        own = bundle.on_node(self._paths.node)
        contents = contents_of(own.files)
        deleted = await asyncio.to_thread(self.installer.deletions, bundle)
        earlier = await asyncio.to_thread(self._installed_contents)
        if problems := await check_services(narrowed, self._paths, contents, deleted, earlier):
            raise RefusedError("\n".join(problems))
        replaced = []
        for path in endangered:
            wanted = {path: own.files.get(path)}
            lines = diff_lines(endangered, wanted, f"({self._paths.node})", "(new)")
            shown = await asyncio.to_thread(_beginning, lines)
            replaced.append(ReplacedFile(self._paths.node, path, shown))
        absent = tuple(path for path in bundle.files if _stamp(path) == errno.ENOENT)
        if _vips(config) != _vips(self._config):
            changed = list(config.services)
        view = FileView(contents, deleted)
        reviews = await asyncio.to_thread(own_reviews, config, self._paths, view, changed)
        return PolicyAnswer(replaced=tuple(replaced), absent=absent, reviews=reviews)

    def _installed_contents(self) -> dict[str, bytes]:
        """Return this gateway's files in the bundle that it has written, if that is stored."""
        try:
            bundle = stored_bundle(self._store, self.installer.record.bundle)
        except StateError:
            return {}
        return contents_of(bundle.on_node(self._paths.node).files)

    async def take(
        self, head: Decision, fetch: Callable[[str], Awaitable[None]], *, is_late: bool = False
    ) -> None:
        """Write the files of a decision, unless that is done. A failure becomes a condition."""
        name = head.services
        now = asyncio.get_running_loop().time
        if self.installer.has(name) and not self._write_errors:
            return
        if name == self._tried and now() < self._retry_at:
            return
        async with self._writing:
            try:
                if name:
                    await fetch(name)
                is_new = name != self.installer.record.bundle
                undone = head.last.services if head.last.undone else ""
                await self._install(name, undone=undone, is_rollback=_is_rolled_back(head))
                if is_late and is_new:
                    self._late = self.installer.record.changed
            except StateError as error:
                self._write_errors = dict.fromkeys(self._config.services, str(error))
            self._tried = name
            self._retry_at = now() + RETRY_S
            self._report_faults()

    async def discard_edits(self) -> None:
        """Replace all edited files with those of the revision. Raises StateError."""
        async with self._writing:
            report = await self._install(self.installer.record.bundle, everything=True)
            self._report_faults()
        await self.loaded.wait()
        if report.errors:
            raise StateError("\n".join(report.errors.values()))

    async def _install(
        self, name: str, *, undone: str = "", is_rollback: bool = False, everything: bool = False
    ) -> InstallReport:
        """Write a stored bundle, log the result and have it loaded. Raises StateError."""
        is_new = name != self.installer.record.bundle
        bundle = await asyncio.to_thread(stored_bundle, self._store, name)

        def install() -> InstallReport:
            with writing_lock(self._paths):
                return self.installer.install(
                    name, bundle, undone=undone, is_rollback=is_rollback, everything=everything
                )

        report = await asyncio.to_thread(install)
        for path in report.written:
            if copy := report.copies.get(path):
                message = f"{path} was replaced or removed; the former file is kept as {copy}"
                self._log.warning("service_file_replaced", subject=path, message=message)
        errors = {self._service_of(path): error for path, error in report.errors.items()}
        for error in set(errors.values()) - set(self._write_errors.values()):
            self._log.error("service_file_not_written", error=error)
        if is_new or report.written or errors != self._write_errors:
            self._rewritten.update(report.written)
            self._request_load()
        self._write_errors = errors
        return report

    def _service_of(self, path: str) -> str:
        """Return the name of the service that has a file or a directory, or ""."""
        for name, service in self._config.services.items():
            if service.covers(path) or path in service.directories:
                return name
        return declared_paths(self._config, ()).get(path, "")

    def begin(self) -> None:
        """Let the services load their files, now that the gateway knows its revision."""
        if not self._has_begun:
            self._request_load()

    def _request_load(self) -> None:
        """Have the loop pass the files to the services."""
        self._has_begun = True
        self._must_load = True
        self.loaded.clear()
        self.wake()

    def outcome(self, head: Decision) -> str | None:
        """Return the errors of the services that a decision changes, or None while they load.

        A service that was broken before must not undo an unrelated revision.
        """
        if head.last.services == head.last.services_back:
            return ""
        if self._writing.locked() or not self.loaded.is_set():
            return None
        record = self.installer.record
        if head.services != self._tried and not self.installer.has(head.services):
            return None
        self._forget_repaired()
        errors = {**self._load_errors, **self._write_errors}
        concerned = (*record.changed, "") if record.bundle == head.services else errors
        return "; ".join(dict.fromkeys(errors[name] for name in concerned if name in errors))

    def failing(self) -> tuple[str, ...]:
        """Return the services that the installed bundle has changed, and that do not work now."""
        own = self._config.services_of(self._paths.node)
        changed = self.installer.record.changed
        return tuple(name for name in changed if name in own and not self._works(name))

    def _forget_repaired(self) -> None:
        """Drop the load errors of the services that have been repaired since."""
        errors = self._load_errors
        self._load_errors = {name: errors[name] for name in errors if not self._works(name)}

    async def reconcile(self) -> NextPass:
        """Have new files loaded, and look for edits. At rest, that is one stat(2) per file."""
        if not self._has_begun:
            return WHEN_WOKEN
        self._forget_repaired()
        if self._must_load:
            async with self._writing:
                contents = await asyncio.to_thread(self._contents)
                rewritten = self._rewritten
                self._rewritten = set()
                self._must_load = False
            self._load_errors = await self._load(contents, rewritten)
        async with self._writing:
            polled = [*self._watched, *self._drafts]
            polled += [str(self.installer.drafts_file(name)) for name in self._config.services]
            state = self.installer.record, list(map(_stamp, polled))
            if state != self._compared:
                watched = await asyncio.to_thread(self.installer.watched, self._config)
                edited = await asyncio.to_thread(self.installer.edited, watched)
                self._watched = watched
                self._edited = edited
                self._drafts = await asyncio.to_thread(self._read_drafts)
                self._compared = state
        if not (self._must_load or self.loaded.is_set()):
            self._late = ()
            self._report_faults()
            self.loaded.set()
        return ON_TICK if self._watched else WHEN_WOKEN

    def _read_drafts(self) -> dict[str, str]:
        """Return the service of each copy of an edit that a start has set aside."""
        drafts: dict[str, str] = {}
        for service in self._config.services:
            drafts |= dict.fromkeys(self.installer.drafts(service)[:NAMED_EDITS_MAX], service)
        return drafts

    def _contents(self) -> dict[str, bytes]:
        """Return the revision's files, or those on the disk where the revision has none."""
        bundle = ServiceBundle()
        with suppress(StateError):
            bundle = stored_bundle(self._store, self.installer.record.bundle)
        bundle = bundle.on_node(self._paths.node)
        files = {}
        for path, service in self.installer.watched(self._config).items():
            if path.endswith("/"):
                continue
            if bundle.covers(path) and service not in self._write_errors:
                files[path] = bundle.files.get(path)
            else:
                with suppress(StateError):
                    files[path] = read_service_file(path)
        return contents_of(files)

    def _failures(self) -> dict[str, Condition]:
        """Return a condition for each service that lacks the revision's files here."""
        reasons = dict.fromkeys(self._late, "it has not loaded the revision's files yet")
        reasons |= self._write_errors
        found = {}
        for name, reason in reasons.items():
            if service := self._config.services.get(name):
                groups = self._config.service_groups(service)
                found[name] = SERVICE_FAILED(service=name, groups=groups, unit="", reason=reason)
        return found

    def _report_faults(self) -> None:
        """Make this gateway less preferred while a service lacks the revision's files."""
        faults = []
        for name, condition in self._failures().items():
            service = self._config.services[name]
            if not service.weight:
                continue
            for group in self._config.service_groups(service):
                fault = Fault(
                    self._config.groups[group].index, f"service:{name}", condition,
                    weight=service.weight, settle_ms=SETTLE_MS, soft=True,
                )  # fmt: skip
                faults.append(fault)
        self._faults.report(faults)

    def conditions(self) -> list[Condition]:
        """Return the files that could not be written, and the edited files."""
        found = list(self._failures().values())
        for copy, service in self._drafts.items():
            found.append(SERVICE_EDIT_SET_ASIDE(service=service, file=copy))
        edited: dict[str, list[str]] = {}
        for path in sorted(self._edited):
            edited.setdefault(self._watched[path], []).append(path)
        for service, paths in sorted(edited.items()):
            if len(paths) > NAMED_EDITS_MAX + 1:
                paths[NAMED_EDITS_MAX:] = [f"each of {len(paths) - NAMED_EDITS_MAX} more files"]
            for path in paths:
                if path in self._config.services[service].node_files:
                    found.append(hafwd.NODE_FILE_EDITED(service=service, file=path))
                else:
                    found.append(hafwd.SERVICE_FILE_EDITED(service=service, file=path))
        return found


def _beginning(lines: Iterable[str]) -> str:
    """Return the first lines of a diff, and say so if it has more."""
    shown = list(islice(lines, SHOWN_LINES_MAX + 1))
    if len(shown) > SHOWN_LINES_MAX:
        shown[SHOWN_LINES_MAX - 1 :] = ["The rest of the difference is not shown."]
    return "\n".join(shown)


def _vips(config: ClusterConfig) -> list[object]:
    """Return the VIPs and what names their interfaces. A service's files may depend on both."""
    return [(group.vrid, group.vips) for group in config.groups.values()]


def _is_rolled_back(head: Decision) -> bool:
    """Return True if the last lasting change of the services' files was a rollback."""
    for revision in reversed(head.history):
        if not revision.undone and revision.services != revision.services_back:
            return revision.is_rollback
    return False


def _stamp(path: str) -> object:
    """Return a value that changes with a file's content, owner or mode, or else the errno."""
    try:
        status = os.lstat(path)
    except OSError as error:
        return error.errno
    return status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
