"""What the kernel has of our tables, compared with what was to be loaded. Shell: asks the kernel.

Handles, counters and what fills by itself (hafw_state, flows that wait to be replicated) are left
out; all else changes only by a load or by somebody else's hand: that is drift.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from hafw.kernel.nft_batch import send_batch, without
from hafw.kernel.nft_dump import TableContents, chain_names, read_tables
from hafw.kernel.nft_tables import file_tables
from hafw.policy.tables.names import MARKER, TABLES

_KINDS = {"chain": "chain", "rule": "rule", "set": "set", "map": "set", "table": None}
"""By libnftables' word, the kernel's; everything else is an object."""


def kernel_contents(unlisted: Collection[str] = ()) -> TableContents:
    """In the calling thread's network namespace, without what fills by itself and the elements of
    hafw's `unlisted` sets. Raises KernelError."""
    beside = {(f, name): read_tables([name], f, changing=False) for f, name in file_tables()}
    return replace(read_tables(TABLES, changing=False, unlisted=unlisted), beside=beside)


def send_ruleset(batch: bytes, *, commit: bool = True) -> None:
    """Tables of the last policy's nft files go in the same transaction. Raises KernelError."""
    send_batch(without(file_tables()) + batch, commit=commit)


def loaded_marker(nft: object = None) -> str | None:  # noqa: ARG001  (a released argument)
    """Hash of the compilation that is loaded, from the marker chain; None if none is, or if one
    of our tables is missing. Cheap: lists no rules. Raises KernelError."""
    chains = chain_names(TABLES)
    if chains.keys() != set(TABLES):
        return None
    marks = [name for names in chains.values() for name in names if name.startswith(MARKER)]
    return marks[0].removeprefix(MARKER) if len(marks) == 1 else None


def expected_counts(document: dict[str, Any]) -> dict[str, int]:
    """Objects that a load of the document leaves in the kernel, by kind."""
    counts = dict.fromkeys(("chain", "rule", "set", "object"), 0)
    for command in document["nftables"]:
        for word in command.get("add", {}):
            if kind := _KINDS.get(word, "object"):
                counts[kind] += 1
    return counts
