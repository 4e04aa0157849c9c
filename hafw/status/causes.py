"""Reduce the problems of status to their root causes, for people. Pure. JSON has every row.

The catalogue says which conditions follow from which (`hafw.base.conditions.model.Follows`).
"""

from __future__ import annotations

from collections.abc import Sequence

from hafw.base.conditions import comparison, keys, paths, status, syncd
from hafw.status.condition_rows import condition_of, problem_row
from hafw.status.model import ProblemRow

_WORST = (
    comparison.OUTAGE.code,
    comparison.SPLIT_BRAIN.code,
    status.NO_ACTIVE_NODE.code,
    paths.CUT_OFF.code,
)


class CauseRow(ProblemRow):
    """A problem that follows from no other, with the problems that follow from it."""

    consequences: list[ProblemRow]


def find_causes(problems: Sequence[ProblemRow]) -> list[CauseRow]:
    """Return the problems that follow from no other, each with a list ``consequences``.

    The order is kept, except that an outage, a split brain or a cut-off node comes first. If all
    sync links of a node are cut, the peers that it does not hear come last, because a witness has
    no other path.
    """
    direct = _direct_causes(problems)
    consequences: dict[int, list[ProblemRow]] = {}
    for index, problem in enumerate(problems):
        root = index
        while root in direct:
            root = direct[root]
        consequences.setdefault(root, []).extend([problem] if root != index else [])
    roots = [_cause(problems[root], consequences[root]) for root in sorted(consequences)]
    roots = _merge_cut_links(_merge_wrong_keys(roots))
    return sorted(roots, key=lambda row: (row.get("code") not in _WORST, _is_in_doubt(row, roots)))


def _is_in_doubt(problem: ProblemRow, roots: Sequence[ProblemRow]) -> bool:
    """Return True if a node misses a peer while its sync links to a third node are cut too."""
    return problem.get("code") == status.PEER_UNREACHABLE.code and any(
        (row["scope"], row.get("code")) == (problem["scope"], syncd.SYNC_LINKS_CUT.code)
        and row["fields"]["peer"] != problem["fields"]["peer"]
        for row in roots
    )


def _cause(problem: ProblemRow, consequences: list[ProblemRow]) -> CauseRow:
    """Return a copy of a problem with its consequences attached."""
    return {**problem, "consequences": consequences}


def _direct_causes(problems: Sequence[ProblemRow]) -> dict[int, int]:
    """Map the index of each consequence to the index of its cause. The rules form no cycle."""
    conditions = [condition_of(row) for row in problems]
    fields = [
        {**condition.fields, "node": row["scope"]}
        for condition, row in zip(conditions, problems, strict=True)
    ]
    by_code: dict[str, list[int]] = {}
    for index, condition in enumerate(conditions):
        by_code.setdefault(condition.code, []).append(index)
    direct: dict[int, int] = {}
    for index, condition in enumerate(conditions):
        for rule in condition.kind.follows:
            for cause in by_code.get(rule.code, ()):
                if rule.links(fields[cause], fields[index]):
                    direct.setdefault(index, cause)
    return direct


def _merge_wrong_keys(roots: list[CauseRow]) -> list[CauseRow]:
    """Make one problem of a node with other keys, whichever nodes and daemons report it."""
    merged = []
    by_node = dict[str, CauseRow]()
    for row in roots:
        if row.get("code") != keys.OTHER_KEYS.code:
            merged.append(row)
            continue
        node = str(row["fields"]["peer"])
        if node not in by_node:
            condition = condition_of(row).replace(daemon="")
            by_node[node] = _cause(problem_row(node, condition), [])
            merged.append(by_node[node])
        by_node[node]["consequences"] += row["consequences"]
    return merged


def _merge_cut_links(roots: list[CauseRow]) -> list[CauseRow]:
    """Make one problem of a cut link, instead of one for each pair of nodes."""
    merged = []
    pairs = dict[str, list[set[str]]]()
    for row in roots:
        if row.get("code") == status.LINK_UNREACHABLE.code:
            fields = row["fields"]
            pairs.setdefault(str(fields["link"]), []).append({row["scope"], str(fields["peer"])})
    for row in roots:
        if row.get("code") != status.LINK_UNREACHABLE.code:
            merged.append(row)
        elif (link := str(row["fields"]["link"])) in pairs:
            merged.append(_cause(_cut_link(link, pairs.pop(link)), []))
    return merged


def _cut_link(link: str, pairs: list[set[str]]) -> ProblemRow:
    """Return the problem of a link between these pairs. A node in all pairs has the bad cable."""
    nodes = sorted(set.union(*pairs))
    common = set.intersection(*pairs)
    if len(common) == 1 and len(nodes) > 2:
        others = [node for node in nodes if node not in common]
        return problem_row(common.pop(), comparison.NODE_LINK_CUT(link=link, peers=others))
    cut = comparison.LINK_CUT(link=link, peers=nodes, several=len(nodes) > 2)
    return problem_row(nodes[0], cut)
