"""Test that the model and the kernel agree about random policies.

The model chooses packets that each rule decides about, and their neighbours beyond the next
boundary in each field. The kernel gets the merged ruleset that a gateway loads, and tries the
outcomes of limits and random choices.
"""

import json
import random
from collections import Counter, defaultdict
from itertools import islice

import pytest

from hafw.kernel.nft.batch import make_batch
from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.names import FORMER_TABLES, KEPT_TABLES, REPLACED_TABLES
from hafw.policy.loader.dry_run import DryRun
from hafw.policy.model import space as space_module
from hafw.policy.model.gateway import gateway_models
from hafw.policy.testing.network import described_sandbox, route_remote_addresses
from hafw.policy.testing.ranges import of_values, union
from hafw.policy.trace import changed
from hafw.policy.trace.changed import Arrival, PacketTester
from hafw.policy.trace.sandbox import SOME_MAC
from tests.support.random_policies import CLUSTERS, Policies

pytestmark = pytest.mark.integration
QUICK = 6
SEEDS = [*range(QUICK), *(pytest.param(n, marks=pytest.mark.long) for n in range(QUICK, 1000))]


def sendable(model):
    """Return the unicast packets of hosts."""
    space, traffic = model.space, model.traffic
    destinations = union([traffic.usable, of_values(traffic.gateways)])
    packets = space.union(map(model.network.arriving, model.network.places))
    packets &= space.addresses("source", traffic.usable)
    return (
        packets
        & space.addresses("destination", destinations)
        & space.field("mac", 1 << 41, (3 << 40) - 1)
    )


def boundary_packets(rng, model):
    """Yield the fields of packets at the edges of what each rule decides about, on both sides."""
    space = model.space
    domain = sendable(model)
    parts = [*model.accepted.packets.values(), *model.refused.packets.values()]
    parts += map(space.union, model.run.translated_by.values())
    for part in parts:
        for family in (4, 6):
            inside = space.possibly(space.unlisted(part)) & domain & space.family[family]
            if not inside.satisfiable():
                continue
            preferences = [model.network.entering(rng.choice(model.network.places))]
            preferences += [space.field("protocol", rng.choice([1, 6, 6, 17, 17, 47, 58, 132]))]
            preferences += [space.field("mac", int.from_bytes(SOME_MAC)), space.field("ttl", 64)]
            fields = space.example(inside, preferences + model.ordinary[2:4])
            yield fields
            names = f"source{family}", f"destination{family}", "port", "source_port", "protocol"
            for name in (*names, "entry", "exit", "ttl", "mac"):
                others = space.only({key: fields[key] for key in fields if key != name})
                spans = list(islice(space.values(inside & others, name), 9))
                first, last = rng.choice(spans)
                for value in (first - 1, first, last, last + 1):
                    moved = fields | {name: value}
                    fits = 0 <= value < 1 << len(space.bits[name])
                    if fits and (space.only(moved) & domain).satisfiable():
                        yield moved


def kernel_fates(model, document, packets):
    """Yield the fields of each packet, and what a new sandbox does with it."""
    site = model.site
    batches = defaultdict(dict)
    for fields in packets:
        batches[fields["exit"], fields["mac"]][tuple(fields.items())] = fields
    with described_sandbox(site, []) as sandbox:
        compiled = with_listable_masks(compile_policy(site.policy, site.cluster, site.name))
        tables = DryRun(document, site.policy, site.cluster, site.name).run(compiled)
        ruleset = make_batch(
            tables, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES
        )
        tester = PacketTester(sandbox, ruleset)
        for (way_out, mac), batch in batches.items():
            route_remote_addresses(site, model.network.places[way_out])
            sandbox.other_mac = mac.to_bytes(6)
            arrivals = []
            for fields in batch.values():
                way = model.network.entries[fields["entry"]].interface
                arrivals.append(Arrival(way, model.sample(fields).packet, fields["ttl"]))
            yield from zip(batch.values(), tester.fates(arrivals), strict=True)


def compare(rng, document, policy, cluster):
    """Return the disagreements about a policy, and how many packets had each outcome."""
    model = gateway_models(policy, cluster)[0]
    space = model.space
    surely = space.surely(model.passed)
    possibly = space.possibly(space.unlisted(model.passed))

    def outcome(fields):
        packet = space.only(fields)
        if (packet & surely).satisfiable():
            return "passed"
        return "unknown" if (packet & possibly).satisfiable() else "refused"

    def agrees(fields, fate):
        if not fate.destinations:
            return outcome(fields) != "passed" or not fate.certain
        targets = [of_values([int.from_bytes(target)]) for target in fate.destinations]
        there = [model.run.state.addressed("destination", target) for target in targets]
        lands = all((space.only(fields) & packets).satisfiable() for packets in there)
        return lands and outcome(fields) != "refused"

    wrong = []
    counts = Counter()
    for fields, fate in list(kernel_fates(model, document, boundary_packets(rng, model))):
        counts.update([outcome(fields), f"IPv{6 if fields['ipv6'] else 4}"])
        if not agrees(fields, fate) and len(wrong) < 5:
            # Packets with one tuple can disturb each other, so this one is sent again alone.
            [(_, alone)] = kernel_fates(model, document, [fields])
            if not agrees(fields, alone):
                wrong.append(f"{model.sample(fields).describe()}: {outcome(fields)}, but {alone}")
    return wrong, counts


@pytest.mark.parametrize("seed", SEEDS)
def test_the_model_and_the_kernel_agree(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(changed, "TRIES_MAX", 8)  # More would mostly repeat the same refusal.
    monkeypatch.setattr(space_module, "CPU_S_MAX", 600)  # It counts the sandbox's time too.
    rng = random.Random(seed)
    cluster = list(CLUSTERS.values())[seed % len(CLUSTERS)]
    policies = Policies(rng, cluster, tmp_path)
    written = policies.policy(syntax=seed % 5 in (0, 3))
    wrong, counts = compare(rng, *policies.read(written), cluster)
    assert not wrong, "\n".join([*wrong, json.dumps(written)])
    assert all(counts[key] for key in ("passed", "refused", "IPv4", "IPv6")), counts
    # A model that knows nothing would agree with everything.
    assert counts["unknown"] < counts["passed"] + counts["refused"], counts
