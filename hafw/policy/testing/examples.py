"""Ask the kernel about the packets that the model has found (ADR 0086). Shell."""

from __future__ import annotations

import socket  # noqa: TID251 - a shell
from collections import defaultdict
from collections.abc import Iterable

from hafw.base.flow import Tuple
from hafw.config.document import Document, parse_document
from hafw.kernel.nft.batch import make_batch
from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import FORMER_TABLES, KEPT_TABLES, REPLACED_TABLES
from hafw.policy.loader.dry_run import DryRun
from hafw.policy.loader.large_sets import restore_large_sets, strip_large_sets
from hafw.policy.schema.model import Policy
from hafw.policy.testing.network import described_sandbox, route_remote_addresses, ways_in
from hafw.policy.testing.samples import Sample
from hafw.policy.testing.traffic import GATEWAYS
from hafw.policy.trace.replay import Arrival, PacketFate, PacketTester
from hafw.policy.trace.sandbox import SOME_MAC


def sandbox_ruleset(document: Document, site: GatewayView, *, merged: bool, time: int) -> bytes:
    """Return the transaction that loads a policy, at a time of the week.

    The thread must be in the sandbox.
    """
    compiled = compile_policy(site.policy, site.cluster, site.name, merged=merged, when=time)
    short, keys = strip_large_sets(with_listable_masks(compiled))
    tables = DryRun(document, site.policy, site.cluster, site.name).run(short)
    tables = restore_large_sets(tables, keys)
    return make_batch(tables, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES)


def other_devices(policy: Policy) -> list[str]:
    """Return this machine's interfaces that nft syntax may name, and cluster.yaml may lack."""
    code = policy.nft_text.code + str([rule.nft for rule in policy.rules if rule.nft])
    return [name for _, name in socket.if_nameindex() if name in code]


def frame_mac(mac: int) -> bytes:
    """Return the source MAC of the frames for `Sample.mac`."""
    return mac.to_bytes(6) if mac else SOME_MAC


def example_fates(site: GatewayView, examples: Iterable[Sample]) -> dict[Sample, set[Tuple]]:
    """Return the packets into which a sandbox of a gateway turns each example.

    A refused example has none, and one with an unclear fate is left out. Raises HafwError or
    OSError, as without root.
    """
    by_time = defaultdict(list)
    for sample in examples:
        by_time[sample.time or 0].append(sample)
    found: dict[Sample, set[Tuple]] = {}
    for time, samples in by_time.items():
        found |= _fates_at(site, samples, time)
    return found


def _fates_at(site: GatewayView, examples: list[Sample], time: int) -> dict[Sample, set[Tuple]]:
    """Do the work of `example_fates` for one time of the week."""
    found = {}
    places = list(filter(site.has, site.zone_places("any")))
    with described_sandbox(site, other_devices(site.policy)) as sandbox:
        ruleset = sandbox_ruleset(parse_document("policy", "{}"), site, merged=True, time=time)
        tester = PacketTester(sandbox, ruleset)
        for sample in examples:
            sandbox.other_mac = frame_mac(sample.mac)
            fates: list[PacketFate] = []
            # The packet does not say where a server behind NAT, or another gateway, is routed.
            is_open = sample.to_place == GATEWAYS
            for place in places if is_open else [sample.to_place]:
                route_remote_addresses(site, place)
                ways = ways_in(sandbox, site, sample, sample.packet)
                fates += tester.fates([Arrival(way, sample.packet, sample.ttl) for way in ways])
            left = {packet for fate in fates for packet in fate.departures}
            if left or (fates and all(fate.certain and not fate.destinations for fate in fates)):
                found[sample] = left
    return found
