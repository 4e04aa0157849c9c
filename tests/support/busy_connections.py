"""TCP connections from the lab's client to its server, which a test requires to survive."""

import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of

SERVERS = {4: (socket.AF_INET, "198.51.100.10"), 6: (socket.AF_INET6, "2001:db8:2::10")}
SILENCE_S_MAX = 20
TCP_RTO_MAX_MS = 44
"""A socket option of Linux 6.15, from linux/tcp.h."""


def retransmit_every_second(connection):
    """Limit TCP's backoff, which would turn an outage of 14 s into 26 s of silence."""
    with suppress(OSError):  # An older kernel lacks the option.
        connection.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS, 1000)
    # Otherwise the kernel would give up after 15 of these quick retransmissions.
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_S_MAX * 1000)


@contextmanager
def connections(*, limits_backoff=False, versions=(4, 6)):
    """Keep a TCP connection of each IP version busy through the NAT, and require that it lives."""
    ended, failures = threading.Event(), []

    def talk(client, served):
        try:
            while True:
                is_last = ended.wait(0.02)
                for sender, receiver in ((client, served), (served, client)):
                    sender.sendall(b"x")
                    assert receiver.recv(1) == b"x"
                if is_last:
                    return
        except (OSError, AssertionError) as error:
            failures.append(error)

    with ExitStack() as stack:
        for version in versions:
            family, at = SERVERS[version]
            with entered(namespace_of("server")):
                server = stack.enter_context(socket.create_server((at, 0), family=family))
            with entered(namespace_of("client")):
                client = socket.create_connection((at, server.getsockname()[1]), SILENCE_S_MAX)
            served = stack.enter_context(server.accept()[0])
            served.settimeout(SILENCE_S_MAX)
            if limits_backoff:
                retransmit_every_second(client)
                retransmit_every_second(served)
            thread = threading.Thread(target=talk, args=(stack.enter_context(client), served))
            thread.start()
            stack.callback(thread.join)
        try:
            yield
        finally:
            ended.set()
    assert failures == [], failures
