"""The daemon hafw-healthd, which answers the probes of load balancers on `health_port`. Shell.

The kernel lets a probe in only while the group's gate is open, which is all that a TCP probe
needs. An HTTP request may also come from this machine or over another segment, so its answer
depends on the gate too. The daemon has no privileges, and only looks for the end of a request.
"""

from __future__ import annotations

import errno
import os
import selectors
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from cluster.gate.deadlines import GateReader
from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.base.process.root_helper import AsRoot, start_helper
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.features.roles.fence import Watchdog

DAEMON = "healthd"
_ANSWER = b"HTTP/1.1 %s\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
CLIENTS_MAX = 256
"""Beyond this number the oldest connection is closed, so slow clients keep no probe waiting."""
CLIENT_S = 5.0
REQUEST_BYTES_MAX = 8192
REPAIR_S = 1.0
HUNG_S = 3


def health_ports(config: ClusterConfig, node: str) -> dict[int, int]:
    """Return the health ports of the groups that a node can hold, each with its group's index."""
    groups = config.groups.values()
    return {
        group.health_port: group.index
        for group in groups
        if group.health_port and node in group.order
    }


def report_file(paths: NodePaths) -> Path:
    """Return the path of hafw-healthd's report."""
    return paths.run / "healthd.json"


def read_port_errors(paths: NodePaths) -> dict[int, int]:
    """Return hafw-healthd's ports, each with 0 or the errno of opening it; empty if unknown."""
    with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return msgspec.json.decode(report_file(paths).read_bytes(), type=dict[int, int])
    return {}


class HealthListener:
    """A server that accepts TCP connections, and answers one HTTP request on each.

    The status is 200 if `is_active` returns True for the port, and otherwise 503.
    """

    def __init__(self, ports: Iterable[int], is_active: Callable[[int], bool]) -> None:
        self._is_active = is_active
        self._errors = dict.fromkeys(ports, errno.ENOTCONN)
        self._selector = selectors.DefaultSelector()
        self._clients: dict[socket.socket, tuple[float, bytearray]] = {}
        """The deadline and the request of each connection, the oldest first."""

    def listen(self) -> dict[int, int]:
        """Open the ports that are not open yet, and return 0 or the errno for every port."""
        for port in [port for port, code in self._errors.items() if code]:
            both = socket.has_dualstack_ipv6()
            family = socket.AF_INET6 if both else socket.AF_INET
            try:
                sock = socket.create_server(
                    ("", port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=both
                )
            except OSError as error:
                self._errors[port] = error.errno or errno.EIO
                continue
            sock.setblocking(False)
            self._selector.register(sock, selectors.EVENT_READ, self._accept)
            self._errors[port] = 0
        return dict(self._errors)

    def serve(self, for_s: float) -> None:
        """Serve clients for a while, and then close the connections whose time is up."""
        until = time.monotonic() + for_s
        while (left_s := until - time.monotonic()) > 0:
            for key, _ in self._selector.select(left_s):
                key.data(key.fileobj)
            while len(self._clients) > CLIENTS_MAX:
                self._hang_up(next(iter(self._clients)))
        for client in [sock for sock, (deadline, _) in self._clients.items() if deadline <= until]:
            self._hang_up(client)

    def _accept(self, listener: socket.socket) -> None:
        """Accept one connection."""
        with suppress(OSError):
            client, _ = listener.accept()
            client.setblocking(False)
            self._selector.register(client, selectors.EVENT_READ, self._read)
            self._clients[client] = time.monotonic() + CLIENT_S, bytearray()

    def _read(self, client: socket.socket) -> None:
        """Read from a client, and answer at the empty line that ends an HTTP request."""
        request = self._clients[client][1]
        with suppress(OSError):
            request += (data := client.recv(REQUEST_BYTES_MAX - len(request)))
            if b"\n\r\n" in request or b"\n\n" in request:
                is_active = self._is_active(client.getsockname()[1])
                client.send(_ANSWER % (b"200 OK" if is_active else b"503 Service Unavailable"))
            elif data and len(request) < REQUEST_BYTES_MAX:
                return
        self._hang_up(client)

    def _hang_up(self, client: socket.socket) -> None:
        """Close a client's connection."""
        self._selector.unregister(client)
        del self._clients[client]
        client.close()


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Give up root, and serve the node's health ports until SIGTERM."""
    paths = NodePaths(name)
    ports = health_ports(config, name)

    def gate_is_open(port: int) -> bool:
        """Return True if the port's group is ACTIVE here. hafwd may have replaced the gate."""
        with suppress(HafwError, OSError), closing(GateReader.open(paths)) as gate:
            return port in ports and gate.left_s(ports[port]) > 0
        return False

    def write_report(errors: dict[int, int]) -> None:
        """Write the report that hafwd reads, unless it is current."""
        if errors != read_port_errors(paths) and set(errors.values()) <= {0, *errno.errorcode}:
            write_atomically(report_file(paths), msgspec.json.encode(errors), mode=0o600)

    with claim_instance(paths, DAEMON) as own:
        report = AsRoot(write_report)
        is_active = AsRoot(gate_is_open)
        user = user_of(DAEMON)
        start_helper(DAEMON, user)
        drop_privileges(user)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.EX_OK))
        listener = HealthListener(ports, is_active)
        watchdog = Watchdog()
        while True:
            watchdog.feed(HUNG_S)
            errors = listener.listen()
            with suppress(StateError, OSError):
                if not own.in_place():
                    own.renew()
                report(errors)
            listener.serve(REPAIR_S)


if __name__ == "__main__":
    daemon_main("hafw-healthd", "Answers the probes of load balancers. Started by hafwd.", _run)
