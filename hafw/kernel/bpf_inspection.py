"""The pinned maps of ``bpf/inspect.bpf.c``, which shares inspection among gateways (ADR 0025).

hafwd attaches the programs, and writes the state of the local engine into the page. hafw-syncd
writes what it knows about the other gateways. Whichever daemon comes first creates the page. The
number in a pin's name must change with its layout. All functions may raise KernelError.
"""

from __future__ import annotations

import mmap
import sys
from ctypes import Structure, c_uint8, c_uint32, c_uint64, sizeof

from hafw.base.flow import Tuple
from hafw.base.paths import NodePaths
from hafw.kernel import bpf
from hafw.kernel.bpf_tuple import PADDED_TUPLE_BYTES, pack_tuple

SLOTS = 256
LANES = 8
FLOWS_MAX = 1 << 18
DEPARTURES_MAX = 1 << 16
DEPARTURE_BYTES = 44
_NODES = 64
_LINKS = 8
_GROUPS = 16
_PAGE = "inspect-page-1"
_OWNERS = "inspect-owners-1"
_DEPARTURES = "inspect-departures-1"


class _Owner(Structure):
    """``struct owner``."""

    _fields_ = (
        ("deadline_ns", c_uint64),
        ("links", c_uint8 * LANES),
        ("flows", c_uint64),
        ("bytes", c_uint64),
    )


class _Group(Structure):
    """``struct group``. `director` is the node to which hafwd reports blocked connections."""

    _fields_ = (("slots", c_uint8 * SLOTS), ("owners", _Owner * _NODES), ("director", c_uint64))


class InspectionPage(Structure):
    """The programs' global variable.

    The local engine counts as working until `engine_until_ns` on the monotonic clock. `backlog` is
    the smoothed number of packets that wait for it.
    """

    _fields_ = (
        ("engine_until_ns", c_uint64),
        ("backlog", c_uint64),
        ("queue_ifindex", c_uint32),
        ("tag", c_uint8 * 3),
        ("node", c_uint8),
        ("link_ifindex", c_uint32 * _LINKS),
        ("macs", c_uint64 * _LINKS * _NODES),
        ("groups", _Group * _GROUPS),
    )


def open_page_map(paths: NodePaths) -> int:
    """Return a descriptor of the page's map."""
    size = sizeof(InspectionPage)
    return bpf.open_or_pin(paths.bpf / _PAGE, lambda: bpf.create_array("hafw_inspect", size))


def open_page(paths: NodePaths) -> InspectionPage:
    """Map the page into this process."""
    with bpf.closing(open_page_map(paths)) as fd:
        return InspectionPage.from_buffer(mmap.mmap(fd, sizeof(InspectionPage)))


def open_owners(paths: NodePaths) -> bpf.Map:
    """Open the map with the owner of each flow."""
    return bpf.Map("hafw_owners", "lru", PADDED_TUPLE_BYTES, 8, FLOWS_MAX, paths.bpf / _OWNERS)


def open_departures(paths: NodePaths) -> bpf.Map:
    """Open the map that tells how each diverted packet must leave."""
    sizes = PADDED_TUPLE_BYTES, DEPARTURE_BYTES, DEPARTURES_MAX
    return bpf.Map("hafw_departures", "lru", *sizes, paths.bpf / _DEPARTURES)


def remove_flow_maps(paths: NodePaths) -> None:
    """Unpin the two large maps. The page stays, because hafw-syncd has it open."""
    for name in (_OWNERS, _DEPARTURES):
        (paths.bpf / name).unlink(missing_ok=True)


def inspecting_node(paths: NodePaths, original: Tuple) -> int:
    """Return the id of the node to which this director last sent a flow's packets, or 0."""
    if not (paths.bpf / _OWNERS).exists():
        return 0
    owners = open_owners(paths)
    with bpf.closing(owners.fd):
        value = owners.get(pack_tuple(original).ljust(PADDED_TUPLE_BYTES, b"\0"))
    return int.from_bytes((value or b"")[:4], sys.byteorder)
