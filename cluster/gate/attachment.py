"""Attach the gate's programs to virtual MAC devices, verify them, and replace them. Shell.

======================== ==================================================================
pin in `NodePaths.bpf`   object
======================== ==================================================================
gate                     the map, one page of deadlines (`cluster.gate.deadlines`)
prog-G-in, prog-G-out    the two programs of group index G
link-DEVICE-in, -out     the tcx links that hold them on a virtual MAC device
======================== ==================================================================

A pinned link lives as long as its device, whatever happens to the daemons. Before a device is set
up, `attached` must confirm that both hooks run the gate.

Known limit: root can send through an AF_PACKET socket with PACKET_QDISC_BYPASS, which skips tc and
so the gate. The kernel's own ARP, ND and forwarding never do that.
"""

from __future__ import annotations

import os
import socket
from enum import Enum
from pathlib import Path

from cluster.gate.deadlines import GateWriter, leased_kept_out, pinned_map_id
from cluster.gate.program import Hook, is_equivalent, load_gate_program, program_name
from hafw.base.paths import NodePaths
from hafw.kernel import bpf


class HookState(Enum):
    """Whether the gate is the first program on one hook of a virtual MAC device."""

    GATE = "gate"
    ALWAYS_PASS = "always-pass"
    MISSING = "missing"
    SHADOWED = "shadowed"
    """Another program runs before the gate, and may let frames bypass it."""


def _program_pin(paths: NodePaths, group_index: int, hook: Hook) -> Path:
    """Return the path at which a group's program for one hook is pinned."""
    return paths.bpf / f"prog-{group_index}-{hook.word}"


def _link_pin(paths: NodePaths, ifname: str, hook: Hook) -> Path:
    """Return the path at which a device's tcx link for one hook is pinned."""
    return paths.bpf / f"link-{ifname}-{hook.word}"


def _pinned_program(paths: NodePaths, group_index: int, hook: Hook) -> bpf.ProgramInfo | None:
    """Return a group's pinned program, or None if there is none or it uses another map."""
    if (fd := bpf.open_pin_if_present(_program_pin(paths, group_index, hook))) is None:
        return None
    with bpf.closing(fd):
        program = bpf.program_info(fd)
    return program if pinned_map_id(paths) in program.map_ids else None


def hook_state(paths: NodePaths, group_index: int, ifname: str, hook: Hook) -> HookState:
    """Ask the kernel whether a group's gate runs on one hook of a device in this namespace.

    The result is GATE only if the group's pinned program runs first, uses the pinned map, and is
    held by a pinned link. A link that only a process holds would end with that process.
    """
    try:
        ifindex = socket.if_nametoindex(ifname)
    except OSError:
        return HookState.MISSING
    program = _pinned_program(paths, group_index, hook)
    link_fd = bpf.open_pin_if_present(_link_pin(paths, ifname, hook))
    if program is None or link_fd is None:
        if link_fd is not None:
            os.close(link_fd)
        return HookState.MISSING
    with bpf.closing(link_fd):
        link = bpf.link_info(link_fd)
    chain = bpf.query_tcx(ifindex, hook.value, ifname)
    if (program.id, link.id) not in chain:
        return HookState.MISSING
    if chain[0] != (program.id, link.id):
        return HookState.SHADOWED
    if program.name == program_name(hook, group_index, always_pass=False):
        return HookState.GATE
    return HookState.ALWAYS_PASS


def attached(paths: NodePaths, ifname: str, *, enforcing: bool = False) -> bool:
    """Return True if both hooks of a device in this namespace run a pinned gate program first.

    With `enforcing`, the drills' variant that never drops does not count.
    """
    good = {HookState.GATE} if enforcing else {HookState.GATE, HookState.ALWAYS_PASS}
    return any(
        all(hook_state(paths, group_index, ifname, hook) in good for hook in Hook)
        for group_index in pinned_groups(paths)
    )


def attach(
    paths: NodePaths, group_index: int, ifname: str, ifindex: int, *, always_pass: bool = False
) -> bool:
    """Attach and pin a group's programs on both hooks of a device. Return True on any change.

    A hook that is already correct is not touched. Any other hook is briefly without a program, so
    the device should be down. Raises KernelError.
    """
    changed = False
    want = HookState.ALWAYS_PASS if always_pass else HookState.GATE
    for hook in Hook:
        program_fd, fresh = _ensure_program(paths, group_index, hook, always_pass=always_pass)
        with bpf.closing(program_fd):
            if not fresh and hook_state(paths, group_index, ifname, hook) is want:
                continue
            changed = True
            _detach_and_unpin(_link_pin(paths, ifname, hook))
            link_fd = bpf.tcx_attach(program_fd, ifindex, hook.value, ifname)
            with bpf.closing(link_fd):
                bpf.pin(link_fd, _link_pin(paths, ifname, hook))
    return changed


def _ensure_program(
    paths: NodePaths, group_index: int, hook: Hook, *, always_pass: bool
) -> tuple[int, bool]:
    """Open a group's pinned program, after pinning a new one if it was missing or outdated.

    Return the descriptor, and whether the program is new."""
    if (fresh_fd := _load_if_outdated(paths, group_index, hook, always_pass=always_pass)) is None:
        return bpf.open_pin(_program_pin(paths, group_index, hook)), False
    _pin_program(paths, group_index, hook, fresh_fd)
    return fresh_fd, True


def _load_if_outdated(
    paths: NodePaths, group_index: int, hook: Hook, *, always_pass: bool
) -> int | None:
    """Load this release's program and return it, or None if the pinned one is equivalent."""
    pinned = _pinned_program(paths, group_index, hook)
    with bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd:
        gate_id = bpf.map_id(gate_fd)
        fresh_fd = load_gate_program(hook, group_index, gate_fd, always_pass=always_pass)
    if pinned is None or not is_equivalent(pinned, bpf.program_info(fresh_fd), gate_id):
        return fresh_fd
    os.close(fresh_fd)
    return None


def _pin_program(paths: NodePaths, group_index: int, hook: Hook, program_fd: int) -> None:
    """Pin a program for a group and hook, atomically replacing the previous pin."""
    temporary = paths.bpf / "new-program"
    temporary.unlink(missing_ok=True)
    bpf.pin(program_fd, temporary)
    temporary.rename(_program_pin(paths, group_index, hook))


def upgrade_programs(paths: NodePaths) -> bool:
    """Replace gate programs of another build with this build's, while the devices stay up.

    The map and the links stay, so an open gate loses no frame and a closed one lets none through.
    Return True if a program was replaced."""
    changed = False
    for group_index, hook in pinned_gates(paths):
        if (fd := _load_if_outdated(paths, group_index, hook, always_pass=False)) is not None:
            with bpf.closing(fd):
                replace_program(paths, group_index, hook, fd)
            changed = True
    return changed


def pinned_gates(paths: NodePaths) -> list[tuple[int, Hook]]:
    """Return the group index and hook of each pinned gate program, without the drills' variant."""
    return [
        (group_index, hook)
        for group_index in pinned_groups(paths)
        for hook in Hook
        if (program := _pinned_program(paths, group_index, hook)) is not None
        and program.name == program_name(hook, group_index, always_pass=False)
    ]


def replace_program(paths: NodePaths, group_index: int, hook: Hook, program_fd: int) -> None:
    """Switch one hook of all devices of a group to another program, each atomically, and pin it.

    If this is interrupted, every device still has a gate, and the next call completes it."""
    name = bpf.program_info(program_fd).name
    for ifname in pinned_devices(paths):
        if (link_fd := bpf.open_pin_if_present(_link_pin(paths, ifname, hook))) is None:
            continue
        with bpf.closing(link_fd):
            link = bpf.link_info(link_fd)
            current = bpf.program_by_id(link.program_id)
            if link.ifindex and current is not None and current.name == name:
                bpf.update_link(link_fd, program_fd, ifname)
    _pin_program(paths, group_index, hook, program_fd)


def _detach_and_unpin(path: Path) -> None:
    """Detach a pinned link from its device and remove the pin, if it exists."""
    fd = bpf.open_pin_if_present(path)
    if fd is None:
        return
    with bpf.closing(fd):
        # A process may hold the link too, so removing the pin might not detach it.
        bpf.detach_link(fd)
    path.unlink(missing_ok=True)


def pinned_groups(paths: NodePaths) -> list[int]:
    """Return the indexes of the groups that have pinned programs."""
    found = {path.name.split("-")[1] for path in paths.bpf.glob("prog-*-*")}
    return sorted(int(text) for text in found if text.isdigit())


def pinned_devices(paths: NodePaths) -> list[str]:
    """Return the names of the devices that have pinned links, even if a device no longer
    exists.
    """
    return sorted(
        {path.name.removeprefix("link-").rpartition("-")[0] for path in paths.bpf.glob("link-*")}
    )


def forget_device(paths: NodePaths, ifname: str) -> None:
    """Detach the gate from a device and remove its link pins. The device must be down or gone."""
    for hook in Hook:
        _detach_and_unpin(_link_pin(paths, ifname, hook))


def forget_group(paths: NodePaths, group_index: int) -> None:
    """Close a group's gate and unpin its programs. Raises StateError if hafw-leased is running."""
    with leased_kept_out(paths):
        writer = GateWriter.open(paths)
        try:
            writer.store(group_index, announce_ns=0, accept_ns=0)
        finally:
            writer.close()
    for hook in Hook:
        _program_pin(paths, group_index, hook).unlink(missing_ok=True)


def programs_current(paths: NodePaths, group_index: int, *, always_pass: bool) -> bool:
    """Return True if both pinned programs of a group are equivalent to this release's."""
    for hook in Hook:
        if _pinned_program(paths, group_index, hook) is None:
            return False
        fresh_fd = _load_if_outdated(paths, group_index, hook, always_pass=always_pass)
        if fresh_fd is not None:
            os.close(fresh_fd)
            return False
    return True


def forget_all(paths: NodePaths) -> None:
    """Remove all of a node's pins and their directory. Its virtual MAC devices must be gone."""
    for ifname in pinned_devices(paths):
        forget_device(paths, ifname)
    for pin in sorted(paths.bpf.iterdir()):
        pin.unlink()
    paths.bpf.rmdir()
