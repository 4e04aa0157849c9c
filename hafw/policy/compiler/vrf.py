"""Adapt table hafw_policy to interfaces in a VRF, if cluster.yaml has `vrf: true`. Pure.

The other modules write rules as if there were no VRF. The kernel shows the packets of a VRF to
netfilter differently (drivers/net/vrf.c), and `adapt_to_vrfs` rewrites the rules to match:

=================== ==========================================================================
prerouting          Runs twice: for the real interface, then for the VRF. We skip the second.
input, forward      `iifname` is the VRF, and `sdifname` is the real interface. A rule that
                    names an incoming interface is written once for each case.
output, postrouting A local packet passes twice: for the VRF, then for the real interface. We
                    skip the first.
postrouting         Nothing tells on which interface a packet came in. Chain first_packets
                    therefore records in a conntrack label what source NAT must know.
`fib ... type`      Older kernels read the main table, and miss the VRF's local addresses.
=================== ==========================================================================

The result also works for interfaces that are in no VRF, so it does not depend on the system's
network configuration.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from hafw.base.errors import ConfigError, ConfigProblem, Violation
from hafw.base.flow import USER_LABELS, VRF_LOOP_MARK
from hafw.config.model import ClusterConfig
from hafw.policy.compiler import tunnels
from hafw.policy.compiler.cluster_rules import FIRST_PACKETS
from hafw.policy.compiler.expressions import (
    ACCEPT,
    Expression,
    TableWriter,
    ct,
    meta,
    meta_set,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy

LABELS = range(127, USER_LABELS - 1, -1)
"""The conntrack labels that record the incoming interface. The lower ones stay the user's."""
_PROTOCOLS = {4: "ip", 6: "ip6"}
_IIFNAME = {"meta": {"key": "iifname"}}
_FROM_VRF = meta("iifkind", "vrf")
_TO_VRF = meta("oifkind", "vrf")
_SKIPPED = {"prerouting": _FROM_VRF, "output": _TO_VRF, "postrouting": _TO_VRF}

Rule = list[Expression]


def vrf_errors(policy: Policy, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield an error for each part of a policy that cannot work in a VRF."""
    if not cluster.vrf:
        return
    problem = "this cannot be used with vrf: true in cluster.yaml, because {}"
    if policy.uplinks:
        yield Violation("uplinks", problem.format("a VRF's table overrides those of the uplinks"))
    for number, _ in enabled(policy.notrack):
        yield Violation(f"notrack.{number}", problem.format("its route lookup ignores VRFs"))
    for number, rule in enabled(policy.rules):
        if rule.synproxy:
            why = "the connection to the server would bypass source NAT"
            yield Violation(f"rules.{number}.synproxy", problem.format(why))


def adapt_to_vrfs(table: TableWriter, site: GatewayView) -> None:
    """Rewrite the finished table. Raises ConfigError if source NAT needs too many labels."""
    if not site.cluster.vrf:
        return
    _add_local_sets(table, site)
    routed = table.reached_from("input", "forward")
    leaving = table.reached_from("postrouting")
    labels: dict[str, int] = {}
    taken = tunnels.LABELS if tunnels.tunnels_of(site.cluster, site.name) else ()
    free = [label for label in LABELS if label not in taken]

    def rewritten(chain: str, rule: Rule) -> Iterator[Rule]:
        """Yield the rules that replace one rule."""
        for variant in _with_local_addresses(rule):
            if chain in routed and (by_port := _with_sdifname(variant)) != variant:
                yield [meta("sdif", 0), *variant]
                yield [meta("sdif", 0, "!="), *by_port]
            elif chain in leaving:
                yield [_as_label(part, labels, free) for part in variant]
            else:
                yield variant

    table.rewrite(rewritten)
    for match, label in labels.items():
        record = {"mangle": {"key": {"ct": {"key": "label"}}, "value": label}}
        table.rule(FIRST_PACKETS, json.loads(match), record)
    for chain, hook in table.hooks().items():
        if hook in _SKIPPED:
            table.prepend(chain, _SKIPPED[hook], ACCEPT)
    _accept_looped_packets(table)


def _accept_looped_packets(table: TableWriter) -> None:
    """Accept what the node sends to itself in a VRF, as on the loopback interface.

    In chain input, such an IPv6 packet looks as if it came from the interface that has the
    address. It is therefore marked when it is sent.
    """
    for family, protocol in _PROTOCOLS.items():
        to_self = _TO_VRF, payload(protocol, "daddr", f"@local{family}")
        table.prepend("output", *to_self, meta_set("mark", VRF_LOOP_MARK))
    table.prepend("input", _FROM_VRF, meta("mark", VRF_LOOP_MARK), ACCEPT)


def _add_local_sets(table: TableWriter, site: GatewayView) -> None:
    """Add the sets local4 and local6, with the addresses that this node may have in a VRF."""
    own = [address.ip for port in site.node.segments.values() for address in port.addresses]
    for family in _PROTOCOLS:
        found = {
            address for address in (*own, *site.all_vips(family)) if address.version == family
        }
        elements: list[Any] = sorted(
            str(address) for address in found if family == 4 or not address.is_link_local
        )
        if family == 6:
            elements.append({"prefix": {"addr": "fe80::", "len": 10}})
        table.set(f"local{family}", f"ipv{family}_addr", elements, flags=["interval"])


def _with_local_addresses(rule: Rule) -> Iterator[Rule]:
    """Yield a rule, or one for each of its families if it asks whether an address is remote."""
    for place, part in enumerate(rule):
        fib = part.get("match", {}).get("left", {}).get("fib", {})
        if fib.get("result") == "type":
            [field] = fib["flags"]
            text = json.dumps(rule)
            named = [
                version for version, name in _PROTOCOLS.items() if f'"protocol": "{name}"' in text
            ]
            for family in named or _PROTOCOLS:
                remote = payload(_PROTOCOLS[family], field, f"@local{family}", "!=")
                yield [*rule[:place], remote, *rule[place:]]
            return
    yield rule


def _with_sdifname(part: Any) -> Any:
    """Return a copy of nft expressions that reads `sdifname` instead of `iifname`."""
    if part == _IIFNAME:
        return {"meta": {"key": "sdifname"}}
    if isinstance(part, list):
        return [_with_sdifname(child) for child in part]
    if isinstance(part, dict):
        return {key: _with_sdifname(value) for key, value in part.items()}
    return part


def _as_label(part: Expression, labels: dict[str, int], free: list[int]) -> Expression:
    """Replace a match on the incoming interface with one on a label, noted in `labels`."""
    if part.get("match", {}).get("left") != _IIFNAME:
        return part
    if (match := json.dumps(part)) not in labels:
        if len(labels) == len(free):
            text = (
                f"with vrf: true, source NAT, port forwards and the self-test can tell at most "
                f"{len(free)} zones and segments apart; put segments into self_test.skip"
            )
            raise ConfigError("policy", [ConfigProblem("nat", text)])
        labels[match] = free[len(labels)]
    return ct("label", labels[match], "in")
