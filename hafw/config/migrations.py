"""Convert what earlier releases have stored to today's form, so that no other code knows the past.

Each step handles one change of a format. It edits plain values, after parsing and before
validation, and leaves today's form alone. It also leaves alone what was never valid, so that the
validation reports it. Nothing is converted on the disk: revisions are named by their hash, and the
previous release must still read them. Pure.

``tests/stored/`` has a sample of each released format (ADR 0003).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

Values = dict[str, Any]


class Remark(NamedTuple):
    """What the author of a file should know about one of its keys."""

    path: tuple[str, ...]
    text: str
    is_error: bool = False


# ---- cluster.yaml -------------------------------------------------------------------------------


_QUORUM_KEYS = {
    "majority": (),
    "strict": ("strict_majority",),
    "fallback": ("two_node_fallback",),
    "take-over": ("two_node_fallback", "lone_takeover"),
}
"""The keys of `lease` that were true for each value of `quorum`."""
_LEASE_KEYS = ("strict_majority", "two_node_fallback", "lone_takeover")


def migrate_cluster(values: Values) -> list[Remark]:
    """Convert a cluster.yaml, and return remarks for its author. No nested value is changed."""
    return [*_join_quorum_keys(values), *_drop_start_from(values)]


def _join_quorum_keys(values: Values) -> Iterator[Remark]:
    """Replace the three keys of `lease` with which 0.10.0 chose the quorum."""
    lease = values.get("lease")
    if not isinstance(lease, dict):
        return
    found = {key: lease[key] for key in _LEASE_KEYS if isinstance(lease.get(key), bool)}
    if not found:
        return
    values["lease"] = {key: value for key, value in lease.items() if key not in found}
    written = str(values.get("quorum", "majority"))
    turned_on = tuple(key for key, is_on in found.items() if is_on)
    if written == "two-node":
        found.pop("strict_majority", None)  # It had no effect there.
    elif written == "majority" and turned_on:
        yield from _override_majority(values, turned_on)
        return
    for key, is_on in found.items():
        if is_on != (key in _QUORUM_KEYS.get(written, ())):
            text = f"contradicts quorum: {written}, which replaces this key: leave it out"
            yield Remark(("lease", key), text, is_error=True)


def _override_majority(values: Values, turned_on: tuple[str, ...]) -> Iterator[Remark]:
    """Set the value of `quorum` that the keys of `lease` stand for."""
    names = " and ".join(f"lease.{key}" for key in turned_on)
    for quorum, keys in _QUORUM_KEYS.items():
        if keys == turned_on:
            if "quorum" in values:
                text = f"the quorum is {quorum}; for quorum: majority, remove {names}"
                yield Remark(("quorum",), text)
            values["quorum"] = quorum
            return
    text = f"no quorum has just {names}: set the key quorum instead"
    yield Remark(("lease", turned_on[-1]), text, is_error=True)


def _drop_start_from(values: Values) -> Iterator[Remark]:
    """Remove `start_from` of 0.11.0 and earlier. Every node starts from its stored revision."""
    if values.get("start_from") not in ("file", "revision"):
        return
    if values.pop("start_from") == "file":
        yield Remark(
            ("start_from",),
            "start_from: file has no effect: a node starts from its stored revision, and an edit "
            "takes effect with hafwctl config apply. Remove the key",
        )


def settings_as_compared(settings: Values, written: Values) -> Values:
    """Return a configuration's settings in the form whose hash the nodes compare.

    That form is part of the protocol, so it keeps the keys and defaults with which it began.
    `settings` has the values that differ from today's defaults. `written` has those of the text.
    """
    lease = settings.get("lease", {})
    if lease.get("lease_ms") == 100:  # That was the default.
        del lease["lease_ms"]
        if not lease:
            del settings["lease"]
    lease_keys = _QUORUM_KEYS.get(settings.get("quorum", ""), ())
    if lease_keys:
        del settings["quorum"]
    elif written.get("lease", {}).get("strict_majority"):  # Beside quorum: two-node.
        lease_keys = ("strict_majority",)
    for key in lease_keys:
        settings.setdefault("lease", {})[key] = True
    if written.get("start_from") == "revision":
        settings["start_from"] = "revision"
    self_test = settings.get("self_test", {})
    if self_test.get("enabled") is False:  # That was the default.
        del self_test["enabled"]
        if not self_test:
            del settings["self_test"]
    return settings
