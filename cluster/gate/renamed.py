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
import struct
from collections.abc import Collection
from pathlib import Path

from hafw.base.paths import NodePaths
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled

_PINS = {2: "renamed-4", 10: "renamed-6"}
"""By NFPROTO_IPV4 and NFPROTO_IPV6."""
_FORWARD = 2
_PRIORITIES = range(-398, -300)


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
        with bpf.closing(load_blocking_program(indexes)) as fd:
            link_fd = bpf.netfilter_attach_free(fd, family, _FORWARD, _PRIORITIES)
        with bpf.closing(link_fd):
            pin.unlink(missing_ok=True)
            bpf.pin(link_fd, pin)
    return True


def load_blocking_program(indexes: Collection[int]) -> int:
    """Load the program that drops packets from or to these interfaces. Return its descriptor."""
    entries = {struct.pack("=I", index): b"\0" for index in indexes}
    with bpf.closing(bpf.create_hash("hafw_renamed", entries)) as fd:
        return load_compiled(
            "renamed", "hafw_block_renamed", _name(indexes), maps={"blocked": fd}, netfilter=True
        )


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
