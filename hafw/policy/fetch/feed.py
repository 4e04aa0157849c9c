"""Read a list from its URL, parse it, and leave out the site's own networks. Shell."""

from __future__ import annotations

import encodings.latin_1  # Codecs are loaded late, when the files may be unreadable.
import encodings.utf_8_sig
import encodings.utf_16
import encodings.utf_16_be
import encodings.utf_16_le  # noqa: F401
import hashlib
import os
import ssl
import stat
from ipaddress import ip_network
from typing import Literal
from urllib.parse import unquote, urlsplit

from msgspec.structs import replace

from hafw.base.errors import ConfigError, RefusedError
from hafw.base.human import first_few
from hafw.config.text_file import text_of
from hafw.kernel.routes import read_local_routes
from hafw.lists.refreshes import ENTRIES_MAX, SIZES, FetchResult, FetchTask, Validators
from hafw.policy.fetch.download import BYTES_MAX, download
from hafw.policy.lint.own_networks import UNSPECIFIED, routed_networks, too_wide
from hafw.policy.schema.addresses import AddressList, list_of
from hafw.policy.schema.list_files import read_list

_FAMILIES: tuple[Literal[4, 6], ...] = (4, 6)
_IF_INTENDED = "if that is intended, set except_local: false"


class Feed:
    """One reading of a list's URL. Create it before giving up root. Raises HafwError."""

    def __init__(self, task: FetchTask) -> None:
        source = task.source
        self._url = source.url
        self._local = AddressList()
        if source.except_local:
            routed = (own.network for own in routed_networks(read_local_routes()))
            self._local = list_of([*map(ip_network, source.local), *routed, *UNSPECIFIED])
        self._local_hash = hashlib.sha256(str(self._local.texts()).encode()).hexdigest()[:16]
        is_valid = task.validators.local == self._local_hash
        self._known = task.validators if is_valid else Validators()
        self._tls = None
        self._file = None
        if source.url.startswith("file:"):
            self._file = _read_file(unquote(urlsplit(source.url).path), self._known)
        else:
            self._tls = ssl.create_default_context()
            self._tls.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF

    def read(self) -> FetchResult:
        """Download and parse the list. Raises RefusedError if it must not replace the old one."""
        found = download(self._url, self._known, self._tls) if self._tls else self._file
        if found is None:
            return FetchResult(unmodified=True)
        content, validators = found
        validators = replace(validators, local=self._local_hash)
        return replace(parse_feed(content, self._local), validators=validators)


def _read_file(path: str, known: Validators) -> tuple[bytes, Validators] | None:
    """Return the content of a file, or None if it is the `known` one. Raises RefusedError."""

    def version(status: os.stat_result) -> str:
        """Return a text that changes whenever the file is written or replaced."""
        return f"{status.st_ino} {status.st_size} {status.st_ctime_ns}"

    try:
        if not stat.S_ISREG(os.stat(path).st_mode):
            raise RefusedError("it is not a regular file")
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            before = version(os.fstat(file.fileno()))
            if before == known.etag:
                return None
            content = file.read(BYTES_MAX + 1)
            if version(os.fstat(file.fileno())) != before:
                raise RefusedError("the file is being written")
    except OSError as error:
        raise RefusedError(f"the file cannot be read: {error.strerror}") from None
    return content, Validators(before)


def parse_feed(content: bytes, local: AddressList) -> FetchResult:
    """Parse a list, and leave out the `local` networks if there are any. Raises RefusedError.

    No error quotes the content: it may be a secret file, or a page that repeats the URL.
    """
    try:
        read = read_list(text_of("", content, bytes_max=BYTES_MAX))
    except ConfigError as error:
        raise RefusedError(f"it {error.problems[0].message}") from None
    if bad := read.problems + read.doubts:
        raise RefusedError(f"line {min(bad).number} is not one address, network or range")
    if read.addresses.macs:
        raise RefusedError("it has a MAC address, which a list with a url cannot take")
    if not read.addresses.count:
        raise RefusedError("it has no entries")
    if local.count and (wide := too_wide(read.addresses)):
        raise RefusedError(f"an entry is a large part of all IPv{wide} addresses; {_IF_INTENDED}")
    kept = read.addresses.without(local)
    if not kept.count:
        raise RefusedError(
            "all its entries are the site's own addresses, which include private networks with "
            f"a static route; {_IF_INTENDED}"
        )
    if kept.count > ENTRIES_MAX:
        raise RefusedError(f"it has more than {ENTRIES_MAX:,} entries")
    ranges = {
        family: b"".join(end.to_bytes(SIZES[family]) for ends in kept.of(family) for end in ends)
        for family in _FAMILIES
    }
    return FetchResult(ranges=ranges, left_out=first_few(read.addresses.without(kept).texts(), 3))
