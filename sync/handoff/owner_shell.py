"""The owner's shell: prepares replicas for packets, reports ends, and restores replicas.

A TCP entry that has carried packets has windows, which become wrong once the packets take another
path. So a released flow is made liberal at once, in case this node takes the group over, and is
recreated when no packet can be in flight. If this node becomes the director, the packets keep
coming: the entry stays, and its windows are verified (`sync.handoff.windows`).
"""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from typing import assert_never

from hafw.base.flow import IPPROTO_TCP, TCP_FLAG_MAXACK_SET, TCP_OVER, FlowEntry, FlowKey
from hafw.base.ipc.messages import FlowReply
from sync.conntrack.operations import Loosen, SetTimeout
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import Flag
from sync.groups.close_verifier import is_unverified_close
from sync.groups.table_pass import is_liberal
from sync.handoff.director_shell import OPEN, is_alive
from sync.handoff.owner import Admit, Effect, Owner, PrepareFlows, ReleaseFlow
from sync.handoff.programs import unpack_tuple
from sync.handoff.routing import Recheck, RoutedFlow, Routing, ingress_of
from sync.handoff.services import HandoffServices
from sync.handoff.settings import HandoffSettings
from sync.handoff.tables import AdmitTable, mac_bytes
from sync.handoff.windows import WindowVerifier
from sync.wire.control import (
    WHY_BYTES_MAX,
    FlowEnd,
    FlowOffer,
    HandoffAnswer,
    HandoffOrder,
    ends_room,
)

LOOSENED_PER_TICK = 400
RESTORED_PER_TICK = 40
REROUTED_MAX = 64
"""If a change of the routes concerns more flows than this, all flows are given back at once."""
ROUTES_CHANGED = "its routes have just changed"


class OwnerShell:
    """The owner's side of one group: runs the `Owner` core against the kernel and the director.

    The constructor raises KernelError.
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
        self._paths: dict[int, tuple[RoutedFlow, int]] = {}
        """The flows that were accepted for their path, with that path."""
        self._rerouted = 0
        self._rerouted_until = 0.0
        self._site = site
        self._ports = ports
        self._windows = windows
        self._table = AdmitTable(site)
        self.core = Owner(run=1 + secrets.randbits(62), patience_s=site.patience_s)
        self._keys: dict[int, FlowKey] = {}
        self._flows: dict[FlowKey, tuple[int, float]] = {}
        """For each owned flow, the director's number for it and the time when it was accepted."""
        self.released: dict[FlowKey, None] = {}
        """Released flows whose entries have yet to be made liberal, as an ordered set."""
        self._loose: OrderedDict[FlowKey, float] = OrderedDict()
        """Released flows, each with the time at which its entry becomes a replica again."""
        self.refresh_devices()

    def refresh_devices(self) -> None:
        """Read the links' MAC addresses and keep the admit program attached. Raises
        KernelError.
        """
        self._macs = [mac_bytes(device) for device in self._site.links.values()]
        self._table.refresh()

    def on_order(
        self,
        director: int,
        session: int,
        order: HandoffOrder,
        *,
        why_not: str,
        load: float,
        now: float,
        backlog: int | None = None,
    ) -> None:
        """Carry out a director's order and send the answer. A `why_not` refuses all its offers."""
        why_not = why_not or (ROUTES_CHANGED if now < self._rerouted_until else "")
        why_not = why_not.encode()[:WHY_BYTES_MAX].decode(errors="ignore")
        offers = self._carry_out(self.core.on_order(director, session, order, now=now))
        if offers is not None:
            ready = {offer.flow for offer in offers if not why_not and self._prepare(offer, now)}
            room = ends_room(self._ports.datagram_bytes())
            self._ports.send(
                self.core.answer(
                    order, ready, why_not=why_not, load=load, macs=self._macs, ends_max=room,
                    now=now, backlog=backlog,
                )
            )  # fmt: skip

    def on_event(self, event: CtEvent, *, now: float) -> None:
        """Queue a report to the director if a conntrack event shows that an owned flow has
        ended.
        """
        entry = event.entry
        flow = self._flows.get(event.entry.key)
        if flow is None:
            return
        if event.kind is EventKind.DESTROY:
            self.core.on_end(FlowEnd(flow[0]), now=now)
        elif entry.tcp is not None and OPEN < entry.tcp.state <= max(TCP_OVER):
            self.core.on_end(
                FlowEnd(flow[0], entry.tcp.state, is_unverified_close(entry)), now=now
            )

    def release_all(self) -> None:
        """Release all flows, because the group has another director, possibly this node."""
        self.released |= dict.fromkeys(self._loose)  # Late packets may have set their windows.
        self._loose.clear()
        self._carry_out(self.core.let_go())

    def tick(self, *, now: float) -> bool:
        """Check paths, and turn a batch of released flows back into replicas.

        Return True if more work is pending.
        """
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
                self.core.on_end(FlowEnd(number, other_path=True), now=now)
                self._rerouted += 1
        if self._rerouted > REROUTED_MAX:
            self._rerouted = 0
            self._rerouted_until = now + self._site.patience_s
        if not self._recheck.busy:
            self._rerouted = 0

    def explain(self, key: FlowKey, *, now: float) -> FlowReply:
        """Explain who handed a flow off to this node and when, if this node owns the flow."""
        if key not in self._flows:
            return FlowReply(True)
        why = f"{self._site.node_name(self.core.director)} handed it off"
        return FlowReply(True, why, now - self._flows[key][1])

    def _carry_out(self, effects: Sequence[Effect]) -> list[FlowOffer] | None:
        """Carry out the `Owner` core's effects. Return the offers to prepare if an answer is
        due.
        """
        for effect in effects:
            match effect:
                case Admit(director, until):
                    self._table.admit(director, until)
                case ReleaseFlow(number):
                    key = self._keys.pop(number)
                    del self._flows[key]
                    self._paths.pop(number, None)
                    self.released[key] = None
                case HandoffAnswer():
                    self._ports.send(effect)
                case PrepareFlows(offers):
                    return offers
                case _:
                    assert_never(effect)
        return None

    def _prepare(self, offer: FlowOffer, now: float) -> bool:
        """Prepare an offered flow's entry for packets, and return True if the offer is accepted.

        The kernel must have exactly this flow, and must route it as the director does.
        """
        registry = self._ports.registry
        orig = unpack_tuple(offer.orig)
        if orig is None or (key := FlowKey(0, orig)) in self._flows or offer.flow in self._keys:
            return False
        record = registry.get(key)
        entry = self._ports.applier.look_up(key)
        if record is None or entry is None or not is_alive(record, offer.life):
            return False
        if registry.hashes.contribution(entry, record.incarnation) != offer.life:
            return False
        routed = RoutedFlow.of(entry, ingress_of(offer.path))
        if offer.path and self._routing.path(routed, as_director=False) != offer.path:
            self.core.on_end(FlowEnd(offer.flow, other_path=True), now=now)
            return False
        if entry.tcp is not None:
            has_windows = (entry.tcp.flags_orig | entry.tcp.flags_reply) & TCP_FLAG_MAXACK_SET
            used = (
                has_windows or not is_liberal(entry) or key in self._loose or key in self.released
            )
            if used and not self._recreate(entry, OPEN):
                return False
            self._windows.watch(key, now=now)
        self.released.pop(key, None)
        self._loose.pop(key, None)
        registry.set(key, Flag.HANDED)
        self._keys[offer.flow] = key
        self._flows[key] = (offer.flow, now)
        if offer.path:
            self._paths[offer.flow] = routed, offer.path
        return True

    def _restore(self, key: FlowKey) -> None:
        """Turn a released flow's entry back into a replica, in the last replicated state."""
        record = self._ports.registry.get(key)
        if record is None:
            return
        self._ports.registry.clear(key, Flag.HANDED)
        if key.orig.proto != IPPROTO_TCP:
            self._ports.applier.apply([SetTimeout(key, self._site.hold_s)])
        elif (entry := self._ports.applier.look_up(key)) is not None:
            self._recreate(entry, record.tcp_state)

    def _recreate(self, entry: FlowEntry, state: int) -> bool:
        """Recreate a TCP entry in `state`, without windows. Return False if the kernel refuses."""
        assert entry.tcp is not None
        timeout_s = max(entry.timeout_s or 0, self._site.hold_s)
        tcp = replace(entry.tcp, state=state)
        return self._windows.recreate(replace(entry, tcp=tcp, timeout_s=timeout_s))
