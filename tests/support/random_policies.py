"""Random policies that use the keys of policy.yaml, for several kinds of clusters."""

import json
from ipaddress import ip_network

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import validate_cluster
from hafw.policy.reader import read_policy
from hafw.policy.testing.ranges import FAMILIES, address_of, common
from hafw.policy.testing.traffic import SiteTraffic
from tests.support import provider_site, routed_config
from tests.support.paths import ROOT

_SITE = (ROOT / "examples/site/cluster.yaml").read_text()
CLUSTERS = {
    name: validate_cluster(parse_document("cluster.yaml", text))
    for name, text in {
        "site": _SITE,
        "accounting": _SITE + "accounting: {flows: true, folder: /var/log/hafw/flows}\n",
        "vrf": _SITE + "vrf: true\n",
        "lab": (ROOT / "hafw/lab/cluster.yaml").read_text(),
        "providers": provider_site.CLUSTER,
        "routed": routed_config.TEXT,
    }.items()
}
MACS = ["02:00:5e:10:00:09", "02:00:5e:10:00:0a"]
REMOTE = [
    "203.0.113.0/24",
    "203.0.113.66",
    "172.16.0.0/12",
    "2001:db8:7::/48",
    "0.0.0.0/0",
    "::/0",
]
SERVICES = ["ssh", "dns", "https", "ping", "ntp", "own", "tunnel", "odd"]
KNOWN_NFT = [
    "tcp dport 4711",
    "udp dport != { 53, 1000-2000 }",
    "th dport > 1023 meta l4proto { tcp, udp }",
    "ip saddr 203.0.113.0/25",
    "ip6 daddr & ::ff == ::a",
    "ip daddr . tcp dport { 192.0.2.10 . 22, 10.0.3.10 . 443 }",
    "meta l4proto != tcp",
    "icmp type { echo-request, timestamp-request }",
    "tcp flags & (syn | ack) == syn",
    "ct state new ct status dnat",
    "ip ttl < 64",
    "ether saddr 02:00:5e:10:00:0b",
    'oifname "wan*"',
    "meta nfproto ipv6 udp sport < 1024",
]
UNKNOWN_NFT = ['meta hour "08:00"-"17:00"', "numgen random mod 2 0", "meta length > 1000"]
FILE_RULES = [
    "tcp dport vmap { 22 : drop, 80-90 : accept, 443 : return }",
    "udp dport 53 reject",
    "tcp dport 25 reject with tcp reset",
    "udp dport 123 reject with icmp admin-prohibited",
    "ip saddr @some drop",
    "udp dport 1000-2000 meta mark set 5",
    "meta mark 5 drop",
    "sctp dport 9 accept",
    "tcp dport 8080 limit rate 1/second drop",
]


class Policies:
    """A source of random policies for one cluster."""

    def __init__(self, rng, cluster, directory):
        self.rng = rng
        self.cluster = cluster
        self.file = directory / "policy.yaml"
        (directory / "ask.py").write_text("def classify(flow):\n    return True\n")
        segments = next(iter(cluster.nodes.values())).segments
        self.traffic = SiteTraffic(self.read({"zones": {"z": [next(iter(segments))]}})[1], cluster)
        self.zones = {place: [place] for place in self.traffic.networks}
        self.segments = [place for place in self.zones if self.traffic.hosts[place]]

    def read(self, policy):
        """Return the document and the model of a policy. Raises ConfigError."""
        self.file.write_text(json.dumps(policy, indent=1))
        return read_policy(self.file, self.cluster)

    def host(self, segment=None, family=None):
        hosts = self.traffic.hosts[segment or self.rng.choice(self.segments)]
        first, last = self.rng.choice(
            common(hosts, FAMILIES[family]) or hosts if family else hosts
        )
        return address_of(min(last, first + self.rng.randrange(5, 40)))

    def addresses(self, macs=False):
        host = self.host()
        network = ip_network((host, host.max_prefixlen - self.rng.randint(1, 9)), strict=False)
        choices = [host, network, f"{host}-{host + 9}", *self.rng.sample(REMOTE, 2), "few", "live"]
        choices += [address_of(self.rng.choice(list(self.traffic.gateways)))]
        choices += MACS if macs else []
        return list(map(str, self.rng.sample(choices, self.rng.randint(1, 3))))

    def ports(self):
        first = self.rng.choice([22, 53, 80, 443, 1000, 8080, 49152])
        return self.rng.choice([first, f"{first}-{first + self.rng.randrange(1, 2000)}"])

    def some(self, chance, **keys):
        return {key: value for key, value in keys.items() if self.rng.random() < chance}

    def some_zones(self, *more):
        return self.rng.sample([*self.zones, *more], self.rng.randint(1, 2))

    def conditions(self):
        rng = self.rng
        return (
            self.some(0.3, source=self.addresses(True), destination=self.addresses())
            | self.some(0.2, services=rng.sample(SERVICES, 2), tcp=self.ports(), udp=self.ports())
            | self.some(0.1, except_source=self.addresses(True), sctp=self.ports())
            | self.some(0.1, except_destination=self.addresses(), source_ports=self.ports())
            | self.some(0.03, disabled=True)
        )

    def rule(self, syntax):
        rng = self.rng
        rule = {"action": rng.choice(["accept", "accept", "accept", "drop", "reject", "continue"])}
        rule |= self.some(0.8, to=self.some_zones("any", "self", "self"))
        rule |= self.some(0.8, **{"from": self.some_zones("any")}) | self.conditions()
        rule |= self.some(0.06, except_from=self.some_zones(), except_to=self.some_zones())
        rule |= self.some(0.06, except_services="ssh", mark=3, limit="5/second", log=True)
        rule |= self.some(0.1, counter=False, comment="why")
        if syntax:
            rule |= self.some(0.4, nft=rng.choice(KNOWN_NFT + UNKNOWN_NFT))
        if rule["action"] == "accept":
            rule |= self.some(0.04, limit_per_source="5/second", connections_per_source=9)
            rule |= self.some(0.04, ask="ask", inspect=True, helper="ftp", synproxy=True)
            rule |= self.some(0.06, sync="never", owner="director", handoff={"after": 10})
        return rule

    def forward(self):
        rng = self.rng
        targets = [self.host(family=rng.choice([4, 6])) for _ in range(rng.randint(1, 3))]
        port = rng.choice(["", ":8443"])
        to = [
            f"[{host}]{port}" if port and host.version == 6 else f"{host}{port}"
            for host in targets
        ]
        entry = {"from": self.some_zones(), "to": to, rng.choice(["tcp", "udp"]): self.ports()}
        return entry | self.some(
            0.2, source=self.addresses(), except_source=self.addresses(), sticky=True
        )

    def mapping(self, family):
        host = self.host(family=family)
        length = 28 if host.version == 4 else 64
        outside = "198.18.9.16/28" if host.version == 4 else "2001:db8:9:5::/64"
        entry = {"inside": str(ip_network((host, length), strict=False)), "outside": outside}
        entry |= self.some(0.5 * (family == 6), checksum_neutral=True)
        entry |= self.some(0.15, destination=REMOTE[:4], except_destination=REMOTE[1:2])
        return entry | {"on": self.some_zones()}

    def sections(self):
        """Return some sections besides the rules, of which not all need to be valid."""
        rng = self.rng

        def between():
            return {"from": self.some_zones(), "to": self.some_zones()} | self.conditions()

        nat = self.some(
            0.6,
            dnat=[self.forward(), self.forward() | self.some(0.5, destination="198.18.9.7")],
            redirect=[self.forward() | self.some(0.3, except_destination=self.addresses())],
            netmap=[self.mapping(4)],
            nptv6=[self.mapping(6)],
            masquerade=[between()],
            snat=[between() | {"address": "198.18.9.200"}],
        )
        yield from (("nat", {key: entries}) for key, entries in nat.items())
        uplink = rng.choice(self.segments)
        yield from self.some(
            0.5,
            ssh_from=self.addresses(True),
            notrack=[between()],
            marks=[{"from": self.some_zones(), "mark": 3} | self.conditions()],
            uplinks={"up": {"segment": uplink, "via": [str(self.host(uplink))]}},
            addresses={"blocked": [str(self.host()), MACS[1], REMOTE[1]]},
            helpers={"ftp": 21},
            log_refused=True,
            clamp_mss=True,
        ).items()

    def nft_file(self):
        def rules():
            return "\n".join(self.rng.sample(FILE_RULES, 3))

        some = "set some { type ipv4_addr; flags interval; elements = { 203.0.113.64/26 }; }\n"
        hook = self.rng.choice(["prerouting", "input", "forward", "postrouting"])
        base = f"type filter hook {hook} priority {self.rng.choice([-250, -50, 10])};"
        own = rules()
        if hook == "postrouting":
            own = "\n".join(line for line in own.splitlines() if "reject" not in line)
        self.file.with_name("own.nft").write_text(
            f"table inet own {{\n{some}chain base {{\n{base}\n{own}\n}}\n}}\n"
            f"table inet hafw_policy {{\n{some}chain mine {{\n{rules()}\n}}\n}}\n"
        )

    def base(self):
        """Return a policy without rules."""
        return {
            "zones": self.zones,
            "services": {
                "own": {"tcp": ["7000-7100"], "udp": [7000]},
                "tunnel": {"protocols": ["gre", "esp"]},
                "odd": {"icmp": ["timestamp-request", "redirect"], "icmpv6": ["any"]},
            },
            "addresses": {"few": [str(self.host()) for _ in range(6)], "live": {"live": True}},
            "classifiers": {"ask": {"file": "ask.py"}},
            "rules": [],
        }

    def policy(self, *, syntax=False):
        """Return a valid policy. With `syntax`, it has nft conditions and an nft file."""
        policy = self.base()
        additions = [*self.sections(), *(("rules", [self.rule(syntax)]) for _ in range(16))]
        if syntax:
            self.nft_file()
            jumping = {"from": self.some_zones(), "jump": "mine", "action": "continue"}
            additions[:0] = [("nft", ["own.nft"]), ("rules", [jumping])]
        for key, value in additions:
            if isinstance(value, dict):
                value = policy.get(key, {}) | value
            elif key == "rules":
                value = policy[key] + value
            try:
                self.read(policy | {key: value})
            except ConfigError:
                continue
            policy[key] = value
        return policy
