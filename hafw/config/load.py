"""Load cluster.yaml into a `ClusterConfig`, or raise a `ConfigError` with all its problems."""

from __future__ import annotations

from pathlib import Path

from hafw.config.document import read_document, validate
from hafw.config.model import ClusterConfig

CLUSTER_BYTES_MAX = 4 << 20
"""The size limit, well above 62 nodes with 50 segments and 15 groups with hundreds of VIPs."""


def load_cluster(file: Path) -> ClusterConfig:
    """Read and validate cluster.yaml. Raises ConfigError."""
    return validate(read_document(file, bytes_max=CLUSTER_BYTES_MAX), ClusterConfig)
