"""Make the calls of `hafw.features.aws.model` to EC2, through botocore. Shell.

botocore finds credentials and endpoints, and signs. Its retries are off, because the core decides
whether a failed call is still wanted.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401  # Sockets load it late, when the files may be unreadable.
import io
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, NoReturn

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError, ReadTimeoutError

from hafw.base.errors import StateError
from hafw.base.ipc.untrusted import one_line
from hafw.features.aws.core import WRITES_IN_FLIGHT_MAX
from hafw.features.aws.model import (
    AwsPlan,
    Call,
    Describe,
    Ec2Answer,
    Ec2Failure,
    Eni,
    Point,
    Pointer,
    Target,
    Trouble,
    VpcRoute,
)

CONNECT_S = 2
ANSWER_S = 10
_SYSTEM_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
_TROUBLES = {"UnauthorizedOperation": Trouble.DENIED, "RequestLimitExceeded": Trouble.THROTTLED}
_TO_INTERNET = ("igw-", "vpce-", "eni-")
"""The next hops with which an Elastic IP works: the Internet gateway, or a firewall before it."""
_NEXT_HOPS = (
    "NetworkInterfaceId", "NatGatewayId", "GatewayId", "EgressOnlyInternetGatewayId",
    "TransitGatewayId", "VpcPeeringConnectionId", "LocalGatewayId", "CarrierGatewayId",
)  # fmt: skip


class _NotSentError(Exception):
    """The exception that aborts a request inside botocore."""


class _FencedBody(io.BytesIO):
    """The body of a request, which can be read only while `may_send` returns True.

    The body is read after the credentials, DNS and the TLS handshake, each of which can outlast
    a lease. It has all parameters, so EC2 cannot carry out a request without it.
    """

    def __init__(self, body: str, may_send: Callable[[], bool]) -> None:
        super().__init__(body.encode())
        self._may_send = may_send

    def read(self, size: int | None = -1, /) -> bytes:
        """Return the next bytes, or abort the request."""
        if (chunk := super().read(size)) and not self._may_send():
            raise _NotSentError
        return chunk


@cache
def _loader() -> Any:
    """Return the cache of API descriptions that all groups share, because EC2's is large."""
    return botocore.session.Session().get_component("data_loader")


class Ec2:
    """One group's client of the EC2 API. Several threads may call it at once.

    `read_term` returns the term for which the gate is open now, and `mac_of` the MAC of an
    interface. The constructor loads botocore's files and sends nothing. It raises StateError.
    """

    def __init__(
        self, plan: AwsPlan, read_term: Callable[[], int], mac_of: Callable[[str], str]
    ) -> None:
        self._plan = plan
        self._read_term = read_term
        self._mac_of = mac_of
        self._lock = threading.Lock()
        self._thread = threading.local()
        self._client: Any = None
        self._pooled_term = 0

        def abort(**_: object) -> NoReturn:
            raise _NotSentError

        try:
            self._session = botocore.session.Session()
            self._session.register_component("data_loader", _loader())
            rehearsal = self._create_client(aws_access_key_id="-", aws_secret_access_key="-")
            rehearsal.meta.events.register("before-send", abort)
            with suppress(_NotSentError):
                rehearsal.describe_addresses()
        except (BotoCoreError, ValueError) as error:
            raise StateError(f"botocore cannot be set up: {error}") from None

    def call(self, call: Call) -> Ec2Answer | Ec2Failure:
        """Make one call, and wait for its result."""
        self._thread.term = call.term if isinstance(call, Point) else 0
        try:
            client = self._signing_client()
            if isinstance(call, Point):
                return self._point(client, call)
            if call is Describe.INTERFACES:
                return Ec2Answer(interfaces=self._interfaces(client))
            read = self._routes if call is Describe.ROUTES else self._addresses
            return Ec2Answer(pointers=read(client))
        except ClientError as error:
            details = error.response.get("Error", {})
            if (code := str(details.get("Code"))) == "DryRunOperation":
                return Ec2Answer()
            trouble = _TROUBLES.get(code, Trouble.OTHER)
            return Ec2Failure(trouble, one_line(f"{code}: {details.get('Message')}", 200))
        except AssertionError:
            raise
        except Exception as error:  # noqa: BLE001  # botocore's parser raises many types.
            if isinstance(error.__context__, _NotSentError):
                return Ec2Failure(Trouble.FENCED, "the gate has closed")
            if isinstance(error, ReadTimeoutError):
                self.close()  # The other idle connections may lead to the same dead endpoint.
            is_clear = isinstance(error, BotoCoreError)
            return Ec2Failure(
                Trouble.OTHER, one_line(str(error) if is_clear else repr(error), 200)
            )

    def close(self) -> None:
        """Close the idle connections."""
        if self._client is not None:
            self._client.close()

    def _create_client(self, **credentials: str) -> Any:
        """Return a new client of botocore. It trusts the system's certificates by default."""
        config = Config(
            connect_timeout=CONNECT_S,
            read_timeout=ANSWER_S,
            retries={"mode": "standard", "total_max_attempts": 1},
            max_pool_connections=WRITES_IN_FLIGHT_MAX,
            defaults_mode="legacy",  # The mode `auto` would ask the metadata service as root.
        )
        trusted = self._session.get_config_variable("ca_bundle")
        if not trusted and _SYSTEM_CERTIFICATES.exists():
            trusted = str(_SYSTEM_CERTIFICATES)
        return self._session.create_client(
            "ec2", self._plan.region, endpoint_url=self._plan.endpoint, verify=trusted or None,
            config=config, **credentials,
        )  # fmt: skip

    def _signing_client(self) -> Any:
        """Return the client. One that was created without credentials would never get any."""
        with self._lock:
            if self._client is None:
                if self._session.get_credentials() is None:
                    raise NoCredentialsError
                self._client = self._create_client()
                self._client.meta.events.register("before-send.ec2", self._fence)
            if self._thread.term not in (0, self._pooled_term):
                # Idle connections may end in the zone whose loss has caused this takeover.
                self._pooled_term = self._thread.term
                self.close()
            return self._client

    def _fence(self, request: Any, **_: object) -> None:
        """Make the request of a write depend on the gate."""
        if term := self._thread.term:
            request.body = _FencedBody(request.body, lambda: self._read_term() == term)

    def _point(self, client: Any, call: Point) -> Ec2Answer:
        """Replace a route or associate an Elastic IP."""
        target = call.target
        common = {"NetworkInterfaceId": call.eni, "DryRun": not call.term}
        if isinstance(target, VpcRoute):
            key = "DestinationIpv6CidrBlock" if ":" in target.to else "DestinationCidrBlock"
            client.replace_route(RouteTableId=target.table, **{key: target.to}, **common)
        else:
            client.associate_address(
                AllocationId=call.allocation,
                PrivateIpAddress=target.private,
                AllowReassociation=True,
                **common,
            )
        return Ec2Answer()

    def _interfaces(self, client: Any) -> dict[str, Eni]:
        """Return this gateway's interfaces. Other VPCs may have the same private addresses."""
        devices = {self._mac_of(device): device for device in self._plan.devices}
        answer = client.describe_network_interfaces(Filters=_filter("mac-address", *devices))
        found = {}
        for eni in answer["NetworkInterfaces"]:
            device = devices[eni["MacAddress"]]
            private = eni.get("PrivateIpAddresses", [])
            addresses = {entry["PrivateIpAddress"] for entry in private}
            addresses |= {
                str(ip_address(entry["Ipv6Address"])) for entry in eni.get("Ipv6Addresses", [])
            }
            if addresses.intersection(self._plan.devices[device]):
                secondary = {
                    entry["PrivateIpAddress"]: entry.get("Association", {}).get("PublicIp", "")
                    for entry in private
                    if not entry["Primary"]
                }
                unrouted = self._unrouted(client, device, eni)
                found[device] = Eni(
                    eni["NetworkInterfaceId"], eni["SourceDestCheck"], secondary, unrouted
                )
        return found

    def _unrouted(self, client: Any, device: str, eni: Any) -> tuple[str, ...] | None:
        """Return the default routes that the subnet of an interface with an Elastic IP lacks."""
        if not any(address.device == device for address in self._plan.addresses):
            return ()
        explicit = _filter("association.subnet-id", eni["SubnetId"])
        main = _filter("association.main", "true") + _filter("vpc-id", eni["VpcId"])
        try:
            tables = client.describe_route_tables(Filters=explicit)["RouteTables"]
            tables = tables or client.describe_route_tables(Filters=main)["RouteTables"]
        except ClientError as error:
            if _TROUBLES.get(error.response["Error"]["Code"]) is Trouble.DENIED:
                return None  # A group without routes can take over without this permission.
            raise
        moved = {(route.table, route.to) for route in self._plan.routes}
        needed = {"0.0.0.0/0"} | {destination for _, destination in moved if destination == "::/0"}
        for table in tables:
            for route in table["Routes"]:
                destination = _destination(route)
                is_usable = route.get("State") != "blackhole"
                is_usable &= (table["RouteTableId"], destination) not in moved
                if is_usable and (":" in destination or _next_hop(route).startswith(_TO_INTERNET)):
                    needed.discard(destination)
        return tuple(sorted(needed))

    def _routes(self, client: Any) -> dict[Target, Pointer]:
        """Return where the group's routes point. Propagated routes cannot be replaced."""
        wanted = {(route.table, ip_network(route.to)): route for route in self._plan.routes}
        tables = _filter("route-table-id", *(table for table, _ in wanted))
        found: dict[Target, Pointer] = {}
        for table in client.describe_route_tables(Filters=tables)["RouteTables"]:
            is_used = any(
                association.get("AssociationState", {}).get("State", "associated") == "associated"
                for association in table.get("Associations", [])
            )
            for route in table["Routes"]:
                destination = _destination(route)
                if not destination or route.get("Origin") in (
                    "EnableVgwRoutePropagation",
                    "Advertisement",
                ):
                    continue
                if target := wanted.get(
                    (table["RouteTableId"], ip_network(destination, strict=False))
                ):
                    found[target] = Pointer(_next_hop(route), is_used=is_used)
        return found

    def _addresses(self, client: Any) -> dict[Target, Pointer]:
        """Return what the group's Elastic IPs are associated with."""
        wanted = {address.public: address for address in self._plan.addresses}
        return {
            wanted[entry["PublicIp"]]: Pointer(
                entry.get("NetworkInterfaceId", ""),
                entry.get("PrivateIpAddress", ""),
                entry["AllocationId"],
            )
            for entry in client.describe_addresses(Filters=_filter("public-ip", *wanted))[
                "Addresses"
            ]
        }


def _destination(route: dict[str, str]) -> str:
    """Return a route's IPv4 or IPv6 destination, or "" for a prefix list."""
    return route.get("DestinationCidrBlock") or route.get("DestinationIpv6CidrBlock", "")


def _next_hop(route: dict[str, str]) -> str:
    """Return the ID of a route's target."""
    return next(filter(None, map(route.get, _NEXT_HOPS)), "")


def _filter(name: str, *values: str) -> list[dict[str, object]]:
    """Return a filter. With a list of IDs instead, one unknown ID would fail the whole call."""
    return [{"Name": name, "Values": sorted(set(values))}]
