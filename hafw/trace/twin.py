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
from hafw.kernel import sysctl
from hafw.kernel.device_list import DeviceState, parse_devices
from hafw.kernel.netlink import (
    NETLINK_NETFILTER,
    NFTABLES,
    attribute,
    attributes,
    dump,
    dump_nftables,
    each_attribute,
    message,
    messages,
    text,
)
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft_batch import send_batch
from hafw.kernel.nftables import Nftables
from hafw.kernel.rtnetlink import matching_prefixes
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

_LINK, _ADDRESS, _ROUTE, _GET_ROUTE = 16, 20, 24, 26
_RULE, _DELETE_RULE, _GET_RULE = 32, 33, 34
_GET_SET, _ELEMENTS, _GET_ELEMENTS = 10, 12, 13
_REQUEST, _ACK, _CREATE_APPEND = 0x1, 0x4, 0xC00
_UP, _NOARP = 0x1, 0x80
_NODAD_NOPREFIXROUTE = 0x202
_ONLINK, _CLONED = 0x4, 0x200
_RTA_DST, _RTA_OIF, _RTA_MULTIPATH, _RTA_NH_ID = 1, 4, 9, 30
_DEVICE_SETTINGS = {"rp_filter": 8, "accept_local": 23, "src_valid_mark": 24, "route_localnet": 26}
"""IPV4_DEVCONF_* that decide whether a packet is routed."""
_FENCE = 0x88B5
"""The EtherType for experiments."""
_FENCE_DEVICE = "twin-fence"
_SO_RCVBUFFORCE = 33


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
            self._far_netlink = self._socket(socket.AF_NETLINK)
            _make_room(self._far_netlink)
            self._wire = self._socket(socket.AF_PACKET)
        self._netlink = self._socket(socket.AF_NETLINK)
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
            self._add(device, attributes(body[16:]))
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
        """Of nfnetlink, with much room."""
        made = self._socket(socket.AF_NETLINK, NETLINK_NETFILTER)
        made.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 256 << 20)
        made.bind((0, groups))
        made.setblocking(False)
        return made

    # -- the machine

    def add_device(self, name: str) -> None:
        """One that the gateway does not have just now."""
        self._add(DeviceState(name, max(self.names) + 1, True, "", "", "", 0), {})

    def _add(self, device: DeviceState, had: dict[int, bytes]) -> None:
        """IFLA_ADDRESS 1, _IFNAME 3, _MTU 4, _LINK 5, _LINKINFO 18, _AF_SPEC 26, _GROUP 27,
        _NET_NS_FD 28."""
        name, mac = device.name, had.get(1, b"")
        if len(mac) != 6 or not any(mac):
            mac = b"\2\0" + device.ifindex.to_bytes(4)
        index = _index(device.ifindex)
        self.devices[name], self.names[index], self._macs[name] = device, name, mac
        named = attribute(3, name.encode() + b"\0")
        mtu = min(max(_number(had.get(4, bytes(4))) or 1500, 68), 65535)
        alike = named + _word(4, mtu) + attribute(27, had.get(27, bytes(4)))
        made = _link(index, _NOARP | _UP * device.up) + alike + attribute(1, mac)
        if name == "lo":
            code = ask(self._netlink, _LINK, _link(1, _UP))
        elif name in self.virtual:
            kind = attribute(18, attribute(1, b"macvlan"))
            code = ask(self._netlink, _LINK, made + _word(5, _index(device.parent_ifindex)) + kind)
        else:
            peer = bytes(16) + named + _word(4, 65535) + _word(28, int(self._far.name))
            kind = attribute(18, attribute(1, b"veth") + attribute(2, attribute(1, peer)))
            code = ask(self._netlink, _LINK, made + kind)
            code = code or ask(self._far_netlink, _LINK, _link(0, _UP) + named)
        if code:
            raise KernelError(code, "a copy", f"device {name}", "the kernel needs veth")
        settings = attributes(attributes(had.get(26, b"")).get(AF_INET, b"")).get(1, b"")
        for key, at in _DEVICE_SETTINGS.items():
            if any(value := settings[4 * at - 4 : 4 * at]):
                sysctl.write(f"net/ipv4/conf/{name}/{key}", str(_number(value)))

    def _copy(self, said: dict[int, list[bytes]]) -> int:
        for _, rule in list(dump(socket.NETLINK_ROUTE, _GET_RULE, bytes(12), "rules")):
            ask(self._netlink, _DELETE_RULE, rule, 0)
        # Of two attributes of one type the last counts: here IFA_FLAGS, and below FRA_PRIORITY.
        flags = _word(8, _NODAD_NOPREFIXROUTE)
        wanted = [(_ADDRESS, a[:4] + _moved(a[4:8]) + a[8:] + flags) for a in said[_ADDRESS]]
        wanted += [(_RULE, body[:12] + _word(6, 0) + body[12:]) for body in said[_RULE]]
        wanted += [(_ROUTE, _settable(r)) for r in said[_ROUTE] if not _number(r[8:]) & _CLONED]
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
            head = struct.pack(
                "=BB10x", AF_INET if len(address) == 4 else AF_INET6, 8 * len(address)
            )
            self._netlink.send(message(_GET_ROUTE, _REQUEST, head + attribute(_RTA_DST, address)))
            kind, body = next(messages(self._netlink.recv(4096)))
            found = attributes(body[12:]) if kind == _ROUTE else {}
            self._routed[address] = self.names.get(_number(found.get(_RTA_OIF, bytes(4))))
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
                    if kind >> 8:
                        yield {FAMILY: body[:1], **attributes(body[4:])}


def chain(hook: str, priority: int, rules: str) -> str:
    return f"chain {hook.split()[0]} {{ type filter hook {hook} priority {priority}; {rules}\n}}\n"


def ask(netlink: socket.socket, kind: int, body: bytes, flags: int = _CREATE_APPEND) -> int:
    """The errno."""
    netlink.send(message(kind, _REQUEST | _ACK | flags, body))
    return -int(struct.unpack_from("=i", netlink.recv(1 << 16), 16)[0])


def live_elements() -> list[bytes]:
    """What was added at run time to live lists and blocked addresses, in the calling thread's
    network namespace: a transaction for each set. Raises KernelError."""
    found = []
    for family, content in dump_nftables(_GET_SET):
        table, name = (attributes(content)[kind] for kind in (1, 2))
        if f"{text(table)} {text(name)}".startswith(("hafw_policy live_", "hafw_state ")):
            head = bytes((family, 0, 0, 0))
            named = attribute(1, table) + attribute(2, name)
            parts = dump_nftables(_GET_ELEMENTS, family, named)
            elements = [e for _, part in parts for _, e in each_attribute(attributes(part)[3])]
            made = (head + named + attribute(3, each) for each in _members(elements))
            found.append(b"".join(message(NFTABLES | _ELEMENTS, 0x401, body) for body in made))
    return list(filter(None, found))


def _members(elements: list[bytes]) -> Iterator[bytes]:
    """Each without its timeout, and with its end (NFTA_SET_ELEM_FLAGS) if it begins an interval.
    Of an interval that has expired, the kernel still lists the end."""
    keys = sorted((fields[1], not any(fields.get(3, b""))) for fields in map(attributes, elements))
    for (key, begins), (after, other) in pairwise([*keys, (b"", True)]):
        if begins:
            end = attribute(1, attribute(1, after) + attribute(3, (1).to_bytes(4)))
            yield attribute(1, attribute(1, key)) + (b"" if other else end)


def _settable(route: bytes) -> bytes:
    """Without what only a kernel may say of next hops (dead, link down), and with the hops of a
    next-hop object in the place of its number."""
    fields = attributes(route[12:])
    fields.pop(_RTA_NH_ID, None)
    if _RTA_OIF in fields:
        fields[_RTA_OIF] = _moved(fields[_RTA_OIF])
    if hops := bytearray(fields.get(_RTA_MULTIPATH, b"")):
        at = 0
        while at < len(hops):
            hops[at + 2] &= _ONLINK
            hops[at + 4 : at + 8] = _moved(bytes(hops[at + 4 : at + 8]))
            at += max(8, struct.unpack_from("=H", hops, at)[0])
        fields[_RTA_MULTIPATH] = bytes(hops)
    flags = struct.pack("=I", _number(route[8:]) & _ONLINK)
    return route[:8] + flags + b"".join(attribute(*each) for each in fields.items())


def _is_to_many(of: Tuple) -> bool:
    return of.dst[0] >= (224 if of.family == AF_INET else 255)


def _make_room(netlink: socket.socket) -> None:
    """Where a tunnel's module is loaded, each namespace begins with its device (gre0, sit0), which
    cannot be removed. It gets another name, and the copies get indices beyond it."""
    for index, name in socket.if_nameindex():
        if name != "lo":
            ask(netlink, _LINK, _link(index, 0) + attribute(3, b"twin-%d\0" % index), 0)


def _index(real: int) -> int:
    return real + 100 if real > 1 else real


def _moved(index: bytes) -> bytes:
    return struct.pack("=I", _index(_number(index)))


def _link(index: int, flags: int) -> bytes:
    return struct.pack("=4xiII", index, flags, flags)


def _word(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=I", value))


def _number(value: bytes) -> int:
    return int(struct.unpack_from("=I", value)[0])
