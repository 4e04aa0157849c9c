"""Carry out the rounds of a look on the wire (`cluster.lease.look`). Shell.

The packet sockets are on the segments' own interfaces, in front of the gate and the ruleset. They
exist only during a look, and never wake the lease loop: it reads them at the end of each round.

Every round sends the neighbour solicitations and the RARP copies on all segments. The ARP requests
take turns within the gateway's budget, and a *pass* ends when each segment has had one.
"""

from __future__ import annotations

import random
import socket
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from ipaddress import ip_address

import msgspec
from msgspec.structs import replace

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.look_frames import (
    gateway_filter,
    neighbour_filter,
    vip_filter,
    worse_rank_filter,
)
from cluster.lease.events import ForeignAnswer, LookResult, LookRound
from cluster.lease.look import CLEAR_ROUNDS
from hafw.base.errors import KernelError
from hafw.base.frames import (
    ARP_END,
    ARP_MARK,
    ARP_SENDER,
    ARP_TARGET,
    ETH_RARP,
    Address,
    as_rarp,
    is_arp,
    mac_octets,
)
from hafw.base.process.logs import log_listener_error
from hafw.config.attraction import group_interfaces
from hafw.config.attraction.provider_line import line_interfaces, look_address
from hafw.config.model import ClusterConfig
from hafw.kernel.claims import (
    FRAME_BYTES,
    HOLDER_RANK,
    NO_RANK,
    marked_probe,
    parse_claim,
    vrid_of,
)
from hafw.kernel.device_list import index_of, mac_of
from hafw.kernel.neighbours.asking import (
    NeighbourAsker,
    SegmentNetwork,
    find_routers,
    read_neighbours,
    segment_network,
)
from hafw.kernel.neighbours.budget import ArpBudget, Share
from hafw.kernel.socket_filter import attach_filter

READS_MAX = 32
"""More frames than fit into a socket with `_BUFFER_BYTES`."""
TABLE_ENTRIES_MAX = 256
"""How much of the neighbour table is read."""
HOSTS_PER_ROUND = 2
ARP_PER_ROUND = 3
"""The most ARP requests for VIPs in a round. A holder sends two ARP frames for each."""
NEIGHBOUR_ARP_PER_ROUND = 2
RANKS_MAX = 16
"""How many ranks of other looks are remembered on a segment."""
HOLDER_ROUNDS = 3
HOLDER_ROUND_S = 0.1
"""How often `find_holder` asks, and how long it waits each time."""
_BUFFER_BYTES = 4096
_ALL_PROTOCOLS = 3


class LookPlan(msgspec.Struct, frozen=True):
    """Where one group looks on one segment. Addresses are packed."""

    group: int
    segment: str
    network: SegmentNetwork
    vips: tuple[bytes, ...]
    """The first VIP of each family."""
    group_mac: bytes
    own_mac: bool = False
    is_line: bool = False
    """True on a provider's segment, where `vips` has the line's `look_address`."""


def plan_looks(config: ClusterConfig, node_name: str) -> list[LookPlan]:
    """Return a plan for each of the node's groups and each Ethernet segment with its VIPs.

    The plans of the lines come first, so that an answer on another segment takes precedence.
    """
    plans = []
    for line in line_interfaces(config, node_name):
        if line.segment not in config.groups[line.group].vips:
            network = segment_network(config, node_name, line.segment)
            asked = (look_address(line).packed,)
            mac = mac_octets(line.mac)
            plans.append(
                LookPlan(line.group_index, line.segment, network, asked, mac, is_line=True)
            )
    for interface in group_interfaces(config, node_name):
        if interface.routed:
            continue
        segment = interface.segment
        first_vips = {vip.version: vip.packed for vip in reversed(interface.vips)}
        network = segment_network(config, node_name, segment)
        vips = tuple(first_vips.values())
        group_mac = mac_octets(interface.mac)
        plans.append(
            LookPlan(interface.group_index, segment, network, vips, group_mac, interface.own_mac)
        )
    return plans


class _Port:
    """The sockets of one group's look on one segment."""

    def __init__(self, plan: LookPlan, rank: int) -> None:
        """Open the sockets. Raises OSError."""
        self.plan = plan
        self.vips = [ip_address(vip) for vip in plan.vips]
        self.index = index_of(plan.network.device)
        mac = mac_of(plan.network.device) if self.index else None
        if mac is None:
            raise OSError(f"{plan.network.device} does not exist")
        self.mac = plan.group_mac.hex(":") if plan.is_line else mac
        self.has_ipv4 = any(vip.version == 4 for vip in self.vips)
        self._copied_ranks: deque[bytes] = deque(maxlen=RANKS_MAX)
        with ExitStack() as opened:
            self.gateways = self._listen(opened, gateway_filter(self.vips, rank, plan.group_mac))
            self.worse_ranks = self._listen(opened, worse_rank_filter(self.vips, rank))
            self.claims = self._listen(opened, vip_filter(self.vips))
            self.neighbours = self._listen(opened, neighbour_filter(self.vips))
            self.asker = NeighbourAsker(plan.network)
            opened.callback(self.asker.close)
            self.close = opened.pop_all().close

    def ask_without_arp(self, rank: int) -> bool:
        """Ask gateways for each VIP, and return False if the kernel refuses all requests."""
        requests = (marked_probe(self.mac, vip, rank) for vip in self.vips)
        sent = [self.send(as_rarp(frame) if is_arp(frame) else frame) for frame in requests]
        return any(sent)

    def ask_by_arp(self, rank: int) -> None:
        """Ask all machines for the IPv4 VIP."""
        for vip in self.vips:
            if vip.version == 4:
                self.send(marked_probe(self.mac, vip, rank))

    def deaf_rival(self) -> str:
        """Return the MAC of a gateway with a worse rank that may miss this look, or "".

        No copy comes before its ARP requests, because it is older or the network drops RARP. It
        would not stand back for this gateway's copies, so this gateway stands back.
        """
        mac = ""
        for frame in _drain(self.worse_ranks):
            rank = frame[ARP_MARK:ARP_TARGET]
            if rank in self._copied_ranks:
                continue
            if is_arp(frame):
                mac = frame[6:12].hex(":")
            else:
                self._copied_ranks.append(rank)
        return mac

    def send(self, frame: bytes) -> bool:
        """Send a request, and return False if the kernel refuses it."""
        try:
            self.gateways.send(frame)
        except OSError:
            return False
        return True

    def _listen(self, opened: ExitStack, program: bytes) -> socket.socket:
        """Return a packet socket that receives what a filter passes. Raises OSError."""
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        sock = opened.enter_context(socket.socket(socket.AF_PACKET, kind, 0))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        attach_filter(sock, program)
        sock.bind((self.plan.network.device, _ALL_PROTOCOLS))
        return sock


class _Look(msgspec.Struct):
    """The sockets of one group's look, and the end of its round if one is running."""

    ports: dict[LookPlan, _Port] = {}
    ends_ns: int | None = None
    competing_rounds: int = 0
    unasked: list[LookPlan] = []
    """The places that still lack an ARP request in this pass."""
    has_heard_copy: bool = False
    """True if the last round has found a gateway without ARP."""
    unsent: bool = False
    has_router: bool = True
    """Whether a default router is on these segments. That is assumed until it is known."""
    asking: Future[bool] | None = None


class LookSockets:
    """The running looks of one node."""

    def __init__(self, node_id: int, executor: BlockingCallExecutor, budget: ArpBudget) -> None:
        self._budget = budget
        # The random part tells a machine from its clone.
        self._rank = node_id << 24 | random.SystemRandom().getrandbits(24)
        self._executor = executor
        self._looks: dict[int, _Look] = {}

    def begin(self, effect: LookRound, plans: Iterable[LookPlan], now_ns: int) -> None:
        """Send the requests of a round, which replaces a running one of the same group."""
        look = self._looks.setdefault(effect.group, _Look())
        look.ends_ns = now_ns + effect.length_ns
        unused = look.ports
        look.ports = {}
        for plan in plans:
            if plan.group != effect.group or not (plan.is_line or plan.segment in effect.segments):
                continue
            if plan in unused and unused[plan].index == index_of(plan.network.device):
                look.ports[plan] = unused.pop(plan)
            else:
                try:
                    look.ports[plan] = _Port(plan, self._rank)
                except OSError as error:  # The next round tries again.
                    log_listener_error("other holders", plan.network.device, error)
        self._close(unused.values())
        look.competing_rounds += effect.competes
        rank = self._rank if effect.competes else NO_RANK
        look.unsent = bool(effect.segments)
        with_vips = [port for port in look.ports.values() if not port.plan.is_line]
        lines = [port for port in look.ports.values() if port.plan.is_line and effect.asks_lines]
        for port in with_vips:
            if port.ask_without_arp(rank):
                look.unsent = False
        for port in lines:
            port.ask_without_arp(rank)
        is_first = effect.competes and look.competing_rounds <= CLEAR_ROUNDS
        share = Share.TAKEOVER if is_first else Share.URGENT
        if effect.asks_by_arp:
            self._continue_pass(look, with_vips + lines, rank, share)
        if effect.asks_neighbours and with_vips and look.asking is None:
            look.asking = self._executor.submit(_ask_neighbours, with_vips, self._budget, share)

    def _continue_pass(self, look: _Look, ports: list[_Port], rank: int, share: Share) -> None:
        """Send the next ARP requests of a pass, or begin a new pass on these ports."""
        plans = [port.plan for port in ports if port.has_ipv4]
        look.unasked = [plan for plan in look.unasked if plan in plans] or plans
        if look.has_heard_copy:
            return
        # A look that is held back leaves a part of the budget to its requests to neighbours.
        count = ARP_PER_ROUND - 1 if rank == NO_RANK else ARP_PER_ROUND
        for plan in look.unasked[:count]:
            if not self._budget.take(share):
                return
            look.ports[plan].ask_by_arp(rank)
            look.unasked.remove(plan)

    def deadline(self, first_ns: int) -> int:
        """Return when the next round ends, or `first_ns` if that is earlier."""
        for look in self._looks.values():
            first_ns = min(first_ns, look.ends_ns or first_ns)
        return first_ns

    def finished(self, now_ns: int) -> Iterator[LookResult]:
        """Yield the result of each round that is over. Its look ends unless another one begins."""
        for group, look in list(self._looks.items()):
            if look.ends_ns is not None and now_ns >= look.ends_ns:
                look.ends_ns = None
                yield _read_result(group, look)
            if look.ends_ns is None:
                self._close(self._looks.pop(group).ports.values())

    def close(self) -> None:
        """End all looks."""
        while self._looks:
            self._close(self._looks.popitem()[1].ports.values())

    def _close(self, ports: Iterable[_Port]) -> None:
        """Close sockets beside the lease loop, because each waits for an RCU grace period."""
        for port in ports:
            self._executor.submit(port.close)


def find_holder(plans: Iterable[LookPlan], budget: ArpBudget) -> LookPlan | None:
    """Ask for the VIPs without competing, and return a place where a holder answers, if any.

    This blocks, and is meant for a command. Only the kernel's filter parses what arrives. Raises
    OSError.
    """
    with ExitStack() as opened:
        ports = []
        for plan in plans:
            if index_of(plan.network.device):
                ports.append(_Port(plan, HOLDER_RANK + 1))
                opened.callback(ports[-1].close)
        for number in range(HOLDER_ROUNDS):
            # A line is asked only if nothing answers.
            asked = [port for port in ports if number or not port.plan.is_line]
            for port in asked:
                port.ask_without_arp(NO_RANK)
            for first in range(0, len(asked), ARP_PER_ROUND):
                for port in asked[first : first + ARP_PER_ROUND]:
                    if port.has_ipv4:
                        budget.wait(Share.URGENT)
                        port.ask_by_arp(NO_RANK)
                time.sleep(HOLDER_ROUND_S)
                for port in ports:
                    if _drain(port.gateways):
                        return port.plan
    return None


def _read_result(group: int, look: _Look) -> LookResult:
    """Read what has arrived during a round."""
    if look.asking is not None and look.asking.done():
        look.has_router = look.asking.result()
        look.asking = None
    result = LookResult(group, expects_neighbour=look.has_router, unsent=look.unsent)
    result = replace(result, ends_pass=not look.unasked)
    look.has_heard_copy = False
    for port in look.ports.values():
        if (mac := port.deaf_rival()) and not (result.vip or result.rival):
            result = replace(result, segment=port.plan.segment, rival=True, mac=mac)
        for frame in _drain(port.gateways):
            look.has_heard_copy |= int.from_bytes(frame[12:14]) == ETH_RARP
            claim = parse_claim(frame)
            if claim is not None and claim.address in port.vips:
                vip = str(claim.address)
                result = replace(result, segment=port.plan.segment, vip=vip, mac=claim.mac)
            elif not result.vip:
                mac = frame[6:12].hex(":")
                result = replace(result, segment=port.plan.segment, rival=True, mac=mac)
        if port.plan.is_line:
            continue  # Only a gateway's mark counts there. The provider may answer any request.
        if _drain(port.neighbours):
            result = replace(result, neighbour=True)
        result = replace(result, foreign=(*result.foreign, *_foreign_answers(port)))
    return result


def _foreign_answers(port: _Port) -> list[ForeignAnswer]:
    """Read the claims to the VIPs from other MACs than the group's, and return each one once."""
    plan = port.plan
    answers = []
    for frame in _drain(port.claims):
        claim = parse_claim(frame)
        if frame[6:12] == plan.group_mac:
            continue
        if claim is None or claim.address not in port.vips:
            continue
        # The other gateway's cluster.yaml may have another VRID.
        may_be_gateway = plan.own_mac or bool(vrid_of(claim.mac))
        answer = ForeignAnswer(plan.segment, str(claim.address), claim.mac, may_be_gateway)
        if answer not in answers:
            answers.append(answer)
    return answers


def _drain(sock: socket.socket) -> list[bytes]:
    """Return the frames that wait in a socket."""
    frames = []
    for _ in range(READS_MAX):
        try:
            frames.append(sock.recv(FRAME_BYTES))
        except BlockingIOError:
            break
        except OSError:  # The interface has been down, which is reported once.
            continue
    return frames


def _ask_neighbours(ports: Sequence[_Port], budget: ArpBudget, share: Share) -> bool:
    """Ask the routers and some hosts, and return True if there is a default router.

    This runs beside the lease loop. After a boot, only the routers and cluster.yaml are known.
    """
    table: dict[int, dict[Address, bool]] = {}
    with suppress(KernelError):
        table = read_neighbours(TABLE_ENTRIES_MAX)
    all_routers = find_routers([port.plan.network for port in ports])
    has_router = False
    chosen: list[tuple[_Port, list[Address], list[Address]]] = []
    for port in ports:
        found = all_routers[port.plan.network]
        has_router = has_router or any(router not in port.vips for router in found.default)
        routers = [router for router in found.all if router not in port.vips]
        known = []
        for host, is_resolved in table.get(port.index, {}).items():
            is_of_cluster = host in port.vips or host.packed in port.plan.network.gateways
            if is_resolved and not is_of_cluster:
                known.append(host)
        hosts = random.sample(known, min(len(known), HOSTS_PER_ROUND))
        chosen.append((port, routers, hosts))
    for port, frame in _neighbour_requests(chosen):
        is_probe = not any(frame[ARP_SENDER:ARP_MARK])
        if budget.admits(frame, Share.TAKEOVER if is_probe else share):
            port.send(frame)
    return has_router


def _neighbour_requests(
    chosen: Iterable[tuple[_Port, list[Address], list[Address]]],
) -> list[tuple[_Port, bytes]]:
    """Return a round's requests to these routers and hosts, of which only a few are ARP.

    Those are drawn at random, so that silent neighbours cannot keep the others from being asked.
    An ARP probe always has its place, because the next one may be allowed only after 10 s.
    """
    certain = []
    to_routers = []
    to_hosts = []
    for port, routers, hosts in chosen:
        for frame in port.asker.requests(port.mac, routers, hosts, now=time.monotonic()):
            if not is_arp(frame) or not any(frame[ARP_SENDER:ARP_MARK]):
                certain.append((port, frame))
            elif ip_address(frame[ARP_TARGET:ARP_END]) in routers:
                to_routers.append((port, frame))
            else:
                to_hosts.append((port, frame))
    random.shuffle(to_routers)
    others = to_routers[1:] + to_hosts
    random.shuffle(others)
    return certain + (to_routers[:1] + others)[:NEIGHBOUR_ARP_PER_ROUND]
