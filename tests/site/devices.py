"""The LAN's devices of the feature `devices`, which change their addresses, sleep and return.

Each has a namespace and a MAC of its own. Like a real device, it announces a new address once.
Otherwise a router would send the replies to the last owner until its neighbour entry is stale.
"""

import itertools
import selectors
import socket
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from hafw.kernel.netns import entered
from hafw.lab.namespaces import create_namespace
from hafw.lab.topology import HOST_SYSCTLS, remove_namespaces
from tests.site.network import (
    SWITCH,
    _default_routes,
    _enter,
    _interface,
    _ip,
    _set_sysctls,
    namespace_of,
)
from tests.site.paths import DEVICE_MACS, INTERNET, VIP, Place
from tests.site.traffic import FAMILY
from tests.support.waiting import wait_for

PORT = 7020
PROBE_S = 0.3
"""How long a probe waits for a packet that may never come."""


class Devices:
    """The devices and their server on the Internet, which live as long as `stack`."""

    def __init__(self, stack):
        self._present = {}
        self._rounds = itertools.count()
        self._servers = []
        self._old_clients = {}
        stack.callback(remove_namespaces, tuple(map(namespace_of, DEVICE_MACS)))
        for name, mac in DEVICE_MACS.items():
            namespace = namespace_of(name)
            create_namespace(namespace)
            _set_sysctls(namespace, HOST_SYSCTLS)
            peer = f"peer name lan address {mac} netns {namespace}"
            _ip(_enter(SWITCH), [f"link add {name}-lan up master lan type veth {peer}"])
            for family in FAMILY:
                self._old_clients[name, family] = _socket(stack, name, family)
        for family in FAMILY:
            self._servers.append(_socket(stack, INTERNET.host, family))
            self._servers[-1].bind((INTERNET.address(family), PORT))

    def follow(self, state):
        """Give the devices the addresses of a state. No two ever have the same one."""
        wanted = {device.name: device.number for device in state.devices if device.is_awake}
        for name, _ in self._present.items() - wanted.items():
            leaving = [] if name in wanted else ["link set lan down"]
            _ip(_enter(name), ["address flush dev lan scope global", *leaving])
        for name, number in wanted.items() - self._present.items():
            routes = _default_routes(Place("lan", VIP["main"]))
            _ip(_enter(name), _interface("lan", Place("lan", number).prefixed) + routes)
            wait_for(f"{name} has its carrier", partial(_has_link_local, name))
            _announce(name, Place("lan", number))
        self._present = wanted

    def probe(self):
        """Send on a new and an old flow. Return what `Seen` has as arrived, and as answered."""
        arrived = set()
        answered = set()
        senders = {}
        new_clients = {}
        number = next(self._rounds)
        with ExitStack() as stack:
            for sender in itertools.product(self._present, FAMILY):
                token = f"{number} {sender}".encode()
                senders[token] = sender
                new_client = _socket(stack, *sender)
                new_clients[new_client] = sender
                for client in (new_client, self._old_clients[sender]):
                    with suppress(OSError):
                        client.sendto(token, (INTERNET.address(sender[1]), PORT))
            selector = stack.enter_context(selectors.DefaultSelector())
            for receiver in (*self._servers, *new_clients, *self._old_clients.values()):
                selector.register(receiver, selectors.EVENT_READ, receiver)
            end = time.monotonic() + PROBE_S
            while len(answered) < len(senders):
                ready = [key.data for key, _ in selector.select(max(0, end - time.monotonic()))]
                if not ready:
                    break
                for receiver in ready:
                    with suppress(OSError):
                        token, source = receiver.recvfrom(100)
                        if receiver in new_clients:
                            answered.add(new_clients[receiver])
                        elif receiver in self._servers and token in senders:
                            arrived.add(senders[token])
                            receiver.sendto(token, source)
        return frozenset(arrived), frozenset(answered)


def _has_link_local(name):
    """Return True once IPv6 works on a device's interface, which is a moment after it is up."""
    with entered(namespace_of(name)):
        return "fe80" in Path("/proc/thread-self/net/if_inet6").read_text()


def _announce(name, place):
    """Send an ARP announcement (RFC 5227) and an unsolicited advertisement (RFC 4861, 7.2.6)."""
    mac = bytes.fromhex(DEVICE_MACS[name].replace(":", ""))
    ipv4, ipv6 = (socket.inet_pton(FAMILY[family], place.address(family)) for family in (4, 6))
    arp = bytes.fromhex("0001 0800 06 04 0001") + mac + ipv4 + bytes(6) + ipv4
    advertisement = bytes.fromhex("88 00 0000 20000000") + ipv6 + bytes([2, 1]) + mac
    with entered(namespace_of(name)):
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
            link.sendto(arp, ("lan", 0x0806, 0, 0, bytes([255] * 6)))
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
            icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            icmp.bind((place.address(6), 0))
            icmp.sendto(advertisement, ("ff02::1", 0, 0, socket.if_nametoindex("lan")))


def _socket(stack, host, family):
    with entered(namespace_of(host)):
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        return stack.enter_context(socket.socket(FAMILY[family], kind))
