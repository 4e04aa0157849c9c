"""Compare the model of a policy with the kernel.

The model chooses packets that each rule decides about, and their neighbours on both sides of a
boundary in each field. The kernel gets the merged ruleset that a gateway loads, and tries the
outcomes of limits and random choices. Both must agree on the verdict, on the headers after NAT,
and on the uplink.
"""

import json
import re
from collections import Counter, defaultdict
from contextlib import contextmanager
from itertools import islice
from unittest import mock

from hafw.kernel import uapi
from hafw.kernel.netlink import NFGENMSG_BYTES, attributes
from hafw.kernel.nft.batch import make_batch
from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.names import FORMER_TABLES, KEPT_TABLES, REPLACED_TABLES
from hafw.policy.loader.dry_run import DryRun
from hafw.policy.model import gateway
from hafw.policy.model.gateway import GatewayModel
from hafw.policy.testing.network import described_sandbox, route_by_default, route_remote_addresses
from hafw.policy.testing.ranges import of_values, union
from hafw.policy.testing.traffic import SiteTraffic, distinct_gateways
from hafw.policy.timetable import WEEK_S, edges_of
from hafw.policy.trace import replay
from hafw.policy.trace.deterministic import SampleRuleset
from hafw.policy.trace.packets import WITH_PORTS
from hafw.policy.trace.replay import Arrival, PacketTester
from hafw.policy.trace.sandbox import SOME_MAC
from tests.support.random_policies import random_policy

TRIES_MAX = 8
"""More attempts for one packet would mostly repeat the same refusal."""
KNOWN_ROUNDS_MAX = 3
SPANS_MAX = 6
"""One of so many first ranges of a field gives the boundaries."""
_REPLACED = re.compile(rb"(log|dynset|queue|target)\0")
"""The expressions that a SampleRuleset removes or replaces without a branch."""


class CachingRuleset(SampleRuleset):
    """A SampleRuleset that examines a rule which needs no change only once, for all policies."""

    unchanged = set()  # noqa: RUF012

    def _rule(self, body):
        fields = attributes(body[NFGENMSG_BYTES:])
        key = fields[uapi.NFTA_RULE_CHAIN], fields.get(uapi.NFTA_RULE_EXPRESSIONS, b"")
        if key in self.unchanged:
            return body
        before = len(self.tags), self._branch_count
        rewritten = super()._rule(body)
        if before == (len(self.tags), self._branch_count) and not _REPLACED.search(key[1]):
            self.unchanged.add(key)
        return rewritten


class Comparison:
    """The comparison for one gateway with one policy. `wrong` lists the disagreements."""

    def __init__(self, rng, document, policy, cluster):
        self.rng = rng
        self.document = document
        self.space = space = gateway.Space()
        space.check_time = lambda: None  # It would count the sandbox's time too.
        site = rng.choice(list(distinct_gateways(policy, cluster)))
        self.model = model = GatewayModel(space, site, SiteTraffic(policy, cluster))
        self.wrong = []
        self.counts = Counter()
        traffic = model.traffic
        destinations = union([traffic.usable, of_values(traffic.gateways)])
        edges = edges_of(rule.times for rule in policy.timed_rules) or [0]
        self.time = (rng.choice(edges) - rng.randrange(2)) % WEEK_S
        """The kernel's clock cannot be set, so its ruleset is compiled for this time."""
        self.sendable = (
            space.field("time", self.time)
            & space.addresses("source", traffic.usable)
            & space.addresses("destination", destinations)
            & space.field("mac", 1 << 41, (3 << 40) - 1)
            & space.union(map(model.network.arriving, model.network.places))
        )
        """The unicast packets of hosts."""

    # -- the packets

    def only(self, fields):
        """Return a packet as a set. No rule reads the addresses of the other IP version."""
        unused = ("source4", "destination4") if fields["ipv6"] else ("source6", "destination6")
        return self.space.only({name: fields[name] for name in fields.keys() - unused})

    def boundary_packets(self, run):
        """Return the fields of packets at the edges of what each rule decides about."""
        space = self.space
        found = {}
        for shares in (run.accepted_by, run.refused_by, run.translated_by):
            for parts in shares.values():
                decided = space.union(parts) & self.sendable
                for family in (4, 6):
                    if (inside := decided & space.family[family]).satisfiable():
                        for fields in self._around(inside, family):
                            found[tuple(fields.values())] = fields
        return list(found.values())

    def _around(self, inside, family):
        """Yield a packet of a set, and those on both sides of a boundary in each of its fields."""
        space, rng, network = self.space, self.rng, self.model.network
        preferences = [
            space.field("entry", rng.randrange(len(network.entries))),
            space.field("exit", rng.randrange(len(network.places))),
            space.field("protocol", rng.choice([1, 6, 6, 17, 17, 47, 58, 132])),
            *self.model.ordinary[:4],
        ]
        fields = space.example(inside, preferences)
        yield fields
        packet = self.only(fields)
        for name in fields:
            if name in ("ipv6", "time") or name.endswith("6" if family == 4 else "4"):
                continue
            others = packet.exists(space.variables(name))
            spans = list(islice(space.values(inside & others, name), SPANS_MAX))
            first, last = rng.choice(spans)
            possible = self.sendable & others
            for within, beyond in ((first, first - 1), (last, last + 1)):
                if not 0 <= beyond < 1 << len(space.bits[name]):
                    continue
                if (possible & space.field(name, beyond)).satisfiable():
                    yield fields | {name: within}
                    yield fields | {name: beyond}

    # -- the kernel

    @contextmanager
    def kernel(self, site):
        """Yield the sandbox of a gateway, and its tester."""
        with described_sandbox(site, []) as sandbox:
            compiled = compile_policy(site.policy, site.cluster, site.name, when=self.time)
            compiled = with_listable_masks(compiled)
            tables = DryRun(self.document, site.policy, site.cluster, site.name).run(compiled)
            ruleset = make_batch(
                tables, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES
            )
            yield sandbox, PacketTester(sandbox, ruleset)

    def arrival(self, fields):
        way = self.model.network.entries[fields["entry"]].interface
        return Arrival(way, self.model.sample(fields).packet, fields["ttl"])

    def send(self, sandbox, tester, site, packets, arrival_of):
        """Yield the fields of each packet, and its fate."""
        batches = defaultdict(list)
        for fields in packets:
            batches[fields["exit"], fields["mac"]].append(fields)
        for (way_out, mac), batch in sorted(batches.items()):
            if site.has(place := self.model.network.places[way_out]):
                route_remote_addresses(site, place)
            sandbox.other_mac = mac.to_bytes(6)
            yield from zip(batch, tester.fates(list(map(arrival_of, batch))), strict=True)

    # -- the comparisons

    def active(self, more=()):
        """Compare the ACTIVE gateway. Return the fields and the fate of each packet."""
        model = self.model
        packets = [*self.boundary_packets(model.run), *more]
        with self.kernel(model.site) as (sandbox, tester):
            fates = list(self.send(sandbox, tester, model.site, packets, self.arrival))
            if model.site.policy.uplinks:
                self._uplinks(tester, [fields for fields, fate in fates if fate.departures])
        self._judge(model.run, fates, "ACTIVE")
        return fates

    def known_packets(self):
        """Compare further packets, chosen among those about which the model is sure."""
        passed = self.model.run.passed
        self.sendable &= self.space.surely(passed) | self.space.surely(~passed)
        self.active()

    def knows_most(self):
        """Return True if the model has given a definite answer for most compared packets."""
        return self.counts["unknown"] < self.counts["passed"] + self.counts["refused"]

    def with_backup(self):
        """Compare the ACTIVE gateway, and one BACKUP on both ways to it."""
        model = self.model
        backup = self.rng.choice(model.backups)
        site = backup.network.site
        relayed = self.boundary_packets(backup.relayed_run)
        relayed = [each for each in relayed if self.only(each).imp(backup.relayed).valid()]
        direct = self.boundary_packets(backup.direct_run)
        direct = [each for each in direct if self.only(each).imp(backup.direct).valid()]
        hops = {}
        for fields, fate in self.active(relayed):
            if fields in relayed and len(fate.departures) == 1:
                [(packet, ttl)] = fate.departures.items()
                _, segment = model.traffic.gateways[int.from_bytes(packet.dst)]
                hops[tuple(fields.values())] = Arrival(site.device(segment), packet, ttl)
        relayed = [fields for fields in relayed if tuple(fields.values()) in hops]

        def arrival(fields):
            place = model.network.entries[fields["entry"]].place
            return self.arrival(fields)._replace(way=backup.network.devices[place])

        with self.kernel(site) as (sandbox, tester):
            fates = list(self.send(sandbox, tester, site, direct, arrival))
            self._judge(backup.direct_run, fates, "BACKUP")
            sandbox.other_mac = SOME_MAC
            second = tester.fates([hops[tuple(fields.values())] for fields in relayed])
            self._judge(backup.relayed_run, zip(relayed, second, strict=True), "second hop")

    def _judge(self, run, fates, where):
        """Record the packets whose fate in the kernel is not that in the model."""
        space = self.space
        surely = space.surely(run.passed)
        possibly = space.unlisted(run.passed)
        headers = run.headers()
        for fields, fate in fates:
            packet = self.only(fields)
            outcome = "refused"
            if (packet & possibly).satisfiable():
                outcome = "passed" if (packet & surely).satisfiable() else "unknown"
            self.counts.update([outcome, where, f"IPv{6 if fields['ipv6'] else 4}"])
            if not fate.destinations:
                agrees = outcome != "passed" or not fate.certain
            else:
                departures = fate.departures.items()
                agrees = outcome != "refused" and all(
                    self._leaves_as(packet & possibly, headers, *left) for left in departures
                )
            if not agrees:
                self._disagree(fields, f"{outcome} ({where}), but {fate}")

    def _leaves_as(self, packet, headers, left, ttl):
        """Return True if the model allows the headers with which a packet has left."""
        family = 4 if len(left.src) == 4 else 6
        found = {
            f"source{family}": int.from_bytes(left.src),
            f"destination{family}": int.from_bytes(left.dst),
            "ttl": ttl,
        }
        if left.proto in WITH_PORTS:
            found |= {"source_port": left.sport, "port": left.dport}
        for name, number in found.items():
            value = headers[name]
            fitting = packet & value.unknown
            for where, bits in value.numbers():
                if (case := packet & where).satisfiable():
                    fitting |= case & self._having(case, name, bits, number)
            packet = fitting
        return self.space.quiet(packet).satisfiable()

    def _having(self, packet, name, bits, number):
        if bits is self.space.bits[name]:
            return self.space.field(name, number)
        for bit in reversed(bits):
            packet = packet & bit if number & 1 else bit.imp_strict(packet)
            number >>= 1
        return packet

    def _uplinks(self, tester, packets):
        """Compare the interfaces to which packets are routed if `marks` may choose."""
        model, space = self.model, self.space
        way_out = self.rng.randrange(len(model.network.places))
        packets = [fields | {"exit": way_out} for fields in packets]
        packets = [fields for fields in packets if fields["mac"] == int.from_bytes(SOME_MAC)]
        route_by_default(model.site, model.network.places[way_out])
        tester._twin.other_mac = SOME_MAC
        steered = space.union(model.run.steered.values())
        ways = {}
        for place, device in model.network.devices.items():
            routed = model.run.steered[place] | model.run.routed[place] & ~steered
            ways[device] = space.quiet(space.unlisted(routed))
        routes = tester.routes(list(map(self.arrival, packets)))
        for fields, devices in zip(packets, routes, strict=True):
            packet = self.only(fields)
            self.counts["routes"] += bool(devices)
            if not all((packet & ways[device]).satisfiable() for device in devices):
                self._disagree(fields, f"is routed to {devices}")

    def _disagree(self, fields, what):
        model = self.model
        way = model.network.entries[fields["entry"]].interface
        self.wrong.append(f"{model.sample(fields).describe()} on {way}: {what}")


def compare(seed, directory):
    """Compare the random policy of a seed, and count its packets. Raises AssertionError."""
    policies, written = random_policy(seed, directory)
    with (
        mock.patch.object(replay, "TRIES_MAX", TRIES_MAX),
        mock.patch.object(replay, "SampleRuleset", CachingRuleset),
    ):
        comparison = Comparison(policies.rng, *policies.read(written), policies.cluster)
        if seed % 11 == 0 and comparison.model.backups:
            comparison.with_backup()
        else:
            comparison.active()
        # A condition that cannot be known may take most of the first packets.
        for _ in range(KNOWN_ROUNDS_MAX):
            if not comparison.knows_most():
                comparison.known_packets()
    counts = comparison.counts
    assert not comparison.wrong, "\n".join([*comparison.wrong[:5], json.dumps(written)])
    assert all(counts[key] for key in ("passed", "refused", "IPv4", "IPv6")), counts
    # A model that knows nothing would agree with everything.
    assert comparison.knows_most(), counts
    return counts
