"""Which flows could not have begun as they are under another policy? Shell.

The first packet of each flow is sent through a twin with the new policy, once for each way that
the dice can fall (`hafw.trace.dice`). If it ever passes with the flow's translation, the flow
stays. Otherwise the old policy is asked too, as a control: an entry does not say by which device
its flow came, and where that was guessed wrongly, both policies refuse it alike.

The twin drops each packet at its very end, so its conntrack table stays empty, and no try changes
the next one.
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
from hafw.flow import FlowEntry, FlowKey, Tuple, mark_group
from hafw.kernel.netlink import attribute
from hafw.policy.loading import prepare
from hafw.trace.dice import LOG_GROUP, SLOTS, SLOTS_AT, Choice, Diced, Die, Tag
from hafw.trace.packets import HEADERS_BYTES_MAX, WITH_PORTS, build, tuple_of
from hafw.trace.twin import Twin, ask, twin_of

PACKETS_AT_ONCE = 200
"""Well below net.core.netdev_max_backlog."""
TRIES_MAX = 256
"""Of one flow. If more ways are open, it is unclear."""
_OURS = b"hafw"
_NO_CHOICE = Choice(False, None, None)
_LOG_CONFIG, _PAYLOAD, _PREFIX = 4 << 8 | 1, 9, 10


class Changes(NamedTuple):
    """`unclear`: how many flows stay although the new policy was not seen to pass them."""

    changed: list[FlowEntry]
    unclear: int


@dataclass(slots=True)
class _Case:
    """`tries` are still to be made: a way in, and faces by slot. `seen`: what came out."""

    entry: FlowEntry
    tries: list[tuple[str, dict[int, int]]]
    made: int = 0
    fits: bool = False
    certain: bool = True
    seen: set[tuple[bytes, bytes]] = field(default_factory=set)


def changed_flows(
    cluster: ClusterConfig, node: str, flows: Iterable[FlowEntry], *, old: Path, new: Path,
    network: list[bytes], lists: list[bytes],
) -> Changes:  # fmt: skip
    """A flow that a helper expected goes with its master. `network` and `lists` are for the twin.
    Raises HafwError."""
    related: dict[FlowKey, list[FlowEntry]] = {}

    def masters() -> Iterator[FlowEntry]:
        for entry in flows:
            if entry.master is None:
                yield entry
            else:
                related.setdefault(FlowKey(entry.key.zone, entry.master), []).append(entry)

    with _court(cluster, node, new, network, lists) as asked:
        suspects = [case for case in asked.judge(masters()) if not case.fits]
    changed = []
    if certain := [case for case in suspects if case.certain]:
        with _court(cluster, node, old, network, lists) as asked:
            pairs = zip(asked.judge(case.entry for case in certain), certain, strict=True)
            changed = [now.entry for was, now in pairs if was.fits or was.seen - now.seen]
    unclear = len(suspects) - len(changed)
    for entry in changed:  # It grows: a related flow can be a master too.
        changed.extend(related.pop(entry.key, ()))
    return Changes(changed, unclear)


def refused_flows(
    cluster: ClusterConfig, node: str, flows: Iterable[FlowEntry], policy: Path,
    network: list[bytes], lists: list[bytes],
) -> list[FlowEntry]:  # fmt: skip
    """Those that one policy is sure not to let begin as they are. Raises HafwError."""
    with _court(cluster, node, policy, network, lists) as asked:
        cases = asked.judge(iter(flows))
        return [case.entry for case in cases if case.made and case.certain and not case.fits]


@contextmanager
def _court(
    cluster: ClusterConfig, node: str, policy: Path, network: list[bytes], lists: list[bytes]
) -> Iterator[_Court]:
    with twin_of(cluster, node, network) as twin:
        yield _Court(twin, Diced(prepare(cluster, node, policy).batch), lists)


class _Court:
    """A twin with one policy."""

    def __init__(self, twin: Twin, diced: Diced, lists: list[bytes]) -> None:
        self._twin, self._tags = twin, diced.tags
        self._groups = {group.index: name for name, group in twin.cluster.groups.items()}
        self._log = twin.listener()
        # NFULA_CFG_CMD: bind; _MODE: copy so much of the packet; _QTHRESH: tell each at once.
        wanted = {1: b"\1", 2: struct.pack("!IBx", SLOTS_AT, 2), 5: struct.pack("!I", 1)}
        body = struct.pack("!2xH", LOG_GROUP) + b"".join(attribute(*w) for w in wanted.items())
        if code := ask(self._log, _LOG_CONFIG, body, 0):
            raise KernelError(code, "NFLOG", "a copy of the gateway", "it needs nfnetlink_log")
        twin.watch(f"log group {LOG_GROUP} drop")
        twin.load(diced.batch, lists)

    def judge(self, flows: Iterator[FlowEntry]) -> Iterator[_Case]:
        """In their order."""
        while cases := [self._case(entry) for entry in islice(flows, PACKETS_AT_ONCE)]:
            while waiting := [case for case in cases if case.tries]:
                self._try(waiting)
            yield from cases

    def _case(self, entry: FlowEntry) -> _Case:
        ways = self._twin.ways_in(entry.key.orig, self._groups.get(mark_group(entry.mark)))
        return _Case(entry, [(way, {}) for way in ways])

    def _try(self, cases: list[_Case]) -> None:
        for number, case in enumerate(cases):
            (way, faces), orig = case.tries[0], case.entry.key.orig
            slots = bytearray(4 * SLOTS)
            for slot, face in faces.items():
                struct.pack_into("=I", slots, 4 * slot, face)
            tail = _OURS + number.to_bytes(4) + slots
            self._twin.send(way, orig, build(orig, length=HEADERS_BYTES_MAX, tail=tail))
        told: list[tuple[list[Tag], list[Tuple]]] = [([], []) for _ in cases]
        for said in self._twin.heard(self._log):
            packet = said.get(_PAYLOAD, b"")
            if packet.startswith(_OURS, HEADERS_BYTES_MAX):
                tags, left = told[int.from_bytes(packet[SLOTS_AT - 4 : SLOTS_AT])]
                if prefix := said.get(_PREFIX, b"").rstrip(b"\0"):
                    tags.append(self._tags[int(prefix)])
                else:
                    left.append(tuple_of(packet))
        for case, (tags, left) in zip(cases, told, strict=True):
            _note(case, tags, left)


def _note(case: _Case, tags: list[Tag], left: list[Tuple]) -> None:
    """The result of its next try, and which tries that opens."""
    way, faces = case.tries.pop(0)
    case.made += 1
    if None in tags or any(_fits(case.entry, packet, tags) for packet in left):
        case.fits, case.tries = True, []
        return
    case.seen.update((packet.src, packet.dst) for packet in left)
    dice = [tag for tag in tags if isinstance(tag, Die)]
    for die in dice:
        if die.slot not in faces:
            case.tries += [(way, faces | {die.slot: face}) for face in die.faces if face]
            faces = faces | {die.slot: 0}
    if len({die.slot for die in dice}) < len(set(map(id, dice))):
        case.certain = False  # Two that share a slot cannot fall differently.
    if case.tries and case.made >= TRIES_MAX:
        case.certain, case.tries = False, []


def _fits(entry: FlowEntry, left: Tuple, tags: list[Tag]) -> bool:
    """Could the packet have left as the flow's packets do?"""
    choices = {tag.of_source: tag for tag in tags if isinstance(tag, Choice)}
    source, target = (choices.get(side, _NO_CHOICE) for side in (True, False))
    reply = entry.reply
    return (
        (left.src == reply.dst or _within(reply.dst, source.addresses))
        and (left.dst == reply.src or _within(reply.src, target.addresses))
        and (
            left.proto not in WITH_PORTS
            # Where two flows clash, the kernel takes any other source port.
            or (
                (source.ports is None or _within(reply.dport.to_bytes(2), source.ports))
                and (left.dport == reply.sport or _within(reply.sport.to_bytes(2), target.ports))
            )
        )
    )


def _within(value: bytes, span: tuple[bytes, bytes] | None) -> bool:
    return span is not None and span[0][: len(value)] <= value <= span[1]
