"""The schema of the section `accounting` in cluster.yaml."""

from __future__ import annotations

from typing import Annotated, Any, Self

from hafw.base.errors import Violation
from hafw.config.fields import Address, Model, Network, raise_problems
from hafw.config.pydantic_shim import BeforeValidator, Field, model_validator

PROTOCOLS = {
    "icmp": 1, "tcp": 6, "udp": 17, "gre": 47, "esp": 50, "ah": 51, "icmpv6": 58, "sctp": 132,
    "udplite": 136,
}  # fmt: skip


def _protocol(value: Any) -> Any:
    """Convert a protocol name such as ``tcp`` to its number, and pass other values through."""
    if isinstance(value, str) and not value.isdecimal():
        if value.lower() not in PROTOCOLS:
            raise ValueError(f"must be a number or one of {', '.join(PROTOCOLS)}")
        return PROTOCOLS[value.lower()]
    return value


Protocol = Annotated[
    int, Field(ge=0, le=255), BeforeValidator(_protocol, json_schema_input_type=int | str)
]


class Collector(Model):
    """An IPFIX collector that receives connection records over UDP."""

    address: Address = Field(description="The collector's IPv4 or IPv6 address, not a host name.")
    port: int = Field(4739, ge=1, le=65535, description="The collector's UDP port.")
    biflow: bool = Field(
        True,
        description="Send one record for both directions (RFC 5103). With `false`, send a plain "
        "record for each direction, for collectors that do not support RFC 5103.",
    )


class AccountingConfig(Model):
    """Settings for recording forwarded connections and logged packets
    ([guide](../operating/record-flows.md)).
    """

    folder: str | None = Field(
        None,
        description="The directory for the JSON lines files NODE.flows.jsonl and "
        "NODE.packets.jsonl.",
    )
    file_mb: int = Field(
        100, ge=1, le=1_000_000, description="The size at which a file is rotated to FILE.1."
    )
    files: int = Field(
        10,
        ge=2,
        le=1000,
        description="How many files of connections, and how many files of packets, are kept. The "
        "oldest is deleted.",
    )
    ipfix: list[Collector] = Field(
        [], max_length=4, description="IPFIX collectors. Each receives all connections."
    )
    flows: bool = Field(
        True, description="Record connections. With `false`, only logged packets are recorded."
    )
    networks: list[Network] = Field(
        [],
        description="Record only connections with an address in these networks, before or after "
        "translation.",
    )
    except_networks: list[Network] = Field(
        [], description="Do not record connections with an address in these networks."
    )
    protocols: list[Protocol] = Field(
        [], description="Record only these protocols: numbers, or `tcp`, `udp`, …."
    )
    interim_s: int | None = Field(
        None,
        ge=1,
        le=86_400,
        description="How often a record is written for a connection that is still open. Each "
        "record resets the connection's counters in the kernel.",
    )
    rule_mask: int | None = Field(
        None,
        ge=0,
        le=0xFFFF,
        description="The bits of the conntrack mark in which hafw may store which rule accepted a "
        "connection. With 0, the rule is not stored. The default is the bits that the policy "
        "leaves free.",
    )
    log_groups: list[Annotated[int, Field(ge=0, le=65535)]] = Field(
        [], max_length=16, description="The NFLOG groups whose packets are recorded."
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that records have a destination, and that the directory and collectors are
        valid.
        """
        problems = []
        if self.folder is None:
            if self.log_groups:
                problems.append(
                    Violation(
                        "log_groups", "packets need a directory; add `folder: /var/log/hafw`"
                    )
                )
            elif not self.ipfix:
                problems.append(
                    Violation(
                        "folder", "records have no destination; give `folder`, `ipfix` or both"
                    )
                )
        elif not self.folder.startswith("/") or not self.folder.isprintable():
            problems.append(Violation("folder", "must be an absolute path, such as /var/log/hafw"))
        if not self.flows and (self.ipfix or not self.log_groups):
            problems.append(Violation("flows", "`false` needs `log_groups`, and excludes `ipfix`"))
        for place, collector in enumerate(self.ipfix):
            if collector in self.ipfix[:place]:
                problems.append(
                    Violation(f"ipfix.{place}", "is listed twice, so flows would count double")
                )
            elif collector.address.is_unspecified:
                problems.append(
                    Violation(f"ipfix.{place}.address", "give the address of the collector")
                )
        raise_problems(problems)
        return self
