"""Find the VRIDs that other routers use on the segments, and propose a free one."""

from __future__ import annotations

import hashlib
import os
import select
import socket
import time
from collections.abc import Container, Iterable, Mapping
from contextlib import ExitStack, suppress
from itertools import chain
from typing import NoReturn

from hafw.base.errors import RefusedError, StateError
from hafw.base.process.privileges import NOBODY_ID, User, drop_privileges
from hafw.kernel.claims import (
    ADVERTISEMENT_MACS,
    FRAME_BYTES,
    VridClaim,
    claim_filter,
    parse_claim,
    vrid_of,
)
from hafw.kernel.tap import bind_tap, open_tap
from hafw.tools.setup.plan import Address

LISTEN_S = 3.0
"""VRRP and CARP routers advertise about once a second, unless they are configured otherwise."""
VRIDS = range(1, 256)
_UNCOMMON = range(101, 250)
"""Manuals and examples use small or round numbers, and keepalived's use 51."""


def propose_vrid(vips: Iterable[Address], used: Container[int]) -> int:
    """Return a VRID that is not in use. Raises RefusedError if there is none.

    The search starts at a hash of the VIPs. The same answers thus give the same file, and two
    clusters on one segment probably differ even if neither runs yet.
    """
    digest = hashlib.sha256(" ".join(sorted(map(str, vips))).encode()).digest()
    start = int.from_bytes(digest) % len(_UNCOMMON)
    for vrid in chain(_UNCOMMON[start:], _UNCOMMON[:start], VRIDS):
        if vrid not in used:
            return vrid
    raise RefusedError("every VRID is in use on these segments: choose one with --vrid")


def listen_for_vrids(
    devices: Iterable[str],
    seconds: float = LISTEN_S,
    vips: Mapping[tuple[str, Address], int] | None = None,
) -> frozenset[int]:
    """Return the VRIDs in the advertisements and virtual MACs that arrive on these interfaces.

    `vips` maps pairs of an interface and an address to the VRID that a claim to them stands for.
    A child process parses the frames as the user nobody. Raises OSError or StateError.
    """
    vips = vips or {}
    program = claim_filter(VRIDS, (address for _, address in vips))
    with ExitStack() as stack:
        taps = []
        for device in devices:
            tap = stack.enter_context(open_tap(program))
            if bind_tap(tap, device, ADVERTISEMENT_MACS):
                taps.append(tap)
        if not taps:
            return frozenset()
        own_end, child_end = (stack.enter_context(end) for end in socket.socketpair())
        if not (pid := os.fork()):
            _listen_without_root(taps, child_end, seconds, vips)
        child_end.close()
        found = own_end.recv(len(VRIDS), socket.MSG_WAITALL)
        if os.waitpid(pid, 0)[1]:
            raise StateError("the process that listens as the user nobody has failed")
    return frozenset(found)


def _listen_without_root(
    taps: list[socket.socket],
    parent: socket.socket,
    seconds: float,
    vips: Mapping[tuple[str, Address], int],
) -> NoReturn:
    """Give up root, listen, send the parent one byte for each VRID, and end the process."""
    code = 1
    try:
        drop_privileges(User("nobody", NOBODY_ID, NOBODY_ID))
        found = set()
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            for tap in select.select(taps, [], [], left_s)[0]:
                with suppress(OSError):  # The interface has gone down.
                    frame, (device, *_) = tap.recvfrom(FRAME_BYTES)
                    if claim := parse_claim(frame):
                        found.add(vips.get((device, claim.address), 0))
                        found.add(
                            claim.vrid if isinstance(claim, VridClaim) else vrid_of(claim.mac)
                        )
        parent.sendall(bytes(found - {0}))
        code = 0
    finally:
        os._exit(code)
