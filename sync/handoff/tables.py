"""The maps and programs of `sync.handoff.programs` in the kernel. Shell; raises KernelError.

The director's programs end with this process: then all packets go up its own stack. The owner's
stay until their deadline, so that its restart costs no packet.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from collections.abc import Sequence

from hafw.flow import AF_INET6, HANDOVER_MARK, Tuple
from hafw.kernel import bpf
from hafw.kernel.device_list import index_of, mac_of
from hafw.root_helper import AsRoot, Descriptor
from sync.handoff import programs as p
from sync.handoff.site import Site

YOUNG_MAX = 1 << 17
"""Tuples that are counted at a time; the longest silent make room."""
REPORTS_MAX = 1 << 15
"""A report that finds no room comes again with later packets."""
_WHOLE = p.TUPLE_BYTES[AF_INET6]


def mac_bytes(device: str) -> bytes:
    """Zeros if there is no such device."""
    return bytes.fromhex((mac_of(device) or "00" * 6).replace(":", ""))


class _Page:
    """A cell is written by one store of the machine."""

    def __init__(self, name: str, size: int) -> None:
        self.fd = bpf.create_array(name, size)
        self.u8 = memoryview(mmap.mmap(self.fd, size))
        self.u32, self.u64 = self.u8.cast("I"), self.u8.cast("Q")


class DispatchTable:
    """The director's."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._page = _Page("hafw_dispatch", p.DIRECTOR_PAGE_BYTES)
        self._known = {
            family: bpf.Map("hafw_known", "hash", size, 4, 2 * p.FLOWS_MAX)
            for family, size in p.TUPLE_BYTES.items()
        }
        self._young = bpf.Map("hafw_young", "lru", _WHOLE, 12, YOUNG_MAX)
        self._reports = bpf.Map("hafw_reports", "queue", 0, _WHOLE, REPORTS_MAX)
        known = {family: one.fd for family, one in self._known.items()}
        self._maps = p.Maps(self._page.fd, known, self._young.fd, self._reports.fd)
        self._links: dict[str, int] = {}
        maps = [self._page.fd, *known.values(), self._young.fd, self._reports.fd]
        self._attach = AsRoot(self._load_and_attach, uses=maps)
        self.report_from(site.handoff_packets)

    def attach_next(self) -> bool:
        """To one virtual MAC device that lacks the program, as each takes the kernel some
        milliseconds. False if there is none."""
        site = self._site
        for place, device in enumerate(site.links.values()):
            self._page.u32[p.LINKS // 4 + place] = index_of(device)
        for place, segment in enumerate(site.segments):
            name, index = segment.virtual, index_of(segment.virtual)
            link = self._links.get(name)
            if not index or (link is not None and bpf.link_info(link).ifindex == index):
                continue
            self._links[name] = self._attach(place)
            if link is not None:
                os.close(link)
            return True
        return False

    def _load_and_attach(self, place: int) -> Descriptor:
        """Attach a new program to a segment's virtual MAC device, and return its link."""
        site = self._site
        segment = site.segments[place]
        name, index = segment.virtual, index_of(segment.virtual)
        address = p.dispatch_address(site.tag, site.node, segment=place)
        code = p.dispatch_program(self._maps, address, ipv4=segment.ipv4)
        with bpf.closing(bpf.load_program(f"hafw_dispatch_{site.group:x}", code)) as fd:
            return Descriptor(bpf.tcx_attach(fd, index, bpf.TCX_INGRESS, name, first=False))

    # -- young flows

    def report_from(self, packets: int) -> None:
        """Of both directions together."""
        self._page.u32[p.REPORT_FROM // 4] = (packets + 1) // 2

    def next_report(self) -> Tuple | None:
        packed = self._reports.pop()
        return None if packed is None else p.unpack_tuple(packed)

    def counted(self, one: Tuple) -> int:
        return self.seen(one)[0]

    def seen(self, one: Tuple) -> tuple[int, int]:
        """Return the tuple's packets, and the place of the segment where the last one came in."""
        value = self._young.get(p.pack_tuple(one).ljust(_WHOLE, b"\0"))
        return (0, 0) if value is None else (int.from_bytes(value[:4], sys.byteorder), value[8])

    # -- known flows

    def add(self, slot: int, tuples: Sequence[Tuple]) -> None:
        self._page.u64[p.SLOTS // 8 + slot] = 0
        for one in tuples:
            packed = p.pack_tuple(one)
            self._known[one.family].put(packed, slot.to_bytes(4, sys.byteorder))
            self._young.delete(packed.ljust(_WHOLE, b"\0"))

    def remove(self, tuples: Sequence[Tuple]) -> None:
        for one in tuples:
            self._known[one.family].delete(p.pack_tuple(one))

    def set_owner(self, slot: int, owner: int) -> None:
        """Of both directions at once; 0: it stays here."""
        self._page.u8[p.SLOTS + slot * p.SLOT_BYTES + p.SLOT_OWNER] = owner

    def packets(self, slot: int) -> int:
        """Modulo 2^32."""
        return self._page.u32[(p.SLOTS + slot * p.SLOT_BYTES) // 4]

    def stopped(self, slot: int) -> int:
        return self._page.u8[p.SLOTS + slot * p.SLOT_BYTES + p.SLOT_STOP]

    # -- owners

    def open(self, owner: int, until: float) -> None:
        self._page.u64[(p.OWNERS + owner * p.OWNER_BYTES) // 8] = int(until * 1e9)

    def set_lanes(self, owner: int, headers: Sequence[bytes]) -> None:
        """For each lane, how its frames begin."""
        first = (p.OWNERS + owner * p.OWNER_BYTES + p.OWNER_LANES) // 8
        for lane, header in enumerate(headers):
            self._page.u64[first + lane] = int.from_bytes(header[:8], sys.byteorder)


class AdmitTable:
    """The owner's."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._page = _Page("hafw_admit", p.OWNER_PAGE_BYTES)
        self._name = f"{bpf.ADMIT_NAME}{site.group:x}"
        self._fd = bpf.load_program(self._name, p.admit_program(self._page.fd, site.tag))
        self._id = bpf.program_info(self._fd).id
        self._replace = AsRoot(self._replace_program, uses=[self._fd])

    def keep(self) -> None:
        """As the devices are now; in place of the program of an earlier process."""
        for place, segment in enumerate(self._site.segments):
            mark = HANDOVER_MARK if segment.judged else 0
            row = struct.pack("=6sxxII", mac_bytes(segment.device), index_of(segment.device), mark)
            at = p.SEGMENTS + place * p.SEGMENT_BYTES
            self._page.u8[at : at + p.SEGMENT_BYTES] = row
        for link, device in self._site.links.items():
            index = index_of(device)
            if index and (self._id, 0) not in bpf.query_tcx(index, bpf.TCX_INGRESS, device):
                self._replace(link)

    def _replace_program(self, link: str) -> None:
        device = self._site.links[link]
        index = index_of(device)
        bpf.tcx_remove_named(self._name, index, device)
        bpf.tcx_add(self._fd, index, bpf.TCX_INGRESS, device)

    def admit(self, director: int, until: float) -> None:
        self._page.u32[p.DIRECTOR // 4] = director
        self._page.u64[0] = int(until * 1e9)
