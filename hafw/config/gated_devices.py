"""Match interface names against the patterns of `devices` in cluster.yaml. Pure."""

from __future__ import annotations


def name_matches(names: str, device: str) -> bool:
    """Return True if `device` matches `names`: an exact name, or a prefix followed by ``*``."""
    return device.startswith(names[:-1]) if names.endswith("*") else device == names
