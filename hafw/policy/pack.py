"""A policy and all that it names as one file, which is read as a policy.yaml is. Shell."""

from __future__ import annotations

from pathlib import Path

from hafw.config.document import parse_document
from hafw.policy.load import validate_policy
from hafw.policy.sources import Sources
from hafw.policy.sources import unpack as unpack


def pack(file: Path) -> bytes:
    """Raises ConfigError. Its rules are not looked at: they name no files."""
    sources = Sources(file)
    document = parse_document(sources.shown(sources.policy), sources.text(sources.policy))
    document.value.pop("rules", None)
    validate_policy(document, None, sources)
    return sources.packed()
