"""Random rulesets for the router of rulesets/cluster.yaml, in iptables and in nft syntax."""

DEVICES = ["eth0", "eth0", "eth1", "eth1", "eth2", "wg0"]
NETWORKS = {
    4: [
        "192.0.2.0/24",
        "192.0.2.10",
        "10.0.0.0/8",
        "198.18.0.0/15",
        "198.51.100.254",
        "10.3.0.10",
    ],
    6: ["2001:db8:1::/64", "2001:db8:1::a", "2001:db8::/46", "2001:db8:ff::9", "2001:db8:2::fe"],
}
SERVERS = {
    4: ["192.0.2.10", "10.3.0.10", "192.0.2.254"],
    6: ["[2001:db8:1::a]", "[2001:db8:3::a]"],
}
SOURCES = {4: ["198.51.100.254", "198.19.0.1"], 6: ["2001:db8:2::fe", "2001:db8:ee::1"]}
CHAINS = {
    "filter": {"INPUT": "i", "FORWARD": "io", "OUTPUT": "o", "A": "io", "B": "io", "C": "io"},
    "nat": {"PREROUTING": "i", "POSTROUTING": "o", "D": "i"},
}
"""Chains by table, with the interfaces (input, output) that their rules may match."""


def _conditions(rng, family, ways, protocol):
    ip, icmp = ("ip", "icmp") if family == 4 else ("ip6", "icmpv6")

    def maybe(chance, option, key, *values):
        old, new = ("! ", "!= ") if rng.random() < 0.25 else ("", "")
        value = rng.choice(values)
        listed = f"{{ {value.replace(':', '-')} }}" if "port" in key else value
        return [(f"{old}{option} {value}", f"{key} {new}{listed}")] * (rng.random() < chance)

    for way in ways:
        yield from maybe(0.5, f"-{way}", f"{way}ifname", *DEVICES)
    for end in "sd":
        yield from maybe(0.3, f"-{end}", f"{ip} {end}addr", *NETWORKS[family])
    if protocol == "icmp":
        yield f"-p {icmp}", f"meta l4proto {icmp}"
        yield from maybe(0.6, f"--{icmp}-type", f"{icmp} type", "echo-request", "echo-reply")
    elif protocol:
        yield f"-p {protocol}", f"meta l4proto {protocol}"
        yield from maybe(0.8, "--dport", f"{protocol} dport", "22", "53", "80", "0:1023", "80:443")
        yield from maybe(0.1, "--sport", f"{protocol} sport", "53", "1024:65535")
    else:
        yield from maybe(0.15, "-p", "meta l4proto", "tcp", "esp")
    odd = [
        ("-m state --state NEW", "ct state new"),
        ("-m state ! --state NEW", "ct state != new"),
        ("-m conntrack --ctstate DNAT", "ct status dnat"),
        ("-m length --length 0:40", "meta length 0-40"),
        ("-m mark --mark 1", "meta mark 1"),
    ]
    yield from [rng.choice(odd)] * (rng.random() < 0.2)


def _target(rng, family, chain, protocol):
    ip = "ip" if family == 4 else "ip6"
    found = [("-j ACCEPT", "accept"), ("-j RETURN", "return")]
    if chain == "POSTROUTING":
        to = rng.choice(SOURCES[family])
        found += [
            ("-j MASQUERADE", "masquerade"),
            (f"-j SNAT --to {to}", f"snat {ip} to {to}"),
        ] * 3
    elif chain in CHAINS["nat"]:
        to = rng.choice(SERVERS[family])
        has_port = protocol in ("tcp", "udp") and rng.random() < 0.5
        to = f"{to}:80" if has_port else to.strip("[]")
        found += [(f"-j DNAT --to {to}", f"dnat {ip} to {to}")] * 5
        found += [("-j REDIRECT --to-ports 22", "redirect to :22")] * has_port
        found += [("-j D", "jump D")] * (chain != "D")
    else:
        found += [("-j ACCEPT", "accept"), ("-j DROP", "drop")] * 2
        found += [("-j REJECT", "reject"), ("-j NFLOG", "log group 0")]
        found += [("-j MARK --set-mark 1", "meta mark set 1")]
        for later in "ABC"["ABC".find(chain) + 1 :]:
            found += [
                rng.choice([(f"-j {later}", f"jump {later}"), (f"-g {later}", f"goto {later}")])
            ]
    return rng.choice(found)


def _rules(rng, families, table, chain):
    if table == "filter" and len(chain) > 1:
        # Every hafw policy accepts related packets.
        states = rng.choice(["related", "related,established", "related,established"])
        yield f"-m state --state {states.upper()} -j ACCEPT", f"ct state {states} accept"
    if chain == "POSTROUTING":  # No hafw policy translates the node's own flows.
        yield "-m addrtype --src-type LOCAL -j ACCEPT", "fib saddr type local accept"
    for _ in range(rng.randint(0, 6 if table == "filter" else 3)):
        family, protocol = rng.choice(families), rng.choice(["tcp", "tcp", "udp", "icmp", "", ""])
        parts = [*_conditions(rng, family, CHAINS[table][chain], protocol)]
        yield tuple(map(" ".join, zip(*parts, _target(rng, family, chain, protocol), strict=True)))


def iptables_text(rng, family):
    lines = []
    for table, chains in CHAINS.items():
        policies = ["ACCEPT", "DROP"] if table == "filter" else ["ACCEPT"]
        lines += [f"*{table}", *(f":{c} {rng.choice(policies) if c[1:] else '-'}" for c in chains)]
        lines += [f"-A {c} {old}" for c in chains for old, _ in _rules(rng, [family], table, c)]
        lines += ["COMMIT"]
    return "\n".join(lines) + "\n"


def nft_text(rng):
    lines = ["table inet drawn {"]
    for table, chains in CHAINS.items():
        for chain in chains:
            policy = rng.choice(["accept", "drop"]) if table == "filter" else "accept"
            head = f"type {table} hook {chain.lower()} priority 0; policy {policy};"
            lines += [f"chain {chain} {{ {head if chain[1:] else ''}"]
            lines += [*(new for _, new in _rules(rng, [4, 6], table, chain)), "}"]
    return "\n".join(lines) + "\n}\n"
