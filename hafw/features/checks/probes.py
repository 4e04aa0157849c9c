"""One attempt of a TCP, HTTP or ping check. Shell.

This module reads from the network, so only an unprivileged process may run it. No reason quotes
what a server has sent, except for the three digits of an HTTP status.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
from collections.abc import Coroutine, Mapping
from urllib.parse import urlsplit

from cluster.health.upstream_sockets import echo_request, is_echo_reply, open_ping_socket
from hafw.config.fields import Address
from hafw.config.health_checks import CheckConfig, HttpCheck
from hafw.features.checks.schedule import Timeout
from hafw.features.checks.state import Task

HEAD_BYTES_MAX = 8192
"""How much of an HTTP response is read to find its final status."""
_RECEIVE_BYTES = 2048
_FINAL_STATUS = re.compile(
    rb"(?:HTTP/1\.[01] 1\d\d[^\n]*\n(?:[^\r\n][^\n]*\n)*\r?\n)*HTTP/1\.[01] ([2-5]\d\d)[ \r\n]"
)
"""Interim responses, and the start of the final one (RFC 9112, section 4)."""


class Prober:
    """The maker of one network check's attempts. Create it before giving up root."""

    def __init__(self, check: CheckConfig, task: Task) -> None:
        self._check = check
        self._task = task
        self._tls = _tls_context(check.http) if check.http else None

    async def attempt(self) -> str:
        """Probe the check's targets at once, and return why too few passed, or an empty string."""
        check = self._check
        probes: Mapping[str, Coroutine[None, None, str]]
        if check.ping:
            probes = {str(address): self._ping(address) for address in check.ping.addresses}
        else:
            server = check.http or check.tcp
            assert server is not None
            address, port = server.server
            probes = {f"{address} port {port}": self._connect(address, port)}
        needed = check.ping.quorum if check.ping else 1
        failures = await _failures(probes, needed, Timeout(check.timeout_ms))
        passed = len(probes) - len(failures)
        if passed >= needed:
            return ""
        count = f"{passed} of {len(probes)} answered, {needed} needed; " if len(probes) > 1 else ""
        return count + ", ".join(f"{target}: {why}" for target, why in failures.items())

    async def _ping(self, address: Address) -> str:
        """Ping an address once, and wait for the reply. Raises OSError."""
        ident = os.getpid() & 0xFFFF
        token = int.from_bytes(os.urandom(8))
        with open_ping_socket(str(address), self._task.device, self._task.mark) as sock:
            sock.send(echo_request(sock.family, ident, 0, token))
            while True:
                packet = await asyncio.get_running_loop().sock_recv(sock, _RECEIVE_BYTES)
                if is_echo_reply(packet, sock.family, ident, 0, token):
                    return ""
                await asyncio.sleep(0)  # A flood of other replies must not stop the timeout.

    async def _connect(self, address: Address, port: int) -> str:
        """Open a TCP connection, and for an HTTP check request the URL. Raises OSError."""
        task = self._task
        with socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET) as sock:
            sock.setblocking(False)
            if task.device:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, task.device.encode())
            if task.mark:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, task.mark)
            await asyncio.get_running_loop().sock_connect(sock, (str(address), port))
            return await self._get(sock, self._check.http) if self._check.http else ""

    async def _get(self, sock: socket.socket, http: HttpCheck) -> str:
        """Send a GET request, and judge the status of the response. Raises OSError."""
        url = urlsplit(http.url)
        reader, writer = await asyncio.open_connection(
            sock=sock.dup(), ssl=self._tls, server_hostname=url.hostname if self._tls else None
        )
        try:
            target = (url.path or "/") + (f"?{url.query}" if url.query else "")
            fields = f"Host: {url.netloc}\r\nUser-Agent: hafw\r\nConnection: close"
            writer.write(f"GET {target} HTTP/1.1\r\n{fields}\r\n\r\n".encode())
            head = b""
            while (status := final_status(head)) is None:
                if not (more := await reader.read(HEAD_BYTES_MAX - len(head))):
                    return "the answer is not HTTP" if head else "closed without an answer"
                head += more
        finally:
            writer.transport.abort()
        return "" if status in (http.status or range(200, 300)) else f"HTTP status {status}"


def final_status(head: bytes) -> int | None:
    """Return the final status in the first bytes of an HTTP response, if they have one."""
    found = _FINAL_STATUS.match(head)
    return int(found[1]) if found else None


def _tls_context(http: HttpCheck) -> ssl.SSLContext | None:
    """Return the TLS settings for an https URL, with the system's CAs loaded; else None."""
    if not http.url.startswith("https:"):
        return None
    context = ssl.create_default_context()
    if not http.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


async def _failures(
    probes: Mapping[str, Coroutine[None, None, str]], needed: int, timeout: Timeout
) -> dict[str, str]:
    """Run probes until `needed` have passed or the time is over; return why the others did not."""
    tasks = {target: asyncio.create_task(_explained(probe)) for target, probe in probes.items()}
    try:
        while True:
            results = {
                target: t.result() if t.done() else "no answer" for target, t in tasks.items()
            }
            failures = {target: why for target, why in results.items() if why}
            waiting = [task for task in tasks.values() if not task.done()]
            if len(tasks) - len(failures) >= needed or not waiting or timeout.left_s <= 0:
                return failures
            await timeout.wait(waiting)
    finally:
        for task in tasks.values():
            task.cancel()


async def _explained(probe: Coroutine[None, None, str]) -> str:
    """Run a probe, and turn its error into a reason."""
    try:
        return await probe
    except ssl.SSLCertVerificationError as error:
        return f"bad certificate ({error.verify_message})"
    except ssl.SSLError as error:
        return f"TLS failed ({error.reason})"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else "the connection was closed"
