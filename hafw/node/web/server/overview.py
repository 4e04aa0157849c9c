"""Build the API's overview from a status document, with the texts of `hafwctl status`. Pure."""

from __future__ import annotations

from datetime import datetime

from hafw.base.human import first_few
from hafw.node.web.model import Cause, NodeCells, Overview, Topology, Urgency
from hafw.status.model import StatusDocument
from hafw.status.online import verdict_sentence
from hafw.status.overview import (
    RootCause,
    is_at_risk,
    node_rows,
    promise_sentences,
    root_causes,
    summary,
    worst_first,
)
from hafw.status.watch_events import holders


def build_overview(document: StatusDocument, topology: Topology, now: datetime) -> Overview:
    """Return the verdict, the root causes and the nodes of one node's status document."""
    held = {name: row["holder"] for name, row in holders(document).items() if row["holder"] != "-"}
    urgency, headline = _judge(document)
    return {
        "cluster": document["cluster"],
        "node": document["nodes"][0]["node"],
        "healthy": document["healthy"],
        "verdict": summary(document),
        "headline": headline,
        "urgency": urgency,
        "summary": _capitalized(document["verdict"]["summary"]),
        "hosts": document["verdict"]["state"],
        "at_risk": is_at_risk(document),
        "problems": _causes(document, failures=True),
        "warnings": _causes(document, failures=False),
        "nodes": [_cells(*row) for row in node_rows(document, now)],
        "survival": " \N{EM DASH} ".join(promise_sentences(document)),
        "topology": {
            "nodes": topology["nodes"],
            "groups": [
                {**group, "holder": held.get(group["group"])} for group in topology["groups"]
            ],
        },
    }


def _judge(document: StatusDocument) -> tuple[Urgency, str]:
    """Return how urgent the site's state is, and its headline. Only harm to hosts is an alarm."""
    verdict = document["verdict"]
    if verdict["state"] == "outage" or verdict_sentence(verdict) != verdict["summary"]:
        return "alarm", _capitalized(verdict_sentence(verdict))
    if verdict["state"] == "unknown":
        return "unknown", _capitalized(verdict["summary"])
    if root_causes(document["problems"], failures=True):
        return "attention", "The site is online, but needs attention"
    if is_at_risk(document):
        return "attention", "The site is online, but at risk"
    if not document["healthy"]:
        return "attention", "The site is online, with a warning"
    return "none", "The site is online"


def _capitalized(text: str) -> str:
    """Return a text with a capital at its start."""
    return text[:1].upper() + text[1:]


def _causes(document: StatusDocument, *, failures: bool) -> list[Cause]:
    """Return the root causes that are failures, or those that are warnings."""
    return [
        {
            "scopes": root.scopes,
            "text": root.text,
            "title": _title(root),
            "remedy": root.do,
            "consequences": [
                {"scopes": scopes, "text": text} for text, scopes in root.consequences.items()
            ],
        }
        for root in root_causes(worst_first(document), failures=failures)
    ]


def _title(root: RootCause) -> str:
    """Return a root cause with the nodes or groups that have it, unless its text names them."""
    if len(root.scopes) == 1 and root.names_scope:
        return root.text
    return f"{first_few(root.scopes)}: {root.text}"


def _cells(
    node: str, role: str, fit: str, synced: str, lag: str, policy: str, last_move: str
) -> NodeCells:
    """Name the cells of a node's row."""
    return NodeCells(
        node=node, role=role, fit=fit, synced=synced, lag=lag, policy=policy, last_move=last_move
    )
