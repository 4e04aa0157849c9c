"""The addresses of the reference site, and the paths through it that the test probes. Pure."""

from ipaddress import ip_interface
from typing import NamedTuple


class Network(NamedTuple):
    """The first part of a network's addresses, the host that has them, and the way to them."""

    v4: str
    v6: str
    host: str
    segment: str


UPLINK = "uplink"
"""The segment of the Internet, which is whichever uplink a flow takes."""
UPLINKS = ("wan", "wan2")
LINKS = ("sync0", "sync1")
INSIDE_ROUTED = ("lan", "guest", "dmz")
"""The segments that the feature `routed` puts behind routers."""
NETWORKS = {
    "lan": Network("192.0.2.", "2001:db8:1::", "lan", "lan"),
    "guest": Network("10.0.2.", "2001:db8:0:2::", "guest", "guest"),
    "dmz": Network("10.0.3.", "2001:db8:0:3::", "dmz", "dmz"),
    "vlan": Network("10.0.4.", "2001:db8:0:4::", "vlan", "vlan"),
    "behind": Network("10.0.8.", "2001:db8:0:8::", "dmz", "dmz"),
    "mapped": Network("10.0.6.", "2001:db8:0:6::", "dmz", "wan"),
    "public": Network("198.51.100.", "2001:db8:2::", "dmz", "dmz"),
    "branch": Network("10.0.9.", "2001:db8:0:9::", "branch", "wan"),
    "wan": Network("198.51.100.", "2001:db8:2::", "internet", "wan"),
    "wan2": Network("198.18.3.", "2001:db8:3::", "internet", "wan2"),
    "internet": Network("203.0.113.", "2001:db8:7::", "internet", UPLINK),
    "lan-delegated": Network("", "2001:db8:7000:1::", "lan", "lan"),
    "guest-delegated": Network("", "2001:db8:7000:2::", "guest", "guest"),
    "forged": Network("", "2001:db8:7000:1::", "guest", "guest"),
}
"""`mapped` has the outside addresses of a 1:1 NAT, and `public` the WAN's addresses in the DMZ.

The networks without IPv4 are in the provider's first prefix. `forged` is the LAN's among guests.
"""
DELEGATED = {"lan": 1, "guest": 2}
"""The number of each segment's network in the provider's prefix."""
VIP = {"main": 254, "guests": 253}
"""The host number of each group's VIPs on the uplinks."""
ROUTER = 100
DHCP_PORT = 67


class Place(NamedTuple):
    """A host number in a network, which stands for an IPv4 and an IPv6 address."""

    network: str
    number: int = 10

    def address(self, family):
        network = NETWORKS[self.network]
        return f"{network.v4 if family == 4 else network.v6}{self.number}"

    @property
    def addresses(self):
        return [self.address(4), self.address(6)]

    @property
    def prefixed(self):
        return [f"{self.address(4)}/24", f"{self.address(6)}/64"]

    @property
    def host(self):
        return NETWORKS[self.network].host

    @property
    def segment(self):
        return NETWORKS[self.network].segment


LINE = Place("wan", VIP["main"])
"""The public address of the first uplink. With a provider, `Lease` says what it is now."""


class Lease(NamedTuple):
    """The address and the prefix that the site has from the provider of its first uplink."""

    address: str = LINE.address(4)
    prefix: str = "2001:db8:7000::/56"

    def address_of(self, place, family):
        """Return the address that a place has under this lease."""
        if (place, family) == (LINE, 4):
            return self.address
        first = Lease().prefix.removesuffix(":/56")
        return place.address(family).replace(first, self.prefix.removesuffix(":/56"))

    def covers(self, address):
        """Return True if an address is the leased one, or in the prefix."""
        return address == self.address or address.startswith(self.prefix.removesuffix(":/56"))


LEASES = (Lease(), Lease("198.51.100.244", "2001:db8:7001::/56"))
"""The step `renumber` alternates between these addresses, and between these prefixes."""


def prefixes(network):
    """Return the IPv4 and the IPv6 prefix of a network."""
    return [f"{NETWORKS[network].v4}0/24", f"{NETWORKS[network].v6}/64"]


def transit(network, node_id, number=1):
    """Return an IPv4 and an IPv6 address in the subnet between a node and a network's router."""
    subnet = (*INSIDE_ROUTED, *LINKS).index(network) + 1
    return [
        ip_interface(f"10.{100 + subnet}.{node_id}.{number}/24"),
        ip_interface(f"2001:db8:{100 + subnet}:{node_id}::{number}/64"),
    ]


def main_host(network):
    """Return a network's usual host. The guest's number gives it an address in each shard."""
    return Place(network, 11 if network == "guest" else 10)


LAN, GUEST, DMZ, VLAN, BEHIND, BRANCH, INTERNET = map(
    main_host, ("lan", "guest", "dmz", "vlan", "behind", "branch", "internet")
)


DEVICE_MACS = {
    "phone": "02:64:65:76:00:01",
    "laptop": "02:64:65:76:00:02",
    "visitor": "02:64:65:76:00:03",
}
"""The LAN's devices of the feature `devices`."""
NAMED_DEVICES = ("phone", "laptop")
DEVICE_NUMBERS = (31, 32, 33, 34)
"""Their host numbers. One is always free."""


def delegated_host(segment):
    """Return the address that a segment's usual host takes from the provider's prefix."""
    return Place(f"{segment}-delegated", main_host(segment).number)


class Path(NamedTuple):
    """A client that sends to a port of a target. With DNAT, `translated` is the real server.

    Each path is probed with new UDP flows. With `stream`, it also carries a TCP connection.
    """

    client: Place
    target: Place
    port: int
    translated: Place | None = None
    stream: bool = False

    @property
    def server(self):
        return self.translated or self.target

    @property
    def probes(self):
        if self.port == DHCP_PORT:
            return [Probe(self, 4)]
        has_ipv4 = all(NETWORKS[end.network].v4 for end in (self.client, self.target))
        return [Probe(self, family) for family in ((4, 6) if has_ipv4 else (6,))]


class Probe(NamedTuple):
    """A path in one address family."""

    path: Path
    family: int

    def __str__(self):
        client, target = self.path.client, self.path.target
        return f"{client.network}>{target.address(self.family)}#{self.path.port}"


def port_forward(uplink, number=VIP["main"], client=INTERNET, *, stream=False):
    """Return the path from the Internet to the web server, by a public address."""
    return Path(client, Place(uplink, number), 443, DMZ, stream)


ALLOWED = (
    Path(LAN, INTERNET, 443, stream=True),
    Path(GUEST, INTERNET, 443, stream=True),
    Path(DMZ, INTERNET, 123),
    Path(LAN, DMZ, 22, stream=True),
    Path(LAN, BRANCH, 22),
    Path(BRANCH, LAN, 22, stream=True),
    Path(LAN, Place("lan", VIP["main"]), DHCP_PORT),
    port_forward("wan", stream=True),
    port_forward("wan2", stream=True),
)
"""What examples/site/policy.yaml allows."""
REOPENED = (Path(GUEST, INTERNET, 443, stream=True), port_forward("wan", stream=True))
"""The paths that get new connections during a split. The others keep their old ones."""
FORBIDDEN = (
    Path(GUEST, LAN, 22),
    Path(DMZ, LAN, 22),
    Path(DMZ, INTERNET, 25),
    Path(BRANCH, DMZ, 22),
    Path(INTERNET, LAN, 22),
    Path(INTERNET, Place("wan", VIP["main"]), 22, DMZ),
)
"""What it forbids."""
FORGED = Path(Place("forged", 66), INTERNET, 443)
BY_SUFFIX = Path(INTERNET, delegated_host("lan"), 7011, stream=True)
PREFIX_ALLOWED = (
    *(Path(delegated_host(segment), INTERNET, 443, stream=True) for segment in DELEGATED),
    BY_SUFFIX,
)
PREFIX_FORBIDDEN = (
    Path(INTERNET, delegated_host("lan"), 22),
    BY_SUFFIX._replace(target=delegated_host("guest"), stream=False),
    Path(delegated_host("guest"), delegated_host("lan"), 22),
    FORGED,
)
"""The paths of both lists are probed only at a site with a delegated prefix."""
