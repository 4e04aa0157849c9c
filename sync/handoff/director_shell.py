"""The director's shell: finds long flows, dispatches them, and maintains their entries.

The director's own conntrack entry of a dispatched flow sees no packets, but must be able to take
them back at any moment. So a TCP entry is recreated without windows once the packets have left,
and every entry's timeout is refreshed while the dispatch program counts packets. The entry's mark
names the owner, and is replicated.
"""

from __future__ import annotations

import math
import secrets
import struct
from collections import Counter, OrderedDict, deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import assert_never

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import (
    AF_INET,
    HINT_DIRECTOR,
    HINT_NONE,
    IPPROTO_TCP,
    IPPROTO_UDP,
    IPS_ASSURED,
    IPS_EXPECTED,
    IPS_SEEN_REPLY,
    MARK_MASK,
    TCP_FLAG_CLOSE_INIT,
    TCP_STATES,
    USER_LABELS,
    FlowEntry,
    FlowKey,
    Tuple,
    hinted_owner,
    hinted_packets,
    is_inspected,
    mark_group,
    mark_hint,
    with_owner,
)
from hafw.base.ipc.messages import FlowReply, OwnerStatus
from sync.conntrack.operations import SetTimeout
from sync.conntrack.requests import build_update
from sync.flows.registry import Flag, Record, Rich
from sync.groups.close_verifier import UNANSWERED_S
from sync.groups.table_pass import normal_timeout_s
from sync.handoff.director import (
    REST_S,
    AllowDispatch,
    Director,
    Dispatch,
    Effect,
    SendOrder,
    TakeBack,
)
from sync.handoff.links import LinkProber
from sync.handoff.programs import FLOWS_MAX, STOP_SYN, STOP_UNUSUAL, pack_tuple
from sync.handoff.routing import Recheck, RoutedFlow, Routing
from sync.handoff.services import HandoffServices
from sync.handoff.settings import HandoffSettings
from sync.handoff.tables import DispatchTable
from sync.handoff.windows import WindowVerifier
from sync.wire.control import FlowEnd, FlowOffer, offers_room

REPORTS_PER_TICK = 40
FORGOTTEN_PER_TICK = 40
FLOW_CHECKS_PER_TICK = 400
FLOW_CHECK_S = 4.0
"""The interval at which each flow's packet count is checked."""
LEFT_S = 0.02
"""The time after a hand-off by which the flow's last packets have left this node's stack."""
SILENT_S_MAX = 240.0
"""An idle flow is taken back after half of its timeout, or after this time if that is shorter."""
TIMEOUT_S_MIN = 20
AGED_FROM_PACKETS = 200
"""Unless `handoff_packets` is lower, a flow must also last another second before it moves."""
OPEN = TCP_STATES.index("ESTABLISHED")
RETRIES_PER_S = 200
"""Flows that an owner has refused for their path are offered again at this rate at most."""
OTHER_PATH = "flows stay on the director if an owner has other routes or IPsec policies for them"
REROUTED = "flows whose route has just changed stay on the director for some seconds"
INSPECTED = "the director forwards inspected flows itself, whichever engine inspects them"
UNUSUAL = "TCP flows with fragments or IP options stay on the director"


class LongFlow(msgspec.Struct):
    """A flow with enough packets for a hand-off, which has an entry in the dispatch map."""

    number: int
    key: FlowKey
    reply: Tuple
    life: int
    """The flow's contribution in the registry, which tells it from later flows on the same
    ports.
    """
    timeout_s: int
    stays: str
    """Why the flow is not handed off; empty if it may be."""
    since: float
    """When the flow last changed its owner."""
    heard_at: float
    """When the flow's packet count was last seen to grow."""
    refreshed_at: float = 0.0
    packets: int = 0
    owner: int = 0
    routed: RoutedFlow | None = None
    """The facts that decide the flow's routes. None if the flow stays whatever its routes are."""
    path: int | str = 0
    """The result of `Routing.path` for this flow."""
    retry_at: float = math.inf
    """When to evaluate the flow again, if it stays because of its path."""
    checked: tuple[float, int] = (0.0, 0)
    """The time and the packet count from which the next rate is measured."""

    @property
    def slot(self) -> int:
        """The flow's index in the dispatch program's arrays."""
        return self.number % FLOWS_MAX


def is_alive(record: Record | None, life: int) -> bool:
    """Return True if the record is still the same flow (`life`) and, for TCP, is ESTABLISHED."""
    return record is not None and record.contribution == life and record.tcp_state in (-1, OPEN)


class DirectorShell:
    """The director's side of one group: runs the `Director` core against the kernel and the peers.

    The constructor raises KernelError or OSError.
    """

    def __init__(
        self,
        site: HandoffSettings,
        ports: HandoffServices,
        windows: WindowVerifier,
        routing: Routing | None = None,
    ) -> None:
        self._routing = routing or Routing(site)
        self._recheck = Recheck(self._routing)
        self.staying: Counter[str] = Counter()
        """The number of long flows that are not handed off, by reason."""
        self._site = site
        self._ports = ports
        self._windows = windows
        self.table = DispatchTable(site)
        self.links = LinkProber(site)
        self.core = Director(
            site.group,
            site.node,
            site.peers,
            poll_s=site.beat_s * 0.9,
            patience_s=site.patience_s,
            first_number=secrets.randbits(61),
        )
        self.flows: dict[int, LongFlow] = {}
        self._by_tuple: dict[Tuple, LongFlow] = {}
        self._free: deque[int] = deque()
        """Unused flow numbers, whose slots have become free."""
        self._checks: deque[tuple[float, int]] = deque()
        self._leaving: OrderedDict[int, float] = OrderedDict()
        """Flows that were just dispatched, each with the time at which its entry is rewritten."""
        self._packets: Counter[int] = Counter()
        self.void = False
        """True if another node has directed since these flows were found. Their entries are
        replicas.
        """

    def probe(self, *, now: float) -> None:
        """Probe the links to each owner, and spread the owner's lanes over the links that work."""
        peers = self.core.peers
        self.links.probe({node: peer.answer.macs for node, peer in peers.items() if peer.answer})
        for node in peers:
            lanes = self.links.lanes(node)
            self.table.set_lanes(node, lanes)
            self.carry_out(self.core.on_links(node, linked=bool(lanes), now=now), now)

    def tick(self, *, now: float) -> bool:
        """Do a bounded amount of the director's work. Return True if more is pending."""
        self.core.offers_max = offers_room(self._ports.datagram_bytes())
        self._check_paths(now)
        effects = self.core.tick(now=now)
        self.carry_out(effects, now)
        while self._leaving and next(iter(self._leaving.values())) <= now:
            self._rewrite_entry(self.flows[next(iter(self._leaving))], now)
        moves = any(
            isinstance(effect, TakeBack) or (isinstance(effect, SendOrder) and effect.order.offers)
            for effect in effects
        )
        return self._check_due_flows(now) | self._take_reports(now) | moves | self._recheck.busy

    @property
    def checks_ipsec(self) -> bool:
        """Whether some flows have not been compared with a new IPsec policy yet."""
        return self._recheck.done < self._routing.ipsec_version

    def _check_paths(self, now: float) -> None:
        """Take back the flows whose path on this node has changed."""
        for number in self._recheck.step(self.flows, now=now):
            flow = self.flows.get(number)
            if flow is None or flow.routed is None:
                continue
            if (path := self._routing.path(flow.routed, as_director=True)) != flow.path:
                flow.path = path
                flow.retry_at = now + REST_S
                self._keep_local(flow, path if isinstance(path, str) else REROUTED, now)

    def _keep_local(self, flow: LongFlow, why: str, now: float) -> None:
        """Keep a flow on the director: take it back from its owner and stop offering it."""
        self._set_stays(flow, why)
        self.carry_out(self.core.remove(flow.number), now)

    def _set_stays(self, flow: LongFlow, why: str) -> None:
        """Record why a flow stays on the director, and update the counts by reason."""
        if flow.stays:
            self.staying[flow.stays] -= 1
        if why:
            self.staying[why] += 1
        flow.stays = why

    def wipe(self, *, now: float) -> bool:
        """Forget a batch of flows after another node has directed. Return True if flows remain."""
        self.carry_out(self.core.lose_all(), now)
        for flow in list(islice(reversed(self.flows.values()), 5 * FORGOTTEN_PER_TICK)):
            self._forget(flow, now)
        self.void = bool(self.flows)
        return self.void

    def carry_out(self, effects: Sequence[Effect], now: float) -> None:
        """Carry out the effects of the `Director` core, in order."""
        for effect in effects:
            match effect:
                case SendOrder(order) if order.offers or order.releases:
                    self._ports.send(order)
                case SendOrder(order):
                    self._ports.send(msgspec.structs.replace(order, macs=self.links.own_macs))
                case AllowDispatch(owner, until):
                    self.table.set_deadline(owner, until)
                case Dispatch(number, owner):
                    self._move(self.flows[number], owner, now)
                case TakeBack(number):
                    self._move(self.flows[number], 0, now)
                case FlowEnd():
                    self._on_end(effect, now)
                case _:
                    assert_never(effect)

    def on_destroyed(self, key: FlowKey, *, now: float) -> None:
        """Stop tracking a flow whose conntrack entry was destroyed."""
        if not key.zone and (flow := self._by_tuple.get(key.orig)) is not None:
            self._forget(flow, now)

    # -- tracking flows

    def _take_reports(self, now: float) -> bool:
        """Consider a batch of the long flows that the dispatch program has reported.

        Return True if more reports may be pending.
        """
        if self._ports.holder.ready_epoch(self._site.group) is None:
            return False  # Adoption comes first.
        for _ in range(REPORTS_PER_TICK):
            flow_tuple = self.table.next_report()
            if flow_tuple is None:
                return False
            if len(self.flows) >= FLOWS_MAX:
                self.core.counters["handoff_no_room"] += 1
            elif flow_tuple not in self._by_tuple and (
                entry := self._ports.applier.look_up(FlowKey(0, flow_tuple))
            ):
                self._consider(entry, now)
        return True

    def _consider(self, entry: FlowEntry, now: float) -> None:
        """Start tracking a reported flow if it has enough packets, and some in each direction."""
        if entry.key.orig in self._by_tuple or entry.reply in self._by_tuple:
            return
        (sent, first), (answered, second) = map(
            self.table.count_and_segment, (entry.key.orig, entry.reply)
        )
        wanted = hinted_packets(mark_hint(entry.mark), self._site.handoff_packets)
        # A direction that arrives another way (a tunnel, another group) could not be dispatched.
        if sent and answered and sent + answered >= wanted:
            self._track(entry, first << 8 | second, now)

    def _retry(self, flow: LongFlow, now: float) -> None:
        """Evaluate a flow for hand-off again, under a new number."""
        assert flow.routed is not None
        entry = self._look_up_entry(flow)
        self._forget(flow, now)
        if entry is not None:
            self._track(entry, flow.routed.ingress, now)
        if (again := self._by_tuple.get(flow.key.orig)) is not None:
            again.since = flow.since
            again.heard_at = flow.heard_at

    def _is_rich(self, record: Record) -> bool:
        """Return True if a flow has rare attributes, apart from the labels of the VRF rules.

        Only the first packet of a flow sets and reads those (`hafw.policy.compiler.vrf`).
        """
        labels = record.rich.labels
        if labels is None or not self._site.has_vrf_labels:
            return record.is_rich
        [first_word] = struct.unpack_from("L", labels)
        return bool(first_word % (1 << USER_LABELS)) or record.rich != Rich(labels=labels)

    def _track(self, entry: FlowEntry, ingress: int, now: float) -> None:
        """Put a long flow into the kernel's map, and offer it unless it has to stay."""
        record = self._ports.registry.get(entry.key)
        wish = mark_hint(entry.mark)
        if not record or record.group != self._site.group or not entry.status & IPS_SEEN_REPLY:
            return
        tuples = entry.key.orig, entry.reply
        if not is_alive(
            record, self._ports.registry.hashes.contribution(entry, record.incarnation)
        ):
            return
        as_stream = replace(entry, status=entry.status | IPS_ASSURED)
        timeout_s = max(normal_timeout_s(as_stream, self._ports.timeouts_s), entry.timeout_s or 0)
        stays = ""
        if wish == HINT_DIRECTOR or hinted_owner(wish) == self._site.node:
            stays = "its rule keeps it on the director"
        elif is_inspected(entry.mark):
            stays = INSPECTED
        elif self._is_rich(record) or entry.status & IPS_EXPECTED:
            stays = "flows with a helper, labels or SYNPROXY stay on the director"
        elif timeout_s < TIMEOUT_S_MIN:
            stays = f"flows with a timeout below {TIMEOUT_S_MIN} s stay on the director"
        number = self._free.popleft() if self._free else len(self.flows)
        life = record.contribution
        flow = LongFlow(number, entry.key, entry.reply, life, timeout_s, "", now, now)
        flow.checked = now, 0
        if not stays:
            flow.routed = RoutedFlow.of(entry, ingress)
            flow.path = self._routing.path(flow.routed, as_director=True)
        self._set_stays(flow, flow.path if isinstance(flow.path, str) else stays)
        self.flows[number] = self._by_tuple[tuples[0]] = self._by_tuple[tuples[1]] = flow
        self._checks.append((now + FLOW_CHECK_S, number))
        try:
            self.table.add(flow.slot, tuples)
        except KernelError:
            self.core.counters["handoff_no_room"] += 1
            self._forget(flow, now)
            return
        if not stays and isinstance(flow.path, int):
            offer = FlowOffer(number, pack_tuple(tuples[0]), life, flow.path)
            waits = wish == HINT_NONE and self._site.handoff_packets >= AGED_FROM_PACKETS
            self.core.add(offer, hinted_owner(wish), found_at=now if waits else None)

    def _forget(self, flow: LongFlow, now: float) -> None:
        """Stop tracking a flow: take it back from its owner and remove it from the dispatch
        map.
        """
        self._count_packets(flow, now)
        self._keep_local(flow, "", now)
        tuples = flow.key.orig, flow.reply
        self.table.remove(tuples)
        for flow_tuple in tuples:
            self._by_tuple.pop(flow_tuple, None)
        del self.flows[flow.number]
        self._free.append(flow.number + FLOWS_MAX)

    def _check_due_flows(self, now: float) -> bool:
        """Check a batch of the flows that are due. Return True if more may be due."""
        enough = len(self.flows) - FORGOTTEN_PER_TICK
        for _ in range(FLOW_CHECKS_PER_TICK):
            if not self._checks or self._checks[0][0] > now:
                return False
            flow = self.flows.get(self._checks.popleft()[1])
            if flow is not None:
                self._check_flow(flow, now)
            if len(self.flows) <= enough:
                break
        return True

    def _check_flow(self, flow: LongFlow, now: float) -> None:
        """Check one flow: forget it if it is idle or has ended, else retry its hand-off or refresh
        its timeout when due.
        """
        self._count_packets(flow, now)
        stop = self.table.stop_reason(flow.slot)
        silent = now - flow.heard_at > min(flow.timeout_s / 2, SILENT_S_MAX)
        record = self._ports.registry.get(flow.key)
        if silent or stop == STOP_SYN or not is_alive(record, flow.life):
            self._forget(flow, now)
            return
        self._checks.append((now + FLOW_CHECK_S, flow.number))
        (since, packets) = flow.checked
        flow.checked = (now, flow.packets)
        rate = (flow.packets - packets) % (1 << 32) / (now - since)
        self.core.rates.measure(flow.number, round(rate))
        if stop == STOP_UNUSUAL:
            flow.routed = None
            self._keep_local(flow, UNUSUAL, now)
        elif now >= flow.retry_at:
            self._retry(flow, now)
        elif flow.owner and flow.heard_at - flow.refreshed_at > flow.timeout_s / 4:
            self._ports.applier.apply([SetTimeout(flow.key, _refresh_timeout(flow, now))])

    def _count_packets(self, flow: LongFlow, now: float) -> None:
        """Read a flow's packet count, and credit the new packets to the node that forwards it."""
        packets = self.table.packets(flow.slot)
        if packets != flow.packets:
            self._packets[flow.owner or self._site.node] += (packets - flow.packets) % (1 << 32)
            flow.packets = packets
            flow.heard_at = now

    # -- conntrack entries

    def _move(self, flow: LongFlow, owner: int, now: float) -> None:
        """Dispatch a flow's packets to `owner`, or take them back if `owner` is 0."""
        registry = self._ports.registry
        self._count_packets(flow, now)
        flow.owner = owner
        flow.since = now
        if self.void:
            self._leaving.pop(flow.number, None)
        elif owner:
            self._windows.forget(flow.key)
            registry.set(flow.key, Flag.HANDED)
            registry.clear(flow.key, Flag.LIBERAL | Flag.ADOPTED)
            self._leaving[flow.number] = now + LEFT_S
        else:
            self.core.counters["handoff_taken_back"] += 1
            self._rewrite_entry(flow, now)
            registry.clear(flow.key, Flag.HANDED)
            if flow.key.orig.proto == IPPROTO_TCP:
                self._windows.watch(flow.key, now=now)
        self.table.set_owner(flow.slot, owner)

    def _look_up_entry(self, flow: LongFlow) -> FlowEntry | None:
        """Look up a flow's conntrack entry. Return None if it is gone or belongs to another
        flow.
        """
        entry = self._ports.applier.look_up(flow.key)
        same = entry and entry.reply == flow.reply and mark_group(entry.mark) == self._site.group
        return entry if same else None

    def _rewrite_entry(self, flow: LongFlow, now: float) -> None:
        """Write the current owner into a flow's ct mark, and replicate the entry.

        Just after a hand-off, also refresh the timeout and recreate a TCP entry without windows.
        """
        just_left = self._leaving.pop(flow.number, None) is not None
        entry = self._look_up_entry(flow)
        if entry is None:
            return
        entry = replace(entry, mark=with_owner(entry.mark, flow.owner or self._site.node))
        status = timeout_s = None
        if just_left and (entry.tcp is None or entry.tcp.state == OPEN):
            timeout_s = _refresh_timeout(flow, now)
            if flow.key.orig.proto == IPPROTO_UDP:
                # The owner's entry will be assured, and no later delta could clear that flag.
                status = entry.status | IPS_ASSURED
            entry = replace(entry, timeout_s=timeout_s, status=status or entry.status)
        if just_left and entry.tcp is not None and entry.tcp.state >= OPEN:
            self._windows.recreate(entry)
        else:
            mark = entry.mark & MARK_MASK, MARK_MASK
            update = build_update(flow.key, mark=mark, status=status, timeout_s=timeout_s)
            self._ports.applier.ask([update])
        self._ports.holder.republish(entry)

    def _on_end(self, end: FlowEnd, now: float) -> None:
        """Take back a flow that its owner reports as closed, deleted or routed differently.

        The owner's TCP state is copied to the local entry, unless a SYN has begun a new
        connection.
        """
        flow = self.flows.get(end.flow)
        if flow is None:
            return
        if end.other_path:
            self.core.counters["handoff_other_path"] += 1
            self._keep_local(flow, OTHER_PATH, now)
            flow.retry_at = now + max(REST_S, self.staying[OTHER_PATH] / RETRIES_PER_S)
            return
        self.core.counters["handoff_closed" if end.tcp_state else "handoff_entries_gone"] += 1
        entry = self._look_up_entry(flow)
        closes = entry and entry.tcp and OPEN <= entry.tcp.state < end.tcp_state
        if entry is None or not closes or self.table.stop_reason(flow.slot) == STOP_SYN:
            self._forget(flow, now)
        elif end.doubtful:  # As in `sync.groups.close_verifier`.
            self._forget(flow, now)
            self._ports.applier.apply([SetTimeout(flow.key, UNANSWERED_S)])
            self._ports.ask_hosts(entry)
        else:
            closed = self._set_state(entry, end.tcp_state)
            if self.table.stop_reason(flow.slot) == STOP_SYN and self._entry_has_state(
                flow, end.tcp_state
            ):
                self._set_state(entry, OPEN)  # The SYN arrived between the check and the write.
            elif not flow.owner:
                self._ports.holder.republish(closed)
            self._forget(flow, now)

    def _entry_has_state(self, flow: LongFlow, tcp_state: int) -> bool:
        """Return True if the flow's conntrack entry is in this TCP state."""
        entry = self._look_up_entry(flow)
        return entry is not None and entry.tcp is not None and entry.tcp.state == tcp_state

    def _set_state(self, entry: FlowEntry, state: int) -> FlowEntry:
        """Write a TCP state and its usual timeout to the kernel, and return the updated entry."""
        assert entry.tcp is not None
        entry = replace(entry, tcp=replace(entry.tcp, state=state))
        timeout_s = normal_timeout_s(entry, self._ports.timeouts_s)
        update = build_update(
            entry.key, tcp=entry.tcp, tcp_flags_mask=TCP_FLAG_CLOSE_INIT, timeout_s=timeout_s
        )
        self._ports.applier.ask([update])
        return replace(entry, timeout_s=timeout_s)

    # -- status

    def owners(self, *, now: float) -> list[OwnerStatus]:
        """Return the share, flows and load of each gateway, starting with the director itself."""
        core = self.core
        node = self._site.node
        shares = self.core.shares(now)
        others = [
            OwnerStatus(
                peer.node,
                shares.get(peer.node, 0.0),
                0 if peer.lost else peer.count,
                self._packets[peer.node],
                peer.answer.load if peer.answer else 0.0,
                [way.link for way in self.links.ways[peer.node] if way.works],
                peer.why_not(now),
            )
            for peer in core.peers.values()
        ]
        own_flows = len(core.flows) - sum(other.flows for other in others)
        own = OwnerStatus(
            node, shares.get(node, 0.0), own_flows, self._packets[node], core.load, []
        )
        return [own, *others]

    def explain(self, entry: FlowEntry, *, now: float) -> FlowReply:
        """Explain why a flow is on the director or on its owner."""
        flow = self._by_tuple.get(entry.key.orig)
        wish = mark_hint(entry.mark)
        if flow is not None:
            why = flow.stays or "by the weights"
            if not flow.stays and (pinned := hinted_owner(wish)):
                why = f"its rule pins it to {self._site.node_name(pinned)}"
                why += "" if flow.owner else ", which does not take it now: see hafwctl status"
            elif not flow.stays and not flow.owner and (idle := self._idle_owners(now)):
                why = idle
            return FlowReply(True, why, now - flow.since)
        if is_inspected(entry.mark):
            return FlowReply(True, INSPECTED)
        counts = [self.table.counted(flow_tuple) for flow_tuple in (entry.key.orig, entry.reply)]
        wanted = hinted_packets(wish, self._site.handoff_packets)
        if entry.tcp is not None and entry.tcp.state > OPEN:
            return FlowReply(True, "flows that close stay on the director")
        if entry.key.orig.family == AF_INET and self._site.ipv4_stays and not all(counts):
            return FlowReply(True, self._site.ipv4_stays)
        return FlowReply(
            True,
            f"a hand-off needs {wanted} packets of TCP, UDP or ping, in both directions by the "
            f"group's virtual MAC; it has had {counts[0]} and {counts[1]} lately",
        )

    def _idle_owners(self, now: float) -> str:
        """Return why no other node takes flows; empty if one does."""
        reasons = {node: peer.why_not(now) for node, peer in self.core.peers.items()}
        if not all(reasons.values()):
            return ""
        name = self._site.node_name
        return "; ".join(f"{name(node)} takes no flows: {why}" for node, why in reasons.items())


def _refresh_timeout(flow: LongFlow, now: float) -> int:
    """Record a refresh, and return a timeout that lasts as long as if the entry saw every
    packet.
    """
    flow.refreshed_at = now
    return flow.timeout_s + flow.timeout_s // 4
