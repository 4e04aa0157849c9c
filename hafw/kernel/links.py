"""Create, change and delete hafw's interfaces and their addresses, by rtnetlink."""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import suppress
from typing import Self

from hafw.base.errors import KernelError
from hafw.config.attraction.model import GroupInterface
from hafw.kernel import uapi
from hafw.kernel.device_list import DeviceState, read_devices, read_link
from hafw.kernel.netlink import attribute, open_socket, request, string, try_request, u32
from hafw.kernel.rtnetlink import NO_BROADCAST_QUEUE, address_body, link_header, link_info

_CREATE = uapi.NLM_F_CREATE | uapi.NLM_F_EXCL
_DEPRECATED = attribute(uapi.IFA_CACHEINFO, struct.pack("=II8x", 0, 0xFFFFFFFF))
"""The lifetimes of an address that is valid for ever but never preferred."""
_UNQUEUED = attribute(uapi.IFLA_MACVLAN_BC_CUTOFF, NO_BROADCAST_QUEUE)
_PRIVATE = u32(uapi.IFLA_MACVLAN_MODE, uapi.MACVLAN_MODE_PRIVATE)
_LINK_DATA = {("macvlan", "private"): _PRIVATE + _UNQUEUED}
"""The content of IFLA_INFO_DATA for each kind and mode of interface that can be created."""


class LinkEditor:
    """A context manager that changes interfaces and addresses. Its methods raise KernelError."""

    def __init__(self) -> None:
        self._socket = open_socket(uapi.NETLINK_ROUTE, timeout_s=30)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._socket.close()

    def devices(self) -> list[DeviceState]:
        """Return every interface with its addresses."""
        return read_devices()

    def create(self, device: GroupInterface, parent_ifindex: int) -> None:
        """Create an interface on top of its parent and in the parent's VRF, and leave it down."""
        # On a routed segment the interface must send nothing, neither ARP nor ND nor MLD.
        silent = link_header(0, uapi.IFF_NOARP, uapi.IFF_NOARP | uapi.IFF_MULTICAST)
        body = (
            (silent if device.routed else link_header())
            + string(uapi.IFLA_IFNAME, device.name)
            + u32(uapi.IFLA_LINK, parent_ifindex)
            + attribute(uapi.IFLA_ADDRESS, bytes.fromhex(device.mac.replace(":", "")))
            + link_info(device.kind, _LINK_DATA[device.kind, device.mode])
        )
        with suppress(OSError):  # The next check of the devices would notice a wrong VRF.
            if (parent := read_link(device.parent)) and parent.vrf_index:
                body += u32(uapi.IFLA_MASTER, parent.vrf_index)
        action = f"the creation of a {device.kind} on {device.parent}"
        self._change(action, device.name, uapi.RTM_NEWLINK, body, _CREATE)

    def create_standalone(self, name: str, kind: str, settings: bytes, data: bytes = b"") -> None:
        """Create an interface without a parent from encoded IFLA attributes, and leave it down."""
        body = link_header() + string(uapi.IFLA_IFNAME, name) + settings + link_info(kind, data)
        if code := try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWLINK, _CREATE, body):
            hint = f"the kernel needs the module {kind}" if code == errno.EOPNOTSUPP else None
            raise KernelError(code, "the creation of an interface", name, hint)

    def create_vxlan(self, name: str, mac: str, port: int) -> None:
        """Create a VXLAN interface for which a BPF program chooses each packet's tunnel."""
        data = (
            attribute(uapi.IFLA_VXLAN_LEARNING, b"\0")
            + attribute(uapi.IFLA_VXLAN_PORT, port.to_bytes(2))
            + attribute(uapi.IFLA_VXLAN_COLLECT_METADATA, b"\1")
        )
        address = attribute(uapi.IFLA_ADDRESS, bytes.fromhex(mac.replace(":", "")))
        self.create_standalone(name, "vxlan", address, data)

    def create_vlan(self, name: str, parent: str, vlan_id: int, group: int) -> None:
        """Create an 802.1Q VLAN interface in a device group, and leave it down."""
        body = (
            link_header()
            + string(uapi.IFLA_IFNAME, name)
            + u32(uapi.IFLA_LINK, self.ifindex(parent))
            + u32(uapi.IFLA_GROUP, group)
            + link_info("vlan", attribute(uapi.IFLA_VLAN_ID, struct.pack("=H", vlan_id)))
        )
        if code := try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWLINK, _CREATE, body):
            hint = None
            if code == errno.EOPNOTSUPP:
                hint = "it needs an Ethernet port, and the kernel module 8021q"
            raise KernelError(code, f"the creation of VLAN {vlan_id} on {parent}", name, hint)

    def set_up(self, name: str, up: bool) -> None:
        """Set an interface administratively up or down."""
        body = link_header(self.ifindex(name), uapi.IFF_UP if up else 0, uapi.IFF_UP)
        self._change(f"taking {'up' if up else 'down'}", name, uapi.RTM_NEWLINK, body)

    def set_mtu(self, name: str, mtu: int) -> None:
        """Change the MTU of an interface."""
        body = link_header(self.ifindex(name)) + u32(uapi.IFLA_MTU, mtu)
        self._change(f"the MTU {mtu}", name, uapi.RTM_NEWLINK, body)

    def bypass_broadcast_queue(self, name: str) -> None:
        """Make a macvlan receive broadcasts and multicasts as they arrive on its parent."""
        body = link_header(self.ifindex(name)) + link_info("macvlan", _UNQUEUED)
        self._change("the bypass of the broadcast queue", name, uapi.RTM_NEWLINK, body)

    def set_mac(self, name: str, mac: str) -> None:
        """Change the MAC of an interface, which goes down meanwhile if its driver requires it."""
        body = link_header(self.ifindex(name))
        body += attribute(uapi.IFLA_ADDRESS, bytes.fromhex(mac.replace(":", "")))
        try:
            self._change(f"the MAC {mac}", name, uapi.RTM_NEWLINK, body)
        except KernelError as error:
            if error.errno != errno.EBUSY:  # eth_prepare_mac_addr_change
                raise
            self.set_up(name, up=False)
            try:
                self._change(f"the MAC {mac}", name, uapi.RTM_NEWLINK, body)
            finally:
                self.set_up(name, up=True)

    def delete(self, name: str) -> None:
        """Delete an interface."""
        self._change("the removal", name, uapi.RTM_DELLINK, link_header(self.ifindex(name)))

    def ifindex(self, name: str) -> int:
        """Return the index of an interface. Raises KernelError if there is no such interface."""
        try:
            return socket.if_nametoindex(name)
        except OSError:
            raise KernelError(errno.ENODEV, "a look-up", name) from None

    def add_address(self, name: str, address: str) -> None:
        """Add an address without duplicate address detection, replacing it if it exists.

        An IPv6 VIP is added as deprecated, so that the node never chooses it as a source."""
        try:
            self._add_address(name, address)
        except KernelError as error:
            if error.errno != errno.EEXIST:
                raise
            # The kernel may have generated the address, and a change would keep it tentative.
            self.remove_address(name, address)
            self._add_address(name, address)

    def _add_address(self, name: str, address: str) -> None:
        """Add an address to an interface, and fail with EEXIST if the interface has it."""
        body = address_body(self.ifindex(name), address)
        body += _DEPRECATED if address.endswith("/128") else b""
        self._change(f"the address {address}", name, uapi.RTM_NEWADDR, body, _CREATE)

    def remove_address(self, name: str, address: str) -> None:
        """Remove an address from an interface, unless it is gone already."""
        body = address_body(self.ifindex(name), address)
        try:
            self._change(f"the removal of the address {address}", name, uapi.RTM_DELADDR, body)
        except KernelError as error:
            if error.errno != errno.EADDRNOTAVAIL:  # Setting the interface down removed it.
                raise

    def _change(self, action: str, target: str, kind: int, body: bytes, flags: int = 0) -> None:
        """Send one request. If it is refused, raise a KernelError that names action and target."""
        try:
            request(self._socket, kind, body, uapi.NLM_F_ACK | flags)
        except OSError as error:
            code = error.errno or errno.ETIMEDOUT
            raise KernelError(code, action, target, _HINTS.get(code)) from None


_HINTS = {
    errno.EPERM: "it needs root or CAP_NET_ADMIN",
    errno.EOPNOTSUPP: "the kernel needs CONFIG_MACVLAN (and CONFIG_IPV6 for IPv6 addresses)",
    errno.EACCES: "IPv6 may be switched off on the device (disable_ipv6)",
}
