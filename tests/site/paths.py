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
}
"""`mapped` has the outside addresses of a 1:1 NAT, and `public` the WAN's addresses in the DMZ."""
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
        return [Probe(self, family) for family in ((4,) if self.port == DHCP_PORT else (4, 6))]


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
