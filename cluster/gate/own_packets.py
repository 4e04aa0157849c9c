"""A gateway speaks with a VIP's address only while its gate is open: what it sends itself. Shell.

The gates on the virtual MAC devices see what is forwarded, ARP and ND. A daemon that is bound to a
VIP (a VPN, a proxy) sends by the routing table, so by a device without a gate, and on a standby it
would speak beside the ACTIVE node. So a program at netfilter's output hook, where only the node's
own packets pass, looks the source up among the VIPs and asks the same deadline. Forwarded packets
never meet it. What stays on the node (device lo) is let through: a health check of its own VIP.

``own-4`` and ``own-6`` in `NodePaths.bpf` hold the programs in the node's network namespace.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Mapping
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from cluster.gate.btf import member_offsets
from cluster.gate.program import ANNOUNCE, DROPPED_OWN, KTIME_GET_BOOT_NS, MAP_BYTES, SLOT_BYTES
from hafw.errors import KernelError
from hafw.kernel import bpf
from hafw.kernel.bpf_assembler import (
    Label,
    add_imm,
    add_reg,
    and_imm,
    assemble,
    atomic_add64,
    call,
    exit_,
    jump_equal,
    jump_lt,
    load16,
    load32,
    load64,
    load_map,
    load_map_value,
    mov_imm,
    mov_reg,
    store32,
    store64,
)
from hafw.paths import NodePaths

Address = IPv4Address | IPv6Address
Vips = Mapping[Address, int]
"""The group index of each VIP."""

_BTF = Path("/sys/kernel/btf/vmlinux")
_READ = {
    "sk_buff": ("head", "network_header"),
    "nf_hook_state": ("in", "out"),
    "net_device": ("ifindex",),
}
_FAMILIES = {2: 12, 10: 8}
"""NFPROTO_IPV4 and NFPROTO_IPV6, and where a header has its source address."""
_LOCAL_OUT = 3
_PRIORITIES = range(-398, -300)
"""The first free one is used. All are before connection tracking (-200), so a dropped packet makes
no entry. The kernel refuses a BPF program at a priority that any other hook has (net/netfilter/
core.c, nf_hook_entries_grow), and the new program is attached before the old one is removed.
Defragmentation has -400, and -399 is left for earlier releases, which know no other."""
_LOOPBACK = 1
_MAP_LOOKUP, _PROBE_READ_KERNEL = 1, 113
_ACCEPT, _DROP = 1, 0
_MAPPED = b"\0\0\xff\xff"
_R0, _R1, _R2, _R3, _R6, _R7, _R8, _R10 = 0, 1, 2, 3, 6, 7, 8, 10


def why_no_own_gate() -> str:
    """What this kernel lacks for it; empty: nothing."""
    try:
        kernel_offsets()
    except KernelError as error:
        return str(error)
    return ""


@cache
def kernel_offsets() -> dict[tuple[str, str], int]:
    """Return the offsets of the kernel's fields that netfilter programs read. KernelError."""
    try:
        found = member_offsets(_BTF.read_bytes(), _READ)
    except OSError:
        found = None
    if found is None:
        hint = "the kernel needs CONFIG_DEBUG_INFO_BTF"
        raise KernelError(errno.ENOENT, "its own description", str(_BTF), hint)
    return found


def _program(family: int, gate_fd: int, vips_fd: int) -> bytes:
    at = kernel_offsets()
    length = 4 if family == 2 else 16
    return assemble(
        [
            load64(_R6, _R1, 8),  # struct bpf_nf_ctx: state, skb.
            load64(_R1, _R1, 0),
            load64(_R1, _R1, at["nf_hook_state", "out"]),
            load32(_R1, _R1, at["net_device", "ifindex"]),
            jump_equal(_R1, _LOOPBACK, "pass"),
            # The key: an IPv4 address as IPv6 maps it.
            mov_imm(_R1, 0),
            store64(_R10, -16, _R1),
            mov_imm(_R1, *struct.unpack("=i", _MAPPED)),
            store32(_R10, -8, _R1),
            mov_imm(_R1, 0),
            store32(_R10, -4, _R1),
            load64(_R3, _R6, at["sk_buff", "head"]),
            load16(_R1, _R6, at["sk_buff", "network_header"]),
            add_reg(_R3, _R1),
            add_imm(_R3, _FAMILIES[family]),
            mov_reg(_R1, _R10),
            add_imm(_R1, -length),
            mov_imm(_R2, length),
            call(_PROBE_READ_KERNEL),
            *load_map(_R1, vips_fd),
            mov_reg(_R2, _R10),
            add_imm(_R2, -16),
            call(_MAP_LOOKUP),
            jump_equal(_R0, 0, "pass"),
            load32(_R8, _R0, 0),
            and_imm(_R8, MAP_BYTES - SLOT_BYTES),
            *load_map_value(_R7, gate_fd, 0),
            add_reg(_R7, _R8),
            call(KTIME_GET_BOOT_NS),
            load64(_R1, _R7, ANNOUNCE),
            jump_lt(_R0, _R1, "pass"),
            mov_imm(_R1, 1),
            atomic_add64(_R7, DROPPED_OWN, _R1),
            mov_imm(_R0, _DROP),
            exit_(),
            Label("pass"),
            mov_imm(_R0, _ACCEPT),
            exit_(),
        ]
    )


def _key(vip: Address) -> bytes:
    return vip.packed if vip.version == 6 else bytes(8) + _MAPPED + vip.packed


def _name(vips: Vips) -> str:
    """Of the program. It says which VIPs it knows."""
    text = ",".join(f"{vip}={group}" for vip, group in sorted(vips.items(), key=str))
    return f"hafw_{hashlib.sha256(text.encode()).hexdigest()[:10]}"


def _pin(paths: NodePaths, family: int) -> Path:
    return paths.bpf / f"own-{4 if family == 2 else 6}"


def own_gate_is_right(paths: NodePaths, vips: Vips) -> bool:
    """Whether both hooks have the program for these VIPs. KernelError."""
    wanted = _name(vips)
    with bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd:
        gate_id = bpf.map_id(gate_fd)
    for family in _FAMILIES:
        try:
            link_fd = bpf.open_pin(_pin(paths, family))
        except KernelError as error:
            if error.errno == errno.ENOENT:
                return False
            raise
        with bpf.closing(link_fd):
            program = bpf.program_by_id(bpf.link_info(link_fd).program_id)
        if program is None or program.name != wanted or gate_id not in program.map_ids:
            return False
    return True


def attach_own_gate(paths: NodePaths, vips: Vips) -> bool:
    """Have both hooks of the caller's network namespace run the program. True if it was not so.
    KernelError."""
    if own_gate_is_right(paths, vips):
        return False
    entries = {_key(vip): struct.pack("=I", group * SLOT_BYTES) for vip, group in vips.items()}
    with (
        bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd,
        bpf.closing(bpf.create_hash("hafw_vips", entries)) as vips_fd,
    ):
        for family in _FAMILIES:
            code = _program(family, gate_fd, vips_fd)
            program_fd = bpf.load_program(_name(vips), code, netfilter=True)
            with bpf.closing(program_fd):
                link_fd = bpf.netfilter_attach_free(program_fd, family, _LOCAL_OUT, _PRIORITIES)
            with bpf.closing(link_fd):
                _pin(paths, family).unlink(missing_ok=True)
                bpf.pin(link_fd, _pin(paths, family))
    return True


def remove_own_gate(paths: NodePaths) -> None:
    """For a drill whose gates never drop."""
    for family in _FAMILIES:
        _pin(paths, family).unlink(missing_ok=True)
