"""Read hafw's tables from the kernel, and send a ruleset to it. Shell.

Handles, counters and dynamic set elements (hafw_state, delayed flows) are ignored. Anything else
that changes without a load is drift.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from hafw.kernel.nft.batch import delete_tables_batch, send_batch
from hafw.kernel.nft.dump import TableContents, chain_names, read_tables
from hafw.kernel.nft.tables import file_tables
from hafw.policy.compiler.names import MARKER, TABLES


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
    send_batch(delete_tables_batch(file_tables()) + batch, commit=commit)


def loaded_marker() -> str | None:
    """Return the hash of the loaded ruleset from its marker chain, without listing any rules.

    Returns None if no ruleset is loaded or one of hafw's tables is missing. Raises KernelError.
    """
    chains = chain_names(TABLES)
    if chains.keys() != set(TABLES):
        return None
    marks = [name for names in chains.values() for name in names if name.startswith(MARKER)]
    return marks[0].removeprefix(MARKER) if len(marks) == 1 else None
