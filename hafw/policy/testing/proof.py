"""Prove a policy's tests with the model, or find a packet that breaks them. Shell.

A test is about the same senders and receivers as its samples (`hafw.policy.testing.samples`), but
here it is about every address, protocol and port of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, cached_property
from itertools import chain, product
from typing import NamedTuple

from hafw.base.flow import IPPROTO_ICMP, IPPROTO_ICMPV6
from hafw.config.model import ClusterConfig
from hafw.policy.model.gateway import Deciders, GatewayModel, gateway_models
from hafw.policy.model.interpreter import BUILT_IN, NO_RULE, Run
from hafw.policy.model.space import OverBudgetError, Packets, within_budget
from hafw.policy.model.state import ICMP_REQUESTS
from hafw.policy.schema.expectations import PolicyTest
from hafw.policy.schema.model import Policy
from hafw.policy.testing.ranges import (
    EVERYTHING,
    FAMILIES,
    common,
    of_ports,
    of_values,
    union,
    without,
)
from hafw.policy.testing.samples import Alternatives, End, Sampler, applies, sender_macs
from hafw.policy.testing.traffic import GATEWAYS, SiteTraffic, of_networks
from hafw.policy.trace.packets import TTL

_NO_FLOWS = without(
    union([of_ports(IPPROTO_ICMP), of_ports(IPPROTO_ICMPV6), of_ports("igmp")]), ICMP_REQUESTS
)
"""What an `accepted` test without services is not about."""


class Proof(NamedTuple):
    """What the model says about a test: proven, broken, or neither.

    `example` is a packet that breaks the test, or may. `reason` says what happens to that packet,
    or why the test cannot be proven.
    """

    is_proven: bool = False
    is_broken: bool = False
    example: Alternatives = ()
    reason: str = ""


def prove_tests(policy: Policy, cluster: ClusterConfig) -> list[Proof]:
    """Return what the model says about each test of a policy."""
    proofs: list[Proof] = []
    try:
        with within_budget():
            models = gateway_models(policy, cluster)
            provers = list(_provers(models))
            for number in range(len(policy.tests)):
                found = chain.from_iterable(prover.parts(number) for prover in provers)
                proofs.append(_worst(found))
    except OverBudgetError as error:
        untried = Proof(reason=f"cannot be proven, because the policy is too large: {error}")
        proofs += [untried] * (len(policy.tests) - len(proofs))
    return proofs


def _provers(models: list[GatewayModel]) -> Iterator[_Prover]:
    """Yield a prover for each gateway and each kind of MAC."""
    space = models[0].space
    traffic = models[0].traffic
    kinds = sender_macs(traffic.policy)
    mac = space.bits["mac"]
    senders = [(traffic, ~space.within(mac, of_values(chain.from_iterable(kinds))))]
    for kind in kinds:
        named = SiteTraffic(traffic.policy, traffic.cluster, kind[-1])
        senders.append((named, space.within(mac, of_values(kind))))
    for site, macs in senders:
        sampler = Sampler(site)
        yield from (_Prover(model, sampler, macs) for model in models)


def _worst(parts: Iterator[Proof]) -> Proof:
    """Return the result of a test from those of its parts. Without any, it is not proven."""
    worst = None
    for part in parts:
        if part.is_broken:
            return part
        if worst is None or worst.is_proven or (part.example and not worst.example):
            worst = part
    return worst or Proof(reason="is about no packet that reaches a gateway")


class _Prover:
    """The proofs for one gateway, and for the senders with one kind of MAC."""

    def __init__(self, model: GatewayModel, sampler: Sampler, macs: Packets) -> None:
        self._model = model
        self._space = model.space
        self._site = model.traffic
        self._sampler = sampler
        self._macs = macs
        self._arriving = cache(model.network.arriving)

    def parts(self, number: int) -> Iterator[Proof]:
        """Yield the result for each part of a test that has packets."""
        test = self._site.policy.tests[number]
        services = self._services(test) & self._during(test)
        ends = self._sampler.ends(number)
        parts = ((pair, self._packets(number, *pair) & services) for pair in ends)
        if test.expect == "accepted":
            for (senders, receivers), packets in parts:
                packets &= ~self._not_meant(test, receivers, packets)
                if packets.satisfiable():
                    yield self._accepted(number, packets, senders, receivers)
        elif (packets := self._space.union(packets for _, packets in parts)).satisfiable():
            yield self._refused(test, packets)

    def _during(self, test: PolicyTest) -> Packets:
        """Return the packets at the times of a test."""
        return self._space.within(self._space.bits["time"], test.times)

    def _services(self, test: PolicyTest) -> Packets:
        """Return the packets of a test's services. Nobody expects hafw's own ports to be open."""
        site = self._site
        if test.expect == "refused":
            return self._space.services(site.every_service(test))
        named = site.traffic_of(test).services
        if named == EVERYTHING:
            named = without(named, _NO_FLOWS)
        cluster = site.cluster
        ports = cluster.lease.port, cluster.sync.port, cluster.sync.snapshot_port
        own = of_values(
            (*ports, cluster.raft.port, cluster.self_test.port, cluster.self_test.probe_port)
        )
        others = without(named, union([of_ports("tcp", own), of_ports("udp", own)]))
        return self._space.services(others or named) & self._space.field("ttl", TTL)

    def _packets(self, number: int, senders: End, receivers: End) -> Packets:
        """Return the packets between two ends, except those of a test's exceptions."""
        space = self._space
        space.check_time()
        gateway = self._model.site
        families = self._sampler.families
        destinations = receivers.addresses
        if receivers.places == (GATEWAYS,):
            owners = self._site.gateways.items()
            near = of_values(address for address, (_, place) in owners if gateway.has(place))
            destinations = common(destinations, near)
        exceptions = self._sampler.exceptions(number)
        ways = []
        for way_in, way_out in product(senders.places, receivers.places):
            sources = common(senders.addresses, common(families[way_in], families[way_out]))
            packets = self._model.network.remote_behind(way_in if way_out == GATEWAYS else way_out)
            packets &= space.addresses("source", sources) & self._macs
            packets &= space.addresses("destination", destinations)
            packets &= self._arriving(way_in)
            for test, traffic in exceptions:
                if applies(traffic.from_places, [way_in]) and applies(
                    traffic.to_places, [way_out]
                ):
                    excepted = space.addresses("source", traffic.sources)
                    excepted &= space.addresses("destination", traffic.destinations)
                    excepted &= self._during(test)
                    packets &= ~(excepted & space.services(self._site.every_service(test)))
            ways.append(packets)
        return space.union(ways)

    # -- expect: refused

    def _refused(self, test: PolicyTest, packets: Packets) -> Proof:
        """Prove that no packet of a set passes. What a gateway itself needs does not count."""
        model = self._model
        runs = {"": model.run}
        for backup in model.backups:
            if (packets & backup.direct).satisfiable():
                runs[f" on {backup.name}"] = backup.direct_run
        return _worst(self._refused_in(test, packets, *named) for named in runs.items())

    def _refused_in(self, test: PolicyTest, packets: Packets, where: str, run: Run) -> Proof:
        """Do the work of `_refused` for one gateway, which `where` names if it is a BACKUP."""
        model = self._model
        space = self._space
        holes = packets & run.passed
        if holes.satisfiable():
            holes &= ~(space.union(run.accepted_by.get(BUILT_IN, ())) & run.local)
            holes &= self._arrives(test, run)
        if not holes.satisfiable():
            return Proof(is_proven=True)
        if (sure := space.surely(holes)).satisfiable():
            sample, packet = model.example(sure)
            rule = next((name for name, _ in Deciders(space, run.accepted_by).among(packet)), "")
            reason = f"{sample.describe()} is accepted by {rule or 'a rule of hafw'}{where}"
            return Proof(is_broken=True, example=(sample,), reason=reason)
        likely = space.unlisted(holes)
        sample, packet = model.example(likely if likely.satisfiable() else holes)
        return Proof(example=(sample,), reason=self._doubt(holes & packet))

    def _arrives(self, test: PolicyTest, run: Run) -> Packets:
        """Return all packets but those that a redirect takes away from the zones of a test."""
        space = self._space
        site = self._site
        if test.destination or not test.to:
            return space.all
        places = site.places(test.to)
        gateways = of_values(site.gateways)
        targets = [site.hosts[place] for place in places - {GATEWAYS}]
        targets.append(gateways if GATEWAYS in places else ())
        targets.append(() if places.isdisjoint(site.outside) else site.remote)
        changed = run.state.translated & ~run.state.keeps_destination()
        is_addressed = space.addresses("destination", gateways)
        is_there = run.state.addressed("destination", union(targets))
        return is_addressed | ~changed | is_there | run.escaped

    def _doubt(self, outcomes: Packets) -> str:
        """Return the words for the unknown conditions that decide about one packet."""
        origins = [unknown.origin for unknown in self._space.doubts(outcomes)]
        culprit = next(filter(None, origins), "a rule of hafw")
        return f"cannot be proven, because of {culprit}"

    # -- expect: accepted

    def _accepted(self, number: int, packets: Packets, senders: End, receivers: End) -> Proof:
        """Prove that each packet of a set passes on one of the ways between two ends."""
        model = self._model
        space = self._space
        free = ["entry", "exit"]
        is_to_any_gateway = receivers.places == (GATEWAYS,)
        is_to_any_gateway &= not self._site.policy.tests[number].destination
        if is_to_any_gateway:
            free += ["destination4", "destination6"]
            packets &= ~self._forwarded_in_other_family(packets)
        ways = space.variables(*free)
        passed = self._arrived(packets, ways)
        passing = space.surely(packets & passed)
        possible = space.possibly(space.unlisted(packets & passed))
        hopeless = packets & ~possible.exists(ways)
        test = self._site.policy.tests[number]
        if not (test.source or test.destination or is_to_any_gateway) and hopeless.satisfiable():
            hopeless &= ~self._refused_by_hafw  # Only samples tell whether that is a usual packet.
            if not hopeless.satisfiable():
                return Proof(reason="cannot be proven, because of a rule of hafw")
        if is_broken := hopeless.satisfiable():
            sample, packet = model.example(hopeless)
            reason = f"{sample.describe()} does not pass: {self._refusal(packet)}"
        elif (doubtful := packets & ~passing.exists(ways)).satisfiable():
            sample, packet = model.example(doubtful)
            reason = self._doubt(space.unlisted(passed & packet))
        else:
            outbound = packets & self._outbound
            if not outbound.satisfiable():
                return Proof(is_proven=True)
            way_out = space.variables("exit")
            chosen = space.unlisted(model.by_default_route(passed & outbound.exists(way_out)))
            passing &= ~(outbound & self._for_some_default(~space.surely(chosen)))
            possible &= ~(outbound & self._for_some_default(~space.possibly(chosen)))
            if not (doubtful := packets & ~passing.exists(ways)).satisfiable():
                return Proof(is_proven=True)
            hopeless = packets & ~possible.exists(ways)
            is_broken = hopeless.satisfiable()
            sample, packet = model.example(hopeless if is_broken else doubtful)
            reason = self._doubt(chosen & packet.exists(way_out))
            if is_broken:
                reason = f"{sample.describe()} does not pass on another uplink that it can take"
        example = self._sampler.alternatives(number, sample, senders, receivers)
        return Proof(is_broken=is_broken, example=example, reason=reason)

    def _arrived(self, packets: Packets, ways: Packets) -> Packets:
        """Return the packets that pass all gateways on their way.

        The BACKUPs are left out if each of `packets` has another way that surely passes.
        """
        model = self._model
        space = self._space
        to_backups = space.union(backup.direct | backup.relayed for backup in model.backups)
        passed = model.passed & ~to_backups
        if not (packets & to_backups).satisfiable():
            return passed
        needed = packets & ~space.surely(packets & passed).exists(ways)
        for backup in model.backups:
            if (needed & backup.direct).satisfiable():
                passed |= backup.direct_run.passed
            if (needed & backup.relayed & model.passed).satisfiable():
                passed |= backup.relayed_run.passed
        return passed

    def _refusal(self, packet: Packets) -> str:
        """Return the words for the rule that refuses a packet."""
        model = self._model
        run = model.run
        where = ""
        for backup in model.backups:
            if (packet & backup.direct).satisfiable():
                run, where = backup.direct_run, f" on {backup.name}"
            elif (packet & backup.relayed & model.passed).satisfiable():
                run, where = backup.relayed_run, f" on {backup.name}"
        refusing = Deciders(self._space, run.refused_by).among(packet)
        rule = next((origin for origin, _ in refusing), "")
        why = "no rule accepts it" if rule in (BUILT_IN, NO_RULE) else f"{rule} refuses it"
        return why + where

    def _not_meant(self, test: PolicyTest, receivers: End, packets: Packets) -> Packets:
        """Return those of some packets that only look like those of an `accepted` test.

        The site's own addresses are not remote ones, and a mapped network's hosts
        do not include the gateways.
        """
        space = self._space
        site = self._site
        state = self._model.run.state
        nat = site.policy.nat
        found = space.none
        if not test.source:
            inside = of_networks(netmap.inside for _, netmap in nat.maps)
            found |= space.addresses("source", common(inside, site.remote))
            if (packets & self._never_admitted).satisfiable():
                found |= self._never_admitted & self._refused_by_hafw  # They are forged.
        if receivers.places == (GATEWAYS,):
            return found
        mapped = space.addresses("destination", of_networks(m.outside for _, m in nat.maps))
        if not test.destination:
            forwarded = union(site.addresses(dnat.destination or ()) for dnat in nat.dnat)
            translated = space.possibly(state.translated)
            return found | mapped | space.addresses("destination", forwarded) & translated
        to_no_host = space.possibly(mapped & state.addressed("destination", site.reserved))
        is_network = any(first < last for first, last in site.addresses(test.destination))
        return found | to_no_host if is_network else found

    @cached_property
    def _never_admitted(self) -> Packets:
        """The packets from remote addresses that hafw never takes, such as those of its links."""
        space = self._space
        model = self._model
        taken = space.possibly(model.run.admitted).exists(
            space.variables(*(space.bits.keys() - {"entry", "ipv6", "source4", "source6"}))
        )
        return ~taken & space.addresses("source", self._site.remote)

    @cached_property
    def _refused_by_hafw(self) -> Packets:
        """The packets that a built-in rule surely refuses on their way through the gateway."""
        return self._space.surely(self._model.refused.of(BUILT_IN))

    def _forwarded_in_other_family(self, packets: Packets) -> Packets:
        """Return the packets to ports that are forwarded, but only in the other IP version."""
        space = self._space
        rest = space.variables(*(space.bits.keys() - {"protocol", "port"}))
        translated = space.possibly(self._model.run.state.translated)
        working = space.possibly(packets & translated & self._model.passed)
        return space.union(
            space.family[family]
            & (working & ~space.family[family]).exists(rest)
            & ~(translated & space.family[family]).exists(rest)
            for family in (4, 6)
        )

    @cached_property
    def _internet(self) -> Packets:
        """The packets whose `exit` leads to the Internet in their IP version, among several."""
        space = self._space
        ways = []
        for version, family in FAMILIES.items() if self._site.policy.uplinks else ():
            places = list(filter(self._model.site.has, self._site.internet(family)))
            if len(places) > 1:
                exits = space.union(map(self._model.network.remote_behind, places))
                entrances = space.union(map(self._model.network.entering, places))
                ways.append(space.family[version] & exits & ~entrances)
        return space.union(ways)

    @cached_property
    def _outbound(self) -> Packets:
        """The packets for which an uplink is chosen."""
        return self._internet & self._space.addresses("destination", self._site.remote)

    def _for_some_default(self, packets: Packets) -> Packets:
        """Return the packets that are in a set for one of the default routes that they may meet.

        A test about a way that is no uplink says that the default route leads there.
        """
        space = self._space
        segments = (uplink.segment for uplink in self._site.policy.uplinks.values())
        by_uplink = space.union(map(self._model.network.remote_behind, segments))
        return by_uplink.ite((packets & self._internet).exists(space.variables("exit")), packets)
