"""The schema of the section ``fast_path`` in cluster.yaml."""

from __future__ import annotations

from typing import Literal

from hafw.config.fields import Model
from hafw.config.pydantic_shim import Field


class FastPathConfig(Model):
    """The fast path, which forwards the packets of established TCP and UDP flows in BPF, at less
    than half the CPU time of nftables.
    """

    enabled: bool | Literal["auto"] = Field(
        "auto",
        description="`auto` uses the fast path unless a group is balanced, `vrf` is on, or the "
        "kernel or the ruleset does not allow it. With `true`, hafw warns of the last two.",
    )
    flows_max: int = Field(
        131_072,
        ge=1,
        le=4_194_304,
        description="The most flows of each address family that go fast. Others stay slow.",
    )
    bypass_rules: bool = Field(
        False,
        description="Use the fast path even if nft files or other programs have rules that "
        "established flows pass. Such rules then see only one packet of a flow in ten seconds.",
    )
