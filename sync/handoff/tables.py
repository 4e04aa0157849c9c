"""Create the BPF maps of a balanced group, and load and attach its programs. Shell.

The director's programs end with this process, and then all packets go through its own network
stack. The owner's program stays attached and works until its deadline, so that restarting the
owner's hafw-syncd loses no packet. All classes may raise KernelError.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from collections.abc import Sequence

from hafw.base.flow import AF_INET, AF_INET6, HANDOVER_MARK, Tuple
from hafw.base.process.root_helper import AsRoot, Descriptor
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled, preload
from hafw.kernel.bpf_tuple import PADDED_TUPLE_BYTES
from hafw.kernel.device_list import index_of, mac_of
from sync.handoff import programs as p
from sync.handoff.settings import HandoffSettings

YOUNG_MAX = 1 << 17
"""The most unknown tuples that are counted at a time. The least recently used are evicted."""
REPORTS_MAX = 1 << 15
"""The length of the report queue. A tuple that finds it full is reported again later."""


def mac_bytes(device: str) -> bytes:
    """Return an interface's MAC address as six bytes, which are zero if it does not exist."""
    return bytes.fromhex((mac_of(device) or "00" * 6).replace(":", ""))


def load_dispatch_program(name: str, maps: p.Maps, address: bytes, *, ipv4: bool) -> int:
    """Load the dispatch program for one virtual MAC device, and return its descriptor.

    `address` is the device's dispatch address. Without `ipv4`, only IPv6 is dispatched."""
    named = {"known4": maps.known[AF_INET], "known6": maps.known[AF_INET6]}
    named |= {"young": maps.young, "reports": maps.reports}
    device = struct.pack("=4sB?xx", address[2:], address[5], ipv4)
    return load_compiled(
        "dispatch", "hafw_dispatch_frame", name, page=maps.page, maps=named, constants=device
    )


def load_admit_program(name: str, page: int, tag: bytes) -> int:
    """Load the admit program for the group with this tag, and return its descriptor."""
    address = p.dispatch_address(tag, 0)
    return load_compiled("admit", "hafw_admit_frame", name, page=page, constants=address)


class _Page:
    """A BPF array that is mapped into this process, with views for atomic 8, 32 and 64-bit
    access.
    """

    def __init__(self, name: str, size: int) -> None:
        self.fd = bpf.create_array(name, size)
        self.u8 = memoryview(mmap.mmap(self.fd, size))
        self.u32 = self.u8.cast("I")
        self.u64 = self.u8.cast("Q")


class DispatchTable:
    """The director's BPF maps and dispatch programs: which flows are sent to which owner."""

    def __init__(self, site: HandoffSettings) -> None:
        self._site = site
        preload("dispatch")
        self._page = _Page("hafw_dispatch", p.DIRECTOR_PAGE_BYTES)
        self._known = {
            family: bpf.Map("hafw_known", "hash", size, 4, 2 * p.FLOWS_MAX)
            for family, size in p.TUPLE_BYTES.items()
        }
        self._young = bpf.Map("hafw_young", "lru", PADDED_TUPLE_BYTES, p.COUNTER_BYTES, YOUNG_MAX)
        self._reports = bpf.Map("hafw_reports", "queue", 0, PADDED_TUPLE_BYTES, REPORTS_MAX)
        known = {family: bpf_map.fd for family, bpf_map in self._known.items()}
        self._maps = p.Maps(self._page.fd, known, self._young.fd, self._reports.fd)
        self._links: dict[str, int] = {}
        maps = [self._page.fd, *known.values(), self._young.fd, self._reports.fd]
        self._attach = AsRoot(self._load_and_attach, uses=maps)
        self.set_report_threshold(site.handoff_packets)

    def attach_next(self) -> bool:
        """Attach the dispatch program to one virtual MAC device that lacks it.

        Each takes the kernel some milliseconds, hence one per call. Return False if none lacks it.
        The links' interface indexes are refreshed too.
        """
        site = self._site
        for number, device in enumerate(site.links.values()):
            self._page.u32[p.LINKS // 4 + number] = index_of(device)
        for number, segment in enumerate(site.segments):
            name = segment.virtual
            index = index_of(segment.virtual)
            link = self._links.get(name)
            if not index or (link is not None and bpf.link_info(link).ifindex == index):
                continue
            self._links[name] = self._attach(number)
            if link is not None:
                os.close(link)
            return True
        return False

    def _load_and_attach(self, number: int) -> Descriptor:
        """Attach a new program to a segment's virtual MAC device, and return its link."""
        site = self._site
        segment = site.segments[number]
        name = segment.virtual
        index = index_of(segment.virtual)
        address = p.dispatch_address(site.tag, site.node, segment=number)
        fd = load_dispatch_program(
            f"hafw_dispatch_{site.group:x}", self._maps, address, ipv4=segment.ipv4
        )
        with bpf.closing(fd):
            return Descriptor(bpf.tcx_attach(fd, index, bpf.TCX_INGRESS, name, first=False))

    # -- unknown tuples

    def set_report_threshold(self, packets: int) -> None:
        """Set the number of packets, in both directions together, from which a flow is
        reported.
        """
        self._page.u32[p.REPORT_FROM // 4] = (packets + 1) // 2

    def next_report(self) -> Tuple | None:
        """Return the next busy unknown tuple that the program has reported, or None."""
        packed = self._reports.pop()
        return None if packed is None else p.unpack_tuple(packed)

    def counted(self, one: Tuple) -> int:
        """Return how many packets of an unknown tuple the program has counted."""
        return self.count_and_segment(one)[0]

    def count_and_segment(self, one: Tuple) -> tuple[int, int]:
        """Return an unknown tuple's packet count, and the segment on which the last one came
        in.
        """
        value = self._young.get(p.pack_tuple(one).ljust(PADDED_TUPLE_BYTES, b"\0"))
        if value is None:
            return 0, 0
        return int.from_bytes(value[:4], sys.byteorder), value[p.COUNTER_SEGMENT]

    # -- known flows

    def add(self, slot: int, tuples: Sequence[Tuple]) -> None:
        """Make a flow known in a cleared slot, by the tuples of its directions."""
        self._page.u64[p.SLOTS // 8 + slot] = 0
        for flow_tuple in tuples:
            packed = p.pack_tuple(flow_tuple)
            self._known[flow_tuple.family].put(packed, slot.to_bytes(4, sys.byteorder))
            self._young.delete(packed.ljust(PADDED_TUPLE_BYTES, b"\0"))

    def remove(self, tuples: Sequence[Tuple]) -> None:
        """Remove a flow's tuples from the known ones."""
        for flow_tuple in tuples:
            self._known[flow_tuple.family].delete(p.pack_tuple(flow_tuple))

    def set_owner(self, slot: int, owner: int) -> None:
        """Set the node that gets both directions of a flow. With 0 the director forwards it."""
        self._page.u8[p.SLOTS + slot * p.SLOT_BYTES + p.SLOT_OWNER] = owner

    def packets(self, slot: int) -> int:
        """Return how many packets of a known flow have been counted, modulo 2^32."""
        return self._page.u32[(p.SLOTS + slot * p.SLOT_BYTES) // 4]

    def stop_reason(self, slot: int) -> int:
        """Return why the program has stopped dispatching a flow (`STOP_SYN`, `STOP_UNUSUAL`), or
        0.
        """
        return self._page.u8[p.SLOTS + slot * p.SLOT_BYTES + p.SLOT_STOP]

    # -- owners

    def set_deadline(self, owner: int, until: float) -> None:
        """Allow dispatching to an owner until a time in seconds on the monotonic clock."""
        self._page.u64[(p.OWNERS + owner * p.OWNER_BYTES) // 8] = int(until * 1e9)

    def set_lanes(self, owner: int, headers: Sequence[bytes]) -> None:
        """Set the start of the Ethernet header for each lane to an owner, which selects its
        link.
        """
        first = (p.OWNERS + owner * p.OWNER_BYTES + p.OWNER_LANES) // 8
        for lane, header in enumerate(headers):
            self._page.u64[first + lane] = int.from_bytes(header[:8], sys.byteorder)


class AdmitTable:
    """The owner's BPF map and admit program, which accept the frames that a director
    dispatches.
    """

    def __init__(self, site: HandoffSettings) -> None:
        self._site = site
        self._page = _Page("hafw_admit", p.OWNER_PAGE_BYTES)
        self._name = f"{bpf.ADMIT_NAME}{site.group:x}"
        self._fd = load_admit_program(self._name, self._page.fd, site.tag)
        self._id = bpf.program_info(self._fd).id
        self._replace = AsRoot(self._replace_program, uses=[self._fd])

    def refresh(self) -> None:
        """Refresh the segments' interfaces in the map, and attach the program to links that lack
        it.

        It replaces the program of an earlier hafw-syncd.
        """
        for number, segment in enumerate(self._site.segments):
            mark = HANDOVER_MARK if segment.judged else 0
            row = struct.pack("=6sxxII", mac_bytes(segment.device), index_of(segment.device), mark)
            offset = p.SEGMENTS + number * p.SEGMENT_BYTES
            self._page.u8[offset : offset + p.SEGMENT_BYTES] = row
        for link, device in self._site.links.items():
            index = index_of(device)
            if index and (self._id, 0) not in bpf.query_tcx(index, bpf.TCX_INGRESS, device):
                self._replace(link)

    def _replace_program(self, link: str) -> None:
        """Remove the group's earlier admit programs from a link, and attach this one. Needs
        root.
        """
        device = self._site.links[link]
        index = index_of(device)
        bpf.tcx_remove_named(self._name, index, device)
        bpf.tcx_add(self._fd, index, bpf.TCX_INGRESS, device)

    def admit(self, director: int, until: float) -> None:
        """Accept dispatched frames from this director until a time on the monotonic clock."""
        self._page.u32[p.DIRECTOR // 4] = director
        self._page.u64[0] = int(until * 1e9)
