"""Plan, build, verify and remove the lab's network.

Each node has a namespace ``hafw-NODE``. ``hafw-client`` is on the LAN, ``hafw-server`` is on the
WAN, and ``hafw-sw`` has one bridge per segment and link. Each interface of a host is one end of a
veth pair whose other end is the bridge port ``HOST-DEVICE``::

    hafw-gw1  lan0 ---- gw1-lan0 [ lan ] client-lan0 ---- lan0  hafw-client
              wan0 ---- gw1-wan0 [ wan ] server-wan0 ---- wan0  hafw-server
              sync0 --- gw1-sync0 [ sync0 ]
              sync1 --- gw1-sync1 [ sync1 ]      hafw-sw in the middle

The client's default route uses the first group. It reaches the server's 198.51.100.20 through the
second group, and so on. If a cluster.yaml has its VIPs in other networks, client and server get
free addresses there. Routed segments and links get routers instead (`hafw.lab.subnets`).

- Ports have ifindexes from `PORT_INDEX_FIRST`, and hosts' interfaces have small ones. With equal
  indexes at both ends, the kernel delivers carrier events up to 1 s late (linkwatch_urgent_event
  in net/core/link_watch.c).
- Bridges flood multicast, because snooping without a querier forgets members after minutes and
  would cut replication. STP is off, because it would hold frames back for 30 s.
- IPv6 duplicate address detection is off, because it leaves addresses tentative for a second.
- MACs and link-local addresses are derived from node and interface, so nothing is random.
"""

from __future__ import annotations

import ctypes
import os
import socket
import time
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_interface
from itertools import chain, count
from pathlib import Path
from typing import Any, NamedTuple

from pyroute2 import IPRoute, NetlinkError

from hafw.base.errors import ConfigError, ConfigProblem, KernelError, StateError
from hafw.config.model import ClusterConfig
from hafw.config.node_constraints import node_devices
from hafw.config.vlan_entries import vlan_interfaces
from hafw.lab.namespaces import (
    SWITCH,
    call_in,
    create_namespace,
    namespace_inode,
    namespace_of,
    namespace_path,
)
from hafw.lab.subnets import Address as Address
from hafw.lab.subnets import Interface as Interface
from hafw.lab.subnets import Subnet, plan_subnets, routing_commands
from hafw.lab.timeouts import IdleTimeout, run_with_idle_timeout

CLIENT = "client"
SERVER = "server"
RESERVED_NAMES = (CLIENT, SERVER, SWITCH, "lab")
LAN = "lan"
WAN = "wan"
CLIENT_ADDRESSES = ("192.0.2.10/24", "192.0.2.20/24", "2001:db8:1::10/64", "2001:db8:1::20/64")
SERVER_ADDRESSES = ("198.51.100.10/24", "2001:db8:2::10/64")
DEVICE = {LAN: "lan0", WAN: "wan0"}
PORT_INDEX_FIRST = 100
PORT_NAME_BYTES_MAX = 15
CARRIER_WAIT_S = 5.0
MTU = 1500
RELAY_MTU = 1600
"""The MTU of the links if there are routed segments, with room for the relay's headers."""
MNT_DETACH = 2
IFA_F_NODAD = 0x02
IFA_F_TENTATIVE = 0x40
FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}

# Keep hosts quiet and deterministic. Forwarding starts off, because hafw must enable it.
HOST_SYSCTLS = {
    "net/ipv4/ip_forward": 0,
    "net/ipv6/conf/all/forwarding": 0,
    "net/ipv6/conf/all/disable_ipv6": 0,
    "net/ipv6/conf/default/disable_ipv6": 0,
    "net/ipv6/conf/all/accept_dad": 0,
    "net/ipv6/conf/default/accept_dad": 0,
    "net/ipv6/conf/default/dad_transmits": 0,
    "net/ipv6/conf/default/accept_ra": 0,
    "net/ipv6/conf/default/autoconf": 0,
    "net/ipv6/conf/default/router_solicitations": 0,
    "net/ipv6/conf/default/use_tempaddr": 0,
    "net/ipv6/conf/default/addr_gen_mode": 0,
}
# A switch has no addresses, and its bridges must not pass through netfilter's IP hooks.
SWITCH_SYSCTLS = {
    "net/ipv6/conf/all/disable_ipv6": 1,
    "net/ipv6/conf/default/disable_ipv6": 1,
}
SWITCH_SYSCTLS_IF_PRESENT = {
    "net/bridge/bridge-nf-call-iptables": 0,
    "net/bridge/bridge-nf-call-ip6tables": 0,
    "net/bridge/bridge-nf-call-arptables": 0,
}

# A router accepts a flow's answers from any gateway, and tells no host of a shorter way.
ROUTER_SYSCTLS = {
    "net/ipv4/ip_forward": 1,
    "net/ipv6/conf/all/forwarding": 1,
    "net/ipv4/conf/all/rp_filter": 0,
    "net/ipv4/conf/default/rp_filter": 0,
    "net/ipv4/conf/all/send_redirects": 0,
    "net/ipv4/conf/default/send_redirects": 0,
}


@dataclass(frozen=True, slots=True)
class HostPort:
    """One interface of a lab host, and the switch port that it is connected to."""

    device: str
    bridge: str
    port: str
    port_index: int
    mac: str
    addresses: tuple[Interface, ...]
    mtu: int = MTU


@dataclass(frozen=True, slots=True)
class Host:
    """A planned lab host: a namespace with interfaces and routes.

    Each route is (destination, next hop). An empty destination is the default route.
    """

    name: str
    ports: tuple[HostPort, ...]
    routes: tuple[tuple[str, Address], ...] = ()
    commands: tuple[str, ...] = ()
    """The arguments of `ip` commands for further routes. Each starts with -4 or -6."""
    is_router: bool = False

    @property
    def namespace(self) -> str:
        """The name of this lab host's network namespace."""
        return namespace_of(self.name)


@dataclass(frozen=True, slots=True)
class Topology:
    """The plan of the lab's network: its bridges, hosts and namespaces."""

    bridges: tuple[str, ...]
    hosts: tuple[Host, ...]
    namespaces: tuple[str, ...] = field(init=False)

    def __post_init__(self) -> None:
        names = (namespace_of(SWITCH), *(host.namespace for host in self.hosts))
        object.__setattr__(self, "namespaces", names)

    @property
    def routers(self) -> tuple[str, ...]:
        """The names of the hosts that are routers."""
        return tuple(host.name for host in self.hosts if host.is_router)

    def host(self, name: str) -> Host:
        """Return the host with this name. Raises StateError if there is none."""
        for host in self.hosts:
            if host.name == name:
                return host
        known = ", ".join(host.name for host in self.hosts)
        raise StateError(f"the lab has no host {name}; there are {known}")


def _problem(file: str, path: str, message: str, hint: str) -> ConfigError:
    """Return a ConfigError with a single problem."""
    return ConfigError(file, [ConfigProblem(path, message, hint=hint)])


def port_name(host: str, device: str) -> str:
    """Return the name of the switch port for a host's interface, hashed if it is too long."""
    name = f"{host}-{device}".encode()
    if len(name) <= PORT_NAME_BYTES_MAX:
        return name.decode()
    return f"{name[:8].decode(errors='ignore')}-{zlib.crc32(name) >> 8:06x}"


def plan(config: ClusterConfig, file: str = "cluster.yaml") -> Topology:
    """Plan the lab network for a cluster. Raises ConfigError if the lab cannot build it."""
    for segment in (LAN, WAN):
        if not any(segment in group.segments for group in config.groups.values()):
            raise _problem(
                file, "groups", f"the lab needs a group with VIPs on segment {segment}",
                "its client sits on lan and its server on wan",
            )  # fmt: skip
    subnets = plan_subnets(config)
    routers = dict.fromkeys(subnet.router for subnet in subnets)
    for name in config.nodes:
        if name in RESERVED_NAMES or name in routers:
            raise _problem(
                file, f"nodes.{name}", "the lab uses this name itself", "name the node gwN"
            )
    clients, servers, routes = _client_and_server(config, file)
    cables = [*_ethernet_cables(config, clients, servers), *_routed_cables(subnets)]
    bridges = tuple(dict.fromkeys(cable.bridge for cable in cables))
    relaying = {cable.bridge for cable in cables if cable.is_link and config.routed.segments}
    numbers = {name: node.id for name, node in config.nodes.items()}
    numbers |= {CLIENT: 0xC1, SERVER: 0xC2} | dict.fromkeys(routers, 0xD0)
    commands = routing_commands(config, subnets)
    indexes = count(PORT_INDEX_FIRST + 1)
    hosts = []
    for name, number in numbers.items():
        ports = tuple(
            HostPort(
                cable.device, cable.bridge, port_name(name, cable.device), next(indexes),
                f"02:68:61:66:{number:02x}:{(bridges.index(cable.bridge) + 1) % 256:02x}",
                cable.addresses, RELAY_MTU if cable.bridge in relaying else MTU,
            )
            for cable in cables
            if cable.host == name
        )  # fmt: skip
        own = routes if name == CLIENT else ()
        hosts.append(Host(name, ports, own, tuple(commands.get(name, ())), name in routers))
    return Topology(bridges, tuple(hosts))


class _Cable(NamedTuple):
    """A connection from a host's interface to a bridge."""

    host: str
    device: str
    bridge: str
    addresses: tuple[Interface, ...]
    is_link: bool = False


def _ethernet_cables(
    config: ClusterConfig, clients: tuple[Interface, ...], servers: tuple[Interface, ...]
) -> Iterator[_Cable]:
    """Yield the connections to the segments and links that are not routed."""
    for name, node in config.nodes.items():
        vlans = vlan_interfaces(config, name)
        for segment, port in node.segments.items():
            if segment not in config.routed.segments and segment not in vlans:
                yield _Cable(name, port.device, segment, tuple(port.addresses))
        cabled = {device for _, device in node_devices(name, node)}
        for vlan in vlans.values():
            if vlan.parent not in cabled:  # A port with only tagged frames.
                cabled.add(vlan.parent)
                yield _Cable(name, vlan.parent, config.vlans[vlan.segment].on, ())
        for link_name, link in node.links.items():
            if carrier := config.segment_links.get(link_name):
                if node.role == "witness":
                    yield _Cable(name, link.device, carrier, (link.address,))
            elif link_name not in node.segments and link_name not in config.routed.links:
                yield _Cable(name, link.device, link_name, (link.address,), is_link=True)
    for name, segment, addresses in ((CLIENT, LAN, clients), (SERVER, WAN, servers)):
        if segment not in config.routed.segments:
            yield _Cable(name, DEVICE[segment], segment, addresses)


def _routed_cables(subnets: list[Subnet]) -> Iterator[_Cable]:
    """Yield the connections to each subnet, whose bridge is named after its first member."""
    for subnet in subnets:
        bridge = port_name(subnet.members[0].places[0], subnet.members[0].host)
        yield _Cable(subnet.router, subnet.device, bridge, subnet.addresses)
        for member in subnet.members:
            yield _Cable(member.host, member.device, bridge, member.addresses, bool(member.links))


def _client_and_server(
    config: ClusterConfig, file: str
) -> tuple[tuple[Interface, ...], tuple[Interface, ...], tuple[tuple[str, Address], ...]]:
    """Return the client's addresses, the server's addresses, and the client's routes.

    The addresses are empty on a routed segment.
    """
    vips = [group.routable_vips[LAN] for group in config.groups.values() if LAN in group.vips]
    texts = list(SERVER_ADDRESSES)
    for place in range(2, len(vips) + 1):
        texts += [f"198.51.100.{10 * place}/24", f"2001:db8:2::{10 * place}/64"]
    routed = config.routed.segments
    clients = () if LAN in routed else _host_addresses(config, file, LAN, CLIENT_ADDRESSES)
    servers = () if WAN in routed else _host_addresses(config, file, WAN, texts)
    if LAN in routed:
        return clients, servers, ()
    routes: list[tuple[str, Address]] = [("", vip) for vip in _first_per_family(vips[0])]
    for place, others in enumerate(vips[1:], 1):
        ends = {end.version: str(end.ip) for end in servers[2 * place : 2 * place + 2]}
        routes += [(ends[vip.version], vip) for vip in _first_per_family(others) if ends]
    for _, vip in routes:
        if not any(vip in seat.network for seat in clients):
            raise _problem(
                file, "groups", f"the lab's client is in {clients[0].network} and "
                f"{clients[-1].network}, and VIP {vip} is not",
                "give all groups VIPs of one network on lan",
            )  # fmt: skip
    return clients, servers, tuple(routes)


def _host_addresses(
    config: ClusterConfig, file: str, segment: str, usual: Iterable[str]
) -> tuple[Interface, ...]:
    """Choose the addresses of the lab's client or server on a segment.

    The `usual` addresses are used if the segment's VIPs are in their network. Otherwise free
    addresses of the VIPs' network are chosen, preferring the targets of upstream checks.
    """
    groups = config.groups.values()
    vips = [vip for group in groups for vip in group.routable_vips.get(segment, [])]
    own = [
        a
        for n in config.nodes.values()
        if segment in n.segments
        for a in n.segments[segment].addresses
    ]
    asked = [group.upstream[segment].address for group in groups if segment in group.upstream]
    taken: set[Address] = {*vips, *(address.ip for address in own)}
    found: list[Interface] = []
    for text in usual:
        seat = ip_interface(text)
        vip = next((vip for vip in vips if vip.version == seat.version), seat.ip)
        if vip not in seat.network:
            # A VIP outside the gateways' own networks has no known prefix length.
            beside = ip_interface(f"{vip}/{seat.network.prefixlen}").network
            network = next((a.network for a in own if vip in a.network), beside)
            free = (a for a in chain(asked, network.hosts()) if a in network and a not in taken)
            address = next(free, None)
            if address is None:
                raise _problem(
                    file, "groups", f"{network} has no address left for the lab's own host on "
                    f"{segment}", "use a larger network",
                )  # fmt: skip
            seat = ip_interface(f"{address}/{network.prefixlen}")
            taken.add(address)
        found.append(seat)
    return tuple(found)


def _first_per_family(vips: list[Address]) -> list[Address]:
    """Return the first IPv4 and the first IPv6 address of the list, where present."""
    return [vip for _, vip in sorted({vip.version: vip for vip in reversed(vips)}.items())]


# ---- building -------------------------------------------------------------------------------


def _write_sysctls(values: dict[str, int], *, if_present: bool = False) -> None:
    """Write sysctls in the current namespace. With `if_present`, skip those that do not exist."""
    for key, value in values.items():
        try:
            Path("/proc/sys", key).write_text(str(value))
        except FileNotFoundError:
            if not if_present:
                raise KernelError(2, "sysctl", key, "is IPv6 switched off?") from None


def _link_index(ipr: Any, name: str) -> int:
    """Return the ifindex of an interface. Raises StateError if it does not exist."""
    found = list(ipr.link_lookup(ifname=name))
    if not found:
        raise StateError(f"device {name} vanished while the lab was being built")
    return int(found[0])


def _build_switch(topology: Topology) -> None:
    """Create the bridges and the veth pairs to all hosts, from inside the switch's namespace."""
    _write_sysctls(SWITCH_SYSCTLS)
    _write_sysctls(SWITCH_SYSCTLS_IF_PRESENT, if_present=True)
    with IPRoute() as ipr:
        for bridge in topology.bridges:
            ipr.link(
                "add", ifname=bridge, kind="bridge",
                br_stp_state=0, br_forward_delay=0, br_mcast_snooping=0,
            )  # fmt: skip
            ipr.link("set", index=_link_index(ipr, bridge), state="up")
        for host in topology.hosts:
            for port in host.ports:
                ipr.link(
                    "add", ifname=port.port, kind="veth", index=port.port_index, mtu=port.mtu,
                    peer={"ifname": port.device, "net_ns_fd": host.namespace, "mtu": port.mtu},
                )  # fmt: skip
                master = _link_index(ipr, port.bridge)
                ipr.link("set", index=port.port_index, master=master, state="up")


def configure_container_host(host: Host) -> None:
    """Rename and configure this container's interfaces to match a planned host.

    The interfaces come with arbitrary names, so each is identified by its first address.
    """
    present = _links_here().values()
    try:
        with IPRoute() as ipr:
            for port in host.ports:
                wanted = str(port.addresses[0])
                index = next((link["index"] for link in present if wanted in link["addresses"]), 0)
                if not index:
                    raise StateError(f"{host.name} has no device with {wanted}, as {port.device}")
                # Taking it down also removes its routes and its old link-local address.
                ipr.link("set", index=index, state="down")
                ipr.link("set", index=index, ifname=port.device)
        _build_host(host)
    except NetlinkError as error:
        raise KernelError(error.code, "a link request", host.name, str(error)) from None


def _build_host(host: Host) -> None:
    """Configure a host's MACs, addresses and routes, from inside its namespace."""
    with IPRoute() as ipr:
        ipr.link("set", index=_link_index(ipr, "lo"), state="up")
        for port in host.ports:
            index = _link_index(ipr, port.device)
            ipr.link("set", index=index, address=port.mac)
            ipr.link("set", index=index, state="up")
            for address in port.addresses:
                # Without IFA_F_NODAD an IPv6 address is tentative until a kernel worker has run,
                # whatever accept_dad says, and until then is refused as a route's source.
                ipr.addr(
                    "replace", index=index, address=str(address.ip),
                    family=FAMILY[address.version], prefixlen=address.network.prefixlen,
                    flags=IFA_F_NODAD if address.version == 6 else 0,
                )  # fmt: skip
        for destination, gateway in host.routes:
            # Use the family's first address as source. For IPv6 the kernel might choose another.
            source = next(
                str(a.ip) for p in host.ports for a in p.addresses if a.version == gateway.version
            )
            default = "0.0.0.0/0" if gateway.version == 4 else "::/0"
            ipr.route("add", dst=destination or default, gateway=str(gateway), prefsrc=source)
    set_routes(host)


def set_routes(host: Host) -> None:
    """Run a host's `ip` commands in its namespace. Raises StateError if one fails."""
    for family in ("-4", "-6"):
        lines = [
            command.removeprefix(family) + "\n"
            for command in host.commands
            if command.startswith(family)
        ]
        if not lines:
            continue
        argv = ["nsenter", f"--net={namespace_path(host.namespace)}", "ip", family, "-batch", "-"]
        done = run_with_idle_timeout(argv, CARRIER_WAIT_S, stdin="".join(lines))
        if done.returncode:
            raise StateError(f"cannot set the routes of {host.name}: {done.stderr.strip()}")


def build(topology: Topology) -> None:
    """Create all namespaces, bridges and interfaces, and wait until the links are up.

    On failure, whatever was created is left for `remove_namespaces`.
    """
    build_namespaces(topology, topology.namespaces)


def build_namespaces(topology: Topology, namespaces: tuple[str, ...]) -> None:
    """Create these namespaces and everything in the plan, and wait until the links are up."""
    try:
        for name in namespaces:
            create_namespace(name)
        for host in (host for host in topology.hosts if host.namespace in namespaces):
            call_in(host.namespace, lambda: _write_sysctls(HOST_SYSCTLS))
            if host.is_router:
                call_in(host.namespace, lambda: _write_sysctls(ROUTER_SYSCTLS))
        call_in(namespace_of(SWITCH), lambda: _build_switch(topology))
        for host in topology.hosts:
            call_in(host.namespace, lambda host=host: _build_host(host))  # type: ignore[misc]
    except NetlinkError as error:
        raise KernelError(error.code, "a link request", "the lab's topology", str(error)) from None
    except OSError as error:
        raise KernelError(
            error.errno or 0, "the lab's topology", str(error.filename or "a namespace"),
            error.strerror,
        ) from None  # fmt: skip
    patience = IdleTimeout(CARRIER_WAIT_S)
    while problems := verify(topology):
        if patience.is_over:
            raise StateError("the lab's links did not come up: " + "; ".join(problems))
        time.sleep(0.01)


# ---- checking -------------------------------------------------------------------------------


def _links_here() -> dict[str, dict[str, Any]]:
    """Return the state and addresses of each interface in the current namespace, by name."""
    with IPRoute() as ipr:
        indexes = {}
        links = {}
        for link in list(ipr.link("dump")):
            name = link.get("ifname")
            indexes[link["index"]] = name
            links[name] = {
                "index": link["index"],
                "up": link.get("state") == "up",
                "carrier": link.get("carrier") == 1,
                "mac": link.get("address"),
                "master": link.get("master"),
                "kind": (link.get("linkinfo") or {}).get("kind") if link.get("linkinfo") else None,
                "addresses": [],
                "tentative": False,
            }
        for link in links.values():
            link["master"] = indexes.get(link["master"])
        for address in list(ipr.get_addr()):
            text = f"{address.get('local') or address.get('address')}/{address['prefixlen']}"
            link = links[indexes[address["index"]]]
            link["addresses"].append(text)
            link["tentative"] |= bool((address.get("flags") or 0) & IFA_F_TENTATIVE)
        return links


def links_of(namespace: str) -> dict[str, dict[str, Any]]:
    """Return the state of each interface in a namespace, by name.

    The keys are index, up, carrier, mac, master, kind, addresses and tentative.
    """
    return call_in(namespace, _links_here)


def verify(topology: Topology, *, bridge_prefix: str = "") -> list[str]:
    """Describe how the real network differs from the plan; empty if it matches.

    Interfaces and addresses that hafw adds are ignored.
    """
    problems = [
        f"namespace {name} is missing"
        for name in topology.namespaces
        if namespace_inode(name) is None
    ]
    if problems:
        return problems
    switch = links_of(namespace_of(SWITCH))
    for host in topology.hosts:
        links = links_of(host.namespace)
        for port in host.ports:
            link = links.get(port.device)
            seat = switch.get(port.port)
            if link is None or seat is None:
                problems.append(f"{host.namespace}: {port.device} or its port is missing")
                continue
            if not (link["up"] and link["carrier"] and seat["up"] and seat["carrier"]):
                problems.append(f"{host.namespace}: {port.device} is down or without carrier")
            if link["tentative"]:
                problems.append(f"{host.namespace}: an address of {port.device} is tentative")
            bridge = bridge_prefix + port.bridge
            if seat["master"] != bridge:
                problems.append(f"hafw-sw: {port.port} is not on bridge {bridge}")
            problems += [
                f"{host.namespace}: {port.device} lacks {address}"
                for address in port.addresses
                if str(address) not in link["addresses"]
            ]
    return problems


# ---- removal --------------------------------------------------------------------------------


def remove_namespaces(names: tuple[str, ...]) -> None:
    """Unmount and delete namespaces, even if an interrupted run left them incomplete.

    Kill their processes first: the interfaces disappear only with the last reference.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    for name in names:
        path = namespace_path(name)
        if not path.exists():
            continue
        # After an interruption a name can be mounted more than once.
        while libc.umount2(os.fsencode(path), MNT_DETACH) == 0:
            pass
        path.unlink(missing_ok=True)
