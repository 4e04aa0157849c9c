"""The listening sockets of the HTTP ports, and the limits for their clients. Shell."""

from __future__ import annotations

import socket

ACCEPT_S = 0.01
"""The time between two accepted connections."""
CLIENT_S = 10.0
"""How long a client may take for the head of a request, and again for its body."""
CLIENTS_MAX = 32
"""The most open connections on the metrics port."""
REQUEST_BYTES_MAX = 8192
"""The largest head of a request."""
_IP_FREEBIND = 15


def open_listener(address: str, port: int) -> socket.socket:
    """Return a non-blocking TCP socket that listens on the address. Raises OSError.

    The address need not exist yet, because hafwd starts before the network is configured.
    """
    listener = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        listener.setblocking(False)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        if ":" in address:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind((address, port))
        listener.listen()
    except OSError:
        listener.close()
        raise
    return listener
