"""The schema of a group's section ``aws`` in cluster.yaml."""

from __future__ import annotations

import operator
import re
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address
from typing import Self

from hafw.base.errors import Violation
from hafw.config.fields import Model, Name, Network, SegmentName, raise_problems
from hafw.config.pydantic_shim import Field, model_validator

TARGETS_MAX = 128
"""The most routes and Elastic IPs of one group."""
_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_ENDPOINT = rf"(?:https://{_LABEL}(?:\.{_LABEL})*|http://127\.0\.0\.1)(?::([0-9]{{1,5}}))?/?"


class AwsRoute(Model):
    """Routes in one route table of the VPC that lead to the ACTIVE gateway."""

    table: str = Field(description="The route table's ID, such as `rtb-0123456789abcdef0`.")
    to: list[Network] = Field(
        min_length=1, description="The IPv4 and IPv6 destinations. The routes must exist."
    )
    segment: SegmentName = Field(description="The routed segment on which the packets arrive.")


class AwsConfig(Model):
    """The routes and Elastic IPs that the ACTIVE gateway points at itself through the EC2 API."""

    region: str = Field(description="The region, such as `eu-central-1`.")
    routes: list[AwsRoute] = Field(default=[], description="The routes, by route table.")
    elastic_ips: list[IPv4Address] = Field(
        default=[],
        description="The group's VIPs that are Elastic IPs. Every candidate needs an entry in "
        "`stands_for` for each of them.",
    )
    endpoint: str | None = Field(
        None, description="The API's `https://` URL, if it is not the region's usual one."
    )
    endpoints: dict[Name, str] = Field(
        default={},
        description="The API's URL for single gateways, such as that of an interface endpoint in "
        "the gateway's own zone. It overrides `endpoint`.",
        exclude_if=operator.not_,
    )
    interval_s: int = Field(
        30,
        ge=1,
        le=3600,
        description="How often each gateway reads the routes and Elastic IPs from AWS, and tests "
        "its own API permissions. For a minute after a takeover, the routes and Elastic IPs are "
        "read every second.",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        """Reject malformed names, and a section that moves nothing or too much."""
        problems = [
            Violation(f"routes.{place}.table", "must be rtb- and 8 or 17 hexadecimal digits")
            for place, route in enumerate(self.routes)
            if not re.fullmatch(r"rtb-[0-9a-f]{8}(?:[0-9a-f]{9})?", route.table)
        ]
        if not re.fullmatch(r"[a-z]{2,4}(?:-[a-z]{1,16}){1,3}-[0-9]{1,2}", self.region):
            problems.append(Violation("region", "must be a region such as us-east-1, not a zone"))
        endpoints = {f"endpoints.{node}": given for node, given in self.endpoints.items()}
        if self.endpoint is not None:
            endpoints["endpoint"] = self.endpoint
        for key, endpoint in endpoints.items():
            url = re.fullmatch(_ENDPOINT, endpoint)
            if url is None or not 0 < int(url[1] or 443) < 65536:
                text = "must be https://HOST or https://HOST:PORT; http:// is only for 127.0.0.1"
                problems.append(Violation(key, text))
        if not 1 <= (count := len(list(self.resources()))) <= TARGETS_MAX:
            text = f"expected 1 to {TARGETS_MAX} routes and elastic_ips in total, found {count}"
            problems.append(Violation("routes", text))
        raise_problems(problems)
        return self

    def resources(self) -> Iterator[tuple[str, str]]:
        """Yield the key and a description of each route and Elastic IP."""
        for place, route in enumerate(self.routes):
            yield from (
                (f"routes.{place}.to", f"route {prefix} in {route.table}") for prefix in route.to
            )
        for place, address in enumerate(self.elastic_ips):
            yield f"elastic_ips.{place}", f"Elastic IP {address}"

    def problems(
        self,
        path: str,
        vips: Mapping[str, Collection[object]],
        stood_for: Mapping[str, Collection[IPv4Address]],
    ) -> Iterator[Violation]:
        """Yield errors for entries that do not fit the group.

        `vips` has the group's VIPs by routed segment, and `stood_for` has the VIPs in each
        candidate's `stands_for`.
        """
        for node in sorted(self.endpoints.keys() - stood_for.keys()):
            yield Violation(f"{path}.endpoints.{node}", f"{node} is not in the group's order")
        for place, route in enumerate(self.routes):
            if route.segment not in vips:
                text = f"{route.segment} is not a routed segment of the group"
                yield Violation(f"{path}.routes.{place}.segment", text)
        for place, address in enumerate(self.elastic_ips):
            key = f"{path}.elastic_ips.{place}"
            if not any(address in group_vips for group_vips in vips.values()):
                yield Violation(key, f"{address} is not a VIP of the group on a routed segment")
            elif lacking := [
                node for node, node_vips in stood_for.items() if address not in node_vips
            ]:
                yield Violation(key, f"{lacking[0]} has no entry in stands_for for {address}")
