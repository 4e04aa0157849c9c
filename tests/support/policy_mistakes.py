"""Random policies for the reference site's cluster, each with one planted mistake."""

from ipaddress import ip_network

INSIDE = ["lan", "guest", "dmz"]
OUTSIDE = ["wan", "wan2"]
MAC = "02:00:5e:10:00:77"
HOLES = [
    "ports", "source", "destination", "grid", "source_ports", "json", "mac", "ttl", "exception",
    "protocol", "redirect", "notrack",
]  # fmt: skip


def _others(policies, sender):
    """Return random rules that are about other senders, and so leave the mistake as it is."""
    rng = policies.rng
    rules = []
    for _ in range(rng.randint(2, 12)):
        origin = rng.choice([zone for zone in policies.zones if zone != sender])
        rule = {"from": origin, "to": policies.some_zones("any", "self"), "tcp": policies.ports()}
        rules.append(rule | {"action": rng.choice(["accept", "accept", "drop"])})
    return rules


def _mixed(rng, rules, others):
    """Return two lists as one, each in its order."""
    rules = list(rules)
    for other in others:
        rules.insert(rng.randint(0, len(rules)), other)
    return rules


def with_hole(policies):
    """Return a policy whose test holds, and the same policy with one narrow hole."""
    rng = policies.rng
    sender, receiver = rng.sample(INSIDE, 2)
    way = {"from": sender, "to": receiver}
    family = rng.choice([4, 6])
    protocol = rng.choice(["tcp", "udp", "sctp"])
    first = rng.randrange(1024, 60000)
    form = rng.choice(HOLES)
    sections = {}
    wide = way | {protocol: f"{first}-{first + 89}"}
    if form in ("source", "destination"):
        host = policies.host(sender if form == "source" else receiver, family)
        network = ip_network((host, host.max_prefixlen - 7), strict=False)
        wide[form] = str(network)
        last = way | {form: str(host)}
        rest = [str(other) for other in network if other != host]
        closing = [way | {form: rest[0::2]}, way | {form: rest[1::2]}]
    elif form == "grid":
        hosts = [str(policies.host(receiver, family) + 41 * n) for n in range(5)]
        wide |= {"destination": hosts, protocol: f"{first}-{first + 15}"}
        cells = [(host, first + n) for host in hosts for n in range(16)]
        closing = [way | {"destination": host, protocol: port} for host, port in cells]
        last = closing.pop(rng.randrange(len(closing)))
    elif form in ("ports", "source_ports"):
        key = protocol if form == "ports" else form
        wide[key] = f"{first}-{first + 89}"
        closing = [way | {key: port} for port in range(first, first + 90)]
        last = closing.pop(rng.randrange(len(closing)))
    elif form == "exception":
        place, key = rng.choice([(sender, "source"), (receiver, "destination")])
        host = str(policies.host(place, family))
        last = way | {key: host}
        closing = [way | {f"except_{key}": host}]
    elif form == "protocol":
        wide = way | {"services": ["ping", "tunnel"], protocol: first}
        closing = [
            way | {"services": "ping"},
            way | {"services": "tunnel"},
            way | {protocol: first},
        ]
        last = closing.pop(rng.randrange(len(closing)))
    elif form in ("redirect", "notrack"):
        host = str(policies.host(receiver, family))
        redirect = {"from": sender, protocol: first, "to": host}
        untracked = way | {"udp": first, "destination": host}
        sections = {"nat": {"redirect": [redirect]}} if form == "redirect" else {form: [untracked]}
        last = dict(wide)
        closing = [way | {protocol: f"{first + 1}-{first + 89}"}]
        wide[protocol] = f"{first + 1}-{first + 89}"
    else:
        left = {"payload": {"protocol": protocol, "field": rng.choice(["sport", "dport"])}}
        match = {"match": {"op": "==", "left": left, "right": first + rng.randrange(90)}}
        if form == "ttl":
            header, field = ("ip", "ttl") if family == 4 else ("ip6", "hoplimit")
            left = {"payload": {"protocol": header, "field": field}}
            ttl = rng.randrange(2, 255)  # No forwarded packet has 255 left.
            match = {"match": {"op": "==", "left": left, "right": ttl}}
        last = way | ({"source": MAC} if form == "mac" else {"nft": [match]})
        wide |= last
        closing = []
    others = _others(policies, sender)
    base = policies.base() | {"tests": [way | {"expect": "refused"}]}

    def policy(drops):
        rules = [*(drop | {"action": "drop"} for drop in drops), wide | {"action": "accept"}]
        return base | {"rules": _mixed(rng, rules, others)}

    return policy([*closing, last]), policy(closing) | sections


def with_useless_refusal(policies):
    """Return a policy with a refusal that earlier rules override, and the refusal's path."""
    rng = policies.rng
    sender = rng.choice(INSIDE)
    receiver = rng.choice([zone for zone in INSIDE + OUTSIDE if zone != sender])
    way = {
        "from": rng.choice([sender, "any", [sender, "branch"]]),
        "to": rng.choice([receiver, "any", [receiver, "self"]]),
    }
    accepted = rng.choice(
        [
            [{}],
            [{"tcp": [25, 80, 443], "udp": 53}],
            [{"source": "0.0.0.0/0"}, {"source": "::/0"}],
            [{"tcp": "1-99"}, {"tcp": "100-65535"}],
            [{"except_services": "ssh"}],
            [{"log": True, "limit_per_source": "10/second"}],
        ]
    )
    both = {
        place: [str(policies.host(place, family)) for family in (4, 6)]
        for place in (sender, receiver)
    }
    named = rng.choice(
        [
            {"source": MAC},
            {"source": both[sender]},
            {"source": both[sender], "tcp": 25},
            {"source": "live"},
            {"destination": both[receiver]},
            {"destination": both[receiver], "tcp": 25},
            {"tcp": 25},
        ]
    )
    refusal = {"action": rng.choice(["drop", "reject"]) if "source" in named else "drop"} | named
    refusal |= rng.choice([{}, {"from": sender}, {"from": "any"}])
    refusal |= rng.choice([{}, {"to": receiver}, {"to": ["any", "self"]}, {"to": "any"}])
    accepts = [way | keys | {"action": "accept"} for keys in accepted]
    rules = _mixed(rng, accepts, _others(policies, sender))
    return policies.base() | {"rules": [*rules, refusal]}, f"rules.{len(rules)}"
