"""Send first packets through a sandbox, once for each outcome of the rules' branches. Shell.

The sandbox drops each packet at the very end, so its conntrack table stays empty and attempts do
not affect each other.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_interface
from itertools import islice
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.base.flow import (
    AF_INET6,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    FlowEntry,
    FlowKey,
    Tuple,
    inverse,
    mark_group,
)
from hafw.kernel import uapi
from hafw.kernel.netlink import (
    NFLOG,
    nflog_config,
)
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.trace.deterministic import (
    CLOCK_SLOTS,
    LOG_GROUP,
    SLOTS,
    SLOTS_AT,
    Branch,
    DeterministicRuleset,
    NatRanges,
    Refusal,
    SampleRuleset,
    Tag,
)
from hafw.policy.trace.packets import HEADERS_BYTES_MAX, TTL, WITH_PORTS, build, ttl_of, tuple_of
from hafw.policy.trace.sandbox import FIRST, SELF, SOME_MAC, Sandbox, ask, chain

PACKETS_AT_ONCE = 200
"""Well below net.core.netdev_max_backlog."""
ROUNDS_MAX = 4
"""How often a flow is tested at most, each time with other slots for the branches."""
TRIES_MAX = 256
"""Maximum number of attempts for one flow. If more remain, the result is unclear."""
_OURS = b"hafw"
_MARK_AT = HEADERS_BYTES_MAX + len(_OURS)
"""The offset of the ct mark that a test packet asks for. The packet's number follows it."""
_AFTER_CONNTRACK = -199
_LINK_LOCAL = bytes.fromhex("fe80")
_ROUTED = "routed"
"""The NFLOG prefix of a report on where a packet is routed."""
_TRANSLATED = "translated"
"""The NFLOG prefix of a report on a packet that is to be forwarded after DNAT."""
_NO_CHOICE = NatRanges(False, None, None)
_CONNECTIONS = (IPPROTO_TCP, IPPROTO_SCTP)
"""The protocols whose flows cannot move to another server."""


@dataclass(slots=True)
class FlowTest:
    """The progress of testing one flow against a policy.

    `tries` holds the remaining attempts, each an incoming interface and the forced values by slot.
    `seen` holds the addresses with which the packet left. `moments` holds the interfaces and clock
    readings for which attempts were queued. `ttl` is the TTL to send, and `departures` has the
    last TTL of each packet that left. `routed` is for `PacketTester.routes`.

    `reaches_server` says that a packet left for the flow's present destination, and
    `aims_at_server` that DNAT chose it. `ends_here` says that the gateway itself got the packet of
    a forwarded flow, and not because the flow's port forward leads there now.

    `mac_tests` has the kinds of `Branch.mac` that the packets met. `was_sent`
    says that the sandbox has taken at least one of the packets. `reached` has the numbers of the
    branches that they met, and `shares_slots` says that two of those had the same slot.
    """

    entry: FlowEntry
    tries: list[tuple[str, dict[int, int]]]
    made: int = 0
    fits: bool = False
    certain: bool = True
    seen: set[tuple[bytes, bytes]] = field(default_factory=set)
    moments: set[tuple[str, tuple[int, ...]]] = field(default_factory=set)
    ttl: int = TTL
    departures: dict[Tuple, int] = field(default_factory=dict)
    routed: set[str] = field(default_factory=set)
    reaches_server: bool = False
    aims_at_server: bool = False
    ends_here: bool = False
    refused_by: str = ""
    mac: bytes = SOME_MAC
    mac_tests: frozenset[str] = frozenset()
    was_sent: bool = False
    shares_slots: bool = False
    reached: set[int] = field(default_factory=set)

    @property
    def is_refused(self) -> bool:
        """True if the policy has no way left for the flow, not even with another translation."""
        if self.fits or self.reaches_server:
            return False
        return not self.seen or self.aims_at_server or self.ends_here

    @property
    def is_redirected(self) -> bool:
        """True if the flow has no connection to lose, and belongs to another server now."""
        is_connection = self.entry.key.orig.proto in _CONNECTIONS
        return not (is_connection or self.fits or self.reaches_server)


def _marking_table() -> str:
    """Return the nft text that gives the flow of a test packet the ct mark that it asks for."""
    rules = "".join(
        f"@nh,{8 * _MARK_AT + 15 - bit},1 1 ct mark set ct mark or {1 << bit};"
        for bit in range(16)
    )
    chains = (chain(hook, _AFTER_CONNTRACK, rules) for hook in ("prerouting", "output"))
    return f"\ntable inet twin_marks {{ {''.join(chains)} }}"


class FlowTester:
    """A tester that replays the first packets of flows through a sandbox with one policy."""

    def __init__(
        self,
        twin: Sandbox,
        diced: DeterministicRuleset,
        lists: list[bytes],
        mark_of: Callable[[FlowEntry], int] | None = None,
    ) -> None:
        self._twin = twin
        self._mark_of = mark_of
        self._tags = diced.tags
        self._groups = {group.index: name for name, group in twin.cluster.groups.items()}
        self._log = twin.listener()
        body = nflog_config(LOG_GROUP, SLOTS_AT, {uapi.NFULA_CFG_QTHRESH: 1})  # No batching.
        if code := ask(self._log, NFLOG | uapi.NFULNL_MSG_CONFIG, body, 0):
            raise KernelError(code, "NFLOG", "a copy of the gateway", "it needs nfnetlink_log")
        report = f'ct status dnat log prefix "{_TRANSLATED}" group {LOG_GROUP}'
        table = f"table inet twin_{_TRANSLATED} {{ {chain('forward', FIRST, report)} }}"
        twin.watch(f"log group {LOG_GROUP} drop", table + (_marking_table() if mark_of else ""))
        twin.load(diced.batch, lists)

    def test(self, flows: Iterator[tuple[FlowEntry, bytes]]) -> Iterator[FlowTest]:
        """Test each flow, from its MAC, until it passes or no attempt is left."""
        while cases := [self._new_test(*flow) for flow in islice(flows, PACKETS_AT_ONCE)]:
            while waiting := [case for case in cases if case.tries]:
                self._send_attempts(waiting)
            yield from cases

    def _new_test(self, entry: FlowEntry, mac: bytes) -> FlowTest:
        """Start the test of a flow, with one attempt for each possible incoming interface."""
        orig = entry.key.orig
        ways = self._twin.ways_in(orig, self._groups.get(mark_group(entry.mark)))
        if orig.family == AF_INET6 and orig.src.startswith(_LINK_LOCAL) and ways != [SELF]:
            ways = self._link_local_ways(orig.dst)
        return FlowTest(entry, [(way, {}) for way in ways], mac=mac)

    def _link_local_ways(self, destination: bytes) -> list[str]:
        """Return the interfaces on which a packet from a link-local address may arrive.

        Its route says nothing, because every interface has one to that network.
        """
        owners = []
        for name, device in self._twin.devices.items():
            if destination in (ip_interface(address.text).packed for address in device.addresses):
                owners.append(name)
        return owners or [name for name in self._twin.devices if name != "lo"]

    def _send(self, way: str, orig: Tuple, packet: bytes, mac: bytes) -> bool:
        """Send one attempt, or return False. One that cannot be sent counts as refused."""
        return not self._twin.send(way, orig, packet, mac)

    def _send_attempts(self, cases: list[FlowTest]) -> None:
        """Send the next attempt of each flow into the sandbox, and record the results."""
        for number, case in enumerate(cases):
            (way, faces) = case.tries[0]
            orig = case.entry.key.orig
            slots = bytearray(4 * SLOTS)
            for slot, face in faces.items():
                struct.pack_into("=I", slots, 4 * slot, face)
            mark = self._mark_of(case.entry) if self._mark_of else 0
            tail = _OURS + mark.to_bytes(2) + number.to_bytes(2) + slots
            packet = build(orig, ttl=case.ttl, length=HEADERS_BYTES_MAX, tail=tail)
            case.was_sent |= self._send(way, orig, packet, case.mac)
        reports: list[tuple[list[Tag], list[Tuple]]] = [([], []) for _ in cases]
        for report in self._twin.drain(self._log):
            packet = report.get(uapi.NFULA_PAYLOAD, b"")
            if packet.startswith(_OURS, HEADERS_BYTES_MAX):
                number = int.from_bytes(packet[SLOTS_AT - 2 : SLOTS_AT])
                tags, left = reports[number]
                prefix = report.get(uapi.NFULA_PREFIX, b"").rstrip(b"\0")
                if prefix == _ROUTED.encode():
                    index = int.from_bytes(report[uapi.NFULA_IFINDEX_OUTDEV])
                    cases[number].routed.add(self._twin.names[index])
                elif prefix == _TRANSLATED.encode():
                    case = cases[number]
                    case.aims_at_server |= _has_destination(case.entry, tuple_of(packet), tags)
                elif prefix:
                    tags.append(self._tags[int(prefix)])
                else:
                    left.append(tuple_of(packet))
                    cases[number].departures[left[-1]] = ttl_of(packet)
                    if uapi.NFULA_IFINDEX_OUTDEV not in report:
                        entry = cases[number].entry
                        is_forwarded = entry.reply.src not in self._twin.own
                        has_forward = _has_forward(entry, left[-1], tags)
                        cases[number].ends_here |= is_forwarded and not has_forward
        for case, (tags, left) in zip(cases, reports, strict=True):
            _record_attempt(case, tags, left)


class Arrival(NamedTuple):
    """A first packet, with the interface and the TTL with which it reaches a gateway."""

    way: str
    packet: Tuple
    ttl: int = TTL


class PacketFate(NamedTuple):
    """The destinations, after NAT, with which a packet can pass. A refused packet has none.

    `certain` is False if not all outcomes of limits and random choices were tried. `departures`
    has the packets that left, each with its TTL.
    """

    destinations: set[bytes]
    certain: bool
    departures: dict[Tuple, int]


class PacketTester(FlowTester):
    """A tester that finds out whether first packets can pass a ruleset with empty live lists."""

    def __init__(self, sandbox: Sandbox, batch: bytes) -> None:
        super().__init__(sandbox, SampleRuleset(batch), [])
        self._batch = batch

    def _send(self, way: str, orig: Tuple, packet: bytes, mac: bytes) -> bool:
        """Send one attempt. Raises KernelError, so that a lost packet is not taken as refused."""
        if code := self._twin.send(way, orig, packet, mac):
            raise KernelError(code, "sending a packet", "a copy of the gateway")
        return True

    def _test_all(self, arrivals: list[Arrival]) -> Iterator[FlowTest]:
        """Test each packet until it passes or no attempt is left, and yield the results.

        Those that have met two branches with one slot are repeated, as in `_test_flows`.
        """
        for start in range(0, len(arrivals), PACKETS_AT_ONCE):
            some = arrivals[start : start + PACKETS_AT_ONCE]
            cases = list(map(self._test_of, some))
            for rounds_left in reversed(range(ROUNDS_MAX)):
                while waiting := [case for case in cases if case.tries]:
                    self._send_attempts(waiting)
                unclear = {
                    index: case
                    for index, case in enumerate(cases)
                    if case.shares_slots and not case.fits
                }
                if not (unclear and rounds_left):
                    break
                reached = {number for case in unclear.values() for number in case.reached}
                self._set_apart(reached)
                for index in unclear:
                    cases[index] = self._test_of(some[index])
            yield from cases

    def _test_of(self, arrival: Arrival) -> FlowTest:
        """Start the test of a packet."""
        entry = FlowEntry(FlowKey(0, arrival.packet), inverse(arrival.packet), 0)
        return FlowTest(entry, [(arrival.way, {})], ttl=arrival.ttl, mac=self._twin.other_mac)

    def _set_apart(self, numbers: set[int]) -> None:
        """Load the ruleset again, with slots of their own for these branches."""
        ruleset = SampleRuleset(self._batch, apart=sorted(numbers))
        self._tags = ruleset.tags
        self._twin.load(ruleset.batch, [])

    def fates(self, arrivals: list[Arrival]) -> Iterator[PacketFate]:
        """Yield the fate of each packet."""
        for case in self._test_all(arrivals):
            destinations = {destination for _, destination in case.seen}
            if case.fits:
                destinations.add(case.entry.key.orig.dst)
            yield PacketFate(destinations, case.certain, case.departures)

    def routes(self, arrivals: list[Arrival]) -> list[set[str]]:
        """Return all interfaces to which each packet can be routed, whatever the rules say."""
        report = chain("forward", FIRST, f'log prefix "{_ROUTED}" group {LOG_GROUP} drop')
        with Nftables() as nft:
            nft.text_cmd(f"table inet twin_{_ROUTED} {{ {report} }}", "a copy of the gateway")
            found = [case.routed for case in self._test_all(arrivals)]
            nft.text_cmd(f"delete table inet twin_{_ROUTED}", "a copy of the gateway")
        return found


def _record_attempt(case: FlowTest, tags: list[Tag], left: list[Tuple]) -> None:
    """Record the result of a flow's current attempt, and queue attempts for the branches it
    revealed.
    """
    way, faces = case.tries.pop(0)
    case.made += 1
    branches = [tag for tag in tags if isinstance(tag, Branch)]
    if kinds := {branch.mac for branch in branches if branch.mac}:
        case.mac_tests |= kinds
    if None in tags or any(_fits(case.entry, packet, tags) for packet in left):
        case.fits = True
        case.tries = []
        return
    case.seen.update((packet.src, packet.dst) for packet in left)
    case.reaches_server |= any(_has_destination(case.entry, packet, tags) for packet in left)
    refusals = (tag.rule for tag in tags if isinstance(tag, Refusal))
    case.refused_by = case.refused_by or next(refusals, "")
    _queue_other_times(case, way, faces, branches)
    branches = [branch for branch in branches if branch.slot not in CLOCK_SLOTS]
    for branch in branches:
        if branch.slot not in faces:
            case.tries += [(way, faces | {branch.slot: face}) for face in branch.faces if face]
            faces = faces | {branch.slot: 0}
    if len({branch.slot for branch in branches}) < len(set(map(id, branches))):
        case.certain = False  # Two branches that share a slot cannot be forced separately.
        case.shares_slots = True
    case.reached.update(branch.number for branch in branches)
    if case.tries and case.made >= TRIES_MAX:
        case.certain = False
        case.tries = []


def _queue_other_times(
    case: FlowTest, way: str, faces: dict[int, int], branches: list[Branch]
) -> None:
    """Repeat all attempts for each later hour or day at which one of the branches changes."""
    clock = {slot: faces.get(slot, 0) for slot in CLOCK_SLOTS}
    for branch in branches:
        for face in branch.faces if branch.slot in clock else ():
            later = clock | {branch.slot: face}
            moment = way, tuple(later.values())
            if face > clock[branch.slot] and moment not in case.moments:
                case.moments.add(moment)
                case.tries.append((way, later))


def _fits(entry: FlowEntry, left: Tuple, tags: list[Tag]) -> bool:
    """Return True if the test packet could have left with the same translation as the flow."""
    source = _nat_choice(tags, of_source=True)
    reply = entry.reply
    if left.src != reply.dst and not _within(reply.dst, source.addresses):
        return False
    # When two flows collide, the kernel picks any other source port.
    has_ports = left.proto in WITH_PORTS and source.ports is not None
    if has_ports and not _within(reply.dport.to_bytes(2), source.ports):
        return False
    return _has_destination(entry, left, tags)


def _has_destination(entry: FlowEntry, packet: Tuple, tags: list[Tag]) -> bool:
    """Return True if the test packet could have got the flow's destination, after DNAT."""
    target = _nat_choice(tags, of_source=False)
    reply = entry.reply
    if packet.dst != reply.src and not _within(reply.src, target.addresses):
        return False
    if packet.proto not in WITH_PORTS or packet.dport == reply.sport:
        return True
    return _within(reply.sport.to_bytes(2), target.ports)


def _has_forward(entry: FlowEntry, packet: Tuple, tags: list[Tag]) -> bool:
    """Return True if a port forward has translated both the flow and its test packet."""
    orig = entry.key.orig
    if entry.reply.src == orig.dst:
        return False
    is_changed = (packet.dst, packet.dport) != (orig.dst, orig.dport)
    return is_changed or _nat_choice(tags, of_source=False) is not _NO_CHOICE


def _nat_choice(tags: list[Tag], *, of_source: bool) -> NatRanges:
    """Return what the last NAT statement for the source or the destination could choose from."""
    for tag in reversed(tags):
        if isinstance(tag, NatRanges) and tag.of_source == of_source:
            return tag
    return _NO_CHOICE


def _within(value: bytes, span: tuple[bytes, bytes] | None) -> bool:
    """Return True if a packed address or port lies in an inclusive range; False if there is no
    range.
    """
    return span is not None and span[0][: len(value)] <= value <= span[1]
