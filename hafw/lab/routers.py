"""Set the routes from the lab's routers to the gateways.

With static routing, a process (`python -m hafw.lab.routers`) stands in for a routing protocol or a
cloud's API. It reads the gates, and either points each destination at its group's ACTIVE node or
spreads all destinations over the live gateways (ECMP). A gateway is live if it knows an epoch and
answers the router's neighbour probes, which stand in for BFD.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.claims import claim_filter, probe_frame
from hafw.kernel.netns import entered
from hafw.kernel.socket_filter import attach_filter
from hafw.lab.files import Follow, lab_directory
from hafw.lab.namespaces import SWITCH, namespace_of, namespace_path, read_cmdline
from hafw.lab.pinned_gate import PinnedGate
from hafw.lab.probes.loop import become_realtime
from hafw.lab.subnets import Address, Network, attracted, plan_subnets, table_of
from hafw.lab.timeouts import run_with_idle_timeout, wait_until
from hafw.lab.topology import FAMILY

POLL_S = 0.005
PROBE_S, PROBES_MISSED_MAX = 0.05, 3
"""The interval and the multiplier of the stand-in for BFD."""
START_WAIT_S = 10.0
_MODULE = "hafw.lab.routers"
_HASH_FIELDS = (0x37, 0x33)
"""Addresses and ports, with and without the protocol: two unrelated hashes of a flow.

Policy 1 cannot be used, because it takes the hash that the sender's socket left in the packet
(fib_multipath_hash in net/ipv4/route.c).
"""
_HASH_BY_FIELDS = 3
_SAMPLE_PORTS = range(20_000, 20_100)
_ETH_P = {4: 0x0806, 6: 0x86DD}


class SegmentRouter:
    """The router of one routed segment, with its routes to the gateways."""

    def __init__(self, config: ClusterConfig, segment: str) -> None:
        if segment not in config.routed.segments:
            raise StateError(f"the lab has no routed segment {segment}")
        subnets = plan_subnets(config)
        self.gateways = {
            member.host: (subnet, member)
            for subnet in subnets
            for member in subnet.members
            if segment in member.segments and member.host in config.nodes
        }
        self.name = next(subnet.router for subnet, _ in self.gateways.values())
        self.namespace = namespace_of(self.name)
        self.destinations = attracted(config, segment)
        self._table = table_of(subnets, segment)

    def route(self, to: Network, gateways: Sequence[str]) -> None:
        """Replace the route to a destination, unless no gateway has an address of its family."""
        with entered(self.namespace):
            hops = b""
            for subnet, member in (self.gateways[name] for name in gateways):
                if address := member.address(to.version):
                    via = netlink.attribute(uapi.RTA_GATEWAY, address.packed)
                    size = rtnetlink.RTNEXTHOP.size + len(via)
                    index = socket.if_nametoindex(subnet.device)
                    hops += rtnetlink.RTNEXTHOP.pack(size, 0, 0, index) + via
            if not hops:
                return
            body = rtnetlink.route_header(
                FAMILY[to.version], to.prefixlen, protocol=uapi.RTPROT_STATIC,
                kind=uapi.RTN_UNICAST,
            )  # fmt: skip
            body += netlink.attribute(uapi.RTA_DST, to.network_address.packed)
            body += netlink.u32(uapi.RTA_TABLE, self._table)
            body += netlink.attribute(uapi.RTA_MULTIPATH, hops)
            flags = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
            netlink.change_routing(uapi.RTM_NEWROUTE, flags, body, f"{to} on {self.name}")

    def next_hops(self) -> set[str]:
        """Return the gateways that the kernel's routes lead to, whoever has set the routes."""
        with entered(self.namespace):
            asked = rtnetlink.route_header(0, protocol=0)
            dumped = list(netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETROUTE, asked, "routes"))
        routes = (rtnetlink.parse_route(body) for _, body in dumped)
        used = {
            via
            for route in routes
            if route and route.table == self._table
            for _, via in route.next_hops()
        }
        return {
            name
            for name, (_, member) in self.gateways.items()
            if any(address.packed in used for address in member.addresses)
        }


class LabRouters:
    """The controls of a lab's routers. All but `next_hops` are meant for static routing."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config

    def follow(self, follow: Follow, late_s: float = 0.0) -> None:
        """Choose what the routes follow from now on, and how late. The first ones are not late."""
        if pid := _follower_pid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            wait_until(START_WAIT_S, lambda: not _follower_pid())
        _pid_file().unlink(missing_ok=True)
        if follow == "none":
            return
        # The process lives in the switch's namespace, so that it ends with the lab.
        argv = ["nsenter", f"--net={namespace_path(namespace_of(SWITCH))}", sys.executable]
        argv += ["-m", _MODULE, follow, str(late_s)]
        log_file = lab_directory() / "routers.log"
        with log_file.open("ab") as log:
            starter = run_with_idle_timeout(argv, START_WAIT_S, stdout=log, stderr=log, cwd="/")
        if starter.returncode:
            tail = " ".join(log_file.read_text(errors="replace").splitlines()[-1:])
            raise StateError(f"the process that sets the routers' routes did not start: {tail}")

    def point(self, segment: str, gateways: Sequence[str]) -> None:
        """Send all traffic of a segment to these gateways. All routers stop following."""
        router = SegmentRouter(self._config, segment)
        if not gateways or not router.gateways.keys() >= set(gateways):
            raise StateError(f"name some of {', '.join(router.gateways)} as next hops")
        self.follow("none")
        for destination in router.destinations:
            router.route(destination, gateways)

    def next_hops(self, segment: str) -> set[str]:
        """Return the gateways to which a segment's router sends traffic."""
        return SegmentRouter(self._config, segment).next_hops()

    def sample(self, segment: str) -> list[bytes]:
        """Return the next hops that a segment's router chooses for a fixed set of flows."""
        router = SegmentRouter(self._config, segment)
        vips = [vip for group in self._config.groups.values() for vip in group.vips.get("wan", [])]
        tcp = netlink.attribute(uapi.RTA_IP_PROTO, bytes([socket.IPPROTO_TCP]))
        flows = [
            tcp + netlink.attribute(uapi.RTA_SPORT, port.to_bytes(2)) for port in _SAMPLE_PORTS
        ]
        with entered(router.namespace), netlink.open_socket(uapi.NETLINK_ROUTE) as sock:
            routes = [
                rtnetlink.lookup_route(sock, vip.packed, flow) for vip in vips for flow in flows
            ]
        return [route.next_hops()[0][1] for route in routes]

    def rehash(self) -> None:
        """Give each router another ECMP hash. Those of the LAN and the WAN always differ."""
        routers = {
            SegmentRouter(self._config, segment).name for segment in self._config.routed.segments
        }
        for name in routers:
            with entered(namespace_of(name)):
                for directory in (Path("/proc/sys/net/ipv4"), Path("/proc/sys/net/ipv6")):
                    fields = directory / "fib_multipath_hash_fields"
                    if not fields.exists():
                        return  # This kernel has no ECMP, and refuses routes that need it.
                    first, second = _HASH_FIELDS[:: -1 if name == "r-wan" else 1]
                    fields.write_text(str(second if int(fields.read_text()) == first else first))
                    (directory / "fib_multipath_hash_policy").write_text(str(_HASH_BY_FIELDS))

    def problems(self) -> list[str]:
        """Return a problem if the process that sets the routes has died."""
        died = _pid_file().exists() and not _follower_pid()
        return ["the process that sets the routers' routes is not running"] if died else []


def _pid_file() -> Path:
    """Return the path of the file that exists while the routes are meant to follow."""
    return lab_directory() / "routers.pid"


def _follower_pid() -> int | None:
    """Return the id of the process that sets the routes, if it runs."""
    try:
        pid = int(_pid_file().read_text())
    except (OSError, ValueError):
        return None
    return pid if _MODULE in read_cmdline(pid) else None


class _NeighbourProbe:
    """A router's check that a gateway answers for its address, by ARP or neighbour discovery."""

    def __init__(self, namespace: str, device: str, address: Address) -> None:
        with entered(namespace):
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
            attach_filter(self._socket, claim_filter([], [address]))
            self._socket.bind((device, _ETH_P[address.version]))
        self._socket.setblocking(False)
        self._frame = probe_frame(self._socket.getsockname()[4].hex(":"), address)
        self._missed = 0

    def poll(self) -> bool:
        """Read the answers and send the next probe. Return True if the gateway counts as live."""
        self._missed += 1
        with suppress(OSError):
            while self._socket.recv(1):
                self._missed = 0
        with suppress(OSError):
            self._socket.send(self._frame)
        return self._missed < PROBES_MISSED_MAX


class _Follower:
    """The loop that keeps the routers' routes in step with the gates."""

    def __init__(self, config: ClusterConfig, *, ecmp: bool, late_s: float) -> None:
        self._config = config
        self._ecmp = ecmp
        self._late_s = late_s
        self._routers = [SegmentRouter(config, segment) for segment in config.routed.segments]
        self._gates = {
            name: PinnedGate(NodePaths(name))
            for router in self._routers
            for name in router.gateways
        }
        self._probes = {
            (router, name): _NeighbourProbe(
                router.namespace, subnet.device, member.addresses[0].ip
            )
            for router in self._routers
            for name, (subnet, member) in router.gateways.items()
            if ecmp
        }
        self._decided: dict[tuple[SegmentRouter, str], list[str]] = {}
        self._due: deque[tuple[float, SegmentRouter, str, list[str]]] = deque()

    def step(self, now: float) -> None:
        """Decide where each group's traffic should go, and set the routes that are due."""
        gates = {name: gate for name, pin in self._gates.items() if (gate := pin.reader())}
        live = [key for key, probe in self._probes.items() if probe.poll() and key[1] in gates]
        for name, group in self._config.groups.items():
            holders = [gateway for gateway, gate in gates.items() if gate.left_s(group.index)]
            for router in self._routers:
                if self._ecmp:
                    hops = [
                        gateway
                        for prober, gateway in live
                        if prober is router and gates[gateway].epoch(group.index)
                    ]
                else:
                    hops = [gateway for gateway in holders if gateway in router.gateways][:1]
                before = self._decided.get((router, name))
                if hops and hops != before:
                    self._decided[router, name] = hops
                    if before:
                        self._due.append((now + self._late_s, router, name, hops))
                    else:
                        self._due.appendleft((now, router, name, hops))
        while self._due and self._due[0][0] <= now:
            _, router, name, hops = self._due.popleft()
            try:
                for destination in (
                    network for network, owner in router.destinations.items() if owner == name
                ):
                    router.route(destination, hops)
            except (KernelError, OSError) as error:  # Someone has taken an interface away.
                print(error, file=sys.stderr)


def main() -> None:
    """Set the routes once, and keep them current in the background. Takes FOLLOW and LATE_S."""
    ecmp = sys.argv[1] == "ecmp"
    late_s = float(sys.argv[2])
    file = lab_directory() / "cluster.yaml"
    read_ns = file.stat().st_mtime_ns
    follower = _Follower(load_cluster(file), ecmp=ecmp, late_s=late_s)
    follower.step(time.monotonic())
    if pid := os.fork():
        _pid_file().write_text(f"{pid}\n")
        os._exit(0)
    os.setsid()
    become_realtime()  # A real router would not wait for the gateways' CPUs.
    while True:
        time.sleep(PROBE_S if ecmp else POLL_S)
        if (changed_ns := file.stat().st_mtime_ns) != read_ns:
            read_ns = changed_ns
            # Parsing takes long, and must not hold up the checkers.
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
            try:
                follower = _Follower(load_cluster(file), ecmp=ecmp, late_s=late_s)
            except (HafwError, OSError) as error:
                print(f"the routes still follow the previous file: {error}", file=sys.stderr)
            become_realtime()
        follower.step(time.monotonic())


if __name__ == "__main__":
    main()
