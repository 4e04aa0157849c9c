"""Keep the cluster.yaml that hafwd runs, and warn when the file on the disk differs. Shell."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import ConfigError
from hafw.base.human import first_few
from hafw.config.document import parse_document
from hafw.config.load import parse_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import without_commands
from hafw.runtime.component import ON_TICK, NextPass, NodeEvent, Reconciler, ReloadRequested


def compare_with_file(
    running: ClusterConfig, text: str, file: Path, *, is_witness: bool = False
) -> Condition | None:
    """Return a warning unless the file has the meaning of `running`, which was read as `text`.

    Neither a value nor an error is quoted, because other nodes and the log must not get a secret.
    """
    try:
        found = read_cluster_text(file)
        if found == text:
            return None
        both = running, parse_cluster(file, found)
    except ConfigError:
        return hafwd.CLUSTER_FILE_INVALID(file=str(file))
    before, edited = (
        (without_commands(config) if is_witness else config).model_dump(mode="json", by_alias=True)
        for config in both
    )
    keys = [key for key in before | edited if before.get(key) != edited.get(key)]
    return hafwd.CLUSTER_FILE_EDITED(file=str(file), what=", ".join(keys)) if keys else None


@lru_cache(maxsize=1)
def _ignored_lines(text: str) -> tuple[int, ...]:
    """Return the lines of a valid cluster.yaml that have an ignored YAML tag."""
    return parse_document("cluster.yaml", text).ignored_lines if "!" in text else ()


class ClusterFile(Reconciler):
    """The component that compares cluster.yaml on the disk with the one that hafwd has read.

    While the file stays as it is, this costs one stat(2) per tick. While `is_on_trial` returns
    True, the file is expected to differ. `revised_text` returns the text of the revision in force,
    which hafwd takes without a restart if it has the same meaning.
    """

    def __init__(
        self,
        config: ClusterConfig,
        file: Path,
        text: str,
        log: structlog.stdlib.BoundLogger,
        *,
        is_witness: bool = False,
        is_on_trial: Callable[[], bool] = bool,
        revised_text: Callable[[], str] = str,
    ) -> None:
        super().__init__()
        self._is_witness = is_witness
        self._is_on_trial = is_on_trial
        self._config = config
        self._file = file
        self._text = text
        self._log = log
        self._seen: object = None
        self._compared: object = None
        self._condition: Condition | None = None
        self._revised_text = revised_text
        self._copy = os.memfd_create("cluster.yaml")
        os.write(self._copy, text.encode())
        self.running = Path(f"/proc/{os.readlink('/proc/self')}/fd/{self._copy}")
        """A file with the text that hafwd runs, for workers. A full or cleaned /run cannot harm
        it.
        """

    async def run(self) -> None:
        """Run the reconcile loop, unless the configuration came through a pipe."""
        if not self._file.is_fifo():
            await super().run()

    async def reconcile(self) -> NextPass:
        """Compare the file if it has changed, or for SIGHUP."""
        if self._is_on_trial():
            self._seen = self._compared = self._condition = None
            return ON_TICK
        stamp = self._stamp()
        before = self._seen
        self._seen = stamp
        # An editor may be halfway through the file, so a new warning waits for one quiet tick.
        if self.woken or (stamp != self._compared and (stamp == before or self._condition)):
            self._compared = stamp
            self._condition = await asyncio.to_thread(
                compare_with_file,
                self._config,
                self._text,
                self._file,
                is_witness=self._is_witness,
            )
            if self.woken and self._condition:
                message = f"a reload does not apply {self._file}; run: hafwctl config apply"
                self._log.warning("restart_needed", code=self._condition.code, message=message)
        return ON_TICK

    def on_event(self, event: NodeEvent) -> None:
        """Compare the file at once when an operator asks for a reload."""
        if isinstance(event, ReloadRequested):
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return a warning if the file on the disk is not what hafwd runs, and ignored tags."""
        found = [self._condition] if self._condition else []
        if lines := _ignored_lines(self._revised_text() or self._text):
            found.append(hafwd.CLUSTER_TAG_IGNORED(what=first_few(lines)))
        return found

    def is_edited(self) -> bool:
        """Return True if the file on the disk is valid, but not what hafwd runs."""
        return self._condition is not None and self._condition.kind is hafwd.CLUSTER_FILE_EDITED

    def close(self) -> None:
        """Release the copy of the file."""
        os.close(self._copy)

    def _stamp(self) -> object:
        """Return a value that changes whenever the file is written, replaced or removed."""
        try:
            found = os.stat(self._file)
        except OSError as error:
            return error.errno
        return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
