"""The owner's side: ready replicas for packets, tell of ends, make them replicas again. Shell.

A TCP entry that has carried packets has windows, which are wrong once the packets take another
way. So a flow that is released is made liberal at once, in case this node takes the group over,
and made anew when no packet can be under way. If this node is the next director, its packets go on
coming: the entry stays, and proves its windows (`sync.handoff.windows`).
"""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from typing import assert_never

from hafw.flow import IPPROTO_TCP, TCP_FLAG_MAXACK_SET, TCP_OVER, FlowEntry, FlowKey
from hafw.messages import FlowReply
from sync.conntrack.operations import Loosen, SetTimeout
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import Flag
from sync.groups.closings import is_doubtful
from sync.groups.own_pass import is_liberal
from sync.handoff.directing import OPEN, is_alive
from sync.handoff.owner import Admit, Effect, Owner, Prepare, Release
from sync.handoff.ports import Ports
from sync.handoff.programs import unpack_tuple
from sync.handoff.routing import Recheck, RoutedFlow, Routing, ingress_of
from sync.handoff.site import Site
from sync.handoff.tables import AdmitTable, mac_bytes
from sync.handoff.windows import Windows
from sync.wire.control import WHY_BYTES_MAX, Answer, End, Offer, Order, ends_room

LOOSENED_PER_TICK = 400
RESTORED_PER_TICK = 40
REROUTED_MAX = 64
"""If a change of the routes concerns more flows than this, all flows are given back at once."""
ROUTES_CHANGED = "its routes have just changed"


class Owning:
    """Of one group. Raises KernelError when it is made."""

    def __init__(
        self, site: Site, ports: Ports, windows: Windows, routing: Routing | None = None
    ) -> None:
        self._routing = routing or Routing(site)
        self._recheck = Recheck(self._routing)
        self._paths: dict[int, tuple[RoutedFlow, int]] = {}
        """The flows that were accepted for their path, with that path."""
        self._rerouted, self._rerouted_until = 0, 0.0
        self._site, self._ports, self._windows = site, ports, windows
        self._table = AdmitTable(site)
        self.core = Owner(run=1 + secrets.randbits(62), patience_s=site.patience_s)
        self._keys: dict[int, FlowKey] = {}
        self._flows: dict[FlowKey, tuple[int, float]] = {}
        """The director's number, and since when."""
        self.released: dict[FlowKey, None] = {}
        self._loose: OrderedDict[FlowKey, float] = OrderedDict()
        """And when they become replicas again."""
        self.look_at_devices()

    def look_at_devices(self) -> None:
        """Raises KernelError."""
        self._macs = [mac_bytes(device) for device in self._site.links.values()]
        self._table.keep()

    def on_order(
        self, director: int, session: int, order: Order, *, why_not: str, load: float, now: float
    ) -> None:
        why_not = why_not or (ROUTES_CHANGED if now < self._rerouted_until else "")
        why_not = why_not.encode()[:WHY_BYTES_MAX].decode(errors="ignore")
        offers = self._carry_out(self.core.on_order(director, session, order, now=now))
        if offers is not None:
            ready = {offer.flow for offer in offers if not why_not and self._prepare(offer, now)}
            room = ends_room(self._ports.datagram_bytes())
            self._ports.send(
                self.core.answer(
                    order, ready, why_not=why_not, load=load, macs=self._macs, ends_max=room,
                    now=now,
                )
            )  # fmt: skip

    def on_event(self, event: CtEvent, *, now: float) -> None:
        entry, flow = event.entry, self._flows.get(event.entry.key)
        if flow is None:
            return
        if event.kind is EventKind.DESTROY:
            self.core.on_end(End(flow[0]), now=now)
        elif entry.tcp is not None and OPEN < entry.tcp.state <= max(TCP_OVER):
            self.core.on_end(End(flow[0], entry.tcp.state, is_doubtful(entry)), now=now)

    def let_go(self) -> None:
        """The group has another director, perhaps this node."""
        self.released |= dict.fromkeys(self._loose)  # Late packets may have taught them.
        self._loose.clear()
        self._carry_out(self.core.let_go())

    def tick(self, *, now: float) -> bool:
        """Whether more is to be done."""
        self._carry_out(self.core.tick(now=now))
        self._check_paths(now)
        count = min(len(self.released), LOOSENED_PER_TICK)
        keys = [self.released.popitem()[0] for _ in range(count)]
        self._ports.applier.apply([Loosen(key) for key in keys if key.orig.proto == IPPROTO_TCP])
        for key in keys:
            if self._ports.roles[self._site.group].dirty:
                self._ports.registry.clear(key, Flag.HANDED)
                if key.orig.proto == IPPROTO_TCP:
                    self._windows.watch(key, now=now)
            else:
                self._windows.forget(key)
                self._loose[key] = now + self._site.patience_s
        for _ in range(RESTORED_PER_TICK):
            if not self._loose or next(iter(self._loose.values())) > now:
                return bool(self.released) or self._recheck.busy
            self._restore(self._loose.popitem(last=False)[0])
        return True

    def _check_paths(self, now: float) -> None:
        """Give back the flows that this node does not route as the director does any more."""
        for number in self._recheck.step(self._paths, now=now):
            routed, path = self._paths.get(number, (None, 0))
            if routed is not None and self._routing.path(routed, as_director=False) != path:
                del self._paths[number]
                self.core.on_end(End(number, other_path=True), now=now)
                self._rerouted += 1
        if self._rerouted > REROUTED_MAX:
            self._rerouted, self._rerouted_until = 0, now + self._site.patience_s
        if not self._recheck.busy:
            self._rerouted = 0

    def explain(self, key: FlowKey, *, now: float) -> FlowReply:
        if key not in self._flows:
            return FlowReply(True)
        why = f"{self._site.node_name(self.core.director)} handed it off"
        return FlowReply(True, why, now - self._flows[key][1])

    def _carry_out(self, effects: Sequence[Effect]) -> list[Offer] | None:
        """What is to be prepared, if an answer is owed."""
        for effect in effects:
            match effect:
                case Admit(director, until):
                    self._table.admit(director, until)
                case Release(number):
                    key = self._keys.pop(number)
                    del self._flows[key]
                    self._paths.pop(number, None)
                    self.released[key] = None
                case Answer():
                    self._ports.send(effect)
                case Prepare(offers):
                    return offers
                case _:
                    assert_never(effect)
        return None

    def _prepare(self, offer: Offer, now: float) -> bool:
        """Whether the kernel has this very flow, in an entry that takes its packets."""
        registry, orig = self._ports.registry, unpack_tuple(offer.orig)
        if orig is None or (key := FlowKey(0, orig)) in self._flows or offer.flow in self._keys:
            return False
        record, entry = registry.get(key), self._ports.applier.look_up(key)
        if record is None or entry is None or not is_alive(record, offer.life):
            return False
        if registry.hashes.contribution(entry, record.incarnation) != offer.life:
            return False
        routed = RoutedFlow.of(entry, ingress_of(offer.path))
        if offer.path and self._routing.path(routed, as_director=False) != offer.path:
            self.core.on_end(End(offer.flow, other_path=True), now=now)
            return False
        if entry.tcp is not None:
            taught = (entry.tcp.flags_orig | entry.tcp.flags_reply) & TCP_FLAG_MAXACK_SET
            used = taught or not is_liberal(entry) or key in self._loose or key in self.released
            if used and not self._make_anew(entry, OPEN):
                return False
            self._windows.watch(key, now=now)
        self.released.pop(key, None)
        self._loose.pop(key, None)
        registry.set(key, Flag.HANDED)
        self._keys[offer.flow], self._flows[key] = key, (offer.flow, now)
        if offer.path:
            self._paths[offer.flow] = routed, offer.path
        return True

    def _restore(self, key: FlowKey) -> None:
        """As the director has said it, with a replica's timeout."""
        record = self._ports.registry.get(key)
        if record is None:
            return
        self._ports.registry.clear(key, Flag.HANDED)
        if key.orig.proto != IPPROTO_TCP:
            self._ports.applier.apply([SetTimeout(key, self._site.hold_s)])
        elif (entry := self._ports.applier.look_up(key)) is not None:
            self._make_anew(entry, record.tcp_state)

    def _make_anew(self, entry: FlowEntry, state: int) -> bool:
        assert entry.tcp is not None
        timeout_s = max(entry.timeout_s or 0, self._site.hold_s)
        tcp = replace(entry.tcp, state=state)
        return self._windows.make_anew(replace(entry, tcp=tcp, timeout_s=timeout_s))
