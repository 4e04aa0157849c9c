"""The URL or the host names from which hafwd refreshes an address list. Pure.

hafwd imports this module, so it does not use pydantic. A URL may contain a password or a token,
and therefore appears in no message.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import msgspec

from hafw.base.errors import ConstraintError, Violation

SOURCES_MAX, HOSTS_MAX = 64, 256
"""The most refreshed lists of a policy, and the most host names of one list."""
DOWNLOAD_REFRESH_S = 3600
REFRESH_S = 60
KEEP_S = 3600
SECONDS = {"refresh_s": (5, 604800), "keep_s": (0, 604800)}
"""The range of each key that is a time."""
_KEYS = {"url": ("refresh_s", "except_local"), "hosts": ("refresh_s", "keep_s")}
SOURCE_KEYS = frozenset((*_KEYS, *_KEYS["url"], *_KEYS["hosts"]))
_HOST = re.compile(
    r"(?!(?:\d+\.){3}[^.]*\Z)(?:[a-z0-9_][a-z0-9_-]{0,62}\.)+(?:[a-z]{2,63}|xn--[a-z0-9-]{1,59})"
)
"""A name with a domain. A mistyped IPv4 address, such as 192.0.2.xx, is none."""


class ListSource(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where the entries of a refreshed list come from: either `url` or `hosts`."""

    refresh_s: int
    url: str = ""
    hosts: tuple[str, ...] = ()
    keep_s: int = KEEP_S
    except_local: bool = True
    local: tuple[str, ...] = ()
    """The networks of cluster.yaml and of the uplinks, which `except_local` leaves out."""
    only_refuses: bool = False
    """True if no entry can give access. A name that DNS denies then keeps its addresses."""

    def __repr__(self) -> str:
        return f"ListSource({self.shown})"

    @property
    def key(self) -> str:
        """A hash of the settings that decide the content. A list with a new key is due at once."""
        settings = self.url, self.hosts, self.except_local, self.local
        return hashlib.sha256(msgspec.json.encode(settings)).hexdigest()[:16]

    @property
    def shown(self) -> str:
        """The source for people. Of a download it has only the server, because feeds put their
        tokens into the path as well as into the query."""
        if self.hosts:
            more = len(self.hosts) - 1
            return self.hosts[0] + (f" and {more} more" if more else "")
        url = urlsplit(self.url)
        if url.scheme == "file":
            return self.url
        return f"{url.scheme}://{url.netloc.rpartition('@')[2]}/..."


def host_name(entry: object) -> str | None:
    """Return an entry of a list as a host name in lower case, or None if it is not one."""
    name = entry.lower().removesuffix(".") if isinstance(entry, str) and entry.isascii() else ""
    return name if len(name) <= 253 and _HOST.fullmatch(name) else None


def url_problem(url: object) -> str:
    """Return why a list cannot be fetched from a URL, without quoting it; "" if it can."""
    if not isinstance(url, str) or not re.fullmatch(r"[!-~]{1,4096}", url):
        return "must be text without spaces; write special characters as %XX"
    try:
        parts = urlsplit(url)
        if parts.scheme == "file":
            is_path = re.fullmatch(r"file:///[^?#]+", url) and "%00" not in url
            return "" if is_path else "must name a file as file:///PATH"
        if parts.scheme not in ("https", "http"):
            return "must begin with https://, http:// or file:///"
        # With an unescaped / in a password, the user's name would count as the server.
        if "@" in parts.path + parts.query + parts.fragment and "@" not in parts.netloc:
            return "has an @ after the server: write it as %40, and / ? # in a password as %XX"
        if parts.hostname and parts.port != 0 and parts.hostname.encode("idna"):
            return ""
    except ValueError:
        pass
    return "has no valid server and port"


def parse_source(value: Mapping[str, Any], hosts: Sequence[str] = ()) -> ListSource:
    """Validate the mapping of a refreshed list, whose `hosts` are parsed. Raises ValueError."""
    if "url" not in value and "hosts" not in value:
        raise ValueError("needs url or hosts; to refresh from a file, write url: file:///PATH")
    if problems := list(_problems(value, hosts)):
        raise ConstraintError(*problems)
    url = value.get("url", "")
    is_download = url and not url.startswith("file:")
    return ListSource(
        refresh_s=value.get("refresh_s", DOWNLOAD_REFRESH_S if is_download else REFRESH_S),
        url=url,
        hosts=tuple(sorted(set(hosts))),
        keep_s=value.get("keep_s", KEEP_S),
        except_local=value.get("except_local", True),
    )


def _problems(value: Mapping[str, Any], hosts: Sequence[str]) -> Iterator[Violation]:
    """Yield the errors in the mapping of a refreshed list."""
    kind = "url" if "url" in value else "hosts"
    for key, given in value.items():
        if key == "live":
            yield Violation("", f"cannot have both {kind} and live; use two lists")
        elif key != kind and key not in _KEYS[kind]:
            # An unknown key is not quoted: in a flow mapping it may be a URL's part after a comma.
            what = key if key in SOURCE_KEYS else "an unknown key"
            yield Violation("", f"has {what}, but {kind} takes {' and '.join(_KEYS[kind])}")
        elif key in SECONDS:
            least, most = SECONDS[key]
            if type(given) is not int or not least <= given <= most:
                yield Violation("", f"{key} must be a whole number between {least} and {most}")
        elif key == "except_local" and type(given) is not bool:
            yield Violation("", "except_local must be true or false")
    if kind == "url" and (problem := url_problem(value["url"])):
        yield Violation("", f"url {problem}")
    if kind == "hosts" and not 1 <= len(set(hosts)) <= HOSTS_MAX:
        yield Violation("", f"must have 1 to {HOSTS_MAX} host names")
