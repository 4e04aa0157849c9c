"""The stored values by which 0.12.0 has marked a local policy, and their conversion. Pure.

That release has written a local policy over the stored copy of the agreed one. Today the ledger
names it, and its pack is stored like any other.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from hafw.ledger.decisions import LocalPolicy, PolicyLedger, content_hash


class EarlierMarks(msgspec.Struct, frozen=True):
    """The keys of a ledger and of a node's record that only 0.12.0 and earlier have written."""

    own_file: bool = False
    """In the ledger: the copy has replaced the policy of the decision that is followed."""
    agreed_policy: bytes = b""
    """In the record: the pack of revision 0, which the copy has replaced."""


def is_copy_local(ledger: PolicyLedger, of_ledger: EarlierMarks, of_record: EarlierMarks) -> bool:
    """Return True if the stored copy is a local policy that the ledger does not name yet."""
    if ledger.local:
        return False
    if ledger.head.step:
        return of_ledger.own_file and ledger.followed == ledger.head.rank
    return bool(of_record.agreed_policy)


def with_local_policy(ledger: PolicyLedger, pack: bytes) -> PolicyLedger:
    """Return a ledger that names a pack as its local policy."""
    return replace(ledger, local=LocalPolicy(content_hash(pack)), followed="")
