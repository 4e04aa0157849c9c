"""What a gateway wants from EC2, the calls that it makes, and their results. Pure."""

from __future__ import annotations

from enum import Enum, StrEnum, auto

from msgspec import Struct

from hafw.config.model import ClusterConfig


class VpcRoute(Struct, frozen=True):
    """A route that should lead to the network interface `device` of the ACTIVE node."""

    table: str
    to: str
    device: str

    def __str__(self) -> str:
        return f"{self.to} in {self.table}"


class ElasticIp(Struct, frozen=True):
    """A public address that should be associated with a private address of `device`."""

    public: str
    private: str
    device: str

    def __str__(self) -> str:
        return self.public


Target = VpcRoute | ElasticIp


class AwsPlan(Struct, frozen=True):
    """Everything that hafw-awsd needs to know about one group on one gateway."""

    group: str
    index: int
    region: str
    endpoint: str | None
    interval_s: int
    two_node: bool
    devices: dict[str, list[str]]
    """The gateway's own addresses on each interface of the group's routed segments."""
    routes: list[VpcRoute]
    addresses: list[ElasticIp]


def plan_groups(config: ClusterConfig, node: str) -> list[AwsPlan]:
    """Return a plan for each group with `aws` that the node is a candidate of."""
    ports = config.nodes[node].segments
    plans = []
    for name, group in sorted(config.groups.items()):
        if (aws := group.aws) is None or node not in group.order:
            continue
        routed = [ports[segment] for segment in sorted(config.routed_segments_of(group))]
        devices = {port.device: [str(address.ip) for address in port.addresses] for port in routed}
        routes = [
            VpcRoute(route.table, str(destination), ports[route.segment].device)
            for route in aws.routes
            for destination in route.to
        ]
        addresses = [
            ElasticIp(str(entry.vip), str(entry.address), port.device)
            for port in routed
            for entry in port.stands_for
            if entry.vip in aws.elastic_ips
        ]
        plans.append(
            AwsPlan(
                name, group.index, aws.region, aws.endpoints.get(node, aws.endpoint),
                aws.interval_s, config.quorum == "two-node", devices, routes, addresses,
            )
        )  # fmt: skip
    return plans


class Describe(StrEnum):
    """A call that reads. The value is the name of its action in the API and in IAM."""

    INTERFACES = "DescribeNetworkInterfaces"
    ROUTES = "DescribeRouteTables"
    ADDRESSES = "DescribeAddresses"


class Point(Struct, frozen=True):
    """A call that points a target at the network interface `eni`.

    It may be sent only while the gate is open for `term`. With term 0 it is a dry run.
    """

    target: Target
    eni: str
    allocation: str
    term: int


Call = Describe | Point


def action_of(subject: Describe | Target) -> str:
    """Return the name of a read's action, or of the action that writes a target."""
    if isinstance(subject, Describe):
        return subject.value
    return "ReplaceRoute" if isinstance(subject, VpcRoute) else "AssociateAddress"


class Eni(Struct, frozen=True):
    """One of this gateway's elastic network interfaces, as EC2 describes it."""

    id: str
    checks_source: bool
    secondary: dict[str, str]
    """The public address of each secondary private address, or "" if it has none."""
    unrouted: tuple[str, ...] | None = ()
    """The default routes that its subnet needs and lacks; None if EC2 refuses to tell."""


class Pointer(Struct, frozen=True):
    """Where a target points. `to` is the ID of an interface or of another resource, or empty."""

    to: str
    private: str = ""
    allocation: str = ""
    is_used: bool = True
    """False for a route whose table is associated with no subnet and no gateway."""


class Ec2Answer(Struct, frozen=True):
    """The result of a successful call. What EC2 does not have is left out."""

    interfaces: dict[str, Eni] = {}
    pointers: dict[Target, Pointer] = {}


class Trouble(Enum):
    """Why a call has failed."""

    DENIED = auto()
    THROTTLED = auto()
    FENCED = auto()
    """The gate had closed, so the call was not sent."""
    OTHER = auto()


class Ec2Failure(Struct, frozen=True):
    """The result of a failed call. After a timeout, the call may still take effect."""

    trouble: Trouble
    text: str = ""
