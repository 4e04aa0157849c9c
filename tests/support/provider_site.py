"""The gateway of `tests.support.policy_namespaces`, with providers and without any daemon.

    client --- lan0, hv1-lan         hp-cable on wan0 --- server (the router of cable)
    guest ---- guest0, hv1-guest     ppp-dsl ------------ other (the router of dsl)

A veth stands in for the PPP interface, and an nft table for the open gate.
"""

from contextlib import contextmanager
from ipaddress import IPv6Network, ip_interface

from hafw.base.flow import OPEN_MARK
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.providers.line_sets import line_addresses
from hafw.features.uplinks.line_state import LineState
from hafw.kernel.netns import entered
from hafw.policy.sets.line_sets import save_lines, update_line_sets
from tests.support.network import ip, spaces, wait_up
from tests.support.policy_namespaces import policy_site

LINE_MAC = "02:00:00:00:01:41"
CLUSTER = f"""\
name: lab
nodes:
  gw1:
    id: 1
    segments:
      lan: {{device: lan0, addresses: [192.0.2.1/24]}}
      guest: {{device: guest0, addresses: [10.0.2.1/24]}}
      wan: {{device: wan0}}
      modem: {{device: wan1}}
    links: {{sync0: {{device: sync0, address: 10.0.9.1/24}}}}
  gw2:
    id: 2
    segments:
      lan: {{device: lan0, addresses: [192.0.2.2/24]}}
      guest: {{device: guest0, addresses: [10.0.2.2/24]}}
      wan: {{device: wan0}}
      modem: {{device: wan1}}
    links: {{sync0: {{device: sync0, address: 10.0.9.2/24}}}}
quorum: two-node
groups:
  main: {{index: 1, vrid: 1, order: [gw1, gw2], vips: {{lan: [192.0.2.254], guest: [10.0.2.254]}}}}
providers:
  cable: {{segment: wan, dhcp: true, delegate: {{lan: 1, guest: 2}}, mac: "{LINE_MAC}"}}
  dsl: {{segment: modem, pppoe: {{user: office, password_file: /etc/hafw/dsl.secret}}}}
"""
FIXED_CLUSTER = CLUSTER.replace("dhcp: true", "address: 198.51.100.50/24, router: 198.51.100.10")
CABLE = "198.51.100.50"
DSL = "203.0.113.50"
DSL_ROUTER = "203.0.113.10"
PREFIX = "2001:db8:aa"
"""The first 48 bits of the delegated prefix."""


def tell_lines(site, cable=CABLE, prefix=PREFIX, retired=(), dsl=DSL):
    """Give the ruleset the lines' addresses, as hafwd does."""
    networks = {"lan": f"{prefix}:1::/64", "guest": f"{prefix}:2::/64"}
    states = {
        "cable": LineState(
            "hp-cable",
            addresses=(ip_interface(cable), ip_interface("2001:db8:2::50")),
            prefix=IPv6Network(f"{prefix}::/48"),
            networks={segment: IPv6Network(text) for segment, text in networks.items()},
            retired={"lan": tuple(map(IPv6Network, retired))},
        ),
        "dsl": LineState("ppp-dsl", addresses=(ip_interface(dsl),)),
    }
    with entered(site.gateway):
        save_lines(NodePaths("gw1"), line_addresses(states))
        update_line_sets(line_addresses(states), load_cluster(site.cluster), "gw1")


def _rewire(site):
    commands = {
        site.gateway: f"""
            link del hv1-wan
            address flush dev wan0
            address del 2001:db8:1::1/64 dev lan0
            address del 2001:db8:1::fe/128 dev hv1-lan
            link add hp-cable link wan0 address {LINE_MAC} up type macvlan mode private
            address add {CABLE}/32 dev hp-cable
            address add 2001:db8:2::50/128 dev hp-cable nodad
            address add fe80::50/64 dev hp-cable nodad
            route add default via 198.51.100.10 dev hp-cable onlink metric 141
            route add default via fe80::10 dev hp-cable
            route add unreachable {PREFIX}::/48 proto 141 metric 1141
            link add ppp-dsl up type veth peer name eth0 netns {site.other}
            address add {DSL}/24 dev ppp-dsl
            link add guest0 up type veth peer name eth0 netns {site.guest}
            link add hv1-guest link guest0 address 00:00:5e:00:01:01 up type macvlan mode private
            address add 10.0.2.1/24 dev guest0
            address add 10.0.2.254/32 dev hv1-guest
            address add {PREFIX}:1::141:1/64 dev lan0 nodad
            address add {PREFIX}:2::141:1/64 dev guest0 nodad
            address add fe80::141:1/64 dev hv1-lan nodad
            address add fe80::141:1/64 dev hv1-guest nodad""",
        site.server: f"""
            address add fe80::10/64 dev eth0 nodad
            route add 2001:db8::/32 via fe80::50 dev eth0
            route add 192.0.2.0/24 via {CABLE}""",
        site.other: f"""
            link set eth0 up
            address add {DSL_ROUTER}/24 dev eth0""",
        site.client: f"""
            -6 route del default
            address del 2001:db8:1::10/64 dev eth0
            address del 2001:db8:1::20/64 dev eth0
            address add {PREFIX}:1::10/64 dev eth0 nodad
            address add {PREFIX}:1::20/64 dev eth0 nodad
            route add default via fe80::141:1 dev eth0""",
        site.guest: f"""
            link set eth0 up
            address add 10.0.2.10/24 dev eth0
            address add {PREFIX}:2::10/64 dev eth0 nodad
            route add default via 10.0.2.254
            route add default via fe80::141:1 dev eth0""",
    }
    for space, lines in commands.items():
        for line in lines.strip().splitlines():
            ip(space, line)
    for space, device in (
        (site.other, "eth0"),
        (site.guest, "eth0"),
        (site.gateway, "ppp-dsl"),
        (site.gateway, "hv1-guest"),
    ):
        wait_up(space, device)


def open_gate(site):
    """Mark the lines' packets as the gate of an ACTIVE gateway does."""
    site.nft("add table inet gate")
    site.nft("add chain inet gate open { type filter hook prerouting priority -500 ; }")
    site.nft(f"add rule inet gate open iifname {{ hp-cable, ppp-dsl, wan0 }} mark set {OPEN_MARK}")


@contextmanager
def provider_site(run_root):
    with policy_site(run_root) as site, spaces("guest", "other") as (guest, other):
        site.guest = guest
        site.other = other
        site.cluster = run_root / "cluster.yaml"
        site.cluster.write_text(CLUSTER)
        NodePaths("gw1").run.mkdir(parents=True, exist_ok=True)
        _rewire(site)
        open_gate(site)
        yield site
