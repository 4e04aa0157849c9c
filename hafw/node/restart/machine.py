"""Describe this node's machine for an upgrade, and carry out the leader's orders. Shell."""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import assert_never

import msgspec
from msgspec.structs import replace

from hafw.base.durable import write_atomically
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessResult, ProcessSpec, run_process_async
from hafw.base.process.systemd import PATH
from hafw.base.version import running_version
from hafw.ledger.cluster_text import read_record
from hafw.node.restart import consent
from hafw.node.restart.installer import JOB_FILE, JOB_UNIT, ORDER_FILE, PACKAGE_PREFIX
from hafw.node.restart.roll_file import boot_identity, boot_seconds
from hafw.node.restart.upgrade import (
    Job,
    MachineState,
    Order,
    Reboot,
    RunJob,
    StoreChunk,
    file_name,
)

COMMAND_S = 20.0
CGROUPS = Path("/proc/self/cgroup")
REBOOT_REQUIRED = Path("/run/reboot-required")
KERNELS = Path("/boot")


class Machine:
    """The machine of this node, as far as an upgrade concerns it."""

    def __init__(self, paths: NodePaths, config_file: Path, *, is_witness: bool) -> None:
        self._paths = paths
        self._config_file = config_file
        self._is_witness = is_witness
        self._challenge = secrets.token_hex(16)
        self._architecture = ""
        self._may_be_busy = True
        self._lock = asyncio.Lock()

    async def state(self) -> MachineState:
        """Return the machine's present state."""
        state = MachineState(boot_identity(), running_version())
        if problem := await self._why_cannot_upgrade():
            return replace(state, cannot_upgrade=problem)
        async with self._lock:
            job = await self._job()
        record = read_record(self._paths)
        return replace(
            state,
            architecture=self._architecture,
            is_packaged=Path(sys.prefix) == PACKAGE_PREFIX,
            needs_reboot=needs_reboot(),
            is_on_trial=bool(record and record.on_trial),
            allowed_key=consent.allowed_key(self._paths) if self._is_witness else "",
            challenge=self._challenge,
            job=job,
            received=self._received(),
        )

    def is_authorized(self, order: bytes, signature: bytes) -> bool:
        """Return True on a gateway, and on a witness for an order with a current signature.

        Raises RefusedError on a witness whose owner has not agreed. An outdated signature is no
        error, because an order may arrive twice.
        """
        if not self._is_witness:
            return True
        if not consent.allowed_key(self._paths):
            raise RefusedError("its owner has not agreed to upgrades")
        return consent.is_allowed(self._paths, self._challenge, order, signature)

    async def carry_out(self, order: Order) -> None:
        """Carry out an order, which may be a repeated one. Raises HafwError and OSError."""
        if problem := await self._why_cannot_upgrade():
            raise RefusedError(problem)
        async with self._lock:
            job = await self._job()
            if MachineState(job=job).is_busy:
                return
            match order:
                case StoreChunk():
                    await asyncio.to_thread(self._store, order)
                case RunJob():
                    if job is None or (job.roll, job.action) != (order.roll, order.action):
                        await self._start(order)
                case Reboot(boot):
                    if boot == boot_identity():
                        await self._reboot()
                case _:
                    assert_never(order)

    async def _why_cannot_upgrade(self) -> str:
        """Return why this hafwd must not install or reboot, or "".

        The nodes of a lab, and one in a container, do not own the machine that they run on.
        """
        lines = CGROUPS.read_text().splitlines() if CGROUPS.exists() else []
        if os.geteuid() != 0 or not any(line.endswith("/hafwd.service") for line in lines):
            return "its hafwd does not run as root in systemd's hafwd.service"
        if not self._architecture:
            self._architecture = (await _run("dpkg", "--print-architecture")).text.strip()
        return "" if self._architecture else "it has no dpkg"

    async def _job(self) -> Job | None:
        """Return the newest job. It counts as running for as long as its unit does."""
        job = self._stored_job()
        if job is None:
            return None
        if self._may_be_busy:
            unit = await _run("systemctl", "show", "--value", "--property=ActiveState", JOB_UNIT)
            if unit.text.strip() not in ("inactive", "failed"):
                return Job(job.roll, job.action)
            self._may_be_busy = False
            job = self._stored_job() or job
        if job.is_done or job.error:
            return job
        return replace(job, error=f"the job has ended early; there: journalctl -u {JOB_UNIT}")

    def _stored_job(self) -> Job | None:
        """Read the job's file, which the job replaces with its result."""
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            return msgspec.json.decode((self._paths.upgrade / JOB_FILE).read_bytes(), type=Job)
        return None

    def _received(self) -> dict[str, int]:
        """Return the size of each stored package."""
        sizes = {}
        for file in self._paths.upgrade.glob("*.deb"):
            with suppress(OSError):
                sizes[file.name] = file.stat().st_size
        return sizes

    def _store(self, chunk: StoreChunk) -> None:
        """Append a chunk to its package, and remove the packages of earlier upgrades."""
        directory = self._paths.upgrade
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for old in directory.glob("*.deb"):
            if not old.name.startswith(chunk.roll):
                old.unlink()
        file = directory / file_name(chunk.roll, chunk.sha256)
        try:
            with file.open("ab") as stream:
                if stream.tell() == chunk.offset:
                    stream.write(chunk.data)
        except OSError as error:
            file.unlink(missing_ok=True)
            raise StateError(f"cannot write to {directory}: {error.strerror}") from None

    async def _start(self, order: RunJob) -> None:
        """Start a job in its own unit, where it outlasts this hafwd."""
        directory = self._paths.upgrade
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        files = {ORDER_FILE: order, JOB_FILE: Job(order.roll, order.action)}
        for name, content in files.items():
            encoded = msgspec.json.encode(content)
            await asyncio.to_thread(write_atomically, directory / name, encoded, mode=0o600)
        self._challenge = secrets.token_hex(16)
        self._may_be_busy = True
        options = ["--quiet", "--collect", f"--unit={JOB_UNIT}", "--nice=10"]
        options.append(f"--description=hafw: {order.action} an upgrade")
        command = [sys.executable, "-m", "hafw.node.restart.installer"]
        command += [self._paths.node, str(self._config_file).replace("$", "$$")]
        if error := (await _run("systemd-run", *options, *command)).error:
            raise StateError(f"{JOB_UNIT} cannot be started: {error}")

    async def _reboot(self) -> None:
        """Have systemd reboot the machine, unless it is shutting down already."""
        if (await _run("systemctl", "is-system-running")).text.strip() == "stopping":
            return
        result = await _run("systemctl", "--no-block", "reboot")
        if result.error and (result.code or 0) >= 0:  # The shutdown may kill systemctl.
            raise StateError(f"systemctl reboot has failed: {result.error}")


def needs_reboot() -> bool:
    """Return True if a package has asked for a reboot, or a kernel was installed since the boot.

    Debian's kernels create /run/reboot-required only if unattended-upgrades is installed.
    """
    booted_at = time.time() - boot_seconds()
    for kernel in KERNELS.glob("vmlinu[xz]-*"):
        with suppress(OSError):
            if kernel.stat().st_ctime > booted_at:
                return True
    return REBOOT_REQUIRED.exists()


async def _run(*argv: str) -> ProcessResult:
    """Run a short command of the system."""
    return await run_process_async(ProcessSpec(argv, COMMAND_S, environment={"PATH": PATH}))
