"""Trace one packet through a sandbox: the rules that it matches, and its fate. Shell.

The kernel reports each rule that a traced packet matches (linux/netfilter/nf_tables.h,
NFTA_TRACE_*). The first report in each chain includes the packet's headers at that point.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from hafw.base.flow import FlowEntry, Tuple
from hafw.config.document import Document
from hafw.kernel import uapi
from hafw.kernel.netlink import text
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.nft.messages import parse_verdict
from hafw.kernel.nft.tables import FAMILIES, FILE_TABLE_PREFIX
from hafw.policy.compiler.log_points import DROPS
from hafw.policy.compiler.rule_names import RuleNumbers
from hafw.policy.loader.install import traceable_batch
from hafw.policy.reader import read_policy
from hafw.policy.schema.nft_text import NftText
from hafw.policy.timetable import Time, When
from hafw.policy.trace.deterministic import QUEUED, without_queues
from hafw.policy.trace.locations import RuleLocation, RuleLocations
from hafw.policy.trace.packets import TTL, ttl_of, tuple_of
from hafw.policy.trace.sandbox import FAMILY, FIRST, SELF, TABLE, Sandbox, chain
from sync.conntrack.sockets import RequestSocket

_TRACE_GROUPS = 1 << uapi.NFNLGRP_NFTRACE - 1
_VERDICTS = {
    uapi.NF_DROP: "drop", uapi.NF_ACCEPT: "accept", uapi.NF_STOLEN: "stolen",
    uapi.NFT_JUMP: "jump", uapi.NFT_GOTO: "goto", uapi.NFT_RETURN: "return",
}  # fmt: skip
_LISTED_AS = 1 << 2 | 1 << 3 | 1 << 11
"""NFT_CTX_OUTPUT_STATELESS, uapi.NFTA_TRACE_RULE_HANDLE and _TERSE."""


class TraceStep(NamedTuple):
    """One step of a trace: a rule that the packet matched, or a chain's policy."""

    table: str
    chain: str
    verdict: str
    place: RuleLocation


@dataclass
class PacketTrace:
    """The result of tracing one packet: the rules that it matched, its verdict and the reason.

    `verdict` is forwarded, delivered, sent, dropped, rejected or taken. `left` is the packet's
    tuple as last seen, `ttl` its TTL there, and `entry` its conntrack entry. `mac` is the
    sender's, if it is known and may matter.
    """

    left: Tuple
    verdict: str = "dropped"
    why: str = ""
    way_out: str | None = None
    entry: FlowEntry | None = None
    mark: int = 0
    steps: list[TraceStep] = field(default_factory=list)
    ttl: int = TTL
    mac: bytes | None = None

    @property
    def passes(self) -> bool:
        """True if the packet was forwarded, delivered locally or sent."""
        return self.verdict in ("forwarded", "delivered", "sent")


def trace_packet(
    twin: Sandbox,
    policy: Path,
    lists: list[bytes],
    way: str,
    packet: bytes,
    mac: bytes,
    when: When = Time.NOW,
) -> PacketTrace:
    """Load a policy into an empty sandbox, send one packet in on interface `way`, and trace it.

    Raises HafwError.
    """
    if way == SELF:  # Only packets sent by a program have a socket owner.
        begin = f"inet {TABLE} {{ {chain('output', FIRST, 'meta skuid 0 meta nftrace set 1')} }}"
    else:
        hook = f'ingress device "{twin.carrier(way)}"'
        begin = f"netdev {TABLE} {{ {chain(hook, FIRST, 'meta nftrace set 1')} }}"
    twin.watch("", f"table {begin}")
    document, read = read_policy(policy, twin.cluster)
    batch = traceable_batch(document, read, twin.cluster, twin.node, when)
    twin.load(without_queues(batch), lists)
    places = _rule_locations(document, read.nft_text)
    listener = twin.listener(_TRACE_GROUPS)
    journey = PacketTrace(tuple_of(packet))
    refused = twin.send(way, journey.left, packet, mac)
    for event in twin.drain(listener):
        _record_event(journey, event, places, twin, way)
    with RequestSocket() as table:
        journey.entry = next((entry for chunk in table.dump() for entry in chunk), None)
    if journey.entry:
        journey.mark = journey.entry.mark & RuleNumbers(read, twin.cluster).mark_mask
    if not journey.why:
        journey.why = _why_passed(journey) if journey.passes else _why_lost(twin, journey, packet)
        if refused and way == SELF:
            journey.why = f"it cannot be sent: {os.strerror(refused).lower()}"
    return journey


class PacketTracer:
    """A sandbox with a ruleset, in which several packets that arrive on `ways` can be traced.

    Each packet is dropped at the very end, so it leaves no conntrack entry for the next one.
    """

    def __init__(
        self, sandbox: Sandbox, batch: bytes, document: Document, files: NftText, ways: list[str]
    ) -> None:
        self._sandbox = sandbox
        chains = ""
        for number, carrier in enumerate(sorted(set(map(sandbox.carrier, ways)))):
            hook = f'type filter hook ingress device "{carrier}" priority {FIRST}'
            chains += f"chain ingress{number} {{ {hook}; meta nftrace set 1\n}}\n"
        sandbox.watch("drop", f"table netdev {TABLE} {{ {chains} }}")
        sandbox.load(without_queues(batch), [])
        self._places = _rule_locations(document, files)
        self._listener = sandbox.listener(_TRACE_GROUPS)

    def trace(self, way: str, packet: bytes) -> PacketTrace:
        """Send a packet in on an interface, and return its trace."""
        sandbox = self._sandbox
        result = PacketTrace(tuple_of(packet))
        sandbox.send(way, result.left, packet)
        for event in sandbox.drain(self._listener):
            _record_event(result, event, self._places, sandbox, way)
        if not result.why:
            result.why = (
                _why_passed(result) if result.passes else _why_lost(sandbox, result, packet)
            )
        return result


def _rule_locations(document: Document, files: NftText) -> RuleLocations:
    """Return the origins of the rules that are loaded in the sandbox."""
    with Nftables() as nft:
        return RuleLocations(nft.text_cmd("list ruleset", "the copy", _LISTED_AS), document, files)


def _record_event(
    journey: PacketTrace, event: dict[int, bytes], places: RuleLocations, twin: Sandbox, way: str
) -> None:
    """Update a trace result with one nftrace message from the kernel."""
    family = FAMILIES[event[FAMILY][0]]
    table = text(event[uapi.NFTA_TRACE_TABLE])
    name = text(event[uapi.NFTA_TRACE_CHAIN])
    if uapi.NFTA_TRACE_NETWORK_HEADER in event and family in ("inet", "ip", "ip6"):
        journey.left = tuple_of(
            event[uapi.NFTA_TRACE_NETWORK_HEADER]
            + event.get(uapi.NFTA_TRACE_TRANSPORT_HEADER, b"")
        )
        journey.ttl = ttl_of(event[uapi.NFTA_TRACE_NETWORK_HEADER])
    if uapi.NFTA_TRACE_OIF in event:
        journey.way_out = twin.names.get(int.from_bytes(event[uapi.NFTA_TRACE_OIF]))
    if table == TABLE:
        if name == "input":
            journey.verdict = "delivered"
            journey.why = ""
            journey.way_out = SELF
        elif name == "postrouting":
            journey.verdict = "sent" if way == SELF else "forwarded"
            journey.why = ""
        return
    table = table.removeprefix(FILE_TABLE_PREFIX)
    kind = int.from_bytes(event[uapi.NFTA_TRACE_TYPE])
    if kind == uapi.NFT_TRACETYPE_POLICY:
        verdict = _VERDICTS[int.from_bytes(event[uapi.NFTA_TRACE_POLICY])]
        place = places.of_policy((family, table, name), verdict)
    elif uapi.NFTA_TRACE_RULE_HANDLE in event:  # The end of a chain has none.
        code = parse_verdict(event[uapi.NFTA_TRACE_VERDICT])[0] or 0
        code = code if uapi.NFT_RETURN <= code < 0 else code & uapi.NF_VERDICT_MASK
        verdict = _VERDICTS.get(code, "continue")
        place = places.of_rule(family, table, int.from_bytes(event[uapi.NFTA_TRACE_RULE_HANDLE]))
        verdict = "reject" if verdict == "drop" and _rule_contains(place, "reject") else verdict
    else:
        return
    journey.steps.append(TraceStep(f"{family} {table}", name, verdict, place))
    if verdict in ("drop", "reject", "stolen"):
        journey.verdict = {"drop": "dropped", "reject": "rejected", "stolen": "taken"}[verdict]
        journey.why = _why_ended(journey.steps)


def _rule_contains(place: RuleLocation, words: str) -> bool:
    """Return True if a listed rule contains one of the ``|``-separated words outside quotes."""
    return re.search(rf"(?:^| )(?:{words})(?: |$)", re.sub('".*?"', "", place.rule)) is not None


def _why_ended(steps: list[TraceStep]) -> str:
    """Return the explanation of why the last step dropped, rejected or took the packet."""
    last = steps[-1].place
    if _rule_contains(last, "synproxy"):
        return (
            f"{last.name} answers the SYN itself, and connects to the server after the handshake"
        )
    if last.file is not None:
        if last.rule == "policy drop":
            return f"no rule of chain {steps[-1].chain} accepts it ({last.name})"
        silent = last.key and "action: reject" in (last.text or "") and "@vips" in last.rule
        return f"by {last.name}" + ("; a VIP rejects silently" if silent else "")
    # The last rule of a chain counts what its policy drops.
    counted = steps[-2].place if last.rule == "policy drop" else last
    counter = re.search(r'counter name "(\w+)"', counted.rule)
    return DROPS.get(counter[1] if counter else "") or last.comment or f"by hafw: {last.rule}"


def _why_passed(journey: PacketTrace) -> str:
    """Return the explanation of which rule accepted the packet in hafw's last filter chain."""
    ours = [step for step in journey.steps if step.table == "inet hafw_policy"]
    begun = [
        index for index, step in enumerate(ours) if step.chain in ("forward", "input", "output")
    ]
    rest = ours[begun[-1] :]
    rest = rest[: 1 + next(index for index, step in enumerate(rest) if step.verdict == "accept")]
    written = [step.place for step in rest if step.place.file]
    if written:
        asked = any(step.place.comment == QUEUED for step in journey.steps)
        caveat = ", if the program that is asked agrees" if asked else ""
        return f"accepted by {written[-1].name}{caveat}"
    if journey.verdict == "sent":
        return "traffic from the gateway passes unless a rule stops it"
    return f"hafw accepts what a gateway needs: {rest[-1].place.rule}"


def _why_lost(twin: Sandbox, journey: PacketTrace, packet: bytes) -> str:
    """Return the likely reason why a packet disappeared although no rule dropped it."""
    left = journey.left
    if not journey.steps:
        return "its device is down, or the kernel takes no packet of such addresses or length"
    if ttl_of(packet) <= 1:
        return "its TTL expires here"
    if twin.route_to(left.dst) is None:
        return f"{twin.node} has no route to its destination"
    return (
        "no rule drops it, but the kernel does not route it: a routing rule, rp_filter, the MTU, "
        "or an address that is never forwarded"
    )
