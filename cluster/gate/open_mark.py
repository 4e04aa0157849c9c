"""Attach the gate to interfaces that hafw did not create, such as tunnels. Shell.

A virtual MAC device drops all frames while its group is held elsewhere. A tunnel or a segment's
own interface cannot, because traffic for the node itself (ssh, routing protocols) must come in on
a BACKUP too. So ``bpf/open_mark.bpf.c`` writes the group's state into the packet's mark, and the
ruleset decides after routing (`hafw.policy.compiler.cluster_rules`):

========================= =========================================================================
mark                      state of the group on this node
========================= =========================================================================
`GATE_OPEN_MARK`          ACTIVE; the ruleset removes the mark again
`GATE_HANDOVER_MARK`      in a planned handover: no new connections, as on virtual MAC devices
any other                 held elsewhere, or the program is not attached: nothing is forwarded
========================= =========================================================================

The program is attached without a link or a pin, so it lives as long as its interface and outlives
every daemon. A recreated interface is closed until the program is attached again. All functions
work in the caller's network namespace and may raise KernelError.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack

from cluster.gate.deadlines import pinned_map_id
from cluster.gate.program import OPEN_MARK_PREFIX, is_equivalent, load_open_mark_program
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.gated_devices import name_matches
from hafw.kernel import bpf


def mark_open(paths: NodePaths, wanted: Mapping[str, int]) -> list[str]:
    """Attach the open-mark program to the wanted interfaces, and remove it from all others.

    `wanted` maps interface names, which may end in a wildcard, to group indexes. Return the names
    of the interfaces that changed. Raises StateError if the program is not installed."""
    changed = []
    programs: dict[int, int] = {}
    with ExitStack() as descriptors:
        for ifindex, name in socket.if_nameindex():
            group = next(
                (index for names, index in wanted.items() if name_matches(names, name)), None
            )
            if group is not None and group not in programs:
                with bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd:
                    fd = load_open_mark_program(group, gate_fd)
                programs[group] = descriptors.enter_context(bpf.closing(fd))
            try:
                if _set_program(paths, ifindex, name, None if group is None else programs[group]):
                    changed.append(name)
            except KernelError as error:
                if error.errno != errno.ENODEV:  # The interface has disappeared meanwhile.
                    raise
    return changed


def attached_programs(ifindex: int, name: str) -> Iterator[tuple[int, bpf.ProgramInfo]]:
    """Yield a descriptor and the description of each open-mark program on an interface.

    A descriptor is closed when the iteration continues."""
    for program_id, link_id in bpf.query_tcx(ifindex, bpf.TCX_INGRESS, name):
        if not link_id:
            with bpf.closing(bpf.open_program(program_id)) as fd:
                if (info := bpf.program_info(fd)).name.startswith(OPEN_MARK_PREFIX):
                    yield fd, info


def _set_program(paths: NodePaths, ifindex: int, name: str, wanted_fd: int | None) -> bool:
    """Leave an interface with only the wanted open-mark program, or with none if that is None.

    An equivalent program stays, and another one is replaced atomically. Return True if anything
    changed."""
    changed = False
    missing_fd = wanted_fd
    for fd, info in attached_programs(ifindex, name):
        if missing_fd is None:
            bpf.tcx_remove(fd, ifindex, bpf.TCX_INGRESS, name)
            changed = True
        elif not is_equivalent(info, bpf.program_info(missing_fd), pinned_map_id(paths)):
            bpf.tcx_replace(fd, missing_fd, ifindex, bpf.TCX_INGRESS, name)
            changed = True
        missing_fd = None
    if missing_fd is not None:
        bpf.tcx_add(missing_fd, ifindex, bpf.TCX_INGRESS, name)
        changed = True
    return changed
