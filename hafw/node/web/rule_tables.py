"""Read the tables of the policy in force as they are written, with their counters. Shell."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from hafw.config.document import Document, parse_installed
from hafw.kernel import netlink, uapi
from hafw.kernel.nft.counters import commented_counters
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, name_set
from hafw.node.web.contract import ReadTable
from hafw.node.web.model import TableRow, TableRows
from hafw.node.web.redaction import Redactor, without_urls
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.reader import read_policy
from hafw.policy.sources import Sources
from hafw.policy.trace.locations import RuleLocations

NAT_SECTIONS = ("dnat", "redirect", "netmap", "nptv6", "snat", "masquerade")
"""The sections of `nat`, in the order in which a packet meets them."""
VALUE_CHARS_MAX = 1000
_LISTED_AS = 1 << 3 | 1 << 11
"""NFT_CTX_OUTPUT_HANDLE and NFT_CTX_OUTPUT_TERSE."""
_NFT_COUNTER = re.compile(r"\bcounter packets (\d+) bytes (\d+)")


def read_table(node: str, pack: Path, request: ReadTable) -> TableRows:
    """Return the requested rows of a table. `pack` is the loaded policy. Raises HafwError."""
    if request.table == "nft":
        rows = list(_nft_rows(pack))
    else:
        rows = read_entries(pack, request.table)
    # The search sees only redacted rows, so that it cannot be used to guess a secret.
    matching = [row for row in rows if _matches(row, request.words)]
    shown = matching[request.offset : request.offset + request.limit]
    for row in shown:
        for key, value in row["settings"].items():
            if len(value) > VALUE_CHARS_MAX:
                row["settings"][key] = f"{value[:VALUE_CHARS_MAX]}…"
    return {"node": node, "total": len(rows), "matching": len(matching), "rows": shown}


def read_entries(pack: Path, *tables: str) -> list[TableRow]:
    """Return the entries of some tables of policy.yaml, with their counters. Raises HafwError."""
    sources = Sources(pack)
    document = parse_installed(sources.policy, sources.text(sources.policy))
    counters = _read_counters()
    return [row for table in tables for row in _yaml_rows(document, table, counters)]


def _matches(row: TableRow, words: tuple[str, ...]) -> bool:
    """Return True if each word occurs in the row's name or settings."""
    settings = row["settings"]
    text = " ".join([row["rule"], *settings, *settings.values()]).casefold()
    return all(word.casefold() in text for word in words)


def _yaml_rows(
    document: Document, table: str, counters: dict[str, tuple[int, int]]
) -> Iterator[TableRow]:
    """Yield a row for each entry of a table of policy.yaml, also for disabled ones."""
    redactor = Redactor()
    sections = {table: document.value.get(table)}
    if table == "nat":
        nat = document.value.get("nat") or {}
        sections = {f"nat.{name}": nat.get(name) for name in NAT_SECTIONS}
    for section, entries in sections.items():
        for number, entry in enumerate(entries or ()):
            rule = f"{section}.{number}"
            packets, size = counters.get(rule, (None, None))
            settings = {}
            for key, value in entry.items():
                items = value if isinstance(value, list) else [value]
                settings[key] = ", ".join(redactor.format(key, item) for item in items)
            yield {"rule": rule, "settings": settings, "packets": packets, "bytes": size}


def _nft_rows(pack: Path) -> Iterator[TableRow]:
    """Yield a row for each rule in the kernel that comes from one of the policy's nft files."""
    document, policy = read_policy(pack)
    if not policy.nft:
        return
    with Nftables() as nft:
        listing = nft.text_cmd("list ruleset", "the ruleset", _LISTED_AS)
    for chain, place in RuleLocations(listing, document, policy.nft_text).of_nft_files():
        counter = _NFT_COUNTER.search(place.rule)
        settings = {"chain": " ".join(chain), "nft": _NFT_COUNTER.sub("counter", place.rule)}
        if place.comment:
            settings["comment"] = place.comment
        yield {
            "rule": place.name,
            "settings": {key: without_urls(value) for key, value in settings.items()},
            "packets": int(counter[1]) if counter else None,
            "bytes": int(counter[2]) if counter else None,
        }


def _read_counters() -> dict[str, tuple[int, int]]:
    """Return the packets and bytes of each entry of the policy, by its path."""
    sums: dict[str, tuple[int, int]] = {}
    for kind, chain, fields in _rules_and_map_elements():
        for comment, counter in commented_counters(kind, fields):
            path = comment.partition(":")[0]
            if path.startswith("nat.") and not chain.startswith("nat_"):
                continue  # The filter rule of a port forward counts the same packet again.
            packets, size = sums.get(path, (0, 0))
            packets += int.from_bytes(counter[uapi.NFTA_COUNTER_PACKETS])
            size += int.from_bytes(counter[uapi.NFTA_COUNTER_BYTES])
            sums[path] = packets, size
    return sums


def _rules_and_map_elements() -> Iterator[tuple[int, str, dict[int, bytes]]]:
    """Yield the type, chain or map, and attributes of each message that may hold counters."""

    def dump(kind: int, query: bytes) -> Iterator[dict[int, bytes]]:
        for _, body in netlink.dump_nftables(kind, uapi.NFPROTO_INET, query):
            yield netlink.attributes(body)

    table = netlink.string(TABLE_ATTRIBUTE, POLICY_TABLE)
    for rule in dump(uapi.NFT_MSG_GETRULE, table):
        yield uapi.NFT_MSG_GETRULE, netlink.text(rule[uapi.NFTA_RULE_CHAIN]), rule
    for found in list(dump(uapi.NFT_MSG_GETSET, table)):
        if int.from_bytes(found.get(uapi.NFTA_SET_FLAGS, b"")) & uapi.NFT_SET_MAP:
            name = netlink.text(found[uapi.NFTA_SET_NAME])
            for elements in dump(uapi.NFT_MSG_GETSETELEM, name_set(POLICY_TABLE, name)):
                yield uapi.NFT_MSG_GETSETELEM, name, elements
