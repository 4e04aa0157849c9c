"""bench-forward: the CPU time to forward a packet, hafw against hand-written gateways.

::

    client --- lan0, hv1-lan  gateway  hv1-wan, wan0 --- server

No daemon runs, so the figures leave out the replication of new flows. As hafw, the gateway has the
lab's policy and the gates on its virtual MAC interfaces. The rules are compiled for 2 or 50
segments; the extra interfaces do not exist, which makes no difference to a packet. The baselines
have no gates. Plain nft is the floor. The equivalent gateway filters as strictly as hafw, and is
also measured with an nft flowtable if the kernel has them.

Each system has a network of its own, and in each round all get the same short burst in turn. A
virtual machine's speed can halve within seconds, but hardly changes within a round. The result is
therefore the median of the rounds' ratios. One more gateway drops the packets on arrival; its time
is the cost of sending them, and is subtracted from the others.

Two gateways have the fast path. One uses it, and is charged with the work that hafw-syncd does for
it after each burst. The other has no flow that may go fast. Flows that stay open are measured in
the steady state: they are cached before the first round, and no cached decision expires.

The plain ruleset has one forward chain and SNAT. The equivalent one adds a block list, source
checks, helpers and the port forward. In the JSON, `figures` compares with the plain ruleset, and
`baselines` with the others. TCP is strict everywhere. Client and server send raw frames from one
CPU, and on veth a packet's whole way counts as CPU time of its sender. Each of 50 rounds has 2,100
packets. The benchmark fails unless every packet arrives, with its address translated.
"""

from __future__ import annotations

import math
import os
import platform
import socket
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from typing import Any

import click
import msgspec

import hafw.lab
from cluster.gate import attachment as gate
from cluster.gate import deadlines as gate_page
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.cli.progress import JSON_OPTION
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.features.network.fast_path_obstacles import check_machine
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import load_policy
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Pristine
from sync.fastpath.manager import FastPath
from tests.bench.forward_traffic import (
    HANDSHAKE_PACKETS,
    HANDSHAKES,
    WORKLOADS,
    Endpoints,
    Packet,
)
from tests.bench.harness import (
    Figure,
    Progress,
    add_namespaces,
    compile_program,
    cpu_count,
    delete_namespaces,
    describe_machine,
    load_average,
    load_nft,
    parse_names,
    render_figures,
    run_command,
    run_in,
    run_ip,
    scratch_directory,
    socket_in,
)
from tests.bench.options import rounds_option, run_benchmark

SEGMENTS = (2, 50)
FLOWS = 1000
PACKETS = 50_000
"""The number of packets that forward_packets.c sends at once, in about a third of a second."""
BURST_PACKETS, WARM_UP_PACKETS = 2100, 300
"""The timed packets of one round, and those before them that fill the CPU's caches."""
ROUNDS_PER_TABLE = 50
"""The rounds after which a workload starts again, so that its new flows fit into conntrack."""
AIM = "<= 1.1"
PLAIN = "plain nft"
EQUIVALENT = "equivalent nft"
FLOWTABLE = "equivalent nft, flowtable"
FAST = "hafw, fast path"
FAST_UNUSED = "hafw, fast path unused"
FAST_AIMS = {FAST: "<= 0.45", FAST_UNUSED: "<= 1.25"}
"""The aims for flows that stay open."""
UDP_ASSURED_AFTER_S = 2.1
"""Conntrack takes a UDP flow for a stream only at this age (nf_conntrack_udp_packet)."""
LAB_CLUSTER = Path(hafw.lab.__file__).with_name("cluster.yaml")
_GROUP = 1
_LEASE_NS = 1_500_000_000
_RENEW_S = 0.1


PORT = 9
ADDRESSES = {4: ("192.0.2.10", "198.51.100.10"), 6: ("2001:db8:1::10", "2001:db8:2::10")}
"""The addresses of the client and the server, by IP version."""
VIRTUAL_MAC = "00:00:5e:00:01:01"
_VIPS = {4: ("192.0.2.254", "198.51.100.254"), 6: ("2001:db8:1::fe", "2001:db8:2::fe")}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_DEVICES = ("lan0", "wan0")
_PORT_MIN = 1024
_ANSWER_S = 5.0
_SYSCTLS = (
    "net.ipv4.ip_forward=1",
    "net.ipv6.conf.all.forwarding=1",
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
    "net.ipv4.conf.all.arp_ignore=1",
    "net.ipv4.conf.all.arp_announce=2",
    "net.netfilter.nf_conntrack_events=1",
    "net.netfilter.nf_conntrack_tcp_loose=0",
    "net.netfilter.nf_conntrack_udp_timeout=3600",
    "net.netfilter.nf_conntrack_udp_timeout_stream=3600",
)


Connect = Callable[[str, str, str], None]


class ForwardReport(msgspec.Struct):
    """The result of bench-forward or bench-dispatch, with the load average before and after."""

    kernel: str
    cpus: int
    load: tuple[float, float]
    rounds: int
    figures: list[Figure]
    baselines: dict[str, list[Figure]] = {}
    """For each further baseline, the figures of the other systems with that one as `floor`."""
    notes: list[str] = []


class MedianFigure(Figure, frozen=True):
    """A figure whose ratio is the median of many rounds, with their first and third quartile."""

    quartiles: tuple[float, float] = (0.0, 0.0)


def measure_forward(
    rounds: int,
    say: Progress,
    segments: Sequence[int] = SEGMENTS,
    workloads: Sequence[str] = ("udp",),
    *,
    fast_path: bool = False,
) -> ForwardReport:
    """Measure the workloads on hafw with each number of segments, and on the baselines.

    With `fast_path`, add the two gateways that have it. Raise StateError if a gateway does not
    forward every packet.
    """
    load = load_average()
    systems = [f"hafw, {count} segments" for count in segments]
    systems += [FAST, FAST_UNUSED] if fast_path else []
    figures: list[Figure] = []
    baselines: dict[str, list[Figure]] = {EQUIVALENT: []}
    notes = []
    if refusal := _flowtable_refusal():
        notes.append(f"no flowtable was measured (it needs CONFIG_NFT_FLOW_OFFLOAD): {refusal}")
    else:
        baselines[FLOWTABLE] = []
    say("building a client, a gateway and a server for each system")
    with ExitStack() as stack:
        count = 2 + len(baselines) + len(systems)
        testbeds = [stack.enter_context(forwarding_testbed(n)) for n in range(count)]
        testbeds[0].use_ingress_drop()
        gateways = dict(zip((PLAIN, *baselines, *systems), testbeds[1:], strict=True))
        gateways[PLAIN].use_plain_nft()
        gateways[EQUIVALENT].use_equivalent_nft()
        if FLOWTABLE in gateways:
            gateways[FLOWTABLE].use_flowtable()
        for system, count in zip(systems, (*segments, 2, 2), strict=False):
            gateways[system].use_hafw(gateway_rules(count))
        if fast_path:
            testbeds[-2].use_fast_path()
            testbeds[-1].use_fast_path(group=_GROUP + 1)
        ends = [TrafficEnds(testbed, stack) for testbed in testbeds]
        stack.callback(os.sched_setaffinity, 0, cpus := os.sched_getaffinity(0))
        os.sched_setaffinity(0, {min(cpus)})
        for workload in workloads:
            for family in (4, 6):
                say(f"{workload}, IPv{family}")
                timed = zip(*_time_rounds(ends, workload, family, rounds), strict=True)
                costs = dict(zip(gateways, timed, strict=True))
                for system, end in zip(gateways, ends[1:], strict=True):
                    if lost := end.lost():
                        raise StateError(
                            f"{system} lost {lost} packets of {workload}, IPv{family}"
                        )
                compare = partial(workload_figure, workload, family)
                figures += [compare(system, costs[system], costs[PLAIN]) for system in systems]
                for baseline, compared in baselines.items():
                    for system in (PLAIN, *systems):
                        figure = compare(system, costs[system], costs[baseline])
                        compared.append(msgspec.structs.replace(figure, aim=""))
    for listed in (figures, *baselines.values()):
        listed.sort(key=lambda figure: list(gateways).index(figure.system))
    loads = load, load_average()
    return ForwardReport(platform.release(), cpu_count(), loads, rounds, figures, baselines, notes)


def _flowtable_refusal() -> str:
    """Return nft's error if this kernel cannot use a flowtable, or else an empty string."""
    trial = "table inet t { flowtable f { hook ingress priority 0; }; chain c { flow add @f; }; }"
    with empty_namespace() as namespace, entered(namespace), Nftables() as nft:
        errors = nft.file_cmd(trial + "\n")
    return errors[0][2] if errors else ""


def _time_rounds(
    ends: Sequence[TrafficEnds], workload: str, family: int, rounds: int
) -> Iterator[list[float]]:
    """Yield for each round how many more ns a packet took in each testbed than in the first."""
    client, server, snat = (
        ip_address(address).packed for address in (*ADDRESSES[family], _VIPS[family][1])
    )
    addresses = Endpoints(client, server, snat, bytes.fromhex(VIRTUAL_MAC.replace(":", "")))
    for number in range(rounds):
        if number % ROUNDS_PER_TABLE == 0:
            opening, timed, lasting_flows = WORKLOADS[workload](addresses)
            for end in ends[1:]:
                end.testbed.forget_flows()
            while packets := list(islice(opening, BURST_PACKETS)):
                for end in ends[1:]:
                    end.send(packets)
            if lasting_flows and ends[-1].testbed.fast_path is not None:
                _reach_steady_state(ends, timed, lasting_flows)
        warm_up, burst = (list(islice(timed, n)) for n in (WARM_UP_PACKETS, BURST_PACKETS))
        first = number % len(ends)
        costs = {}
        for end in (*ends[first:], *ends[:first]):
            end.send(warm_up)
            costs[end] = end.send(burst)
        yield [costs[end] - costs[ends[0]] for end in ends[1:]]


def _reach_steady_state(ends: Sequence[TrafficEnds], timed: Iterator[Packet], flows: int) -> None:
    """Send one packet in each direction of each flow, and have the fast path cache it for good."""
    time.sleep(UDP_ASSURED_AFTER_S)
    packets = islice(timed, 2 * flows)
    with ends[-2].testbed.caching_every_flow():
        # A TCP flow must be offloaded, after a burst, before its other direction can be cached.
        while some := list(islice(packets, min(flows, BURST_PACKETS))):
            for end in ends[1:]:
                end.send(some)


def workload_figure(
    workload: str, family: int, system: str, costs: Sequence[float], plain: Sequence[float]
) -> MedianFigure:
    """Return a system's figure, given its ns per packet in each round and plain nft's. Pure."""
    ratios = [own / (other or 1.0) for own, other in zip(costs, plain, strict=True)]
    low, ratio, high = (
        statistics.quantiles(ratios, method="inclusive") if ratios[1:] else ratios * 3
    )
    value = statistics.median(costs)
    floor = statistics.median(plain)
    # Scripts know the figures of the first workload by the family alone.
    name, aim = (f"IPv{family}", AIM) if workload == "udp" else (f"IPv{family} {workload}", "")
    if system in FAST_AIMS:
        aim = FAST_AIMS[system] if workload.startswith(("udp", "tcp")) else ""
    unit = "ns"
    if workload == HANDSHAKES:
        value, floor = (1e9 / (HANDSHAKE_PACKETS * ns) for ns in (value, floor))
        unit = "/s"
        ratio = 1 / ratio
        low, high = 1 / high, 1 / low
    note = f"quartiles {low:.2f}, {high:.2f}"
    return MedianFigure(name, system, value, unit, floor, ratio, aim, note, (low, high))


def gateway_rules(segments: int) -> dict[str, Any]:
    """Compile the lab's policy to nftables JSON for a gateway with this number of segments."""
    cluster = with_segments(load_cluster(LAB_CLUSTER), segments)
    policy = load_policy(LAB_CLUSTER.with_name("policy.yaml"), cluster)
    return compile_policy(policy, cluster, "gw1")


def with_segments(cluster: ClusterConfig, count: int) -> ClusterConfig:
    """Return the cluster configuration with VLAN segments added until it has `count` segments."""
    document = msgspec.json.decode(cluster.model_dump_json(by_alias=True, exclude_none=True))
    gateways = [node for node in document["nodes"].values() if node["segments"]]
    for number in range(len(gateways[0]["segments"]), count):
        name = f"s{number}"
        net = f"10.{number}.0"
        for host, node in enumerate(gateways, 1):
            addresses = [f"{net}.{host}/24", f"fd00:{number:x}::{host}/64"]
            node["segments"][name] = {"device": f"vlan{number}", "addresses": addresses}
        document["groups"]["main"]["vips"][name] = [f"{net}.254", f"fd00:{number:x}::fe"]
    return ClusterConfig.model_validate(document)


class ForwardingTestbed:
    """A client, a gateway and a server in namespaces, where the gateway's ruleset can be
    swapped.
    """

    def __init__(self, names: Sequence[str], directory: Path) -> None:
        self.client, self.gateway, self.server = names
        self._directory = directory
        self._paths = NodePaths(self.gateway)
        with entered(self.gateway):
            self._nft = Nftables()
        self.fast_path: FastPath | None = None
        self._fast_group = _GROUP
        self._has_flowtable = False
        self._resources = ExitStack()
        gate_page.ensure_map(self._paths)
        self._ending = threading.Event()
        self._lease = threading.Thread(target=self._renew_gates)
        self._lease.start()

    def _renew_gates(self) -> None:
        """Renew the gate deadlines until the testbed is closed, as hafw-leased would."""
        writer = gate_page.GateWriter.open(self._paths)
        while not self._ending.is_set():
            until = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + _LEASE_NS
            writer.store(_GROUP, announce_ns=until, accept_ns=until)
            self._ending.wait(_RENEW_S)
        writer.close()

    @cached_property
    def _program(self) -> Path:
        """The compiled forward_packets.c."""
        return compile_program(self._directory, "forward_packets")

    @cached_property
    def applier(self) -> Applier:
        """The access to the gateway's conntrack table."""
        with entered(self.gateway):
            return self._resources.enter_context(closing(Applier(hold_s=0)))

    def establish_flows(self, ruleset: dict[str, Any]) -> None:
        """Open the UDP flows through a hafw ruleset, then make the server drop their packets."""
        self._nft.json_cmd(ruleset)
        open_flows(self.client, self.server, FLOWS)
        drop_at(self.server, "wan0")

    def _clear_gateway(self) -> None:
        """Remove the gateway's gates and nftables rules."""
        with entered(self.gateway):
            for device in gate.pinned_devices(self._paths):
                gate.forget_device(self._paths, device)
        run_in(self.gateway, "nft", "flush", "ruleset")

    def use_ingress_drop(self) -> None:
        """Make the gateway drop the packets on arrival, to measure the cost of reaching it."""
        self._clear_gateway()
        for side, device in enumerate(_DEVICES):
            _count_and_drop(
                self.gateway, device, {f: addresses[side] for f, addresses in ADDRESSES.items()}
            )

    def use_plain_nft(self) -> None:
        """Give the gateway the plain nft ruleset and no gates."""
        self._clear_gateway()
        load_nft(self.gateway, plain_rules())

    def use_equivalent_nft(self) -> None:
        """Give the gateway the hand-written equivalent of the lab's policy, and no gates."""
        self._clear_gateway()
        load_nft(self.gateway, equivalent_rules())

    def use_flowtable(self) -> None:
        """Make this the equivalent gateway with a flowtable, for the rest of its life.

        A flowtable sends replies by the interface on which the requests arrive (nft_flow_route),
        so the virtual MAC and the VIPs move to the physical interfaces.
        """
        self._clear_gateway()
        for side, device in enumerate(_DEVICES):
            run_ip(
                self.gateway,
                f"link delete hv1-{device[:-1]}",
                f"link set {device} address {VIRTUAL_MAC}",
                *(f"address add {vips[side]} dev {device}" for vips in _VIPS.values()),
            )
        load_nft(self.gateway, equivalent_rules(flowtable=True))
        timeouts = (f"net.netfilter.nf_flowtable_{name}_timeout=3600" for name in ("tcp", "udp"))
        run_in(self.gateway, "sysctl", "-qw", *timeouts)
        self._has_flowtable = True

    def use_hafw(self, ruleset: dict[str, Any]) -> None:
        """Give the gateway a compiled hafw ruleset and open gates."""
        self._clear_gateway()
        self._nft.json_cmd(ruleset)
        self._open_gates()

    def use_fast_path(self, config: ClusterConfig | None = None, group: int = _GROUP) -> None:
        """Add the fast path behind the gates, for the flows of one group."""
        config = config or load_cluster(LAB_CLUSTER)
        with entered(self.gateway):
            fast_path = FastPath(
                config, "gw1", self._paths, self.applier, republish=lambda _: None,
                recreate=lambda entry: self.applier.apply([Pristine(entry)]),
            )  # fmt: skip
        self.fast_path = self._resources.enter_context(closing(fast_path))
        self._fast_group = group
        self._config = config
        with entered(self.gateway):
            fast_path.permit(check_machine(config, "gw1"))
        self.tend_fast_path()

    def tend_fast_path(self) -> float:
        """Do hafw-syncd's work for the fast path, and return its CPU time in ns."""
        if (fast_path := self.fast_path) is None:
            return 0.0
        with entered(self.gateway):
            if fast_path.awaits_permit:
                fast_path.permit(check_machine(self._config, "gw1"))
            began_ns = time.thread_time_ns()
            fast_path.work([_GROUP], now=time.monotonic())
            while fast_path.next_at <= time.monotonic():
                fast_path.work([_GROUP], now=time.monotonic())
            if fast_path.programs.page.groups:
                fast_path.programs.page.groups = 1 << self._fast_group
            return time.thread_time_ns() - began_ns

    @contextmanager
    def caching_every_flow(self) -> Iterator[None]:
        """Make the fast path cache flows at their first chance, and keep its decisions."""
        assert self.fast_path is not None
        page = self.fast_path.programs.page
        usual = page.udp_sample, page.tcp_sample, self.fast_path.life_s_max
        page.udp_sample = 0
        page.tcp_sample = 0
        self.fast_path.life_s_max = math.inf
        with entered(self.gateway):
            self.fast_path.read_timeouts()
        try:
            yield
        finally:
            page.udp_sample, page.tcp_sample, self.fast_path.life_s_max = usual

    def forget_flows(self) -> None:
        """Remove all flows from the gateway's conntrack table and from its fast path."""
        if self._has_flowtable:  # It would forward deleted flows for another second.
            self._clear_gateway()
            load_nft(self.gateway, equivalent_rules(flowtable=True))
        run_in(self.gateway, "conntrack", "--flush")
        if self.fast_path is not None:
            with entered(self.gateway):
                deque(self.fast_path.programs.sweep(), maxlen=0)
                self.fast_path.read_timeouts()

    def _open_gates(self) -> None:
        """Attach the gate programs to the gateway's virtual MAC interfaces."""
        with entered(self.gateway):
            for device in ("hv1-lan", "hv1-wan"):
                gate.attach(self._paths, _GROUP, device, socket.if_nametoindex(device))

    def send(self, family: int, cpu: int) -> int:
        """Send one batch of packets of an IP family from one CPU, and return the ns per packet."""
        path = ("lan0", VIRTUAL_MAC, *ADDRESSES[family])
        return time_packets(self._program, self.client, path, PACKETS, cpu)

    def close(self) -> None:
        """Stop renewing the gates, and remove the namespaces and the pinned BPF objects."""
        self._ending.set()
        self._lease.join()
        with entered(self.gateway):
            self._resources.close()
        self._nft.close()
        delete_namespaces([self.client, self.gateway, self.server])
        if self._paths.bpf.is_dir():
            gate.forget_all(self._paths)


def connect_by_veth(host: str, gateway: str, device: str) -> None:
    """Connect two namespaces by a veth pair whose ends have the same name."""
    run_command("ip", "link", "add", device, "netns", host, "type", "veth",
        "peer", device, "netns", gateway)  # fmt: skip


@contextmanager
def forwarding_testbed(
    number: int = 0, connect: Connect = connect_by_veth
) -> Iterator[ForwardingTestbed]:
    """Create a client, a gateway and a server in namespaces, and remove them afterwards."""
    prefix = f"hafw-forward-{os.getpid()}-{number}"
    names = [f"{prefix}-{end}" for end in ("client", "gateway", "server")]
    with scratch_directory() as directory, ExitStack() as stack:
        stack.callback(delete_namespaces, names)
        build_forwarding_network(names, connect)
        yield stack.enter_context(closing(ForwardingTestbed(names, directory)))


class TrafficEnds:
    """The client and the server of a testbed, which send raw frames and count what arrives."""

    def __init__(self, testbed: ForwardingTestbed, stack: ExitStack) -> None:
        self.testbed = testbed
        self._hosts = (testbed.client, testbed.server)
        self._sent = 0
        self._sockets = []
        for side, (host, device) in enumerate(zip(self._hosts, _DEVICES, strict=True)):
            raw = stack.enter_context(socket_in(host, socket.SOCK_RAW, socket.AF_PACKET))
            raw.bind((device, 0))
            self._sockets.append(raw)
            # The server counts only packets that were translated.
            sources = {
                family: addresses[1]
                for family, addresses in (_VIPS if side else ADDRESSES).items()
            }
            _count_and_drop(host, device, sources)
            link = f"lladdr 02:00:00:00:00:01 dev {device}"
            run_ip(
                testbed.gateway,
                *(f"neigh replace {addresses[side]} {link}" for addresses in ADDRESSES.values()),
            )

    def send(self, packets: Sequence[Packet]) -> float:
        """Send packets, and return the ns of CPU time that each took on its whole way.

        On veth, the receivers process a packet within the sender's system call.
        """
        senders = [raw.send for raw in self._sockets]
        self._sent += len(packets)
        self.testbed.tend_fast_path()
        began_ns = time.thread_time_ns()
        for side, frame in packets:
            senders[side](frame)
        took_ns = time.thread_time_ns() - began_ns
        return (took_ns + self.testbed.tend_fast_path()) / len(packets)

    def lost(self) -> int:
        """Return how many of all packets that were sent have not arrived."""
        arrived = 0
        for host in self._hosts:
            listed = msgspec.json.decode(run_in(host, "nft", "--json", "list", "counters"))
            arrived += listed["nftables"][-1]["counter"]["packets"]
        return self._sent - arrived


def _count_and_drop(namespace: str, device: str, sources: Mapping[int, str]) -> None:
    """Drop all that arrives on an interface, and count TCP and UDP from each family's source."""
    count = "meta l4proto { tcp, udp } counter name arrived drop"
    hook = f'type filter hook ingress device "{device}" priority -500; policy drop'
    chain = (
        f"chain drops {{ {hook}; ip saddr {sources[4]} {count}; ip6 saddr {sources[6]} {count}; }}"
    )
    load_nft(namespace, f"table netdev {device} {{ counter arrived {{ }}; {chain}; }}\n")


def time_packets(program: Path, namespace: str, path: Sequence[str], count: int, cpu: int) -> int:
    """Send `count` packets of the UDP flows with forward_packets.c, and return the ns per packet.

    `path` is the outgoing interface, the destination MAC, and the source and destination address.
    """
    arguments = (program, *path, PORT, FLOWS, count, cpu, ksoftirqd(cpu))
    return int(run_in(namespace, *map(str, arguments)))


def ksoftirqd(cpu: int) -> int:
    """Return the pid of a CPU's ksoftirqd thread, or 0 if it is not visible in this pid
    namespace.
    """
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (folder / "comm").read_text() == f"ksoftirqd/{cpu}\n":
                return int(folder.name)
    return 0


def render_forward(report: ForwardReport) -> str:
    """Format a bench-forward report as one table for each baseline."""
    machine = describe_machine(report.kernel, report.cpus, report.load)
    title = f"CPU time per forwarded packet, median of {report.rounds} rounds on {machine}"
    parts = [render_figures(title, report.figures, baseline=PLAIN)]
    for baseline, figures in report.baselines.items():
        parts.append(render_figures(f"Compared with {baseline}", figures, baseline="baseline"))
    parts += [f"{note}\n" for note in report.notes]
    return "\n".join(parts)


def build_forwarding_network(names: Sequence[str], connect: Connect = connect_by_veth) -> None:
    """Create and connect the client, gateway and server namespaces of the forwarding
    benchmarks.
    """
    client, gateway, server = names
    add_namespaces(names)
    for name in names:
        run_in(name, "sysctl", "-qw", "net.ipv6.conf.default.accept_dad=0")
    run_in(gateway, "sysctl", "-qw", *_SYSCTLS)
    for side, (end, device) in enumerate(((client, "lan0"), (server, "wan0"))):
        virtual = f"hv1-{device[:-1]}"
        connect(end, gateway, device)
        own4 = ADDRESSES[4][side]
        own6 = ADDRESSES[6][side]
        vip4 = _VIPS[4][side]
        vip6 = _VIPS[6][side]
        run_ip(end, f"link set {device} up", f"address add {own4}/24 dev {device}",
               f"address add {own6}/64 dev {device}")  # fmt: skip
        run_ip(
            gateway,
            f"link set {device} up",
            f"address add {own4.removesuffix('0')}/24 dev {device}",
            f"address add {own6.removesuffix('0')}/64 dev {device}",
            f"link add {virtual} link {device} address {VIRTUAL_MAC} type macvlan mode private",
            f"link set {virtual} addrgenmode none",
            f"link set {virtual} up",
            f"address add {vip4}/32 dev {virtual}",
            f"address add {vip6}/128 dev {virtual}",
        )
    run_ip(client, f"route add default via {_VIPS[4][0]}", f"route add ::/0 via {_VIPS[6][0]}")


def drop_at(space: str, device: str) -> None:
    """Drop the benchmark's packets at the ingress hook of an interface."""
    rule = f"udp dport {PORT} drop;"
    hook = f'type filter hook ingress device "{device}" priority -500;'
    text = f"table netdev arrival {{ chain drops {{ {hook} {rule} }}; }}\n"
    load_nft(space, text)


def plain_rules() -> str:
    """Return the baseline nft ruleset of a gateway without hafw: stateful forwarding with SNAT."""
    return f"""
table inet plain {{
  chain forward {{ type filter hook forward priority filter; policy drop;
    ct state established,related accept
    ct state invalid drop
    iifname "hv1-lan" accept
  }}
  chain translate {{ type nat hook postrouting priority srcnat;
    oifname "wan0" meta nfproto ipv4 snat ip to {_VIPS[4][1]}
    oifname "wan0" meta nfproto ipv6 snat ip6 to {_VIPS[6][1]}
  }}
}}
"""


def equivalent_rules(*, flowtable: bool = False) -> str:
    """Return a hand-written ruleset that treats forwarded packets as the lab's policy does.

    It has a block list, the check of source addresses, helpers, the port forward and counters,
    but nothing for high availability.
    """
    lan, wan = _DEVICES if flowtable else ("hv1-lan", "hv1-wan")
    declaration = "flowtable fast { hook ingress priority filter; devices = { lan0, wan0 }; }"
    offload = "ct state established meta l4proto { tcp, udp } flow add @fast"
    forwarded = "meta l4proto { tcp, udp } th dport 8080 counter"
    return f"""
table inet equivalent {{
  {declaration if flowtable else ""}
  set blocked4 {{ type ipv4_addr; flags interval, timeout; }}
  set blocked6 {{ type ipv6_addr; flags interval, timeout; }}
  ct helper ftp_tcp {{ type "ftp" protocol tcp; }}
  ct helper tftp_udp {{ type "tftp" protocol udp; }}
  chain sources {{ type filter hook prerouting priority raw;
    ip saddr @blocked4 counter drop
    ip6 saddr @blocked6 counter drop
    ip saddr 192.0.2.0/24 iifname != "{lan}" counter drop
    ip saddr 198.51.100.0/24 iifname != "{wan}" counter drop
    ip6 saddr 2001:db8:1::/64 iifname != "{lan}" counter drop
    ip6 saddr 2001:db8:2::/64 iifname != "{wan}" counter drop
  }}
  chain first_packets {{ type nat hook prerouting priority dstnat;
    tcp dport 21 ct helper set "ftp_tcp"
    udp dport 69 ct helper set "tftp_udp"
    iifname "{wan}" ip daddr {_VIPS[4][1]} {forwarded} dnat ip to 192.0.2.20
    iifname "{wan}" ip6 daddr {_VIPS[6][1]} {forwarded} dnat ip6 to 2001:db8:1::20
  }}
  chain forward {{ type filter hook forward priority filter; policy drop;
    {offload if flowtable else ""}
    ct state established,related accept
    ct state invalid,untracked counter drop
    iifname "{lan}" oifname {{ "lan0", "wan0" }} counter accept
    iifname "{wan}" ct status dnat counter accept
    counter
  }}
  chain translate {{ type nat hook postrouting priority srcnat;
    iifname "{lan}" oifname "wan0" meta nfproto ipv4 counter snat ip to {_VIPS[4][1]}
    iifname "{lan}" oifname "wan0" meta nfproto ipv6 counter snat ip6 to {_VIPS[6][1]}
  }}
}}
"""


def open_flows(
    client: str, server: str, flows: int, addresses: Mapping[int, tuple[str, str]] = ADDRESSES
) -> None:
    """Establish `flows` UDP flows per IP family from the client to the server. Raise StateError on
    failure.
    """
    for family, (own, far) in addresses.items():
        with socket_in(server, socket.SOCK_DGRAM, _FAMILIES[family]) as server_socket:
            server_socket.bind((far, PORT))
            server_socket.settimeout(_ANSWER_S)
            thread = threading.Thread(target=_echo, args=(server_socket, 2 * flows), daemon=True)
            thread.start()
            for number in range(flows):
                _open_flow(client, family, (own, _PORT_MIN + number), (far, PORT))
            thread.join()


def _echo(server_socket: socket.socket, count: int) -> None:
    """Echo `count` datagrams, or fewer if the socket times out."""
    with suppress(TimeoutError):
        for _ in range(count):
            text, peer = server_socket.recvfrom(16)
            server_socket.sendto(text, peer)


def _open_flow(space: str, family: int, own: tuple[str, int], far: tuple[str, int]) -> None:
    """Establish one UDP flow with two round trips. Raise StateError if a reply is missing."""
    with socket_in(space, socket.SOCK_DGRAM, _FAMILIES[family]) as sock:
        sock.settimeout(_ANSWER_S)
        sock.bind(own)
        sock.connect(far)
        try:
            for _ in range(2):
                sock.send(b"x")
                sock.recv(16)
        except OSError as error:
            raise StateError(f"no answer from {far[0]} through the gateway: {error}") from None


@click.command()
@rounds_option(50, 1000, "Number of rounds; their median counts.")
@click.option(
    "--workloads",
    default="",
    help="Comma-separated: udp, tcp, udp-100k, tcp-100k, thin, web, handshakes. [default: all]",
)
@JSON_OPTION
def main(rounds: int, json_file: Path | None, workloads: str = "") -> None:
    """Measure the cost of forwarding a packet, against a plain nft ruleset.

    Reports the CPU time per packet for several kinds of traffic, for IPv4 and IPv6, with 2 and
    with 50 segments, and with the fast path. Uses private namespaces. Run nothing else meanwhile.
    tests/bench/forward.py explains the figures.
    """
    chosen = parse_names(workloads, list(WORKLOADS), "workload") if workloads else tuple(WORKLOADS)
    run_benchmark(
        lambda say: measure_forward(rounds, say, workloads=chosen, fast_path=True),
        render_forward,
        json_file,
    )
