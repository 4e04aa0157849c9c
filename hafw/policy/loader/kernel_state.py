"""Read hafw's tables from the kernel, and send a ruleset to it. Shell.

Handles, counters and dynamic set elements (hafw_state, delayed flows) are ignored. Anything else
that changes without a load is drift.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, pack_attributes, string
from hafw.kernel.nft.batch import delete_tables_batch, send_batch
from hafw.kernel.nft.dump import AFTER_TUNNELS_CHAIN, TableContents, chain_names, read_tables
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    name_chain,
    nft_request,
    pack_equals,
    pack_verdict,
)
from hafw.kernel.nft.tables import file_tables
from hafw.policy.compiler.names import (
    KEPT_TABLES,
    MARKER,
    POLICY_TABLE,
    TABLES,
    TUNNEL_CHAIN,
    TUNNEL_COMMENT,
    TUNNEL_LABEL,
)


def kernel_contents(unlisted: Collection[str] = ()) -> TableContents:
    """Read the policy's nftables tables from the calling thread's network namespace.

    Dynamic elements and the elements of the `unlisted` sets are left out. Raises KernelError.
    """
    beside = {(f, name): read_tables([name], f, changing=False) for f, name in file_tables()}
    return replace(read_tables(TABLES, changing=False, unlisted=unlisted), beside=beside)


def send_ruleset(batch: bytes, *, commit: bool = True) -> None:
    """Send a ruleset transaction to the kernel, or only test it if not `commit`. Raises
    KernelError.

    The same transaction deletes the tables of the previous policy's nft files.
    """
    send_batch(delete_tables_batch(file_tables()) + batch + _after_tunnels(batch), commit=commit)


def _after_tunnels(batch: bytes) -> bytes:
    """Return the messages that keep the flows of removed tunnels from leaving by other interfaces.

    A ruleset without tunnels has no rules for such flows (`hafw.policy.compiler.tunnels`). The
    load that removes the last tunnel therefore leaves a chain in the table that later loads keep.
    """
    [table] = KEPT_TABLES
    chains = chain_names(TABLES)
    is_present = AFTER_TUNNELS_CHAIN in chains.get(table, ())
    named = string(TABLE_ATTRIBUTE, table) + string(uapi.NFTA_CHAIN_NAME, AFTER_TUNNELS_CHAIN)
    if TUNNEL_COMMENT.encode() in batch:
        return nft_request(uapi.NFT_MSG_DELCHAIN, named) if is_present else b""
    if is_present or TUNNEL_CHAIN not in chains.get(POLICY_TABLE, ()):
        return b""
    hook = {uapi.NFTA_HOOK_HOOKNUM: uapi.NF_INET_POST_ROUTING, uapi.NFTA_HOOK_PRIORITY: 0}
    chain = named + string(uapi.NFTA_CHAIN_TYPE, "filter")
    chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(hook))
    label = (1 << TUNNEL_LABEL).to_bytes(16, "little")
    expressions = pack_equals("ct", uapi.NFT_CT_LABELS, label, label) + pack_verdict(uapi.NF_DROP)
    rule = name_chain(table, AFTER_TUNNELS_CHAIN)
    rule += attribute(uapi.NFTA_RULE_EXPRESSIONS, expressions)
    added = nft_request(uapi.NFT_MSG_NEWCHAIN, chain, uapi.NLM_F_CREATE)
    return added + nft_request(uapi.NFT_MSG_NEWRULE, rule, uapi.NLM_F_CREATE)


def loaded_marker() -> str | None:
    """Return the hash of the loaded ruleset from its marker chain, without listing any rules.

    Returns None if no ruleset is loaded or one of hafw's tables is missing. Raises KernelError.
    """
    chains = chain_names(TABLES)
    if chains.keys() != set(TABLES):
        return None
    marks = [name for names in chains.values() for name in names if name.startswith(MARKER)]
    return marks[0].removeprefix(MARKER) if len(marks) == 1 else None
