"""Send from a gateway itself to the Internet, as a BACKUP does for its updates and its time."""

import socket
from contextlib import suppress
from pathlib import Path

from hafw.kernel.netns import entered
from tests.site.network import namespace_of
from tests.site.paths import INTERNET
from tests.site.traffic import FAMILY

ANSWER_S = 0.5


def own_source(machine, family):
    """Return the source with which a gateway's request arrives, or "" if it is not answered."""
    with entered(namespace_of(INTERNET.host)):
        server = socket.socket(FAMILY[family], socket.SOCK_DGRAM)
    with entered(Path(f"/proc/{machine.pid}/ns/net")):
        client = socket.socket(FAMILY[family], socket.SOCK_DGRAM)
    with server, client, suppress(OSError):
        server.settimeout(ANSWER_S)
        client.settimeout(ANSWER_S)
        server.bind((INTERNET.address(family), 0))
        client.sendto(b"request", server.getsockname())
        _, source = server.recvfrom(64)
        server.sendto(b"answer", source)
        client.recv(64)
        return source[0]
    return ""
