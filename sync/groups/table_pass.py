"""A pass over the holder's conntrack entries that brings the peers up to date. Pure.

The same pass adopts a group after a takeover, repairs an event overrun, refreshes the peers' hold
timeouts, and recovers from a restart. For each entry of the dump:

* A stale TCP entry is replaced by a pristine one in the same state
  (docs/internals/kernel-facts.md). After a restart, so is an entry that was offloaded to the fast
  path, because its true windows were lost with the earlier process.
* A replica is adopted: its mark gets this node's owner and chosen bits, and the normal timeout
  replaces the hold. If the flow has had an event meanwhile, a packet has already set the timeout.
* A liberal TCP replica that has seen packets must prove its windows again (`_may_be_outdated`).
* The entry is published under the group's epoch, unless the peers already have it that way or it
  can wait (`sync.groups.postponed`). A dump shows no age, so open TCP connections never wait.

A dump lags behind the events, so a flow that has had an event since the pass began (PASSED_BY, or
destroyed) is left to its events. A flow that the registry had at the start, and that neither the
dump nor an event has shown (UNPASSED) by the time the event queue is empty, has vanished: its
DESTROY was lost.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from hafw.base.flow import (
    IPPROTO_GRE,
    IPPROTO_ICMP,
    IPPROTO_ICMPV6,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPPROTO_UDP,
    IPPROTO_UDPLITE,
    IPS_ASSURED,
    MARK_MASK,
    SCTP_STATES,
    TCP_FLAG_BE_LIBERAL,
    TCP_FLAG_MAXACK_SET,
    TCP_FLAG_RECHECK,
    TCP_STATES,
    USER_MARK_MASK,
    FlowEntry,
    FlowKey,
    hafw_mark,
    mark_group,
    mark_owner,
    with_owner,
)
from hafw.base.human import epoch_node
from sync.conntrack.operations import Adopt, KernelOp, Loosen, Pristine
from sync.conntrack.replies import CtEvent, EventKind
from sync.conntrack.requests import tcp_is_offloaded
from sync.flows.registry import Flag, FlowRegistry, Record
from sync.groups.postponed import PostponeLevel, can_wait, follows_master
from sync.groups.publisher import PublishEffect, Publisher, publishable
from sync.groups.replica import ReplicaGroup

if TYPE_CHECKING:
    from sync.native._codec import Adopter

DEAD_MAX = 1 << 20
"""The number of destroyed flows that a pass remembers. With more, the pass must start again."""

TIMEOUT_SYSCTLS = {
    **{
        f"tcp_{state.lower()}": f"nf_conntrack_tcp_timeout_{state.lower()}"
        for state in TCP_STATES
        if state not in ("NONE", "SYN_SENT2")
    },
    "udp": "nf_conntrack_udp_timeout",
    "udp_stream": "nf_conntrack_udp_timeout_stream",
    "icmp": "nf_conntrack_icmp_timeout",
    "icmpv6": "nf_conntrack_icmpv6_timeout",
    **{
        f"sctp_{state.lower()}": f"nf_conntrack_sctp_timeout_{state.lower()}"
        for state in SCTP_STATES
        if state != "NONE"
    },
    "generic": "nf_conntrack_generic_timeout",
}
"""The file in /proc/sys/net/netfilter for each kind of timeout."""
_FALLBACK_S = 600
_SCTP_ESTABLISHED = SCTP_STATES.index("ESTABLISHED")


def normal_timeout_s(
    entry: FlowEntry, timeouts_s: Mapping[str, int], *, tcp_state: int = -1
) -> int:
    """Return the timeout that the kernel gives a flow in this state when a packet refreshes it.

    `tcp_state` is the last known state, for an entry that does not include one.
    """
    match entry.key.orig.proto:
        case proto if proto == IPPROTO_TCP:
            state = tcp_state if entry.tcp is None else entry.tcp.state
            kind = f"tcp_{TCP_STATES[max(state, 0)].lower()}"
        case proto if proto == IPPROTO_UDP and entry.helper == "sip":
            kind = "sip"
        case proto if proto in (IPPROTO_UDP, IPPROTO_UDPLITE):
            kind = "udp_stream" if entry.status & IPS_ASSURED else "udp"
        case proto if proto == IPPROTO_ICMP:
            kind = "icmp"
        case proto if proto == IPPROTO_ICMPV6:
            kind = "icmpv6"
        case proto if proto == IPPROTO_SCTP:
            state = _SCTP_ESTABLISHED if entry.sctp is None else entry.sctp.state
            kind = f"sctp_{SCTP_STATES[state].lower()}"
        case _:
            kind = "generic"
    return _timeout_s(kind, timeouts_s)


def _timeout_s(kind: str, timeouts_s: Mapping[str, int]) -> int:
    """Return the timeout of this kind, falling back to the generic timeout."""
    return timeouts_s.get(kind, timeouts_s.get("generic", _FALLBACK_S))


def is_liberal(entry: FlowEntry) -> bool:
    """Return True if the flow is TCP and accepts any sequence number in either direction.

    An offloaded flow does not, although its entry has BE_LIBERAL.
    """
    flags = 0 if entry.tcp is None else entry.tcp.flags_orig | entry.tcp.flags_reply
    return bool(flags & TCP_FLAG_BE_LIBERAL) and not tcp_is_offloaded(entry)


def _may_be_outdated(entry: FlowEntry) -> bool:
    """Return whether a liberal replica has learnt TCP windows from packets.

    The packets may have strayed to this node's own MAC long before the takeover, and a strict
    entry with those windows would block its flow. So adoption clears MAXACK_SET. The kernel sets
    it again only for a packet inside the windows (`tcp_in_window`); until then the entry stays
    liberal. `sync.groups.liberal` may have done the same already.
    """
    tcp = entry.tcp
    if tcp is None or tcp.flags_orig & ~tcp.flags_reply & TCP_FLAG_RECHECK:
        return False
    flags = tcp.flags_orig | tcp.flags_reply
    return bool(flags & TCP_FLAG_BE_LIBERAL and flags & TCP_FLAG_MAXACK_SET)


class PassOutput(msgspec.Struct, frozen=True):
    """The actions for one chunk of a dump: kernel writes first, then publications."""

    ops: list[KernelOp]
    publications: list[PublishEffect]
    again: list[FlowKey]
    """Stale flows that have had an event since the dump began. The dump may predate a FIN, which a
    replacement would undo. The caller looks them up and passes them to `on_entries` as `current`.
    """


class TablePass:
    """One walk over a held group's conntrack entries that adopts and publishes them."""

    def __init__(
        self,
        number: int,
        epoch: int,
        *,
        node_id: int,
        registry: FlowRegistry,
        group: ReplicaGroup,
        publisher: Publisher,
        timeouts_s: Mapping[str, int],
        liberal: Callable[[FlowKey], None],
        refresh: bool,
        recovering: bool = False,
    ) -> None:
        self.number = number
        self.epoch = epoch
        self._node_id = node_id
        self._mark = hafw_mark(number, node_id, node_id)
        self._registry = registry
        self._group = group
        self._publisher = publisher
        self._timeouts_s = timeouts_s
        self._liberal = liberal
        self._refresh = refresh
        self._recovering = recovering
        self._dead: set[int] = set()
        self._recently_dead: set[int] = set()
        self._chunks = 0
        registry.clear_all(number, Flag.PASSED_BY)
        registry.set_all(number, Flag.UNPASSED)
        self.replacing = group.suspect or registry.count_flag(number, Flag.STALE) > 0
        self.entries = 0
        self.adopted = 0
        self.postponed = PostponeLevel.NOTHING
        """The highest level during the pass, which is not told when a flow that can wait ends."""

    def natively(self, make: Callable[..., Adopter]) -> Adopter:
        """Create the native adopter for this pass's ordinary entries. Others go to
        `on_entries`.
        """
        return make(
            group=self.number,
            epoch=self.epoch,
            node_id=self._node_id,
            refresh=self._refresh,
            tcp_timeouts_s=[_timeout_s(f"tcp_{s.lower()}", self._timeouts_s) for s in TCP_STATES],
            udp_timeouts_s=[_timeout_s(kind, self._timeouts_s) for kind in ("udp", "udp_stream")],
        )

    def delegate_unknown(self, adopter: Adopter) -> None:
        """Let the adopter handle the next chunk's postponed flows, unless they are stale."""
        if not self.replacing:
            adopter.handle_unknown(self.postponed, self._dead)

    def on_event(self, event: CtEvent) -> bool:
        """Record that an event of a flow was published during the pass, which supersedes the dump.

        Return False if the pass cannot remember more destroyed flows and must be restarted.
        """
        key = event.entry.key
        self.supersede(key)
        if event.kind is EventKind.DESTROY and publishable(event.entry):
            # A flow that was never publishable is not published by the pass either.
            return self.note_death(self._registry.hashes.flow(key))
        return True

    def supersede(self, key: FlowKey) -> None:
        """Record that a flow was published in a state that may be newer than the dump's."""
        if self._registry.set(key, Flag.PASSED_BY):
            self._registry.clear(key, Flag.UNPASSED)

    def note_death(self, flow: int) -> bool:
        """Remember the hash of a destroyed flow, which the dump may still show.

        Return False if the limit is reached and the pass must be restarted.
        """
        if len(self._dead) >= DEAD_MAX:
            return False
        self._dead.add(flow)
        self._recently_dead.add(flow)
        return True

    def age_deaths(self, kept_chunks: int) -> None:
        """Count a processed chunk, and forget deaths that are at least `kept_chunks` chunks old.

        Later chunks were read after those deaths. Without this, no pass would outlast a flood.
        """
        self._chunks += 1
        if self._chunks % kept_chunks == 0:
            self._dead = self._recently_dead
            self._recently_dead = set()

    def on_entries(self, entries: list[FlowEntry], *, current: bool = False) -> PassOutput:
        """Return the kernel writes and deltas that adopt and publish these entries.

        `current` means that the entries were just looked up, and so are newer than any event.
        """
        ops: list[KernelOp] = []
        publications: list[PublishEffect] = []
        again: list[FlowKey] = []
        for entry in entries:
            self.entries += 1
            key = entry.key
            record = self._registry.get(key)
            if record is None and self._dead and self._registry.hashes.flow(key) in self._dead:
                continue
            touched = record is not None and bool(record.flags & Flag.PASSED_BY)
            replaces = self._must_replace(entry, record)
            may_have_changed = touched or (record is None and self.postponed)
            if may_have_changed and replaces and not current:
                again.append(key)
                continue
            dispatched = self._is_dispatched(record)
            adopt = None if replaces or dispatched else self._adopt(entry, record, touched=touched)
            if replaces:
                ops.append(self._pristine(entry))
            elif adopt is not None:
                ops += [adopt, Loosen(key)] if _may_be_outdated(entry) else [adopt]
            waits = record is None and can_wait(entry, self.postponed)
            waits = waits and not follows_master(entry, self._registry)
            if not (touched or waits):
                publications += self._publisher.publish(
                    entry if dispatched else replace(entry, mark=self._own_mark(entry.mark)),
                    self.epoch,
                    refresh=self._refresh,
                    looked_up=True,
                )
                self._registry.clear(key, Flag.UNPASSED)
            if adopt is not None and adopt.timeout_s is not None:
                # The timeout follows the state in the dump, which may predate a FIN.
                self._registry.set(key, Flag.ADOPTED)
                self.adopted += 1
            if replaces or is_liberal(entry):
                self._liberal(key)
        return PassOutput(ops, publications, again)

    def finish(self) -> None:
        """Clear the pass's flags and the group's staleness, once the whole dump has been applied.

        The caller drops the flows that are still UNPASSED.
        """
        if self.replacing:
            self._group.suspect = False
            self._registry.clear_all(self.number, Flag.STALE)
        self._group.rescued = False
        self._registry.clear_all(self.number, Flag.PASSED_BY)

    def _pristine(self, entry: FlowEntry) -> Pristine:
        """Return the operation that replaces a stale entry with a fresh one owned by this node."""
        self._registry.clear(entry.key, Flag.STALE)
        timeout_s = normal_timeout_s(entry, self._timeouts_s)
        return Pristine(replace(entry, mark=self._own_mark(entry.mark), timeout_s=timeout_s))

    def _adopt(self, entry: FlowEntry, record: Record | None, *, touched: bool) -> Adopt | None:
        """Return the operation that makes a replica this node's own, or None if it already is."""
        is_replica = record is not None and epoch_node(record.version.epoch) != self._node_id
        if mark_owner(entry.mark) == self._node_id and not (is_replica or self._group.rescued):
            return None
        fixed = entry.key.orig.proto == IPPROTO_GRE  # The kernel returns EPERM; see `requests`.
        timeout_s = None if touched or fixed else normal_timeout_s(entry, self._timeouts_s)
        return Adopt(entry.key, self._own_mark(entry.mark) & MARK_MASK, timeout_s)

    def _must_replace(self, entry: FlowEntry, record: Record | None) -> bool:
        """Return True if the entry is a stale TCP flow, which must be recreated."""
        stale = self._group.suspect if record is None else bool(record.flags & Flag.STALE)
        stale = stale or (self._recovering and tcp_is_offloaded(entry))
        return stale and entry.key.orig.proto == IPPROTO_TCP and publishable(entry)

    def _is_dispatched(self, record: Record | None) -> bool:
        """Return True if this node has handed the flow off to the owner that its mark names."""
        if record is None or not record.flags & Flag.HANDED:
            return False
        return epoch_node(record.version.epoch) == self._node_id

    def _own_mark(self, mark: int) -> int:
        """Return the ct mark with this group, and this node as owner. The user's bits are kept."""
        if mark_group(mark) == self.number:
            return with_owner(mark, self._node_id)
        return self._mark & MARK_MASK | mark & USER_MARK_MASK
