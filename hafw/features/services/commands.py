"""Run the commands of one service, and keep their output away from messages. Shell.

A program that refuses a file often quotes it, and the file may hold a key. The output of a failed
command therefore goes into a file that only root can read, and the error only names that file.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from hafw.base.durable import replace_file
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessResult, ProcessSpec, run_process_async
from hafw.base.process.systemd import PATH
from hafw.features.services.record import directory_of

OUTPUT_BYTES_MAX = 16 << 20
KEPT_BYTES_MAX = 16 << 10


class ServiceError(HafwError):
    """A failure of a service. Its message quotes neither a file nor a command's output."""


class ServiceCommands:
    """The environment and the time limit with which the commands of one service run."""

    def __init__(self, paths: NodePaths, name: str, timeout_s: float) -> None:
        self._output_file = directory_of(paths) / f"{name}.output"
        self._timeout_s = timeout_s
        self._environment = {
            "PATH": PATH,
            "HOME": "/root",
            "HAFW_NODE": paths.node,
            "HAFW_SERVICE": name,
        }

    async def attempt(
        self, argv: Sequence[str], *, stdin: str = "", variables: Mapping[str, str] | None = None
    ) -> ProcessResult:
        """Run a command, and return its result even if it fails."""
        spec = ProcessSpec(
            argv,
            self._timeout_s,
            stdin.encode(),
            {**self._environment, **(variables or {})},
            directory="/",
            output_bytes_max=OUTPUT_BYTES_MAX,
            own_session=True,
        )
        return await run_process_async(spec)

    async def run(
        self,
        what: str,
        argv: Sequence[str],
        *,
        stdin: str = "",
        variables: Mapping[str, str] | None = None,
    ) -> str:
        """Return the output of a command, which messages call `what`. Raises ServiceError."""
        result = await self.attempt(argv, stdin=stdin, variables=variables)
        if result.error:
            raise self.failure(what, result)
        return result.text

    def failure(self, what: str, result: ProcessResult) -> ServiceError:
        """Save the output of a failed command, and return the error for it."""
        if result.code is None:
            return ServiceError(f"{what} failed: {result.error}")
        ending = f"exit code {result.code}" if result.code > 0 else f"signal {-result.code}"
        message = f"{what} failed with {ending}"
        if output := (result.stdout + result.stderr)[-KEPT_BYTES_MAX:]:
            with suppress(OSError):
                self._output_file.parent.mkdir(mode=0o700, exist_ok=True)
                replace_file(self._output_file, output, mode=0o600, durable=False)
                message += f"; see {self._output_file}"
        return ServiceError(message)
