"""Replicate dnsmasq's DHCP leases between the gateways of its group (ADR 0078). Shell.

::

    dnsmasq ─► lease file ─► DhcpTable ─► TCP 7413 ─► DhcpTable ─► lease file of the BACKUP

Every gateway sends what has changed in its table to all others. A table lives in memory, so a
hafwd that has started again, which its new session number shows, gets everything.
"""

from __future__ import annotations

import asyncio
import os  # noqa: TID251 - a shell
import time  # noqa: TID251 - a shell
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import structlog  # noqa: TID251 - a shell

from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition, dhcp
from hafw.base.errors import HafwError, PeerError, StateError
from hafw.base.process.systemd import has_systemd
from hafw.features.services import dhcp_file
from hafw.features.services.commands import ServiceCommands, ServiceError
from hafw.features.services.dhcp_file import DhcpSettings, FileStamp
from hafw.features.services.dhcp_table import LEASES_MAX, DhcpTable, complete_lines, render_leases
from hafw.runtime.component import ON_TICK, Component, NextPass, Reconciler
from hafw.runtime.exchange import LATE_S, Exchange, decode
from hafw.runtime.peers import GatewayPeers

TOPIC = "dhcp"
REST_S = 0.1
"""The pause after the file was read, which limits the load from a busy server."""
RESTART_S = 5.0
"""The least time between two restarts of dnsmasq."""
PROBE_S = 5.0
"""How often the ACTIVE gateway tests the path to a gateway while no lease changes."""
SEND_S_MAX = 10.0
CLOCK_OFFSET_S_MAX = 120.0
"""The largest difference between two gateways' clocks. It is dnsmasq's shortest lease."""
MANY_LEASES = 5_000
"""Above this number of leases, dnsmasq's start takes about a second or more (ADR 0078)."""


class DhcpMessage(msgspec.Struct, frozen=True):
    """A request with changed lines and their versions, or the answer, which has none."""

    node: str
    session: bytes
    unix_time: float
    versions: dict[bytes, int] = {}


class _Receiver(msgspec.Struct):
    """What is known of another gateway's table."""

    session: bytes = b""
    clocks_differ: bool = False
    confirmed: int = 0
    """This table's serial up to which the gateway has all changes."""
    answers: bool = False


class DhcpReplication(Component):
    """The component that replicates the leases of the service `name`, which runs dnsmasq."""

    def __init__(self, name: str, peers: GatewayPeers, log: structlog.stdlib.BoundLogger) -> None:
        config = peers.config
        service = config.services[name]
        self._peers = peers
        self._service = service
        self._commands = ServiceCommands(peers.paths, name, service.timeout_s)
        self._group = config.service_groups(service)[0]
        self._session = os.urandom(8)
        self._table = DhcpTable()
        listed = service.files + service.node_files
        self._file = LeaseFileReconciler(
            self._table, listed, self._is_active, self._restart, self._send_changes, log
        )
        others = [peer for peer in config.groups[self._group].order if peer != peers.paths.node]
        self._receivers = {peer: _Receiver() for peer in others}
        self._exchange = Exchange(peers, others, self._exchange_with, period_s=PROBE_S)
        peers.channel.serve(TOPIC, self._receive)

    async def run(self) -> None:
        """Follow the file and send its changes, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._file.run())
            tasks.create_task(self._exchange.run())

    def conditions(self) -> list[Condition]:
        """Return why a takeover would lose leases, or would serve them late."""
        table = self._table
        found = []
        if error := self._file.problem():
            found.append(dhcp.DHCP_LEASES_NOT_STORED(group=self._group, error=error))
        if table.left_out:
            limit = self._file.settings.leases_max
            found.append(dhcp.DHCP_LEASES_LEFT_OUT(count=table.count, limit=limit))
        if table.count > MANY_LEASES and self._file.is_active:
            found.append(dhcp.DHCP_LEASES_MANY(count=table.count))
        for peer in self._receivers:
            reason = self._why_not_sent(peer)
            if reason and table.count and self._file.is_active:
                found.append(
                    dhcp.DHCP_LEASES_NOT_SENT(peer=peer, group=self._group, reason=reason)
                )
        return found

    def close(self) -> None:
        """Stop watching the file."""
        self._file.close()

    def _why_not_sent(self, peer: str) -> str:
        """Return why a gateway lacks leases, or "". One that is off is reported elsewhere."""
        if peer in self._exchange.late():
            return "its hafwd does not take them over the sync links"
        if self._receivers[peer].clocks_differ and peer in self._peers.heard():
            return f"the gateways' clocks differ by more than {CLOCK_OFFSET_S_MAX:g} s"
        return ""

    def _is_active(self) -> bool:
        """Return True if the group's gate is open in the kernel."""
        index = self._peers.config.groups[self._group].index
        with suppress(HafwError, OSError), closing(GateReader.open(self._peers.paths)) as gate:
            return gate.left_s(index) > 0
        return False

    async def _restart(self) -> str:
        """Restart dnsmasq while this gateway is ACTIVE. Return why that has failed, or ""."""
        if not self._is_active():
            return ""
        argv = ["systemctl", "restart", self._service.unit_name]
        if self._service.reload and not has_systemd():
            argv = ["/bin/sh", "-c", self._service.reload]
        try:
            await self._commands.run("the restart", argv)
        except ServiceError as error:
            return str(error)
        return ""

    def _send_changes(self) -> None:
        """Have the table's changes sent."""
        for peer, receiver in self._receivers.items():
            if receiver.confirmed != self._table.serial:
                self._exchange.wake(peer)

    async def _exchange_with(self, peer: str) -> None:
        """Send the changes that a gateway lacks. Raises HafwError."""
        receiver = self._receivers[peer]
        if not receiver.answers:
            await self._send(peer, {})  # It may be off, and a whole table is costly to encode.
        elif receiver.confirmed == self._table.serial and not self._file.is_active:
            return
        receiver = self._receivers[peer]
        serial = self._table.serial
        await self._send(peer, self._table.changes_since(receiver.confirmed))
        receiver.confirmed = serial  # This has no effect if `_note_sender` has replaced it.

    async def _send(self, peer: str, versions: dict[bytes, int]) -> None:
        """Send one message, and note the answer. Raises HafwError."""
        self._receivers[peer].answers = False
        request = self._encode(versions)
        answer = await self._peers.channel.ask_about(peer, TOPIC, request, SEND_S_MAX)
        self._note_sender(peer, decode(answer, DhcpMessage))
        self._receivers[peer].answers = True

    def _note_sender(self, peer: str, message: DhcpMessage) -> None:
        """Send everything again if a gateway has restarted, or a wrong clock has ended leases."""
        known = self._receivers[peer]
        clocks_differ = abs(message.unix_time - time.time()) > CLOCK_OFFSET_S_MAX
        if (message.session, clocks_differ) != (known.session, known.clocks_differ):
            self._receivers[peer] = _Receiver(message.session, clocks_differ)
            self._exchange.wake(peer)

    def _encode(self, versions: dict[bytes, int]) -> bytes:
        """Return a message from this gateway."""
        message = DhcpMessage(self._peers.paths.node, self._session, time.time(), versions)
        return msgspec.msgpack.encode(message)

    async def _receive(self, encoded: bytes) -> bytes:
        """Merge another gateway's changes, and return the answer. Raises PeerError."""
        message = decode(encoded, DhcpMessage)
        if message.node not in self._receivers:
            raise PeerError("the DHCP leases are not from a gateway of the group")
        self._note_sender(message.node, message)
        self._table.merge(message.versions, now=time.time())
        self._file.wake()
        return self._encode({})


class LeaseFileReconciler(Reconciler):
    """The loop that reads dnsmasq's changes into the table, and writes the others' to the file."""

    def __init__(
        self,
        table: DhcpTable,
        files: list[str],
        read_gate: Callable[[], bool],
        restart: Callable[[], Awaitable[str]],
        on_change: Callable[[], None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._table = table
        self._files = files
        self._read_gate = read_gate
        self._restart = restart
        self._on_change = on_change
        self._log = log
        self.is_active = False
        self.settings = DhcpSettings()
        self._option_stamps: dict[Path, FileStamp] = {}
        self._watch: int | None = None
        self._reconciled: tuple[FileStamp, int, bool] | None = None
        """The file's stamp, the table's serial and the role, when nothing was left to do."""
        self._served_inode: int | None = None
        """The file's inode when dnsmasq was last found to use no other."""
        self._restart_at = 0.0
        self._writing_since: float | None = None
        self._error = ""

    def problem(self) -> str:
        """Return why the file and the table differ, or ""."""
        if self._writing_since is not None and time.monotonic() - self._writing_since > LATE_S:
            return f"writing {self.settings.path} hangs"
        return self._error

    def close(self) -> None:
        """Stop watching the file."""
        if self._watch is not None:
            asyncio.get_running_loop().remove_reader(self._watch)
            os.close(self._watch)
            self._watch = None

    async def reconcile(self) -> NextPass:
        """Bring the file and the table together if either has changed."""
        self.is_active = self._read_gate()
        try:
            await self._read_settings()
            self._arm_watch()
            stamp = dhcp_file.stamp_of(self.settings.path)
            if (stamp, self._table.serial, self.is_active) == self._reconciled:
                return ON_TICK
            await self._update(stamp)
        except OSError as error:
            self._error = f"{self.settings.path}: {error.strerror}"
        except StateError as error:
            self._error = str(error)
        else:
            self._error = ""
            return NextPass(rest_s=REST_S, on_tick=True)
        self._reconciled = None
        return NextPass(rest_s=1.0, poll_s=0.0)

    async def _read_settings(self) -> None:
        """Read dnsmasq's options if their files have changed. Raises OSError or StateError."""
        stamps = {file: dhcp_file.stamp_of(file) for file in dhcp_file.option_files(self._files)}
        if stamps != self._option_stamps:
            texts = map(Path.read_bytes, stamps)
            settings = await asyncio.to_thread(dhcp_file.parse_settings, texts)
            if settings.path != self.settings.path:
                self.close()
                self._table.file_replaced([])
            self.settings = settings
            self._option_stamps = stamps
            self._reconciled = None
        if self.settings.is_read_only:
            raise StateError("dnsmasq has the option leasefile-ro")

    def _arm_watch(self) -> None:
        """Have the next write wake this loop, once: dnsmasq writes the file in many pieces."""
        loop = asyncio.get_running_loop()
        if self._watch is None:
            self._watch = dhcp_file.watch_directory(self.settings.path.parent)
        with suppress(BlockingIOError):
            # The stamp misses a second write within one tick of the kernel's clock.
            if os.fsencode(self.settings.path.name) in os.read(self._watch, 1 << 16):
                self._reconciled = None
        loop.add_reader(self._watch, self._on_write, self._watch)

    def _on_write(self, watch: int) -> None:
        """Wake the loop, and ignore further writes until its next pass."""
        asyncio.get_running_loop().remove_reader(watch)
        self.wake()

    async def _update(self, stamp: FileStamp) -> None:
        """Read the file, and replace it if it lacks leases. Raises OSError or StateError."""
        table = self._table
        path = self.settings.path
        self._reconciled = None
        await self._read()
        leases = table.next_file(self.settings.leases_max, is_active=self.is_active)
        self._on_change()
        if leases is None:
            if table.is_settled:
                self._reconciled = (stamp, table.serial, self.is_active)
        elif not self.is_active or time.monotonic() >= self._restart_at:
            self._writing_since = time.monotonic()
            try:
                await asyncio.to_thread(dhcp_file.write_lease_file, path, render_leases(leases))
            finally:
                self._writing_since = None
                self._served_inode = None
            table.file_replaced(leases)
        inode = dhcp_file.stamp_of(path).inode
        if inode != self._served_inode and self._read_gate():
            await self._restart_if_outdated()
            self._served_inode = inode

    async def _read(self) -> None:
        """Read the file into the table. Raises OSError or StateError."""
        path = self.settings.path
        content = await asyncio.to_thread(dhcp_file.read_lease_file, path)
        self.is_active = self._read_gate()
        is_full = self.is_active and content is not None and dhcp_file.is_disk_full(path)
        if content is None or is_full:
            self._table.file_replaced([])  # The missing leases were not released.
        self._table.read_file(content or b"", is_active=self.is_active, now=time.time())
        if is_full:
            raise StateError(f"the disk of {path} is full")
        if self._table.count > LEASES_MAX:
            raise StateError(f"there are more than {LEASES_MAX:,} leases")

    async def _restart_if_outdated(self) -> None:
        """Restart a dnsmasq that uses a former lease file. Raises OSError or StateError."""
        path = self.settings.path
        former = await asyncio.to_thread(dhcp_file.open_replaced_file, path)
        if former is None:
            return
        with former:
            await asyncio.sleep(self._restart_at - time.monotonic())
            self._log.info("dhcp_leases_merged", leases=self._table.count)
            error = await self._restart()
            self._restart_at = time.monotonic() + RESTART_S
            # dnsmasq may have given out more leases before it stopped.
            lines = complete_lines(former.read(dhcp_file.FILE_BYTES_MAX))
            self._table.merge(dict.fromkeys(lines, 1), now=time.time())
        former = await asyncio.to_thread(dhcp_file.open_replaced_file, path)
        if former is not None:
            former.close()
            if self._read_gate():
                reason = error or "its process has outlasted the restart"
                raise StateError(f"dnsmasq has not read the other gateways' leases: {reason}")
