"""A gateway's twin: a network namespace with its devices, addresses, routes and their rules, that
is ACTIVE for all groups and has no wire. Shell.

Each device is a veth of the same name, and rtnetlink's messages about the gateway are taken nearly
as they are. The other ends lie in a second namespace, where packets are put in. Nothing
else is connected, and both namespaces end with the process.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_interface
from itertools import pairwise
from pathlib import Path

from hafw.config.gated_devices import judged_devices
from hafw.config.model import ClusterConfig
from hafw.config.virtual_devices import virtual_devices
from hafw.errors import KernelError
from hafw.flow import AF_INET, AF_INET6, Tuple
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
from hafw.kernel.nft_batch import send_batch
from hafw.kernel.nft_messages import (
    INTERVAL_END,
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.kernel.nftables import Nftables
from hafw.kernel.rtnetlink import link_header, link_info, lookup_route, matching_prefixes
from hafw.kernel.rules import uplink_rules
from hafw.node.machine.uplinks import keep_routes, loaded_uplinks
from hafw.policy.loaded import send_ruleset
from hafw.policy.tables.judged_devices import GATE_OPEN_MARK

TABLE = "twin"
"""Its own nft table, before and behind all others."""
FIRST, LAST = -(2**31) + 1, 2**31 - 2
SELF = "self"
"""The way in of what the gateway sends itself."""
SOME_MAC = bytes.fromhex("02005e005301")
FAMILY = 0
"""Among the attributes of what is `heard`, the family in its header."""
WAIT_S_MAX = 10.0

_LINK, _ADDRESS = uapi.RTM_NEWLINK, uapi.RTM_NEWADDR
_ROUTE, _RULE = uapi.RTM_NEWROUTE, uapi.RTM_NEWRULE
_CREATE_APPEND = uapi.NLM_F_CREATE | uapi.NLM_F_APPEND
_DEVICE_SETTINGS = {
    "rp_filter": uapi.IPV4_DEVCONF_RP_FILTER,
    "accept_local": uapi.IPV4_DEVCONF_ACCEPT_LOCAL,
    "src_valid_mark": uapi.IPV4_DEVCONF_SRC_VMARK,
    "route_localnet": uapi.IPV4_DEVCONF_ROUTE_LOCALNET,
}
"""The per-interface sysctls that decide whether a packet is routed."""
_FENCE = 0x88B5
"""The EtherType for experiments."""
_FENCE_DEVICE = "twin-fence"


@contextmanager
def twin_of(cluster: ClusterConfig, node: str, network: Iterable[bytes]) -> Iterator[Twin]:
    """The calling thread is inside. `network`: as `sync.conntrack.table.Table` gives it. Raises
    KernelError."""
    said: dict[int, list[bytes]] = {_LINK: [], _ADDRESS: [], _ROUTE: [], _RULE: []}
    for kind, body in (each for chunk in network for each in messages(chunk)):
        if kind in said and (kind == _LINK or body[0] in (AF_INET, AF_INET6)):
            said[kind].append(body)
    with empty_namespace() as far, empty_namespace() as own, entered(own), ExitStack() as stack:
        yield Twin(cluster, node, said, far, stack)


class Twin:
    """`own`: the gateway's addresses, and the device of each. `left_out`: how many addresses,
    routes and rules could not be copied."""

    def __init__(
        self, cluster: ClusterConfig, node: str, said: dict[int, list[bytes]], far: Path,
        stack: ExitStack,
    ) -> None:  # fmt: skip
        self.cluster, self.node = cluster, node
        self._far, self._stack = far, stack
        with entered(far):
            if sysctl.has_ipv6():
                sysctl.write("net/ipv6/conf/default/disable_ipv6", "1")
            self._far_netlink = stack.enter_context(open_socket(uapi.NETLINK_ROUTE))
            _make_room(self._far_netlink)
            self._wire = self._socket(socket.AF_PACKET)
        self._netlink = stack.enter_context(open_socket(uapi.NETLINK_ROUTE))
        _make_room(self._netlink)
        self._fence = self._socket(socket.AF_PACKET, socket.htons(_FENCE))
        self.virtual = {device.name: device for device in virtual_devices(cluster, node)}
        self.devices: dict[str, DeviceState] = {}
        self.names: dict[int, str] = {}
        self._macs: dict[str, bytes] = {}
        self._members: dict[int, socket.socket] = {}
        self._routed: dict[bytes, str | None] = {}
        sysctl.apply(sysctl.GATEWAY)
        sysctl.apply(sysctl.device_sysctls((*sysctl.VIRTUAL, *sysctl.WITH_IPV6), "default"))
        sysctl.write("net/netfilter/nf_conntrack_checksum", "0")
        sysctl.enable_forwarding()
        links = zip(parse_devices(said[_LINK], said[_ADDRESS]), said[_LINK], strict=True)
        for device, body in sorted(links, key=lambda link: link[0].name in self.virtual):
            self._add(device, attributes(body[rtnetlink.IFINFOMSG.size :]))
        self.add_device(_FENCE_DEVICE)
        had = {ip_interface(a.text): d.name for d in self.devices.values() for a in d.addresses}
        self.own = {address.packed: name for address, name in had.items()}
        self._broadcasts = {a.network[-1].packed for a in had if a.network.prefixlen < 31}
        self.left_out = self._copy(said)

    def _socket(self, family: int, protocol: int = 0) -> socket.socket:
        made = self._stack.enter_context(socket.socket(family, socket.SOCK_RAW, protocol))
        made.settimeout(WAIT_S_MAX)
        return made

    def listener(self, groups: int = 0) -> socket.socket:
        """Open a non-blocking netfilter socket with a large buffer. `groups` is a bit mask."""
        sock = open_socket(uapi.NETLINK_NETFILTER, timeout_s=0, receive_bytes=256 << 20)
        self._stack.enter_context(sock).bind((0, groups))
        return sock

    # -- the machine

    def add_device(self, name: str) -> None:
        """One that the gateway does not have just now."""
        self._add(DeviceState(name, max(self.names) + 1, True, "", "", "", 0), {})

    def _add(self, device: DeviceState, had: Attributes) -> None:
        """Create the copy of an interface, given the attributes of the original's link message."""
        name, mac = device.name, had.get(uapi.IFLA_ADDRESS, b"")
        if len(mac) != 6 or not any(mac):
            mac = b"\2\0" + device.ifindex.to_bytes(4)
        index = _index(device.ifindex)
        self.devices[name], self.names[index], self._macs[name] = device, name, mac
        named = string(uapi.IFLA_IFNAME, name)
        mtu = min(max(host_number(had.get(uapi.IFLA_MTU)) or 1500, 68), 65535)
        link = link_header(index, uapi.IFF_NOARP | uapi.IFF_UP * device.up) + named
        link += u32(uapi.IFLA_MTU, mtu) + attribute(uapi.IFLA_ADDRESS, mac)
        link += u32(uapi.IFLA_GROUP, host_number(had.get(uapi.IFLA_GROUP)))
        if name == "lo":
            code = ask(self._netlink, _LINK, link_header(1, uapi.IFF_UP))
        elif name in self.virtual:
            parent = u32(uapi.IFLA_LINK, _index(device.parent_ifindex))
            code = ask(self._netlink, _LINK, link + parent + link_info("macvlan"))
        else:
            peer = link_header() + named + u32(uapi.IFLA_MTU, 65535)
            peer += u32(uapi.IFLA_NET_NS_FD, int(self._far.name))
            link += link_info("veth", attribute(uapi.VETH_INFO_PEER, peer))
            code = ask(self._netlink, _LINK, link)
            code = code or ask(self._far_netlink, _LINK, link_header(0, uapi.IFF_UP) + named)
        if code:
            raise KernelError(code, "a copy", f"device {name}", "the kernel needs veth")
        of_ipv4 = attributes(had.get(uapi.IFLA_AF_SPEC, b"")).get(AF_INET, b"")
        settings = attributes(of_ipv4).get(uapi.IFLA_INET_CONF, b"")
        for key, at in _DEVICE_SETTINGS.items():
            if value := host_number(settings[4 * at - 4 : 4 * at]):
                sysctl.write(f"net/ipv4/conf/{name}/{key}", str(value))

    def _copy(self, said: dict[int, list[bytes]]) -> int:
        """Copy the gateway's addresses, rules and routes. Return how many the kernel refuses."""
        query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETRULE]
        for _, rule in list(dump(uapi.NETLINK_ROUTE, uapi.RTM_GETRULE, query, "rules")):
            ask(self._netlink, uapi.RTM_DELRULE, rule, 0)
        wanted = [(_ADDRESS, _copy_address(body)) for body in said[_ADDRESS]]
        # A dump omits priority 0. Of two attributes of one type the last one counts.
        size, priority = rtnetlink.FIB_RULE_HDR.size, u32(uapi.FRA_PRIORITY, 0)
        wanted += [(_RULE, body[:size] + priority + body[size:]) for body in said[_RULE]]
        wanted += [(_ROUTE, route) for route in map(_copy_route, said[_ROUTE]) if route]
        for _ in range(2):  # A next hop is refused until the route to it is there.
            wanted = [w for w in wanted if ask(self._netlink, *w) not in (0, errno.EEXIST)]
        return len(wanted)

    # -- rules

    def watch(self, at_the_end: str, more: str = "") -> None:
        """Plays the gate. `at_the_end`: the rule of the chains `input` and `postrouting`, which a
        packet meets that has passed all others. `more`: in nft's words."""
        judged = judged_devices(self.cluster, self.node)
        gate = "".join(f'iifname "{name}" meta mark set {GATE_OPEN_MARK};' for name in judged)
        chains = chain("prerouting", FIRST, gate)
        chains += "".join(chain(hook, LAST, at_the_end) for hook in ("input", "postrouting"))
        with Nftables() as nft:
            nft.text_cmd(f"table inet {TABLE} {{\n{chains}}}\n{more}", "a copy of the gateway")

    def load(self, batch: bytes, lists: Iterable[bytes]) -> None:
        """A prepared policy, and of `live_elements` those that it has sets for."""
        send_ruleset(batch)
        for elements in lists:
            try:
                send_batch(elements)
            except KernelError as error:
                if error.errno != errno.ENOENT:
                    raise
        ways, copied = loaded_uplinks() or [], uplink_rules()
        keep_routes(ways, {way.device for way in ways if set(way.rules(down=True)) <= copied})

    # -- packets

    def route_to(self, address: bytes) -> str | None:
        """The device."""
        if address not in self._routed:
            try:
                self._routed[address] = self.names.get(
                    lookup_route(self._netlink, address).ifindex
                )
            except OSError:
                self._routed[address] = None
        return self._routed[address]

    def carrier(self, device: str) -> str:
        """What a virtual MAC device is on; any other one itself."""
        return self.virtual[device].parent if device in self.virtual else device

    def ways_in(self, of: Tuple, group: str | None = None) -> list[str]:
        """By which devices such a packet may come, the likeliest first: where its source is
        routed; if that is the default route, also where its destination is: a second uplink."""
        if of.src in self.own or (of.family == AF_INET and of.src[0] == 127):
            return [SELF]
        found = filter(None, (self.route_to(of.src), self.own.get(of.dst)))
        carriers = list(dict.fromkeys(self.carrier(name) for name in found if name != "lo"))
        if len(carriers) > 1 and matching_prefixes([of.src]) != [0]:
            carriers.pop()
        return [way for name in carriers for way in self.ways_on(name, of, group)]

    def ways_on(self, carrier: str, of: Tuple, group: str | None) -> list[str]:
        """Hosts send to a virtual MAC, but for what is to a neighbour or to many."""
        to = self.own.get(of.dst)
        if to is not None and self.carrier(to) == carrier:
            return [to]
        to_many = _is_to_many(of) or of.dst in self._broadcasts
        there = [
            v for v in self.virtual.values() if v.parent == carrier and v.name in self.devices
        ]
        return [v.name for v in there if group in (None, v.group) and not to_many] or [carrier]

    def send(self, way: str, of: Tuple, packet: bytes, mac: bytes = SOME_MAC) -> int:
        """The errno if the gateway's own packet is refused, or a device does not take it."""
        try:
            if way == SELF:
                with socket.socket(of.family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
                    raw.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                    raw.bind((socket.inet_ntop(of.family, of.src), 0))
                    raw.sendto(packet, (socket.inet_ntop(of.family, of.dst), 0))
            else:
                kind = 0x0800 if of.family == AF_INET else 0x86DD
                if _is_to_many(of):
                    self._join(way, of)
                self._frame(way, mac, kind, packet)
        except OSError as error:
            return error.errno or errno.EIO
        return 0

    def _join(self, way: str, of: Tuple) -> None:
        """As the program would that listens to this multicast group."""
        if of.family not in self._members:
            self._members[of.family] = self._socket(of.family, socket.IPPROTO_RAW)
        member, index = self._members[of.family], struct.pack("=I", socket.if_nametoindex(way))
        with suppress(OSError):  # It is a broadcast, or joined already.
            if of.family == AF_INET:
                member.setsockopt(
                    socket.SOL_IP, socket.IP_ADD_MEMBERSHIP, of.dst + bytes(4) + index
                )
            else:
                member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, of.dst + index)

    def _frame(self, way: str, mac: bytes, kind: int, content: bytes) -> None:
        frame = self._macs[way] + mac + kind.to_bytes(2) + content
        self._wire.sendto(frame, (self.carrier(way), kind))

    def heard(self, listener: socket.socket) -> Iterator[dict[int, bytes]]:
        """The attributes of what a listener was told of the packets so far. A frame that is sent
        after them shows that the kernel is through."""
        self._frame(_FENCE_DEVICE, SOME_MAC, _FENCE, bytes(46))
        self._fence.recv(64)
        with suppress(BlockingIOError):
            while True:
                for kind, body in messages(listener.recv(8192)):
                    if kind >= uapi.NLMSG_MIN_TYPE:
                        yield {FAMILY: body[:1], **attributes(body[NFGENMSG_BYTES:])}


def chain(hook: str, priority: int, rules: str) -> str:
    return f"chain {hook.split()[0]} {{ type filter hook {hook} priority {priority}; {rules}\n}}\n"


def ask(netlink: socket.socket, kind: int, body: bytes, flags: int = _CREATE_APPEND) -> int:
    """Send a netlink request. Return 0 if the kernel accepts it, or else the errno."""
    try:
        request(netlink, kind, body, uapi.NLM_F_ACK | flags)
    except OSError as error:
        return error.errno or errno.ETIMEDOUT
    return 0


def live_elements() -> list[bytes]:
    """What was added at run time to live lists and blocked addresses, in the calling thread's
    network namespace: a transaction for each set. Raises KernelError."""
    found = []
    for family, content in dump_nftables(uapi.NFT_MSG_GETSET):
        fields = attributes(content)
        table, name = text(fields[uapi.NFTA_SET_TABLE]), text(fields[uapi.NFTA_SET_NAME])
        if f"{table} {name}".startswith(("hafw_policy live_", "hafw_state ")):
            bodies = (
                name_set(table, name) + attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, member)
                for member in _members(read_elements(table, name, family))
            )
            add, flags = uapi.NFT_MSG_NEWSETELEM, uapi.NLM_F_CREATE
            found.append(b"".join(nft_request(add, body, flags, family) for body in bodies))
    return list(filter(None, found))


def _members(elements: Iterable[Attributes]) -> Iterator[bytes]:
    """Encode each set element without its timeout, together with its end if it begins an interval.

    Ends without a beginning are dropped: the kernel still lists the end of an expired interval."""
    keys = sorted(
        (element_key(one), not any(one.get(uapi.NFTA_SET_ELEM_FLAGS, b""))) for one in elements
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
    fields, hop = route.attributes, rtnetlink.RTNEXTHOP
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


def _is_to_many(of: Tuple) -> bool:
    return of.dst[0] >= (224 if of.family == AF_INET else 255)


def _make_room(netlink: socket.socket) -> None:
    """Where a tunnel's module is loaded, each namespace begins with its device (gre0, sit0), which
    cannot be removed. It gets another name, and the copies get indices beyond it."""
    for index, name in socket.if_nameindex():
        if name != "lo":
            ask(netlink, _LINK, link_header(index) + string(uapi.IFLA_IFNAME, f"twin-{index}"), 0)


def _index(real: int) -> int:
    return real + 100 if real > 1 else real
