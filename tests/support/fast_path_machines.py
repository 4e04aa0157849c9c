"""What else a gateway may have besides hafw: chains, qdiscs, filters and IPsec policies."""

import subprocess
from typing import NamedTuple

from tests.support.frame_gateway import ESP_KEY, ESP_SPI, HOSTS


class Part(NamedTuple):
    """A shell script that adds something to a gateway."""

    script: str
    obstacle: str | None = ""
    """Words of the obstacle that it must cause: empty for no obstacle, None for either."""
    needs: str = ""
    """A key of `PROBES`."""


ESP = f"proto esp spi {ESP_SPI} mode tunnel enc cipher_null '' auth-trunc sha256 {ESP_KEY} 128"
CLSACT = "tc qdisc replace dev {0} clsact; tc filter add dev {0}"
UDP_ONLY = "protocol ip u32 match ip protocol 17 0xff"
PROBES = {
    "esp": f"ip xfrm state add src 192.0.2.1 dst 192.0.2.2 {ESP}",
    "cake": "tc qdisc add dev lo root cake",
    "ctinfo": f"{CLSACT.format('lo')} egress {UDP_ONLY} action ctinfo cpmark",
    "snpt": "ip6tables -t mangle -A POSTROUTING -j SNPT --src-pfx fd01::/48 --dst-pfx 3fff::/48",
}
"""Commands that fail on a kernel without the feature."""
FOREIGN_TABLES = "nft list tables | grep -v -e hafw_policy -e hafw_state"
REMOVE_ALL = f"""
{FOREIGN_TABLES} | sed 's/^/delete /' | nft -f -
printf 'qdisc del dev %s\\n' 'wan0 root' 'wan0 clsact' 'lan0 clsact' 'hv1-lan clsact' |
  tc -force -b -
printf '%s\\n' 'xfrm policy flush' 'xfrm state flush' 'rule del pref 77' | ip -force -b -
ip -6 rule del pref 77 || true
"""


def kernel_has(feature):
    command = ["unshare", "--net", "sh", "-ec", PROBES.get(feature, "true")]
    return not subprocess.run(command, capture_output=True, check=False).returncode


def chain(rules, hook="forward priority 10", family="inet", *, before="", table="theirs"):
    """Return a script that adds a base chain. Only the test's packets reach its rules."""
    head = f"type filter hook {hook}; meta l4proto != {{ tcp, udp }} accept"
    return f"nft 'table {family} {table} {{ {before}\n chain own {{ {head}; {rules}; }}; }}'"


def iptables(*rules):
    return "\n".join(f"{tool}-nft {rule}" for tool in ("iptables", "ip6tables") for rule in rules)


def on_arrival(rule):
    return chain(rule, "ingress device lan0 priority 0", "netdev", table="early")


def marked_route():
    lines = [on_arrival("meta length > 900 meta mark set 5")]
    for version, router in ((4, "198.51.100.77"), (6, "2001:db8:2::77")):
        lines += [
            f"ip neigh replace {router} lladdr 02:00:00:00:00:77 dev wan0",
            f"ip -{version} route replace default via {router} table 77",
            f"ip -{version} rule add pref 77 fwmark 5 to {HOSTS[version][2]} table 77",
        ]
    return "\n".join(lines)


def esp_tunnel():
    """Return a script that demands ESP for the UDP flows of the host without NAT."""
    lines = []
    for _, routed, outside, vip in HOSTS.values():
        for direction, selector, ends in (
            ("fwd", f"src {outside} dst {routed}", f"src {outside} dst {vip}"),
            ("out", f"src {routed} dst {outside}", f"src {vip} dst {outside}"),
        ):
            template = f"tmpl {ends} proto esp mode tunnel"
            lines.append(f"ip xfrm state add {ends} {ESP}")
            lines.append(f"ip xfrm policy add {selector} proto udp dir {direction} {template}")
    return "\n".join(lines)


ACCEPT = "ct state established,related accept"
XT_ACCEPT = "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
HTB = """tc qdisc add dev wan0 root handle 1: htb
tc class add dev wan0 parent 1: classid 1:1 htb rate 1gbit burst 9m cburst 9m quantum 1500"""
MIRROR = f"{UDP_ONLY} action mirred egress mirror dev lo"
PORTS = "set ports { type inet_service; %s; }"
CHAINS = {
    "counter": Part(chain("ct state established,related counter accept"), "(counter)"),
    "quota": Part(
        chain("quota over 20 mbytes ct state new drop", table="hafw_nft_own"), "(quota)"
    ),
    "egress-chain": Part(
        chain("numgen inc mod 3 0 drop", "egress device wan0 priority 0", "netdev"),
        "netdev theirs",
    ),
    "ingress-chain": Part(chain("counter", "ingress device hv1-lan priority 0"), "inet theirs"),
    "before-conntrack": Part(chain(f"{ACCEPT}; counter", "prerouting priority raw"), "rule 3"),
    "by-length": Part(chain("policy drop; meta length > 400 accept"), "tests each packet"),
    "after-dnat": Part(chain("ct status dnat counter"), "(counter)"),
    "counting-set": Part(
        chain("th dport @ports", before=PORTS % "counter; elements = { 9 }"), "(lookup)"
    ),
    "expiring-set": Part(chain("th dport @ports drop", before=PORTS % "flags timeout"), "rule 2"),
    "mapped-jump": Part(
        chain("th dport vmap { 9: jump tally, 7: drop }", before="chain tally { counter; }"),
        "theirs tally",
    ),
    "established-first": Part(chain(f"policy drop; {ACCEPT}; counter")),
    "state-map": Part(chain("ct state vmap { established: accept, invalid: drop }; counter")),
    "mss-clamp": Part(chain("tcp flags syn tcp option maxseg size set rt mtu")),
    "block-list": Part(chain("udp dport @ports counter drop", before=PORTS % "elements = { 80 }")),
    "other-interface": Part(chain('oifname "docker*" counter')),
    "reverse-path": Part(chain("fib saddr . mark oif missing drop", "prerouting priority 10")),
    "iptables-accounting": Part(iptables("-A FORWARD -p udp"), "filter FORWARD"),
    "iptables-established-first": Part(
        iptables(
            "-t mangle -A FORWARD -p tcp --syn -j TCPMSS --clamp-mss-to-pmtu",
            "-P FORWARD DROP",
            "-N before",
            "-A FORWARD -j before",
            f"-A before {XT_ACCEPT}",
            "-A FORWARD -m limit --limit 3/min",
        )
    ),
}
ARRIVALS = {
    "marked-route": Part(marked_route()),
    "untracked": Part(on_arrival("meta l4proto udp meta length < 200 notrack")),
    "early-filter": Part(f"{CLSACT.format('lan0')} ingress {MIRROR}"),
    "bypassed-filter": Part(f"{CLSACT.format('hv1-lan')} ingress {MIRROR}", "u32 on hv1-lan"),
}
SHAPERS = {
    "htb": Part(f"{HTB}\ntc filter add dev wan0 parent 1: {UDP_ONLY} flowid 1:1"),
    "priority": Part(f"{HTB}\n{on_arrival('meta length > 900 meta priority set 0x10001')}"),
    "class-action": Part(f"{HTB}\ntc filter add dev wan0 parent 1:1 {MIRROR}", "mirred on wan0"),
    "cake": Part("tc qdisc add dev wan0 root cake", needs="cake"),
    "cake-nat": Part("tc qdisc add dev wan0 root cake nat dual-srchost", "cake", "cake"),
    "ctinfo": Part(
        f"{CLSACT.format('wan0')} egress {UDP_ONLY} action ctinfo cpmark 0xffff",
        "ctinfo",
        "ctinfo",
    ),
}
IPSEC = {
    "esp": Part(esp_tunnel(), needs="esp"),
    "esp-demanded": Part(
        "\n".join(
            f"ip xfrm policy add dst {hosts[1]} proto udp dir fwd tmpl proto esp"
            for hosts in HOSTS.values()
        )
    ),
    "esp-optional": Part(
        "ip xfrm policy add dst 2001:db8:9::/64 dir out tmpl proto esp level use",
        "2001:db8:9::/64",
    ),
}
PARTS = CHAINS | ARRIVALS | SHAPERS | IPSEC
"""Parts from different ones of these four can be combined."""

IP_HOOKS = [
    *(f"prerouting priority {priority}" for priority in (-350, -150, 10)),
    *(f"{hook} priority {order}" for hook in ("forward", "postrouting") for order in (-5, 200)),
]
DEVICE_HOOKS = [
    f"{hook} device {device} priority 5"
    for hook in ("ingress", "egress")
    for device in ("lan0", "wan0", "hv1-lan", "hv1-wan")
]
CONDITIONS = [
    "meta l4proto udp", "meta l4proto icmp", "th dport 9", "th sport { 80, 8080 }",
    "tcp flags syn", "tcp flags psh", "tcp flags & (syn | ack) == ack", "meta length > 600",
    "meta length < 200", "iifname hv1-lan", "iifname lan0", "oifname != wan0", "oifname docker0",
    "meta protocol ip6", "meta mark 5",
]  # fmt: skip
CT_CONDITIONS = [
    "ct state new", "ct state established", "ct state != established", "ct state invalid",
    "ct state { new, established }", "ct direction reply", "ct status snat",
]  # fmt: skip
STATEMENTS = ["accept", "accept", "return", "drop", "counter", "counter drop", "meta mark set 5"]


def drawn_chain(rng):
    """Return a base chain and a second one with random rules, on a random hook."""
    family = rng.choice(["inet", "inet", "ip", "ip6", "netdev"])
    hook = rng.choice(DEVICE_HOOKS if family == "netdev" else IP_HOOKS)
    conditions = CONDITIONS + ([] if family == "netdev" else CT_CONDITIONS * 2)

    def rules(statements):
        count = rng.randint(1, 3)
        return "; ".join(
            f"{rng.choice(conditions)} {rng.choice(statements)}" for _ in range(count)
        )

    first = rules([*STATEMENTS, "jump second", "goto second"])
    second = f"chain second {{ {rules(STATEMENTS)}; }}"
    return Part(chain(first, hook, family, before=second, table="drawn"), None)


def drawn_machine(rng):
    """Return a random chain, and some of the harmless parts that this kernel supports."""
    parts = [
        rng.choice([part for part in group.values() if not part.obstacle])
        for group in (CHAINS, ARRIVALS, SHAPERS, IPSEC)
        if rng.random() < 0.4
    ]
    return [drawn_chain(rng), *(part for part in parts if kernel_has(part.needs))]
