"""The network interfaces of the calling thread's network namespace, and their addresses.

`read_devices` lists all of them by rtnetlink. The other functions query one interface by name.
"""

from __future__ import annotations

import errno
import fcntl
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import dump, host_number, open_socket, request, string
from hafw.kernel.rtnetlink import (
    DUMP_REQUESTS,
    LinkMessage,
    link_header,
    parse_address,
    parse_link,
)

_SIOCGIFNAME = 0x8910
_SIOCGIFFLAGS = 0x8913
_SIOCGIFMTU = 0x8921
_SIOCGIFHWADDR = 0x8927
_ARPHRD_ETHER = 1
_MACVLAN_MODES = {
    uapi.MACVLAN_MODE_PRIVATE: "private",
    uapi.MACVLAN_MODE_VEPA: "vepa",
    uapi.MACVLAN_MODE_BRIDGE: "bridge",
    uapi.MACVLAN_MODE_PASSTHRU: "passthru",
    uapi.MACVLAN_MODE_SOURCE: "source",
}


@dataclass(frozen=True, slots=True)
class AddressState:
    """An address of an interface. It is `settled` unless it is tentative or a duplicate."""

    text: str
    settled: bool
    expires: bool = field(default=False, compare=False)
    """Whether the address has a limited lifetime, as DHCP clients give it."""


@dataclass(frozen=True, slots=True)
class DeviceState:
    """An interface with its addresses. `kind` is empty for hardware; `mode` is a macvlan's."""

    name: str
    ifindex: int
    up: bool
    mac: str
    kind: str
    mode: str
    parent_ifindex: int
    addresses: tuple[AddressState, ...] = ()
    vrf_index: int = 0
    vrf_table: int = 0
    """The index and the routing table of the VRF that the interface is in, or 0."""
    mtu: int = 0
    group: int = 0
    vlan_id: int = 0
    """The device group, and the ID of an 802.1Q VLAN interface or else 0."""
    queues_broadcasts: bool = False


def is_up(device: str) -> bool | None:
    """Return whether an interface is administratively up, or None if it does not exist."""
    reply = _ioctl(device, _SIOCGIFFLAGS)
    return None if reply is None else bool(host_number(reply[16:18]) & uapi.IFF_UP)


def has_carrier(device: str) -> bool:
    """Return True if an interface exists and is operational (IFF_RUNNING)."""
    reply = _ioctl(device, _SIOCGIFFLAGS)
    return reply is not None and bool(host_number(reply[16:18]) & uapi.IFF_RUNNING)


def mac_of(device: str) -> str | None:
    """Return the MAC address of an interface, or None if the interface does not exist."""
    reply = _ioctl(device, _SIOCGIFHWADDR)
    return None if reply is None else reply[18:24].hex(":")


def is_ethernet(device: str) -> bool:
    """Return True if an interface exists and has Ethernet headers."""
    reply = _ioctl(device, _SIOCGIFHWADDR)
    return reply is not None and host_number(reply[16:18]) == _ARPHRD_ETHER


def mtu_of(device: str) -> int:
    """Return the MTU of an interface, or 0 if the interface does not exist."""
    return host_number((_ioctl(device, _SIOCGIFMTU) or b"")[16:20])


def index_of(device: str) -> int:
    """Return the index of an interface, or 0 if the interface does not exist. Never blocks.

    For a missing interface, `if_nametoindex` would make the kernel run modprobe (dev_load)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        except OSError:
            return 0
        return sock.getsockopt(socket.SOL_SOCKET, uapi.SO_BINDTOIFINDEX)


def interface_name(index: int, sock: socket.socket) -> str:
    """Return the name of an interface in the network namespace of any socket. Raises OSError."""
    name = fcntl.ioctl(sock, _SIOCGIFNAME, struct.pack("16xi20x", index)).partition(b"\0")[0]
    return name.decode(errors="replace")


def read_link(device: str) -> LinkMessage | None:
    """Return an interface as rtnetlink describes it; None if it does not exist. Raises OSError."""
    query = link_header() + string(uapi.IFLA_IFNAME, device)
    try:
        with open_socket(uapi.NETLINK_ROUTE) as sock:
            return parse_link(request(sock, uapi.RTM_GETLINK, query))
    except OSError as error:
        if error.errno == errno.ENODEV:
            return None
        raise


def vrf_of_address(address: str) -> str:
    """Return the name of the VRF in which this machine has an address, or "" if there is none.

    A socket must be bound to that VRF in order to use the address."""
    with (
        suppress(OSError),
        socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as sock,
    ):
        sock.bind((address, 0))
        return ""  # This spares most machines the list of all interfaces.
    with suppress(OSError, KernelError):
        for device in read_devices():
            if device.vrf_index and any(
                assigned.text.startswith(f"{address}/") for assigned in device.addresses
            ):
                return socket.if_indextoname(device.vrf_index)
    return ""


def _ioctl(device: str, command: int) -> bytes | None:
    """Run an ioctl on an interface and return its struct ifreq, or None if the ioctl fails."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            return fcntl.ioctl(sock, command, struct.pack("16s24x", device.encode()))
        except OSError:
            return None


def read_devices() -> list[DeviceState]:
    """Return every network interface with its addresses. Raises KernelError."""
    links, addresses = (
        (body for _, body in dump(uapi.NETLINK_ROUTE, kind, DUMP_REQUESTS[kind], what))
        for kind, what in ((uapi.RTM_GETLINK, "links"), (uapi.RTM_GETADDR, "addresses"))
    )
    return parse_devices(links, addresses)


def parse_devices(links: Iterable[bytes], addresses: Iterable[bytes]) -> list[DeviceState]:
    """Combine the bodies of rtnetlink's link and address messages into a list of interfaces."""
    by_index: dict[int, list[AddressState]] = {}
    for address in filter(None, map(parse_address, addresses)):
        settled = not address.flags & (uapi.IFA_F_TENTATIVE | uapi.IFA_F_DADFAILED)
        expires = not address.flags & uapi.IFA_F_PERMANENT
        state = AddressState(f"{ip_address(address.octets)}/{address.prefix}", settled, expires)
        by_index.setdefault(address.index, []).append(state)
    return [
        DeviceState(
            name=link.name,
            ifindex=link.index,
            up=link.up,
            mac=link.mac.hex(":"),
            kind=link.kind,
            mode=_MACVLAN_MODES.get(link.macvlan_mode, ""),
            parent_ifindex=link.parent_index,
            addresses=tuple(by_index.get(link.index, [])),
            vrf_index=link.vrf_index,
            vrf_table=link.vrf_table,
            mtu=link.mtu,
            group=link.group,
            vlan_id=link.vlan_id,
            queues_broadcasts=link.queues_broadcasts,
        )
        for link in filter(None, map(parse_link, links))
    ]
