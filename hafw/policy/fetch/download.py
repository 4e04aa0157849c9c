"""Download a list over HTTP or HTTPS, within limits. Shell.

This module reads from the network, so only an unprivileged process may run it. No error quotes the
URL or the server, except for the three digits of an HTTP status.
"""

from __future__ import annotations

import re
import socket
import ssl
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from urllib.parse import SplitResult, unquote_to_bytes, urljoin, urlsplit

from hafw.base.errors import RefusedError
from hafw.lists.list_sources import url_problem
from hafw.lists.refreshes import Validators

BYTES_MAX = 32 << 20
REDIRECTS_MAX = 5
SILENCE_S = 15.0
"""How long a server may be silent. The worker limits the time of the whole download."""
_REDIRECTS = (301, 302, 303, 307, 308)
_PORTS = {"http": 80, "https": 443}


def download(url: str, known: Validators, tls: ssl.SSLContext) -> tuple[bytes, Validators] | None:
    """Return the content at a URL, or None if it is the `known` one. Raises RefusedError."""
    with explained_errors():
        return _follow(urlsplit(url), known, tls)


@contextmanager
def explained_errors() -> Iterator[None]:
    """Turn the failure of an HTTP request into a RefusedError that does not quote the URL."""
    try:
        yield
        return
    except ssl.SSLCertVerificationError as error:
        why = f"bad certificate ({error.verify_message})"
    except ssl.SSLError as error:
        why = f"TLS failed ({error.reason})"
    except socket.gaierror as error:
        why = f"the server's name is not resolved ({error.strerror})"
    except TimeoutError:
        why = "the server does not answer"
    except OSError as error:
        why = error.strerror or "the connection was closed"
    except (HTTPException, ValueError):
        why = "the answer is incomplete, or is not HTTP"
    raise RefusedError(why)


def _follow(
    first: SplitResult, known: Validators, tls: ssl.SSLContext
) -> tuple[bytes, Validators] | None:
    """Request a URL, and follow its redirects."""
    conditions = {"If-None-Match": known.etag, "If-Modified-Since": known.last_modified}
    conditions = {name: value for name, value in conditions.items() if value}
    url = first
    for _ in range(1 + REDIRECTS_MAX):
        headers = {"User-Agent": "hafw", "Connection": "close", **conditions}
        if _origin(url) == _origin(first):
            headers |= authorization(first)
        with closing(connection_to(url, tls)) as connection:
            connection.request("GET", target_of(url), headers=headers)
            if isinstance(connection.sock, ssl.SSLSocket):  # Otherwise a cut counts as the end.
                connection.sock.suppress_ragged_eofs = False  # type: ignore[attr-defined]
            with connection.getresponse() as response:
                if response.status == 200:
                    return _content(response)
                if response.status == 304 and conditions:
                    return None
                if response.status not in _REDIRECTS or not response.getheader("Location"):
                    raise RefusedError(f"HTTP status {response.status}")
                url = redirected(url, response.getheader("Location", ""))
    raise RefusedError(f"more than {REDIRECTS_MAX} redirects")


def redirected(url: SplitResult, location: str) -> SplitResult:
    """Return the target of a redirect. Raises RefusedError unless it may be followed.

    Plain HTTP is followed only from plain HTTP on the same host. A server thus can neither turn
    TLS off, nor make the gateway send a request to an internal host without a certificate.
    """
    target = urlsplit(urljoin(url.geturl(), location))
    stays = target.scheme == url.scheme == "http" and target.hostname == url.hostname
    if not (stays or target.scheme == "https"):
        raise RefusedError("a redirect leads to a URL without https")
    if url_problem(f"{target.scheme}://{target.netloc}"):
        raise RefusedError("a redirect leads to an invalid URL")
    return target


def _origin(url: SplitResult) -> tuple[str, str, int]:
    """Return the scheme, host and port of a URL (RFC 6454)."""
    return url.scheme, url.hostname or "", url.port or _PORTS[url.scheme]


def authorization(url: SplitResult) -> dict[str, str]:
    """Return the header for the user and password in a URL, if it has any (RFC 7617)."""
    if url.username is None:
        return {}
    secret = unquote_to_bytes(f"{url.username}:{url.password or ''}")
    return {"Authorization": f"Basic {b64encode(secret).decode()}"}


def target_of(url: SplitResult) -> str:
    """Return the path and query of a URL, for the request line."""
    return (url.path or "/") + (f"?{url.query}" if url.query else "")


def connection_to(url: SplitResult, tls: ssl.SSLContext) -> HTTPConnection:
    """Return a connection to the server of a URL, which is opened by the first request."""
    scheme, host, port = _origin(url)
    if scheme == "https":
        return HTTPSConnection(host, port, timeout=SILENCE_S, context=tls)
    return HTTPConnection(host, port, timeout=SILENCE_S)


def _header(response: HTTPResponse, name: str) -> str:
    """Return a header of a response if it is short and printable, or else ""."""
    value = response.getheader(name, "")
    return value if re.fullmatch(r"[ -~]{0,200}", value) else ""


def _content(response: HTTPResponse) -> tuple[bytes, Validators]:
    """Return the body and the validators of a response. Raises RefusedError if the body is too
    long or cut short."""
    has_length = response.length is not None or response.chunked
    if response.getheader("Content-Encoding", "identity").lower() != "identity":
        raise RefusedError("the server has compressed the list, which hafw did not ask for")
    if (response.length or 0) > BYTES_MAX or len(body := response.read(BYTES_MAX + 1)) > BYTES_MAX:
        raise RefusedError(f"it is larger than {BYTES_MAX >> 20} MiB")
    # `length` is what Content-Length has promised, and has not come.
    if response.length or not (has_length or body.rstrip(b"\0").endswith((b"\n", b"\r"))):
        raise RefusedError("the download was cut short")
    if not has_length:  # It may have been cut at the end of a line, so it is always read again.
        return body, Validators()
    return body, Validators(_header(response, "ETag"), _header(response, "Last-Modified"))
