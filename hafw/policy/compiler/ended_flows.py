"""The rules of table hafw_policy that keep ended flows from returning (ADR 0010). Pure.

hafwd fills the sets from its record (`hafw.policy.sets.ended_flows`). Only a flow's first packet
is looked up, so a peer that the rules let in again gets its replies.
"""

from __future__ import annotations

from hafw.policy.compiler.cluster_rules import FIRST_PACKETS
from hafw.policy.compiler.expressions import (
    DROP,
    Expression,
    TableWriter,
    count,
    ct_not_confirmed,
    ct_state,
    in_set,
    jump,
    meta,
    midstream,
    one_of,
)
from hafw.policy.sets.ended_flows import ENDED_SET, REVERSIBLE

_ENDED = "ended_flows"
"""The name of the chain and of its counter."""


def add_ended_flow_rules(table: TableWriter) -> None:
    """Add the sets and rules. Call it before adding the rules that accept in chain output."""
    table.counter(_ENDED)
    table.chain(_ENDED)
    for family, protocol in ((4, "ip"), (6, "ip6")):
        name = f"{ENDED_SET}{family}"
        address = f"ipv{family}_addr"
        key_types = ["inet_proto", address, address, "inet_service", "inet_service"]
        table.set(name, key_types, [], flags=["timeout"])
        fields = (protocol, "saddr"), (protocol, "daddr"), ("th", "sport"), ("th", "dport")
        key: list[Expression] = [{"meta": {"key": "l4proto"}}]
        key += [{"payload": {"protocol": header, "field": field}} for header, field in fields]
        table.rule(_ENDED, in_set({"concat": key}, name), count(_ENDED), DROP)
    table.rule(FIRST_PACKETS, *midstream(), jump(_ENDED))
    is_reversible = meta("l4proto", one_of(list(REVERSIBLE)))
    # A flow that a helper expects is not `new`.
    table.rule(FIRST_PACKETS, ct_state("new"), is_reversible, jump(_ENDED))
    table.rule("output", ct_state("new"), ct_not_confirmed(), is_reversible, jump(_ENDED))
