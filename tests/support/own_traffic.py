"""Exchange data between a host of the lab and the Internet, which the host `server` plays."""

import socket
from contextlib import suppress

from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.namespaces import call_in
from tests.support.provider import FAR
from tests.support.waiting import wait_for

PORT = 8000
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


def socket_in(host, family, kind, protocol=0):
    sock = call_in(f"hafw-{host}", lambda: socket.socket(family, kind, protocol))
    sock.settimeout(1)
    return sock


def seen_source(host, family, kind, *, port=PORT, source=None):
    """Exchange data with the Internet, and return the source that it saw, or None on failure."""
    with (
        socket_in("server", FAMILIES[family], kind) as server,
        socket_in(host, FAMILIES[family], kind) as client,
        suppress(OSError),
    ):
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((FAR[family], port))
        if source:
            client.bind(source)
        if kind == socket.SOCK_DGRAM:
            client.sendto(b"question", (FAR[family], port))
            _, sender = server.recvfrom(100)
            server.sendto(b"answer", sender)
            assert client.recv(100) == b"answer"
            return sender[0]
        server.listen()
        client.connect((FAR[family], port))
        accepted, sender = server.accept()
        with accepted:
            accepted.sendall(bytes(20_000))
        with client.makefile("rb") as stream:
            assert len(stream.read()) == 20_000
        return sender[0]
    return None


def roles(lab):
    observer = ClusterObserver(lab)
    (active,) = wait_for("a gateway is ACTIVE", observer.open_gateways)
    (backup,) = observer.others(active)
    return active, backup
