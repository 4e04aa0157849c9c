"""Hold the first packets that arrive during a handover, and pass them to the next holder. Shell.

During a handover or a stand-in no gateway may admit a connection, so the ruleset drops first
packets. hafw-syncd keeps a copy of each until the group has a holder. If that is a peer,
the packet goes there over the links. The holder sends it out by the group's interface with
`HELD_MARK`, and the gate turns it into an incoming frame. The gate and the rules then judge it
like any other, so nothing that was held passes without a lease (ADR 0004).
"""

from __future__ import annotations

import errno
import math
import socket
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from hafw.base.checksum import checksum
from hafw.base.conditions import Condition, syncd
from hafw.base.flow import HELD_LOG_GROUP, HELD_LOG_PREFIX, HELD_MARK, IPPROTO_TCP, IPPROTO_UDP
from hafw.config.attraction import created_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, uapi
from hafw.kernel.device_list import mac_of
from hafw.kernel.nflog import NflogSocket
from sync.groups.roles import RoleState
from sync.wire.control import IP_HEADER_BYTES_MIN, HeldPacket

PACKETS_MAX = 1024
HOLD_S = 0.8
"""How long a packet waits for the group's next holder."""
GATE_WAIT_S = 0.2
"""How long a peer's packet waits for the gate. Both waits end before a host repeats its SYN."""
BATCH_MAX = 128
"""The packets that go on in one turn of the loop, which must not delay its beacon."""
RETRY_S = 0.005
"""How often the gate is tried. No message says that a cancelled handover has opened it again."""
_PACKET_BYTES_MAX = 9000
_ETH_P_IP = 0x0800
_ETH_P_IPV6 = 0x86DD
_CHECKSUM_OFFSETS = {IPPROTO_TCP: 16, IPPROTO_UDP: 6}


def with_complete_checksum(packet: bytes) -> bytes:
    """Return an IP packet whose TCP or UDP checksum is complete, if its sender had offloaded it.

    A packet from a virtual machine or a container on the same host has only the sum of the
    pseudo-header, and NFLOG copies it like that. Any other packet is returned unchanged.
    """
    if packet[0] >> 4 == 4:
        start = (packet[0] & 15) * 4
        protocol = packet[9]
        addresses = packet[12:20]
    else:
        start = 40
        protocol = packet[6]
        addresses = packet[8:40]
    if protocol not in _CHECKSUM_OFFSETS:
        return packet
    field = start + _CHECKSUM_OFFSETS[protocol]
    segment = packet[start:]
    pseudo_header = addresses + protocol.to_bytes(2) + len(segment).to_bytes(2)
    if packet[field : field + 2] != (checksum(pseudo_header) ^ 0xFFFF).to_bytes(2):
        return packet
    complete = checksum(segment) or 0xFFFF  # In UDP, 0 means that there is no checksum.
    return packet[:field] + complete.to_bytes(2) + packet[field + 2 :]


class _Waiting(msgspec.Struct, frozen=True):
    """A held packet. One from a peer is not passed on again, so that it cannot circle."""

    message: HeldPacket
    expires_at: float
    is_from_peer: bool


class HeldPackets:
    """The first packets that wait on this gateway for their group's next holder."""

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        roles: Mapping[int, RoleState],
        send: Callable[[HeldPacket], bool],
    ) -> None:
        self._node_id = config.nodes[node_name].id
        self._roles = roles
        self._send = send
        self._waiting: list[_Waiting] = []
        self.next_at = math.inf
        """When `release` is next due."""
        self.counters: Counter[str] = Counter()
        self.conditions: list[Condition] = []
        self.use(config, node_name)
        self._injector = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
        self._injector.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, HELD_MARK)
        self._log: NflogSocket | None = None
        try:
            self._log = NflogSocket(HELD_LOG_GROUP, copy_bytes=_PACKET_BYTES_MAX, at_once=True)
        except OSError as error:
            self.conditions.append(
                syncd.FIRST_PACKETS_NOT_HELD(error=error.strerror or str(error))
            )
        self.sockets = [] if self._log is None else [self._log.socket]
        self.descriptors = [sock.fileno() for sock in self.sockets]

    def use(self, config: ClusterConfig, node_name: str) -> None:
        """Take the interfaces behind the gate, and the group of each, from a configuration."""
        interfaces = created_interfaces(config, node_name)
        self._groups = {interface.name: interface.group_index for interface in interfaces}

    def close(self) -> None:
        """Close the sockets. The packets that still wait are lost."""
        for sock in (self._injector, *self.sockets):
            sock.close()

    def read(self, *, now: float) -> None:
        """Hold a batch of the packets that the ruleset has passed."""
        assert self._log is not None
        for logged in self._log.read():
            if (message := self._from_log(logged)) is not None:
                self._hold(_Waiting(message, now + HOLD_S, is_from_peer=False), now)
        if lost := self._log.take_lost():
            self.counters["held_no_room"] += lost

    def on_message(self, message: HeldPacket, *, now: float) -> None:
        """Hold a packet from the group's former holder, until this node's gate is open."""
        if message.group in self._roles:
            self._hold(_Waiting(message, now + GATE_WAIT_S, is_from_peer=True), now)

    def release(self, *, now: float) -> None:
        """Pass on a batch of the packets whose group has a holder, and drop expired ones."""
        remaining = []
        closed: set[int] = set()
        room = BATCH_MAX
        for waiting in self._waiting:
            group = waiting.message.group
            if now >= waiting.expires_at:
                self.counters["held_expired"] += 1
            elif room and group not in closed and self._pass_on(waiting):
                room -= 1
            else:
                closed.add(group)
                remaining.append(waiting)
        self._waiting = remaining
        if remaining:
            self.next_at = now + RETRY_S if room else now
        else:
            self.next_at = math.inf

    def _from_log(self, logged: netlink.Attributes) -> HeldPacket | None:
        """Return the packet in an NFLOG message, if hafw holds it on a group's interface."""
        if netlink.text(logged.get(uapi.NFULA_PREFIX, b"")) != HELD_LOG_PREFIX:
            return None
        packet = logged.get(uapi.NFULA_PAYLOAD, b"")
        source = logged.get(uapi.NFULA_HWADDR, b"")[4:10]
        with suppress(OSError, KeyError):
            name = socket.if_indextoname(int.from_bytes(logged[uapi.NFULA_IFINDEX_INDEV]))
            group = self._groups[name]
            if group in self._roles and source and len(packet) >= IP_HEADER_BYTES_MIN:
                packet = with_complete_checksum(packet)
                return HeldPacket(self._node_id, group, name, source, packet)
        return None

    def _hold(self, waiting: _Waiting, now: float) -> None:
        """Add a packet to those that wait, unless there are too many."""
        if len(self._waiting) >= PACKETS_MAX:
            self.counters["held_no_room"] += 1
            return
        self._waiting.append(waiting)
        self.next_at = now

    def _pass_on(self, waiting: _Waiting) -> bool:
        """Give a packet to its group's holder. Return False if the packet must wait longer."""
        message = waiting.message
        role = self._roles[message.group]
        if role.holder_id == self._node_id:
            return self._inject(message)
        if waiting.is_from_peer or role.stands_in or not role.holder_id:
            return False
        was_sent = self._send(replace(message, to=role.holder_id))
        self.counters["held_sent" if was_sent else "held_too_large"] += 1
        return True

    def _inject(self, message: HeldPacket) -> bool:
        """Make a packet enter its interface. Return False if the gate is still closed."""
        name = message.interface
        mac = mac_of(name) if self._groups.get(name) == message.group else None
        if mac is None:
            self.counters["held_no_interface"] += 1
            return True
        ethertype = _ETH_P_IP if message.packet[0] >> 4 == 4 else _ETH_P_IPV6
        header = bytes.fromhex(mac.replace(":", "")) + message.source + ethertype.to_bytes(2)
        try:
            self._injector.sendto(header + message.packet, (name, ethertype))
        except OSError as error:
            if error.errno in (errno.ENOBUFS, errno.EAGAIN):  # A drop at tc egress is ENOBUFS.
                return False
            self.counters["held_no_interface"] += 1
        else:
            self.counters["held_judged"] += 1
        return True
