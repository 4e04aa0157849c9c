"""Read, check and set the sysctls that a gateway needs, in the calling thread's namespace.

For ARP and the reverse path filter the kernel uses the larger of ``all`` and the interface's value
(ip-sysctl.rst), so both are set.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from hafw.base.errors import KernelError

_ROOT = Path("/proc/sys")


@dataclass(frozen=True, slots=True)
class Sysctl:
    """A required sysctl: its path below /proc/sys, the value that it must have, and the reason."""

    key: str
    value: str
    why: str


STRICT_TCP = Sysctl(
    "net/netfilter/nf_conntrack_tcp_loose", "0", "a TCP connection must begin with a SYN"
)
"""`hafw.features.pickup` suspends this setting after a takeover, and enforces it otherwise."""
NO_PICKUP_FILE = Path("/run/hafw-no-pickup")
"""While this file exists, TCP stays strict, so that drills and tests fail without replication."""
GATEWAY = (
    STRICT_TCP,
    Sysctl("net/netfilter/nf_conntrack_tcp_be_liberal", "0", "TCP windows must be checked"),
    Sysctl(
        "net/netfilter/nf_conntrack_events",
        "1",
        "flows created before hafw-syncd starts must send events too",
    ),
    Sysctl("net/netfilter/nf_conntrack_acct", "1", "a flow gets counters at its start, or never"),
    Sysctl("net/ipv4/conf/all/arp_ignore", "1", "a BACKUP must not answer ARP for a VIP"),
    Sysctl(
        "net/ipv4/conf/all/arp_announce",
        "2",
        "ARP requests must not use a VIP of another interface",
    ),
    Sysctl(
        "net/ipv4/conf/all/arp_filter", "0", "the route to an ARP sender uses another interface"
    ),
    Sysctl("net/ipv4/conf/all/proxy_arp", "0", "a gateway would answer ARP for other hosts"),
    Sysctl("net/ipv4/conf/all/rp_filter", "0", "packets arrive on the virtual MAC interface"),
    Sysctl("net/ipv4/conf/all/send_redirects", "0", "hosts must not learn a node's own address"),
    Sysctl("net/ipv4/conf/all/accept_redirects", "0", "a router must ignore ICMP redirects"),
)
PHYSICAL = (
    Sysctl("net/ipv4/conf/{}/arp_ignore", "1", "a BACKUP must not answer ARP for a VIP"),
    Sysctl(
        "net/ipv4/conf/{}/arp_announce",
        "2",
        "ARP requests must not use a VIP of another interface",
    ),
    Sysctl("net/ipv4/conf/{}/proxy_arp", "0", "a gateway would answer ARP for other hosts"),
    Sysctl("net/ipv4/conf/{}/rp_filter", "0", "packets arrive on the virtual MAC interface"),
    Sysctl("net/ipv4/conf/{}/send_redirects", "0", "hosts must not learn a node's own address"),
    Sysctl(
        "net/ipv6/conf/{}/accept_ra",
        "0",
        "router advertisements count only on a segment with accept_ra in cluster.yaml",
    ),
)
VIRTUAL = (
    *PHYSICAL,
    Sysctl(
        "net/ipv4/conf/{}/arp_filter", "0", "the route to an ARP sender uses another interface"
    ),
    Sysctl(
        "net/ipv6/conf/{}/addr_gen_mode", "1", "only the virtual link-local address is allowed"
    ),
    Sysctl("net/ipv6/conf/{}/autoconf", "0", "the interface must have only the VIPs"),
    Sysctl("net/ipv6/conf/{}/accept_dad", "0", "every gateway has the same addresses"),
    Sysctl("net/ipv6/conf/{}/dad_transmits", "0", "every gateway has the same addresses"),
    Sysctl(
        "net/ipv6/conf/{}/router_solicitations",
        "0",
        "a gateway must not send router solicitations",
    ),
)
WITH_IPV6 = (Sysctl("net/ipv6/conf/{}/disable_ipv6", "0", "it has IPv6 addresses"),)
LINE = (
    Sysctl(
        "net/ipv4/conf/{}/promote_secondaries", "1", "a new lease may be in the old one's subnet"
    ),
)
SILENT = (Sysctl("net/ipv6/conf/{}/disable_ipv6", "1", "a provider must see only the line's MAC"),)
ACCEPTING_RA = (
    Sysctl("net/ipv6/conf/{}/accept_ra", "2", "the segment has accept_ra in cluster.yaml"),
)
"""The kernel ignores router advertisements while it forwards, unless the value is 2."""
_FORWARDING = ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")


def device_sysctls(template: Iterable[Sysctl], device: str) -> list[Sysctl]:
    """Fill an interface's name into a template such as `PHYSICAL`, `VIRTUAL` or `WITH_IPV6`.

    IPv6 settings are left out if the kernel has no IPv6.
    """
    return [Sysctl(s.key.format(device), s.value, s.why) for s in template if _has_family(s.key)]


def read(key: str) -> str:
    """Return the value of a sysctl. Raises KernelError if the key does not exist."""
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
    """Set a sysctl. Raises KernelError if the key does not exist or is not writable."""
    try:
        (_ROOT / key).write_text(value)
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, f"setting a sysctl to {value}", key, _hint(key, error)
        ) from None


def _hint(key: str, error: OSError) -> str | None:
    """Return advice for an error in reading or writing a sysctl, if there is any."""
    if isinstance(error, FileNotFoundError):
        if "/netfilter/" in key:
            return "the kernel needs connection tracking (modprobe nf_conntrack)"
        if "/ipv6/" in key:
            return "the kernel needs IPv6, and the interface must exist"
        return "the interface must exist"
    if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):
        return "it needs root and a writable /proc/sys (in a container: set it from outside)"
    return None


def differences(wanted: Iterable[Sysctl]) -> list[Sysctl]:
    """Return the wanted sysctls that have another value in the kernel. Raises KernelError."""
    return [sysctl for sysctl in wanted if read(sysctl.key) != sysctl.value]


def apply(wanted: Iterable[Sysctl]) -> list[Sysctl]:
    """Set the wanted sysctls that have another value, and return those. Raises KernelError."""
    changed = differences(wanted)
    for sysctl in changed:
        write(sysctl.key, sysctl.value)
    return changed


def enable_forwarding(devices: Iterable[str] = ()) -> list[str]:
    """Enable IPv4 and IPv6 forwarding, and return the changed keys as sysctl(8) writes them.

    Call this only after a policy is loaded, or the node is an open router. The `devices` are set
    too: an interface's setting follows the global one only when that changes
    (inet_forward_change). In IPv6 it decides whether the interface announces itself as a router.
    Raises KernelError.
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
    """Disable forwarding globally and on every interface, and return the changed keys.

    The kernel then accepts redirects (inet_forward_change). This function switches them off again,
    because the node is still a gateway. Raises KernelError.
    """
    changed = _write_all([key for key in _FORWARDING if _has_family(key)], "0")
    # The forwarding path checks only these per-interface settings (route.c, ip6_output.c).
    for pattern in ("net/ipv4/conf/*/forwarding", "net/ipv6/conf/*/force_forwarding"):
        keys = [str(path.relative_to(_ROOT)) for path in sorted(_ROOT.glob(pattern))]
        changed += _write_all(keys, "0")
    if changed:
        apply(setting for setting in GATEWAY if setting.key.endswith("/accept_redirects"))
    return changed


def has_ipv6() -> bool:
    """Return True unless the kernel lacks IPv6, as it does when booted with ``ipv6.disable=1``."""
    return (_ROOT / "net/ipv6").is_dir()


def _has_family(key: str) -> bool:
    """Return False for an IPv6 sysctl on a kernel without IPv6, and True otherwise."""
    return not key.startswith("net/ipv6/") or has_ipv6()


def _write_all(keys: Iterable[str], value: str) -> list[str]:
    """Set sysctls to one value, and return the changed keys as sysctl(8) writes them."""
    changed = []
    for key in keys:
        try:
            if read(key) != value:
                write(key, value)
                changed.append(dotted_name(key))
        except KernelError as error:
            if error.errno != errno.ENOENT or "/conf/" not in key:
                raise
            # The interface has just been deleted.
    return changed


def dotted_name(key: str) -> str:
    """Convert a path below /proc/sys to the notation of sysctl(8), swapping slashes and dots."""
    return key.translate(str.maketrans("/.", "./"))
