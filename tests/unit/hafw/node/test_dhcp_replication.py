"""Test the replication of DHCP leases between two real files, over a channel in memory."""

import asyncio
import os
import random
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import structlog

from hafw.base.errors import PeerError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.services import dhcp_file, dhcp_leases, dhcp_table
from hafw.features.services.dhcp_file import DhcpSettings, parse_settings
from hafw.features.services.dhcp_leases import DhcpMessage, DhcpReplication
from hafw.lab.config_files import default_config_file
from hafw.runtime import component, exchange

FIRST = b"0 02:00:00:00:00:01 192.0.2.101 first *\n"
SECOND = b"0 7 2001:db8:1::1002 second 00:03:00:01:02:00:00:00:00:02\n"


class Gateway:
    """The component with its files. gw1 is ACTIVE."""

    def __init__(self, folder, name):
        folder.mkdir()
        self.file = folder / "leases"
        self.options = folder / "dnsmasq.conf"
        self.options.write_text(f"dhcp-leasefile={self.file}\n")
        service = f"services: {{dns: {{unit: dnsmasq, files: ['{self.options}']}}}}\n"
        (folder / "cluster.yaml").write_text(default_config_file().read_text() + service)
        self.config = load_cluster(folder / "cluster.yaml")
        self.paths = NodePaths(name)
        self.channel = self
        self.peer = None
        self.alive = ["gw1", "gw2"]
        self.start()

    def start(self):
        self.component = DhcpReplication("dns", self, structlog.get_logger())
        self.task = asyncio.create_task(self.component.run())

    async def stop(self):
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task
        self.component.close()

    def heard(self):
        return self.alive

    def serve(self, _topic, handler):
        self.receive = handler

    async def ask_about(self, _name, _topic, request, _timeout_s):
        await asyncio.sleep(0)
        return self.peer and await self.peer.receive(request)

    def has(self, content):
        lines = sorted(content.splitlines())
        return self.file.is_file() and sorted(self.file.read_bytes().splitlines()) == lines

    def codes(self):
        return [condition.code for condition in self.component.conditions()]


async def until(claim):
    async with asyncio.timeout(30):
        while True:
            if claim():
                return
            await asyncio.sleep(0.005)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a scenario with two gateways that have the lease FIRST."""
    monkeypatch.setattr(component, "TICK_S", 0.02)
    monkeypatch.setattr(dhcp_leases, "REST_S", 0.005)
    monkeypatch.setattr(dhcp_file, "option_files", lambda declared: list(map(Path, declared)))
    monkeypatch.setattr(dhcp_file, "open_replaced_file", lambda _: None)
    monkeypatch.setattr(DhcpReplication, "_is_active", lambda c: c._peers.paths.node == "gw1")

    async def with_gateways(scenario):
        active, backup = (Gateway(tmp_path / name, name) for name in ("gw1", "gw2"))
        active.peer, backup.peer = backup, active
        try:
            active.file.write_bytes(FIRST)
            await until(lambda: backup.has(FIRST) and backup.file.stat().st_mode & 0o044)
            await scenario(active, backup)
        finally:
            await active.stop()
            await backup.stop()

    return lambda scenario: asyncio.run(with_gateways(scenario))


def test_a_write_is_sent_without_a_poll_and_the_mode_stays(run, monkeypatch):
    monkeypatch.setattr(component, "TICK_S", 1e6)

    async def scenario(active, backup):
        backup.file.chmod(0o640)
        active.file.write_bytes(FIRST + SECOND)
        await until(lambda: backup.has(FIRST + SECOND))
        await until(lambda: backup.file.stat().st_mode & 0o777 == 0o640)

    run(scenario)


def test_either_gateway_gets_the_leases_back_after_losing_its_disk(run):
    async def scenario(*gateways):
        for gateway in gateways:
            await gateway.stop()
            gateway.file.unlink()
            gateway.start()
            await until(lambda gateway=gateway: gateway.has(FIRST))

    run(scenario)


def test_the_active_gateway_warns_of_leases_that_slow_down_a_takeover(run, monkeypatch):
    monkeypatch.setattr(dhcp_leases, "MANY_LEASES", 1)

    async def scenario(active, backup):
        assert active.codes() == []
        active.file.write_bytes(FIRST + SECOND)
        await until(lambda: backup.has(FIRST + SECOND))
        assert (active.codes(), backup.codes()) == (["dhcp_leases_many"], [])

    run(scenario)


def test_leases_that_do_not_arrive_are_reported_and_sent_later(run, monkeypatch):
    monkeypatch.setattr(exchange, "LATE_S", 0.1)

    async def scenario(active, backup):
        active.peer = None
        active.file.write_bytes(FIRST + SECOND)
        await until(lambda: active.codes() == ["dhcp_leases_not_sent"])
        active.alive = []
        assert active.codes() == []
        active.alive = ["gw2"]
        active.peer = backup
        await until(lambda: backup.has(FIRST + SECOND) and not active.codes())

    run(scenario)


@pytest.mark.parametrize("fault", ["link", "fifo", "large", "leasefile-ro"])
def test_an_unusable_file_is_reported(run, tmp_path, fault):
    async def scenario(_, backup):
        await backup.stop()
        backup.file.unlink()
        if fault == "link":
            backup.file.symlink_to(tmp_path / "other")
        elif fault == "fifo":
            os.mkfifo(backup.file)
        elif fault == "large":
            backup.file.touch()
            os.truncate(backup.file, dhcp_file.FILE_BYTES_MAX + 1)
        else:
            backup.options.write_text(backup.options.read_text() + fault)
        backup.start()
        await until(lambda: backup.codes() == ["dhcp_leases_not_stored"])
        assert not (tmp_path / "other").exists()

    run(scenario)


def test_a_file_that_a_full_disk_has_emptied_releases_nothing(run, monkeypatch):
    monkeypatch.setattr(dhcp_table, "MISSING_S", 0)

    async def scenario(active, _):
        with monkeypatch.context() as patch:
            patch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_blocks=1, f_bavail=0))
            active.file.write_bytes(b"")
            await until(lambda: active.codes() == ["dhcp_leases_not_stored"])
        await until(lambda: active.has(FIRST))

    run(scenario)


def test_a_wrong_clock_is_reported_and_damaged_messages_are_refused(run):
    async def scenario(active, _):
        message = DhcpMessage("gw2", b"session", time.time() + 3600, {SECOND.strip(): 1})
        await active.receive(msgspec.msgpack.encode(message))
        assert active.codes() == ["dhcp_leases_not_sent"]
        rng = random.Random(1)
        for _ in range(1000):
            damaged = bytearray(msgspec.msgpack.encode(message))
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            with suppress(PeerError):
                await active.receive(bytes(damaged))
        with pytest.raises(PeerError):
            await active.receive(msgspec.msgpack.encode(DhcpMessage("wit", b"", 0.0)))

    run(scenario)


@pytest.mark.parametrize(
    ("text", "settings"),
    [
        (b"#dhcp-lease-max=150\n# leasefile-ro\ndhcp-lease-max=many\n\xff", DhcpSettings()),
        (b"  dhcp-lease-max = 150  # enough\r\n", DhcpSettings(leases_max=150)),
        (b'dhcp-leasefile="/srv/a #b"\r\n', DhcpSettings(Path("/srv/a #b"))),
        (b"dhcp-leasefile=/srv/a#b \r\nleasefile-ro", DhcpSettings(Path("/srv/a#b"), 1000, True)),
    ],
)
def test_options_are_read_as_people_type_them(text, settings):
    assert parse_settings([text]) == settings
