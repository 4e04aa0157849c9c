"""Tell whether an edit of cluster.yaml still has a change that was rejected. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from hafw.config.model import ClusterConfig

Setting = tuple[tuple[str, ...], str]
"""The path of a key, and its value or one item of its list."""


def repeats_change(running: ClusterConfig, rejected: ClusterConfig, edit: ClusterConfig) -> bool:
    """Return True if `edit` has any of the changes that lead from `running` to `rejected`.

    A rejected value that was corrected to a third one is not a repetition.
    """
    before = set(_settings(running.model_dump(mode="json")))
    tried = set(_settings(rejected.model_dump(mode="json")))
    edited = set(_settings(edit.model_dump(mode="json")))
    added = tried - before
    replaced_keys = {path for path, _ in added}
    removed = {(path, value) for path, value in before - tried if path not in replaced_keys}
    return bool(added & edited or removed - edited)


def _settings(value: object, path: tuple[str, ...] = ()) -> Iterator[Setting]:
    """Yield all settings in a part of a configuration. The order of a list is one of them."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _settings(item, (*path, key))
        return
    if isinstance(value, list):
        for item in value:
            yield (*path, "[]"), repr(item)
    yield path, repr(value)
