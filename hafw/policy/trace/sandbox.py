"""A sandbox copy of a gateway: a network namespace with its interfaces, addresses and routes.
Shell.

The sandbox acts as ACTIVE for all groups. Each interface is a veth of the same name, and the
gateway's rtnetlink dump is replayed almost unchanged. The veth peers are in a second namespace,
from which packets are injected. Nothing else is connected, and both namespaces end with the
process.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from ipaddress import (
    IPv4Interface,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)
from itertools import islice, pairwise
from operator import attrgetter
from pathlib import Path

from hafw.base.errors import KernelError
from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.config.attraction import gated_device_groups, group_interfaces
from hafw.config.attraction.steering import AddressUse, Steering
from hafw.config.model import ClusterConfig
from hafw.config.transit import transit_interface
from hafw.kernel import rtnetlink, sysctl, uapi
from hafw.kernel.device_list import DeviceState, parse_devices
from hafw.kernel.netlink import (
    NFGENMSG_BYTES,
    Attributes,
    attribute,
    attributes,
    dump,
    dump_nftables,
    host_number,
    messages,
    open_socket,
    pack_attributes,
    request,
    string,
    text,
    u32,
)
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.nft.messages import (
    INTERVAL_END,
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
    set_contains,
)
from hafw.kernel.nft.tables import open_query_socket
from hafw.kernel.routes import MAIN_TABLE
from hafw.kernel.rtnetlink import link_header, link_info, lookup_route
from hafw.kernel.rules import UPLINK_PROTOCOL, uplink_rules
from hafw.policy.compiler.gate_marks import GATE_OPEN_MARK
from hafw.policy.compiler.segment_networks import segment_on_interface
from hafw.policy.loader.kernel_state import send_ruleset
from hafw.policy.loader.uplink_routes import loaded_uplinks, update_uplink_routes
from hafw.policy.sets.blocked_hosts import MAC_SET, hook_messages
from hafw.policy.sets.line_addresses import LineAddresses, gateway_address
from hafw.policy.sets.line_sets import fill_line_sets
from hafw.policy.trace.packets import SELF as SELF
from hafw.policy.trace.packets import SOME_MAC as SOME_MAC

TABLE = "twin"
"""The sandbox's own nft table, whose chains run before and after all others."""
FIRST = -(2**31) + 1
LAST = 2**31 - 3
"""Before conntrack confirms a flow, which for IPv6 input is at 2**31 - 2 (ipv6_conntrack_ops)."""
FAMILY = 0
"""The key under which `Sandbox.drain` puts a message's address family among its attributes."""
WAIT_S_MAX = 10.0
COPIED_ELEMENTS_MAX = 2048
"""A live set with more elements is not copied whole, because a dump takes quadratic time."""

_PACKET_VNET_HDR = 15
_NO_OFFLOAD = bytes(10)
_TCP6_OFFLOAD = struct.pack("=BxxxxxHH", 1, 14 + 40, 16)
"""The virtio_net_hdr that leaves the checksum of TCP over IPv6 to the card.

Without offloading, nft_synproxy_do_eval in some kernels verifies that checksum as one of IPv4.
"""
_LINK = uapi.RTM_NEWLINK
_ADDRESS = uapi.RTM_NEWADDR
_ROUTE = uapi.RTM_NEWROUTE
_RULE = uapi.RTM_NEWRULE
_NEIGHBOUR = uapi.RTM_NEWNEIGH
_CREATE_APPEND = uapi.NLM_F_CREATE | uapi.NLM_F_APPEND
_DEVICE_SETTINGS = {
    "rp_filter": uapi.IPV4_DEVCONF_RP_FILTER,
    "accept_local": uapi.IPV4_DEVCONF_ACCEPT_LOCAL,
    "src_valid_mark": uapi.IPV4_DEVCONF_SRC_VMARK,
    "route_localnet": uapi.IPV4_DEVCONF_ROUTE_LOCALNET,
}
"""The per-interface sysctls that decide whether a packet is routed."""
_VRF_PRIORITY = 1000
"""The priority of the kernel's own rule for VRFs (FIB_RULE_PREF in drivers/net/vrf.c)."""
_FENCE = 0x88B5
"""The EtherType for experiments."""
FENCE_DEVICE = "twin-fence"


@contextmanager
def gateway_sandbox(
    cluster: ClusterConfig, node: str, network: Iterable[bytes]
) -> Iterator[Sandbox]:
    """Create a sandbox copy of a gateway's network, and run the calling thread inside it.

    `network` is the rtnetlink dump from `sync.conntrack.table.LocalConntrackTable`. Raises
    KernelError.
    """
    dumped: dict[int, list[bytes]] = {
        kind: [] for kind in (_LINK, _ADDRESS, _ROUTE, _RULE, _NEIGHBOUR)
    }
    for kind, body in (message for chunk in network for message in messages(chunk)):
        if kind in dumped and (kind == _LINK or body[0] in (AF_INET, AF_INET6)):
            dumped[kind].append(body)
    with empty_namespace() as far, empty_namespace() as own, entered(own), ExitStack() as stack:
        yield Sandbox(cluster, node, dumped, far, stack)


class Sandbox:
    """An isolated copy of a gateway's network, in which a policy can be loaded and sent test
    packets.

    `own` maps the gateway's addresses to their interfaces. `left_out` counts the addresses, routes
    and routing rules that could not be copied. `neighbours` has the known MAC of each address.
    """

    def __init__(
        self, cluster: ClusterConfig, node: str, said: dict[int, list[bytes]], far: Path,
        stack: ExitStack,
    ) -> None:  # fmt: skip
        self.cluster = cluster
        self.node = node
        self._far = far
        self._stack = stack
        with entered(far):
            if sysctl.has_ipv6():
                sysctl.write("net/ipv6/conf/default/disable_ipv6", "1")
            self._far_netlink = stack.enter_context(open_socket(uapi.NETLINK_ROUTE))
            _rename_fallback_devices(self._far_netlink)
            self._wire = self._socket(socket.AF_PACKET)
            self._wire.setsockopt(uapi.SOL_PACKET, _PACKET_VNET_HDR, 1)
        self._netlink = stack.enter_context(open_socket(uapi.NETLINK_ROUTE))
        _rename_fallback_devices(self._netlink)
        self._fence = self._socket(socket.AF_PACKET, socket.htons(_FENCE))
        self.virtual = {device.name: device for device in group_interfaces(cluster, node)}
        self._steering = Steering(cluster)
        self.devices: dict[str, DeviceState] = {}
        self.names: dict[int, str] = {}
        self._macs: dict[str, bytes] = {}
        self._members: dict[int, socket.socket] = {}
        self._routed: dict[bytes, str | None] = {}
        self.other_mac = SOME_MAC
        self._routers: dict[bytes, bytes] = {}
        known = filter(None, map(rtnetlink.ethernet_neighbour, said.get(_NEIGHBOUR, ())))
        self.neighbours = {address: mac for address, mac, _ in known}
        sysctl.apply(sysctl.GATEWAY)
        sysctl.apply(sysctl.device_sysctls((*sysctl.VIRTUAL, *sysctl.WITH_IPV6), "default"))
        sysctl.write("net/netfilter/nf_conntrack_checksum", "0")
        sysctl.enable_forwarding()
        links = zip(parse_devices(said[_LINK], said[_ADDRESS]), said[_LINK], strict=True)
        for device, body in sorted(links, key=lambda link: link[0].name in self.virtual):
            self._add(device, attributes(body[rtnetlink.IFINFOMSG.size :]))
        self.add_device(FENCE_DEVICE)
        original = {
            ip_interface(a.text): d.name for d in self.devices.values() for a in d.addresses
        }
        self.own = {address.packed: name for address, name in original.items()}
        self._broadcasts = {a.network[-1].packed for a in original if a.network.prefixlen < 31}
        self.left_out = self._copy(said)
        self._lines = copied_lines(cluster, node, self.devices, said[_ROUTE])

    def _socket(self, family: int, protocol: int = 0) -> socket.socket:
        """Open a raw socket with a timeout, which is closed with the sandbox."""
        raw_socket = self._stack.enter_context(socket.socket(family, socket.SOCK_RAW, protocol))
        raw_socket.settimeout(WAIT_S_MAX)
        return raw_socket

    def listener(self, groups: int = 0) -> socket.socket:
        """Open a non-blocking netfilter socket with a large buffer. `groups` is a bit mask."""
        sock = open_socket(uapi.NETLINK_NETFILTER, timeout_s=0, receive_bytes=256 << 20)
        self._stack.enter_context(sock).bind((0, groups))
        return sock

    # -- interfaces and routes

    def add_device(self, name: str) -> None:
        """Add an interface that the real gateway does not currently have."""
        self._add(DeviceState(name, max(self.names) + 1, True, "", "", "", 0), {})

    def _add(self, device: DeviceState, original: Attributes) -> None:
        """Create the copy of an interface, given the attributes of the original's link message."""
        name = device.name
        mac = original.get(uapi.IFLA_ADDRESS, b"")
        if len(mac) != 6 or not any(mac):
            mac = b"\2\0" + device.ifindex.to_bytes(4)
        index = _index(device.ifindex)
        self.devices[name] = device
        self.names[index] = name
        self._macs[name] = mac
        named = string(uapi.IFLA_IFNAME, name)
        mtu = min(max(host_number(original.get(uapi.IFLA_MTU)) or 1500, 68), 65535)
        link = link_header(index, uapi.IFF_NOARP | (uapi.IFF_UP if device.up else 0)) + named
        link += u32(uapi.IFLA_MTU, mtu) + attribute(uapi.IFLA_ADDRESS, mac)
        link += u32(uapi.IFLA_GROUP, host_number(original.get(uapi.IFLA_GROUP)))
        if name == "lo":
            code = ask(self._netlink, _LINK, link_header(1, uapi.IFF_UP))
        elif name in self.virtual:
            parent = u32(uapi.IFLA_LINK, _index(device.parent_ifindex))
            code = ask(self._netlink, _LINK, link + parent + link_info(self.virtual[name].kind))
        else:
            peer = link_header() + named + u32(uapi.IFLA_MTU, 65535)
            peer += u32(uapi.IFLA_NET_NS_FD, int(self._far.name))
            link += link_info("veth", attribute(uapi.VETH_INFO_PEER, peer))
            code = ask(self._netlink, _LINK, link)
            code = code or ask(self._far_netlink, _LINK, link_header(0, uapi.IFF_UP) + named)
        if code:
            raise KernelError(code, "a copy", f"device {name}", "the kernel needs veth")
        of_ipv4 = attributes(original.get(uapi.IFLA_AF_SPEC, b"")).get(AF_INET, b"")
        settings = attributes(of_ipv4).get(uapi.IFLA_INET_CONF, b"")
        for key, number in _DEVICE_SETTINGS.items():
            if value := host_number(settings[4 * number - 4 : 4 * number]):
                sysctl.write(f"net/ipv4/conf/{name}/{key}", str(value))

    def _copy(self, dumped: dict[int, list[bytes]]) -> int:
        """Copy the gateway's addresses, rules and routes. Return how many the kernel refuses."""
        query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETRULE]
        for _, rule in list(dump(uapi.NETLINK_ROUTE, uapi.RTM_GETRULE, query, "rules")):
            ask(self._netlink, uapi.RTM_DELRULE, rule, 0)
        wanted = [(_ADDRESS, _copy_address(body)) for body in dumped[_ADDRESS]]
        # A dump omits priority 0. Of two attributes of one type the last one counts.
        size = rtnetlink.FIB_RULE_HDR.size
        priority = u32(uapi.FRA_PRIORITY, 0)
        wanted += [(_RULE, body[:size] + priority + body[size:]) for body in dumped[_RULE]]
        wanted += [(_RULE, rule) for rule in self._vrf_rules()]
        wanted += [(_ROUTE, route) for route in map(_copy_route, dumped[_ROUTE]) if route]
        for _ in range(2):  # A next hop is refused until the route to it is there.
            wanted = [w for w in wanted if ask(self._netlink, *w) not in (0, errno.EEXIST)]
        return len(wanted)

    def _vrf_rules(self) -> Iterator[bytes]:
        """Yield routing rules that stand in for the VRFs, which the sandbox does not have.

        A VRF's table serves its interfaces, its own addresses, and the lookups of `route_to`.
        """
        for device in filter(attrgetter("vrf_table"), self.devices.values()):
            local = string(uapi.FRA_IIFNAME, "lo")
            selectors = [
                (family, b"", selector)
                for family in (AF_INET, AF_INET6)
                for selector in (
                    string(uapi.FRA_IIFNAME, device.name),
                    local + u32(uapi.FRA_FWMARK, device.vrf_table),
                )
            ]
            for own in (ip_interface(address.text).packed for address in device.addresses):
                family = AF_INET if len(own) == 4 else AF_INET6
                selectors.append((family, own, local + attribute(uapi.FRA_SRC, own)))
            action = u32(uapi.FRA_PRIORITY, _VRF_PRIORITY) + u32(uapi.FRA_TABLE, device.vrf_table)
            for family, source, selector in selectors:
                header = family, 0, 8 * len(source), 0, uapi.FR_ACT_TO_TBL, 0
                yield rtnetlink.FIB_RULE_HDR.pack(*header) + selector + action

    # -- rules

    def watch(self, at_the_end: str, more: str = "") -> None:
        """Install the sandbox's own nft table, which simulates an open gate and observes passing
        packets.

        `at_the_end` is the rule for packets that have passed all other input or postrouting
        chains. `more` is further nft text to load.
        """
        judged = gated_device_groups(self.cluster, self.node)
        gate = "".join(f'iifname "{name}" meta mark set {GATE_OPEN_MARK};' for name in judged)
        chains = chain("prerouting", FIRST, gate)
        chains += "".join(chain(hook, LAST, at_the_end) for hook in ("input", "postrouting"))
        with Nftables() as nft:
            nft.text_cmd(f"table inet {TABLE} {{\n{chains}}}\n{more}", "a copy of the gateway")

    def load(self, batch: bytes, lists: Iterable[bytes]) -> None:
        """Load a prepared ruleset into the sandbox, with its uplink routes and the live list
        elements that it has sets for.
        """
        lines = fill_line_sets(batch, self._lines, self.cluster, self.node)
        hook = hook_messages(is_needed=True) if MAC_SET.encode() in batch else b""
        send_ruleset(batch + lines + hook)
        for elements in lists:
            try:
                send_batch(elements)
            except KernelError as error:
                if error.errno != errno.ENOENT:
                    raise
        ways = [way._replace(has_route=True) for way in loaded_uplinks() or []]
        copied = uplink_rules()
        down = {
            way.id
            for way in ways
            if copied.intersection(way.rules(down=False)) == set(way.rules(down=True))
        }
        update_uplink_routes(ways, down)

    # -- packets

    def last_hop(self, source: bytes) -> bytes:
        """Return the address of the neighbour from which a source's packets probably arrive."""
        self.route_to(source)
        return self._routers.get(source) or source

    def mac_of(self, source: bytes) -> bytes | None:
        """Return the MAC with which a source's packets arrive, if the gateway knows it."""
        return self.neighbours.get(self.last_hop(source)) if self.neighbours else None

    def route_to(self, address: bytes) -> str | None:
        """Return the interface through which an address is routed, or None if there is no
        route.
        """
        if address not in self._routed:
            device = self._best_route(address)[0]
            for name in self.cluster.providers:
                if device == transit_interface(name):  # Only a BACKUP's own packets go this way.
                    line = self.cluster.devices[name].device
                    device = line if line in self.devices else None
            self._routed[address] = device
        return self._routed[address]

    def _best_route(self, address: bytes) -> tuple[str | None, int]:
        """Return the interface and prefix length of the most specific route to an address.

        With equal lengths, the route of a segment's VRF is preferred to that of the main table.
        """
        segments = self.cluster.nodes[self.node].segments.values()
        used = (self.devices.get(port.device) for port in segments)
        best: tuple[str | None, int] = None, -1
        for table in sorted({0, *(device.vrf_table for device in used if device)}, reverse=True):
            with suppress(OSError):
                look_up = partial(lookup_route, self._netlink, address, u32(uapi.RTA_MARK, table))
                if (length := look_up(flags=uapi.RTM_F_FIB_MATCH).prefix_length) > best[1]:
                    route = look_up()
                    best = self.names.get(route.ifindex), length
                    self._routers[address] = route.next_hops()[0][1]
        return best

    def carrier(self, device: str) -> str:
        """Return the parent of a virtual MAC interface, or any other interface itself."""
        return self.virtual[device].parent if device in self.virtual else device

    def ways_in(self, of: Tuple, group: str | None = None) -> list[str]:
        """Return the interfaces on which a packet with this tuple may arrive, the most likely
        first.

        That is where its source is routed. If this is the default route, the interface of its
        destination counts too, because it may be a second uplink.
        """
        if of.src in self.own or (of.family == AF_INET and of.src[0] == 127):
            return [SELF]
        found = filter(None, (self.route_to(of.src), self.own.get(of.dst)))
        carriers = list(dict.fromkeys(self.carrier(name) for name in found if name != "lo"))
        if len(carriers) > 1 and self._best_route(of.src)[1] != 0:
            carriers.pop()
        return [way for name in carriers for way in self.ways_on(name, of, group)]

    def ways_on(self, carrier: str, of: Tuple, group: str | None) -> list[str]:
        """Return the interfaces on one physical interface that may receive a packet with this
        tuple.

        Hosts send to a virtual MAC, except to the gateway's own address, multicast or broadcast.
        """
        if segment := self.routed_segment(carrier, of):
            group = group or self.steered_group(segment, of)
            name = self.cluster.groups[group].device(segment) if group else carrier
            return [name if name in self.devices else carrier]
        local_device = self.own.get(of.dst)
        if local_device is not None and self.carrier(local_device) == carrier:
            return [local_device]
        is_multicast = _is_multicast(of) or of.dst in self._broadcasts
        virtual = [
            v for v in self.virtual.values() if v.parent == carrier and v.name in self.devices
        ]
        return [v.name for v in virtual if group in (None, v.group) and not is_multicast] or [
            carrier
        ]

    def routed_segment(self, carrier: str, of: Tuple) -> str | None:
        """Return the segment of a packet on a physical interface, if that interface is routed."""
        node = self.cluster.nodes[self.node]
        for segment in node.segments.keys() & self.cluster.routed.segments:
            if node.segments[segment].device == carrier:
                return segment_on_interface(self.cluster, node, segment, ip_network(of.src))
        return None

    def steered_group(self, segment: str, of: Tuple) -> str | None:
        """Return the group of a packet on a routed segment, or None if it is for the node."""
        use, _ = self._steering.uses.get(ip_network(of.dst), (None, 0))
        is_local = of.dst in self.own or of.dst in self._broadcasts or _is_multicast(of)
        if is_local and use is not AddressUse.VIP:
            return None
        return self._steering.group_of(segment, ip_address(of.src), ip_address(of.dst))

    def send(self, way: str, of: Tuple, packet: bytes, mac: bytes | None = None) -> int:
        """Inject a packet on interface `way`, or send it from the gateway itself; return 0 or an
        errno.

        Without `mac`, it has the MAC of its source or of the router to it, or else `other_mac`.
        """
        try:
            if way == SELF:
                with socket.socket(of.family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
                    raw.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                    raw.bind((socket.inet_ntop(of.family, of.src), 0))
                    raw.sendto(packet, (socket.inet_ntop(of.family, of.dst), 0))
            else:
                kind = 0x0800 if of.family == AF_INET else 0x86DD
                if _is_multicast(of):
                    self._join(way, of)
                self._send_frame(way, mac or self.mac_of(of.src) or self.other_mac, kind, packet)
        except OSError as error:
            return error.errno or errno.EIO
        return 0

    def _join(self, way: str, packet: Tuple) -> None:
        """Join the packet's multicast group on an interface, as a listening program would."""
        if packet.family not in self._members:
            self._members[packet.family] = self._socket(packet.family, socket.IPPROTO_RAW)
        member = self._members[packet.family]
        index = struct.pack("=I", socket.if_nametoindex(way))
        with suppress(OSError):  # It is a broadcast, or already joined.
            if packet.family == AF_INET:
                member.setsockopt(
                    socket.SOL_IP, socket.IP_ADD_MEMBERSHIP, packet.dst + bytes(4) + index
                )
            else:
                member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, packet.dst + index)

    def _send_frame(self, way: str, mac: bytes, kind: int, content: bytes) -> None:
        """Send an Ethernet frame to one of the sandbox's interfaces from its veth peer."""
        frame = self._macs[way] + mac + kind.to_bytes(2) + content
        is_tcp6 = kind == 0x86DD and content[6] == socket.IPPROTO_TCP
        offload = _TCP6_OFFLOAD if is_tcp6 else _NO_OFFLOAD
        self._wire.sendto(offload + frame, (self.carrier(way), kind))

    def drain(self, listener: socket.socket) -> Iterator[dict[int, bytes]]:
        """Yield the attributes of all netfilter messages that a listener received for the packets
        sent so far.

        A final marker frame shows when the kernel has processed them all.
        """
        self._send_frame(FENCE_DEVICE, SOME_MAC, _FENCE, bytes(46))
        self._fence.recv(64)
        with suppress(BlockingIOError):
            while True:
                for kind, body in messages(listener.recv(8192)):
                    if kind >= uapi.NLMSG_MIN_TYPE:
                        yield {FAMILY: body[:1], **attributes(body[NFGENMSG_BYTES:])}


def chain(hook: str, priority: int, rules: str) -> str:
    """Return the nft text of a filter base chain with the given hook, priority and rules."""
    return f"chain {hook.split()[0]} {{ type filter hook {hook} priority {priority}; {rules}\n}}\n"


def ask(netlink: socket.socket, kind: int, body: bytes, flags: int = _CREATE_APPEND) -> int:
    """Send a netlink request. Return 0 if the kernel accepts it, or else the errno."""
    try:
        request(netlink, kind, body, uapi.NLM_F_ACK | flags)
    except OSError as error:
        return error.errno or errno.ETIMEDOUT
    return 0


def live_elements(needed: Callable[[], Collection[bytes] | None] = lambda: None) -> list[bytes]:
    """Return netlink transactions that recreate the current elements of the live and blocked sets.

    There is one per set, read in the calling thread's network namespace. Of a long set, only the
    addresses that `needed` returns are copied, unless it returns None. Raises KernelError.
    """
    found = []
    needed = cache(needed)
    for family, content in dump_nftables(uapi.NFT_MSG_GETSET):
        fields = attributes(content)
        table = text(fields[uapi.NFTA_SET_TABLE])
        name = text(fields[uapi.NFTA_SET_NAME])
        if f"{table} {name}".startswith(("hafw_policy live_", "hafw_state ")):
            rest = read_elements(table, name, family)
            first = list(islice(rest, COPIED_ELEMENTS_MAX + 1))
            is_of_macs = int.from_bytes(fields[uapi.NFTA_SET_KEY_LEN]) == len(SOME_MAC)
            is_long = len(first) > COPIED_ELEMENTS_MAX and not is_of_macs
            if is_long and (addresses := needed()) is not None:
                members = _members_among(fields, addresses)
            else:
                members = _members([*first, *rest])
            bodies = (
                name_set(table, name) + attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, member)
                for member in members
            )
            add = uapi.NFT_MSG_NEWSETELEM
            flags = uapi.NLM_F_CREATE
            found.append(b"".join(nft_request(add, body, flags, family) for body in bodies))
    return list(filter(None, found))


def named_macs() -> list[bytes]:
    """Return one of each kind of MAC that the sets tell apart. Raises KernelError.

    They are read in the calling thread's network namespace.
    """
    sets_of: dict[bytes, list[str]] = {}
    for _, content in dump_nftables(uapi.NFT_MSG_GETSET, uapi.NFPROTO_INET):
        fields = attributes(content)
        if int.from_bytes(fields[uapi.NFTA_SET_KEY_LEN]) == len(SOME_MAC):
            name = text(fields[uapi.NFTA_SET_NAME])
            for element in read_elements(text(fields[uapi.NFTA_SET_TABLE]), name):
                if not any(element.get(uapi.NFTA_SET_ELEM_FLAGS, b"")):
                    sets_of.setdefault(element_key(element), []).append(name)
    return list({tuple(names): mac for mac, names in sets_of.items() if mac}.values())


def _members_among(of_set: Attributes, addresses: Collection[bytes]) -> Iterator[bytes]:
    """Encode one element, with its end in a set of intervals, for each address that a set has."""
    table = text(of_set[uapi.NFTA_SET_TABLE])
    name = text(of_set[uapi.NFTA_SET_NAME])
    has_intervals = int.from_bytes(of_set.get(uapi.NFTA_SET_FLAGS, b"")) & uapi.NFT_SET_INTERVAL
    size = int.from_bytes(of_set[uapi.NFTA_SET_KEY_LEN])
    with open_query_socket() as sock:
        for key in sorted(addresses):
            if len(key) == size and set_contains(sock, table, name, key):
                after = int.from_bytes(key) + 1
                has_end = has_intervals and after < 1 << 8 * size
                end = pack_element(after.to_bytes(size), INTERVAL_END) if has_end else b""
                yield pack_element(key) + end


def _members(elements: Iterable[Attributes]) -> Iterator[bytes]:
    """Encode each set element without its timeout, together with its end if it begins an interval.

    Ends without a beginning are dropped: the kernel still lists the end of an expired interval."""
    keys = sorted(
        (element_key(element), not any(element.get(uapi.NFTA_SET_ELEM_FLAGS, b"")))
        for element in elements
    )
    for (key, begins), (after, other) in pairwise([*keys, (b"", True)]):
        if begins:
            yield pack_element(key) + (b"" if other else pack_element(after, INTERVAL_END))


def _copy_address(body: bytes) -> bytes:
    """Adapt a dumped address to the copied interface, without DAD or a route of its own."""
    *header, index = rtnetlink.IFADDRMSG.unpack_from(body)
    flags = u32(uapi.IFA_FLAGS, uapi.IFA_F_NODAD | uapi.IFA_F_NOPREFIXROUTE)
    rest = body[rtnetlink.IFADDRMSG.size :]
    return rtnetlink.IFADDRMSG.pack(*header, _index(index)) + rest + flags


def _copy_route(body: bytes) -> bytes | None:
    """Adapt a dumped route to the copied interfaces. A cached route gives None.

    Flags that only the kernel may set (dead, link down) are cleared. The id of a nexthop object is
    dropped, because the dump also lists its hops."""
    route = rtnetlink.parse_route(body)
    if route is None or route.flags & uapi.RTM_F_CLONED:
        return None
    fields = route.attributes
    hop = rtnetlink.RTNEXTHOP
    fields.pop(uapi.RTA_NH_ID, None)
    if uapi.RTA_OIF in fields:
        fields[uapi.RTA_OIF] = struct.pack("=I", _index(route.ifindex))
    if uapi.RTA_MULTIPATH in fields:
        fields[uapi.RTA_MULTIPATH] = b"".join(
            hop.pack(hop.size + len(rest), flags & uapi.RTNH_F_ONLINK, weight, _index(index))
            + rest
            for flags, weight, index, rest in rtnetlink.multipath_hops(fields[uapi.RTA_MULTIPATH])
        )
    *header, flags = rtnetlink.RTMSG.unpack_from(body)
    return rtnetlink.RTMSG.pack(*header, flags & uapi.RTNH_F_ONLINK) + pack_attributes(fields)


def _is_multicast(packet: Tuple) -> bool:
    """Return True if the destination is a multicast or limited broadcast address."""
    return packet.dst[0] >= (224 if packet.family == AF_INET else 255)


def _rename_fallback_devices(netlink: socket.socket) -> None:
    """Rename the fallback tunnel interfaces (gre0, sit0) of a new namespace, so that copies can
    take their names.

    They cannot be removed. The copies get higher indexes.
    """
    for index, name in socket.if_nameindex():
        if name != "lo":
            ask(netlink, _LINK, link_header(index) + string(uapi.IFLA_IFNAME, f"twin-{index}"), 0)


def _index(real: int) -> int:
    """Return the index of an interface's copy in the sandbox."""
    return real + 100 if real > 1 else real


# ---- Find the providers' addresses in the copy of a gateway's network ---------------------------
# A sandbox fills its sets from these, so that they agree with its addresses and routes.


def copied_lines(
    cluster: ClusterConfig, node: str, devices: Mapping[str, DeviceState], routes: Iterable[bytes]
) -> LineAddresses:
    """Return the lines' addresses that a gateway's interfaces and route messages show."""
    if not cluster.providers:
        return LineAddresses()
    prefix = _delegated_prefix(routes)
    public = {}
    current = {}
    for name, provider in cluster.providers.items():
        addresses = _addresses(devices.get(cluster.devices[name].on(node)))
        public[name] = tuple(address.packed for address in addresses)
        for segment, number in provider.delegate.items():
            if prefix and number << 64 < prefix.num_addresses:
                current[segment] = IPv6Network((prefix[number << 64], 64))
    retired = []
    own = cluster.nodes[node]
    for port in own.segments.values():
        # A gateway keeps a deprecated address in each network that it has lost.
        for address in _addresses(devices.get(port.device)):
            if isinstance(address, IPv6Interface) and address.network.prefixlen == 64:
                is_delegated = address.ip == gateway_address(address.network, own.id)
                if is_delegated and address.network not in current.values():
                    retired.append(address.network)
    return LineAddresses(public, prefix, current, tuple(retired))


def _addresses(device: DeviceState | None) -> list[IPv4Interface | IPv6Interface]:
    """Return the addresses of an interface, except link-local ones."""
    addresses = [ip_interface(address.text) for address in device.addresses] if device else []
    return [address for address in addresses if not address.is_link_local]


def _delegated_prefix(routes: Iterable[bytes]) -> IPv6Network | None:
    """Return the destination of hafwd's unreachable route in the main table, if there is one."""
    wanted = UPLINK_PROTOCOL, MAIN_TABLE, uapi.RTN_UNREACHABLE
    for route in filter(None, map(rtnetlink.parse_route, routes)):
        destination = route.attributes.get(uapi.RTA_DST, b"")
        if (route.protocol, route.table, route.kind) == wanted and len(destination) == 16:
            return IPv6Network((destination, route.prefix_length))
    return None
