"""Ask the fast path what it has forwarded of a flow, which conntrack has not counted. Shell.

hafw-syncd pins the program ``hafw_fast_counts`` (``bpf/fast_path.bpf.c``). A query is a test run
of that program on a frame that holds a ``struct query``.
"""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

from hafw.base.flow import Tuple
from hafw.base.paths import NodePaths
from hafw.kernel import bpf
from hafw.kernel.bpf_tuple import pack_tuple

_QUERY = struct.Struct("=16x40sI36x")
_ANSWER = struct.Struct("=60xI4Q")
_BOTH_DIRECTIONS = 0b11


class FastCounts(NamedTuple):
    """The traffic of one flow that has bypassed conntrack."""

    packets: int
    reply_packets: int
    octets: int
    reply_octets: int
    directions: int
    """One bit for each direction whose packets go fast now. Bit 0 is the original direction."""

    @property
    def is_fast(self) -> bool:
        """Whether the packets of both directions go fast now."""
        return self.directions == _BOTH_DIRECTIONS


class FastFlows:
    """A reader of the fast path's counters. It owns the program's descriptor."""

    def __init__(self, program_fd: int) -> None:
        self._fd = program_fd
        self._query = bpf.RepeatedRun(program_fd, _QUERY.size)

    @classmethod
    def open(cls, paths: NodePaths) -> FastFlows | None:
        """Return a reader, or None if the node has no fast path. Raises KernelError."""
        fd = bpf.open_pin_if_present(paths.fast_counts)
        return None if fd is None else cls(fd)

    def counts(self, original: Tuple, *, reset: bool = False) -> FastCounts:
        """Return a flow's counts since they were last reset. Raises KernelError."""
        query = self._query
        _QUERY.pack_into(query.frame, 0, pack_tuple(original), reset)
        query.run()
        directions, packets, replies, octets, reply_octets = _ANSWER.unpack(query.frame)
        return FastCounts(packets, replies, octets, reply_octets, directions)

    def close(self) -> None:
        """Close the program's descriptor."""
        os.close(self._fd)
