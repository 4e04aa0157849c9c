"""Adapters for the released functions of `hafw.policy.cluster_table` and
`hafw.policy.loader.kernel_state`."""

from __future__ import annotations

import hashlib
import json
from typing import Annotated, Any

from hafw.config.fields import Network
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.antispoof import add_raw_chains
from hafw.policy.compiler.cluster_rules import (
    add_cluster_rules,
    add_early_forward_rules,
    add_unknown_flow_rules,
)
from hafw.policy.compiler.cluster_traffic import add_peer_sets
from hafw.policy.compiler.expressions import TableWriter
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import TABLES
from hafw.policy.compiler.state_table import TABLE as STATE_TABLE
from hafw.policy.loader.kernel_state import expected_counts
from hafw.policy.schema.fields import OneOrMore

TABLE = "hafw_cluster"
NOTRACK = {"notrack": None}
Networks = Annotated[list[Network], *OneOrMore]
Listing = list[dict[str, Any]]
_VOLATILE_KEYS = ("handle", "packets", "bytes")


def cluster_table(site: GatewayView) -> TableWriter:
    """Build a table with the rules that the cluster needs whatever the policy says.

    A compiled policy has these rules in its own table, so hafwd never loads this one."""
    table = TableWriter(TABLE)
    add_raw_chains(table, site)
    for family, address_type in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        table.set(f"vips{family}", address_type, [str(vip) for vip in site.all_vips(family)])
        table.set(f"gateways{family}", address_type, [str(a) for a in site.other_gateways(family)])
    add_peer_sets(table, site)
    site.lists.declare(table)
    for hook in ("forward", "input", "output"):
        table.base_chain(hook, hook, -10)
    add_cluster_rules(table, site)
    add_early_forward_rules(table, site)
    add_unknown_flow_rules(table, site)
    return table


def list_tables(nft: Nftables) -> Listing:
    """List everything in hafw's tables. Raises NftError, with ENOENT if a table is missing."""
    return [
        item for name in TABLES for item in nft.list_objects("table", family="inet", name=name)
    ]


def kernel_counts(listing: Listing) -> dict[str, int]:
    """Count the objects of a listing by kind, in the form of `expected_counts`."""
    return expected_counts({"nftables": [{"add": item} for item in listing]})


def kernel_hash(listing: Listing) -> str:
    """Hash a listing into 16 hex digits, leaving out what traffic changes."""
    text = json.dumps([_stable(item) for item in listing], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _stable(value: Any) -> Any:
    if isinstance(value, list):
        return [_stable(part) for part in value]
    if not isinstance(value, dict):
        return value
    kept = {key: _stable(part) for key, part in value.items() if key not in _VOLATILE_KEYS}
    if kept.get("table") == STATE_TABLE or {"dynamic", "timeout"} & set(kept.get("flags", ())):
        kept.pop("elem", None)
    for key in ("elem", "set"):  # The kernel lists the elements of a set in any order.
        if isinstance(kept.get(key), list):
            kept[key].sort(key=lambda part: json.dumps(part, sort_keys=True))
    return kept
