"""The section `accounting` of cluster.yaml."""

from __future__ import annotations

from typing import Annotated, Any, Self

from hafw.config.fields import Address, Model, Network, refuse
from hafw.config.modelling import BeforeValidator, Field, model_validator

PROTOCOLS = {
    "icmp": 1, "tcp": 6, "udp": 17, "gre": 47, "esp": 50, "ah": 51, "icmpv6": 58, "sctp": 132,
    "udplite": 136,
}  # fmt: skip


def _protocol(value: Any) -> Any:
    if isinstance(value, str) and not value.isdecimal():
        if value.lower() not in PROTOCOLS:
            raise ValueError(f"must be a number or one of {', '.join(PROTOCOLS)}")
        return PROTOCOLS[value.lower()]
    return value


Protocol = Annotated[
    int, Field(ge=0, le=255), BeforeValidator(_protocol, json_schema_input_type=int | str)
]


class Collector(Model):
    """Takes IPFIX over UDP."""

    address: Address = Field(description="IPv4 or IPv6; no name.")
    port: int = Field(4739, ge=1, le=65535, description="UDP.")
    biflow: bool = Field(
        True,
        description="One record for both directions (RFC 5103). `false`: a plain record for each "
        "direction, for collectors that do not read reverse elements.",
    )


class AccountingConfig(Model):
    """Records of forwarded flows and of logged packets ([accounting](accounting.md))."""

    folder: str | None = Field(
        None, description="For JSON lines: NODE.flows.jsonl and NODE.packets.jsonl."
    )
    file_mb: int = Field(100, ge=1, le=1_000_000, description="Then a file becomes FILE.1.")
    files: int = Field(10, ge=2, le=1000, description="Of each kind; the oldest is deleted.")
    ipfix: list[Collector] = Field([], max_length=4, description="Each gets all flows.")
    flows: bool = Field(True, description="`false`: logged packets only.")
    networks: list[Network] = Field(
        [], description="Only flows with an address in these, before or after translation."
    )
    except_networks: list[Network] = Field([], description="No flows with an address in these.")
    protocols: list[Protocol] = Field([], description="Only these: numbers, or `tcp`, `udp`, ….")
    interim_s: int | None = Field(
        None,
        ge=1,
        le=86_400,
        description="So often, what longer flows have carried is written, and their counters "
        "in the kernel begin anew.",
    )
    rule_mask: int | None = Field(
        None,
        ge=0,
        le=0xFFFF,
        description="Bits of the ct mark that may tell a flow's rule; 0: none. Default: those "
        "that the policy leaves free.",
    )
    log_groups: list[Annotated[int, Field(ge=0, le=65535)]] = Field(
        [], max_length=16, description="NFLOG groups whose packets are written."
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        problems = []
        if self.folder is None:
            if self.log_groups:
                problems.append("log_groups: packets go to a file; add `folder: /var/log/hafw`")
            elif not self.ipfix:
                problems.append("folder: records go nowhere; give `folder`, `ipfix` or both")
        elif not self.folder.startswith("/") or not self.folder.isprintable():
            problems.append("folder: must be a whole path, such as /var/log/hafw")
        if not self.flows and (self.ipfix or not self.log_groups):
            problems.append("flows: `false` needs `log_groups`, and leaves nothing for `ipfix`")
        for place, one in enumerate(self.ipfix):
            if one in self.ipfix[:place]:
                problems.append(f"ipfix.{place}: is there twice, and would count all twice")
            elif one.address.is_unspecified:
                problems.append(f"ipfix.{place}.address: give the address of the collector")
        refuse(problems)
        return self
