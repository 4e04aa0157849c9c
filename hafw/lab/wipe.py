"""Erase the kernel state that a node would lose in a power cut.

Processes are killed by `hafw.lab.namespaces`. This module removes the virtual MAC interfaces,
hafw's nftables tables, conntrack entries and expectations, neighbour entries, and finally the BPF
pins. The interfaces must go before the pins, because an interface without its gate would be open.
"""

from __future__ import annotations

import errno
import shutil
import socket

from pyroute2 import IPRoute, NetlinkError

from cluster.gate.own_mac import remove_mac_translation
from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.config.vlans import VLAN_PREFIX
from hafw.features.roles.announcer import place_routes
from hafw.kernel import netlink, uapi
from hafw.kernel.device_list import read_devices
from hafw.lab.namespaces import call_in, namespace_path
from hafw.lab.timeouts import run_with_idle_timeout

TABLE_PREFIX = "hafw_"
NFT_WAIT_S = 30


def remove_vmac_devices(namespace: str) -> list[str]:
    """Delete all macvlan interfaces of a namespace and return their names. All are hafw's."""
    return call_in(namespace, _remove_macvlans)


def _remove_macvlans() -> list[str]:
    """Delete the macvlans, VLANs and relay of the current namespace; return their names."""
    removed = []
    with IPRoute() as ipr:
        for link in list(ipr.link("dump")):
            linkinfo = link.get("linkinfo")
            is_macvlan = linkinfo is not None and linkinfo.get("kind") == "macvlan"
            if not (is_macvlan or link.get("ifname").startswith(("hafw-relay", VLAN_PREFIX))):
                continue
            try:
                ipr.link("del", index=link["index"])
            except NetlinkError as error:
                if error.code != errno.ENODEV:
                    raise KernelError(
                        error.code, "the removal of a device", link.get("ifname")
                    ) from None
            removed.append(str(link.get("ifname")))
    return removed


def remove_pins(paths: NodePaths) -> None:
    """Remove a node's BPF pins from bpffs. Remove its virtual MAC interfaces first."""
    try:
        shutil.rmtree(paths.bpf)
    except FileNotFoundError:
        return
    except OSError as error:
        raise StateError(f"cannot remove {error.filename}: {error.strerror}") from None


def clear_kernel_state(namespace: str) -> None:
    """Remove a node's macvlans, hafw's nftables tables, and its conntrack and neighbour
    entries.
    """
    remove_vmac_devices(namespace)
    call_in(namespace, lambda: remove_mac_translation(read_devices()))
    _delete_tables(namespace)
    call_in(namespace, lambda: place_routes({}))
    call_in(namespace, _flush_conntrack)
    call_in(namespace, _flush_neighbours)


def _delete_tables(namespace: str) -> None:
    """Delete all of hafw's nftables tables in a namespace."""
    nft = ["nsenter", f"--net={namespace_path(namespace)}", "nft"]
    listed = run_with_idle_timeout([*nft, "list", "tables"], NFT_WAIT_S)
    if listed.returncode != 0:
        raise StateError(f"nft list tables failed in {namespace}: {listed.stderr.strip()}")
    ours = [
        line.removeprefix("table ")
        for line in listed.stdout.splitlines()
        if line.split()[-1].startswith(TABLE_PREFIX)
    ]
    if not ours:
        return
    commands = "".join(f"delete table {table}\n" for table in ours)
    deleted = run_with_idle_timeout([*nft, "-f", "-"], NFT_WAIT_S, stdin=commands)
    if deleted.returncode != 0:
        raise StateError(f"nft delete table failed in {namespace}: {deleted.stderr.strip()}")


def _flush_conntrack() -> None:
    """Delete all conntrack expectations and entries in the current namespace.

    A delete request without a tuple flushes the table (nf_conntrack_netlink.c).
    """
    expectations = uapi.NFNL_SUBSYS_CTNETLINK_EXP << 8 | uapi.IPCTNL_MSG_EXP_DELETE
    for kind in (expectations, netlink.CTNETLINK | uapi.IPCTNL_MSG_CT_DELETE):
        if code := netlink.try_request(uapi.NETLINK_NETFILTER, kind, 0, netlink.nfgenmsg()):
            raise KernelError(code, "the flush of the conntrack table", "this node")


def _flush_neighbours() -> None:
    """Delete all IPv4 and IPv6 neighbour entries in the current namespace."""
    with IPRoute() as ipr:
        for family in (socket.AF_INET, socket.AF_INET6):
            for neighbour in list(ipr.get_neighbours(family=family)):
                try:
                    ipr.neigh(
                        "del", dst=neighbour.get("dst"), ifindex=neighbour["ifindex"],
                        family=family,
                    )  # fmt: skip
                except NetlinkError as error:
                    if error.code not in (errno.ENOENT, errno.ENODEV, errno.EINVAL):
                        raise KernelError(
                            error.code, "the removal of a neighbour", str(neighbour.get("dst"))
                        ) from None
