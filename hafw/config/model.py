"""A valid cluster.yaml: its sections, checked against each other.

`hafw.config.load` turns a file into a `ClusterConfig`, or into a `ConfigError` with file, line,
path, value and remedy.
"""

from __future__ import annotations

from typing import Self

from hafw.config.constraints import cluster_problems
from hafw.config.fields import (
    raise_problems,
)
from hafw.config.provider_entries import derived_sections, line_problems
from hafw.config.pydantic_shim import model_validator
from hafw.config.sections import ClusterSections
from hafw.config.vlan_entries import at_vlan_entries, vlan_problems, vlan_sections


class ClusterConfig(ClusterSections):
    """The whole of cluster.yaml, which describes all nodes and is the same on every gateway."""

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Add the entries of `vlans` and `providers`, and check the constraints."""
        # Each message starts with its dotted path, which the loader splits off.
        raise_problems(list(vlan_problems(self)))  # First, because the derived entries need it.
        if self.vlans:
            vars(self).update(vlan_sections(self))
        raise_problems(list(line_problems(self)))
        if self.providers:
            vars(self).update(derived_sections(self))
        raise_problems(at_vlan_entries(self, cluster_problems(self)))
        return self

    @property
    def tunes_lease(self) -> bool:
        """Whether this file lets the lease tune itself."""
        return self.lease.lease_ms is None and self.quorum != "two-node"

    @property
    def runs_self_test(self) -> bool:
        """Whether the self-test runs. By default it does, wherever it has something to test."""
        config = self.self_test
        if config.enabled is not None:
            return config.enabled
        # A file from 0.11.0 may use the self-test's ports for something else.
        if {config.port, config.probe_port} & {self.lease.port, self.sync.port, self.raft.port}:
            return False
        gateways = [node for node in self.nodes.values() if node.role == "gateway"]
        probed = {name for node in gateways for name in node.segments} - self.unprobed_segments
        return len(gateways) > 1 and bool(probed)

    @property
    def unprobed_segments(self) -> frozenset[str]:
        """The segments that carry no probes of the self-test."""
        silent = self.silent_segments
        if self.self_test.routed:
            silent -= self.routed.segments.keys() - set(self.quiet_segments)
        return silent.union(self.self_test.skip)
