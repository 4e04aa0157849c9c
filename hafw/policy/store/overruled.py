"""Find the revisions that a decision overrules, and merge the gateways' lists of them. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from hafw.policy.store.generations import HISTORY_MAX, Decision, OverruledRevision

OVERRULED_MAX = 2 * HISTORY_MAX
"""At the limit, acknowledged revisions are dropped first, and then the oldest ones."""


def find_overruled(loser: Decision, winner: Decision) -> list[OverruledRevision]:
    """Return the lasting revisions of one decision that a higher one does not descend from."""
    if loser.id == winner.id:
        return []
    inherited = _lineage(winner)
    # Nobody has applied revision 0, and the winner cannot tell about revisions before its oldest.
    first = max(1, winner.history[0].number - len(winner.ancestors))
    found = []
    for generation in loser.history:
        is_lasting = not (generation.undone or generation.confirm_s)
        if is_lasting and generation.number >= first and generation.alias not in inherited:
            cluster = loser.cluster_during(generation.number) or loser.cluster
            found.append(OverruledRevision(replace(generation, cluster=cluster)))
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
        alias = revision.generation.alias
        if alias in inherited:
            continue
        known = merged.get(alias, revision)
        # A copy that has passed through an earlier release may name fewer files.
        generation = max(known.generation, revision.generation, key=lambda copy: len(copy.packs))
        if not generation.cluster:  # The original cluster.yaml is stored by its first change.
            generation = replace(generation, cluster=head.cluster_during(0))
        acknowledged_by = max(known.acknowledged_by, revision.acknowledged_by)
        merged[alias] = OverruledRevision(generation, acknowledged_by)
    ranked = sorted(merged.values(), key=_chronological)
    ranked.sort(key=lambda revision: not revision.acknowledged_by)
    return tuple(sorted(ranked[-OVERRULED_MAX:], key=_chronological))


def _lineage(decision: Decision) -> set[int]:
    """Return the aliases of all revisions from which a decision is known to descend."""
    return {*decision.ancestors, *(generation.alias for generation in decision.history)}


def _chronological(revision: OverruledRevision) -> tuple[float, int]:
    """Return a sort key that is equal on all gateways."""
    return revision.generation.at_s, revision.generation.alias
