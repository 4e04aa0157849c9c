"""TCP connections from the lab's client to its server, which a test requires to survive."""

import socket
import threading
from contextlib import ExitStack, contextmanager

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of


@contextmanager
def connections():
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
        for family, at in ((socket.AF_INET, "198.51.100.10"), (socket.AF_INET6, "2001:db8:2::10")):
            with entered(namespace_of("server")):
                server = stack.enter_context(socket.create_server((at, 0), family=family))
            with entered(namespace_of("client")):
                client = socket.create_connection((at, server.getsockname()[1]), timeout=20)
            served = stack.enter_context(server.accept()[0])
            served.settimeout(20)
            thread = threading.Thread(target=talk, args=(stack.enter_context(client), served))
            thread.start()
            stack.callback(thread.join)
        try:
            yield
        finally:
            ended.set()
    assert failures == []
