"""Runs one balanced group in hafw-syncd, as director or as owner, in bounded ticks. Shell."""

from __future__ import annotations

import socket
import struct
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hafw.base.conditions import Condition, syncd
from hafw.base.errors import KernelError
from hafw.base.flow import FlowKey
from hafw.base.ipc.messages import BalanceStatus, Fitness, FlowReply, OwnerStatus, Weights
from hafw.kernel.bpf_inspection import InspectionPage
from hafw.kernel.device_list import index_of, mtu_of
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import Flag
from sync.groups.roles import LEASED_SILENT_S, BecomeStale, Follow, RoleEffect, StartHolding
from sync.handoff.director_shell import DirectorShell
from sync.handoff.engines_shell import EnginesShell
from sync.handoff.owner_shell import OwnerShell
from sync.handoff.routing import Routing
from sync.handoff.services import HandoffServices
from sync.handoff.settings import HandoffSettings, Neighbour
from sync.handoff.shares import BusiestCpu
from sync.handoff.windows import WindowVerifier
from sync.wire.control import HandoffAnswer, HandoffOrder

TICK_S = 0.01
"""The interval between ticks while work is pending. Otherwise there is one tick per heartbeat."""
ALARM_SECONDS = 3
"""How long a link must fail its probes, while the owner still answers, before an alarm is
raised.
"""
NEW_IPSEC_POLICY = "the director is comparing its flows with a new IPsec policy"
INTERVAL_S = 0.1
MISSED_MAX = 5
"""Solicitations are counted, not timed, so a busy director finds no fault."""
_SOLICITATION = 135
_ADVERTISEMENT = 136
_ICMP6_FILTER = 1
_RECEIVED_MAX = 256


class BalancedGroup:
    """The hand-off of one balanced group: acts as director or owner according to this node's role.

    The constructor raises KernelError or OSError.
    """

    def __init__(
        self,
        site: HandoffSettings,
        ports: HandoffServices,
        inspection: InspectionPage | None = None,
    ) -> None:
        self._site = site
        self._ports = ports
        self._role = ports.roles[site.group]
        self.windows = WindowVerifier(ports.registry, ports.applier, self._leave_to_holder)
        self._routing = Routing(site)
        self._directing = DirectorShell(site, ports, self.windows, self._routing)
        self._owning = OwnerShell(site, ports, self.windows, self._routing)
        self._engines = EnginesShell(site, inspection or InspectionPage(), self._directing.core)
        self._neighbours = NeighbourProber(site.neighbours)
        self._load = BusiestCpu()
        self._unheard: dict[int, str] = {}
        self._left_out: dict[int, str] = {}
        self._carrying: set[int] = set()
        """The owners that have had flows in the current second."""
        self._routing_problem = ""
        self._unfit = ""
        self._fit_until = 0.0
        self._overrun_until = self._wipe_at = 0.0
        self._beat_at = self._second_at = self.next_at = 0.0
        self._problem = ""
        self._logged: list[tuple[int, str, list[str]]] = []
        self._failing: Counter[tuple[int, str]] = Counter()

    # -- events

    def on_local(self, message: Fitness | Weights, *, now: float) -> None:
        """Store this node's fitness (from hafw-leased) or the group's weights (from hafwd)."""
        if isinstance(message, Fitness):
            self._unfit = message.why_not
            self._fit_until = now + LEASED_SILENT_S
            self._unheard = message.unheard
            return
        self._left_out = message.why_not
        self._directing.core.weights = message.weights
        usual = self._site.handoff_packets
        self._directing.table.set_report_threshold(min(message.least_packets or usual, usual))

    def on_role(self, effect: RoleEffect, *, now: float) -> None:
        """React to a change of this node's role: stop directing, or release the flows it owns."""
        directing = self._directing
        if isinstance(effect, BecomeStale):
            # Until the gate is closed, packets in flight still go to the node that knows their TCP
            # windows.
            directing.void = True
            self._wipe_at = now + self._site.patience_s / 4
            self.windows.forget_all(effect.group)
            self._ports.registry.clear_all(effect.group, Flag.HANDED)
        elif isinstance(effect, StartHolding):
            self._owning.release_all()
            self._wipe_at = self.next_at = now
        elif isinstance(effect, Follow) and effect.holder_id != self._owning.core.director:
            self._owning.release_all()

    def on_message(
        self, sender: int, session: int, message: HandoffOrder | HandoffAnswer, *, now: float
    ) -> None:
        """Handle an order from the director, or an answer from an owner."""
        directing = self._directing
        if isinstance(message, HandoffAnswer):
            if self._is_director:
                directing.carry_out(directing.core.on_answer(sender, message, now=now), now)
        elif sender == self._role.last_holder_id:
            why_not = self._why_unusable(now)
            load = self._load.value
            backlog = self._engines.on_order(sender, message.macs, now=now)
            self._owning.on_order(
                sender, session, message, why_not=why_not, load=load, now=now, backlog=backlog
            )

    def on_event(self, event: CtEvent, *, now: float) -> None:
        """Pass a conntrack event to the owner and director sides, unless hafw-syncd caused it."""
        if event.pid == self._ports.applier.port_id:
            return
        self._owning.on_event(event, now=now)
        if event.kind is EventKind.DESTROY:
            self._directing.on_destroyed(event.entry.key, now=now)

    def on_overrun(self, *, now: float) -> None:
        """Refuse flows for a while, because conntrack events were lost."""
        self._overrun_until = now + self._site.patience_s

    def _why_unusable(self, now: float) -> str:
        """Return why this node cannot take flows as an owner, or an empty string if it can."""
        if now >= self._fit_until:
            return "its hafw-leased is silent"
        if now < self._overrun_until:
            return "it has lost conntrack events"
        synced = self._ports.has_replicas(self._site.group)
        silent_segment = self._unheard.get(self._role.last_holder_id)
        return (
            self._unfit
            or self._problem
            or self._routing_problem
            or self._left_out.get(self._site.node)
            or (
                f"it receives no heartbeats from the director on {silent_segment}"
                if silent_segment
                else ""
            )
            or ("" if synced else "it is not synced yet")
        )

    def _why_barred(self, node: int) -> str:
        """Return why this director gives a node no flows, whatever the node itself reports."""
        if segment := self._unheard.get(node) or self._neighbours.unheard(node):
            return f"the director receives no heartbeats from it on {segment}"
        if self._directing.checks_ipsec:
            return NEW_IPSEC_POLICY
        return self._routing_problem or self._left_out.get(node, "")

    # -- periodic work

    @property
    def _is_director(self) -> bool:
        """Whether this node is the director.

        It remains so between two of its own leases, provided that no other node has forwarded.
        """
        return self._role.dirty and not self._directing.void

    def work(self, *, now: float) -> list[OwnerStatus]:
        """Do the periodic work that is due, and return the owners whose state has changed.

        An owner's state is its working links and its reason to take no flows. The caller logs it.
        """
        if now < self.next_at:
            return []
        directing = self._directing
        beat_s = self._site.beat_s
        if now >= self._beat_at:
            self._beat_at = max(self._beat_at + beat_s, now + beat_s / 2)
            self._every_heartbeat(now)
        if now >= self._second_at:
            self._every_second(now)
        busy = self._owning.tick(now=now)
        if directing.void and now >= self._wipe_at:
            busy |= directing.wipe(now=now)
        if not self._owning.released:
            busy |= self.windows.tick(now=now)
            busy |= self._is_director and directing.tick(now=now)
        self.next_at = min(self._beat_at, now + TICK_S) if busy else self._beat_at
        owners = directing.owners(now=now)[1:] if self._role.active else []
        before = self._logged
        self._logged = [(o.node_id, o.why_not, o.links) for o in owners]
        return [
            owner for owner, how in zip(owners, self._logged, strict=True) if how not in before
        ]

    def _every_heartbeat(self, now: float) -> None:
        """Poll for routing changes and, on the director, probe the owners and bar unusable
        ones.
        """
        directing = self._directing
        try:
            self._routing.poll()
            self._routing_problem = ""
        except KernelError as error:
            self._routing_problem = str(error)
        if self._is_director:
            directing.probe(now=now)
            self._engines.direct(directing.links, now=now)
            self._neighbours.probe(now=now)
            for node, peer in directing.core.peers.items():
                if peer.count:
                    self._carrying.add(node)
                why = self._why_barred(node)
                directing.carry_out(directing.core.on_barred(node, why, now=now), now)

    def _every_second(self, now: float) -> None:
        """Check devices and BPF attachments, and sample the CPU load and the links' congestion."""
        directing = self._directing
        self._second_at = now + 1.0
        try:
            if directing.table.attach_next():
                directing.carry_out(directing.core.lose_all(), now)
                self._second_at = now
                return
            self._owning.refresh_devices()
            directing.links.refresh_devices()
            self._engines.refresh_devices()
            self._carrying |= self._engines.take_carrying()
            full = directing.links.full(self._carrying) if self._is_director else {}
            with Path("/proc/stat").open(encoding="ascii") as file:
                self._load.sample(file)
        except (KernelError, OSError) as error:
            self._problem = str(error)
            directing.carry_out(directing.core.lose_all(), now)
            return
        directing.core.load = self._load.value
        self._problem = ""
        for node, peer in directing.core.peers.items():
            peer.room.sample(full.get(node, ""))
        self._carrying.clear()
        self._failing = Counter({
            (node, way.link): self._failing[node, way.link] + 1
            for node, ways in directing.links.ways.items()
            if self._is_director and not directing.core.peers[node].is_silent(now)
            for way in ways
            if not way.works
        })  # fmt: skip

    def _leave_to_holder(self, key: FlowKey) -> None:
        """Pass a flow to the holder's tracker of liberal entries, when `WindowVerifier` is
        full.
        """
        if (held := self._ports.holder.held.get(self._site.group)) is not None:
            held.liberal.add(key)

    # -- status

    def status(self, *, now: float) -> BalanceStatus:
        """Build the group's balance status: its owners, and why flows stay on the director."""
        owners = self._directing.owners(now=now) if self._role.active else []
        staying = dict(+self._directing.staying) if owners else {}
        if owners and self._site.ipv4_stays:
            staying[self._site.ipv4_stays] = 0
        for node, peer in self._directing.core.peers.items():
            if owners and peer.room.part < 1:
                name = self._site.node_name(node)
                staying[f"{name} gets less than its share: link {peer.room.link} was full"] = 0
        engines = self._engines.status(now=now) if owners else {}
        carried = len(self._owning.core.flows)
        return BalanceStatus(self._site.group, owners, carried, staying, engines)

    def counters(self) -> Counter[str]:
        """Return the group's hand-off counters, for the status."""
        return self._directing.core.counters + self.windows.counters

    def conditions(self) -> list[Condition]:
        """Return alarms about a failed hand-off and about links that cannot carry dispatched
        packets.
        """
        site = self._site
        mtu = self._directing.links.mtu
        alarms = (
            [syncd.HANDOFF_FAILED(group=site.name, error=self._problem)] if self._problem else []
        )
        small = {name for name, device in site.links.items() if 0 < mtu_of(device) < mtu}
        alarms += [
            syncd.DISPATCH_MTU_TOO_SMALL(
                group=site.name, link=name, interface=site.links[name], mtu=mtu
            )
            for name in sorted(small)
        ]
        alarms += [
            syncd.DISPATCH_LINK_FAILS(
                group=site.name, link=link, peer=site.node_name(node), mtu=mtu
            )
            for (node, link), seconds in self._failing.items()
            if seconds >= ALARM_SECONDS * site.patience_s and link not in small
        ]
        return alarms

    def explain(self, key: FlowKey, *, now: float) -> FlowReply:
        """Explain why a flow is or is not handed off."""
        if self._is_director and (entry := self._ports.applier.look_up(key)) is not None:
            return self._directing.explain(entry, now=now)
        return self._owning.explain(key, now=now)


# ---- Checks that the owners are reachable on the segments that have no IPv4 ---------------------
# Heartbeats use IPv4, so hafw-leased cannot tell for these segments. The director sends a
# neighbour solicitation to each owner's own address (RFC 4861, section 7.3), and the owner's
# kernel answers.


class NeighbourProber:
    """Sends IPv6 neighbour solicitations to the owners, and counts the unanswered ones.

    The constructor raises OSError without permission to open a raw socket.
    """

    def __init__(self, neighbours: Sequence[Neighbour]) -> None:
        self._missed = dict.fromkeys(neighbours, MISSED_MAX)
        self._next_at = 0.0
        if neighbours:
            self._socket = _open()

    def unheard(self, node: int) -> str:
        """Return a segment on which the node does not answer, if there is one."""
        silent = (neighbour for neighbour, missed in self._missed.items() if missed >= MISSED_MAX)
        return next((neighbour.segment for neighbour in silent if neighbour.node == node), "")

    def probe(self, *, now: float) -> None:
        """Count the answers to the last solicitations and send the next ones, if they are due."""
        if not self._missed or now < self._next_at:
            return
        self._next_at = now + INTERVAL_S
        answers = set()
        with suppress(OSError):
            for _ in range(_RECEIVED_MAX):
                body, ancillary, _, _ = self._socket.recvmsg(24, socket.CMSG_SPACE(20))
                answers |= {(body[8:], info[16:]) for _, _, info in ancillary}
        for neighbour, missed in self._missed.items():
            ifindex = struct.pack("=I", index_of(neighbour.device))
            self._missed[neighbour] = (
                0 if (neighbour.address.packed, ifindex) in answers else missed + 1
            )
            body = struct.pack("!B7x", _SOLICITATION) + neighbour.address.packed
            device = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, bytes(16) + ifindex
            with suppress(OSError):  # It counts as missed.
                self._socket.sendmsg([body], [device], 0, (str(neighbour.address), 0))


def _open() -> socket.socket:
    """Open a raw ICMPv6 socket that receives only neighbour advertisements."""
    opened = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    opened.setblocking(False)
    opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 255)
    opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    blocked = [0xFFFFFFFF] * 8
    blocked[_ADVERTISEMENT // 32] ^= 1 << _ADVERTISEMENT % 32
    opened.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
    return opened
