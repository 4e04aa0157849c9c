"""bench-zones: the CPU time of a flow's first packet, with thousands of rules in 40 zones.

The gateways are those of bench-forward. Only the interfaces of the LAN and the WAN exist, which
makes no difference to a packet. Each packet begins a UDP flow from the LAN to the WAN, and only
the last rule accepts it. The same rules are measured in hafw, and in a plain nft gateway with a
chain for each source zone. In each round, all gateways get the same burst in turn. The time that
sending takes is subtracted, and the result is the median of the rounds' ratios.

There are 40 rounds, with IPv4 and without the fast path. The time includes the new conntrack entry
and SNAT. The other rules are drawn with a fixed seed, and each names a destination host and a
port. Of these rules, 20 % have a source host, 20 % a named list and 20 % a port range. 10 %
reject, 10 % drop, 10 % log and 5 % have a limit. The plain gateway finds the chain by a verdict
map of the incoming interface.
"""

from __future__ import annotations

import json
import os
import platform
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from typing import Any

import click
import msgspec

from hafw.base.errors import StateError
from hafw.cli.progress import JSON_OPTION
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import validate_policy
from tests.bench.forward import (
    ADDRESSES,
    BURST_PACKETS,
    LAB_CLUSTER,
    VIRTUAL_MAC,
    WARM_UP_PACKETS,
    ForwardReport,
    TrafficEnds,
    forwarding_testbed,
    with_segments,
    workload_figure,
)
from tests.bench.forward_traffic import Endpoints, first_packets
from tests.bench.harness import (
    Progress,
    cpu_count,
    describe_machine,
    load_average,
    load_nft,
    render_figures,
)
from tests.bench.options import rounds_option, run_benchmark

Rule = dict[str, Any]
RULES = 5000
FEW_RULES = 5
ROUNDS_PER_TABLE = 5
"""The rounds after which the gateways forget their flows."""
NETWORKS = {"lan": "192.0.2", "wan": "198.51.100"} | {f"s{n}": f"10.{n}.0" for n in range(2, 40)}
ZONES = list(NETWORKS)
LISTS = {f"list{n}": [f"172.16.{n}.{host}" for host in range(1, 40, 2)] for n in range(20)}
PUBLIC_ADDRESS = "198.51.100.254"
LAST_RULE: Rule = {"from": "lan", "to": "wan", "action": "accept"}
FEW = f"hafw, {FEW_RULES} rules"
HAND_WRITTEN = "a chain for each zone"


def mixed_rules(
    count: int, sources: Sequence[str], targets: Sequence[str] = ZONES, wide: float = 0.0
) -> list[Rule]:
    """Draw rules with hosts, lists, port ranges, `reject`, `log` and `limit`, and add the last.

    The share `wide` of them has `any` in place of one of its zones.
    """
    rng = random.Random(1)
    rules = []
    for _ in range(count):
        source = rng.choice(sources)
        target = rng.choice([zone for zone in targets if zone != source])
        rule: Rule = {"from": source, "to": target}
        rule["destination"] = f"{NETWORKS[target]}.{rng.randrange(20, 220)}"
        if rng.random() < 0.4:
            host = f"{NETWORKS[source]}.{rng.randrange(20, 220)}"
            rule["source"] = rng.choice([host, rng.choice([*LISTS])])
        port = rng.randrange(1024, 9000)
        rule[rng.choice(["tcp", "udp"])] = f"{port}-{port + 50}" if rng.random() < 0.2 else port
        rule["action"] = rng.choices(["accept", "drop", "reject"], weights=(8, 1, 1))[0]
        if rng.random() < 0.1:
            rule["log"] = True
        if rng.random() < 0.05:
            rule["limit"] = "100/second"
        if rng.random() < wide:
            rule[rng.choice(["from", "to"])] = "any"
        rules.append(rule)
    return [*rules, LAST_RULE]


def policy_text(rules: list[Rule]) -> str:
    """Return policy.yaml for these rules."""
    zones = {zone: [zone] for zone in ZONES}
    nat = {"masquerade": [{"from": "lan", "to": "wan"}]}
    return json.dumps({"zones": zones, "addresses": LISTS, "rules": rules, "nat": nat})


def hand_written(rules: list[Rule]) -> str:
    """Return the same rules for nft, with a verdict map that leads to a chain for each zone."""
    lines = ["table inet zones {"]
    for name, hosts in LISTS.items():
        lines.append(f"set {name} {{ type ipv4_addr; elements = {{ {', '.join(hosts)} }}; }}")
    for zone in ZONES:
        own = [_nft_rule(rule) for rule in rules if rule["from"] in (zone, "any")]
        lines += [f"chain from_{zone} {{", *own, "}"]
    jumps = ", ".join(f'"hv1-{zone}" : jump from_{zone}' for zone in ZONES)
    lines += [
        "chain forward { type filter hook forward priority filter; policy drop",
        "ct state established,related accept",
        "ct state invalid drop",
        f"iifname vmap {{ {jumps} }}",
        "}",
        "chain translate { type nat hook postrouting priority srcnat",
        f'oifname "wan0" meta nfproto ipv4 snat ip to {PUBLIC_ADDRESS}',
        "}",
        "}",
    ]
    return "\n".join(lines) + "\n"


def _nft_rule(rule: Rule) -> str:
    """Return one rule in nft syntax, without its source zone."""
    words = []
    if (zone := rule["to"]) != "any":
        words.append(f"oifname {zone}0" if zone in ("lan", "wan") else f"oifname vlan{zone[1:]}")
    if source := rule.get("source"):
        words.append(f"ip saddr @{source}" if source in LISTS else f"ip saddr {source}")
    if "destination" in rule:
        words.append(f"ip daddr {rule['destination']}")
    words += [f"{protocol} dport {rule[protocol]}" for protocol in rule.keys() & {"tcp", "udp"}]
    if "limit" in rule:
        words.append(f"limit rate {rule['limit']}")
    if "log" in rule:
        words.append("log")
    return " ".join([*words, "counter", rule["action"]])


def measure_zones(rounds: int, say: Progress, count: int = RULES) -> ForwardReport:
    """Measure policies of `count` rules. Raise StateError if a packet is not forwarded."""
    load = load_average()
    cluster = with_segments(load_cluster(LAB_CLUSTER), len(ZONES))
    policies = {
        "the LAN has its share": mixed_rules(count, ZONES),
        "the LAN has none": mixed_rules(count, ZONES[1:]),
        "a tenth with any": mixed_rules(count, ZONES, wide=0.1),
        "500 from the LAN to the WAN": mixed_rules(count // 10, ["lan"], ["wan"]),
    }
    in_hafw = {FEW: mixed_rules(FEW_RULES - 1, ZONES), **policies}
    with ExitStack() as stack:
        systems = [(name, False) for name in in_hafw] + [(name, True) for name in policies]
        testbeds = [stack.enter_context(forwarding_testbed(n)) for n in range(len(systems) + 1)]
        testbeds[0].use_ingress_drop()
        for (name, by_hand), testbed in zip(systems, testbeds[1:], strict=True):
            say(f"loading: {name}")
            if by_hand:
                load_nft(testbed.gateway, hand_written(policies[name]))
            else:
                policy = validate_policy(parse_document(name, policy_text(in_hafw[name])), cluster)
                testbed.use_hafw(compile_policy(policy, cluster, "gw1"))
        ends = [TrafficEnds(testbed, stack) for testbed in testbeds]
        stack.callback(os.sched_setaffinity, 0, cpus := os.sched_getaffinity(0))
        os.sched_setaffinity(0, {min(cpus)})
        say("sending")
        costs = dict(zip(systems, zip(*_time_rounds(ends, rounds), strict=True), strict=True))
        if lost := sum(end.lost() for end in ends[1:]):
            raise StateError(f"the gateways lost {lost} packets")
    compared: dict[str, list[Any]] = {FEW: [], HAND_WRITTEN: []}
    for name in policies:
        for baseline, system in ((FEW, (FEW, False)), (HAND_WRITTEN, (name, True))):
            figure = workload_figure("", 4, "hafw", costs[name, False], costs[system])
            aim = "<= 1.5" if baseline == FEW else "< 1"
            compared[baseline].append(msgspec.structs.replace(figure, name=name, aim=aim))
    loads = load, load_average()
    return ForwardReport(platform.release(), cpu_count(), loads, rounds, [], compared)


def _time_rounds(ends: Sequence[TrafficEnds], rounds: int) -> Iterator[list[float]]:
    """Yield for each round how many more ns a packet took in each testbed than in the first."""
    client, server, snat = (ip_address(text).packed for text in (*ADDRESSES[4], PUBLIC_ADDRESS))
    addresses = Endpoints(client, server, snat, bytes.fromhex(VIRTUAL_MAC.replace(":", "")))
    for number in range(rounds):
        if number % ROUNDS_PER_TABLE == 0:
            packets = first_packets(addresses)
            for end in ends[1:]:
                end.testbed.forget_flows()
        warm_up, burst = (list(islice(packets, n)) for n in (WARM_UP_PACKETS, BURST_PACKETS))
        first = number % len(ends)
        costs = {}
        for end in (*ends[first:], *ends[:first]):
            end.send(warm_up)
            costs[end] = end.send(burst)
        yield [costs[end] - costs[ends[0]] for end in ends[1:]]


def render_zones(report: ForwardReport) -> str:
    """Format a bench-zones report as one table for each baseline."""
    machine = describe_machine(report.kernel, report.cpus, report.load)
    parts = [f"CPU time of a first packet, median of {report.rounds} rounds on {machine}\n"]
    for baseline, figures in report.baselines.items():
        parts.append(render_figures(f"Compared with {baseline}", figures, baseline="baseline"))
    return "\n".join(parts)


@click.command()
@rounds_option(40, 1000, "Number of rounds; the median counts.")
@JSON_OPTION
def main(rounds: int, json_file: Path | None) -> None:
    """Measure the CPU time of a first packet with 5,000 rules in 40 zones.

    Compares it with 5 rules, and with a hand-written nft ruleset that has a chain for each zone.
    Uses private namespaces. Run nothing else meanwhile.
    """
    run_benchmark(lambda say: measure_zones(rounds, say), render_zones, json_file)
