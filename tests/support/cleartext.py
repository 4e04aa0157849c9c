"""Count the packets for a tunnel's remote networks that the gateways send unencrypted.

This module does not use pytest, because it also runs in a virtual machine.
"""

import re
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

from hafw.kernel.netns import entered
from tests.support.network import on

UNGUARD = "ip -4 rule flush protocol 142; ip -6 rule flush protocol 142"
"""The command that deletes the rules for tunnels' networks, until hafwd restores them."""
_TABLE = """
table netdev cleartext {{
  chain wan {{
    type filter hook ingress devices = {{ gw1-wan0, gw2-wan0 }} priority -500
    ip daddr {} counter
    ip6 daddr {} counter
  }}
}}
"""
DISCARD_PORT = 9


def route_by_default(gateway):
    """Give a gateway default routes, by which packets could leave unencrypted."""
    for router in ("198.51.100.10", "2001:db8:2::10"):
        on(gateway, f"ip route replace default via {router}")


def count_cleartext(far):
    """Make the lab's switch count packets for an IPv4 and an IPv6 address on the WAN.

    The gateways get default routes, by which such packets could leave.
    """
    for gateway in ("gw1", "gw2"):
        route_by_default(gateway)
    on("sw", "nft -f -", _TABLE.format(*far))


def cleartext():
    """Return how many IPv4 and IPv6 packets the switch has counted."""
    listed = on("sw", "nft list table netdev cleartext")
    return [int(count) for count in re.findall(r"packets (\d+)", listed)]


@contextmanager
def sending(hosts, far, pause_s):
    """Keep sending datagrams from the namespaces of some hosts to each address in `far`."""
    senders = []
    has_ended = threading.Event()

    def send():
        while not has_ended.wait(pause_s):
            for sender, address in senders:
                with suppress(OSError):  # A gateway refuses its own packets.
                    sender.sendto(b"secret", socket.MSG_DONTWAIT, (address, DISCARD_PORT))

    with ExitStack() as stack:
        for host in hosts:
            for address in far:
                family = socket.AF_INET6 if ":" in address else socket.AF_INET
                with entered(f"hafw-{host}"):
                    sender = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                senders.append((sender, address))
        thread = threading.Thread(target=send)
        thread.start()
        stack.callback(thread.join)
        stack.callback(has_ended.set)
        yield
