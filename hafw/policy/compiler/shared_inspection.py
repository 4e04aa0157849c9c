"""The rules with which the engines of a balanced group share the inspected flows (ADR 0025). Pure.

=============== ============================================================================
inspect_devices The set of the interfaces that have ``bpf/inspect.bpf.c``. hafwd fills it.
inspect         Forward: packets between those interfaces pass the local queue.
inspect_divert  Postrouting, last: the same packets get the mark that the program looks for.
inspect_arrival Prerouting, first: queues what a program has sent to this node's engine.
=============== ============================================================================
"""

from __future__ import annotations

import re

from hafw.base.flow import DIVERT_MARK, IPS_EXPECTED, IPS_HELPER, USER_MARK_MASK
from hafw.config.model import ClusterConfig
from hafw.kernel.nft.inspection_device import DEVICE, QUEUE_PRIORITY
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    TableWriter,
    goto,
    iifname,
    meta,
    oifname,
    one_of,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.inspection import INSPECT_QUEUE, IS_INSPECTED
from hafw.policy.compiler.names import INSPECT_DEVICES_SET
from hafw.policy.schema.model import Policy

_LAST = 2**31 - 2
"""The priority just before conntrack's confirmation. No later chain can overwrite a mark."""
_QUEUED = "484a:1"
"""The packet priority that proves that a packet has been in the queue."""
_LATE_CHAIN = re.compile(r"\b(?:filter|route)[\s\\]+hook[\s\\]+(output|postrouting|egress)\b")


def wants_sharing(policy: Policy, cluster: ClusterConfig) -> bool:
    """Return True if a group is balanced, and the policy inspects flows and lets them move."""
    is_balanced = any(group.is_balanced for group in cluster.groups.values())
    return is_balanced and policy.inspection.balance and policy.inspects


def why_not_shared(policy: Policy, cluster: ClusterConfig) -> str:
    """Return what would disturb a packet on its way through an owner, or an empty string."""
    if cluster.vrf:
        return "cluster.yaml has vrf: true"
    lines = policy.nft_text.lines
    text = "\n".join(line.text.partition("#")[0].rstrip() for line in lines)
    if (found := _LATE_CHAIN.search(text)) is None:
        return ""
    line = lines[text.count("\n", 0, found.start())]
    return f"{line.file}:{line.number} has a chain in the hook {found[1]}"


def add_shared_inspection(table: TableWriter, site: GatewayView) -> None:
    """Add the rules to a table that has all other chains, if inspection is shared."""
    if not wants_sharing(site.policy, site.cluster) or why_not_shared(site.policy, site.cluster):
        return
    prove = {"mangle": {"key": {"meta": {"key": "priority"}}, "value": _QUEUED}}
    table.base_chain("inspect_arrival", "prerouting", QUEUE_PRIORITY)
    table.rule("inspect_arrival", iifname(DEVICE), prove, goto(INSPECT_QUEUE))
    table.prepend("raw_prerouting", iifname(DEVICE), DROP)  # In case the next table is missing.
    for chain, hook in table.hooks().items():
        if hook in ("output", "postrouting"):
            table.prepend(chain, oifname(DEVICE), ACCEPT)

    # The flag keeps the set's contents out of the ruleset's digest.
    table.set(INSPECT_DEVICES_SET, "iface_index", [], flags=["timeout"])
    # A helper may shift sequence numbers after the forward hook, so its flows are not shared.
    with_helper = {"&": [{"ct": {"key": "status"}}, IPS_HELPER | IPS_EXPECTED]}
    shared = [
        IS_INSPECTED,
        meta("l4proto", one_of(["tcp", "udp"])),
        *(meta(key, f"@{INSPECT_DEVICES_SET}") for key in ("iif", "oif")),
        {"match": {"op": "==", "left": with_helper, "right": 0}},
    ]
    leaves_in_clear = {"match": {"op": "==", "left": {"rt": {"key": "ipsec"}}, "right": False}}
    table.prepend("inspect", *shared, prove)  # For IPsec, because the next rule comes first.
    table.prepend("inspect", *shared, meta("ipsec", False), leaves_in_clear, ACCEPT)

    mark = {"meta": {"key": "mark"}}
    divert = {"key": mark, "value": {"|": [{"&": [mark, USER_MARK_MASK]}, DIVERT_MARK]}}
    table.base_chain("inspect_divert", "postrouting", _LAST)
    table.rule("inspect_divert", meta("priority", _QUEUED), ACCEPT)
    table.rule("inspect_divert", *shared, leaves_in_clear, {"mangle": divert}, ACCEPT)
    # NAT has led the packet into an IPsec tunnel, where no program would find it.
    table.rule("inspect_divert", *shared, goto(INSPECT_QUEUE))
