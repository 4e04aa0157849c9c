"""Load, verify and restore the policy on this node, by running the policy worker. Shell.

If a new policy fails to load, the old one stays in force. What was loaded is recorded in
``RUN/policy.json``, so that a restarted hafwd knows what the kernel has. If the tables are still
there and neither the policy nor cluster.yaml has changed, nothing is loaded, because restarting
hafwd on the ACTIVE node must not disturb traffic. The record is in /run, so it never outlives the
kernel that it describes.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import cache
from glob import glob
from pathlib import Path
from typing import Literal

import msgspec

import hafw
from hafw.base.durable import write_atomically
from hafw.base.errors import ConfigError, KernelError, RefusedError, StateError
from hafw.base.ipc.messages import PolicyFacts
from hafw.base.paths import NodePaths
from hafw.base.version import RELEASE
from hafw.classifier.protocol import ClassifierSpec
from hafw.config.model import ClusterConfig
from hafw.config.plain_yaml import read_plain
from hafw.features.ruleset.long_lease import HeavyWorkTracker
from hafw.kernel.nft.tables import ruleset_generation
from hafw.ledger.files import PolicyStore
from hafw.lists.list_sources import ListSource
from hafw.policy.loader.client import (
    LOAD_S_MAX,
    PolicyRecord,
    PolicyResult,
    parse_result,
    policy_record_file,
    read_batch,
    read_policy_record,
    tests_command,
)
from hafw.policy.loader.kernel_state import send_ruleset
from hafw.policy.loader.new_classifiers import forget_requested_classifiers, requested_classifiers
from hafw.policy.schema.addresses import referenced_files
from hafw.policy.sets.kernel_sets import fill_messages
from hafw.policy.sources import MAGIC, Sources, may_have_tests, unpack
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.warm_worker import WarmWorker
from hafw.runtime.worker import WorkerResult, run_worker

HEAVY_BYTES = 1 << 18
"""A smaller ruleset is restored without waiting for a long lease."""
SHORT_POLICY_BYTES = 1 << 15
VERIFY_S_MAX = 60.0
MODULE_S_MAX = 600.0
LOAD_WAIT_S_MAX = 5.0
"""How long an operator's load waits for a running load, before it is refused."""
_MODELS = "hafw.policy.loader.warm_up"
WARM_MODULES = {
    "hafw.policy.loader.worker": (
        _MODELS,
        "hafw.policy.loader.install",
        "hafw.policy.lint.questions",
    ),
    "hafw.policy.testing.worker": (_MODELS,),
    "hafw.features.operations.flush_worker": (_MODELS,),
    "hafw.features.operations.lockout_worker": (_MODELS,),
    "hafw.features.operations.preview_worker": (_MODELS,),
    "hafw.features.operations.trace_worker": (_MODELS,),
}
"""What the warm worker can run. To run another module warm, add it here and use `run_module`."""


@cache
def _compiler_hash() -> bytes:
    """Return a hash of all code that can shape a ruleset, so that a new release reloads it.

    The compiler imports from all these packages. Tools and features are not below it.
    """
    package = Path(hafw.__file__).parent
    digest = hashlib.sha256(RELEASE.encode())
    for name in ("base", "classifier", "config", "kernel", "ledger", "lists", "policy"):
        for module in sorted((package / name).rglob("*.py")):
            digest.update(hashlib.sha256(module.read_bytes()).digest())
    return digest.digest()


class _Failure(msgspec.Struct, frozen=True):
    """A policy file that failed to load or to pass a check, with the error and its source hash."""

    file: str
    error: str
    source: str
    wanted: bool = True
    """True if the file should be in force, False if it was only checked."""


class PolicyManager:
    """The state of the policy in this node's kernel, with the operations that change it.

    Only one load or restore runs at a time. `command` starts the policy worker for this node, and
    `in_kernel` returns whether hafw's tables are loaded. If `cluster` is given, the worker that
    verifies the tables need not read cluster.yaml. `running_file` is a copy of the cluster.yaml
    that hafwd runs, and `is_edited` returns whether `config_file` has come to differ from it.
    """

    def __init__(
        self,
        paths: NodePaths,
        *,
        configured: Path,
        config_file: Path,
        command: list[str],
        cpus: frozenset[int],
        in_kernel: Callable[[], bool],
        cluster: ClusterConfig | None = None,
        running_file: Path | None = None,
        is_edited: Callable[[], bool] = lambda: False,
    ) -> None:
        self.warm_worker = WarmWorker(WARM_MODULES, cpus)
        """It runs the workers from an operator's change on, and not those of a boot."""
        self._paths = paths
        self.configured = configured
        self.config_file = config_file
        self.running_file = running_file or config_file
        self._is_edited = is_edited
        self._command = command
        self._cpus = cpus
        self._in_kernel = in_kernel
        self._cluster = cluster
        self.record = read_policy_record(paths)
        forget_requested_classifiers(paths)  # The previous hafwd may have died during a load.
        self._failure: _Failure | None = None
        self._present = in_kernel()
        self._current = configured
        self._revision_file: Path | None = None
        if self._present and self.record is not None:
            self._current = Path(self.record.file)
        self._load_lock = asyncio.Lock()
        self._prepare_lock = asyncio.Lock()
        self.expected_lists: dict[str, ListSource] = {}
        """The sources of the lists that the policy which was prepared last begins to use."""
        self.heavy_work = HeavyWorkTracker(LocalClient(paths))
        self._verified_transaction: int | None = None
        self.changing = False
        """True while hafwd itself writes to a live list."""
        self.decided = False
        """True once it is known whether a policy is in force: a load was tried, or none was
        needed.
        """
        self.on_load: Callable[[], None] = lambda: None
        self.on_list_change: Callable[[], None] = lambda: None
        """Called when a policy has been loaded, and when hafwd has written to a live list."""
        self.on_repair: Callable[[], None] = lambda: None
        """Called when tables are back that another program had removed or changed."""
        self.loads = 0
        self.failures = 0
        self.vanished = 0
        self.drift = ""
        """The foreign change to hafw's tables that the last `verify` found; empty if none."""
        self.foreign: tuple[str, ...] = ()
        """The base chains that are not hafw's, as the last load or `verify` found them."""
        self.foreign_drops: tuple[str, ...] = ()
        """The foreign chains that can drop what the policy accepts."""

    @property
    def loading(self) -> bool:
        """True while a policy is being loaded or restored."""
        return self._load_lock.locked()

    @property
    def in_force(self) -> bool:
        """True if the kernel has hafw's tables, which always hold a complete policy."""
        return self._present

    @property
    def least_packets(self) -> int | None:
        """The smallest packet count after which the loaded policy may hand a flow off, or None."""
        return (self.record.least_packets or None) if self.record else None

    @property
    def flows_stay(self) -> dict[str, str]:
        """The balanced groups whose flows the loaded policy keeps on the director, and why."""
        return (self.record.flows_stay or {}) if self.record else {}

    @property
    def stays_slow(self) -> str:
        """Why the loaded policy keeps the fast path off, or an empty string."""
        return (self.record.stays_slow or "") if self.record else ""

    @property
    def list_sources(self) -> dict[str, ListSource]:
        """The sources of the loaded policy's refreshed lists, by the name of the list."""
        return (self.record.list_sources or {}) if self.record else {}

    def classifiers(self) -> tuple[ClassifierSpec, ...] | None:
        """Return the classifiers of the loaded policy, and those that a running load adds.

        Return None if it is not known what is loaded.
        """
        if self.record is None:
            return None
        loaded = self.record.classifiers or ()
        return loaded + requested_classifiers(self._paths) if self.loading else loaded

    @property
    def wanted_file(self) -> Path:
        """The file to load at the start, or after somebody removed the tables.

        It is the one that was last in force, or else the configured one. A restarted hafwd never
        changes to another policy by itself, not even if the file is gone while the kernel still
        has its rules.
        """
        if self._present or self._current.exists() or self._current == self._revision_file:
            return self._current
        return self.configured

    def begin_with(self, file: Path) -> None:
        """Start with this revision's pack. If the pack is lost, the configured file does not
        take its place unchecked, because it may be older."""
        if file.is_file() or not self._present:
            self._current = self._revision_file = file

    def up_to_date(self) -> bool:
        """Return True if a policy is in force and its files have not changed since it was
        loaded.
        """
        record = self.record
        return (
            self.in_force
            and record is not None
            and not self._paths.load_begun.exists()
            and record.source == self._source_hash(Path(record.file))
        )

    def check_present(self) -> bool:
        """Check whether hafw's tables are in the kernel; return False only if they just
        vanished.
        """
        was = self._present
        self._refresh_present()
        if was and not self._present:
            self.vanished += 1
            return False
        return True

    async def verify(self, *, if_changed: bool = False) -> None:
        """Compare the kernel's tables with what was loaded, and store any difference in `drift`.

        If the worker cannot run, `drift` stays as it is. With `if_changed` the comparison is
        skipped if nftables has had no transaction since the last clean one.
        """
        if self.loading or not self._present:
            return
        loads = self.loads
        transaction = None
        with suppress(KernelError):
            transaction = await asyncio.to_thread(ruleset_generation)
            if if_changed and transaction == self._verified_transaction:
                return
        result = await run_worker(
            [*self._command, "--verify"],
            timeout_s=VERIFY_S_MAX,
            cpus=self._cpus,
            cluster=self._cluster,
        )
        report = parse_result(result.stdout)
        if report is not None and not self.loading and loads == self.loads:
            self._verified_transaction = transaction if report.ok else None
            self.drift = "" if report.ok else report.error
            self.foreign = report.foreign
            self.foreign_drops = report.foreign_drops

    def failed_file_changed(self) -> bool:
        """Return True if the file that failed to load has changed since, and is worth a retry."""
        failure = self._failure
        return failure is not None and self._source_hash(Path(failure.file)) != failure.source

    @property
    def failed_file(self) -> Path | None:
        """The file whose load failed last, if nothing was loaded since."""
        return None if self._failure is None else Path(self._failure.file)

    @property
    def only_checked(self) -> bool:
        """True if the current failure was found by `check`, and not by an attempt to load."""
        return self._failure is not None and not self._failure.wanted

    async def load(self, file: Path | None = None, *, by_hand: bool = False) -> PolicyRecord:
        """Load `file`, or else the configured one, completely or not at all. Raises RefusedError.

        A failure is remembered in `failed_file`, because what should be in force is not. The
        exception is a load `by_hand` over a policy in force: the operator got the error, and that
        ends it.
        """
        try:
            async with asyncio.timeout(LOAD_WAIT_S_MAX if by_hand else 0.0):
                await self._load_lock.acquire()
        except TimeoutError:
            raise RefusedError("another policy is being loaded right now; try again") from None
        try:
            return await self._load(file or self.configured, by_hand=by_hand, is_new=by_hand)
        finally:
            self._load_lock.release()

    async def renew(self) -> None:
        """Compile and load the policy in force again, but no edit of it. Raises RefusedError."""
        async with self._load_lock:
            file = self._current if self.up_to_date() else self._paths.loaded_pack
            await self._load(file, by_hand=False)

    async def prepare(
        self, file: Path, cluster: Path | None = None, *, finds_gaps: bool = True
    ) -> PolicyResult:
        """Compile a file and have the kernel test it, so that loading it later is quick.

        `cluster` is a cluster.yaml to use instead of the running one. The gaps are the same on
        all gateways, and slow to find, so only one needs `finds_gaps`. Raises RefusedError.
        """
        self.warm_worker.expect_work()
        async with self._prepare_lock:
            source = hash_of_files(file, cluster or self.running_file, seed=_compiler_hash())
            other = [f"--config={cluster}"] if cluster else []
            if not finds_gaps:
                other.append("--no-gaps")
            result = await self._run_worker(
                file, "--check", f"--staged={self._staged_file(source)}", *other
            )
        tried = self._require_ok(result, with_hint=cluster is None)
        self.expected_lists = tried.new_lists
        return tried

    async def pack(self, file: Path) -> str:
        """Store a policy with all files that it names; return the pack's name. Raises
        RefusedError.
        """
        self.warm_worker.expect_work()
        if content := await asyncio.to_thread(pack_rule_edit, file, self._paths.loaded_pack):
            with suppress(StateError):  # The worker reports it.
                return await asyncio.to_thread(PolicyStore(self._paths).stage, content)
        return self._require_ok(await self._run_worker(file, "--pack"), with_hint=False).hash

    async def run_tests(self, file: Path, cluster: Path | None = None) -> tuple[str, ...]:
        """Run the `tests` of a policy that an operator applies. Raises RefusedError if they fail.

        `cluster` is a cluster.yaml to use instead of the running one. Returns a warning for each
        test that could not be proven.
        """
        if not await asyncio.to_thread(may_have_tests, file):
            return ()
        command = tests_command(cluster or self.running_file, file)
        async with self.heavy_work.piece():
            result = await self._run_command(command, LOAD_S_MAX)
        return self._require_ok(result, with_hint=cluster is None).warnings

    async def run_module(
        self, module: str, *arguments: str, task: bytes, heavy: bool
    ) -> WorkerResult:
        """Run a Python module with `task` on stdin; with `heavy`, under a long lease."""
        node = ["--node", self._paths.node, "--config", str(self.running_file)]
        async with self.heavy_work.piece() if heavy else nullcontext():
            command = [sys.executable, "-m", module, *node, *arguments]
            return await self._run_command(command, MODULE_S_MAX, task=task)

    async def trace(self, task: bytes) -> str:
        """Trace a packet in the warm worker, and return its report. Raises RefusedError."""
        self.warm_worker.expect_work()
        module = "hafw.features.operations.trace_worker"
        result = await self.run_module(module, task=task, heavy=True)
        if result.error:
            raise RefusedError(result.error)
        return result.stdout.decode()

    def _require_ok(self, result: WorkerResult, *, with_hint: bool) -> PolicyResult:
        """Return the worker's report, or count a failure and raise RefusedError if it failed."""
        report = parse_result(result.stdout)
        if report is None or not report.ok:
            self.failures += 1
            error = report.error if report else result.error
            raise RefusedError(self._with_hint(error) if with_hint else error)
        return report

    def _with_hint(self, error: str) -> str:
        """Add to a policy's error that an edit of cluster.yaml does not count yet, if so."""
        hint = f"the edit of {self.config_file} is not in use; to apply both: hafwctl config apply"
        return f"{error}\n{hint}" if self._is_edited() else error

    async def ensure(self, file: Path) -> bool:
        """Load a file once no other load runs; return False if it was in force already.

        Raises RefusedError.
        """
        async with self._load_lock:
            is_same_file = self.record is not None and self.record.file == str(file)
            if is_same_file and self.up_to_date() and not self.drift:
                self._failure = None
                self._current = file
                return False
            await self._load(file, by_hand=True)
            return True

    @asynccontextmanager
    async def own_change(self, *, heavy: bool) -> AsyncIterator[None]:
        """Mark the block as hafwd's own change to nftables, which needs no verification.

        With `heavy`, leases are kept long meanwhile.
        """
        async with self.heavy_work.piece() if heavy else nullcontext():
            self.changing = True
            try:
                yield
            finally:
                self.changing = False
                self.on_list_change()

    async def restore(self) -> bool:
        """Send the last loaded ruleset to the kernel again, without reading or compiling the
        policy.

        Return False if that ruleset is not available or is refused. A running load finishes first,
        and if it brings a policy, nothing is left to do.
        """
        async with self._load_lock:
            if self._present and not self.drift:
                return True
            batch = await asyncio.to_thread(read_batch, self._paths)
            if batch is None or self.record is None:
                return False
            if self._cluster is not None:
                batch += await asyncio.to_thread(fill_messages, self._paths, self._cluster, batch)
            try:
                async with self.heavy_work.piece() if len(batch) > HEAVY_BYTES else nullcontext():
                    await asyncio.to_thread(send_ruleset, batch)
            except KernelError:
                return False
            self._present = True  # `check_present` notices if they are flushed again.
            self.drift = ""
            self._current = Path(self.record.file)
            self._save_record(self.record)
            self.on_repair()
            return True

    async def check(self) -> None:
        """Test whether the file in force would still load, and record a failure if it would not.

        Nobody wants it loaded yet, but after the next boot there would be no policy.
        """
        file = self._current
        source = self._source_hash(file)
        report = parse_result((await self._run_worker(file, "--check")).stdout)
        if report is not None and not self.loading:
            error = "" if report.ok else report.error
            self._failure = _Failure(str(file), error, source, wanted=False) if error else None

    def facts(self) -> PolicyFacts:
        """Return the policy's state for the status, asking the kernel whether its tables exist
        now.
        """
        record = self.record
        failure = self._failure
        try:
            present = self._in_kernel()
        except KernelError:
            present = self._present
        state: Literal["in force", "kept", "failed", "gone", "loading"]
        if self.loading:
            state = "loading"
        elif present:
            state = "kept" if failure else "in force"
        elif record is not None and failure is None:
            state = "gone"
        else:
            state = "failed"
        loaded = record if present else None
        return PolicyFacts(
            state=state,
            hash=loaded.hash if loaded else None,
            generation=loaded.generation if loaded else None,
            rules=loaded.rules if loaded else None,
            file=loaded.file if loaded else (failure.file if failure else None),
            loaded_at=loaded.loaded_at if loaded else None,
            error=failure.error if failure else self.drift,
            source=loaded.source if loaded else "",
        )

    async def _load(self, file: Path, *, by_hand: bool, is_new: bool = False) -> PolicyRecord:
        """Run the worker that loads a file, and record the result. Raises RefusedError."""
        source = self._source_hash(file)
        options = [f"--staged={self._staged_file(source)}"]
        if is_new:
            options.append("--new")
        # With the configuration and the result of a check, the worker starts much faster.
        cluster = self._cluster if self._staged_file(source).exists() else None
        try:
            result = await self._run_worker(file, *options, cluster=cluster)
        finally:
            # Nothing is awaited until the record is saved, so the new classifiers keep running.
            forget_requested_classifiers(self._paths)
        report = parse_result(result.stdout)
        error = (report.error if report is not None else "") or result.error
        if not error and (report is None or not report.ok):
            error = "the policy worker gave no result"
        was = self._present
        self._refresh_present()
        if not error and not self._present:
            error = "it was loaded, but its tables are not in the kernel now"
        if error or report is None:
            self.failures += 1
            self._present = self._present or was  # `check_present` reports if they are gone.
            if not (by_hand and self._present):
                self._failure = _Failure(str(file), error, source)
            raise RefusedError(self._with_hint(f"policy not loaded: {error}"))
        self.foreign = report.foreign
        self.foreign_drops = report.foreign_drops
        self._failure = None
        is_repair = self.record is not None and (not was or bool(self.drift))
        self.drift = ""
        self._current = file
        record = self._save_record(
            PolicyRecord(
                file=str(file),
                source=source,
                hash=report.hash,
                rules=report.rules,
                seconds=report.seconds,
                generation=self.record.generation if self.record else 0,
                loaded_at="",
                least_packets=report.least_packets,
                flows_stay=report.flows_stay,
                stays_slow=report.stays_slow,
                ignored_lines=report.ignored_lines,
                classifiers=report.classifiers,
                list_sources=report.list_sources,
                widens=report.widens,
            )
        )
        self._paths.load_begun.unlink(missing_ok=True)
        self.on_load()
        if is_repair:
            self.on_repair()
        return msgspec.structs.replace(record, warnings=report.warnings)

    async def _run_worker(
        self, file: Path, *options: str, cluster: ClusterConfig | None = None
    ) -> WorkerResult:
        """Run the policy worker on a file with these options, and keep leases long meanwhile."""
        async with self.heavy_work.piece():
            command = [*self._command, "--policy", str(file), *options]
            return await self._run_command(command, LOAD_S_MAX, cluster=cluster)

    async def _run_command(
        self, command: list[str], timeout_s: float, *,
        cluster: ClusterConfig | None = None, task: bytes = b"",
    ) -> WorkerResult:  # fmt: skip
        """Run a worker warm if that is possible. A new process gets `cluster`, to start faster."""
        if self.warm_worker.takes(command):
            return await self.warm_worker.run_job(command, timeout_s=timeout_s, task=task)
        return await run_worker(
            command, timeout_s=timeout_s, cpus=self._cpus, cluster=cluster, task=task
        )

    def _save_record(self, loaded: PolicyRecord) -> PolicyRecord:
        """Count a load, and store its record with the next local revision number and the
        time.
        """
        self.loads += 1
        self.record = msgspec.structs.replace(
            loaded,
            generation=loaded.generation + 1,
            loaded_at=datetime.now(UTC).isoformat(timespec="seconds"),
        )
        with suppress(StateError):  # With a full /run the policy is in force all the same.
            write_atomically(
                policy_record_file(self._paths), msgspec.json.encode(self.record), mode=0o600
            )
        return self.record

    def _refresh_present(self) -> None:
        """Ask the kernel whether hafw's tables exist; keep the last answer if that fails."""
        with suppress(KernelError):  # The next check follows soon.
            self._present = self._in_kernel()

    def _staged_file(self, source: str) -> Path:
        """Return the path of the precompiled ruleset for a source hash."""
        return self._paths.staged / f"{source}.tried"

    def _source_hash(self, file: Path) -> str:
        """Return a hash of a policy's files, the running cluster.yaml and the compiler."""
        return hash_of_files(file, self.running_file, seed=_compiler_hash())


def pack_rule_edit(file: Path, loaded_pack: Path) -> bytes | None:
    """Pack a short policy without a worker, if only its rules differ from the loaded policy's.

    The worker validates the other keys, to find the files that they name.
    """
    with suppress(OSError, ConfigError):
        if max(file.stat().st_size, loaded_pack.stat().st_size) > SHORT_POLICY_BYTES:
            return None
        loaded, *named_files = unpack(loaded_pack.read_bytes()).values()
        if named_files or len(loaded) > SHORT_POLICY_BYTES:
            return None
        sources = Sources(file)
        old = read_plain(loaded)
        new = None if sources.is_installed else read_plain(sources.text(sources.policy))
        if old and new and {**old, "rules": None} == {**new, "rules": None}:
            return sources.packed()
    return None


def hash_of_files(policy: Path, *more: Path, seed: bytes = b"") -> str:
    """Return a SHA-256 over a policy file, all files that it names or includes, and `more`."""
    digest = hashlib.sha256(seed)
    parts = [policy, *more]
    for part in parts:
        try:
            content = part.read_bytes()
        except OSError as error:
            content = f"unreadable: {error.errno}".encode()
        if part is policy and not content.startswith(MAGIC):
            parts += [policy.parent / name for name in referenced_files(content)]
        for pattern in re.findall(rb'include\s+"([^"\0\n]+)"', content):
            found = sorted(glob(pattern.decode(errors="replace"), root_dir=policy.parent))
            parts += [file for name in found if (file := policy.parent / name) not in parts]
        digest.update(hashlib.sha256(content).digest())
    return digest.hexdigest()
