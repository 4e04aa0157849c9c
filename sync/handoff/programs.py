"""The data that hafw-syncd shares with the BPF programs of a balanced group. Pure.

``bpf/dispatch.bpf.c`` runs on the director and sends the packets of handed-off flows over a link.
``bpf/admit.bpf.c`` receives them on the owner. The offsets here are those of their structures.

A dispatch address is ``L6:TT:TT:TT:NN:SS``: the link's number, the group's tag, the director's id
and the segment's number.

The director's page (``struct director_page``), in the machine's byte order:

================== ================================================================================
`REPORT_FROM`      u32: the packets in one direction from which a tuple is reported
`LINKS` + 4 l      u32: the interface index of link l
`OWNERS` + 128 n   u64: the deadline of node n, in ns on CLOCK_MONOTONIC. At +64 follow `LANES`
                   variants of the first 8 bytes of a frame to it. A flow's slot selects its lane
`SLOTS` + 8 s      the known flow in slot s: u32 packets, u8 owner, u8 reason why it is stopped
================== ================================================================================

The owner's page (``struct owner_page``) has a u64 deadline and the u32 id of the director. At
`SEGMENTS` + 16 s is the MAC address of segment s, at +8 its interface index, and at +12 the mark
for its packets.
"""

from __future__ import annotations

import msgspec

from hafw.kernel.bpf_tuple import TUPLE_BYTES as TUPLE_BYTES
from hafw.kernel.bpf_tuple import pack_tuple as pack_tuple
from hafw.kernel.bpf_tuple import unpack_tuple as unpack_tuple

FLOWS_MAX = 1 << 17
LANES = 8
SEGMENTS_MAX = 256
REPORT_FROM = 0
LINKS = 64
OWNERS = 1024
SLOTS = 16384
OWNER_BYTES = 128
OWNER_LANES = 64
SLOT_BYTES = 8
SLOT_OWNER = 4
SLOT_STOP = 5
DIRECTOR_PAGE_BYTES = SLOTS + FLOWS_MAX * SLOT_BYTES
DIRECTOR = 8
SEGMENTS = 64
SEGMENT_BYTES = 16
OWNER_PAGE_BYTES = 8192
STOP_SYN = 1
STOP_UNUSUAL = 2
COUNTER_BYTES, COUNTER_SEGMENT = 12, 8
"""The size of ``struct tuple_counter``, and the offset of its segment number."""
PROBE, PROBE_BACK = 0x88B5, 0x88B6
"""The ethertypes of link probes, from IEEE 802's range for local experiments. A probe's payload
begins with the Ethernet header for its way back.
"""


class Maps(msgspec.Struct, frozen=True):
    """The descriptors of the maps that the dispatch program uses.

    `known` has a map for each family, from tuple to slot. `young` maps an unknown tuple, padded to
    40 bytes, to its ``struct tuple_counter``. `reports` is the queue of busy unknown tuples.
    """

    page: int
    known: dict[int, int]
    young: int
    reports: int


def dispatch_address(tag: bytes, director: int, *, link: int = 0, segment: int = 0) -> bytes:
    """Build the source MAC address that marks a frame as dispatched by this group's director."""
    return bytes((link << 4 | 6, *tag, director, segment))
