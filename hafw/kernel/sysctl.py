"""The sysctls a gateway needs, set, checked and explained. /proc/sys/net is of the network
namespace of the reading thread.

Strict TCP (`tcp_loose`, `be_liberal` off) is what makes replication provable: with the kernel's
defaults a connection is picked up mid-stream without any replica. For ARP and reverse path the
kernel takes the larger of ``all`` and the device's value (Documentation/networking/ip-sysctl.rst),
so both are set.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from hafw.errors import KernelError

_ROOT = Path("/proc/sys")


@dataclass(frozen=True, slots=True)
class Sysctl:
    """A key, written with slashes as below /proc/sys, the value it must have, and why."""

    key: str
    value: str
    why: str


GATEWAY = (
    Sysctl("net/netfilter/nf_conntrack_tcp_loose", "0", "no pick-up of a connection mid-stream"),
    Sysctl("net/netfilter/nf_conntrack_tcp_be_liberal", "0", "windows are checked"),
    Sysctl("net/netfilter/nf_conntrack_events", "1", "flows born before syncd listens speak too"),
    Sysctl("net/ipv4/conf/all/arp_ignore", "1", "a BACKUP must not answer ARP for a VIP"),
    Sysctl("net/ipv4/conf/all/arp_announce", "2", "ARP never names a VIP from another device"),
    Sysctl("net/ipv4/conf/all/arp_filter", "0", "the way back to who asks is another device"),
    Sysctl("net/ipv4/conf/all/rp_filter", "0", "packets come in by the virtual MAC device"),
    Sysctl("net/ipv4/conf/all/send_redirects", "0", "hosts must not learn a node's own address"),
    Sysctl("net/ipv4/conf/all/accept_redirects", "0", "a router takes no redirects"),
)
PHYSICAL = (
    Sysctl("net/ipv4/conf/{}/arp_ignore", "1", "a BACKUP must not answer ARP for a VIP"),
    Sysctl("net/ipv4/conf/{}/arp_announce", "2", "ARP never names a VIP from another device"),
    Sysctl("net/ipv4/conf/{}/rp_filter", "0", "packets come in by the virtual MAC device"),
    Sysctl("net/ipv4/conf/{}/send_redirects", "0", "hosts must not learn a node's own address"),
    Sysctl("net/ipv6/conf/{}/accept_ra", "0", "a gateway takes no router advertisements"),
)
VIRTUAL = (
    *PHYSICAL,
    Sysctl("net/ipv4/conf/{}/arp_filter", "0", "the way back to who asks is another device"),
    Sysctl("net/ipv6/conf/{}/addr_gen_mode", "1", "no link-local but the virtual one"),
    Sysctl("net/ipv6/conf/{}/autoconf", "0", "no address but the VIPs"),
    Sysctl("net/ipv6/conf/{}/accept_dad", "0", "every gateway has the same addresses"),
    Sysctl("net/ipv6/conf/{}/dad_transmits", "0", "every gateway has the same addresses"),
    Sysctl("net/ipv6/conf/{}/router_solicitations", "0", "a gateway asks for no router"),
)
WITH_IPV6 = (Sysctl("net/ipv6/conf/{}/disable_ipv6", "0", "it has IPv6 addresses"),)
_FORWARDING = ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")


def device_sysctls(template: Iterable[Sysctl], device: str) -> list[Sysctl]:
    """`PHYSICAL`, `VIRTUAL` or `WITH_IPV6` for one device; of IPv6 nothing where the kernel has
    none."""
    return [Sysctl(s.key.format(device), s.value, s.why) for s in template if _has_family(s.key)]


def read(key: str) -> str:
    """KernelError if there is no such key here."""
    try:
        fd = os.open(f"{_ROOT}/{key}", os.O_RDONLY)  # A file object costs several times as much.
        try:
            return os.read(fd, 4096).decode().strip()
        finally:
            os.close(fd)
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, "reading a sysctl", key, _hint(key, error)
        ) from None


def write(key: str, value: str) -> None:
    """KernelError if there is no such key here or it may not be written."""
    try:
        (_ROOT / key).write_text(value)
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, f"setting a sysctl to {value}", key, _hint(key, error)
        ) from None


def _hint(key: str, error: OSError) -> str | None:
    if isinstance(error, FileNotFoundError):
        if "/netfilter/" in key:
            return "the kernel needs connection tracking (modprobe nf_conntrack)"
        if "/ipv6/" in key:
            return "the kernel needs IPv6, and the device must be there"
        return "the device must be there"
    if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):
        return "it needs root and a writable /proc/sys (in a container: set it from outside)"
    return None


def differences(wanted: Iterable[Sysctl]) -> list[Sysctl]:
    """Those whose value is another one. KernelError if a key is missing."""
    return [sysctl for sysctl in wanted if read(sysctl.key) != sysctl.value]


def apply(wanted: Iterable[Sysctl]) -> list[Sysctl]:
    """Set what differs; returns what was set. KernelError."""
    changed = differences(wanted)
    for sysctl in changed:
        write(sysctl.key, sysctl.value)
    return changed


def enable_forwarding(devices: Iterable[str] = ()) -> list[str]:
    """Let this node forward, both families; call it once a policy is loaded. Returns the keys
    that said otherwise, as sysctl(8) writes them. KernelError.

    Before a policy is loaded a forwarding node is an open router, so node set-up does not do it.
    `devices` are those that must take part: each has a switch of its own, which follows the one of
    the machine only when that one changes (net/ipv4/devinet.c, inet_forward_change). In IPv6 it
    decides whether the device calls itself a router.
    """
    keys = [key for key in _FORWARDING if _has_family(key)]
    keys += [
        key
        for device in devices
        for key in (f"net/ipv4/conf/{device}/forwarding", f"net/ipv6/conf/{device}/forwarding")
        if (_ROOT / key).exists()
    ]
    return _write_all(keys, "1")


def disable_forwarding() -> list[str]:
    """Forward nothing, whatever a single device says. Returns the keys that said otherwise.
    KernelError.

    net/ipv4/devinet.c, inet_forward_change: a node that does not forward is made to accept
    redirects; it is a gateway still, and forwards again in a moment.
    """
    changed = _write_all([key for key in _FORWARDING if _has_family(key)], "0")
    # net/ipv4/route.c and net/ipv6/ip6_output.c: these alone are asked for a packet.
    for pattern in ("net/ipv4/conf/*/forwarding", "net/ipv6/conf/*/force_forwarding"):
        keys = [str(path.relative_to(_ROOT)) for path in sorted(_ROOT.glob(pattern))]
        changed += _write_all(keys, "0")
    if changed:
        apply(setting for setting in GATEWAY if setting.key.endswith("/accept_redirects"))
    return changed


def has_ipv6() -> bool:
    """A kernel that was started with ``ipv6.disable=1`` has no net/ipv6 and forwards none."""
    return (_ROOT / "net/ipv6").is_dir()


def _has_family(key: str) -> bool:
    return not key.startswith("net/ipv6/") or has_ipv6()


def _write_all(keys: Iterable[str], value: str) -> list[str]:
    changed = []
    for key in keys:
        try:
            if read(key) != value:
                write(key, value)
                changed.append(as_typed(key))
        except KernelError as error:
            if error.errno != errno.ENOENT or "/conf/" not in key:
                raise
            # The device went a moment ago.
    return changed


def as_typed(key: str) -> str:
    """As sysctl(8) takes it: ``net.ipv4.conf.lan0/10.forwarding`` for the device lan0.10."""
    return key.translate(str.maketrans("/.", "./"))
