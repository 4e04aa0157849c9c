"""Read the packets that a gateway's ruleset reports at its log points. Shell.

The packets come straight from the kernel, so no daemon is involved.
"""

from __future__ import annotations

import errno
import socket
import time
from contextlib import ExitStack, suppress

import msgspec

from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.features.accounting.packets import LoggedPacket, read_packet
from hafw.kernel import netlink, uapi
from hafw.kernel.device_list import interface_name
from hafw.kernel.nflog import NflogSocket, netfilter_socket
from hafw.kernel.nft.messages import (
    name_chain,
    name_set,
    pack_element,
    parse_comment,
    parse_elements,
    parse_expressions,
)
from hafw.policy.compiler.log_points import GROUP, LogPoint, parse_prefix
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.compiler.zones import ROUTED
from hafw.runtime.clients.namespace import node_namespace

NAMES_S = 1.0
"""How long the names of interfaces are cached."""
STOP = b"q"
"""The request that ends `hafw.node.web.recorder`."""
STOP_S = 5.0


class PacketEvent(msgspec.Struct):
    """One refused or logged packet. The JSON keys are a public contract."""

    node: str
    action: str
    rule: str | None
    comment: str | None
    in_device: str | None
    out_device: str | None
    src_mac: str | None
    protocol: str | None
    src: str | None
    sport: int | None
    dst: str | None
    dport: int | None
    icmp_type: int | None
    icmp_code: int | None
    tcp_flags: list[str] | None
    bytes: int | None


def packet_event(packet: LoggedPacket, point: LogPoint) -> PacketEvent:
    """Combine a packet's headers with what its log point says."""
    sport = packet.sport
    dport = packet.dport
    icmp_type = None
    icmp_code = None
    if packet.protocol in ("icmp", "icmpv6") and dport is not None:
        # A record of the accounting has the type and the code in place of the port.
        icmp_type, icmp_code = divmod(dport, 256)
        sport = dport = None
    return PacketEvent(
        packet.node, point.action, point.rule or None, point.comment or None, packet.in_device,
        packet.out_device, packet.src_mac, packet.protocol, packet.src, sport, packet.dst, dport,
        icmp_type, icmp_code, packet.tcp_flags, packet.bytes,
    )  # fmt: skip


class PacketReader:
    """A subscription to the log points of one gateway on this machine. Raises HafwError."""

    def __init__(self, node: str) -> None:
        self.node = node
        self._names: dict[int, str] = {}
        self._names_until = 0.0
        with node_namespace(node, NodePaths(node)), ExitStack() as opened:
            _require_log_points(node)
            try:
                self._group = NflogSocket(GROUP)
            except OSError as error:
                if error.errno not in (errno.EPERM, errno.EBUSY):
                    raise
                raise StateError(
                    f"{node}: another hafwctl log is running, or another program reads NFLOG "
                    f"group {GROUP}; the kernel allows only one reader"
                ) from None
            opened.callback(self.pause)
            self._nftables = opened.enter_context(netfilter_socket())
            self._opened = opened.pop_all()

    def fileno(self) -> int:
        """Return the descriptor that is readable while packets are queued."""
        return self._group.socket.fileno()

    def close(self) -> None:
        """End the subscription. The kernel stops copying packets."""
        self._opened.close()

    def pause(self) -> None:
        """Unsubscribe until `resume`, and discard the queued packets."""
        self._group.socket.close()

    def resume(self) -> None:
        """Subscribe again. The caller must be in the gateway's namespace. Raises OSError."""
        self._group = NflogSocket(GROUP)

    def read(self) -> list[PacketEvent]:
        """Return one batch of the queued packets without blocking."""
        if time.monotonic() >= self._names_until:
            self._names = {}
            self._names_until = time.monotonic() + NAMES_S
        packets = [
            read_packet(self.node, GROUP, message, lambda *_: None, self._device, now_ns=0)
            for message in self._group.read()
        ]
        return [packet_event(packet, self._point(packet)) for packet in packets]

    def take_lost(self) -> int:
        """Return how many packets did not fit into the queue since the last call."""
        return self._group.take_lost()

    def _device(self, index: int) -> str:
        """Return the name of the gateway's interface with this index, or else the number."""
        if index not in self._names:
            self._names[index] = str(index)
            with suppress(OSError):
                self._names[index] = interface_name(index, self._nftables)
        return self._names[index]

    def _point(self, packet: LoggedPacket) -> LogPoint:
        """Return a packet's log point. For a verdict map, the rule is looked up in the kernel."""
        point = parse_prefix(packet.prefix)
        if not point.key_fields:
            return point
        comment = ""
        with suppress(OSError, ValueError):  # Another policy has been loaded since.
            key = point.map_key(packet.src or "", packet.dst or "", packet.dport or 0)
            comment = self._element_comment(point.rule, key)
        rule, _, comment = comment.partition(": ")
        return LogPoint(point.action, rule, comment)

    def _element_comment(self, name: str, key: bytes) -> str:
        """Return the comment of one element of a verdict map. Raises OSError."""
        wanted = netlink.attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key))
        body = netlink.nfgenmsg(uapi.NFPROTO_INET) + name_set(POLICY_TABLE, name) + wanted
        reply = netlink.request(self._nftables, netlink.NFTABLES | uapi.NFT_MSG_GETSETELEM, body)
        element = next(parse_elements(reply[netlink.NFGENMSG_BYTES :]), {})
        return parse_comment(element.get(uapi.NFTA_SET_ELEM_USERDATA, b""))


def stop_recorder(node: str) -> None:
    """End the API's recorder of refused packets, if it runs. The kernel allows only one reader."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as recorder:
        recorder.settimeout(STOP_S)
        recorder.connect(str(NodePaths(node).recorder_socket))
        recorder.sendall(STOP)
        recorder.recv(1)


def _require_log_points(node: str) -> None:
    """Raise StateError unless the loaded ruleset has log points, so that silence means nothing
    was refused.
    """
    rules = []
    with suppress(KernelError):
        query = name_chain(POLICY_TABLE, ROUTED)
        rules = list(netlink.dump_nftables(uapi.NFT_MSG_GETRULE, uapi.NFPROTO_INET, query))
    if not rules:
        raise StateError(f"{node}: no policy is in force; see hafwctl status")
    last = parse_expressions(netlink.attributes(rules[-1][1]))[-1]
    if last.name != "log":
        raise StateError(
            f"{node}: the loaded rules report no packets. The kernel lacks the modules nft_log "
            "and nfnetlink_log. Load them, and then run: systemctl reload hafwd"
        )
