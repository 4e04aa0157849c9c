"""Stop forwarding through interfaces of segments and links that have been renamed. Shell.

The ruleset knows interfaces by name. Under another name an interface is in no zone, so the rules
that drop its zone's packets miss it, while a rule from `any` to `any` still accepts them. A BPF
program at netfilter's forward hook therefore drops what enters or leaves by such an interface.
Traffic to and from the node itself is not affected.

The pins ``renamed-4`` and ``renamed-6`` in `NodePaths.bpf` exist only while there is such an
interface. All functions work in the caller's network namespace and may raise KernelError.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from pathlib import Path

from cluster.gate.own_packets import kernel_offsets
from hafw.kernel import bpf
from hafw.kernel.bpf_assembler import (
    Insn,
    Label,
    assemble,
    exit_,
    jump_equal,
    load32,
    load64,
    mov_imm,
)
from hafw.paths import NodePaths

_PINS = {2: "renamed-4", 10: "renamed-6"}
"""By NFPROTO_IPV4 and NFPROTO_IPV6."""
_FORWARD = 2
_PRIORITIES = range(-398, -300)
_ACCEPT, _DROP = 1, 0
_R0, _R1, _R6 = 0, 1, 6


def blocks_exactly(paths: NodePaths, indexes: Collection[int]) -> bool:
    """Return whether forwarding is blocked for these interface indexes and for no others."""
    wanted = _name(indexes) if indexes else None
    return all(_attached_name(paths.bpf / pin) == wanted for pin in _PINS.values())


def block_forwarding(paths: NodePaths, indexes: Collection[int]) -> bool:
    """Block forwarding for exactly these interface indexes. Return whether anything changed."""
    if blocks_exactly(paths, indexes):
        return False
    for family, name in _PINS.items():
        pin = paths.bpf / name
        if not indexes:
            pin.unlink(missing_ok=True)
            continue
        with bpf.closing(
            bpf.load_program(_name(indexes), _program(indexes), netfilter=True)
        ) as fd:
            link_fd = bpf.netfilter_attach_free(fd, family, _FORWARD, _PRIORITIES)
        with bpf.closing(link_fd):
            pin.unlink(missing_ok=True)
            bpf.pin(link_fd, pin)
    return True


def _name(indexes: Collection[int]) -> str:
    """Return the program's name, which contains a hash of the blocked interface indexes."""
    return f"hafw_{hashlib.sha256(str(sorted(indexes)).encode()).hexdigest()[:10]}"


def _attached_name(pin: Path) -> str | None:
    """Return the name of the program behind a pinned link, or None if there is no such pin."""
    if not pin.exists():
        return None
    with bpf.closing(bpf.open_pin(pin)) as link_fd:
        program = bpf.program_by_id(bpf.link_info(link_fd).program_id)
    return "" if program is None else program.name


def _program(indexes: Collection[int]) -> bytes:
    at = kernel_offsets()
    code: list[Insn | Label] = [load64(_R6, _R1, 0)]  # struct bpf_nf_ctx: state, skb.
    for side in ("in", "out"):
        code.append(load64(_R1, _R6, at["nf_hook_state", side]))
        code.append(load32(_R1, _R1, at["net_device", "ifindex"]))
        code += [jump_equal(_R1, index, "drop") for index in sorted(indexes)]
    code += [mov_imm(_R0, _ACCEPT), exit_(), Label("drop"), mov_imm(_R0, _DROP), exit_()]
    return assemble(code)
