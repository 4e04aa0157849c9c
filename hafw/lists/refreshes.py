"""What the gateways know about refreshed lists, and what the worker gives them. Pure.

The entries of a refreshed list are those of a live list (`hafw.lists.spans`). A
`RefreshRecord` beside them says how old they are. It names the entries by their digest, so the two
need not be written or sent together.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from hafw.lists.cluster_time import Time
from hafw.lists.list_sources import HOSTS_MAX, ListSource
from hafw.lists.spans import FORMER, REVOKED, Lists, active_spans

ENTRIES_MAX = 400_000
FETCH_S_MAX = 120.0
HOST_ADDRESSES_MAX = 256
"""The most addresses of one host name. At the limit, those that went missing first are dropped."""
CLOCK_SKEW_MS = 60_000
"""A time that lies further in the future comes from a wrong clock, and counts as long ago."""
SIZES = {4: 4, 6: 16}

Line = Annotated[str, Meta(pattern=r"^[ -~]{0,300}\Z")]
Packed = Annotated[bytes, Meta(min_length=4, max_length=16)]
"""An address in network byte order."""
Ranges = dict[int, list[tuple[int, int]]]
"""The sorted, disjoint (first, last) address ranges of each IP version."""


class Validators(msgspec.Struct, frozen=True, omit_defaults=True):
    """What identifies a download in a conditional request (RFC 9110, section 8.8)."""

    etag: Line = ""
    last_modified: Line = ""
    local: Line = ""
    """A hash of the networks that were left out. With others, the content must be read again."""


class FetchTask(msgspec.Struct, frozen=True):
    """The worker's input. `source.hosts` has only the names that are due."""

    source: ListSource
    validators: Validators = Validators()


class HostAnswer(msgspec.Struct, frozen=True):
    """The addresses of a host name. Nothing is known about the IP versions in `failed`.

    An answer with neither says that the name does not exist, or has no address.
    """

    addresses: Annotated[tuple[Packed, ...], Meta(max_length=HOST_ADDRESSES_MAX)] = ()
    failed: tuple[Literal[4, 6], ...] = ()
    error: Line = ""

    def __post_init__(self) -> None:
        _require_addresses(self.addresses)

    @property
    def is_gone(self) -> bool:
        """True if DNS has answered that the name has no address."""
        return not (self.addresses or self.failed)


class FetchResult(msgspec.Struct, frozen=True):
    """The worker's output: an `error`, `hosts`, or a download that may be `unmodified`."""

    error: Line = ""
    unmodified: bool = False
    ranges: dict[Literal[4, 6], bytes] = {}
    """The first and the last address of each range, packed, by IP version."""
    validators: Validators = Validators()
    left_out: Line = ""
    hosts: Annotated[dict[str, HostAnswer], Meta(max_length=HOSTS_MAX)] = {}


class HostRecord(msgspec.Struct, frozen=True):
    """The listed addresses of a host name, each with the time since which DNS lacks it, or 0."""

    resolved_ms: Time = 0
    addresses: tuple[tuple[Packed, Time], ...] = ()
    former: Annotated[tuple[Packed, ...], Meta(max_length=HOST_ADDRESSES_MAX)] = ()
    """The last addresses that have aged out, the newest first."""

    def __post_init__(self) -> None:
        _require_addresses(self.former)
        _require_addresses(address for address, _ in self.addresses)


class RefreshRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last refresh of a list. Of two records for one source, the higher `version` counts."""

    source: Line = ""
    """The `ListSource.key`."""
    version: Time = 0
    at_ms: Time = 0
    """When the oldest part of the content was last confirmed; 0 if a part is still missing."""
    by: Line = ""
    digest: Line = ""
    validators: Validators = Validators()
    left_out: Line = ""
    hosts: dict[str, HostRecord] = {}


class StoredRefreshes(msgspec.Struct, frozen=True):
    """The format of the file in which a gateway stores its records, by the name of the list."""

    records: dict[str, RefreshRecord] = {}


class RefreshAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A gateway's answer to a `RefreshList` request."""

    record: RefreshRecord = RefreshRecord()
    error: str = ""
    changed: bool = False
    warnings: tuple[str, ...] = ()
    other_source: bool = False
    """True if the gateway's policy does not have this source, for example during an apply."""


def _require_addresses(addresses: Iterable[bytes]) -> None:
    """Raise ValueError unless each value has the length of an IPv4 or IPv6 address."""
    if any(len(address) not in SIZES.values() for address in addresses):
        raise ValueError("not an address")


def is_older(at_ms: int, seconds: float, now_ms: int) -> bool:
    """Return True if a time lies at least so many seconds back, or is not plausible."""
    return not -CLOCK_SKEW_MS <= now_ms - at_ms < seconds * 1000


def set_names(name: str) -> dict[int, str]:
    """Return the names of a list's nftables sets, by IP version."""
    return {family: f"live_{name}_{family}" for family in SIZES}


def digest_of(lists: Lists, name: str, now_ms: int) -> str:
    """Return a hash of the entries of one list, whenever they were added."""
    entries = [
        [(start, end, until) for start, end, (_, until) in active_spans(spans, now_ms)]
        for spans in (lists.get(set_name, []) for set_name in set_names(name).values())
    ]
    return hashlib.sha256(msgspec.msgpack.encode(entries)).hexdigest()[:16]


def unpack_ranges(result: FetchResult) -> Ranges:
    """Decode and check the ranges of a download. Raises ValueError."""
    found: Ranges = {family: [] for family in SIZES}
    for family, packed in result.ranges.items():
        size = SIZES[family]
        previous = -1
        if len(packed) % (2 * size) or len(packed) > 2 * size * ENTRIES_MAX:
            raise ValueError("wrong length")
        ends = (
            int.from_bytes(packed[offset : offset + size])
            for offset in range(0, len(packed), size)
        )
        for first, last in zip(ends, ends, strict=True):
            if not previous < first <= last:
                raise ValueError("not sorted")
            found[family].append((first, last))
            previous = last
    if not any(found.values()):
        raise ValueError("empty")
    return found


def updated_host(old: HostRecord, answer: HostAnswer, keep_s: int, now_ms: int) -> HostRecord:
    """Return a host name's record after a lookup.

    An address that DNS no longer gives stays for `keep_s`, because clients have cached it. The
    addresses of an IP version whose lookup has failed stay as they are. A name that is gone ends
    up with no address, not even a former one.
    """
    addresses = dict.fromkeys(answer.addresses, 0)
    unknown = [SIZES[family] for family in answer.failed]
    for address, missing_ms in old.addresses:
        if len(address) in unknown:
            addresses.setdefault(address, missing_ms)
        elif not is_older(since_ms := min(missing_ms or now_ms, now_ms), keep_s, now_ms):
            addresses.setdefault(address, since_ms)
    newest = sorted(addresses.items(), key=lambda item: (item[1] != 0, -item[1], item[0]))
    listed = dict(newest[:HOST_ADDRESSES_MAX])
    known = [*(address for address, _ in old.addresses), *old.former]
    former = [address for address in known if address not in listed] if listed else []
    resolved_ms = old.resolved_ms if answer.failed or answer.is_gone else now_ms
    return HostRecord(resolved_ms, tuple(listed.items()), tuple(former[:HOST_ADDRESSES_MAX]))


def host_ranges(hosts: Mapping[str, HostRecord]) -> Ranges:
    """Return the addresses of all host names as ranges."""
    return _ranges(address for host in hosts.values() for address, _ in host.addresses)


def unlisted_ranges(
    old: Mapping[str, HostRecord], new: Mapping[str, HostRecord]
) -> dict[int, Ranges]:
    """Return the addresses that are `FORMER` after a refresh, and those that it has `REVOKED`."""
    gone = (host for name, host in old.items() if not new.get(name, HostRecord()).addresses)
    return {
        FORMER: _ranges(address for host in new.values() for address in host.former),
        REVOKED: _ranges(address for host in gone for address in host.former),
    }


def _ranges(packed: Iterable[bytes]) -> Ranges:
    """Return single addresses as ranges."""
    addresses = sorted(set(packed))
    return {
        family: [(int.from_bytes(address),) * 2 for address in addresses if len(address) == size]
        for family, size in SIZES.items()
    }
