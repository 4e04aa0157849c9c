"""Build the API's overview from a status document, with the texts of `hafwctl status`. Pure."""

from __future__ import annotations

from datetime import datetime

from hafw.node.web.model import Cause, NodeCells, Overview, Topology
from hafw.status.model import StatusDocument
from hafw.status.overview import (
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
    return {
        "cluster": document["cluster"],
        "node": document["nodes"][0]["node"],
        "healthy": document["healthy"],
        "verdict": summary(document),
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


def _causes(document: StatusDocument, *, failures: bool) -> list[Cause]:
    """Return the root causes that are failures, or those that are warnings."""
    return [
        {
            "scopes": root.scopes,
            "text": root.text,
            "remedy": root.do,
            "consequences": [
                {"scopes": scopes, "text": text} for text, scopes in root.consequences.items()
            ],
        }
        for root in root_causes(worst_first(document), failures=failures)
    ]


def _cells(
    node: str, role: str, fit: str, synced: str, lag: str, policy: str, last_move: str
) -> NodeCells:
    """Name the cells of a node's row."""
    return NodeCells(
        node=node, role=role, fit=fit, synced=synced, lag=lag, policy=policy, last_move=last_move
    )
