"""Run a policy's tests, and explain each failure. Shell.

A test that the model proves (`hafw.policy.testing.proof`) needs no packets. For any other, the
model's example and the test's samples go through one sandbox for each kind of gateway, and the
kernel decides. A sample for a BACKUP goes through a sandbox of that gateway too, if it gets there
directly or must be accepted. Only if a test fails, one more sandbox traces one of its packets.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from hafw.base.errors import ConfigError, ConfigProblem, HafwError
from hafw.base.flow import Tuple
from hafw.base.human import first_few
from hafw.config.document import Document, locate
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.expectations import PolicyTest
from hafw.policy.schema.model import Policy
from hafw.policy.testing.examples import frame_mac, other_devices, sandbox_ruleset
from hafw.policy.testing.network import (
    described_sandbox,
    route_by_default,
    route_remote_addresses,
    ways_in,
)
from hafw.policy.testing.proof import Proof, prove_tests
from hafw.policy.testing.ranges import FAMILIES, address_of, common, contains
from hafw.policy.testing.samples import Alternatives, Sample, Sampler, endpoint, sender_macs
from hafw.policy.testing.traffic import GATEWAYS, SiteTraffic, distinct_gateways
from hafw.policy.trace.follow import PacketTrace, PacketTracer
from hafw.policy.trace.packets import build
from hafw.policy.trace.replay import Arrival, PacketTester

SAMPLES_MAX = 250_000
_ADVICE = {
    "refused": "refuse this traffic in an earlier rule; if it may pass, take it out of the test",
    "accepted": "accept this traffic in a rule; if it need not pass, take it out of the test",
}


class _Outcome(NamedTuple):
    """What a gateway did with a sample. `reached` has its destinations after NAT, if it passed.

    `departures` are the packets that left, with their TTLs. `passed_by` is the gateway that has
    forwarded the sample to this one, if any. `hint` says why a packet takes this way.
    """

    sample: Sample
    node: str
    arrival: Arrival
    reached: frozenset[int] = frozenset()
    certain: bool = True
    departures: tuple[tuple[Tuple, int], ...] = ()
    passed_by: str = ""
    hint: str | None = None


class PassedTests(NamedTuple):
    """How many tests are proven, how many packets the others took, and a note for each of them."""

    proven: int = 0
    samples: int = 0
    notes: tuple[str, ...] = ()

    @property
    def summary(self) -> str:
        """The result in a few words."""
        sampled = f", {len(self.notes)} passed with {self.samples} samples" if self.notes else ""
        return f"{self.proven} proven{sampled}"


def run_tests(document: Document, policy: Policy, cluster: ClusterConfig) -> PassedTests:
    """Prove a policy's tests, or else try them with packets.

    Raises `FailedTestsError` if a test fails, and `UntriedTestsError` if some need a sandbox that
    cannot be built.
    """
    if not policy.tests:
        return PassedTests()
    proofs = prove_tests(policy, cluster)
    run = _TestRun(document, policy, cluster)
    planned = run.plan(proofs)
    if not planned:
        return PassedTests(len(proofs))
    try:
        samples = run.run(planned)
    except FailedTestsError:
        raise
    except (HafwError, OSError) as error:
        if problems := run.disproven(proofs):
            raise FailedTestsError(document.file, problems) from None
        reasons = (f"tests.{number} {proofs[number].reason}" for number in planned)
        raise UntriedTestsError(
            f"{first_few(list(reasons))}; packets need root: {error}"
        ) from None
    notes = []
    for number in planned:
        proof = proofs[number]
        if proof.is_broken:
            notes.append(
                f"tests.{number} passed with packets, although hafw's model says that "
                f"{proof.reason}; please report this bug"
            )
        else:
            notes.append(f"tests.{number} {proof.reason}, so it was only tried with samples")
    return PassedTests(len(proofs) - len(planned), samples, tuple(notes))


class UntriedTestsError(HafwError):
    """Tests that are neither proven nor broken, on a machine that cannot send them packets."""


class FailedTestsError(ConfigError):
    """A policy with tests that fail, or that have no samples or too many."""


class _TestRun:
    """One run of all tests of a policy."""

    def __init__(self, document: Document, policy: Policy, cluster: ClusterConfig) -> None:
        self._document = document
        self._policy = policy
        self._cluster = cluster
        self._site = SiteTraffic(policy, cluster)
        self._outcomes: dict[Sample, list[_Outcome]] = defaultdict(list)
        self._obstacles: dict[Sample, _Outcome] = {}
        """What stops a real packet, although the sample has passed a gateway."""
        self._time = 0
        """The time of the week for which the sandboxes' rulesets are compiled."""
        self._other_devices = other_devices(policy)

    def run(self, planned: dict[int, list[Alternatives]]) -> int:
        """Send the samples of some tests, and return their number. Raises FailedTestsError."""
        by_time: dict[int, dict[int, list[Alternatives]]] = defaultdict(lambda: defaultdict(list))
        for number, cases in planned.items():
            for alternatives in cases:
                by_time[alternatives[0].time or 0][number].append(alternatives)
        count = 0
        for time, at_that_time in by_time.items():
            self._time = time
            count += self._run_at_one_time(at_that_time)
        return count

    def _run_at_one_time(self, planned: dict[int, list[Alternatives]]) -> int:
        """Do the work of `run` for samples that have the same time of the week."""
        samples: dict[Sample, None] = {}
        for cases in planned.values():
            for alternatives in cases:
                samples.update(dict.fromkeys(alternatives))
        wanted: list[Alternatives] = []
        for number, cases in planned.items():
            wanted += cases if self._policy.tests[number].expect == "accepted" else []
        for gateway in distinct_gateways(self._policy, self._cluster):
            self._send(gateway, samples, set().union(*wanted))
        self._follow_to_other_gateways(wanted)
        self._send_to_backups(samples, set().union(*wanted))
        problems = {}
        failures = {}
        for number, cases in planned.items():
            test = self._policy.tests[number]
            results = list(filter(None, map(self._outcomes_of, cases)))
            find = self._wrongly_accepted if test.expect == "refused" else self._wrongly_refused
            if not results:
                problems[number] = self._problem(number, "no gateway connects these zones")
            elif failure := find(test, results):
                failures[number] = failure
        for node in {found.node for found in failures.values()}:
            own = {key: found for key, found in failures.items() if found.node == node}
            problems |= self._explain(GatewayView(self._policy, self._cluster, node), own)
        if problems:
            raise FailedTestsError(self._document.file, [problems[n] for n in sorted(problems)])
        return len(samples)

    def _problem(self, number: int, message: str, hint: str | None = None) -> ConfigProblem:
        """Return a problem at the line of a test."""
        if comment := self._policy.tests[number].comment:
            message = f"{comment}: {message}"
        return locate(self._document, ("tests", number), message, hint)

    def disproven(self, proofs: list[Proof]) -> list[ConfigProblem]:
        """Return a problem for each test that the model has found to be broken."""
        expected = [test.expect for test in self._policy.tests]
        return [
            self._problem(number, f"expected {expect}, but {proof.reason}", _ADVICE[expect])
            for number, (expect, proof) in enumerate(zip(expected, proofs, strict=True))
            if proof.is_broken
        ]

    def plan(self, proofs: list[Proof]) -> dict[int, list[Alternatives]]:
        """Return the samples of each unproven test. Raises FailedTestsError."""
        macs = [kind[-1] for kind in sender_macs(self._policy)]
        sites = [self._site, *(SiteTraffic(self._policy, self._cluster, mac) for mac in macs)]
        samplers = list(map(Sampler, sites))
        planned = {}
        problems = []
        count = 0
        for number, test in enumerate(self._policy.tests):
            proof = proofs[number]
            cases = dict.fromkeys([proof.example] if proof.example else [])
            needed = () if proof.is_proven else samplers
            for alternatives in chain.from_iterable(each.samples(number) for each in needed):
                count += 0 if alternatives in cases else len(alternatives)
                cases[alternatives] = None
                if count > SAMPLES_MAX:
                    message = f"the tests up to here need more than {SAMPLES_MAX:,} samples"
                    problem = self._problem(number, message, "name zones, addresses or ports")
                    raise FailedTestsError(self._document.file, [problem])
            named = [*(test.source or ()), *(test.destination or ())]
            named = [entry for entry in named if not self._policy.macs_in([entry])]
            if empty := [entry for entry in named if not self._site.addresses([entry])]:
                hint = "tests do not see live entries, so name addresses instead"
                problems.append(self._problem(number, f"{empty[0]} has no samples", hint))
            elif not (cases or proof.is_proven):
                hint = (
                    "its addresses must be of hosts in its zones and of one family, and narrower "
                    "tests must leave some traffic"
                )
                problems.append(self._problem(number, "has no samples", hint))
            if not proof.is_proven:
                planned[number] = list(cases)
        if problems:
            raise FailedTestsError(self._document.file, problems)
        return planned

    def _ruleset(self, node: str, *, merged: bool) -> bytes:
        """Return the transaction that loads the policy. The thread must be in the sandbox."""
        site = GatewayView(self._policy, self._cluster, node)
        return sandbox_ruleset(self._document, site, merged=merged, time=self._time)

    def _way_out(self, gateway: GatewayView, sample: Sample) -> str | None:
        """Return where to route remote addresses for a sample; None if it cannot arrive here."""
        if not gateway.has(sample.from_place):
            return None
        if sample.to_place != GATEWAYS:
            return sample.to_place if gateway.has(sample.to_place) else None
        owner, segment = self._site.gateways[sample.destination]
        is_known = owner in gateway.groups or owner in self._cluster.nodes
        return sample.from_place if is_known and gateway.has(segment) else None

    def _send(self, gateway: GatewayView, samples: Iterable[Sample], wanted: set[Sample]) -> None:
        """Send the samples through a sandbox of one gateway, and record the outcomes.

        `wanted` are the samples that must be accepted.
        """
        by_way_out = defaultdict(list)
        for sample in samples:
            if place := self._way_out(gateway, sample):
                by_way_out[place, sample.mac].append(sample)
        with described_sandbox(gateway, self._other_devices) as sandbox:
            tester = PacketTester(sandbox, self._ruleset(gateway.name, merged=True))
            for (place, mac), batch in by_way_out.items():
                sandbox.other_mac = frame_mac(mac)
                route_remote_addresses(gateway, place)
                unsent = []
                for sample in batch:
                    packet = sample.packet
                    for way in ways_in(sandbox, gateway, sample, packet):
                        arrival = Arrival(way, packet, sample.ttl)
                        unsent.append(_Outcome(sample, gateway.name, arrival))
                outcomes = list(_tested(tester, unsent))
                for outcome in outcomes:
                    self._outcomes[outcome.sample].append(outcome)
                passed = [found for found in outcomes if found.reached and found.sample in wanted]
                for internet, outbound in self._outbound(gateway, passed).items():
                    self._follow_marks(gateway, tester, outbound, internet)

    def _outbound(
        self, gateway: GatewayView, passed: list[_Outcome]
    ) -> dict[tuple[str, ...], list[_Outcome]]:
        """Return the outcomes for which an uplink is chosen, by the places to choose from."""
        found = defaultdict(list)
        for family in FAMILIES.values() if self._policy.uplinks else ():
            internet = tuple(filter(gateway.has, self._site.internet(family)))
            remote = common(self._site.remote, family)
            for outcome in passed if len(internet) > 1 else ():
                sample = outcome.sample
                leaves = sample.to_place in internet and sample.from_place not in internet
                if leaves and contains(remote, sample.destination):
                    found[internet].append(outcome)
        return found

    def _follow_marks(
        self,
        gateway: GatewayView,
        tester: PacketTester,
        passed: list[_Outcome],
        internet: tuple[str, ...],
    ) -> None:
        """Record an obstacle for each sample that really takes an uplink on which it is refused.

        The samples have passed on their way to one of the places in `internet`. All uplinks are
        up. A flow without an uplink follows the machine's default route, which is not known here.
        """
        tried = passed[0].sample.to_place
        is_uplink = any(uplink.segment == tried for uplink in self._policy.uplinks.values())
        routes = []
        for default in internet if is_uplink else [tried]:
            route_by_default(gateway, default)
            routes.append(tester.routes([outcome.arrival for outcome in passed]))
        for place in sorted(set(internet) - {tried}):
            device = gateway.egress_device(place)
            unsent = []
            for outcome, *devices in zip(passed, *routes, strict=True):
                if all(device in found for found in devices):
                    unsent.append(outcome._replace(hint=f"`marks` sends it to {place}"))
                elif any(device in found for found in devices):
                    hint = f"the default route may lead to {place}; choose an uplink in `marks`"
                    unsent.append(outcome._replace(hint=hint))
            route_remote_addresses(gateway, place)
            for outcome in _tested(tester, unsent):
                if not outcome.reached:
                    diverted = outcome.sample._replace(to_place=place)
                    self._obstacles[outcome.sample] = outcome._replace(sample=diverted)

    def _follow_to_other_gateways(self, wanted: list[Alternatives]) -> None:
        """Record an obstacle for each sample that is forwarded to a gateway which refuses it."""
        unsent: dict[str, dict[str, list[_Outcome]]] = defaultdict(lambda: defaultdict(list))
        for alternatives in wanted:
            passed = [outcome for outcome in self._outcomes_of(alternatives) if outcome.reached]
            next_hops = list(map(self._at_next_gateway, passed))
            if len(alternatives) == 1 or all(next_hops):
                for hop in filter(None, next_hops):
                    unsent[hop.node][hop.sample.from_place].append(hop)
        for node, by_place in unsent.items():
            gateway = GatewayView(self._policy, self._cluster, node)
            with described_sandbox(gateway, self._other_devices) as sandbox:
                tester = PacketTester(sandbox, self._ruleset(node, merged=True))
                for hops in by_place.values():
                    route_remote_addresses(gateway, self._remote_place(gateway, hops[0]))
                    for outcome in _tested(tester, hops):
                        if not outcome.reached:
                            self._obstacles[outcome.sample] = outcome

    def _send_to_backups(self, samples: Iterable[Sample], wanted: set[Sample]) -> None:
        """Send the samples for a BACKUP's address on their own segment straight to that BACKUP."""
        unsent: dict[str, dict[int, list[_Outcome]]] = defaultdict(lambda: defaultdict(list))
        for sample in filter(self._is_direct, samples):
            node, segment = self._site.gateways[sample.destination]
            tried = {outcome.node for outcome in self._outcomes[sample]}
            if node in self._cluster.nodes and tried and node not in tried:
                device = self._cluster.nodes[node].segments[segment].device
                arrival = Arrival(device, sample.packet, sample.ttl)
                unsent[node][sample.mac].append(_Outcome(sample, node, arrival))
        for node, by_mac in unsent.items():
            gateway = GatewayView(self._policy, self._cluster, node)
            with described_sandbox(gateway, self._other_devices) as sandbox:
                tester = PacketTester(sandbox, self._ruleset(node, merged=True))
                for mac, batch in by_mac.items():
                    sandbox.other_mac = frame_mac(mac)
                    route_remote_addresses(gateway, batch[0].sample.from_place)
                    for outcome in _tested(tester, batch):
                        self._outcomes[outcome.sample].append(outcome)
                        if outcome.sample in wanted and not outcome.reached:
                            self._obstacles.setdefault(outcome.sample, outcome)

    def _at_next_gateway(self, outcome: _Outcome) -> _Outcome | None:
        """Return the arrival of a sample at another gateway, if it has left only for those."""
        hop = None
        for packet, ttl in outcome.departures:
            node, segment = self._site.gateways.get(int.from_bytes(packet.dst), ("", ""))
            if node == outcome.node or node not in self._cluster.nodes:
                return None
            arrival = Arrival(self._cluster.nodes[node].segments[segment].device, packet, ttl)
            hop = _Outcome(outcome.sample, node, arrival, passed_by=outcome.node)
        return hop

    def _remote_place(self, gateway: GatewayView, outcome: _Outcome) -> str:
        """Return where a gateway must route remote addresses to repeat an outcome."""
        if not outcome.passed_by:
            return self._way_out(gateway, outcome.sample) or ""
        place = outcome.sample.from_place
        return place if gateway.has(place) else next(iter(gateway.segments))

    def _outcomes_of(self, alternatives: Alternatives) -> list[_Outcome]:
        """Return the outcomes of some samples on all gateways and interfaces."""
        found = []
        for sample in alternatives:
            found += self._outcomes[sample]
        return found

    def _wrongly_accepted(
        self, test: PolicyTest, results: list[list[_Outcome]]
    ) -> _Outcome | None:
        """Return an outcome that contradicts `expect: refused`."""
        for outcomes in results:
            for outcome in outcomes:
                arrives = any(self._arrives(test, outcome.sample, to) for to in outcome.reached)
                if arrives or not outcome.certain:
                    return outcome
        return None

    def _arrives(self, test: PolicyTest, sample: Sample, reached: int) -> bool:
        """Return False if a redirect has taken a sample away from the zones of a test."""
        is_addressed = sample.to_place == GATEWAYS or test.destination or not test.to
        if is_addressed or reached == sample.destination:
            return True
        site = self._site
        places = site.places(test.to)
        if reached in site.gateways:
            return GATEWAYS in places
        if contains(site.remote, reached):
            return not places.isdisjoint(site.outside)
        return any(contains(site.hosts[place], reached) for place in places - {GATEWAYS})

    def _wrongly_refused(self, test: PolicyTest, results: list[list[_Outcome]]) -> _Outcome | None:
        """Return an outcome that contradicts `expect: accepted`."""
        for outcomes in results:
            passed = [outcome.sample for outcome in outcomes if outcome.reached]
            if passed and all(sample in self._obstacles for sample in passed):
                return self._obstacles[passed[0]]
            if not passed:
                sample = outcomes[0].sample
                if test.destination or not self._is_for_other_family(sample, results):
                    on_segments = (o for o in outcomes if self._is_direct(o.sample))
                    return next(on_segments, outcomes[0])
        return None

    def _is_direct(self, sample: Sample) -> bool:
        """Return True if a sample is addressed to a gateway on the segment where it arrives."""
        _, segment = self._site.gateways.get(sample.destination, ("", ""))
        return segment == sample.from_place

    def _is_for_other_family(self, sample: Sample, results: list[list[_Outcome]]) -> bool:
        """Return True if a sample's port is forwarded only in the other, tested family."""
        if sample.to_place != GATEWAYS:
            return False
        families = self._site.forwarded_families(sample.service)
        if not families or address_of(sample.source).version in families:
            return False
        for outcomes in results:
            for outcome in outcomes:
                is_forwarded = outcome.reached - {outcome.sample.destination}
                if is_forwarded and outcome.sample.to_place == GATEWAYS:
                    return True
        return False

    def _explain(
        self, gateway: GatewayView, failures: dict[int, _Outcome]
    ) -> dict[int, ConfigProblem]:
        """Trace the packet of each failed test, and return the problems by the tests' numbers."""
        problems = {}
        with described_sandbox(gateway, self._other_devices) as sandbox:
            ruleset = self._ruleset(gateway.name, merged=False)
            ways = [outcome.arrival.way for outcome in failures.values()]
            tracer = PacketTracer(sandbox, ruleset, self._document, self._policy.nft_text, ways)
            for number, outcome in failures.items():
                sample = outcome.sample
                route_remote_addresses(gateway, self._remote_place(gateway, outcome))
                sandbox.other_mac = frame_mac(sample.mac)
                way, sent, ttl = outcome.arrival
                trace = tracer.trace(way, build(sent, ttl=ttl))
                fate = f"is {trace.verdict}: {trace.why}"
                if not (trace.passes or trace.verdict == "taken"):
                    if outcome.reached:
                        fate = f"passes when a limit, a time or the like differs; now it {fate}"
                    elif not outcome.certain:
                        fate = "meets too many limits and random choices to try them all"
                test = self._policy.tests[number]
                hint = None
                if outcome.passed_by:
                    fate = f"is forwarded to {outcome.node} as a BACKUP, where it {fate}"
                    hint = f"use the address of {outcome.node} on the sender's own segment"
                elif test.expect == "accepted":
                    fate = self._translation(sample, trace) + fate
                    hint = outcome.hint or self._hint(test, sample, trace)
                packet = sample.describe(self._places(test, sample, trace))
                message = f"expected {test.expect}, but {packet} {fate}"
                problems[number] = self._problem(number, message, hint or _ADVICE[test.expect])
        return problems

    def _places(self, test: PolicyTest, sample: Sample, trace: PacketTrace) -> str:
        """Return the words for where a sample comes from, and where it is addressed to."""
        if sample.to_place == GATEWAYS:
            return f"{sample.from_place} to self"
        address = address_of(sample.destination)
        is_mapped = any(address in rule.outside for _, rule in self._policy.nat.maps)
        if not test.to and (is_mapped or trace.left.dst != address.packed):
            return f"from {sample.from_place}"
        return f"{sample.from_place} to {sample.to_place}"

    def _translation(self, sample: Sample, trace: PacketTrace) -> str:
        """Return the words that say where DNAT has sent a sample, or "" if it has not."""
        packet = trace.left
        if (packet.dst, packet.dport) == (sample.packet.dst, sample.packet.dport):
            return ""
        destination = int.from_bytes(packet.dst)
        target = endpoint(packet.proto, destination, packet.dport)
        for place, hosts in self._site.hosts.items():
            if contains(hosts, destination):
                return f"is translated to {target} ({sample.from_place} to {place}) and "
        return f"is translated to {target} and "

    def _hint(self, test: PolicyTest, sample: Sample, trace: PacketTrace) -> str | None:
        """Return what may be missing for a sample that should have been accepted."""
        if test.destination and trace.left.dst == sample.packet.dst:
            address = address_of(sample.destination)
            maps = {path: rule for path, rule in self._policy.nat.maps if address in rule.outside}
            if maps and not any(sample.from_place in rule.on for rule in maps.values()):
                path = next(iter(maps))
                places = ", ".join([*maps[path].on, sample.from_place])
                return f"to translate it, give {path} `on: [{places}]`"
        if test.source and not test.from_ and contains(self._site.remote, sample.source):
            return f"if this sender is not behind {sample.from_place}, name its zone in `from`"
        return None


def _tested(tester: PacketTester, unsent: list[_Outcome]) -> Iterator[_Outcome]:
    """Send the packets of some blank outcomes, and yield the outcomes with their results."""
    fates = tester.fates([outcome.arrival for outcome in unsent])
    for outcome, fate in zip(unsent, fates, strict=True):
        yield outcome._replace(
            reached=frozenset(map(int.from_bytes, fate.destinations)),
            certain=fate.certain,
            departures=tuple(fate.departures.items()),
        )
