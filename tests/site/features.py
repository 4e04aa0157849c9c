"""The features that a seed draws, as changes to the reference site. Pure, once that is read.

To add a feature, add one entry to this file. It says how the feature changes the files, and
which paths it opens or closes. Those paths are probed whether the feature is on or off.

These features need more explanation than their entries give:

- `own-mac`: The LAN and the DMZ use `own_mac`.
- `mac-filters`: The gateways' ports pass only the card's own MAC, and all segments use `own_mac`.
- `no-self-test`: The self-test, which is on by default, is off.
- `spare-mac`: The self-test may use a spare MAC.
- `devices`: Three more devices are on the LAN, and hosts.yaml names two of them.
- `hours`: One rule's hours have ended, and a refusal's have begun. The step `curfew` moves that
  moment into the run.
- `provider-dhcp`: The address comes from a DHCP server that serves only one MAC, and is renewed
  every 4 s.
- `provider-pppoe`: The provider requires PPPoE, allows one session, and ends a silent one after
  8 s. The system has no default route where the line has one, so a BACKUP sends through the line.
  Two in five lines have this feature.
- `provider-prefix`: The provider delegates a prefix, in which the LAN's host and the guest take
  addresses. The guest knows its router only from advertisements, and also forges an address of the
  LAN.
- `routed-uplinks`: The providers route the VIPs too. Without this feature, the uplinks keep the
  virtual MAC.
- `routed-links`: Both links cross a router, one with IPv4 and one with IPv6.
- `shards`: Two groups share the LAN and the guests by the hash of their addresses.
- `ecmp`: The routers spread the flows over all reachable gateways, so the relay is always in use.
  A returning gateway gets flows once it is ready.
- `late-routers`: The routers change their routes 3 s late.
- `bgp`: The LAN's router follows the gateways' announcements instead, with BIRD on both sides.
"""

import copy
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Literal

from ruamel.yaml import YAML

from tests.site import curfew
from tests.site.paths import (
    BEHIND,
    BY_SUFFIX,
    DELEGATED,
    DEVICE_MACS,
    DMZ,
    GUEST,
    INSIDE_ROUTED,
    INTERNET,
    LAN,
    LINE,
    LINKS,
    NAMED_DEVICES,
    ROUTER,
    UPLINKS,
    VIP,
    VLAN,
    Path,
    Place,
    main_host,
    port_forward,
    prefixes,
    transit,
)
from tests.support.inspection_engine import BLOCKED_PORT
from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples" / "site"
_CLUSTER, _POLICY = (
    YAML(typ="safe").load(EXAMPLE / name) for name in ("cluster.yaml", "policy.yaml")
)
del _POLICY["tests"]  # Features change what passes, and earlier releases do not know the key.
TEST_SETTINGS = {
    "lease": {"heartbeat_ms": 100, "lease_ms": 1000},
    "sync": {"beacon_ms": 50},
    "damping": {"quiet_s": 1, "quiet_s_max": 2},
}
"""Timers that hold on a busy machine, and flap damping that ends within a step."""
HEADER = "# features:"
OTHER_VRID = 7
BGP_SEGMENT = "lan"
BIRD_SOCKET = "/run/bird.ctl"
MAPPED = Path(INTERNET, Place("mapped", 11), 7009, Place("dmz", 11), stream=True)
PROXIED = Path(INTERNET, Place("wan", 60), 7010, Place("public", 60), stream=True)
SYNPROXIED = Path(LAN, DMZ, 7008, stream=True)
SECOND_VIP = Place("wan", 200)
SECOND_FORWARD = port_forward("wan", SECOND_VIP.number, stream=True)
TROUBLED_SEGMENT = "dmz"
"""The segment whose surroundings some steps change. The group `main` always requires it."""
REMOTE_WITNESS = Place("wan", 9)
TUNNELS = {"gw1": "wit1", "gw2": "wit2"}
"""Each gateway's link to a remote witness."""
VXLAN_PORT = 4789
SERVICE, SERVICE_DOWN = "service", "/run/service-down"
"""The name of a check, and the file that makes it fail on a gateway."""
PROXY, PROXY_DOWN = "proxy", "/run/proxy-down"
"""The same for an entry of `services`."""
PROXY_FILE, PROXY_LOADED = "/etc/proxy/proxy.conf", "/run/proxy.conf"
"""That service's file, and the copy that each reload makes."""
PROXY_MODE = 0o640
LINE_NAME = "fibre"
"""The name of the first uplink, and of its entry in `providers`."""
LINE_MAC = "02:6c:69:6e:65:01"
"""The only MAC that the provider's DHCP server serves."""
LOGIN, PASSWORD = "office", 'two "words" \\ #1'
PASSWORD_FILE = "/etc/hafw/fibre.secret"


@dataclass
class Files:
    """The content of cluster.yaml, of policy.yaml, and of the files that the policy names."""

    cluster: dict[str, Any]
    policy: dict[str, Any]
    named: dict[str, str] = field(default_factory=dict)

    @property
    def main(self):
        return self.cluster["groups"]["main"]

    @property
    def gateways(self):
        return {name: node for name, node in self.cluster["nodes"].items() if "segments" in node}

    def add_rule(self, origin, to, action, **keys):
        """Put a rule before all others. One that lets the Internet in must follow the bans."""
        rules = self.policy["rules"]
        ban = next(number for number, rule in enumerate(rules) if rule.get("source") == "banned")
        place = ban + 1 if (origin, action) == (LINE_NAME, "accept") else 0
        rules.insert(place, {"from": origin, "to": to, "action": action, **keys})

    def service(self, port):
        """Declare a service for a UDP port, and return its name."""
        self.policy.setdefault("services", {})[f"udp-{port}"] = {"udp": port}
        return f"udp-{port}"


@dataclass(frozen=True)
class Feature:
    """Something that is on or off at the site."""

    name: str
    changed_by: Literal["edit", "apply", "set"] | None
    """The step that switches the feature on and off, or None if it stays as it was drawn."""
    configure: Callable[[Files], None] = lambda _files: None
    chance: float = 0.25
    """The probability that the feature is on at the start."""
    weight: float = 1.0
    """How often steps choose this feature, compared with others."""
    opens: tuple[Path, ...] = ()
    closes: tuple[Path, ...] = ()
    keeps: tuple[Path, ...] = ()
    """Paths that use the feature, and are allowed without it too."""
    needs: tuple[str, ...] = ()
    excludes: tuple[str, ...] = ()
    unreleased: bool = False
    """True if the release from which the step `upgrade` starts lacks the feature."""


FEATURES: dict[str, Feature] = {}


def feature(changed_by, **keys):
    """Declare the decorated function as a feature, named like the function."""

    def declare(configure):
        name = configure.__name__.replace("_", "-")
        FEATURES[name] = Feature(name, changed_by, configure, **keys)

    return declare


def key(changed_by, name, value, **keys):
    """Declare a feature that sets one key, of policy.yaml for `apply` and else of cluster.yaml."""

    def configure(files):
        section = files.policy if changed_by == "apply" else files.cluster
        *parents, last = name.split(".")
        for parent in parents:
            section = section.setdefault(parent, {})
        section[last] = copy.deepcopy(value)

    FEATURES[name] = Feature(name, changed_by, configure, **{"chance": 0.05, "weight": 0.3} | keys)


def files_of(features):
    """Return the reference site's files with these features."""
    files = Files(copy.deepcopy(_CLUSTER | TEST_SETTINGS), copy.deepcopy(_POLICY))
    files.cluster.pop("services", None)  # The example's services need systemd.
    forward = files.policy["nat"]["dnat"][0]  # A plan may begin with 0.11.0, which needs `on`.
    del forward["from"], forward["services"]
    forward |= {"on": list(UPLINKS), "protocol": ["tcp", "udp"], "ports": [443]}
    for each in FEATURES.values():
        if each.name in features:
            each.configure(files)
    if "provider" not in features:  # With `second-vip`, the port forward must name its VIPs.
        numbers = [VIP[group] for group in files.cluster["groups"]]
        places = [Place(uplink, number) for uplink in UPLINKS for number in numbers]
        files.policy["nat"]["dnat"][0]["vip"] = [vip for each in places for vip in each.addresses]
    return files


def cluster_text(features):
    """Return the text of cluster.yaml."""
    return json.dumps(files_of(features).cluster, indent=1) + "\n"


def policy_texts(features):
    """Return the policy's files by name. The first line of policy.yaml lists its features."""
    files = files_of(features)
    header = " ".join([HEADER, *sorted(features & changed_by("apply"))])
    return {"policy.yaml": f"{header}\n{json.dumps(files.policy, indent=1)}\n", **files.named}


def proxy_text(edition):
    return f"edition {edition}\n"


def features_in(policy_text):
    """Return the features that `policy_texts` has put into a policy.yaml."""
    return frozenset(policy_text.partition("\n")[0].removeprefix(HEADER).split())


@cache
def changed_by(step):
    """Return the names of the features that a kind of step switches."""
    kinds = ("edit", "apply") if step == "configure" else (step,)
    return frozenset(name for name, each in FEATURES.items() if each.changed_by in kinds)


def compatible(features):
    """Return True if the features exist and can be on together."""
    return features <= FEATURES.keys() and all(
        features.issuperset(FEATURES[name].needs) and features.isdisjoint(FEATURES[name].excludes)
        for name in features
    )


# ---- the shape of the cluster -------------------------------------------------------------------


@feature(None, chance=0.2)
def three_gateways(files):
    nodes = files.cluster["nodes"]
    del nodes["wit"]
    nodes["gw3"] = json.loads(json.dumps(nodes["gw2"]).replace("2/", "3/")) | {"id": 3}
    files.main["order"].append("gw3")


@feature(None, excludes=("three-gateways",))
def two_node(files):
    del files.cluster["nodes"]["wit"]
    files.cluster["quorum"] = "two-node"


@feature(None)
def two_groups(files):
    vips = {uplink: Place(uplink, VIP["guests"]).addresses for uplink in UPLINKS}
    vips["guest"] = files.main["vips"].pop("guest")
    files.cluster["groups"]["guests"] = {
        "index": 2,
        "vrid": 2,
        "order": files.main["order"][::-1],
        "vips": vips,
        "upstream": copy.deepcopy(files.main["upstream"]),
    }


@feature(None, chance=0.1)
def one_uplink(files):
    del files.policy["uplinks"], files.policy["marks"]


@feature(None, chance=0.2)
def bridge(_files):
    """The gateways' LAN interface is a bridge, which only the network has to know."""


@feature(None)
def public_server(files):
    files.add_rule("fibre", "dmz", "accept", destination=PROXIED.server.addresses)


@feature(None, chance=0.3, excludes=("vrf", "sync.segments"))
def lan_link(files):
    """Put the second link onto the LAN's interface."""
    for node in files.cluster["nodes"].values():
        address = Place("lan", node["id"]).prefixed[0]
        node["links"][LINKS[1]] = {"device": "lan0", "address": address}


_WITHOUT_WITNESS = ("three-gateways", "two-node")


@feature(None, chance=0.5, needs=("lan-link",), excludes=_WITHOUT_WITNESS)
def lan_witness(files):
    """Connect the witness only to the LAN."""
    del files.cluster["nodes"]["wit"]["links"][LINKS[0]]


@feature(None, chance=0.4, excludes=(*_WITHOUT_WITNESS, "lan-link", "vrf"))
def remote_witness(files):
    """Put the witness behind the first uplink, at the end of a tunnel from each gateway."""
    nodes = files.cluster["nodes"]
    nodes["wit"]["links"] = {}
    for gateway, link in TUNNELS.items():
        subnet = f"10.98.{nodes[gateway]['id']}"
        nodes[gateway]["links"][link] = {"device": link, "address": f"{subnet}.1/30"}
        nodes["wit"]["links"][link] = {"device": link, "address": f"{subnet}.2/30"}
    files.add_rule("fibre", ["fibre", "self"], "accept", services=files.service(VXLAN_PORT))


@feature(None, chance=0.9)
def services(files):
    """Declare a service whose file can make the check or the reload fail on one gateway."""
    proxy = {
        "files": [PROXY_FILE],
        "group": "main",
        "run_on": "all",
        "check": 'grep -qv "invalid on $HAFW_NODE" "$HAFW_FILE"',
        "reload": f'grep -v "fatal on $HAFW_NODE" {PROXY_FILE} >{PROXY_LOADED}',
        "status": f"test ! -e {PROXY_DOWN}",
    }
    files.cluster["services"] = {PROXY: proxy}


# A node cannot talk to a peer that uses other ports or addresses, so these are never edited.
key(None, "name", "branch-office")
key(None, "lease.port", 7420)
FEATURES["quorum-strict"] = Feature(
    "quorum-strict",
    None,
    lambda files: files.cluster.update(quorum="strict"),
    chance=0.15,
    excludes=("two-node",),
)
key(None, "lease.alone_after_s", 1, chance=0.7)
FEATURES["quorum-take-over"] = Feature(
    "quorum-take-over",
    None,
    lambda files: files.cluster.update(quorum="take-over"),
    chance=0.55,
    excludes=(*_WITHOUT_WITNESS, "quorum-strict", "routed"),
)
key(None, "lease.multicast", "224.0.0.142")
key(None, "sync.port", 7421)
key(None, "sync.snapshot_port", 7422)
key(None, "sync.multicast", "239.192.74.12")
key(None, "raft.port", 7423)
key(None, "groups.main.index", 3)

# ---- cluster.yaml -------------------------------------------------------------------------------


@feature("edit", chance=0.35)
def balance(files):
    files.main.update(balance="syn-owner", handoff_packets=20)


@feature("edit", needs=("balance",))
def weights(files):
    files.main["weights"] = {"gw1": 20, "gw2": 300}


@feature("edit", chance=0.4, opens=(Path(LAN, BEHIND, 22, stream=True),))
def routes(files):
    pairs = zip(prefixes("behind"), DMZ.addresses, strict=True)
    files.main["routes"] = [{"to": prefix, "via": router} for prefix, router in pairs]


@feature("edit", weight=12)
def second_vip(files):
    files.main["vips"]["wan"] += SECOND_VIP.addresses


@feature("edit", chance=0.4, weight=3)
def vlan(files):
    for node in files.gateways.values():
        addresses = Place("vlan", node["id"]).prefixed
        node["segments"]["vlan"] = {"device": "vlan0", "addresses": addresses}
    files.main["vips"]["vlan"] = Place("vlan", VIP["main"]).addresses


@feature("edit", chance=0.35)
def own_next_hop(files):
    files.main["own_next_hop"] = ["lan", "dmz"]


@feature("edit")
def no_upstream(files):
    for group in files.cluster["groups"].values():
        del group["upstream"]


@feature("edit", chance=0.1, excludes=("no-upstream",))
def upstream_by_ipv6(files):
    check = {"address": Place("wan", ROUTER).address(6), "interval_ms": 100, "count": 5}
    files.main["upstream"]["wan"] = check


@feature("edit", chance=0.1)
def reverse_order(files):
    files.main["order"].reverse()


@feature("edit", chance=0.35)
def optional_segments(files):
    files.main["optional_segments"] = [at for at in ("guest", "wan2") if at in files.main["vips"]]


@feature("edit", chance=0.15)
def no_self_test(files):
    files.cluster["self_test"] = {"enabled": False}


@feature("edit", chance=0.4, excludes=("no-self-test",))
def spare_mac(files):
    files.cluster["self_test"] = {"spare_mac": True}


_WITHOUT_OWN_MAC = ("balance", "own-next-hop")


@feature("edit", chance=0.4, excludes=_WITHOUT_OWN_MAC)
def own_mac(files):
    files.main["own_mac"] = ["lan", "dmz"]


@feature(
    None,
    chance=0.5,
    excludes=(*_WITHOUT_OWN_MAC, "two-groups", "send-from-virtual-mac"),
)
def mac_filters(files):
    """All ports of the gateways pass only the card's own MAC, so every segment uses that."""
    files.main["own_mac"] = list(files.main["vips"])


@feature(None, chance=0.4)
def pruning_cards(_files):
    """The gateways' cards drop incoming frames from a virtual MAC, as i40e and ice do."""


@feature("edit", chance=0.35)
def checks(files):
    """Add the check that the step `fail` makes fail, and two that always pass."""
    command = {"run": f"test ! -e {SERVICE_DOWN}"}
    files.cluster["checks"] = {
        SERVICE: {"command": command, "interval_ms": 300, "timeout_ms": 5000, "rise": 1},
        "loopback": {"ping": {"addresses": ["127.0.0.1", "::1"], "quorum": 2}},
        "tunnel": {"interface": {"device": "wg0"}},
    }


# Without heartbeats, only an upstream check notices a port that drops all frames.
@feature("edit", chance=0.2, excludes=("no-upstream", "sync.segments"))
def quiet_uplinks(files):
    files.cluster["quiet_segments"] = list(UPLINKS)


@feature("edit", chance=0.2)
def send_from_virtual_mac(files):
    for group in files.cluster["groups"].values():
        group["send_from_virtual_mac"] = list(UPLINKS)


@feature("edit", chance=0.1)
def link_local_vip(files):
    for segment in ("lan", "dmz"):
        files.main["vips"][segment].append("fe80::1")


@feature("edit", chance=0.6, needs=("public-server",), opens=(PROXIED,))
def proxy_arp(files):
    files.main["proxy_arp"] = [
        {"address": address, "segment": "dmz", "answer_on": "wan"}
        for address in PROXIED.server.addresses
    ]


@feature("edit", chance=0.4, needs=("one-uplink",), excludes=("notrack", "synproxy"))
def vrf(files):
    """Use the ruleset for VRFs. No interface is in one, because not every kernel has them."""
    files.cluster["vrf"] = True


key("edit", "groups.main.vrid", OTHER_VRID)
key("edit", "groups.main.preempt_after_s", 1, chance=0.15)
key("edit", "groups.main.ignore_conflicts", ["wan"])
key("edit", "groups.main.segment_weights", {"lan": 500, "dmz": 50})
key("edit", "groups.main.addresses", [{"address": "10.0.7.1/32"}])
key("edit", "groups.main.on_role", [{"run": "true"}])
key("edit", "api.enabled", True, chance=0.1)
key("edit", "fast_path.enabled", False, chance=0.5)
key("edit", "fast_path.flows_max", 4)
key("edit", "devices.mgmt", {"device": "mgmt*"})
key("edit", "lease.heartbeat_ms", 150)
key("edit", "lease.lease_ms", 800)
key("edit", "lease.announce_interval_s", 10)
key("edit", "sync.transport", "unicast")
key("edit", "sync.segments", ["lan", "dmz", "wan", "wan2"])
key("edit", "sync.beacon_ms", 20)
key("edit", "sync.ring_datagrams", 256)
key("edit", "sync.hold_s", 1200)
key("edit", "sync.refresh_s", 10)
key("edit", "sync.delay_s", 1)
key("edit", "cpus.lease", 0)
key("edit", "damping.losses", 0)
key("edit", "may_differ.routes", ["10.20.0.0/16"])
key("edit", "may_differ.sysctls", ["net.netfilter.nf_conntrack_buckets"])
key("edit", "may_differ.ports", [8080])
key("edit", "may_differ.tunnels", ["branch"])
key("edit", "metrics.listen", ["lan"])
key("edit", "metrics.port", 7424)
key("edit", "metrics.rules_max", 2)
key("edit", "accounting.folder", "/var/lib/hafw/flows")
key("edit", "repair_policy", False)
key("edit", "notify", {"slow": {"command": "sleep 5"}})
key(
    "edit",
    "acknowledged",
    [{"warning": "memory_low", "reason": "a shared machine"}],
)

# ---- policy.yaml --------------------------------------------------------------------------------


@feature("apply", closes=(Path(LAN, INTERNET, 25),))
def no_smtp(files):
    files.add_rule("lan", "any", "reject", services=files.service(25), log=True)


# A flow must pass the same group in both directions.
@feature("apply", excludes=("two-groups",), opens=(Path(GUEST, DMZ, 631),))
def guest_printing(files):
    files.add_rule(
        "guest", "dmz", "accept", services=files.service(631), destination=DMZ.addresses,
        limit_per_source="100/second", sync="delayed",
    )  # fmt: skip


@feature("apply", weight=3, needs=("vlan",), opens=(Path(VLAN, DMZ, 22),))
def vlan_zone(files):
    files.policy["zones"]["vlan"] = ["vlan"]
    files.add_rule("vlan", "dmz", "accept")


@feature("apply", weight=3, needs=("second-vip",), opens=(SECOND_FORWARD,))
def second_forward(files):
    entry = {"on": "wan", "protocol": ["tcp", "udp"], "ports": 443, "to": DMZ.addresses}
    files.policy["nat"]["dnat"].append(entry | {"vip": SECOND_VIP.addresses})


@feature(None, chance=0.5)
def dmz_calls_out(files):
    """The web server may send to its clients' ports, which could let a refused client back in."""
    files.add_rule("dmz", ["fibre", "cable"], "accept", udp="10000-65535")


@feature("apply", excludes=("one-uplink",))
def both_uplinks(files):
    files.policy["marks"][0].update(uplink={"fibre": 1, "cable": 1}, mark=5)


@feature("apply", closes=(Path(LAN, INTERNET, 7001),))
def nft_file(files):
    files.policy["nft"] = ["own.nft"]
    files.named["own.nft"] = (
        "table inet own {\n  chain games {\n    type filter hook forward priority mangle\n"
        "    iifname $lan_in udp dport 7001 drop\n  }\n}\n"
    )


@feature("apply", closes=(Path(LAN, INTERNET, 7002),), keeps=(Path(LAN, INTERNET, 7003),))
def classifier(files):
    files.policy["classifiers"] = {"ports": {"file": "ports.py", "timeout_ms": 1000}}
    files.named["ports.py"] = (
        "from hafw.classifier.api import Accept, Drop\n\n\ndef classify(packet):\n"
        "    return Drop() if packet.destination_port == 7002 else Accept()\n"
    )
    services = [files.service(7002), files.service(7003)]
    files.add_rule("lan", "any", "accept", services=services, ask="ports")


@feature("apply", closes=(port_forward("wan", client=Place("internet", 65)),))
def address_file(files):
    files.policy["addresses"]["feed"] = {"file": "feed.txt"}
    files.named["feed.txt"] = "\n".join(Place("internet", 65).addresses) + "\n"
    files.add_rule("any", "any", "drop", source="feed")


@feature("apply", keeps=(Path(LAN, DMZ, 7004),))
def notrack(files):
    files.policy["notrack"] = [{"from": "lan", "to": "dmz", "services": files.service(7004)}]


@feature("apply", opens=(Path(LAN, INTERNET, 7005, DMZ),))
def redirect(files):
    entry = {"on": "lan", "protocol": "udp", "ports": 7005, "to": DMZ.addresses}
    files.policy["nat"]["redirect"] = [entry]


@feature("apply", keeps=(Path(LAN, INTERNET, 7006),))
def snat(files):
    entry = {"from": "lan", "to": "fibre", "services": files.service(7006), "ports": "2000-9999"}
    files.policy["nat"]["snat"] = [entry | {"address": Place("wan", VIP["main"]).address(4)}]


@feature("apply", closes=(Path(LAN, INTERNET, 7007),))
def ports_in_rules(files):
    files.add_rule("lan", "any", "drop", udp=7007)
    files.add_rule("lan", "any", "drop", tcp=443, udp=443, disabled=True)


@feature("apply", keeps=(SYNPROXIED,))
def synproxy(files):
    # The test's servers have small buffers, and so do not scale their windows.
    services = files.policy.setdefault("services", {})
    services["proxied"] = {"tcp": SYNPROXIED.port}
    files.add_rule("lan", "dmz", "accept", services="proxied", synproxy={"wscale": 0})


@feature("apply", opens=(MAPPED,))
def netmap(files):
    pairs = zip(MAPPED.server.addresses, MAPPED.target.addresses, strict=True)
    for name, (inside, outside) in zip(("netmap", "nptv6"), pairs, strict=True):
        files.policy["nat"][name] = [{"on": "wan", "inside": inside, "outside": outside}]
    files.add_rule("fibre", "dmz", "accept", destination=MAPPED.server.addresses)


@feature("apply", closes=(Path(LAN, INTERNET, BLOCKED_PORT),))
def inspect(files):
    files.policy["inspection"] = {"queues": 2}
    files.policy["nat"]["dnat"][0]["inspect"] = True
    files.add_rule("lan", ["fibre", "cable"], "accept", tcp=443, udp=BLOCKED_PORT, inspect=True)


@feature("apply", chance=0.15, closes=curfew.PATHS, unreleased=True)
def hours(files):
    files.policy["time_zone"] = curfew.ZONE
    ended, refused = ({"tcp": path.port, "udp": path.port} for path in curfew.PATHS)
    files.add_rule("lan", "any", "drop", **ended)
    files.add_rule("lan", "any", "accept", **ended, **curfew.MOMENT.until())
    files.add_rule("lan", "any", "drop", **refused, **curfew.MOMENT.since())


key("apply", "log_refused", True)
key("apply", "clamp_mss", False)
key("apply", "helpers", {"ftp": [21], "tftp": [69]})
key("apply", "ssh_from", ["10.0.3.0/24"])

# ---- routed sites -------------------------------------------------------------------------------
# These features come last, because they rewrite what the others have configured.

_ON_ETHERNET = (
    "balance", "own-next-hop", "link-local-vip", "public-server", "vrf", "sync.segments",
    "quiet-uplinks", "routes", "lan-link", "remote-witness", "own-mac", "mac-filters",
)  # fmt: skip


@feature(None, excludes=_ON_ETHERNET)
def routed(files):
    """Put the inside networks behind routers, and each gateway into subnets of its own."""
    segments = {at: {"networks": prefixes(at)} for at in INSIDE_ROUTED}
    files.cluster["routed"] = {"segments": segments}
    files.main["health_port"] = 7430
    for segment in segments:
        for node in files.gateways.values():
            node["segments"][segment]["addresses"] = list(map(str, transit(segment, node["id"])))
        for group in files.cluster["groups"].values():
            if segment in group["vips"]:
                group["vips"][segment] = []
                group.get("upstream", {})[segment] = {"address": main_host(segment).address(4)}


def routed_feature(chance, *needs, **keys):
    """Declare a feature that only a routed site can have."""
    return feature(None, chance=chance, needs=("routed", *needs), **keys)


@routed_feature(0.5)
def routed_links(files):
    """Put a router into both links. The first uses IPv4, and the second IPv6."""
    files.cluster["routed"]["links"] = list(LINKS)
    for node in files.cluster["nodes"].values():
        for place, link in enumerate(LINKS):
            node["links"][link]["address"] = str(transit(link, node["id"])[place])


@routed_feature(0.65, excludes=("send-from-virtual-mac", "groups.main.ignore_conflicts"))
def routed_uplinks(files):
    """Let the providers route the VIPs. The gateways stay in one subnet, as `uplinks` needs."""
    segments = files.cluster["routed"]["segments"]
    segments |= {uplink: {} for uplink in UPLINKS}
    for name, group in files.cluster["groups"].items():
        if group["vips"].keys() <= segments.keys():
            del group["vrid"]
        if name == "guests":
            group["networks"] = prefixes("guest")
            # The group with the lowest index gets the packets for all other networks.
            group["index"] = files.main["index"] + 1


@routed_feature(0.5, "routed-uplinks", excludes=("two-groups", "vlan", "redirect"))
def shards(files):
    """Spread the LAN and the guests over two groups. The servers stay with the first."""
    vips = {uplink: Place(uplink, VIP["guests"]).addresses for uplink in UPLINKS}
    second = {"index": 2, "order": files.main["order"][::-1], "vips": files.main["vips"] | vips}
    files.cluster["groups"]["guests"] = second | {"upstream": files.main.get("upstream", {})}
    files.main["networks"] = [*prefixes("dmz"), *prefixes("branch"), *prefixes("mapped")]
    inside = [*prefixes("lan"), *prefixes("guest")]
    files.cluster["shards"] = {"groups": ["main", "guests"], "inside": inside}


@routed_feature(0.4)
def ecmp(_files):
    """The routers spread the flows over all gateways, whichever is ACTIVE."""


@routed_feature(0.4)
def late_routers(_files):
    """The routers change their routes some seconds late."""


@routed_feature(0.85)
def bgp(files):
    """Run BIRD on the gateways and on the LAN's router, which follows their announcements."""
    files.cluster["routed"].update(daemon="bird", daemon_socket=BIRD_SOCKET)
    files.main["announce"] = {BGP_SEGMENT: ["0.0.0.0/0", "::/0", *prefixes("dmz")]}


# ---- providers ----------------------------------------------------------------------------------
# These features rewrite what the others have configured too.

_WITH_VIPS_ON_THE_UPLINK = (
    "balance", "groups.main.ignore_conflicts", "mac-filters", "public-server", "remote-witness",
    "routed", "second-vip", "two-groups", "upstream-by-ipv6", "vrf",
)  # fmt: skip


@feature(None, chance=0.45, excludes=_WITH_VIPS_ON_THE_UPLINK)
def provider(files):
    """Make the first uplink a provider's line with one fixed address, and no IPv6."""
    segment = LINE.segment
    router = Place(segment, ROUTER).address(4)
    line = {"segment": segment, "address": LINE.prefixed[0], "router": router}
    files.cluster["providers"] = {LINE_NAME: line}
    for node in files.gateways.values():
        del node["segments"][segment]["addresses"]
    del files.main["vips"][segment]
    files.main.get("upstream", {}).pop(segment, None)
    for section, name in (
        (files.cluster, "quiet_segments"),
        (files.cluster["sync"], "segments"),
        (files.main, "send_from_virtual_mac"),
    ):
        if name in section:
            section[name].remove(segment)
    files.policy["zones"][LINE_NAME] = [LINE_NAME]
    if "uplinks" in files.policy:
        files.policy["uplinks"][LINE_NAME] = {}
    nat = files.policy["nat"]
    nat["dnat"][0]["on"] = [LINE_NAME, UPLINKS[1]]
    for entry in (*nat.get("netmap", ()), *nat.get("nptv6", ())):
        entry["on"] = LINE_NAME


@feature(None, chance=0.42, needs=("provider",), excludes=("snat",))
def provider_pppoe(files):
    """Dial a provider that allows one session. pppd is a stand-in (`tests.site.pppoe`)."""
    line = files.cluster["providers"][LINE_NAME]
    del line["address"], line["router"]
    line["pppoe"] = {"user": LOGIN, "password_file": PASSWORD_FILE}


@feature(None, chance=0.75, needs=("provider",), excludes=("snat", "provider-pppoe"))
def provider_dhcp(files):
    """Get the line's address from a DHCP server that serves one MAC."""
    line = files.cluster["providers"][LINE_NAME]
    del line["address"], line["router"]
    line.update(dhcp=True, mac=LINE_MAC)


@feature(None, chance=0.6, needs=("provider",))
def provider_prefix(files):
    """Get an IPv6 prefix for the LAN and the guests. The site's own prefix is routed too."""
    files.cluster["providers"][LINE_NAME].update(delegate=dict(DELEGATED), mac=LINE_MAC)
    files.policy["addresses"]["server"] = {"segment": "lan", "suffix": f"::{LAN.number}"}
    port = BY_SUFFIX.port
    files.add_rule(LINE_NAME, "any", "accept", destination="server", tcp=port, udp=port)


@feature(None, chance=0.4, excludes=("routed",))
def strict_routers(_files):
    """The providers' routers ignore announcements, and ARP requests from foreign addresses."""


@feature(None, chance=0.5)
def pickup(_files):
    """A takeover picks up connections. Otherwise only replication can keep them alive."""


@feature(None, chance=0.4, excludes=("routed",), unreleased=True)
def devices(files):
    hosts = {name: {"mac": DEVICE_MACS[name]} for name in NAMED_DEVICES}
    files.named["hosts.yaml"] = json.dumps({"hosts": hosts}, indent=1) + "\n"


# ---- live lists ---------------------------------------------------------------------------------

LISTED = {"banned": Place("internet", 66), "blocked": Place("internet", 67)}
"""The source that the step `set` adds to each live list."""
for _name, _source in LISTED.items():
    FEATURES[_name] = Feature(
        _name, "set", chance=0, closes=(port_forward("wan", client=_source, stream=True),)
    )
