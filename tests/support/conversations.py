"""Conversations in TLS, HTTP, SMTP and DNS, on connections whose both ends a test holds."""

import select
import socket
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from hafw.kernel.netns import entered
from hafw.node.web.certificate import create_self_signed, server_context
from tests.support.inspection_lab import carry
from tests.support.policy_namespaces import FAMILY, SERVER

_QUESTION = b"\x03www\x07example\x03org\x00" + struct.pack("!HH", 1, 1)
_QUERY = struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + _QUESTION
_RESPONSE = struct.pack("!6H", 7, 0x8180, 1, 1, 0, 0) + _QUESTION
_RESPONSE += struct.pack("!HHHIH4B", 0xC00C, 1, 1, 60, 4, 192, 0, 2, 1)


def _http(body):
    rest = b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    return [(b"POST / HTTP/1.1\r\nHost: example.org\r\n" + rest, b"HTTP/1.1 200 OK\r\n" + rest)]


def _smtp(body):
    return [
        (b"EHLO example.org\r\n", b"250 example.org\r\n"),
        (b"MAIL FROM:<a@example.org>\r\n", b"250 OK\r\n"),
        (b"RCPT TO:<b@example.org>\r\n", b"250 OK\r\n"),
        (b"DATA\r\n", b"354 Go on\r\n"),
        (b"Subject: test\r\n\r\n" + body + b".\r\n", b"250 OK\r\n"),
    ]


def _dns_in_tcp(_body):
    return [[len(message).to_bytes(2) + message for message in (_QUERY, _RESPONSE)]]


def _start_tls(client, server, certificate):
    trusting = ssl.create_default_context(cafile=certificate)
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(server_context(certificate).wrap_socket, server, server_side=True)
        return trusting.wrap_socket(client, server_hostname=SERVER[4]), accepted.result()


def _send_datagram(sender, receiver, data):
    """Repeat a lost datagram, as a resolver would. Return the source that the receiver sees."""
    for _ in range(4):
        sender.send(data)
        if select.select([receiver], [], [], 5)[0]:
            received, source = receiver.recvfrom(512)
            assert received == data
            return source
    raise TimeoutError


def _udp_flow(stack, family):
    ends = []
    for host in ("client", "server"):
        with entered(f"hafw-{host}"):
            ends.append(stack.enter_context(socket.socket(FAMILY[family], socket.SOCK_DGRAM)))
    client, server = ends
    server.bind((SERVER[family], 53))
    client.connect((SERVER[family], 53))
    server.connect(_send_datagram(client, server, _QUERY))
    return client, server


@contextmanager
def conversations(connect, directory):
    """Open each protocol in both families. Yield a function that makes a transaction on each."""
    certificate = directory / "server.pem"
    create_self_signed(certificate, "example.org", [SERVER[4]])
    with ExitStack() as stack:
        flows = [(*ends, _http) for ends in connect(["snat"], 80)]
        flows += [(*ends, _dns_in_tcp) for ends in connect(["snat"], 53)]
        flows += [
            (*_udp_flow(stack, family), lambda _: [(_QUERY, _RESPONSE)]) for family in FAMILY
        ]
        for ends in connect(["snat"], 443):
            flows.append((*map(stack.enter_context, _start_tls(*ends, certificate)), _http))
        for client, server in connect(["snat"], 25):
            carry(server, client, b"220 example.org ESMTP\r\n")
            flows.append((client, server, _smtp))

        def talk(lines):
            for client, server, script in flows:
                send = _send_datagram if client.type == socket.SOCK_DGRAM else carry
                for request, response in script(b"A harmless line of text.\r\n" * lines):
                    try:
                        send(client, server, request)
                        send(server, client, response)
                    except OSError as error:
                        raise AssertionError(f"{client} has ended") from error

        yield talk
