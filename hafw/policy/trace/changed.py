"""Find the flows that another policy would refuse or translate differently. Shell.

The first packet of each flow is sent through a sandbox with the new policy, once for each outcome
of the rules' unpredictable expressions (`hafw.policy.trace.deterministic`). If it ever passes with
the flow's translation, the flow stays. Otherwise the old policy is tested as a control: an entry
does not record its incoming interface, and after a wrong guess both policies refuse it alike.

The sandbox drops each packet at the very end, so its conntrack table stays empty and attempts do
not affect each other.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.flow import FlowEntry, FlowKey, Tuple, inverse, mark_group
from hafw.kernel import uapi
from hafw.kernel.netlink import NFLOG, nflog_config
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.loader.install import prepare
from hafw.policy.trace.deterministic import (
    CLOCK_SLOTS,
    LOG_GROUP,
    SLOTS,
    SLOTS_AT,
    Branch,
    DeterministicRuleset,
    NatRanges,
    SampleRuleset,
    Tag,
)
from hafw.policy.trace.packets import HEADERS_BYTES_MAX, TTL, WITH_PORTS, build, ttl_of, tuple_of
from hafw.policy.trace.sandbox import FIRST, Sandbox, ask, chain, gateway_sandbox

PACKETS_AT_ONCE = 200
"""Well below net.core.netdev_max_backlog."""
TRIES_MAX = 256
"""Maximum number of attempts for one flow. If more remain, the result is unclear."""
_OURS = b"hafw"
_ROUTED = "routed"
"""The NFLOG prefix of a report on where a packet is routed."""
_NO_CHOICE = NatRanges(False, None, None)


class ChangedFlows(NamedTuple):
    """The flows that a new policy would refuse or translate differently.

    `unclear` counts the flows that are kept although the new policy was not seen to pass them.
    """

    changed: list[FlowEntry]
    unclear: int


@dataclass(slots=True)
class _FlowTest:
    """The progress of testing one flow against a policy.

    `tries` holds the remaining attempts, each an incoming interface and the forced values by slot.
    `seen` holds the addresses with which the packet left. `moments` holds the interfaces and clock
    readings for which attempts were queued. `ttl` is the TTL to send, and `departures` has the
    last TTL of each packet that left. `routed` is for `PacketTester.routes`.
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


def changed_flows(
    cluster: ClusterConfig, node: str, flows: Iterable[FlowEntry], *, old: Path, new: Path,
    network: list[bytes], lists: list[bytes], old_cluster: ClusterConfig | None = None,
    any_uplink: bool = False,
) -> ChangedFlows:  # fmt: skip
    """Return the flows that the new policy would refuse or translate differently than the old one.

    A flow expected by a helper follows its master. `network` and `lists` are copied into the
    sandbox. `old_cluster` is the old policy's, if that had another. With `any_uplink`, a flow
    also stays on an uplink that the new policy uses only while others are down. Raises HafwError.
    """
    related: dict[FlowKey, list[FlowEntry]] = {}

    def masters() -> Iterator[FlowEntry]:
        """Yield the flows that have no master, and index the others by their master."""
        for entry in flows:
            if entry.master is None:
                yield entry
            else:
                related.setdefault(FlowKey(entry.key.zone, entry.master), []).append(entry)

    with _flow_tester(cluster, node, new, network, lists, any_uplink=any_uplink) as tester:
        suspects = [case for case in tester.test(masters()) if not case.fits]
    changed = []
    if certain := [case for case in suspects if case.certain]:
        with _flow_tester(cluster, node, old, network, lists, old_cluster) as tester:
            pairs = zip(tester.test(case.entry for case in certain), certain, strict=True)
            changed = [now.entry for was, now in pairs if was.fits or was.seen - now.seen]
    unclear = len(suspects) - len(changed)
    for entry in changed:  # The list grows: a related flow can be a master too.
        changed.extend(related.pop(entry.key, ()))
    return ChangedFlows(changed, unclear)


def refused_flows(
    cluster: ClusterConfig, node: str, flows: Iterable[FlowEntry], policy: Path,
    network: list[bytes], lists: list[bytes], written_for: ClusterConfig | None = None,
) -> list[FlowEntry]:  # fmt: skip
    """Return the flows that a policy would certainly refuse or translate differently. Raises
    HafwError.
    """
    with _flow_tester(cluster, node, policy, network, lists, written_for) as tester:
        cases = tester.test(iter(flows))
        return [case.entry for case in cases if case.made and case.certain and not case.fits]


@contextmanager
def _flow_tester(
    cluster: ClusterConfig, node: str, policy: Path, network: list[bytes], lists: list[bytes],
    written_for: ClusterConfig | None = None, *, any_uplink: bool = False,
) -> Iterator[_FlowTester]:  # fmt: skip
    """Create a sandbox of the gateway with a policy loaded, and yield a tester for flows in it."""
    with gateway_sandbox(cluster, node, network) as twin:
        batch = prepare(written_for or cluster, node, policy, logged=False).batch
        yield _FlowTester(twin, DeterministicRuleset(batch, any_uplink=any_uplink), lists)


class _FlowTester:
    """A tester that replays the first packets of flows through a sandbox with one policy."""

    def __init__(self, twin: Sandbox, diced: DeterministicRuleset, lists: list[bytes]) -> None:
        self._twin = twin
        self._tags = diced.tags
        self._groups = {group.index: name for name, group in twin.cluster.groups.items()}
        self._log = twin.listener()
        body = nflog_config(LOG_GROUP, SLOTS_AT, {uapi.NFULA_CFG_QTHRESH: 1})  # No batching.
        if code := ask(self._log, NFLOG | uapi.NFULNL_MSG_CONFIG, body, 0):
            raise KernelError(code, "NFLOG", "a copy of the gateway", "it needs nfnetlink_log")
        twin.watch(f"log group {LOG_GROUP} drop")
        twin.load(diced.batch, lists)

    def test(self, flows: Iterator[FlowEntry]) -> Iterator[_FlowTest]:
        """Test each flow until it passes or no attempt is left, and yield the results in order."""
        while cases := [self._new_test(entry) for entry in islice(flows, PACKETS_AT_ONCE)]:
            while waiting := [case for case in cases if case.tries]:
                self._send_attempts(waiting)
            yield from cases

    def _new_test(self, entry: FlowEntry) -> _FlowTest:
        """Start the test of a flow, with one attempt for each possible incoming interface."""
        ways = self._twin.ways_in(entry.key.orig, self._groups.get(mark_group(entry.mark)))
        return _FlowTest(entry, [(way, {}) for way in ways])

    def _send(self, way: str, orig: Tuple, packet: bytes) -> None:
        """Send one attempt. One that cannot be sent counts as refused."""
        self._twin.send(way, orig, packet)

    def _send_attempts(self, cases: list[_FlowTest]) -> None:
        """Send the next attempt of each flow into the sandbox, and record the results."""
        for number, case in enumerate(cases):
            (way, faces) = case.tries[0]
            orig = case.entry.key.orig
            slots = bytearray(4 * SLOTS)
            for slot, face in faces.items():
                struct.pack_into("=I", slots, 4 * slot, face)
            tail = _OURS + number.to_bytes(4) + slots
            self._send(way, orig, build(orig, ttl=case.ttl, length=HEADERS_BYTES_MAX, tail=tail))
        reports: list[tuple[list[Tag], list[Tuple]]] = [([], []) for _ in cases]
        for report in self._twin.drain(self._log):
            packet = report.get(uapi.NFULA_PAYLOAD, b"")
            if packet.startswith(_OURS, HEADERS_BYTES_MAX):
                number = int.from_bytes(packet[SLOTS_AT - 4 : SLOTS_AT])
                tags, left = reports[number]
                prefix = report.get(uapi.NFULA_PREFIX, b"").rstrip(b"\0")
                if prefix == _ROUTED.encode():
                    index = int.from_bytes(report[uapi.NFULA_IFINDEX_OUTDEV])
                    cases[number].routed.add(self._twin.names[index])
                elif prefix:
                    tags.append(self._tags[int(prefix)])
                else:
                    left.append(tuple_of(packet))
                    cases[number].departures[left[-1]] = ttl_of(packet)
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


class PacketTester(_FlowTester):
    """A tester that finds out whether first packets can pass a ruleset with empty live lists."""

    def __init__(self, sandbox: Sandbox, batch: bytes) -> None:
        super().__init__(sandbox, SampleRuleset(batch), [])

    def _send(self, way: str, orig: Tuple, packet: bytes) -> None:
        """Send one attempt. Raises KernelError, so that a lost packet is not taken as refused."""
        if code := self._twin.send(way, orig, packet):
            raise KernelError(code, "sending a packet", "a copy of the gateway")

    def _test_all(self, arrivals: list[Arrival]) -> Iterator[_FlowTest]:
        """Test each packet until it passes or no attempt is left, and yield the results."""
        for start in range(0, len(arrivals), PACKETS_AT_ONCE):
            cases = []
            for way, packet, ttl in arrivals[start : start + PACKETS_AT_ONCE]:
                entry = FlowEntry(FlowKey(0, packet), inverse(packet), 0)
                cases.append(_FlowTest(entry, [(way, {})], ttl=ttl))
            while waiting := [case for case in cases if case.tries]:
                self._send_attempts(waiting)
            yield from cases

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


def _record_attempt(case: _FlowTest, tags: list[Tag], left: list[Tuple]) -> None:
    """Record the result of a flow's current attempt, and queue attempts for the branches it
    revealed.
    """
    way, faces = case.tries.pop(0)
    case.made += 1
    if None in tags or any(_fits(case.entry, packet, tags) for packet in left):
        case.fits = True
        case.tries = []
        return
    case.seen.update((packet.src, packet.dst) for packet in left)
    branches = [tag for tag in tags if isinstance(tag, Branch)]
    _queue_other_times(case, way, faces, branches)
    branches = [branch for branch in branches if branch.slot not in CLOCK_SLOTS]
    for branch in branches:
        if branch.slot not in faces:
            case.tries += [(way, faces | {branch.slot: face}) for face in branch.faces if face]
            faces = faces | {branch.slot: 0}
    if len({branch.slot for branch in branches}) < len(set(map(id, branches))):
        case.certain = False  # Two branches that share a slot cannot be forced separately.
    if case.tries and case.made >= TRIES_MAX:
        case.certain = False
        case.tries = []


def _queue_other_times(
    case: _FlowTest, way: str, faces: dict[int, int], branches: list[Branch]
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
    choices = {tag.of_source: tag for tag in tags if isinstance(tag, NatRanges)}
    source, target = (choices.get(side, _NO_CHOICE) for side in (True, False))
    reply = entry.reply
    return (
        (left.src == reply.dst or _within(reply.dst, source.addresses))
        and (left.dst == reply.src or _within(reply.src, target.addresses))
        and (
            left.proto not in WITH_PORTS
            # When two flows collide, the kernel picks any other source port.
            or (
                (source.ports is None or _within(reply.dport.to_bytes(2), source.ports))
                and (left.dport == reply.sport or _within(reply.sport.to_bytes(2), target.ports))
            )
        )
    )


def _within(value: bytes, span: tuple[bytes, bytes] | None) -> bool:
    """Return True if a packed address or port lies in an inclusive range; False if there is no
    range.
    """
    return span is not None and span[0][: len(value)] <= value <= span[1]
