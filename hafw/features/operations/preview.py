"""The preview of the connections that a change would end: its task and its result. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any

import msgspec

from hafw.base.flow import FlowEntry

Files = tuple[str, str]
"""The paths of a policy and of its cluster.yaml."""


class PreviewTask(msgspec.Struct, frozen=True):
    """A step from `earlier` rules to `new` ones, which spares the ssh `sessions`."""

    earlier: list[Files]
    new: Files
    sessions: tuple[str, ...]
    explains: bool = False
    """True if the preview is also to say what the step means (`hafw.policy.model.meaning`)."""
    keeps_flows: bool = False
    """True if the step ends no connection, so that only its meaning is wanted."""


class Preview(msgspec.Struct, frozen=True):
    """The result of `preview_rows`, or None if it is not known."""

    rows: list[dict[str, Any]] | None
    warnings: list[str] = []
    meaning: list[dict[str, Any]] | None = None

    @classmethod
    def unknown(cls, error: str) -> Preview:
        """Return the result of a preview that has failed."""
        return cls(None, [f"it is not known which connections would end: {error}"])


def preview_rows(flows: Mapping[FlowEntry, str]) -> list[dict[str, Any]]:
    """Count flows by the host that has opened them and by reason, the most frequent first."""
    counts = Counter((entry.key.orig.src, rule) for entry, rule in flows.items())
    ordered = sorted(counts.items(), key=lambda item: (-item[1], len(item[0][0]), item[0]))
    return [
        {"host": str(ip_address(host)), "rule": rule, "connections": count}
        for (host, rule), count in ordered
    ]
