"""The component that opens the HTTP ports, runs hafw-webd and receives its calls. Shell.

hafwd listens, but never accepts a connection: it passes the sockets to hafw-webd. Without the API,
that daemon starts when the first client connects, so a node that nobody scrapes does not pay for
it. Unlike the other daemons it ends with hafwd, without which it can answer nothing.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import WORKER_OOM_SCORE, set_oom_score
from hafw.config.listeners import addresses_at, listen_addresses
from hafw.config.metrics import LOOPBACK, MetricsConfig
from hafw.config.model import ClusterConfig
from hafw.features.metrics.endpoint import open_listener
from hafw.kernel.device_list import vrf_of_address
from hafw.node.web.certificate import (
    certificate_file,
    create_self_signed,
    renewal_period,
    server_context,
)
from hafw.node.web.contract import CALL_BYTES_MAX, LENGTH_BYTES, Call, Reply, frame
from hafw.node.web.tokens import read_tokens
from hafw.runtime.component import NextPass, Reconciler
from hafw.runtime.exits import Exits

COMMAND = (sys.executable, "-m", "hafw.node.web.server.daemon")
LISTEN_AGAIN_S = 5.0
RESTART_S = 1.0
SILENT_S = 30.0
"""A hafw-webd that sends neither a call nor a keepalive for this long is replaced."""
CALLS_MAX = 32
"""The most calls that are handled at a time. Further ones wait in the socket."""
CALL_PAUSE_S, CALL_BYTES_PER_S = 0.002, 4 << 20
"""The pace at which calls are read, so that a compromised hafw-webd cannot keep hafwd busy."""
_OUTPUT_BYTES = 4096
_OUTPUT_PAUSE_S = 0.05

Place = tuple[str, str]
"""The section of cluster.yaml that asks for a listening socket, and the socket's address."""


class WebDaemon(Reconciler):
    """The component that serves the metrics port and the API's port through hafw-webd.

    `answer` carries out one call, and reports all errors in its reply.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        answer: Callable[[Call], Awaitable[Reply]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._answer = answer
        self._log = log
        api = addresses_at(config, paths.node, config.api.listen) if config.api.enabled else []
        self._places = [("metrics", address) for address in listen_addresses(config, paths.node)]
        self._places += [("api", address) for address in api]
        self._listeners: dict[Place, socket.socket] = {}
        self._errors: dict[Place, str] = {}
        self._certificate = certificate_file(paths)
        self._checked: tuple[int, int] | None = None
        """The inode and ctime of the certificate's file, if that can be used."""
        self._renewal: tuple[float, float] | None = None
        self._outdated = asyncio.Event()
        """Set when a running hafw-webd lacks a listener or the current certificate."""
        self._last_line = ""
        self._exits = Exits()

    async def run(self) -> None:
        """Keep the ports open and run hafw-webd when it is needed, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(super().run())
            while True:
                await self._until_needed()
                if crash := await self._run_daemon(tasks):
                    self._log.warning("child_exited", child="webd", how=crash)
                    self._exits.record(crash, now=time.monotonic())
                    await asyncio.sleep(RESTART_S)

    async def reconcile(self) -> NextPass:
        """Check the API's files, and open the listening sockets that are missing."""
        if self._config.api.enabled:
            await self._check_certificate()
            self._check_tokens()
        for place in self._places:
            if place not in self._listeners and (place[0] == "metrics" or self._checked):
                self._listen(place)
        if self._config.vrf:
            await asyncio.to_thread(self._follow_vrfs)
        poll_s = LISTEN_AGAIN_S if self._errors or self._config.vrf else None
        return NextPass(poll_s=poll_s, on_tick=self._config.api.enabled)

    def conditions(self) -> list[Condition]:
        """Return why a port is not served, a recent crash, and a certificate that expires."""
        is_default = self._config.metrics == MetricsConfig()
        kinds = {
            "metrics": hafwd.DEFAULT_METRICS_FAILED if is_default else hafwd.METRICS_FAILED,
            "api": hafwd.API_FAILED,
        }
        found = [kinds[section](error=text) for (section, _), text in self._errors.items()]
        stable_s_max = self._config.damping.quiet_s_max
        found += self._exits.conditions("webd", stable_s_max, now=time.monotonic())
        if self._renewal:
            overdue_s, expires_s = self._renewal
            if time.time() >= overdue_s:
                days = math.ceil((expires_s - time.time()) / 86400)
                found.append(hafwd.API_CERTIFICATE_EXPIRES(count=max(0, days)))
        return found

    def close(self) -> None:
        """Close the listening sockets."""
        for listener in self._listeners.values():
            listener.close()

    # ---- sockets and files ---------------------------------------------------------------------

    def _listen(self, place: Place) -> None:
        """Open one listening socket, or record why that is not possible."""
        section, address = place
        port = self._config.api.port if section == "api" else self._config.metrics.port
        try:
            self._listeners[place] = open_listener(address, port)
        except OSError as error:
            if not (error.errno == errno.EAFNOSUPPORT and address in LOOPBACK):
                self._record_failure(
                    place,
                    f"cannot listen at {address} port {port} ({os.strerror(error.errno or 0)}): "
                    f"find the process that uses it (ss -ltnp sport = {port}), or change "
                    f"{section} in cluster.yaml",
                )
            return
        self._errors.pop(place, None)
        self._outdated.set()

    def _follow_vrfs(self) -> None:
        """Bind each listening socket to the VRF that has its address now, or to none."""
        for (_, address), listener in list(self._listeners.items()):
            with suppress(OSError):  # The VRF has just been deleted.
                vrf = vrf_of_address(address).encode()
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, vrf)

    async def _check_certificate(self) -> None:
        """Create a missing certificate, and have hafw-webd load one that has changed.

        While the file is unusable, a running hafw-webd goes on with the certificate that it has.
        """
        try:
            if not self._certificate.exists():
                node = self._config.nodes[self._paths.node]
                places = (*LOOPBACK, *node.segments, *node.links)
                own = addresses_at(self._config, self._paths.node, places)
                own += [
                    address
                    for section, address in self._places
                    if section == "api" and address not in own
                ]
                self._paths.etc.mkdir(mode=0o700, parents=True, exist_ok=True)
                await asyncio.to_thread(
                    create_self_signed, self._certificate, self._paths.node, own
                )
            found = self._certificate.stat()
            if (found.st_ino, found.st_ctime_ns) != self._checked:
                await asyncio.to_thread(server_context, self._certificate)
                self._renewal = await asyncio.to_thread(renewal_period, self._certificate)
                self._checked = found.st_ino, found.st_ctime_ns
                self._outdated.set()
            self._errors.pop(("api", "certificate"), None)
        except (StateError, OSError) as error:
            self._checked = None
            self._record_failure(("api", "certificate"), str(error))

    def _check_tokens(self) -> None:
        """Report a damaged file of tokens, because clients are not told its name."""
        try:
            read_tokens(self._paths)
            self._errors.pop(("api", "tokens"), None)
        except StateError as error:
            self._record_failure(("api", "tokens"), str(error))

    def _record_failure(self, place: Place, text: str) -> None:
        """Store an error for the status, and log it if it is new."""
        if text != self._errors.get(place):
            self._log.warning(f"{place[0]}_failed", error=f"{place[0]}: {text}")
        self._errors[place] = text

    def _descriptors(self, section: str) -> list[int]:
        """Return the descriptors of a section's listening sockets that hafw-webd can serve."""
        if section == "api" and not self._checked:
            return []
        return [
            listener.fileno() for place, listener in self._listeners.items() if place[0] == section
        ]

    # ---- the process ---------------------------------------------------------------------------

    async def _until_needed(self) -> None:
        """Wait until the API has a listening socket, or a client connects to the metrics port."""
        loop = asyncio.get_running_loop()
        has_client = False

        def on_client() -> None:
            """End the wait, because a connection is waiting to be accepted."""
            nonlocal has_client
            has_client = True
            self._outdated.set()

        while not (has_client or self._descriptors("api")):
            self._outdated.clear()
            watched = self._descriptors("metrics")
            for fd in watched:
                loop.add_reader(fd, on_client)
            try:
                await self._outdated.wait()
            finally:
                for fd in watched:
                    loop.remove_reader(fd)

    async def _run_daemon(self, tasks: asyncio.TaskGroup) -> str:
        """Run one hafw-webd until it fails or is outdated. Return why it failed, or ""."""
        self._outdated.clear()
        try:
            process, channel = await self._spawn()
        except OSError as error:
            return f"cannot be started: {error.strerror}"
        set_oom_score(process.pid, WORKER_OOM_SCORE)
        self._log.info("child_started", child="webd", pid=process.pid, adopted=False)
        assert process.stderr is not None
        output = tasks.create_task(self._copy_output(process.stderr))
        receiving = tasks.create_task(self._receive(channel, tasks))
        outdated = tasks.create_task(self._outdated.wait())
        try:
            await asyncio.wait([receiving, outdated], return_when=asyncio.FIRST_COMPLETED)
            if not receiving.done():
                return ""
            await asyncio.wait([output], timeout=RESTART_S)
            return receiving.result() or self._last_line or "it has ended"
        finally:
            for task in (output, receiving, outdated):
                task.cancel()
            with suppress(ProcessLookupError):
                process.kill()
            await asyncio.wait([output, receiving])
            channel.close()
            await process.communicate()

    async def _spawn(self) -> tuple[asyncio.subprocess.Process, socket.socket]:
        """Start hafw-webd, and return it and hafwd's end of their socket. Raises OSError."""
        metrics = self._descriptors("metrics")
        api = self._descriptors("api")
        own_end, child_end = socket.socketpair()
        arguments = ["--hafwd", child_end.fileno(), "--metrics", *metrics, "--api", *api]
        try:
            process = await asyncio.create_subprocess_exec(
                *COMMAND,
                *map(str, [*arguments, "--certificate", self._certificate]),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                pass_fds=[child_end.fileno(), *metrics, *api],
                cwd="/",
                start_new_session=True,
            )
        except BaseException:
            own_end.close()
            raise
        finally:
            child_end.close()
        return process, own_end

    async def _copy_output(self, stderr: asyncio.StreamReader) -> None:
        """Log what hafw-webd writes to stderr, and keep its last line as the reason of a crash."""
        self._last_line = ""
        while output := (await stderr.read(_OUTPUT_BYTES)).decode(errors="replace"):
            self._log.warning("webd_output", text=output)
            line = output.strip().rpartition("\n")[2][:200]
            self._last_line = "".join(c if c.isprintable() else " " for c in line)
            await asyncio.sleep(_OUTPUT_PAUSE_S)

    async def _receive(self, channel: socket.socket, tasks: asyncio.TaskGroup) -> str:
        """Answer calls until the socket closes. Return an error text if the daemon misbehaves."""
        reader, writer = await asyncio.open_unix_connection(sock=channel)
        room = asyncio.Semaphore(CALLS_MAX)

        async def answer(call: Call) -> None:
            """Carry out a call to its end, even if hafw-webd does not live to see the reply."""
            reply = await self._answer(call)
            if not writer.is_closing():
                with suppress(ConnectionError):
                    writer.write(frame(reply))
                    await writer.drain()
            room.release()

        try:
            while True:
                async with asyncio.timeout(SILENT_S):
                    size = int.from_bytes(await reader.readexactly(LENGTH_BYTES))
                if not size:
                    await asyncio.sleep(CALL_PAUSE_S)
                    continue
                if size > CALL_BYTES_MAX:
                    return "it sent a call that is too long"
                call = msgspec.msgpack.decode(await reader.readexactly(size), type=Call)
                await room.acquire()
                tasks.create_task(answer(call))
                await asyncio.sleep(CALL_PAUSE_S + size / CALL_BYTES_PER_S)
        except (EOFError, ConnectionError):
            return ""
        except TimeoutError:
            return f"it did not respond for {SILENT_S:g} s"
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return "it sent a malformed call"
        finally:
            writer.transport.abort()
