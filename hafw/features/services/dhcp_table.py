"""The DHCP leases that a gateway knows, and how they merge with another gateway's. Pure.

A lease is one line of dnsmasq's lease file (`lease_update_file` in its lease.c)::

    END MAC  IPV4-ADDRESS NAME CLIENT-ID
    duid SERVER-DUID
    END IAID IPV6-ADDRESS NAME CLIENT-DUID

Each line has a *version*, which is odd while the lease is valid and even once it is withdrawn. A
renewal withdraws one line and adds another. Merging keeps the higher version, so messages may
arrive in any order and any number of times. A line is forgotten when its lease ends.

Version 1 means that the line was only found in a file, which may be of any age. Such a lease does
not displace one that the ACTIVE gateway serves.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

LEASES_MAX = 50_000
LINES_MAX = 3 * LEASES_MAX
"""The most lines in a table. Near the limit, the oldest withdrawn lines are forgotten."""
VERSION_MAX = 1 << 62
_FOUND = 1
_GRANTED = 3
_WITHDRAWN = 4
"""The lowest versions of a line that was found in a file, seen to be granted, and withdrawn."""
MISSING_S = 2.0
"""How long a lease must be missing from the file to count as released. dnsmasq empties the file
for every change, so a reader may see only its beginning."""
_SERVER = b""
"""What takes the place of the address in the line with the server's DUID."""


def _hex(bytes_max: int) -> bytes:
    """Return the pattern of hexadecimal bytes with colons between them."""
    return b"[0-9a-f]{2}(?::[0-9a-f]{2}){0,%d}" % (bytes_max - 1)


# The lengths are those that dnsmasq's `read_leases` takes for one field.
_DUID_LINE = re.compile(b"duid " + _hex(85))
_LEASE_LINE = re.compile(
    rb"(\d{1,18}) (?:(?:%b|[0-9a-f]{2,4}-(?:%b)?) ([\d.]{7,15})|T?\d{1,10} ([0-9a-f:.]{2,45})) "
    rb"[!-~]{1,255} (?:\*|%b)" % (_hex(16), _hex(16), _hex(255))
)


class DhcpLease(NamedTuple):
    """One valid line of the lease file."""

    ends: float
    """The end of the lease as a Unix time, or infinity."""
    address: bytes
    line: bytes

    @property
    def binding(self) -> bytes:
        """The part of the line that a renewal does not change."""
        return self.line.partition(b" ")[2]


def parse_lease(line: bytes) -> DhcpLease | None:
    """Return the lease in a line without its newline, or None if dnsmasq writes no such lease."""
    if _DUID_LINE.fullmatch(line):
        return DhcpLease(math.inf, _SERVER, line)
    found = _LEASE_LINE.fullmatch(line)
    if found is None:
        return None
    ends, ipv4, ipv6 = found.groups()
    try:
        address = IPv4Address(ipv4.decode()) if ipv4 else IPv6Address(ipv6.decode())
    except ValueError:
        return None
    return DhcpLease(int(ends) or math.inf, address.packed, line)


def complete_lines(content: bytes) -> list[bytes]:
    """Return the lines of a lease file, without a last one that is only partly written."""
    return content.split(b"\n")[:-1]


def render_leases(leases: Collection[DhcpLease]) -> bytes:
    """Return a lease file. The newest lease is last, where dnsmasq lets it keep a shared name."""
    return b"".join(lease.line + b"\n" for lease in sorted(leases))


class _KnownLine(NamedTuple):
    """A lease, its version, and the table's `serial` when it got that version."""

    lease: DhcpLease
    version: int
    serial: int


class DhcpTable:
    """The leases of all gateways, and which of them this gateway's file has.

    `now` is always a Unix time, and `is_active` says whether dnsmasq serves from this file.
    """

    def __init__(self) -> None:
        self.serial = 0
        """The number of changes so far."""
        self.left_out = 0
        """How many leases did not fit at the last call of `next_file`."""
        self._lines: dict[bytes, _KnownLine] = {}
        """All lines, in the order of their last change."""
        self._valid: dict[bytes, list[DhcpLease]] = {}
        """The valid leases of each address. There are several only until a conflict is decided."""
        self._in_file: dict[bytes, DhcpLease] = {}
        self._missing_since: dict[bytes, float] = {}
        self._has_read = False

    @property
    def count(self) -> int:
        """The number of leased addresses."""
        return len(self._valid) - (_SERVER in self._valid)

    @property
    def is_settled(self) -> bool:
        """False while the file must be read again, even if it does not change."""
        return not self._missing_since

    def changes_since(self, serial: int) -> dict[bytes, int]:
        """Return the versions of the lines that have changed since the table had this serial."""
        changes = {}
        for line, known in reversed(self._lines.items()):
            if known.serial <= serial:
                break
            changes[line] = known.version
        return changes

    def merge(self, versions: Mapping[bytes, int], *, now: float) -> None:
        """Take another table's changes. Invalid lines and ended leases are ignored."""
        for line, version in versions.items():
            lease = self._parse(line, now)
            if lease and self._version(lease) < version <= VERSION_MAX:
                self._store(lease, version)

    def read_file(self, content: bytes, *, is_active: bool, now: float) -> None:
        """Learn what dnsmasq has changed in the file."""
        self._forget_old(now)
        found = {}
        for line in complete_lines(content):
            if lease := self._parse(line, now):
                found[lease.address] = lease
        for address, lease in found.items():
            if self._has_read and lease != self._in_file.get(address):
                self._choose(lease)
            elif lease.line not in self._lines:
                # An old file must not revive what others have withdrawn.
                self._store(lease, _FOUND)
        missing_since = {}
        for address in self._in_file.keys() - found.keys():
            lease = self._in_file[address]
            if not is_active or lease.ends <= now:
                continue
            since = self._missing_since.get(address, now)
            if abs(now - since) < MISSING_S:
                missing_since[address] = since
                found[address] = lease
            elif not content or content.endswith(b"\n"):
                self._set_valid(lease, False)
        self._in_file = found
        self._missing_since = missing_since
        self._has_read = True

    def next_file(self, leases_max: int, *, is_active: bool) -> list[DhcpLease] | None:
        """Return the leases to replace the file with, or None if it can stay.

        A new file costs the ACTIVE gateway a restart of dnsmasq. A release or a renewal is not
        worth that: the renewed lease is written if the earlier one ends.
        """
        in_file = self._in_file
        if is_active:
            for address in in_file.keys() - self._valid.keys():
                self._set_valid(in_file[address], True)
        wanted = {}
        for address, rivals in list(self._valid.items()):
            wanted[address] = rivals[0]
            if len(rivals) > 1:
                wanted[address] = max(rivals, key=self._rank)
                if is_active:
                    current = filter(self._is_current, rivals)
                    wanted[address] = max(current, key=self._rank, default=wanted[address])
                    self._choose(wanted[address])
        self._limit(wanted, leases_max, kept=in_file if is_active else ())
        if wanted == in_file or (is_active and all(map(self._is_served, wanted.values()))):
            return None
        return list(wanted.values())

    def file_replaced(self, leases: Collection[DhcpLease]) -> None:
        """Note that the file now has these leases, and that this was not dnsmasq's doing."""
        self._in_file = {lease.address: lease for lease in leases}
        self._missing_since = {}

    def _limit(
        self, wanted: dict[bytes, DhcpLease], leases_max: int, kept: Collection[bytes]
    ) -> None:
        """Leave out the leases that end first, because dnsmasq does not start with too many."""
        self.left_out = 0
        if self.count > leases_max:
            spare = sorted(wanted[address] for address in wanted.keys() - {_SERVER, *kept})
            for lease in spare[: self.count - leases_max]:
                del wanted[lease.address]
                self.left_out += 1

    def _is_served(self, lease: DhcpLease) -> bool:
        """Return True if the file gives the lease's address to the same host."""
        own = self._in_file.get(lease.address)
        return own is not None and own.binding == lease.binding

    def _is_current(self, lease: DhcpLease) -> bool:
        """Return True unless only another gateway's file, which may be old, has this binding."""
        return self._is_served(lease) or self._version(lease) > _FOUND

    def _rank(self, lease: DhcpLease) -> tuple[float, bool, bytes]:
        """Return the key by which the highest of an address's leases wins."""
        return lease.ends, lease == self._in_file.get(lease.address), lease.line

    def _choose(self, lease: DhcpLease) -> None:
        """Make a lease the only valid one of its address."""
        for rival in {lease, *self._valid.get(lease.address, ())}:
            self._set_valid(rival, rival == lease)

    def _parse(self, line: bytes, now: float) -> DhcpLease | None:
        """Return the lease in a line, unless it is invalid or has ended."""
        known = self._lines.get(line)
        lease = known.lease if known else parse_lease(line)
        return lease if lease and lease.ends > now else None

    def _version(self, lease: DhcpLease) -> int:
        """Return the version of a lease, or 0 if it is unknown."""
        known = self._lines.get(lease.line)
        return known.version if known else 0

    def _set_valid(self, lease: DhcpLease, is_valid: bool) -> None:
        """Make a lease valid or withdraw it, unless it already is so."""
        version = self._version(lease)
        if bool(version % 2) != is_valid:
            self._store(lease, max(version + 1, _GRANTED if is_valid else _WITHDRAWN))

    def _store(self, lease: DhcpLease, version: int) -> None:
        """Give a lease a new version. A full table takes no new lines."""
        self._forget(lease)
        if len(self._lines) < LINES_MAX:
            self.serial += 1
            self._lines[lease.line] = _KnownLine(lease, version, self.serial)
            if version % 2:
                self._valid.setdefault(lease.address, []).append(lease)

    def _forget(self, lease: DhcpLease) -> None:
        """Remove a lease from the table without telling the other gateways."""
        known = self._lines.pop(lease.line, None)
        if known and known.version % 2:
            rivals = self._valid[lease.address]
            rivals.remove(lease)
            if not rivals:
                del self._valid[lease.address]

    def _forget_old(self, now: float) -> None:
        """Forget the ended leases, and enough withdrawn ones to have room for a whole file."""
        for lease, version, _ in list(self._lines.values()):
            is_crowded = len(self._lines) > LINES_MAX - LEASES_MAX
            if lease.ends <= now or (is_crowded and version % 2 == 0):
                self._forget(lease)
