"""The time that new TCP connections spend in `connect` while something happens to the gateways."""

from __future__ import annotations

import select
import socket
import statistics
import struct
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of

RATE = 1000
BEFORE_S = 0.1
LOAD_S = 0.5
"""Connections are opened for this long, and the event comes after `BEFORE_S`."""
GIVE_UP_S = 8.0
"""A connection that takes longer counts with this time. Its host repeats the SYN each second."""
_ABORT = struct.pack("ii", 1, 0)


def total_delay_s(server: str, event: Callable[[], object]) -> float:
    """Return by how much an event delays the connections from the client to a server, in all."""
    with ExitStack() as stack:
        with entered(namespace_of("server")):
            listener = stack.enter_context(socket.create_server((server, 0), backlog=RATE))
        with entered(namespace_of("client")):
            unused = [stack.enter_context(_client()) for _ in range(round(RATE * LOAD_S))]
        poll = stack.enter_context(select.epoll())
        timer = threading.Timer(BEFORE_S, event)
        stack.callback(timer.join)
        began_at: dict[int, float] = {}
        took_s = []
        next_at = time.monotonic()
        timer.start()
        while (unused or began_at) and time.monotonic() < next_at + GIVE_UP_S:
            if unused and time.monotonic() >= next_at:
                client = unused.pop()
                began_at[client.fileno()] = time.monotonic()
                client.connect_ex(listener.getsockname())
                poll.register(client, select.EPOLLOUT)
                next_at += 1 / RATE
            wait_s = max(0.0, next_at - time.monotonic()) if unused else 0.1
            select.select([poll], [], [], wait_s)  # epoll rounds up to 1 ms.
            for number, events in poll.poll(0):
                poll.unregister(number)
                waited_s = time.monotonic() - began_at.pop(number)
                took_s.append(GIVE_UP_S if events & select.EPOLLERR else waited_s)
    usual_s = statistics.median(took_s[: round(RATE * BEFORE_S / 2)])
    return sum(took_s) - usual_s * len(took_s) + GIVE_UP_S * len(began_at)


def _client() -> socket.socket:
    """Return a socket that does not block, and that leaves no closing connection behind."""
    client = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ABORT)
    return client
