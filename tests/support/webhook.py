"""A web server that records the notifications which are posted to it."""

import json
import socket
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_json = self.headers["Content-Type"] == "application/json"
        message = json.loads(body) if is_json else (self.headers["X-Title"], body.decode())
        if self.path == "/hang":
            self.server.closing.wait()
            return
        status = self.server.status_for(message)
        if status == 200:
            self.server.messages.append(message)
            self.server.requests.append((self.path, self.headers["Authorization"]))
        self.send_response(status)
        if self.server.retry_after:
            self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()

    def log_message(self, *arguments):
        pass


@contextmanager
def webhook(address, port=0, tls=None):
    """Yield a server in the caller's namespace. Requests for /hang get no answer."""

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in address else socket.AF_INET

    with Server((address, port), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.messages = []
        server.requests = []
        server.retry_after = ""
        server.status_for = lambda message: 200
        server.closing = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
