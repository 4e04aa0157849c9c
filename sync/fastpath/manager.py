"""The part of the fast path that runs in hafw-syncd. Shell.

The BPF programs learn and forward by themselves. This module does what they cannot:

* It says which groups may use the cache, and renews a deadline, so that a hung hafw-syncd cannot
  leave outdated decisions in use.
* It discards all cached decisions when the kernel reports a change.
* It attaches the programs only to interfaces on which hafwd has found no obstacle. Before it
  detaches them, it *drains* the cache, which gives the TCP window checks back to conntrack.
* It changes the conntrack entries of TCP flows, as the programs' reports ask.
* It has all flows reviewed in turn, which frees those that have ended.
"""

from __future__ import annotations

import errno
import math
import socket
import struct
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from hafw.base.conditions import Condition, syncd
from hafw.base.errors import KernelError
from hafw.base.flow import (
    TCP_FLAG_BE_LIBERAL,
    TCP_FLAG_CLOSE_INIT,
    TCP_OVER,
    TCP_STATES,
    FlowEntry,
    FlowKey,
    Tuple,
)
from hafw.base.human import first_few
from hafw.base.ipc.messages import FastPathPermit, FastPathStatus
from hafw.base.paths import NodePaths
from hafw.config.attraction import cached_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.socket_filter import Op, assemble
from sync.conntrack.applier import Applier
from sync.conntrack.requests import (
    build_update,
    clear_liberal,
    forget_acks,
    set_offloaded,
    tcp_is_offloaded,
)
from sync.fastpath.programs import REVIEW_TUPLES_MAX, FastPrograms, Report

if TYPE_CHECKING:
    from _typeshed import HasFileno

LIFE_S_MAX = 10.0
"""How long a cached decision is used. Then one packet takes the slow path, and renews it."""
DEADLINE_S = 1.0
POLL_S = DEADLINE_S / 2
"""How often the deadline is renewed while a group may use the cache."""
BUSY_POLL_S = 0.01
"""The first report wakes hafw-syncd. Those that follow are read in batches, at this interval."""
UDP_SAMPLE = 16
TCP_SAMPLE = 16
"""A flow is cached after this many datagrams or full segments, on average. Offloading a TCP flow
costs about as much as the fast path saves on these segments and their ACKs.
"""
REPORTS_PER_SLICE = 64
SHARE_SAMPLES = 10
"""The status shows the fast share of this many seconds."""
FULL_ALARM_S = 60.0
DRAIN_AFTER_S = 10.0
"""A shorter obstacle, such as the reload of another firewall, changes no conntrack entry."""
UNCHECKED_S_MAX = 10.0
"""How long hafwd's last verdict holds after a change of the rules, if hafwd is silent."""
_TIMEOUTS_S = {
    "udp_timeout_stream": 120,
    "tcp_timeout_established": 432_000,
    "tcp_timeout_unacknowledged": 300,
    "tcp_timeout_close": 10,
}
"""The conntrack timeouts that are read from sysctl, with the kernel's defaults."""
_CLOSE = TCP_STATES.index("CLOSE")
_ROUTE_GROUPS = (*rtnetlink.INTERFACE_GROUPS, *rtnetlink.ROUTING_GROUPS, uapi.RTNLGRP_NEXTHOP)
_IPSEC_GROUPS = uapi.XFRMNLGRP_POLICY, uapi.XFRMNLGRP_EXPIRE
_LINK_MESSAGES = {0, uapi.RTM_NEWLINK, uapi.RTM_DELLINK}
"""The type 0 stands for messages that were lost."""
_NEIGHBOUR_QUEUE_BYTES = 4 << 20
_TYPE_AT = 4


class FastPath:
    """The fast path of one gateway. The constructor needs root, and raises HafwError or OSError.

    `republish` is called with an entry that this object has closed. `recreate` is called with an
    offloaded entry whose windows nobody knows any more.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        paths: NodePaths,
        applier: Applier,
        *,
        republish: Callable[[FlowEntry], None],
        recreate: Callable[[FlowEntry], None],
    ) -> None:
        self._applier = applier
        self._republish = republish
        self._recreate = recreate
        self._flows_max = config.fast_path.flows_max
        self._changes = KernelChanges()
        self.programs = FastPrograms(paths, self._flows_max, keeps_counts=config.accounts_flows)
        self.sockets: list[HasFileno] = [*self._changes.sockets, self.programs.waker]
        """When one of these is readable, call `read_changes` and then `work`."""
        self._page = self.programs.page
        self._page.udp_sample = UDP_SAMPLE - 1
        self._page.tcp_sample = TCP_SAMPLE - 1
        self.life_s_max = LIFE_S_MAX
        self.drain_after_s = DRAIN_AFTER_S
        self._permit = FastPathPermit("")
        self._permit_until = -math.inf
        self._drain_at = math.inf
        self._timeouts_s = dict(_TIMEOUTS_S)
        self._sweep: Iterator[int] | None = None
        self._packets = deque([(0, 0)], maxlen=SHARE_SAMPLES + 1)
        self._no_room = 0
        self._error = ""
        self._sweep_at = self._second_at = self.next_at = 0.0
        self._full_until = -math.inf
        self._counters: Counter[str] = Counter()
        self.use(config, node_name)
        self.read_timeouts()

    def use(self, config: ClusterConfig, node_name: str) -> None:
        """Take the groups and segments of a configuration. Balanced groups stay slow."""
        self._interfaces = cached_interfaces(config, node_name)
        self._groups = {group.index for group in config.groups.values() if not group.is_balanced}
        self._choose_interfaces()

    def permit(self, permit: FastPathPermit) -> None:
        """Take hafwd's verdict on where the fast path may be used."""
        self._changes.has_rule_changes = False
        self._permit_until = math.inf
        self.next_at = 0.0
        if permit != self._permit:
            self._permit = permit
            self._choose_interfaces()

    @property
    def awaits_permit(self) -> bool:
        """Whether the rules have changed since hafwd's last verdict."""
        return self._changes.has_rule_changes

    def _choose_interfaces(self) -> None:
        """Divide the interfaces into those that get the programs and those with an obstacle."""
        self._ingress: set[str] = set()
        self._egress: set[str] = set()
        self._obstructed: set[str] = set()
        for interface in self._interfaces:
            if self._permit.why_not or interface.parent in self._permit.obstacles:
                self._obstructed |= {interface.name, interface.parent}
                continue
            self._egress.add(interface.parent)
            if interface.group_index in self._groups:
                self._ingress.add(interface.name)
        self._must_attach = True
        self.next_at = 0.0

    def _follow_permit(self, groups: Collection[int], now: float) -> None:
        """Stop the fast path without a valid permit, and while programs have to be detached."""
        if self.awaits_permit:
            self._permit_until = min(self._permit_until, now + UNCHECKED_S_MAX)
        must_detach = bool(self._obstructed and self._obstructed & self.programs.interfaces)
        self._drain_at = min(self._drain_at, now + self.drain_after_s) if must_detach else math.inf
        self._page.is_draining = now >= self._drain_at
        if must_detach or self._permit.why_not or now >= self._permit_until:
            groups = ()
        self._allow_groups(sum(1 << index for index in self._groups.intersection(groups)))

    def _allow_groups(self, mask: int) -> None:
        """Let only these groups use the cache."""
        removed = self._page.groups & ~mask
        # Learning must stop first, or a flow could be cached again in the new generation.
        self._page.groups = mask
        if removed:
            self.invalidate()

    def invalidate(self) -> None:
        """Discard all cached decisions. The next packet of each flow takes the slow path."""
        self._page.generation += 1
        self._counters["fast_path_invalidations"] += 1

    def read_changes(self) -> None:
        """Read the kernel's notifications, and discard the cache if they concern forwarding."""
        self.programs.waker.clear()
        self.next_at = 0.0
        try:
            has_changed = self._changes.read()
        except KernelError:
            has_changed = True
        if has_changed:
            self.invalidate()

    def work(self, groups: Collection[int], *, now: float) -> None:
        """Do one bounded slice of work. `groups` are the held groups that are fully adopted."""
        self._follow_permit(groups, now)
        self._page.deadline_ns = int((now + DEADLINE_S) * 1e9)
        self.next_at = now + (POLL_S if self._page.groups else DEADLINE_S)
        if now >= self._second_at:
            self._every_second(now)
        try:
            if self._attach_next():
                self.next_at = now
            elif reports := self._handle_reports():
                self.next_at = now if reports == REPORTS_PER_SLICE else now + BUSY_POLL_S
            if now >= self._sweep_at:
                self._sweep_batch(now)
        except KernelError as error:
            self._error = str(error)
            self._must_attach = False
            self._sweep_at = now + self._page.life_ns / 1e9
        self.next_at = min(self.next_at, self._sweep_at)

    def _attach_next(self) -> bool:
        """Attach a program to one interface that lacks it. Return False if none does."""
        self._must_attach |= self._changes.has_link_changes
        self._changes.has_link_changes = False
        if self._drain_at < math.inf and self.programs.tuples:
            return False  # Offloaded flows still need all the programs.
        if self._must_attach:
            self._must_attach = self.programs.attach_next(self._ingress, self._egress)
            self._error = ""
        return self._must_attach

    def _every_second(self, now: float) -> None:
        """Sample the counters from which the status is computed."""
        self._second_at = now + 1.0
        self._packets.append(self.programs.packets())
        if self._page.no_room != self._no_room and self.programs.tuples >= 2 * self._flows_max:
            self._full_until = now + FULL_ALARM_S
        self._no_room = self._page.no_room

    # -- reports

    def _handle_reports(self) -> int:
        """Carry out a batch of the programs' reports, and return their number."""
        reports = self.programs.reports(REPORTS_PER_SLICE)
        offloads: list[Tuple] = []
        requests: list[bytes] = []
        for kind, flow in reports:
            if kind is Report.DRIFT:
                requests.append(forget_acks(FlowKey(0, flow)))
            elif kind is Report.RESET:
                self.programs.review([flow])
            elif kind is Report.CLOSE:
                self._close(flow)
            elif kind is Report.ORPHAN:
                self._give_back(flow)
            elif kind is Report.REUSED:
                self._make_strict(flow)
            elif self.programs.is_open(flow):
                requests.append(set_offloaded(FlowKey(0, flow)))
                offloads.append(flow)
        if requests:
            self._applier.ask(requests)
            # The programs check the windows only from now on. A flow that has gone meanwhile is
            # reported as an orphan.
            self.programs.review(offloads)
            self._counters["fast_path_offloaded"] += len(offloads)
        return len(reports)

    def _offloaded_entry(self, flow: Tuple) -> FlowEntry | None:
        """Return the conntrack entry with this tuple if it is offloaded and not closed."""
        entry = self._applier.look_up(FlowKey(0, flow))
        is_open = entry is not None and entry.tcp is not None and entry.tcp.state not in TCP_OVER
        return entry if entry is not None and is_open and tcp_is_offloaded(entry) else None

    def _close(self, flow: Tuple) -> None:
        """Close an entry after an exact RST, which conntrack has accepted as an inexact one."""
        if (entry := self._offloaded_entry(flow)) is None or entry.tcp is None:
            return
        tcp = replace(entry.tcp, state=_CLOSE)
        timeout_s = self._timeouts_s["tcp_timeout_close"]
        request = build_update(
            entry.key, timeout_s=timeout_s, tcp=tcp, tcp_flags_mask=TCP_FLAG_CLOSE_INIT
        )
        if self._applier.ask([request]) == [0]:
            self._counters["fast_path_resets"] += 1
            self._republish(replace(entry, tcp=tcp, timeout_s=timeout_s))

    def _give_back(self, flow: Tuple) -> None:
        """Have conntrack learn the windows of an offloaded flow that the programs do not know."""
        if not self.programs.knows(flow) and (entry := self._offloaded_entry(flow)) is not None:
            self._counters["fast_path_orphans"] += 1
            self._recreate(entry)

    def _make_strict(self, flow: Tuple) -> None:
        """Clear BE_LIBERAL of the server's side, which a handshake on an open entry leaves set
        (`nf_ct_tcp_state_reset`).
        """
        entry = self._applier.look_up(FlowKey(0, flow))
        if entry and entry.tcp and not entry.tcp.flags_orig & TCP_FLAG_BE_LIBERAL:
            self._applier.ask([clear_liberal(entry.key)])

    # -- the review of all flows

    def _sweep_batch(self, now: float) -> None:
        """Review the next batch of flows, at a pace that reaches each flow once in a life."""
        if self._sweep is None:
            self.read_timeouts()
            self._must_attach = True  # No event reports that a program was detached.
            self._sweep = self.programs.sweep() if self.programs.tuples else iter(())
        if next(self._sweep, None) is None:
            self._sweep = None
        batches = self.programs.tuples // REVIEW_TUPLES_MAX + 3  # Two partial ones, and the end.
        self._sweep_at = now + self._page.life_ns / 1e9 / batches

    def read_timeouts(self) -> None:
        """Read conntrack's timeouts, and keep the life of a decision well below them."""
        timeouts_s = self._timeouts_s
        for name in timeouts_s:
            with suppress(OSError, ValueError):
                text = Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}").read_text("ascii")
                timeouts_s[name] = int(text)
        udp_s, tcp_s, unacknowledged_s, _ = timeouts_s.values()
        page = self._page
        page.udp_timeout_ms, page.tcp_timeout_ms, page.unacknowledged_timeout_ms = (
            min(seconds * 1000, 0x7FFFFFFF) for seconds in (udp_s, tcp_s, unacknowledged_s)
        )
        page.life_ns = int(
            min(self.life_s_max, max(1, min(udp_s, tcp_s, unacknowledged_s)) / 3) * 1e9
        )

    # -- status

    def status(self) -> FastPathStatus:
        """Return the number of cached flows, and the share of recent packets that went fast."""
        fast, slow = (
            new - old for old, new in zip(self._packets[0], self.programs.packets(), strict=True)
        )
        share = fast / (fast + slow) if fast + slow else None
        is_permitted = self._permit_until > -math.inf and not self._permit.why_not
        return FastPathStatus(is_permitted, self.programs.tuples // 2, share)

    def conditions(self, *, now: float) -> list[Condition]:
        """Return why the fast path is off or incomplete."""
        found = [syncd.FAST_PATH_FAILED(error=self._error)] if self._error else []
        if self._permit.why_not:
            found.append(syncd.FAST_PATH_OFF(reason=self._permit.why_not))
        elif -math.inf < self._permit_until <= now:
            found.append(syncd.FAST_PATH_OFF(reason="hafwd has not checked the changed rules"))
        obstacles = self._permit.obstacles
        for reason in dict.fromkeys(obstacles.values()):
            names = [name for name in obstacles if obstacles[name] == reason]
            found.append(syncd.FAST_PATH_PARTLY_OFF(text=first_few(names), reason=reason))
        if now < self._full_until:
            found.append(syncd.FAST_PATH_FULL(count=self._flows_max))
        return found

    def counters(self) -> Counter[str]:
        """Return the counters of the programs and of this object."""
        fast, slow = self.programs.packets()
        return self._counters + Counter(
            fast_path_packets=fast,
            fast_path_slow_packets=slow,
            fast_path_invalid=self._page.invalid,
            fast_path_no_room=self._page.no_room,
        )

    def close(self) -> None:
        """Stop forwarding, save the counts for accounting, and detach the programs."""
        self._page.deadline_ns = 0
        with suppress(KernelError):
            if self._page.keeps_counts:
                deque(self.programs.sweep(), maxlen=0)
        self.programs.close()
        self._changes.close()


# ---- Notice the changes in the kernel after which a cached forwarding decision may be wrong -----
# These are nftables transactions, and changes of interfaces, addresses, routes, routing rules, tc,
# IPsec policies and the MAC addresses of neighbours. Only the last are read in detail, because
# neighbours change their state all the time.


def _end_of_transaction_filter() -> bytes:
    """Return a socket filter that passes only the last message of an nftables transaction."""
    wanted = int.from_bytes(struct.pack("=H", netlink.NFTABLES | uapi.NFT_MSG_NEWGEN), "big")
    return assemble([(Op.LOAD_HALF, "", "", _TYPE_AT), (Op.IF_EQUAL, "pass", "drop", wanted)])


class NeighbourMacs:
    """The MAC addresses of the kernel's neighbours, kept up to date from its messages. Pure."""

    def __init__(self) -> None:
        self._macs: dict[tuple[int, int, bytes], bytes] = {}

    def update(self, kind: int, body: bytes) -> bool:
        """Apply one neighbour message. Return True if a known MAC address has changed or gone."""
        if (neighbour := rtnetlink.parse_neighbour(body)) is None:
            return False
        mac = rtnetlink.neighbour_mac(body) if kind == uapi.RTM_NEWNEIGH else None
        before = self._macs.pop(neighbour, None)
        if mac is not None:
            self._macs[neighbour] = mac
        return before not in (None, mac)


class KernelChanges:
    """A subscription to the changes that concern forwarding. Raises OSError or KernelError."""

    def __init__(self) -> None:
        with ExitStack() as stack:

            def subscribe(protocol: int, *groups: int, program: bytes = b"") -> socket.socket:
                """Open a non-blocking socket that is closed with this object."""
                return stack.enter_context(
                    netlink.open_socket(protocol, groups, timeout_s=0, filter_program=program)
                )

            self._routes = subscribe(uapi.NETLINK_ROUTE, *_ROUTE_GROUPS)
            self._neighbours = subscribe(uapi.NETLINK_ROUTE, uapi.RTNLGRP_NEIGH)
            self._neighbours.setsockopt(
                socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, _NEIGHBOUR_QUEUE_BYTES
            )
            ends = _end_of_transaction_filter()
            self._rules = [
                subscribe(uapi.NETLINK_NETFILTER, uapi.NFNLGRP_NFTABLES, program=ends),
                subscribe(uapi.NETLINK_ROUTE, uapi.RTNLGRP_TC),
            ]
            try:
                self._rules.append(subscribe(uapi.NETLINK_XFRM, *_IPSEC_GROUPS))
            except OSError as error:
                if error.errno != errno.EPROTONOSUPPORT:
                    raise
            self._macs: NeighbourMacs | None = _read_neighbours()
            self._stack = stack.pop_all()
        self.sockets = [self._routes, self._neighbours, *self._rules]
        self.has_rule_changes = False
        """True after nftables, tc or an IPsec policy has changed, until the caller resets it."""
        self.has_link_changes = False
        """True after an interface has changed, until the caller resets it."""

    def read(self) -> bool:
        """Read the pending messages, and return whether forwarding may have changed.

        After a KernelError the caller must assume that it has.
        """
        kinds = netlink.notification_types(self._routes)
        self.has_link_changes |= not kinds.isdisjoint(_LINK_MESSAGES)
        rule_kinds = [kind for sock in self._rules for kind in netlink.notification_types(sock)]
        self.has_rule_changes |= bool(rule_kinds)
        return self._read_neighbour_messages() or bool(kinds or rule_kinds)

    def _read_neighbour_messages(self) -> bool:
        """Return whether a neighbour's MAC address has changed, or messages were lost."""
        has_changed = False
        for datagram in netlink.notifications(self._neighbours, 4096):
            if not datagram:
                self._macs = None
            for kind, body in netlink.messages(datagram):
                has_changed |= self._macs is not None and self._macs.update(kind, body)
        if self._macs is None:
            self._macs = _read_neighbours()
            return True
        return has_changed

    def close(self) -> None:
        """Close the netlink sockets."""
        self._stack.close()


def _read_neighbours() -> NeighbourMacs:
    """Dump the kernel's neighbours. Raises KernelError."""
    macs = NeighbourMacs()
    query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETNEIGH]
    for kind, body in netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGH, query, "neighbours"):
        macs.update(kind, body)
    return macs
