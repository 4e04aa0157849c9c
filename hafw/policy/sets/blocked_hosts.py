"""The MACs in live lists, and the hook by which the kernel drops blocked ones (ADR 0041). Pure.

A MAC is listed if an operator has added it, or for as long as an address of its host is in a list
that refuses. Each such host has a stored list of its own, which has no kernel set. The list is
named after the MAC, and holds the addresses that stand for it. Whatever removes the address
therefore removes the MAC.

The MACs that an operator adds are stored as the low bits of IPv6 addresses. Both kinds are thus
merged and backed up like any other list.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, be32, pack_attributes, string
from hafw.kernel.nft.dump import MAC_HOOK_CHAIN
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, name_chain, nft_request, pack_expression
from hafw.lists.spans import DELETED, SPANS_MAX, Lists, Span, active_spans, range_of, within
from hafw.policy.schema.addresses import MAC

BUILT_IN = "blocked"
MAC_SET = "live_blockedmac"
BLOCKED = {4: "live_blocked4", 6: "live_blocked6", MAC: "live_blocked.mac_6"}
"""The stored lists of the built-in list `blocked`, by family."""
MAC_CHAIN = "blocked_macs"
"""The chain that drops the packets from blocked MACs."""
_TABLE = "hafw_policy"
_PRIORITY = -311
_HOST_LIST = re.compile(r"live_host\.(?:([^.]+)\.)?([0-9a-f]{12})_([46])")
_MAC_LIST = re.compile(r"live_(.+)\.mac_6")


def mac_list(name: str) -> str:
    """Return the name under which the MACs of a live list are stored."""
    return f"live_{name}.mac_6"


def as_kernel_sets(lists: Lists) -> Lists:
    """Return stored lists by the names of their kernel sets, and with MACs of six bytes."""
    sets: Lists = {}
    with_macs = set()
    for name, spans in lists.items():
        if not is_about_macs(name):
            sets[name] = spans
        elif named := _MAC_LIST.fullmatch(name) or _HOST_LIST.fullmatch(name):
            with_macs.add(named[1] or BUILT_IN)
    for name in with_macs - {BUILT_IN}:
        sets[f"live_{name}_mac"] = _mac_spans(blocked_macs(lists, name))
    if blocked := blocked_macs(lists):
        sets[MAC_SET] = _mac_spans(blocked)
    return sets


def is_about_macs(name: str) -> bool:
    """Return True for a stored list without a kernel set of its name. Only those have a dot."""
    return "." in name


def stored_name(name: str, family: int) -> str:
    """Return the name under which one family of a live list is stored."""
    if name == BUILT_IN:
        return BLOCKED[family]
    return mac_list(name) if family == MAC else f"live_{name}_{family}"


def host_list(mac: int, family: int, name: str = BUILT_IN) -> str:
    """Return the name of the list with those addresses of a live list that stand for a MAC."""
    of_list = "" if name == BUILT_IN else f"{name}."
    return f"live_host.{of_list}{mac:012x}_{family}"


def host_lists(lists: Lists, name: str = BUILT_IN) -> Iterator[tuple[int, int, list[Span]]]:
    """Yield the MAC, the IP version and the spans of each `host_list` of a live list."""
    for stored, spans in lists.items():
        if (named := _HOST_LIST.fullmatch(stored)) and (named[1] or BUILT_IN) == name:
            yield int(named[2], 16), int(named[3]), spans


def blocked_hosts(lists: Lists, name: str = BUILT_IN) -> Iterator[tuple[int, int, Span]]:
    """Yield the MAC, the IP version and the span of each listed address that stands for a host.

    The span ends with the address's entry. It may have expired.
    """
    for mac, family, spans in host_lists(lists, name):
        listed = lists.get(stored_name(name, family), [])
        for span in active_spans(spans, DELETED):
            for start, end, (at, until) in within(listed, [span]):
                if until != DELETED:
                    yield mac, family, (start, end, (at, min(until, span[2][1])))


def blocked_macs(lists: Lists, name: str = BUILT_IN) -> dict[int, int]:
    """Return until when each MAC is in a live list, by itself or by an address."""
    ends = _listed_macs(lists.get(stored_name(name, MAC), []))
    for mac, _, (_, _, (_, until)) in blocked_hosts(lists, name):
        ends[mac] = max(until, ends.get(mac, DELETED))
    return ends


def _listed_macs(spans: list[Span]) -> dict[int, int]:
    """Return until when each MAC of a list from `mac_list` is listed."""
    ends: dict[int, int] = {}
    for span in active_spans(spans, DELETED):
        first, last = range_of(span)
        if last - first < SPANS_MAX and last + 1 < 1 << MAC:  # A stored range may be any.
            ends |= dict.fromkeys(range(first, last + 1), span[2][1])
    return ends


def _mac_spans(ends: dict[int, int]) -> list[Span]:
    """Return the spans for a kernel set of MACs, from the time at which each one expires."""
    return [(mac.to_bytes(6), (mac + 1).to_bytes(6), (0, ends[mac])) for mac in sorted(ends)]


def hook_messages(*, is_needed: bool) -> bytes:
    """Return the netlink messages that add or remove the base chain which calls `MAC_CHAIN`.

    They succeed whether or not the chain exists.
    """
    named = string(TABLE_ATTRIBUTE, _TABLE) + string(uapi.NFTA_CHAIN_NAME, MAC_HOOK_CHAIN)
    hook = {
        uapi.NFTA_HOOK_HOOKNUM: uapi.NF_INET_PRE_ROUTING,
        uapi.NFTA_HOOK_PRIORITY: _PRIORITY % (1 << 32),
    }
    chain = named + string(uapi.NFTA_CHAIN_TYPE, "filter")
    chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(hook))
    rules = name_chain(_TABLE, MAC_HOOK_CHAIN)
    emptied = nft_request(uapi.NFT_MSG_NEWCHAIN, chain, uapi.NLM_F_CREATE)
    emptied += nft_request(uapi.NFT_MSG_DELRULE, rules)
    if not is_needed:
        return emptied + nft_request(uapi.NFT_MSG_DELCHAIN, named)
    verdict = be32(uapi.NFTA_VERDICT_CODE, uapi.NFT_JUMP % (1 << 32))
    verdict += string(uapi.NFTA_VERDICT_CHAIN, MAC_CHAIN)
    statement: dict[int, bytes | int] = {
        uapi.NFTA_IMMEDIATE_DREG: uapi.NFT_REG_VERDICT,
        uapi.NFTA_IMMEDIATE_DATA: attribute(uapi.NFTA_DATA_VERDICT, verdict),
    }
    jump = attribute(uapi.NFTA_RULE_EXPRESSIONS, pack_expression("immediate", statement))
    return emptied + nft_request(uapi.NFT_MSG_NEWRULE, rules + jump, uapi.NLM_F_CREATE)
