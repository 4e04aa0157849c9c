"""Send and receive packets through the gateways of `ct_namespaces`."""

from __future__ import annotations

import os
import socket
import struct
from dataclasses import dataclass

from hafw.kernel.netns import entered

WAIT_S = 5.0
CLIENTS = {4: ("192.0.2.10", "192.0.2.11"), 6: ("2001:db8:1::10", "2001:db8:1::11")}
SERVERS = {4: "198.51.100.10", 6: "2001:db8:2::10"}
VIPS = {4: ("198.51.100.254", "198.51.100.253"), 6: ("2001:db8:2::fe", "2001:db8:2::fd")}


@dataclass(frozen=True)
class Path:
    """The endpoints of a flow: the namespace and addresses of its client and of its server."""

    opener: str
    source: str
    target: str
    answerer: str
    listen: str


def path_of(net, version, nat):
    translated, plain = CLIENTS[version]
    server, (vip, vip_in) = SERVERS[version], VIPS[version]
    return {
        "plain": Path(net.client, plain, server, net.server, server),
        "snat": Path(net.client, translated, server, net.server, server),
        "dnat": Path(net.server, server, vip, net.client, translated),
        "both": Path(net.client, translated, vip_in, net.server, server),
    }[nat]


def family_of(version):
    return socket.AF_INET if version == 4 else socket.AF_INET6


def open_socket(space, version, kind, address, proto=0):
    with entered(space):
        sock = socket.socket(family_of(version), kind, proto)
    sock.settimeout(WAIT_S)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((address, 0))
    return sock


def both_ways(one, two, size):
    """Send `size` random bytes in each direction, and assert that they arrive intact."""
    for sender, receiver in ((one, two), (two, one)):
        sent = os.urandom(size)
        got = bytearray()
        view = memoryview(sent)
        while len(got) < size:
            if view:
                view = view[sender.send(view[:16384]) :]
            got += receiver.recv(min(65536, size - len(got)))
        assert bytes(got) == sent


def connect(path, version):
    listener = open_socket(path.answerer, version, socket.SOCK_STREAM, path.listen)
    with listener:
        listener.listen(1)
        port = listener.getsockname()[1]
        opener = open_socket(path.opener, version, socket.SOCK_STREAM, path.source)
        try:
            opener.connect((path.target, port))
        except OSError:
            opener.close()
            raise
        answerer, _ = listener.accept()
        answerer.settimeout(WAIT_S)
    return opener, answerer


TAG_CLIENT, TAG_SERVER = 0x11111111, 0x22222222
INIT, INIT_ACK, SACK, SHUTDOWN, SHUTDOWN_ACK, COOKIE_ECHO, COOKIE_ACK, SHUTDOWN_COMPLETE = (
    1, 2, 3, 7, 8, 10, 11, 14,
)  # fmt: skip


def crc32c(data):
    value = 0xFFFFFFFF
    for byte in data:
        value ^= byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value ^ 0xFFFFFFFF


def sctp(ports, tag, kind, payload=b""):
    """Return an SCTP packet with one chunk and a valid checksum."""
    chunk = struct.pack(">BBH", kind, 3 if kind == 0 else 0, 4 + len(payload)) + payload
    head, body = struct.pack(">HHI", *ports, tag), chunk + bytes(-len(chunk) % 4)
    return head + struct.pack("<I", crc32c(head + bytes(4) + body)) + body
