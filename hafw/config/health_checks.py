"""The schema of `checks` in cluster.yaml."""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Annotated, Self
from urllib.parse import urlsplit

from hafw.base.errors import Violation
from hafw.config.fields import (
    Address,
    Device,
    Model,
    Name,
    SegmentName,
    raise_problems,
)
from hafw.config.pydantic_shim import Field, model_validator

CHECKS_MAX = 16
TARGETS_MAX = 8
CHECK_WEIGHT = 100
KINDS = ("command", "tcp", "http", "ping", "interface")
FALL = 3


class CommandCheck(Model):
    """A check that passes if a command exits with 0."""

    run: str = Field(
        min_length=1,
        max_length=4096,
        description="The command, run by `sh -c` with `$HAFW_CHECK` and `$HAFW_NODE`.",
    )
    user: str = Field(
        "nobody", min_length=1, max_length=32, description="The user that runs the command."
    )


class TcpCheck(Model):
    """A check that passes if a TCP connection can be opened."""

    address: Address = Field(description="The server's address.")
    port: int = Field(ge=1, le=65535, description="The server's port.")

    @property
    def server(self) -> tuple[Address, int]:
        """The address and the port to connect to."""
        return self.address, self.port


class HttpCheck(Model):
    """A check that passes if a GET request is answered with an expected status."""

    url: str = Field(max_length=1024, description="The URL, with `http://` or `https://`.")
    address: Address | None = Field(
        None, description="The server's address, if the URL has a name. Checks do not use DNS."
    )
    status: list[Annotated[int, Field(ge=200, le=599)]] = Field(
        [], max_length=16, description="The expected status codes. The default is 200 to 299."
    )
    verify: bool = Field(
        True, description="With `https://`: verify the certificate against the system's CAs."
    )

    @property
    def server(self) -> tuple[Address, int]:
        """The address and the port to connect to. Raises ValueError if the URL has none."""
        url = urlsplit(self.url)
        port = url.port or (443 if url.scheme == "https" else 80)
        return self.address or ip_address(url.hostname or ""), port

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the URL can be sent as it is, and that the server's address is known."""
        host = r"(?:[\w-]{1,63}(?:\.[\w-]{1,63})*\.?|\[[0-9A-Fa-f:.]+\])(?::[1-9]\d*)?"
        try:
            if not re.fullmatch(rf"https?://{host}(?:[/?][!-~]*)?", self.url, re.ASCII):
                raise ValueError
            _ = urlsplit(self.url).port
        except ValueError:
            message = (
                "must look like http://HOST:PORT/PATH, in ASCII and without a user or spaces; "
                "put an IPv6 address in brackets"
            )
            raise_problems([Violation("url", message)])
        try:
            _ = self.server
        except ValueError:
            message = "has a name, and checks do not use DNS: add the server's `address`"
            raise_problems([Violation("url", message)])
        return self


class PingCheck(Model):
    """A check that passes if enough hosts answer a ping."""

    addresses: list[Address] = Field(
        min_length=1, max_length=TARGETS_MAX, description="The hosts, of either family."
    )
    quorum: int = Field(1, ge=1, le=TARGETS_MAX, description="How many of the hosts must answer.")

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that each host is listed once, and that the quorum can be reached."""
        problems = [
            Violation(f"addresses.{place}", f"{address} is listed twice")
            for place, address in enumerate(self.addresses)
            if address in self.addresses[:place]
        ]
        if self.quorum > len(self.addresses):
            problems.append(Violation("quorum", "is more than the number of addresses"))
        raise_problems(problems)
        return self


class InterfaceCheck(Model):
    """A check that passes while an interface is up and has carrier."""

    device: Device = Field(description="The interface name.")
    device_on: dict[Name, Device] = Field(
        {}, description="The interface name on gateways where it differs, by gateway."
    )
    port_of: SegmentName | None = Field(
        None,
        description="A segment whose device is a bridge or a bond. The check passes only if the "
        "interface is a port of that device. A bridge port must also be in the forwarding state.",
    )

    def on(self, node: str) -> str:
        """Return the interface's name on one gateway."""
        return self.device_on.get(node, self.device)


class CheckConfig(Model):
    """A test that each gateway repeats ([guide](../operating/checks.md)). It has exactly one of
    `command`, `tcp`, `http`, `ping` and `interface`.
    """

    command: CommandCheck | None = Field(None, description="Run a command.")
    tcp: TcpCheck | None = Field(None, description="Open a TCP connection.")
    http: HttpCheck | None = Field(None, description="Request a URL.")
    ping: PingCheck | None = Field(None, description="Ping several hosts.")
    interface: InterfaceCheck | None = Field(None, description="Track an interface or a port.")
    segment: SegmentName | None = Field(
        None, description="With `tcp`, `http` or `ping`: send through this segment only."
    )
    uplink: Name | None = Field(
        None,
        description="With `tcp`, `http` or `ping`: send through this uplink of policy.yaml. "
        "While the check fails, the uplink takes no new connections.",
    )
    interval_ms: int = Field(
        1000, ge=100, le=3_600_000, description="The time from one attempt's start to the next."
    )
    timeout_ms: int = Field(
        1000, ge=50, le=3_600_000, description="The time after which an attempt has failed."
    )
    fall: int | None = Field(
        None,
        ge=1,
        le=1000,
        description="The number of consecutive failed attempts after which the check fails. The "
        f"default is {FALL}, and 1 for `interface`.",
    )
    rise: int = Field(
        2,
        ge=1,
        le=1000,
        description="The number of consecutive good attempts after which the check passes again.",
    )
    weight: int = Field(
        CHECK_WEIGHT,
        ge=0,
        le=1000,
        description="How serious a failure of this check is, when hafw compares the gateways' "
        "faults. With 0, a failure is only a warning, and moves no group.",
    )
    groups: list[Name] | None = Field(
        None,
        min_length=1,
        description="The groups for which a failure counts. The default is all groups.",
    )
    nodes: list[Name] | None = Field(
        None,
        min_length=1,
        description="The gateways that run the check. The default is all candidates of `groups`.",
    )

    @property
    def failures_to_fall(self) -> int:
        """The value of `fall`, or its default for this kind of check."""
        return self.fall or (1 if self.interface else FALL)

    @property
    def devices_on(self) -> dict[str, str]:
        """The `device_on` of an interface check; empty for other checks."""
        return self.interface.device_on if self.interface else {}

    @property
    def targets(self) -> dict[str, Address]:
        """The addresses that the check sends to, by their dotted path within the check."""
        if self.ping:
            return {
                f"ping.addresses.{n}": address for n, address in enumerate(self.ping.addresses)
            }
        if self.http:
            return {"http.address" if self.http.address else "http.url": self.http.server[0]}
        return {"tcp.address": self.tcp.address} if self.tcp else {}

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that there is one kind of test, and that its packets have a way to go."""
        kinds = [kind for kind in KINDS if getattr(self, kind)]
        if len(kinds) != 1:
            message = f"a check has exactly one of {', '.join(KINDS)}"
            raise_problems([Violation(kinds[1] if kinds else "", message)])
        ways = [key for key in ("segment", "uplink") if getattr(self, key)]
        problems = [
            Violation(key, "is for tcp, http and ping") for key in ways if not self.targets
        ]
        if len(ways) > 1:
            problems.append(Violation("segment", "the uplink has its own segment: leave it out"))
        for path, address in self.targets.items():
            if address.is_multicast or address.is_unspecified:
                problems.append(Violation(path, f"{address} is not the address of one host"))
            elif "%" in str(address):
                problems.append(Violation(path, "must be without a device (%); use `segment`"))
            elif address.version == 6 and address.is_link_local and not ways:
                problems.append(Violation(path, "a link-local address needs `segment`"))
        raise_problems(problems)
        return self
