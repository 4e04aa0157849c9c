"""Every device of this network namespace with its addresses: a pure parser behind two dumps.

hafwd looks each second, at a hundred devices where there are fifty VLANs. A general netlink
library needs ten times as long. linux/if_link.h and if_addr.h:
a link is an ifinfomsg of 16 bytes (index at 4, flags at 8), an address an ifaddrmsg of 8 (family,
prefix length, flags, scope, index), each with attributes after it.
"""

from __future__ import annotations

import fcntl
import socket
import struct
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address

from hafw.kernel.netlink import attributes, dump, text

_GETLINK, _GETADDR = 18, 22
_IFF_UP, _IFF_RUNNING = 1, 0x40
_SIOCGIFFLAGS = 0x8913
_SIOCGIFMTU, _SIOCGIFHWADDR = 0x8921, 0x8927
_SO_BINDTOIFINDEX = 62
_TENTATIVE_OR_FAILED = 0x40 | 0x08
_ADDRESS, _IFNAME, _LINK, _LINKINFO = 1, 3, 5, 18
_INFO_KIND, _INFO_DATA, _MACVLAN_MODE = 1, 2, 1
_IFA_ADDRESS, _IFA_LOCAL, _IFA_FLAGS = 1, 2, 8
_MODES = {1: "private", 2: "vepa", 4: "bridge", 8: "passthru", 16: "source"}


@dataclass(frozen=True, slots=True)
class AddressState:
    """An address the kernel holds. `settled`: neither tentative nor found to be a duplicate."""

    text: str
    settled: bool


@dataclass(frozen=True, slots=True)
class DeviceState:
    """A device as the kernel has it. `kind` is empty for hardware; `mode` that of a macvlan."""

    name: str
    ifindex: int
    up: bool
    mac: str
    kind: str
    mode: str
    parent_ifindex: int
    addresses: tuple[AddressState, ...] = ()


def is_up(device: str) -> bool | None:
    """Of one alone. None if there is no such device."""
    answer = _ask(device, _SIOCGIFFLAGS)
    return None if answer is None else bool(struct.unpack_from("16xH", answer)[0] & _IFF_UP)


def has_carrier(device: str) -> bool:
    answer = _ask(device, _SIOCGIFFLAGS)
    return answer is not None and bool(struct.unpack_from("16xH", answer)[0] & _IFF_RUNNING)


def mac_of(device: str) -> str | None:
    """Of one alone. None if there is no such device."""
    answer = _ask(device, _SIOCGIFHWADDR)
    return None if answer is None else answer[18:24].hex(":")


def mtu_of(device: str) -> int:
    """0 if there is no such device."""
    return _number((_ask(device, _SIOCGIFMTU) or b"")[16:20])


def index_of(device: str) -> int:
    """0 if there is no such device. Never waits: for a missing one `if_nametoindex` has the kernel
    run modprobe (net/core/dev_ioctl.c, dev_load)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        except OSError:
            return 0
        return sock.getsockopt(socket.SOL_SOCKET, _SO_BINDTOIFINDEX)


def _ask(device: str, question: int) -> bytes | None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            return fcntl.ioctl(sock, question, struct.pack("16s24x", device.encode()))
        except OSError:
            return None


def read_devices() -> list[DeviceState]:
    """Raises KernelError."""
    links = dump(socket.NETLINK_ROUTE, _GETLINK, bytes(16), "links")
    addresses = dump(socket.NETLINK_ROUTE, _GETADDR, bytes(8), "addresses")
    return parse_devices((body for _, body in links), (body for _, body in addresses))


def parse_devices(links: Iterable[bytes], addresses: Iterable[bytes]) -> list[DeviceState]:
    """From the bodies of the answers."""
    held: dict[int, list[AddressState]] = {}
    for body in addresses:
        _, prefix, short_flags, _, index = struct.unpack_from("=BBBBI", body)
        found = attributes(body[8:])
        # A point-to-point address has its own end in IFA_LOCAL.
        own = ip_address(found.get(_IFA_LOCAL) or found[_IFA_ADDRESS])
        flags = _number(found.get(_IFA_FLAGS)) or short_flags
        settled = not flags & _TENTATIVE_OR_FAILED
        held.setdefault(index, []).append(AddressState(f"{own}/{prefix}", settled=settled))
    return [_device(body, held) for body in links]


def _device(body: bytes, held: dict[int, list[AddressState]]) -> DeviceState:
    index, flags = struct.unpack_from("=iI", body, 4)
    found = attributes(body[16:])
    info = attributes(found.get(_LINKINFO, b""))
    kind = text(info.get(_INFO_KIND, b""))
    mode = 0
    if kind == "macvlan":
        mode = _number(attributes(info.get(_INFO_DATA, b"")).get(_MACVLAN_MODE))
    return DeviceState(
        name=text(found.get(_IFNAME, b"")),
        ifindex=index,
        up=bool(flags & _IFF_UP),
        mac=found.get(_ADDRESS, b"").hex(":"),
        kind=kind,
        mode=_MODES.get(mode, ""),
        parent_ifindex=_number(found.get(_LINK)),
        addresses=tuple(held.get(index, [])),
    )


def _number(value: bytes | None) -> int:
    return int.from_bytes(value or b"", sys.byteorder)
