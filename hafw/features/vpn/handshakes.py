"""Remember each VPN user's last handshake with any gateway. Shell.

WireGuard forgets handshakes at a takeover and at a boot, so the gateways store and exchange them.
"""

from __future__ import annotations

import asyncio
import time  # noqa: TID251 - a shell
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated

import msgspec

from hafw.base.durable import replace_file
from hafw.base.errors import PeerError, RefusedError
from hafw.base.process.runner import ProcessSpec, run_process_async
from hafw.runtime.component import WHEN_WOKEN, NextPass, Reconciler
from hafw.runtime.exchange import Exchange, decode
from hafw.runtime.peers import GatewayPeers

TOPIC = "vpn-handshakes"
ROUND_S = 20.0
SAVE_S = 600.0
"""The least time between two writes. A connected user makes a handshake every two minutes."""
ASK_S = 1.0
KEYS_MAX = 20_000
"""Beyond this, the oldest handshakes are forgotten."""
_Key = Annotated[str, msgspec.Meta(max_length=44)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=1 << 36)]


class _Handshakes(msgspec.Struct):
    """The Unix time of the last handshake, by public key."""

    times: Annotated[dict[_Key, _Time], msgspec.Meta(max_length=KEYS_MAX)] = {}


class HandshakeLog(Reconciler):
    """The component that collects the handshakes of all gateways' WireGuard services."""

    gateway_only = True

    def __init__(self, peers: GatewayPeers) -> None:
        super().__init__()
        self._peers = peers
        self._interfaces = [each.tunnel for each in peers.config.services.values() if each.tunnel]
        self._file = peers.paths.lib / "vpn-handshakes"
        self._times: dict[str, int] = {}
        with suppress(OSError, PeerError):
            self._times = decode(self._file.read_bytes(), _Handshakes).times
        self._saved = dict(self._times)
        self._save_at = 0.0
        self._exchange = Exchange(peers, peers.others, self._fetch, period_s=ROUND_S)
        peers.channel.serve(TOPIC, self._serve)

    async def run(self) -> None:
        """Read, exchange and store the handshakes until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            if self._interfaces:
                tasks.create_task(self._exchange.run())
            await super().run()

    async def reconcile(self) -> NextPass:
        """Read this gateway's handshakes, and store all from time to time."""
        if not self._interfaces:
            return WHEN_WOKEN
        await self._read_own()
        if self._times != self._saved and time.monotonic() >= self._save_at:
            self._save_at = time.monotonic() + SAVE_S
            self._saved = dict(self._times)
            with suppress(OSError):  # A full disk only makes the gateway forget at its next boot.
                await asyncio.to_thread(
                    replace_file, self._file, self._encoded(), mode=0o600, durable=False
                )
        return NextPass(poll_s=ROUND_S)

    async def latest(self) -> Mapping[str, int]:
        """Ask all gateways now, and return the last handshake of each public key."""

        async def fetch(name: str) -> None:
            with suppress(PeerError, RefusedError):
                await self._fetch(name)

        await asyncio.gather(self._read_own(), *map(fetch, self._peers.others))
        return self._times

    async def _read_own(self) -> None:
        """Note the handshakes of this gateway's tunnels. One that is down has none."""
        for interface in self._interfaces:
            spec = ProcessSpec(["wg", "show", interface, "latest-handshakes"], ASK_S)
            result = await run_process_async(spec)
            rows = (line.partition("\t") for line in result.text.splitlines())
            self._merge({key: int(at) for key, _, at in rows if at.isdecimal()})

    async def _fetch(self, name: str) -> None:
        """Note the handshakes that another gateway knows. Raises HafwError."""
        if self._interfaces and name in self._peers.heard():
            answer = await self._peers.channel.ask_about(name, TOPIC, b"", ASK_S)
            self._merge(decode(answer, _Handshakes).times)

    async def _serve(self, _request: bytes) -> bytes:
        """Tell another gateway all handshakes that this one knows."""
        await self._read_own()
        return self._encoded()

    def _encoded(self) -> bytes:
        """Return the known handshakes for a message or the file."""
        return msgspec.msgpack.encode(_Handshakes(self._times))

    def _merge(self, times: Mapping[str, int]) -> None:
        """Keep the later time of each key."""
        for key, at in times.items():
            if at > self._times.get(key, 0):
                self._times[key] = at
        if len(self._times) > KEYS_MAX:
            self._times = dict(sorted(self._times.items(), key=lambda item: item[1])[-KEYS_MAX:])
