"""Find the MAC that an address has, and tell a host's MAC from a router's (ADR 0041). Shell.

The gateways' neighbour tables know the hosts to which they have forwarded lately. A host that is
missing there, or whose entry may be outdated, is asked, within the gateway's budget of ARP. A
network is never scanned.
"""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from hafw.base.frames import (
    ARP_END,
    ARP_MARK,
    ARP_OPERATION,
    ARP_REPLY,
    ARP_SENDER,
    ARP_SENDER_MAC,
    ETH_ARP,
    echo_to_all_nodes,
    request_frame,
)
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.neighbours.asking import segment_network
from hafw.kernel.neighbours.budget import ArpBudget, Share
from hafw.kernel.socket_filter import Op, assemble
from hafw.kernel.tap import open_tap

ASKED_MAX = 32
"""No more addresses are asked for on a segment at one time."""
UNKNOWN_MAX = 8
"""If more addresses are in no table, asking for them would be a scan."""
ROUNDS, ROUND_S = 3, 0.2
"""How often a silent address is asked for, and how long each round waits."""
_POLL_S = 0.005
_ETH_ALL = 3
_ADVERTISEMENT = 136
_ICMPV6_TYPE, _ROUTER_FLAG, _TARGET, _TARGET_END = 54, 58, 62, 78
"""Offsets in the frame of a neighbour advertisement."""
_ANSWERS = assemble(
    [
        (Op.LOAD_HALF, "", "", 12),
        (Op.IF_EQUAL, "pass", "", ETH_ARP),
        (Op.IF_EQUAL, "", "drop", 0x86DD),
        (Op.LOAD_BYTE, "", "", 20),
        (Op.IF_EQUAL, "", "drop", socket.IPPROTO_ICMPV6),
        (Op.LOAD_BYTE, "", "", _ICMPV6_TYPE),
        (Op.IF_EQUAL, "pass", "drop", _ADVERTISEMENT),
    ]
)
_ICMPV6 = assemble(
    [
        (Op.LOAD_HALF, "", "", 12),
        (Op.IF_EQUAL, "", "drop", 0x86DD),
        (Op.LOAD_BYTE, "", "", 20),
        (Op.IF_EQUAL, "pass", "drop", socket.IPPROTO_ICMPV6),
    ]
)
_SOURCE, _SOURCE_END = 22, 38
"""The offsets of the source address in the frame of an IPv6 packet."""
_VRRP_PREFIXES = (bytes.fromhex("00005e0001"), bytes.fromhex("00005e0002"))


@dataclass(slots=True)
class Neighbours:
    """What some gateways know about their neighbours. Addresses and MACs are packed.

    `macs` has the MAC of each address. `routers` are the MACs that have called themselves routers
    in IPv6, and `next_hops` has the interface of each address through which routes lead.
    `own_macs` are those of the gateways' interfaces, and `networks` are by interface.
    """

    macs: dict[bytes, bytes] = field(default_factory=dict)
    routers: set[bytes] = field(default_factory=set)
    next_hops: dict[bytes, str] = field(default_factory=dict)
    own_macs: set[bytes] = field(default_factory=set)
    networks: dict[str, set[IPv4Network | IPv6Network]] = field(default_factory=dict)

    def add(self, network: Iterable[bytes]) -> None:
        """Add one gateway's rtnetlink dump. What an earlier gateway knows is kept."""
        names: dict[int, str] = {}
        for kind, body in (message for chunk in network for message in netlink.messages(chunk)):
            if kind == uapi.RTM_NEWLINK and (link := rtnetlink.parse_link(body)):
                names[link.index] = link.name
                self.own_macs.add(link.mac)
            elif kind == uapi.RTM_NEWADDR and (own := rtnetlink.parse_address(body)):
                subnet = ip_network((own.octets, own.prefix), strict=False)
                if not subnet.is_link_local:
                    self.networks.setdefault(names.get(own.index, ""), set()).add(subnet)
            elif kind == uapi.RTM_NEWROUTE and (route := rtnetlink.parse_route(body)):
                for index, router in route.next_hops():
                    if router:
                        self.next_hops[router] = names.get(index, "")
            elif kind == uapi.RTM_NEWNEIGH and (found := rtnetlink.ethernet_neighbour(body)):
                address, mac, is_router = found
                self.macs.setdefault(address, mac)
                if is_router:
                    self.routers.add(mac)

    def addresses_of(self, mac: bytes) -> list[bytes]:
        """Return the known addresses of a MAC, those of IPv4 first."""
        found = (address for address, its_mac in self.macs.items() if its_mac == mac)
        return sorted(found, key=lambda address: (len(address), address))

    def segment_of(self, config: ClusterConfig, address: bytes) -> str | None:
        """Return the segment in whose networks an address is, so that no router leads to it."""
        host = ip_address(address)
        for node in config.nodes.values():
            for segment, port in node.segments.items():
                is_next_hop = self.next_hops.get(address) == port.device  # It may be link-local.
                if is_next_hop or any(host in net for net in self.networks.get(port.device, ())):
                    return config.proxied_hosts.get(host, segment)
        return None

    def why_node(self, config: ClusterConfig, mac: bytes) -> str | None:
        """Return why a MAC belongs to the cluster itself, or None if it does not."""
        addresses = self.addresses_of(mac)
        for name, node in config.nodes.items():
            own = [link.address for link in node.links.values()]
            own += [address for port in node.segments.values() for address in port.addresses]
            if any(address.ip.packed in addresses for address in own):
                return f"it belongs to {name}"
        return "it belongs to a gateway" if mac in self.own_macs else None

    def why_router(self, mac: bytes) -> str | None:
        """Return why other hosts may be behind a MAC, or None if it seems to be one host's."""
        addresses = self.addresses_of(mac)
        if hops := [address for address in addresses if address in self.next_hops]:
            return f"routes lead through {ip_address(hops[0])}"
        if mac in self.routers or mac.startswith(_VRRP_PREFIXES):
            return "it calls itself a router"
        ipv4 = [str(ip_address(address)) for address in addresses if len(address) == 4]
        return f"it answers for both {ipv4[0]} and {ipv4[1]}" if len(ipv4) > 1 else None

    def ask(self, config: ClusterConfig, node: str, addresses: Iterable[bytes]) -> set[bytes]:
        """Ask for the MACs of those addresses that are on a segment, and return who has answered.

        The calling thread must be in the network namespace of `node`.
        """
        wanted: dict[str, list[bytes]] = {}
        for address in addresses:
            segment = self.segment_of(config, address)
            if segment in config.nodes[node].segments and segment not in config.routed.segments:
                wanted.setdefault(str(segment), []).append(address)
        answered: set[bytes] = set()
        for segment, listed in wanted.items():
            with suppress(OSError), open_tap(_ANSWERS) as tap:  # The interface may be down.
                answered |= self._ask_on(tap, config, node, segment, set(listed[:ASKED_MAX]))
        return answered

    def confirm(
        self,
        config: ClusterConfig,
        node: str,
        addresses: Collection[bytes],
        leases: Mapping[bytes, bytes],
        kept: Collection[bytes] = (),
        macs: Collection[bytes] = (),
        singles: Collection[bytes] = (),
    ) -> list[bytes]:
        """Find the present MACs of some addresses, and the IPv4 addresses of those and `macs`.

        The tables and `leases`, which has MACs by address, say whom to ask. A silent address loses
        its entry, and only its lease counts. Next hops, gateways and `kept` keep their entries,
        which only prevent a block. Return the addresses that were too many to be asked. `singles`
        are those that were given on their own, which a range beside them does not crowd out.
        """
        protected = {*self.next_hops, *kept}
        known = [address for address in addresses if address in self.macs or address in leases]
        unknown = [address for address in addresses if address not in known]
        if len(unknown) > UNKNOWN_MAX:
            unknown = [address for address in unknown if address in singles]
        candidates = known + unknown if len(unknown) <= UNKNOWN_MAX else known
        asked = sorted(candidates, key=lambda address: address not in singles)[:ASKED_MAX]
        earlier = [*self.macs.items(), *leases.items()]
        answered = self.ask(config, node, dict.fromkeys([*asked, *protected]))
        found = {address: leases[address] for address in addresses if address in leases}
        found |= {address: self.macs[address] for address in answered if address in addresses}
        wanted_macs = {*found.values(), *macs}
        others = {
            address
            for address, mac in earlier
            if len(address) == 4 and mac in wanted_macs and address not in asked
        }
        answered |= self.ask(config, node, sorted(others - protected))
        for segment in config.nodes[node].segments:
            protected |= segment_network(config, node, segment).gateways
        for address in {*addresses, *others} - answered - protected:
            self.macs.pop(address, None)
        self.macs = found | self.macs
        return [address for address in addresses if address not in asked and address not in found]

    def lack_ipv6(self, config: ClusterConfig, node: str, addresses: Collection[bytes]) -> bool:
        """Return True if all these hosts are on, and none shows more than a link-local address.

        The calling thread must be in the network namespace of `node`.
        """
        if self.ask(config, node, addresses) != set(addresses):
            return False
        macs = {self.macs[address] for address in addresses}
        known = (ip_address(address) for mac in macs for address in self.addresses_of(mac))
        if any(address.version == 6 and not address.is_link_local for address in known):
            return False
        segments = {str(self.segment_of(config, address)) for address in addresses}
        try:
            return not any(macs & _ipv6_senders(config, node, segment) for segment in segments)
        except OSError:
            return False

    def _ask_on(
        self, tap: socket.socket, config: ClusterConfig, node: str, segment: str,
        wanted: Collection[bytes],
    ) -> set[bytes]:  # fmt: skip
        """Do the work of `ask` on one segment. Raises OSError."""
        network = segment_network(config, node, segment)
        tap.bind((network.device, _ETH_ALL))
        own_mac = tap.getsockname()[4]
        silent = set(wanted) - network.gateways
        asked = set(silent)
        budget = ArpBudget(node)
        for _ in range(ROUNDS):
            for address in sorted(silent):
                host = ip_address(address)
                sender = network.own_sender(host, own_mac.hex(":"))
                if sender and address in silent:
                    request = request_frame(own_mac, sender, host)
                    while not budget.admits(request, Share.INQUIRY):
                        time.sleep(_POLL_S)
                        self._read_answers(tap, silent, _POLL_S)  # Others' ARP would fill the tap.
                    tap.send(request)
                    self._read_answers(tap, silent, _POLL_S)
            self._read_answers(tap, silent, ROUND_S)
        return asked - silent

    def _read_answers(self, tap: socket.socket, silent: set[bytes], wait_s: float) -> None:
        """Record the answers that arrive in time, and remove their addresses from `silent`."""
        until = time.monotonic() + wait_s
        while silent and (left_s := until - time.monotonic()) > 0:
            if not select.select([tap], [], [], left_s)[0]:
                break
            address, mac, is_router = _parse_answer(tap.recv(_TARGET_END))
            if address in silent:
                silent.remove(address)
                self.macs[address] = mac
                if is_router:
                    self.routers.add(mac)


def _ipv6_senders(config: ClusterConfig, node: str, segment: str) -> set[bytes]:
    """Ping all nodes of a segment, and return the MACs that react from more than a link-local
    address. Raises OSError.
    """
    port = config.nodes[node].segments[segment]
    own = [address.ip for address in port.addresses if isinstance(address.ip, IPv6Address)]
    senders = [address for address in own if not address.is_link_local]
    if not senders:
        raise OSError("the gateway has no IPv6 address from which to ask")
    macs = set()
    with open_tap(_ICMPV6) as tap:
        tap.bind((port.device, _ETH_ALL))
        for _ in range(ROUNDS):
            tap.send(echo_to_all_nodes(tap.getsockname()[4], senders[0]))
            until = time.monotonic() + ROUND_S
            while select.select([tap], [], [], max(until - time.monotonic(), 0))[0]:
                frame = tap.recv(_SOURCE_END)
                if len(frame) == _SOURCE_END and not ip_address(frame[_SOURCE:]).is_link_local:
                    macs.add(frame[6:12])
                if time.monotonic() >= until:
                    break
    return macs


def _parse_answer(frame: bytes) -> tuple[bytes, bytes, bool]:
    """Return the address, the MAC and the router flag in an ARP reply or an advertisement."""
    if int.from_bytes(frame[12:14]) == ETH_ARP:
        is_reply = int.from_bytes(frame[ARP_OPERATION:ARP_SENDER_MAC]) == ARP_REPLY
        if is_reply and len(frame) >= ARP_END:
            return frame[ARP_SENDER:ARP_MARK], frame[6:12], False
    elif len(frame) == _TARGET_END:
        return frame[_TARGET:], frame[6:12], bool(frame[_ROUTER_FLAG] & 0x80)
    return b"", b"", False
