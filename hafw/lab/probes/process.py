"""The parent's handle on a child process that answers JSON lines, such as an agent or a
checker.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from hafw.base.errors import StateError
from hafw.config.inherited import cluster_memfd
from hafw.config.pydantic_shim import inherit_on_fd
from hafw.lab.timeouts import COMMAND_POLL_S, IdleTimeout

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig


CLOSE_WAIT_S = 2.0
"""How long a child may take to exit after its stdin is closed, before it is killed."""

Spawn = Callable[[str, Sequence[str], dict[str, Any]], "subprocess.Popen[bytes]"]
"""A function (host, argv, Popen options) that starts a process in the host's namespace."""


def spawn_here(
    _host: str, argv: Sequence[str], options: dict[str, Any]
) -> subprocess.Popen[bytes]:
    """Start a process in the caller's own namespace, ignoring the host."""
    return subprocess.Popen(argv, **options)


class LineProcess:
    """A child process, `python -m MODULE ARGUMENTS`, that answers each input line with one line.

    The child exits when its stdin is closed. If `cluster` is given, the child inherits the parsed
    configuration and need not read the file.
    """

    def __init__(
        self,
        spawn: Spawn,
        host: str,
        module: str,
        *arguments: str,
        cluster: ClusterConfig | None = None,
    ) -> None:
        self.name = f"{module.rpartition('.')[2]} in {host}" if host else module.rpartition(".")[2]
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115 closed by close()
        self._buffer = b""
        argv = [sys.executable, "-m", module, *arguments]
        options: dict[str, Any] = {
            "stdin": subprocess.PIPE,
            "stdout": subprocess.PIPE,
            "stderr": self._stderr,
            # Shield the child from Ctrl-C, because the parent still needs its report.
            "start_new_session": True,
        }
        if cluster is None:
            self._process = spawn(host, argv, options)
            return
        given = cluster_memfd(cluster)
        options |= {"pass_fds": [given], "env": os.environ | inherit_on_fd(given)}
        try:
            self._process = spawn(host, argv, options)
        finally:
            os.close(given)

    @property
    def pid(self) -> int:
        """The id of the child process."""
        return self._process.pid

    def ask(self, line: bytes, *, timeout_s: float) -> bytes:
        """Send one line and return the reply. Raises StateError if the child died or timed out.

        The timeout stretches on a busy machine, where a new child may need longer just to start.
        """
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(line + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            raise self._died() from None
        patience = IdleTimeout(timeout_s)
        assert self._process.stdout is not None
        fd = self._process.stdout.fileno()
        while b"\n" not in self._buffer:
            while not select.select([fd], [], [], COMMAND_POLL_S)[0]:
                if patience.is_over:
                    raise StateError(
                        f"{self.name} (pid {self.pid}) did not answer in {patience.waited_s:.0f} s"
                    )
            octets = os.read(fd, 1 << 20)
            if not octets:
                raise self._died()
            self._buffer += octets
        answer, _, self._buffer = self._buffer.partition(b"\n")
        return answer

    def close(self) -> None:
        """Stop the child by closing its stdin, then by SIGKILL. Safe to call twice."""
        process = self._process
        if process.stdin is not None:
            with suppress(BrokenPipeError):
                process.stdin.close()
        try:
            process.wait(CLOSE_WAIT_S)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGKILL)
            process.wait()
        if process.stdout is not None:
            process.stdout.close()
        self._stderr.close()

    def _died(self) -> StateError:
        """Return an error with the dead child's exit code and its last line of stderr."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(CLOSE_WAIT_S)
        self._stderr.seek(0)
        words = self._stderr.read().decode(errors="replace").strip().splitlines()
        last = f": {words[-1]}" if words else ""
        return StateError(f"{self.name} ended with code {self._process.returncode}{last}")
