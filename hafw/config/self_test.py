"""The schema of the section ``self_test`` in cluster.yaml."""

from __future__ import annotations

import operator

from hafw.config.fields import Model, Port, SegmentName
from hafw.config.pydantic_shim import Field


class SelfTestConfig(Model):
    """The data-path self-test. About once a second, another gateway sends probes through each
    gateway, the way a host's packets go.
    """

    # Read `ClusterConfig.runs_self_test` instead. The migrations need to know of a `true`.
    enabled: bool | None = Field(
        None, description="If the key is left out, the self-test runs. With `false`, it does not."
    )
    skip: tuple[SegmentName, ...] = Field(
        (), max_length=256, description="The segments that carry no probes."
    )
    routed: bool = Field(
        False,
        description="Probe routed segments too. On each, the gateways need routes to each "
        "other's addresses, and the routers must pass `probe_port`.",
        exclude_if=operator.not_,
    )
    spare_mac: bool = Field(
        False,
        description="Test with one more MAC address on each segment whether a BACKUP's port "
        "would pass the virtual MAC. A switch with port security may shut the port down for it.",
        exclude_if=operator.not_,
    )
    failover: bool = Field(
        True,
        description="Hand a group over if its ACTIVE gateway drops probes that a BACKUP forwards, "
        "if hosts answer only a BACKUP, or if its port refuses the virtual MAC. With `false`, no "
        "failure moves a group.",
    )
    port: Port = Field(
        7415,
        description="The UDP port on the sync links over which gateways request probes from each "
        "other.",
    )
    probe_port: Port = Field(7416, description="The UDP port to which probes go on segments.")
