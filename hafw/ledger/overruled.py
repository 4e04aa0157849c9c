"""Find the revisions that a decision overrules, and merge their lists and changes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from hafw.ledger.decisions import HISTORY_MAX, Decision, OverruledRevision

OVERRULED_MAX = 2 * HISTORY_MAX
"""At the limit, acknowledged revisions are dropped first, and then the oldest ones."""


class Edit(NamedTuple):
    """A revision's change of one file, or of the whole policy, between two digests."""

    part: str
    before: str
    after: str


def find_overruled(loser: Decision, winner: Decision) -> list[OverruledRevision]:
    """Return the lasting revisions of one decision that a higher one does not descend from."""
    if loser.id == winner.id:
        return []
    inherited = _lineage(winner)
    # Nobody has applied revision 0, and the winner cannot tell about revisions before its oldest.
    first = max(1, winner.history[0].number - len(winner.ancestors))
    found = []
    for revision in loser.history:
        is_lasting = not (revision.undone or revision.confirm_s)
        if is_lasting and revision.number >= first and revision.alias not in inherited:
            cluster = loser.cluster_during(revision.number) or loser.cluster
            kept = replace(revision, cluster=cluster)
            found.append(OverruledRevision(kept, is_mergeable=True))
    return found


def merge_overruled(
    head: Decision, revisions: Sequence[OverruledRevision]
) -> tuple[OverruledRevision, ...]:
    """Return each revision once, oldest first, and acknowledged if any of its copies is.

    A revision is left out if a third gateway has brought it back into the head's history.
    """
    if not revisions:
        return ()
    inherited = _lineage(head)
    merged: dict[int, OverruledRevision] = {}
    for revision in revisions:
        alias = revision.original.alias
        if alias in inherited:
            continue
        known = merged.get(alias, revision)
        # A copy that has passed through an earlier release may name fewer files.
        original = max(known.original, revision.original, key=lambda copy: len(copy.packs))
        if not original.cluster:  # The original cluster.yaml is stored by its first change.
            original = replace(original, cluster=head.cluster_during(0))
        merged[alias] = OverruledRevision(
            original,
            max(known.acknowledged_by, revision.acknowledged_by),
            known.is_mergeable or revision.is_mergeable,
            tuple(sorted({*known.conflicts, *revision.conflicts})),
        )
    ranked = sorted(merged.values(), key=_chronological)
    ranked.sort(key=lambda revision: not revision.acknowledged_by)
    return tuple(sorted(ranked[-OVERRULED_MAX:], key=_chronological))


def merge_edits(
    current: Mapping[str, str], edits: Iterable[Edit]
) -> tuple[dict[str, str], set[str]]:
    """Return the new digests of the parts that only `edits` have changed, and the conflicts.

    `current` has the digests in force, and `edits` are oldest first. Successive edits of a part
    count as one, so that an edit that was taken back does not revert the same edit in `current`.
    """
    chains: dict[str, list[Edit]] = {}
    for edit in edits:
        chain = chains.setdefault(edit.part, [])
        if chain and chain[-1].after == edit.before:
            chain[-1] = chain[-1]._replace(after=edit.after)
        else:
            chain.append(edit)
    taken = {}
    conflicts = set()
    for part, chain in chains.items():
        in_force = current.get(part, "")
        changes = {edit for edit in chain if edit.after not in (edit.before, in_force)}
        if len(set(chain)) == 1 and changes and chain[0].before == in_force:
            taken[part] = chain[0].after
        elif changes:
            conflicts.add(part)
    return taken, conflicts


def _lineage(decision: Decision) -> set[int]:
    """Return the aliases of all revisions from which a decision is known to descend."""
    return {*decision.ancestors, *(revision.alias for revision in decision.history)}


def _chronological(revision: OverruledRevision) -> tuple[float, int]:
    """Return a sort key that is equal on all gateways."""
    return revision.original.at_s, revision.original.alias
