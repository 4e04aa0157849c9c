"""The probe flows of a drill, and the two agents that run them.

For each address family, the client opens these flows to the server through SNAT: udp (1 kHz), icmp
(100 Hz), tcp-echo (100 Hz), tcp-idle (silent until triggered), tcp-up and tcp-down (paced
streams). The server opens udp (1 kHz) and tcp-echo to port 8080 of the WAN VIP, through DNAT. The
server must see the WAN VIP as its peer, and the client must see the server. Any other peer address
is an error.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_ICMP,
    IPPROTO_ICMPV6,
    IPPROTO_TCP,
    IPPROTO_UDP,
    Tuple,
)
from hafw.config.model import ClusterConfig
from hafw.lab.probes.agent import AgentReply, AgentReport, AgentRequest
from hafw.lab.probes.flows import FlowSpec
from hafw.lab.probes.process import LineProcess, Spawn
from hafw.lab.probes.record import FlowReport, merge_sides
from hafw.lab.probes.stream import MARKED_PORT

SERVER_PORT = 7001
WAN_PORT = 8080
ASK_S = 5.0
UNDER_WAY_S = 0.4
"""The time after which a datagram counts as lost. The lab's round trip is under a millisecond."""
_ICMP_ECHO = 8
_ICMP6_ECHO = 128


class Addresses(msgspec.Struct, frozen=True):
    """The addresses that probes use in one address family: client, server, DNAT target and VIP."""

    family: int
    client: str
    server: str
    inside: str
    """The client's second address, behind DNAT."""
    vip: str
    """The group's VIP on the WAN."""


class DrillProbe(msgspec.Struct, frozen=True):
    """One probe flow of a drill. `path` is snat (opened by the client) or dnat (by the server)."""

    spec: FlowSpec
    path: str

    @property
    def name(self) -> str:
        """The probe's display name, such as "snat udp"."""
        return f"{self.path} {self.spec.kind}"

    @property
    def exchanges_min(self) -> int:
        """The number of correct answers needed after a fault for the flow to count as alive."""
        return 20 if self.spec.kind == "udp" else 5

    @property
    def is_stream(self) -> bool:
        """True if the probe is a bulk TCP upload or download."""
        return self.spec.kind in ("tcp-up", "tcp-down")

    @property
    def is_tcp(self) -> bool:
        """Whether the probe is a TCP connection."""
        return self.spec.kind.startswith("tcp")

    @property
    def measures_outage(self) -> bool:
        """True if the probe sends continuously, so that gaps in its answers show an outage."""
        return self.spec.kind != "tcp-idle"


class Snapshot(msgspec.Struct, frozen=True):
    """The state of all probe flows at one time.

    `strangers` describes traffic that belongs to no flow. `late_ms` is the agents' worst tick
    delay.
    """

    taken_ns: int
    flows: Mapping[int, FlowReport]
    strangers: tuple[str, ...]
    late_ms: float


def lab_addresses(config: ClusterConfig) -> tuple[Addresses, ...]:
    """Return the probe addresses for IPv4 and IPv6, with the WAN VIPs of the configuration."""
    vips = [vip for group in config.groups.values() for vip in group.vips.get("wan", [])]
    found = []
    for family, client, server, inside in (
        (4, "192.0.2.10", "198.51.100.10", "192.0.2.20"),
        (6, "2001:db8:1::10", "2001:db8:2::10", "2001:db8:1::20"),
    ):
        vip = next((vip for vip in vips if vip.version == family), None)
        if vip is None:
            raise StateError(f"the lab has no IPv{family} address on the WAN; drills need both")
        found.append(Addresses(family, client, server, inside, str(vip)))
    return tuple(found)


def plan_probes(
    addresses: tuple[Addresses, ...], *, octets_s: int, kinds: frozenset[str] | None = None
) -> tuple[DrillProbe, ...]:
    """Return the probe flows of a drill. `kinds` selects a subset, such as ``{"snat udp"}``."""
    probes: list[DrillProbe] = []
    intervals_ms = {"udp": 1, "icmp": 10, "tcp-echo": 10}
    for place in addresses:
        rows = [
            ("snat", kind, place.client, place.server, SERVER_PORT)
            for kind in ("udp", "icmp", "tcp-echo", "tcp-idle", "tcp-up", "tcp-down")
        ]
        rows += [("dnat", kind, place.server, place.vip, WAN_PORT) for kind in ("udp", "tcp-echo")]
        for path, kind, local, remote, port in rows:
            if kinds is not None and f"{path} {kind}" not in kinds:
                continue
            spec = FlowSpec(
                flow=len(probes) + 1,
                kind=kind,
                family=place.family,
                local=local,
                remote=remote,
                port=0 if kind == "icmp" else port,
                salt=secrets.randbits(63),
                interval_ms=intervals_ms.get(kind, 0),
                octets_s=octets_s if kind in ("tcp-up", "tcp-down") else 0,
            )
            probes.append(DrillProbe(spec, path))
    return tuple(probes)


def tuple_of(probe: DrillProbe, report: FlowReport) -> Tuple:
    """Return the probe flow's original-direction tuple as it appears in conntrack."""
    from ipaddress import ip_address

    v6 = probe.spec.family == 6
    src = ip_address(report.local[0]).packed
    dst = ip_address(probe.spec.remote).packed
    family = AF_INET6 if v6 else AF_INET
    if probe.spec.kind == "icmp":
        proto = IPPROTO_ICMPV6 if v6 else IPPROTO_ICMP
        return Tuple(
            family, proto, src, dst, report.local[1], (_ICMP6_ECHO if v6 else _ICMP_ECHO) << 8
        )
    proto = IPPROTO_UDP if probe.spec.kind == "udp" else IPPROTO_TCP
    return Tuple(family, proto, src, dst, report.local[1], probe.spec.port)


class ProbeSet:
    """The probe agents on the client and the server, controlled together."""

    def __init__(
        self, spawn: Spawn, addresses: tuple[Addresses, ...], probes: tuple[DrillProbe, ...]
    ) -> None:
        self.probes = probes
        self._addresses = addresses
        self._agents: dict[str, LineProcess] = {}
        try:
            for host in ("client", "server"):
                self._agents[host] = LineProcess(spawn, host, "hafw.lab.probes.agent")
        except BaseException:
            self.close()
            raise

    @property
    def pids(self) -> list[int]:
        """The process ids of the agents."""
        return [agent.pid for agent in self._agents.values()]

    def start(self) -> None:
        """Start the servers on both sides, then open all flows."""
        servers = [place.server for place in self._addresses]
        vips = [place.vip for place in self._addresses]
        inside = list(dict.fromkeys(place.inside for place in self._addresses))
        self._ask("server", AgentRequest("serve", addresses=servers, peers=vips, port=SERVER_PORT))
        self._ask("server", AgentRequest("sink", addresses=servers, port=MARKED_PORT))
        self._ask("client", AgentRequest("serve", addresses=inside, peers=servers, port=WAN_PORT))
        for path, host in (("snat", "client"), ("dnat", "server")):
            flows = [probe.spec for probe in self.probes if probe.path == path]
            if flows:
                self._ask(host, AgentRequest("open", flows=flows))

    def add(self, probe: DrillProbe) -> None:
        """Open one more flow after `start`."""
        self.probes += (probe,)
        host = "client" if probe.path == "snat" else "server"
        self._ask(host, AgentRequest("open", flows=[probe.spec]))

    def exchange(self) -> None:
        """Make the idle flows exchange a burst of data."""
        for host in self._agents:
            self._ask(host, AgentRequest("idle"))

    def forget(self) -> None:
        """Clear the gaps recorded so far, so that long runs do not fill the records."""
        for host in self._agents:
            self._ask(host, AgentRequest("forget"))

    def snapshot(self) -> Snapshot:
        """Return the current state of all flows, merging the reports of both ends."""
        taken_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        reports = {host: self._ask(host, AgentRequest("report")) for host in self._agents}
        opened = {r.flow: r for report in reports.values() for r in report.opened}
        accepted: dict[int, FlowReport] = {}
        strangers: list[str] = []
        for host, report in reports.items():
            for side in report.accepted:
                if side.flow:
                    accepted[side.flow] = side
                elif side.wrong:
                    strangers.append(f"{host}: {side.wrong_why}")
        flows = {
            probe.spec.flow: merge_sides(
                opened[probe.spec.flow],
                accepted.get(probe.spec.flow),
                accepter_receives=probe.spec.kind == "tcp-up",
            )
            for probe in self.probes
            if probe.spec.flow in opened
        }
        late_ms = max(report.late_ns_max for report in reports.values()) / 1e6
        return Snapshot(taken_ns, flows, tuple(strangers), late_ms)

    def final(self) -> Snapshot:
        """Stop sending, wait for packets in transit, and return a snapshot dated at the stop."""
        taken_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        for host in self._agents:
            self._ask(host, AgentRequest("quiet"))
        time.sleep(UNDER_WAY_S)
        return replace(self.snapshot(), taken_ns=taken_ns)

    def close(self) -> None:
        """Stop both agents."""
        for agent in self._agents.values():
            agent.close()
        self._agents = {}

    def _ask(self, host: str, request: AgentRequest) -> AgentReport:
        """Send a request to a host's agent and return its report. Raises StateError on an
        error.
        """
        octets = self._agents[host].ask(msgspec.json.encode(request), timeout_s=ASK_S)
        answer = msgspec.json.decode(octets, type=AgentReply)
        if answer.error:
            raise StateError(f"{self._agents[host].name}: {request.op}: {answer.error}")
        return answer.report
