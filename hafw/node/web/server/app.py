"""The Tornado applications of the API's port and of the metrics port. Shell.

A handler turns an HTTP request into a request to the `Backend`, and decides nothing about tokens.
Everything that is served lies in memory, because the daemon may be unable to read its files later.
"""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Protocol, cast

import msgspec
from tornado.http1connection import HTTP1Connection
from tornado.iostream import IOStream, StreamClosedError
from tornado.web import Application, RequestHandler, stream_request_body

from hafw.features.metrics.endpoint import CLIENT_S
from hafw.node.web import model
from hafw.node.web.contract import TOKEN_PATTERN, ApiError, Authorize, Caller, Read, Request
from hafw.node.web.server.limits import RateLimiter
from hafw.node.web.server.listener import BODY_BYTES_MAX, authenticated
from hafw.node.web.server.openapi import openapi_document
from hafw.node.web.server.overview import build_overview
from hafw.node.web.server.routes import EVENT_STREAM, JSON, PUBLIC_ROUTES, ROUTES, STATUS_OF, Route
from hafw.status.watch_events import Watcher, WatchEvent

PAGE = Path(__file__).parents[1] / "page"
STREAMS_MAX = 16
EVENTS_POLL_S = 1.0
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_MEDIA_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
    ".png": "image/png",
}
_BEARER = re.compile(f"(?i:bearer) +({TOKEN_PATTERN})")


class Backend(Protocol):
    """What carries out the requests: hafwd, or a stand-in in tests."""

    async def call(self, caller: Caller, request: Request) -> bytes:
        """Return the body of the response to a request. Raises ApiError."""


@dataclass(slots=True)
class _Shared:
    """The state that the handlers of one application share."""

    backend: Backend
    limiter: RateLimiter | None
    not_found: str
    streams: set[RequestHandler] = field(default_factory=set)


def api_application(
    backend: Backend, *, page: Path = PAGE, limiter: RateLimiter | None = None
) -> Application:
    """Return the application of the API's port: all routes, the OpenAPI document and the page."""
    files = {
        f"/{file.name}": (_MEDIA_TYPES[file.suffix], file.read_bytes())
        for file in page.glob("*")
        if file.suffix in _MEDIA_TYPES
    }
    if "/index.html" in files:
        files["/"] = files["/index.html"]
    files["/openapi.json"] = JSON, msgspec.json.encode(openapi_document())
    shared = _Shared(backend, limiter or RateLimiter(), "no such path; see /openapi.json")
    return _application(shared, ROUTES, files)


def metrics_application(backend: Backend) -> Application:
    """Return the application of the metrics port, which has only the routes without a token."""
    shared = _Shared(backend, None, "hafw's metrics are at /metrics")
    return _application(shared, PUBLIC_ROUTES, {})


def _application(
    shared: _Shared, routes: tuple[Route, ...], files: dict[str, tuple[str, bytes]]
) -> Application:
    """Return an application that serves the routes, and files given as media type and content."""
    by_path: dict[str, dict[str, Route]] = {}
    for route in routes:
        by_path.setdefault(route.path, {})[route.method] = route
    rules: list[Any] = [
        (path.replace("{name}", "([^/]+)"), _RouteHandler, {"routes": methods})
        for path, methods in by_path.items()
    ]
    rules += [(re.escape(path), _FileHandler, {"file": file}) for path, file in files.items()]
    return Application(
        rules, default_handler_class=_Handler, log_function=lambda _: None, shared=shared
    )


@stream_request_body
class _Handler(RequestHandler):
    """The base class of the handlers, which by itself answers that the path does not exist.

    A request is admitted before its body arrives, and the body of a refused one is discarded.
    """

    methods: tuple[str, ...] = ()

    def initialize(self) -> None:
        """Set up the state of one request."""
        self._shared: _Shared = self.settings["shared"]
        self._error: ApiError | None = None
        self._body = bytearray()

    def set_default_headers(self) -> None:
        """Set the headers that every response has."""
        self.clear_header("Server")
        for name, value in HEADERS.items():
            self.set_header(name, value)

    def compute_etag(self) -> None:
        """Send no ETag, because nothing may be cached."""

    async def prepare(self) -> None:
        """Admit or refuse the request, given its headers."""
        limiter = self._shared.limiter
        try:
            if limiter and not limiter.admit(self.request.remote_ip or "", now=time.monotonic()):
                raise ApiError("rate_limited", "too many requests from this address")
            if not self.methods:
                raise ApiError("not_found", self._shared.not_found)
            if self.request.method not in self.methods:
                raise ApiError("not_allowed", f"the methods are {', '.join(self.methods)}")
            await self.authorize()
        except ApiError as error:
            self._error = error

    def data_received(self, chunk: bytes) -> None:
        """Collect the body of an admitted request."""
        if self._error is None and len(self._body) + len(chunk) > BODY_BYTES_MAX:
            self._error = ApiError("too_large", f"a body has at most {BODY_BYTES_MAX} bytes")
        if self._error is None:
            self._body += chunk

    async def get(self, *_: str) -> None:
        """Answer a request with any method, now that its body has arrived."""
        try:
            if self._error is not None:
                raise self._error
            await self.respond()
        except ApiError as error:
            self._fail(error)

    head = post = put = patch = delete = options = get

    async def authorize(self) -> None:
        """Raise ApiError unless the client may make this request."""

    async def respond(self) -> None:
        """Write the response to an admitted request. Raises ApiError."""

    def write_error(self, status_code: int, **_: Any) -> None:
        """Write the errors that Tornado finds itself in the API's format."""
        if status_code == STATUS_OF["not_allowed"]:
            known = f"the methods are {', '.join(self.methods)}" if self.methods else ""
            self._fail(ApiError("not_allowed", known or self._shared.not_found))
        elif status_code == STATUS_OF["internal"]:
            self._fail(ApiError("internal", "hafw-webd has a bug; see the log of hafwd"))
        else:
            self._fail(ApiError("invalid", "the request is malformed"))

    def _fail(self, error: ApiError) -> None:
        """Write an error as the response."""
        self.set_status(STATUS_OF[error.code])
        if error.code == "unauthorized":
            self.set_header("WWW-Authenticate", "Bearer")
        elif error.code == "rate_limited":
            self.set_header("Retry-After", "1")
        elif error.code == "not_allowed":
            self.set_header("Allow", ", ".join(self.methods))
        self._send(JSON, msgspec.json.encode(model.Error(code=error.code, error=str(error))))

    def _send(self, media_type: str, body: bytes) -> None:
        """Write the body of the response."""
        self.set_header("Content-Type", media_type)
        self.write(body)


class _FileHandler(_Handler):
    """The handler of one file of the page, or of the OpenAPI document."""

    methods = ("GET", "HEAD")

    def initialize(self, file: tuple[str, bytes] = ("", b"")) -> None:
        """Take the file's media type and content."""
        super().initialize()
        self._file = file

    async def respond(self) -> None:
        """Write the file."""
        self._send(*self._file)


class _RouteHandler(_Handler):
    """The handler of the routes that share one path."""

    def initialize(self, routes: dict[str, Route] | None = None) -> None:
        """Take the path's routes by method, and read the client's address and token."""
        super().initialize()
        self._routes = dict(routes or {})
        if (get := self._routes.get("GET")) and get.scope is None:
            self._routes["HEAD"] = get
        self.methods = tuple(self._routes)
        bearer = _BEARER.fullmatch(self.request.headers.get("Authorization", ""))
        address = (self.request.remote_ip or "").partition("%")[0]
        self._caller = Caller(address, bearer[1] if bearer else "")

    @property
    def _route(self) -> Route:
        """The route of the request's method."""
        return self._routes[self.request.method or ""]

    @property
    def _stream(self) -> IOStream:
        """The client's connection."""
        return cast(HTTP1Connection, self.request.connection).stream

    async def _call(self, request: Request) -> bytes:
        """Make a request to the backend on behalf of the client. Raises ApiError."""
        return await self._shared.backend.call(self._caller, request)

    async def authorize(self) -> None:
        """Have the backend check the token, if the route needs one."""
        if scope := self._route.scope:
            await self._call(Authorize(scope))
            authenticated.add(self._stream)

    async def respond(self) -> None:
        """Validate the request, pass it to the backend, and write the answer."""
        route = self._route
        arguments = self.request.query_arguments
        if route.operation != "metrics" and any(len(given) > 1 for given in arguments.values()):
            raise ApiError("invalid", "invalid query: a parameter is repeated")
        query = {name: given[0].decode(errors="replace") for name, given in arguments.items()}
        request = route.request(next(iter(self.path_args), None), query, bytes(self._body))
        if route.answer == EVENT_STREAM:
            await self._stream_events()
            return
        body = await self._call(request)
        if route.answer is model.Overview:
            topology = msgspec.json.decode(await self._call(Read("topology")))
            overview = build_overview(msgspec.json.decode(body), topology, datetime.now(UTC))
            body = msgspec.json.encode(overview)
        elif route.answer is model.Probe and not msgspec.json.decode(body)["ok"]:
            self.set_status(STATUS_OF["unavailable"])
        self._send(route.answer if isinstance(route.answer, str) else JSON, body)

    async def _stream_events(self) -> None:
        """Send events until the client leaves or stops reading, or its token is revoked."""
        streams = self._shared.streams
        watcher = Watcher()
        if len(streams) >= STREAMS_MAX:
            raise ApiError("rate_limited", f"{STREAMS_MAX} event streams are open")
        streams.add(self)
        self.set_header("Content-Type", EVENT_STREAM)
        try:
            while (events := await self._next_events(watcher)) is not None:
                now = {"time": datetime.now(UTC).isoformat(timespec="milliseconds")}
                lines = (b"data: %b\n\n" % msgspec.json.encode(now | event) for event in events)
                self.write(b"".join(lines) or b":\n\n")
                await asyncio.wait_for(self.flush(), CLIENT_S)
                await asyncio.sleep(EVENTS_POLL_S)
        except (StreamClosedError, TimeoutError):
            self._stream.close()
        finally:
            streams.remove(self)

    async def _next_events(self, watcher: Watcher) -> list[WatchEvent] | None:
        """Return the events since the last call, or None if the token is no longer valid."""
        history = None
        with suppress(ApiError):  # The status says why hafw-raftd does not answer.
            history = msgspec.json.decode(await self._call(Read("history")))["moves"]
        try:
            return watcher.update(msgspec.json.decode(await self._call(Read("status"))), history)
        except ApiError as error:
            return None if error.code == "unauthorized" else watcher.unavailable(str(error))
