"""Random policies that use all keys of policy.yaml, for several kinds of clusters."""

import json
import random
from functools import reduce
from ipaddress import ip_network
from operator import getitem

from hafw.base.errors import ConfigError
from hafw.config.document import SourcePosition, parse_document
from hafw.config.load import validate_cluster
from hafw.policy.reader import read_policy, validate_policy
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
        "balanced": _SITE.replace("    vrid: 1\n", "    vrid: 1\n    balance: syn-owner\n"),
    }.items()
}
SEEDS_OF_A_CLUSTER = 10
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
HOURS = ["08:00-16:00", "22:00-06:00", ["07:30:15-12:00", "15:00-24:00"]]
DAYS = ["Mon-Fri", "Sun", ["Tue", "Sat-Mon"]]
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
    "ct status snat tcp dport 1000-9000 drop",
    "ip saddr 198.51.100.254 udp sport < 50000 drop",
]


class Policies:
    """A source of random policies for one cluster."""

    def __init__(self, rng, cluster, directory):
        self.rng = rng
        self.cluster = cluster
        self.file = directory / "policy.yaml"
        (directory / "ask.py").write_text("def classify(flow):\n    return True\n")
        (directory / "list.txt").write_text("203.0.113.128/27\n2001:db8:77::/48\n")
        segments = next(iter(cluster.nodes.values())).segments
        self.traffic = SiteTraffic(self.read({"zones": {"z": [next(iter(segments))]}})[1], cluster)
        self.zones = {place: [place] for place in self.traffic.networks}
        self.segments = [place for place in self.zones if self.traffic.hosts[place]]

    lists = ("few", "live")
    """The names of the address lists that entries may use."""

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
        choices = [host, network, f"{host}-{host + 9}", *self.rng.sample(REMOTE, 2), *self.lists]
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

    def selectors(self):
        """Return some of the conditions that tests have too."""
        rng = self.rng
        return (
            self.some(0.3, source=self.addresses(True), destination=self.addresses())
            | self.some(0.2, services=rng.sample(SERVICES, 2), tcp=self.ports(), udp=self.ports())
            | self.some(0.1, except_source=self.addresses(True), sctp=self.ports())
            | self.some(0.1, except_destination=self.addresses(), comment="why")
        )

    def conditions(self):
        return self.selectors() | self.some(0.1, source_ports=self.ports()) | self.disabled()

    def disabled(self):
        return self.some(0.08, disabled=True)

    def times(self, chance):
        return self.some(chance, hours=self.rng.choice(HOURS), days=self.rng.choice(DAYS))

    def between(self):
        return {"from": self.some_zones(), "to": self.some_zones()} | self.conditions()

    def log(self):
        where = self.rng.choice([{"level": "info"}, {"group": 2}])
        return where | self.some(0.5, prefix="seen", rate="3/second")

    def hints(self):
        owner = self.rng.choice(["director", "gw2"])
        handoff = self.rng.choice([{"after": 10}, "never"])
        return self.some(0.07, sync="never", owner=owner, handoff=handoff, inspect=True)

    def rule(self, syntax):
        rng = self.rng
        rule = {"action": rng.choice(["accept", "accept", "accept", "drop", "reject", "continue"])}
        rule |= self.some(0.8, to=self.some_zones("any", "self", "self"))
        rule |= self.some(0.8, **{"from": self.some_zones("any")}) | self.conditions()
        rule |= self.some(0.06, except_from=self.some_zones(), except_to=self.some_zones())
        rule |= self.some(0.06, except_services="ssh", mark=3, limit="5/second", log=self.log())
        rule |= self.some(0.1, counter=False) | self.times(0.1)
        if syntax:
            rule |= self.some(0.4, nft=rng.choice(KNOWN_NFT + UNKNOWN_NFT))
        if rule["action"] == "accept":
            rule |= self.some(0.04, limit_per_source="5/second", connections_per_source=9)
            rule |= self.some(0.04, ask="ask", helper="ftp") | self.hints()
        return rule

    def proxy(self):
        way = {"from": self.some_zones(), "to": self.some_zones(), "tcp": self.ports()}
        return way | {"action": "accept", "synproxy": self.some(0.7, mss=1400, wscale=6) or True}

    def forward(self):
        rng = self.rng
        targets = [self.host(family=rng.choice([4, 6])) for _ in range(rng.randint(1, 3))]
        port = rng.choice(["", "", ":8443"])
        to = [
            f"[{host}]{port}" if port and host.version == 6 else f"{host}{port}"
            for host in targets
        ]
        traffic = [{protocol: self.ports()} for protocol in ("tcp", "udp", "sctp")]
        traffic += [{"services": "https"}, {"protocol": ["tcp", "udp"], "ports": self.ports()}]
        traffic += [] if port else [{"protocol": rng.choice(["any", "icmp", "gre"])}]
        entry = {rng.choice(["from", "on"]): self.some_zones(), "to": to} | rng.choice(traffic)
        entry |= self.some(0.2, source=self.addresses(), except_source=self.addresses())
        entry |= self.some(0.2, sticky=True, weights=[rng.randint(1, 3) for _ in to])
        return entry | self.some(0.15, comment="why", sync="delayed") | self.disabled()

    def dnat(self):
        entry = self.forward()
        vips = self.cluster.groups[self.rng.choice(list(self.cluster.groups))].routable_vips
        vips = [str(vip) for addresses in vips.values() for vip in addresses]
        public = self.rng.choice([{}, {}, {"destination": "198.18.9.7"}, {"vip": vips}])
        return entry | public | self.hints()

    def mapping(self, family):
        host = self.host(family=family)
        length = 28 if host.version == 4 else 64
        outside = "198.18.9.16/28" if host.version == 4 else "2001:db8:9:5::/64"
        entry = {"inside": str(ip_network((host, length), strict=False)), "outside": outside}
        entry |= self.some(0.2 * (host.version == 6), checksum_neutral=True) | self.disabled()
        entry |= self.some(0.15, destination=REMOTE[:4], except_destination=REMOTE[1:2])
        return entry | {"on": self.some_zones()} | self.some(0.2, comment="why")

    def source_nat(self):
        ports = self.rng.choice(["1024-40000", "40000-60000", 50000])
        return self.between() | self.some(0.3, ports=ports)

    def nat(self):
        rng = self.rng
        pools = ["198.18.9.200", "198.18.9.200/30", ["198.18.9.200", "2001:db8:9:6::1"]]
        nat = self.some(
            0.6,
            dnat=[self.dnat(), self.dnat()],
            redirect=[self.forward() | self.some(0.3, except_destination=self.addresses())],
            masquerade=[self.source_nat(), self.source_nat()],
            snat=[self.source_nat() | {"address": rng.choice(pools)}],
        )
        return nat | self.some(
            0.35, netmap=[self.mapping(rng.choice([4, 4, 6]))], nptv6=[self.mapping(6)]
        )

    def uplinks(self):
        uplinks = {}
        for name, place in zip(("up", "other"), self.rng.sample(list(self.zones), 2), strict=True):
            uplinks[name] = {"segment": place} | self.some(0.3, id=len(uplinks) + 5)
            if place in self.segments:
                routers = {str(self.host(place, family)) for family in (4, 6)}
                uplinks[name]["via"] = sorted(routers)[: self.rng.randint(1, 2)]
        return uplinks

    def mark(self, uplinks):
        entry = {"from": self.some_zones(), "mark": 3} | self.conditions()
        if uplinks:
            weights = {name: self.rng.randint(0, 2) for name in uplinks}
            entry["uplink"] = self.rng.choice([*uplinks, list(uplinks), weights])
            entry |= self.some(0.3, sticky=True)
        return entry

    def test(self):
        ends = self.some(0.8, **{"from": self.some_zones(), "to": self.some_zones("self")})
        ends |= self.times(0.2)
        return ends | self.selectors() | {"expect": self.rng.choice(["accepted", "refused"])}

    def more_lists(self):
        """Return address lists of the kinds that `base` lacks."""
        lists = {
            "filed": {"file": "list.txt"},
            "feed": {"url": "https://feed.example/list", "refresh_s": 600, "except_local": False},
            "names": {"hosts": ["host.example", "203.0.113.99"], "keep_s": 60},
        }
        lists = self.some(0.3, **lists)
        for provider in self.cluster.providers.values():
            for segment in provider.delegate:
                lists["delegated"] = {"segment": segment, "suffix": "::10"}
        return lists

    def sections(self):
        """Return some sections besides the rules, of which not all entries need to be valid."""
        rng = self.rng
        uplinks = self.uplinks() if rng.random() < 0.5 else {}
        inspection = self.some(0.6, queue=40, queues=2, fail="accept", balance=False)
        sections = {"nat": self.nat(), "uplinks": uplinks, "tests": [self.test()]}
        sections |= self.some(0.7, marks=[self.mark(uplinks), self.mark(uplinks)])
        return sections | self.some(
            0.5,
            ssh_from=self.addresses(True),
            notrack=[self.between()],
            helpers={"ftp": 21},
            log_refused=self.log(),
            clamp_mss=rng.random() < 0.7,
            inspection=inspection,
        )

    def nft_file(self):
        def rules():
            return "\n".join(self.rng.sample(FILE_RULES, 3))

        some = "set some { type ipv4_addr; flags interval; elements = { 203.0.113.64/26 }; }\n"
        hook = self.rng.choice(["prerouting", "input", "forward", "postrouting"])
        base = f"type filter hook {hook} priority {self.rng.choice([-250, -50, 10, 150])};"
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
            "time_zone": "Europe/Berlin",
            "services": {
                "own": {"tcp": ["7000-7100"], "udp": [7000], "sctp": [7000]},
                "tunnel": {"protocols": ["gre", "esp"]},
                "odd": {"icmp": ["timestamp-request", "redirect"], "icmpv6": ["any"]},
            },
            "addresses": {"few": [str(self.host()) for _ in range(6)], "live": {"live": True}},
            "classifiers": {"ask": {"file": "ask.py"}},
            "rules": [],
        }

    def policy(self, *, syntax=False, share=1.0):
        """Return a valid policy, with about a `share` of the entries that it could have.

        With `syntax`, it has nft conditions and an nft file.
        """
        policy = self.base()
        policy["addresses"] |= self.more_lists()
        self.lists = tuple(policy["addresses"])
        policy["addresses"] |= self.some(0.5, blocked=[str(self.host()), MACS[1], REMOTE[1]])
        policy["classifiers"]["ask"] |= self.some(
            0.5, function="classify", fail="accept", timeout_ms=50, queue_packets=64
        )
        policy |= self.sections()
        policy["rules"] = [self.rule(syntax) for _ in range(14)]
        if self.rng.random() < 0.3:
            policy["rules"].insert(self.rng.randrange(14), self.proxy())
        for entries in (policy["rules"], policy.get("marks", []), *policy["nat"].values()):
            entries[:] = [entry for entry in entries if self.rng.random() < share]
        if syntax:
            self.nft_file()
            policy["nft"] = ["own.nft"]
            jumping = {"from": self.some_zones(), "jump": "mine", "action": "continue"}
            policy["rules"].insert(0, jumping)
        while paths := self.invalid_entries(policy):
            for *parents, last in sorted(paths, reverse=True):
                del reduce(getitem, parents, policy)[last]
        return policy

    def invalid_entries(self, policy):
        """Return the paths of the entries, or else of the sections, that hafw refuses."""
        document = parse_document(str(self.file), json.dumps(policy))
        document.marks = {(): SourcePosition(1)}  # Finding the lines would take most of the time.
        try:
            validate_policy(document, self.cluster)
        except ConfigError as error:
            paths = set()
            for problem in error.problems:
                parts = [int(p) if p.isdecimal() else p for p in problem.path.split(".")]
                depth = {"nat": 3, "ssh_from": 1}.get(parts[0], 2)
                paths.add(tuple(parts[:depth]))
            return paths
        return set()


def random_policy(seed, directory):
    """Return the source of the policy that a seed stands for, and that policy.

    Most are small, because a large one takes much longer to compare with the kernel.
    """
    cluster = list(CLUSTERS.values())[seed // SEEDS_OF_A_CLUSTER % len(CLUSTERS)]
    policies = Policies(random.Random(seed), cluster, directory)
    return policies, policies.policy(syntax=seed % 8 == 0, share=0.35 if seed % 9 else 1)
