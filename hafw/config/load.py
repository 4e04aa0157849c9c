"""Load cluster.yaml into a `ClusterConfig`, or raise a `ConfigError` with all its problems."""

from __future__ import annotations

import json
from functools import lru_cache
from pathlib import Path

from hafw.config.document import Document, locate, parse_document, parse_installed, validate
from hafw.config.migrations import Values, migrate_cluster, settings_as_compared
from hafw.config.model import ClusterConfig
from hafw.config.text_file import read_text

CLUSTER_BYTES_MAX = 4 << 20
"""The size limit, well above 62 nodes with 50 segments and 15 groups with hundreds of VIPs."""


def load_cluster(file: Path) -> ClusterConfig:
    """Read and validate cluster.yaml. Raises ConfigError."""
    return parse_new_cluster(file, read_cluster_text(file))


def load_installed_cluster(file: Path) -> ClusterConfig:
    """Read the cluster.yaml that a node runs, as `parse_cluster` does. Raises ConfigError."""
    return parse_cluster(file, read_cluster_text(file))


def read_cluster_text(file: Path) -> str:
    """Read cluster.yaml without parsing it. Raises ConfigError."""
    return read_text(file, bytes_max=CLUSTER_BYTES_MAX)


def parse_cluster(file: Path, text: str) -> ClusterConfig:
    """Parse and validate the text of an installed file or a stored revision. Raises ConfigError.

    It may have `hafw.config.parsed.IgnoredInput`, which must not keep a node from starting.
    """
    return validate_cluster(parse_installed(str(file), text))


def parse_new_cluster(file: Path, text: str) -> ClusterConfig:
    """Parse and validate a text that an operator has supplied. Raises ConfigError."""
    return validate_cluster(parse_document(str(file), text))


def validate_cluster(document: Document) -> ClusterConfig:
    """Convert a parsed cluster.yaml to today's form, and validate it. Raises ConfigError."""
    for remark in migrate_cluster(document.value):
        if remark.is_error:
            document.problems.append(locate(document, remark.path, remark.text, None))
        else:
            document.warnings.append(remark.text)
    return validate(document, ClusterConfig)


def compared_settings(config: ClusterConfig, text: str) -> bytes:
    """Return the settings whose hash the nodes compare, without comments and formatting.

    `text` is the source of `config`, or empty if unknown. Defaults are left out, because a later
    release has more keys.
    """
    settings = config.model_dump(mode="json", exclude_defaults=True)
    compared = settings_as_compared(settings, _written_values(text))
    return json.dumps(compared, sort_keys=True).encode()


@lru_cache(maxsize=1)
def _written_values(text: str) -> Values:
    """Return the values of a valid cluster.yaml as it spells them. They must not be changed."""
    return parse_installed("cluster.yaml", text).value if text else {}


def migration_warnings(text: str) -> list[str]:
    """Return what the author of a valid cluster.yaml should know about its earlier form."""
    return [remark.text for remark in migrate_cluster(dict(_written_values(text)))]


def read_cluster(text: str) -> ClusterConfig:
    """Parse and validate the text of a cluster.yaml. Raises ConfigError."""
    return validate_cluster(parse_installed("cluster.yaml", text))
