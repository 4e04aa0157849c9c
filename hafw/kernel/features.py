"""Check that the kernel and the process have the features and capabilities that a node needs.

Each probe asks the kernel itself and leaves nothing behind. /boot/config and version numbers are
not trusted.
"""

from __future__ import annotations

import errno
import os
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from hafw.base.errors import KernelError
from hafw.kernel import bpf, uapi
from hafw.kernel.netlink import CTNETLINK, NFTABLES, nfgenmsg, try_request
from hafw.kernel.rtnetlink import link_header, link_info
from hafw.kernel.sysctl import has_ipv6

_CAPABILITIES = {12: "CAP_NET_ADMIN", 13: "CAP_NET_RAW", 21: "CAP_SYS_ADMIN"}
"""CAP_SYS_ADMIN implies CAP_BPF (bpf_capable), which old versions of Docker do not know."""
_TO_LEAVE_ROOT = {0: "CAP_CHOWN", 6: "CAP_SETGID", 7: "CAP_SETUID"}
_PYTHON_FUNCTIONS = ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal"))
"""A Python that was built against an old C library or old kernel headers lacks these."""


class MissingModule(str):
    """A message about a missing feature that loading the kernel module `module` would provide."""

    module: str


def _missing_module(symptom: str, option: str, module: str) -> MissingModule:
    """Build the message that names a missing kernel module and how to load it."""
    message = MissingModule(f"{symptom}: {option} (modprobe {module}) is needed")
    message.module = module
    return message


def missing_features(
    role: Literal["gateway", "witness"] = "gateway",
    probes: FeatureProbes | None = None,
    *,
    ipv6: bool = False,
) -> list[str]:
    """Return a sentence with a remedy for each feature or capability that a node would lack.

    `ipv6` says that the node is configured with IPv6 addresses."""
    probe = probes or FeatureProbes()
    lacking = missing_from_python()
    if role == "gateway":
        remedy = f"run it as root (uid is {os.geteuid()})"
        lacking += _missing_capabilities(_CAPABILITIES, probe.capabilities(), remedy)
    elif os.geteuid() == 0:
        remedy = "it cannot give up root, so run it as an ordinary user"
        lacking += _missing_capabilities(_TO_LEAVE_ROOT, probe.capabilities(), remedy)
    if ipv6 and not probe.ipv6():
        lacking.append(
            "this kernel has no IPv6 (is ipv6.disable=1 on its command line?), and cluster.yaml "
            "gives this node IPv6 addresses: boot with IPv6, or remove the addresses"
        )
    if lacking or role == "witness":
        # Without the capabilities, every other probe would fail for the same reason.
        return lacking
    return [*_missing_bpf(probe), *_missing_netlink(probe)]


def missing_for_vlans() -> list[str]:
    """Return a message if the kernel cannot create VLAN interfaces."""
    probe = FeatureProbes()
    # Without an ID, the driver gives EINVAL (vlan_validate), and creates nothing.
    flags = uapi.NLM_F_CREATE | uapi.NLM_F_EXCL
    body = link_header() + link_info("vlan")
    if probe.netlink(uapi.NETLINK_ROUTE, uapi.RTM_NEWLINK, flags, body) != errno.EOPNOTSUPP:
        return []
    return [_missing_module("VLANs are unknown to this kernel", "CONFIG_VLAN_8021Q", "8021q")]


def missing_from_python() -> list[str]:
    """Return a message if this interpreter lacks system calls that every node needs."""
    names = [
        f"{module.__name__}.{name}"
        for module, name in _PYTHON_FUNCTIONS
        if not hasattr(module, name)
    ]
    if not names:
        return []
    return [f"this Python lacks {', '.join(names)}: install hafw with your distribution's python3"]


def _capabilities() -> int:
    """Return the effective capabilities of this process as a bit mask."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("CapEff:"):
            return int(line.split()[1], 16)
    return 0


def _make_array() -> None:
    """Create and close a BPF array that can be mapped into memory. Raises KernelError."""
    os.close(bpf.create_array("hafw_probe", 4096))


def _missing_capabilities(wanted: dict[int, str], held: int, remedy: str) -> list[str]:
    """Return a message that names the wanted capabilities whose bits are not in `held`."""
    names = [name for bit, name in wanted.items() if not held >> bit & 1]
    if not names:
        return []
    return [f"this process lacks {', '.join(names)}: {remedy}"]


def _missing_bpf(probe: FeatureProbes) -> Iterator[str]:
    """Yield a message if the kernel lacks mappable BPF arrays or the tcx hook."""
    try:
        probe.make_array()
    except KernelError as error:
        yield f"BPF arrays that can be mapped: {error} (CONFIG_BPF_SYSCALL, Linux 5.5)"
        return
    if not probe.tcx():
        yield (
            "tcx, the hook the gate sits on, is unknown to this kernel: "
            "Linux 6.6 or newer with CONFIG_NET_XGRESS is needed"
        )


def _missing_netlink(probe: FeatureProbes) -> Iterator[str]:
    """Yield a message for each of nf_tables, ctnetlink and macvlan that the kernel lacks."""
    # nfnetlink tries to load the module of a missing subsystem, then replies EINVAL.
    if probe.netlink(uapi.NETLINK_NETFILTER, NFTABLES | uapi.NFT_MSG_GETGEN, 0, nfgenmsg()):
        yield _missing_module("nf_tables does not answer", "CONFIG_NF_TABLES", "nf_tables")
    if probe.netlink(
        uapi.NETLINK_NETFILTER, CTNETLINK | uapi.IPCTNL_MSG_CT_GET_STATS, 0, nfgenmsg()
    ):
        yield _missing_module(
            "conntrack netlink does not answer", "CONFIG_NF_CT_NETLINK", "nf_conntrack_netlink"
        )
    # Without a parent interface, a known driver gives EINVAL (macvlan_common_newlink) and an
    # unknown one EOPNOTSUPP (rtnl_newlink). No interface is created either way.
    flags = uapi.NLM_F_CREATE | uapi.NLM_F_EXCL
    body = link_header() + link_info("macvlan")
    if probe.netlink(uapi.NETLINK_ROUTE, uapi.RTM_NEWLINK, flags, body) == errno.EOPNOTSUPP:
        yield _missing_module("macvlan is unknown to this kernel", "CONFIG_MACVLAN", "macvlan")


@dataclass(frozen=True, slots=True)
class FeatureProbes:
    """The functions that query the kernel for its features. Tests replace them."""

    capabilities: Callable[[], int] = _capabilities
    make_array: Callable[[], None] = _make_array
    """Raises KernelError."""
    tcx: Callable[[], bool] = bpf.probe_tcx
    netlink: Callable[[int, int, int, bytes], int] = try_request
    """Takes the protocol, message type, flags and body. Returns 0 or the errno of the reply."""
    ipv6: Callable[[], bool] = has_ipv6
