"""Convert what earlier releases have stored to today's form, so that no other code knows the past.

Each step handles one change of a format. It edits plain values, after parsing and before
validation, and leaves today's form alone. It also leaves alone what was never valid, so that the
validation reports it. Nothing is converted on the disk: revisions are named by their hash, and the
previous release must still read them. Pure.

``tests/stored/`` has a sample of each released format (ADR 0104).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

Values = dict[str, Any]

# ---- cluster.yaml -------------------------------------------------------------------------------


def migrate_cluster(values: Values) -> list[str]:
    """Convert the values of a cluster.yaml, and return what its author should know."""
    return [*_drop_start_from(values)]


def _drop_start_from(values: Values) -> Iterator[str]:
    """Remove `start_from` of 0.11.0 and earlier. Every node starts from its stored revision."""
    if values.get("start_from") not in ("file", "revision"):
        return
    if values.pop("start_from") == "file":
        yield (
            "start_from: file has no effect: a node starts from its stored revision, and an edit "
            "takes effect with hafwctl config apply. Remove the key"
        )


def settings_as_compared(settings: Values, written: Values) -> Values:
    """Return a configuration's settings as 0.11.0 hashes them, for the nodes to compare.

    `settings` has the values that differ from today's defaults. `written` has those of the text.
    """
    if written.get("start_from") == "revision":
        settings["start_from"] = "revision"
    self_test = settings.get("self_test", {})
    if self_test.get("enabled") is False:  # That was the default.
        del self_test["enabled"]
        if not self_test:
            del settings["self_test"]
    return settings
