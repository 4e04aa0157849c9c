"""Decide whether the gateways' objections to a revision's services stop it (ADR 0078). Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

from hafw.base.errors import RefusedError
from hafw.ledger.decisions import PolicyAnswer, ServiceReview
from hafw.revisions.changes import UNCHANGED
from hafw.status.differences import differing_files

LINES_MAX = 20
"""The most objections, and the most files, that are named for one service."""


def review_services(
    answers: Mapping[str, PolicyAnswer], edited: Sequence[str] = (), *, is_rollback: bool
) -> list[str]:
    """Return the warnings about a tested revision's services. Raises RefusedError.

    Only a change of the service itself is refused. A flaw in one service must not hold up the
    revocation of a VPN user, and a rollback may be the way out of a failure. `edited` has the
    paths that the revision changes, which a program reads at its next start even after a refusal.
    """
    by_service: dict[str, dict[str, ServiceReview]] = {}
    for node in sorted(answers):
        for name, review in answers[node].reviews.items():
            by_service.setdefault(name, {})[node] = review
    warnings: list[str] = []
    refusals: list[str] = []
    for name, reviews in by_service.items():
        is_refused = not is_rollback and all(review.is_changed for review in reviews.values())
        has_own_check = any(review.has_own_check for review in reviews.values())
        lines = refusals if is_refused and not has_own_check else warnings
        lines += [f"service {name}: {text}" for text in _objections(reviews)]
        lines = refusals if is_refused else warnings
        lines += [f"service {name}: {text}" for text in _differences(reviews)]
    if refusals and edited:
        refusals.append(f"the edits stay on this gateway only: {', '.join(edited[:LINES_MAX])}")
    if refusals:
        raise RefusedError("\n".join(refusals) + f" {UNCHANGED}")
    return warnings


def _objections(reviews: Mapping[str, ServiceReview]) -> list[str]:
    """Return each objection once, with its gateways unless all have it."""
    nodes: dict[str, list[str]] = {}
    for node, review in reviews.items():
        for text in review.objections[:LINES_MAX]:
            nodes.setdefault(text, []).append(node)
    texts = []
    for text, names in nodes.items():
        texts.append(text if len(names) == len(reviews) else f"on {', '.join(names)}, {text}")
    return texts


def _differences(reviews: Mapping[str, ServiceReview]) -> list[str]:
    """Return a line for each file that no revision carries and that differs, and the remedy."""
    digests = {node: each.digests for node, each in reviews.items() if each.digests is not None}
    texts = {}
    for (node, own), (other, theirs) in pairwise(digests.items()):
        for path in differing_files(own, theirs):
            texts[path] = f"it reads {path}, which differs between {node} and {other}"
    lines = list(texts.values())[:LINES_MAX]
    if "/etc/hosts" in texts:
        lines.append(
            "/etc/hosts has each gateway's own name, so move the other names to a listed file, "
            "such as with dnsmasq's `host-record=NAME,ADDRESS`"
        )
    if texts.keys() - {"/etc/hosts"}:
        lines.append(
            "to copy such a file, list it or its directory (as in /etc/dnsmasq.d/) in the "
            "service's `files`; if it should differ, use `node_files` or `may_differ.files`"
        )
    return lines
