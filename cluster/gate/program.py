"""The layout of the gate's map, and how the gate's programs are named, loaded and recognised.

Every virtual MAC device has one program on tc ingress and one on tc egress (``bpf/gate.bpf.c``).
Both compare the kernel's CLOCK_BOOTTIME with an absolute deadline of the device's group, in a
one-page array that the lease loop has mapped. A renewal is an 8-byte store. When a deadline
passes, the gate closes although no process runs, and a late store only stores a past time.

The map is an ARRAY with one value of `MAP_BYTES`, in the machine's byte order (``bpf/gate.h``):

====== ============= =====================================================================
offset field         meaning
====== ============= =====================================================================
0      u64 magic     `MAGIC`, "hafwgate"
8      u64 version   `VERSION`
16     u64 flags     bit 0 `FLAG_ALWAYS_PASS`: a drill attached programs that never drop
g*64   u64 announce  group g (1..15): egress is open until this time in ns; 0 closes it
+8     u64 accept    ingress is open until this time
+16    u64 drops in  frames dropped at ingress since the map was created
+24    u64 drops out frames dropped at egress
+32    u64 handover  unicast frames that came in after announce and before accept
+40    u64 own       the node's own packets from a VIP, dropped by `cluster.gate.own_packets`
+48    u64 term      the epoch in which this node became ACTIVE, or 0
+56    u64 epoch     the newest known epoch (`cluster.leased.role_publisher`)
====== ============= =====================================================================

Invariant: a frame goes out only if ``now < announce``, and comes in only if ``now < accept``. A
frame that comes in after the announce deadline, during a handover or a stand-in, gets
`GATE_HANDOVER_MARK`. A rule in the cluster table drops new connections with that mark, so that two
nodes never allocate NAT ports at the same time.
"""

from __future__ import annotations

import struct
from enum import Enum

from hafw.base.flow import HANDOVER_MARK, OPEN_MARK
from hafw.kernel.bpf import ProgramInfo
from hafw.kernel.bpf_loader import load_compiled

GATE_HANDOVER_MARK = HANDOVER_MARK
"""The mark of a packet that came in after the announce deadline and before the accept deadline."""
GATE_OPEN_MARK = OPEN_MARK
"""The mark of a packet that came in on an interface such as a tunnel while the gate was open."""
MAGIC = 0x6574_6167_7766_6168
VERSION = 1
FLAG_ALWAYS_PASS = 1
MAP_BYTES = 4096
SLOT_BYTES = 64
GROUP_INDEX_MAX = 15

FLAGS = 16
ANNOUNCE = 0
ACCEPT = 8
DROPPED_IN = 16
DROPPED_OUT = 24
HANDOVER = 32
TERM = 48
EPOCH = 56

TCX_NEXT = -1
TCX_DROP = 2

OPEN_MARK_PREFIX = "hafw_open_"


class Hook(Enum):
    """The ingress or egress tcx hook of a device. The value is the attach type in linux/bpf.h."""

    IN = 46
    OUT = 47

    @property
    def word(self) -> str:
        """The hook as it appears in the names of programs and pins: "in" or "out"."""
        return self.name.lower()


def program_name(hook: Hook, group_index: int, *, always_pass: bool) -> str:
    """Return the name that the kernel shows for a gate program, such as ``hafw_gate_in_1``."""
    kind = "pass" if always_pass else "gate"
    return f"hafw_{kind}_{hook.word}_{group_index:x}"


def open_mark_name(group_index: int) -> str:
    """Return the name that the kernel shows for a group's open-mark program."""
    return f"{OPEN_MARK_PREFIX}{group_index:x}"


def load_gate_program(hook: Hook, group_index: int, gate_fd: int, *, always_pass: bool) -> int:
    """Load the program for one hook of a group's virtual MAC devices. Return its descriptor.

    `gate_fd` is the gate's map. With `always_pass`, load the drills' variant that never drops."""
    enforcing = "hafw_gate_ingress" if hook is Hook.IN else "hafw_gate_egress"
    function = "hafw_always_pass" if always_pass else enforcing
    name = program_name(hook, group_index, always_pass=always_pass)
    return load_compiled(
        "gate", function, name, page=gate_fd, constants=_pack_group_index(group_index)
    )


def load_open_mark_program(group_index: int, gate_fd: int) -> int:
    """Load the program that marks packets while a group's gate is open. Return its descriptor."""
    name = open_mark_name(group_index)
    constants = _pack_group_index(group_index)
    return load_compiled("open_mark", "hafw_open_mark", name, page=gate_fd, constants=constants)


def _pack_group_index(group_index: int) -> bytes:
    """Encode a group index as the constant of a gate program."""
    assert 1 <= group_index <= GROUP_INDEX_MAX, group_index
    return struct.pack("=I", group_index)


def is_equivalent(existing: ProgramInfo, fresh: ProgramInfo, gate_id: int | None) -> bool:
    """Return True if an existing program does the same as a freshly loaded one, and may stay.

    It must have the same name and instructions, and use the map `gate_id`. The same source from
    another compiler counts as different."""
    return (
        existing.name == fresh.name and gate_id in existing.map_ids and existing.tag == fresh.tag
    )
