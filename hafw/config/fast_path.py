"""The schema of the section ``fast_path`` in cluster.yaml."""

from __future__ import annotations

from typing import Literal

from hafw.config.fields import Model
from hafw.config.pydantic_shim import Field


class FastPathConfig(Model):
    """The fast path, which forwards the packets of established TCP and UDP connections in BPF, at
    about half the CPU time of nftables.
    """

    enabled: bool | Literal["auto"] = Field(
        "auto",
        description="With `auto`, hafw uses the fast path where the kernel and the ruleset allow "
        "it. The fast path stays off if any group has `balance`, if `vrf` is on, or if "
        "`sync.enabled` is off. With `true`, a balanced group does not keep the other groups off "
        "the fast path. `true` also makes hafw warn if the kernel or an nft file prevents the use "
        "of the fast path.",
    )
    flows_max: int = Field(
        131_072,
        ge=1,
        le=4_194_304,
        description="The maximum number of connections of each address family on the fast path. "
        "Further connections use the kernel's normal forwarding.",
    )
    bypass_rules: bool = Field(
        False,
        description="Use the fast path even if nft files or other programs have rules or tc "
        "objects that it affects. A bypassed rule then sees one packet of a connection in ten "
        "seconds.",
    )
