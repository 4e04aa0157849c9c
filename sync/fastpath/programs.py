"""Load and attach the programs of ``bpf/fast_path.bpf.c``, and access their maps. Shell.

The programs end with this process, and all packets then take the slow path. Only the constructor
needs root. All methods may raise KernelError.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from ctypes import c_uint8, c_uint32, c_uint64
from enum import IntEnum
from functools import partial
from itertools import islice

from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.base.paths import NodePaths
from hafw.config.providers import LINE_PREFIX
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.bpf_tuple import PADDED_TUPLE_BYTES, TUPLE_BYTES, pack_tuple, unpack_tuple
from hafw.kernel.device_list import index_of

CPUS = 64
REVIEW_TUPLES_MAX = 256
FILTER_BYTES = 16384
DIRECTION_BYTES = 160
REPORT_BYTES = 48
COUNTS_BYTES = 32
REPORTS_MAX = 4096
"""The length of the report queue. A TCP flow that finds it full is sampled again later."""

# These are offsets in ``struct direction``.
_IS_REPLY_OFFSET = 40
_HAS_CLOSED_OFFSETS = (66, 90)
_PEER_OFFSET = 0
_PREROUTING = 0
_PRIORITIES = range(-250, -234)
"""After reassembly and the ruleset's source checks (-300), and before conntrack (-200)."""
_SAVED_COUNTS_PIN = "fast-saved-"
_REVIEW_FRAME_BYTES = 16
"""The review ignores its frame, but a test run needs an Ethernet header."""


class Report(IntEnum):
    """What the programs ask hafw-syncd to do with a TCP flow's conntrack entry."""

    OFFLOAD = 0
    DRIFT = 1
    RESET = 2
    ORPHAN = 3
    REUSED = 4
    CLOSE = 5


class Page(ctypes.Structure):
    """The memory that hafw-syncd shares with the programs: ``struct fast_page``."""

    _fields_ = (
        ("deadline_ns", c_uint64),
        ("life_ns", c_uint64),
        ("generation", c_uint32),
        ("groups", c_uint32),
        ("udp_sample", c_uint32),
        ("tcp_sample", c_uint32),
        ("udp_timeout_ms", c_uint32),
        ("tcp_timeout_ms", c_uint32),
        ("unacknowledged_timeout_ms", c_uint32),
        ("keeps_counts", c_uint32),
        ("is_draining", c_uint32),
        ("_padding_1", c_uint8 * 12),
        ("created", c_uint64),
        ("released", c_uint64),
        ("no_room", c_uint64),
        ("invalid", c_uint64),
        ("is_waiting", c_uint64),
        ("_padding_2", c_uint8 * 24),
        ("cpus", c_uint64 * (8 * CPUS)),
        ("review_offset", c_uint32),
        ("_padding_3", c_uint8 * 60),
        ("review_tuples", c_uint8 * ((REVIEW_TUPLES_MAX + 1) * PADDED_TUPLE_BYTES)),
        ("filter", c_uint8 * FILTER_BYTES),
    )


def remove_pins(paths: NodePaths, *, keep: str = "") -> None:
    """Remove what an earlier hafw-syncd has pinned, except for the pin called `keep`."""
    for pin in (paths.fast_counts, *paths.bpf.glob(f"{_SAVED_COUNTS_PIN}*")):
        if pin.name != keep:
            pin.unlink(missing_ok=True)


class FastPrograms:
    """The loaded programs of the fast path, with their maps. Nothing is forwarded until the page
    has a deadline and groups.

    The constructor also raises StateError. With `keeps_counts`, the counts of flows are saved
    until accounting fetches them.
    """

    def __init__(self, paths: NodePaths, flows_max: int, *, keeps_counts: bool) -> None:
        self._links: dict[tuple[str, int], int] = {}
        self._window_links: dict[int, int] = {}
        with ExitStack() as stack:
            stack.callback(self._detach_window_check)
            self._stack = stack
            self._load(paths, flows_max, keeps_counts)
            self._stack = stack.pop_all()

    def _own(self, fd: int) -> int:
        """Return a descriptor after registering it for `close`."""
        return self._stack.enter_context(bpf.closing(fd))

    def _load(self, paths: NodePaths, flows_max: int, keeps_counts: bool) -> None:
        """Create the maps, load the programs, and attach the window check."""
        size = ctypes.sizeof(Page) + -ctypes.sizeof(Page) % mmap.PAGESIZE
        page_fd = self._own(bpf.create_array("hafw_fast_page", size))
        self.page = Page.from_buffer(mmap.mmap(page_fd, size))
        self.page.keeps_counts = keeps_counts
        self._flows: dict[int, bpf.Map] = {}
        for family, key_bytes in TUPLE_BYTES.items():
            table = bpf.Map("hafw_fast_flows", "hash", key_bytes, DIRECTION_BYTES, 2 * flows_max)
            self._own(table.fd)
            self._flows[family] = table
        self._reports = bpf.Map("hafw_fast_queue", "queue", 0, REPORT_BYTES, REPORTS_MAX)
        self._own(self._reports.fd)
        self.waker = bpf.Waker("hafw_fast_wake")
        maps = {
            "wakeups": self._own(self.waker.fileno()),
            "flows4": self._flows[AF_INET].fd,
            "flows6": self._flows[AF_INET6].fd,
            "reports": self._reports.fd,
            "counts": self._own(_open_saved_counts(paths, flows_max if keeps_counts else 1)),
        }
        load = partial(load_compiled, "fast_path", page=page_fd, maps=maps)
        self._forward = self._own(load("hafw_fast_forward", "hafw_fast_path"))
        self._learn = self._own(load("hafw_fast_learn", "hafw_fast_learn"))
        review_fd = self._own(load("hafw_fast_review", "hafw_fast_sweep"))
        self._review = bpf.RepeatedRun(review_fd, _REVIEW_FRAME_BYTES)
        self._review_tuples = memoryview(self.page.review_tuples).cast("B")
        self._window_check = self._own(load("hafw_fast_windows", "hafw_fast_tcp", netfilter=True))
        self._attach_window_check()
        with bpf.closing(load("hafw_fast_counts", "hafw_fast_count")) as fd:
            bpf.pin(fd, paths.fast_counts)

    def _attach_window_check(self) -> None:
        """Attach the netfilter program in each family that lacks it."""
        # NFPROTO_IPV4 and NFPROTO_IPV6 have the numbers of the address families.
        for family in TUPLE_BYTES.keys() - self._window_links.keys():
            self._window_links[family] = bpf.netfilter_attach_free(
                self._window_check, family, _PREROUTING, _PRIORITIES
            )

    def _detach_window_check(self) -> None:
        """Detach the netfilter program."""
        while self._window_links:
            os.close(self._window_links.popitem()[1])

    @property
    def interfaces(self) -> set[str]:
        """The interfaces to which a program is attached."""
        return {name for name, _ in self._links}

    @property
    def checks_windows(self) -> bool:
        """Whether the netfilter program is attached."""
        return bool(self._window_links)

    def close(self) -> None:
        """Detach the programs, and close them and their maps."""
        while self._links:
            os.close(self._links.popitem()[1])
        self._stack.close()

    def attach_next(self, ingress: Collection[str], egress: Collection[str]) -> bool:
        """Attach a program to one of these interfaces that lacks it, or detach it from another.

        Each change takes the kernel some milliseconds, hence one per call. Return False if there
        was nothing to do. The window check is attached first, and detached last.
        """
        wanted = [(name, bpf.TCX_EGRESS) for name in egress]
        wanted += [(name, bpf.TCX_INGRESS) for name in ingress]
        for (name, hook), link in self._links.items():
            if (name, hook) not in wanted or bpf.link_info(link).ifindex != (index_of(name) or -1):
                os.close(self._links.pop((name, hook)))
                return True
        if wanted:
            self._attach_window_check()
        elif not self.tuples:
            self._detach_window_check()
        for name, hook in wanted:
            if (name, hook) not in self._links and (index := index_of(name)):
                # Forwarding comes after the gate. Learning comes before the program that rewrites
                # the source MAC, which must decide about each packet by the gate's deadline.
                # A provider's line has the gate on both hooks, and the gate must stay first.
                learns = hook == bpf.TCX_EGRESS
                program = self._learn if learns else self._forward
                first = learns and not name.startswith(LINE_PREFIX)
                self._links[name, hook] = bpf.tcx_attach(program, index, hook, name, first=first)
                return True
        return False

    def reports(self, most: int) -> list[tuple[Report, Tuple]]:
        """Remove and return the oldest reports. If there is none, the next signals `waker`."""
        if self.page.is_waiting:
            return []
        if reports := self._pop_reports(most):
            return reports
        self.waker.clear()
        self.page.is_waiting = True
        if reports := self._pop_reports(most):  # These may have come before the flag was set.
            self.page.is_waiting = False
        return reports

    def _pop_reports(self, most: int) -> list[tuple[Report, Tuple]]:
        """Remove and decode the oldest reports."""
        return [
            (Report(int.from_bytes(packed[PADDED_TUPLE_BYTES:][:4], sys.byteorder)), flow_tuple)
            for packed in islice(iter(self._reports.pop, None), most)
            if (flow_tuple := unpack_tuple(packed)) is not None
        ]

    def knows(self, one: Tuple) -> bool:
        """Return whether the fast path has a flow with this tuple in either direction."""
        return self._flows[one.family].get(pack_tuple(one)) is not None

    def is_open(self, one: Tuple) -> bool:
        """Return whether the fast path has this TCP tuple, and its sender has not closed it."""
        flows = self._flows[one.family]
        key = pack_tuple(one)
        if (direction := flows.get(key)) is None:
            return False
        is_reply = direction[_IS_REPLY_OFFSET]
        reply = direction if is_reply else flows.get(direction[_PEER_OFFSET:][: len(key)])
        return reply is not None and not reply[_HAS_CLOSED_OFFSETS[is_reply]]

    def review(self, tuples: Sequence[Tuple]) -> None:
        """Compare these flows with their conntrack entries at once."""
        self._run_review(b"".join(map(pack_tuple, tuples)), len(tuples))

    def sweep(self) -> Iterator[int]:
        """Review all flows, one batch for each item. An item is the number of tuples in it."""
        for family, table in self._flows.items():
            for keys in table.key_batches(REVIEW_TUPLES_MAX):
                count = len(keys) // TUPLE_BYTES[family]
                self._run_review(keys, count)
                yield count

    def _run_review(self, packed: bytes, count: int) -> None:
        """Run the review program once for each of the packed tuples."""
        assert count <= REVIEW_TUPLES_MAX, count
        if count:
            self._review_tuples[: len(packed)] = packed
            self.page.review_offset = 0
            self._review.run(repeat=count)

    @property
    def tuples(self) -> int:
        """The number of tuples in the maps. A flow has two."""
        return max(0, int(self.page.created - self.page.released))

    def packets(self) -> tuple[int, int]:
        """Return how many IP packets to a virtual MAC have gone fast, and how many slow."""
        return sum(self.page.cpus[0::8]), sum(self.page.cpus[1::8])


def _open_saved_counts(paths: NodePaths, entries: int) -> int:
    """Return the pinned map of the counts that accounting has yet to fetch, or a new one."""
    pin = paths.bpf / f"{_SAVED_COUNTS_PIN}{entries}"
    remove_pins(paths, keep=pin.name)
    if (fd := bpf.open_pin_if_present(pin)) is None:
        fd = bpf.Map("hafw_fast_saved", "lru", PADDED_TUPLE_BYTES, COUNTS_BYTES, entries).fd
        bpf.pin(fd, pin)
    return fd
