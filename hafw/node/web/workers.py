"""Run the worker processes of the HTTP API. Shell."""

from __future__ import annotations

import asyncio
import sys
import time  # noqa: TID251 - a shell
from contextlib import closing, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.features.ruleset.long_lease import HeavyWorkTracker
from hafw.node.web import contract, model
from hafw.runtime.component import Component
from hafw.runtime.worker import run_worker

WORKER_S_MAX = 100.0
RECORDER_S_MAX = 7 * 86400.0
RECORDER_ANSWER_S = 4.0
RECORDER_START_S = 60.0
"""How long a recorder that has not answered yet counts as starting, on a busy machine."""
RECORDER_POLL_S = 0.1
RECORDER_RESTART_S = 10.0
RECORDER_BYTES_MAX = 1 << 20


class WebWorkers(Component):
    """A worker for each heavy request, and the recorder of refused packets while it is wanted.

    `running_file` has the cluster.yaml that hafwd runs, so a draft does not affect the workers.
    """

    def __init__(
        self,
        paths: NodePaths,
        running_file: Path,
        cpus: frozenset[int],
        heavy_work: HeavyWorkTracker,
    ) -> None:
        self._paths = paths
        self._running_file = running_file
        self._cpus = cpus
        self._heavy_work = heavy_work
        self._recorder_wanted = asyncio.Event()
        self._recorder_error = ""
        self._starting_until = 0.0

    async def carry_out(
        self, request: contract.WorkerRequest, token: str = "", client: str = ""
    ) -> bytes:
        """Return the body of the response to a request. Raises HafwError."""
        task = contract.WorkerTask(
            self._paths.node, str(self._running_file), request, token, client
        )
        # A trace loads the policy into a sandbox, which can stall the lease loop like any load.
        is_trace = isinstance(request, contract.TracePacket)
        async with self._heavy_work.piece() if is_trace else nullcontext():
            result = await run_worker(
                [sys.executable, "-m", "hafw.node.web.worker"],
                timeout_s=WORKER_S_MAX,
                cpus=self._cpus,
                task=msgspec.msgpack.encode(task),
            )
        if result.error:
            raise StateError(result.error)
        reply = msgspec.msgpack.decode(result.stdout, type=contract.Reply)
        if reply.code is not None:
            raise contract.ApiError(reply.code, reply.error)
        return reply.body

    async def run(self) -> None:
        """Run the recorder whenever it is wanted, until cancelled."""
        command = [sys.executable, "-m", "hafw.node.web.recorder", self._paths.node]
        while True:
            await self._recorder_wanted.wait()
            self._starting_until = time.monotonic() + RECORDER_START_S
            result = await run_worker(command, timeout_s=RECORDER_S_MAX, cpus=self._cpus)
            if result.error:
                self._recorder_error = result.error
                await asyncio.sleep(RECORDER_RESTART_S)
                self._recorder_error = ""
            self._recorder_wanted.clear()

    async def refused_packets(self) -> model.RefusedPackets:
        """Return the recorded packets, and start the recorder if necessary. Raises HafwError."""
        with suppress(TimeoutError):
            async with asyncio.timeout(RECORDER_ANSWER_S):
                while not self._recorder_error:
                    with suppress(
                        OSError, EOFError, asyncio.LimitOverrunError, msgspec.DecodeError
                    ):
                        recorded = await self._ask_recorder()
                        self._starting_until = 0.0
                        return recorded
                    self._recorder_wanted.set()
                    await asyncio.sleep(RECORDER_POLL_S)
                raise RefusedError(self._recorder_error)
        if time.monotonic() >= self._starting_until:
            raise StateError("the recorder of refused packets does not answer")
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        return {
            "node": self._paths.node,
            "since": now,
            "sampled": False,
            "packets": [],
            "groups": [],
        }

    async def _ask_recorder(self) -> model.RefusedPackets:
        """Return the recorder's answer, which is checked because the recorder parses packets."""
        path = self._paths.recorder_socket
        reader, writer = await asyncio.open_unix_connection(path, limit=RECORDER_BYTES_MAX)
        with closing(writer):
            writer.write(b"?")
            return msgspec.json.decode(await reader.readuntil(), type=model.RefusedPackets)
