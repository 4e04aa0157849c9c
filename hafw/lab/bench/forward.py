"""What a packet of an established flow costs a gateway, beside the same gateway with a plain nft
ruleset. Shell.

::

    client --- lan0, hv1-lan  gateway  hv1-wan, wan0 --- server

No daemon runs: no packet of an established flow meets one. The gateway has the lab's policy, the
gates of its virtual MAC devices, and the rules of a gateway with so many segments (the devices of
most are missing, which no packet notices). With the plain ruleset it has no gate. The client's
packets are translated to a VIP, and dropped where they arrive at the server. What the way to the
gateway costs by itself is measured by dropping them there, and taken off both.

Each round measures every system once, on one CPU; the least of all rounds counts, for whatever
else the machine does only adds to it.
"""

from __future__ import annotations

import os
import platform
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from cluster.gate import attach as gate
from cluster.gate import deadlines as gate_page
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel.netns import entered
from hafw.kernel.nftables import Nftables
from hafw.lab.bench.figures import Figure, beside
from hafw.lab.bench.forward_network import (
    ADDRESSES,
    PORT,
    VIRTUAL_MAC,
    build_network,
    drop_at,
    open_flows,
    plain_rules,
    remove_network,
)
from hafw.lab.bench.sync_network import inside
from hafw.lab.bench.tools import compile_program
from hafw.lab.drills.report import table
from hafw.paths import NodePaths
from hafw.policy.compile import compile_policy
from hafw.policy.load import load_policy

SEGMENTS = (2, 50)
FLOWS = 1000
PACKETS = 50_000
"""In one measurement: a third of a second."""
AIM = "<= 1.1"
_BASE, _PLAIN = "base", "plain"
_GROUP = 1
_LEASE_NS, _RENEW_S = 1_500_000_000, 0.1

Say = Callable[[str], None]


class ForwardReport(msgspec.Struct):
    """`load`: the machine's before and after, without which CPU time says little."""

    kernel: str
    cpus: int
    load: tuple[float, float]
    rounds: int
    figures: list[Figure]


def measure_forward(rounds: int, say: Say, segments: Sequence[int] = SEGMENTS) -> ForwardReport:
    """Raises HafwError."""
    load = os.getloadavg()[0]
    say("a client, a gateway and a server")
    with forwarding_world() as world:
        documents = {f"hafw, {count} segments": gateway_rules(count) for count in segments}
        world.load(next(iter(documents.values())))
        open_flows(world.client, world.server, FLOWS)
        drop_at(world.server, "wan0")
        least: dict[tuple[str, int], int] = {}
        for number in range(rounds):
            for system in (_BASE, _PLAIN, *documents):
                say(f"round {number + 1} of {rounds}: {system}")
                world.carry(system, documents.get(system))
                for family in (4, 6):
                    ns = world.send(family, cpu=number % world.cpus)
                    least[system, family] = min(ns, least.get((system, family), ns))
    figures = [
        beside(
            f"IPv{family}", system, _own(least, system, family), "ns",
            _own(least, _PLAIN, family), aim=AIM,
        )
        for system in documents
        for family in (4, 6)
    ]  # fmt: skip
    loads = (load, os.getloadavg()[0])
    return ForwardReport(platform.release(), os.cpu_count() or 1, loads, rounds, figures)


def _own(least: dict[tuple[str, int], int], system: str, family: int) -> float:
    return float(least[system, family] - least[_BASE, family])


def gateway_rules(segments: int) -> dict[str, Any]:
    """The rules of the lab's policy for a gateway with so many segments."""
    folder = Path(__file__).parents[1]
    cluster = _with_segments(load_cluster(folder / "cluster.yaml"), segments)
    return compile_policy(load_policy(folder / "policy.yaml", cluster), cluster, "gw1")


def _with_segments(cluster: ClusterConfig, count: int) -> ClusterConfig:
    made = msgspec.json.decode(cluster.model_dump_json(by_alias=True, exclude_none=True))
    gateways = [node for node in made["nodes"].values() if node["segments"]]
    for number in range(len(gateways[0]["segments"]), count):
        name, net = f"s{number}", f"10.{number}.0"
        for host, node in enumerate(gateways, 1):
            addresses = [f"{net}.{host}/24", f"fd00:{number:x}::{host}/64"]
            node["segments"][name] = {"device": f"vlan{number}", "addresses": addresses}
        made["groups"]["main"]["vips"][name] = [f"{net}.254", f"fd00:{number:x}::fe"]
    return ClusterConfig.model_validate(made)


class _World:
    """The namespaces, and the gateway in one state after the other."""

    def __init__(self, names: Sequence[str], program: Path) -> None:
        self.client, self.gateway, self.server = names
        self.cpus = os.cpu_count() or 1
        self._program = program
        self._paths = NodePaths(self.gateway)
        with entered(self.gateway):
            self._nft = Nftables()
        gate_page.ensure_map(self._paths)
        self._ending = threading.Event()
        self._lease = threading.Thread(target=self._hold)
        self._lease.start()

    def _hold(self) -> None:
        """Keep the gates open, as leased does."""
        writer = gate_page.GateWriter.open(self._paths)
        while not self._ending.wait(_RENEW_S):
            until = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + _LEASE_NS
            writer.store(_GROUP, announce_ns=until, accept_ns=until)
        writer.close()

    def load(self, document: dict[str, Any]) -> None:
        self._nft.json_cmd(document)

    def carry(self, system: str, document: dict[str, Any] | None) -> None:
        """Rules and gates of `system`, and nothing else's."""
        with entered(self.gateway):
            for device in gate.pinned_devices(self._paths):
                gate.forget_device(self._paths, device)
        inside(self.gateway, "nft", "flush", "ruleset")
        if system == _BASE:
            drop_at(self.gateway, "lan0")
        elif document is None:
            inside(self.gateway, "nft", "-f", "-", stdin=plain_rules())
        else:
            self.load(document)
            self._open_gates()

    def _open_gates(self) -> None:
        with entered(self.gateway):
            for device in ("hv1-lan", "hv1-wan"):
                gate.attach(self._paths, _GROUP, device, socket.if_nametoindex(device))

    def send(self, family: int, cpu: int) -> int:
        """Nanoseconds a packet."""
        words = [
            *("lan0", VIRTUAL_MAC, *ADDRESSES[family], str(PORT)),
            *(str(FLOWS), str(PACKETS), str(cpu), str(ksoftirqd(cpu))),
        ]
        return int(inside(self.client, str(self._program), *words))

    def close(self) -> None:
        self._ending.set()
        self._lease.join()
        self._nft.close()
        remove_network([self.client, self.gateway, self.server])
        if self._paths.bpf.is_dir():
            gate.forget_all(self._paths)


@contextmanager
def forwarding_world() -> Iterator[_World]:
    names = [f"hafw-forward-{os.getpid()}-{end}" for end in ("client", "gateway", "server")]
    with tempfile.TemporaryDirectory() as folder:
        program = compile_program(Path(folder), "forward_packets")
        try:
            build_network(names)
            world = _World(names, program)
        except BaseException:
            remove_network(names)
            raise
        try:
            yield world
        finally:
            world.close()


def ksoftirqd(cpu: int) -> int:
    """Its pid; 0 if it is in another pid namespace."""
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (folder / "comm").read_text() == f"ksoftirqd/{cpu}\n":
                return int(folder.name)
    return 0


def render_forward(report: ForwardReport) -> str:
    """One row a figure. Pure."""
    rows = [
        (
            "" if figure.ratio is None else f"{figure.ratio:.2f}",
            figure.name,
            figure.system,
            f"{figure.value:.0f}",
            "" if figure.floor is None else f"{figure.floor:.0f}",
            figure.aim,
        )
        for figure in report.figures
    ]
    head = ("hafw / plain", "family", "of", "ns a packet", "plain nft", "aim")
    before, after = report.load
    line = (
        f"established flows, the least of {report.rounds} rounds on Linux {report.kernel}, "
        f"{report.cpus} CPUs, load {before:.2f} before and {after:.2f} after"
    )
    return "\n".join([line, *table(head, rows)]) + "\n"


def forward_to_json(report: ForwardReport) -> bytes:
    return msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n"
