"""The gate for packets that a gateway itself sends with a VIP as their source. Shell.

The gates on the virtual MAC devices see forwarded traffic, ARP and ND. A daemon that is bound to a
VIP, such as a VPN or a proxy, sends by the routing table through an interface without a gate, so
on a BACKUP it would compete with the ACTIVE node. ``bpf/own_packets.bpf.c`` therefore runs on
netfilter's output hook, looks up the source among the VIPs, and applies the announce deadline. It
lets traffic on the loopback device through, and forwarded packets never meet it.

The pins ``own-4`` and ``own-6`` in `NodePaths.bpf` hold the programs in the node's network
namespace. A program is recognised by its name, so one from another build stays until the VIPs
change.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from hafw.base.paths import NodePaths
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import NO_BTF, load_compiled

Address = IPv4Address | IPv6Address
Vips = Mapping[Address, int]
"""The group index of each VIP."""

_BTF = Path("/sys/kernel/btf/vmlinux")
_FAMILIES = (2, 10)
"""NFPROTO_IPV4 and NFPROTO_IPV6."""
_LOCAL_OUT = 3
_PRIORITIES = range(-398, -300)
"""The first free one is used. All are before connection tracking (-200), so a dropped packet makes
no entry. The kernel refuses a BPF program at a priority that any other hook has (net/netfilter/
core.c, nf_hook_entries_grow), and the new program is attached before the old one is removed.
Defragmentation has -400."""


def why_no_own_gate() -> str:
    """Return why this kernel cannot run the gate for own packets, or "" if it can."""
    return "" if _BTF.exists() else NO_BTF


def load_own_packets_program(family: int, gate_fd: int, vips: Vips) -> int:
    """Load the gate for the node's own packets of one NFPROTO family. Return its descriptor."""
    entries = {address_key(vip): struct.pack("=I", group) for vip, group in vips.items()}
    with bpf.closing(bpf.create_hash("hafw_vips", entries)) as vips_fd:
        return load_compiled(
            "own_packets",
            "hafw_own_packets",
            _name(vips),
            page=gate_fd,
            maps={"vips": vips_fd},
            constants=struct.pack("=I", family),
            netfilter=True,
        )


def address_key(address: Address) -> bytes:
    """Return an address as a key of a program's map: 16 bytes, with IPv4 mapped into IPv6."""
    return address.packed if address.version == 6 else bytes(10) + b"\xff\xff" + address.packed


def _name(vips: Vips) -> str:
    """Return the program's name, which contains a hash of the VIPs and their groups."""
    text = ",".join(f"{vip}={group}" for vip, group in sorted(vips.items(), key=str))
    return f"hafw_{hashlib.sha256(text.encode()).hexdigest()[:10]}"


def _pin(paths: NodePaths, family: int) -> Path:
    """Return the path at which the netfilter link of one NFPROTO family is pinned."""
    return paths.bpf / f"own-{4 if family == 2 else 6}"


def own_gate_is_right(paths: NodePaths, vips: Vips) -> bool:
    """Return True if the IPv4 and IPv6 output hooks run the gate for exactly these VIPs."""
    wanted = _name(vips)
    with bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd:
        gate_id = bpf.map_id(gate_fd)
    for family in _FAMILIES:
        if (link_fd := bpf.open_pin_if_present(_pin(paths, family))) is None:
            return False
        with bpf.closing(link_fd):
            program = bpf.program_by_id(bpf.link_info(link_fd).program_id)
        if program is None or program.name != wanted or gate_id not in program.map_ids:
            return False
    return True


def attach_own_gate(paths: NodePaths, vips: Vips) -> bool:
    """Attach the gate for these VIPs to the output hooks of the caller's network namespace.

    Return True if anything changed. Raises KernelError and StateError.
    """
    if own_gate_is_right(paths, vips):
        return False
    with bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd:
        for family in _FAMILIES:
            with bpf.closing(load_own_packets_program(family, gate_fd, vips)) as program_fd:
                link_fd = bpf.netfilter_attach_free(program_fd, family, _LOCAL_OUT, _PRIORITIES)
            with bpf.closing(link_fd):
                _pin(paths, family).unlink(missing_ok=True)
                bpf.pin(link_fd, _pin(paths, family))
    return True


def remove_own_gate(paths: NodePaths) -> None:
    """Detach the gate for the node's own packets, for a drill whose gates never drop."""
    for family in _FAMILIES:
        _pin(paths, family).unlink(missing_ok=True)
