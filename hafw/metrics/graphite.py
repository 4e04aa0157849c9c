"""Send metrics in Graphite's plaintext protocol. Each push connects once; nothing is queued."""

from __future__ import annotations

import asyncio
import re
import socket
import zlib

from hafw.metrics.catalogue import Samples

PUSH_S = 5.0
"""The timeout of a push, for each address of the host."""


def plaintext(prefix: str, samples: Samples, at_s: float) -> bytes:
    """Encode samples as Graphite lines. A path is the prefix, the metric's name and its labels."""
    return "".join(
        f"{'.'.join([prefix, metric.name.removeprefix('hafw_'), *map(_path_component, labels)])}"
        f" {value} {int(at_s)}\n"
        for metric, series in samples
        for labels, value in series
    ).encode()


def _path_component(text: str) -> str:
    """Turn a label's value into a safe path component. Different values stay different."""
    word = re.sub(r"[^A-Za-z0-9_-]+", "_", text)[:64]
    return word if text and word == text else f"{word}-{zlib.crc32(text.encode()):08x}"


async def push(host: str, port: int, lines: bytes) -> None:
    """Send lines to Graphite over TCP, trying each address of the host. Raises OSError."""
    loop = asyncio.get_running_loop()
    # The lookup has no timeout: its thread would keep running, and hafwd has few threads.
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for way in found:
        try:
            with socket.socket(way[0]) as sending:
                sending.setblocking(False)
                async with asyncio.timeout(PUSH_S):
                    await loop.sock_connect(sending, way[4])
                    await loop.sock_sendall(sending, lines)
            return
        except OSError:
            if way is found[-1]:
                raise
