"""An HTTP server and a DNS server from which tests let hafw refresh address lists."""

import socket
import struct
import threading
from contextlib import contextmanager, suppress
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from socketserver import TCPServer


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server = self.server
        page = server.pages.get(self.path.partition("?")[0], b"HTTP/1.0 404 No\r\n\r\n")
        server.requests.append((self.client_address[0], self.path, self.headers))
        if isinstance(page, str):
            etag = f'"{sha256(page.encode()).hexdigest()}"'
            head = f"HTTP/1.0 200 OK\r\nETag: {etag}\r\nContent-Length: {len(page)}\r\n\r\n"
            is_known = self.headers["If-None-Match"] == etag
            page = b"HTTP/1.0 304 Same\r\n\r\n" if is_known else (head + page).encode()
        with suppress(OSError):
            page(self.wfile) if callable(page) else self.wfile.write(page)


class FeedServer(ThreadingHTTPServer):
    """A page is a text with an ETag, the bytes of a response, or a function that writes them."""

    def __init__(self, address="127.0.0.1", port=0, tls=None):
        super().__init__((address, port), _Handler)
        self.pages, self.requests = {}, []
        self.url = f"{'https' if tls else 'http'}://{address}:{self.server_address[1]}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)

    def server_bind(self):
        TCPServer.server_bind(self)  # HTTPServer would ask the resolver for its own name.


@contextmanager
def serving(server):
    """Run a `FeedServer` in a thread."""
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


class NameServer:
    """A DNS server for A and AAAA records. A name whose addresses are None gets SERVFAIL."""

    def __init__(self, address):
        self.names, self.queries = {}, []
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((address, 53))
        self._socket.settimeout(0.1)
        self._stop, self._thread = threading.Event(), threading.Thread(target=self._serve)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()
        self._socket.close()

    def _serve(self):
        while not self._stop.is_set():
            with suppress(OSError):
                query, client = self._socket.recvfrom(512)
                self._socket.sendto(self._answer(query, client[0]), client)

    def _answer(self, query, client):
        """Return the response to a query (RFC 1035, section 4.1)."""
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        name, kind = ".".join(labels), int.from_bytes(query[at + 1 : at + 3])
        self.queries.append((client, name))
        known = self.names.get(name, ())
        code = 2 if known is None else 0 if name in self.names else 3
        records = [
            struct.pack("!HHHIH", 0xC00C, kind, 1, 1, len(packed)) + packed
            for packed in (ip_address(address).packed for address in known or ())
            if len(packed) == {1: 4, 28: 16}.get(kind)
        ]
        head = query[:2] + struct.pack("!HHHHH", 0x8580 | code, 1, len(records), 0, 0)
        return head + query[12 : at + 5] + b"".join(records)
