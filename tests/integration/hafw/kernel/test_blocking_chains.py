"""Test in a real kernel that foreign chains are reported only if they block all new flows or
heartbeats.
"""

import random
import select
import socket
import subprocess

import pytest

from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.blocking_chains import chains_blocking_flows, chains_blocking_heartbeats

pytestmark = [pytest.mark.integration, pytest.mark.quick]
DEVICES = ("lan0", "wan0", "hv1-lan", "ppp0")
DOCKER = """
table ip filter {
  chain DOCKER { iifname != "docker0" oifname "docker0" ip daddr 172.17.0.2 tcp dport 80 accept; }
  chain DOCKER-USER { return; }
  chain DOCKER-FORWARD {
    oifname "docker0" ct state established,related accept
    oifname "docker0" jump DOCKER
    iifname "docker0" accept
  }
  chain FORWARD {
    type filter hook forward priority 0; policy drop;
    jump DOCKER-USER
    jump DOCKER-FORWARD
  }
}
"""
UFW = """
table ip6 filter {
  chain ufw6-before-forward {
    ct state established,related accept
    ct state == established accept
    ip6 nexthdr icmpv6 icmpv6 type echo-request accept
    meta l4proto icmp accept
    jump ufw6-user-forward
  }
  chain ufw6-user-forward { }
  chain FORWARD {
    type filter hook forward priority 0; policy drop;
    jump ufw6-before-forward
  }
}
"""
REJECT = """
table ip filter {
  chain FORWARD {
    type filter hook forward priority 0; policy accept;
    ct state established accept
    %s
    counter reject with icmp type host-prohibited
    accept
  }
}
"""
BARE = "table inet x { chain f { type filter hook forward priority 5; policy drop; %s; }\n}"


@pytest.fixture
def space():
    with empty_namespace() as path, entered(path):
        yield path


def found(ruleset):
    subprocess.run(["nft", "-f", "-"], input=ruleset, text=True, check=True)
    return [(end.why, end.drops) for end in chains_blocking_flows(("ours",), DEVICES)]


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize(
    ("ruleset", "why", "drops"),
    [
        (DOCKER, "ip filter FORWARD drops all new flows: iptables -P FORWARD ACCEPT", (4,)),
        (UFW, "ip6 filter FORWARD drops all new flows: ip6tables -P FORWARD ACCEPT", (6,)),
        (
            BARE % "counter",
            "inet x f drops all new flows: nft 'add chain inet x f { policy accept; }'",
            (4, 6),
        ),
        (
            REJECT % "",
            "ip filter FORWARD drops all new flows: nft -a list chain ip",
            (4,),
        ),
        (BARE % 'iifname "docker*" accept', "inet x f drops all new flows: nft 'add c", (4, 6)),
        (BARE % "iif lo accept", "inet x f drops all new flows: nft 'add c", (4, 6)),
    ],
)
def test_a_dead_end_is_named_with_its_remedy(ruleset, why, drops):
    [(said, families)] = found(ruleset)
    assert said.startswith(f"chain {why}")
    assert families == drops


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize(
    "ruleset",
    [
        BARE % "accept",
        REJECT % "ip saddr 192.0.2.0/24 accept",
        (REJECT % "").replace("counter reject", "ip saddr 192.0.2.1 reject"),
        BARE % 'iifname "ppp*" accept',
        BARE % 'iifname "lan0" accept',
        BARE % 'iifname != "docker0" accept',
        BARE % "ct state new accept",
        BARE % "ct state established,new accept",
        BARE % "ct state != established accept",
        BARE % "ip saddr 192.0.2.0/24 accept",
        BARE % "meta l4proto tcp accept",
        BARE % "ct state vmap { new : accept }",
        (BARE % "counter").replace("policy drop", "policy accept"),
        (BARE % "counter").replace("hook forward", "hook input"),
        (BARE % "counter").replace("inet x", "inet ours"),
        DOCKER.replace("return;", 'iifname "lan0" accept;'),
    ],
)
def test_a_chain_that_may_let_flows_through_is_none(ruleset):
    assert found(ruleset) == []


ZONES = """
table inet zones {
  chain refusing { %s; }
  chain open { accept; }
  chain zones { %s; }
  chain f {
    type filter hook forward priority 10
    ct state { established, related } accept
    ct status dnat accept
    jump zones
    reject with icmpx admin-prohibited
  }
}
"""


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize(
    ("refusing", "zones", "blocks"),
    [
        ("reject", "goto refusing", True),
        ("reject", "jump refusing; accept", True),
        ("counter", "goto refusing; accept", True),
        ("counter", "jump refusing; accept", False),
        ("reject", "iifname wan0 goto refusing; goto open", False),
        ("reject", "iifname { docker0, virbr0 } goto open", True),
        ("reject", 'iifname { docker0, "hv*" } goto open', False),
        ("reject", "iifname vmap { docker0 : goto open, lan0 : goto refusing }", True),
        ("reject", "iifname vmap { lan0 : goto open, wan0 : drop }", False),
        ("reject", "iifname vmap { wan0 : drop, * : accept }", False),
        ("reject", "iifname . oifname { lan0 . wan0, wan0 . lan0 } accept", False),
        ("oifname lan0 accept", "iifname lan0 goto refusing", True),
        ("oifname wan0 accept", "iifname lan0 goto refusing", False),
        ("oifname lan0 accept", "iifname != lan0 reject; goto refusing", True),
        ("limit rate 1/second drop", "jump refusing; accept", False),
    ],
)
def test_zones_like_those_of_firewalld_are_followed(refusing, zones, blocks):
    assert bool(found(ZONES % (refusing, zones))) == blocks


INPUT = "table inet x { chain i { type filter hook input priority 0; policy drop; %s; }\n}"
PORTS = (7410, 7411, 7412, 7413)


def deaf(ruleset, *, tracked=False):
    subprocess.run(["nft", "-f", "-"], input=ruleset, text=True, check=True)
    return [
        end.why
        for end in chains_blocking_heartbeats(("ours",), ("lan0", "sync0"), PORTS, tracked=tracked)
    ]


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize(
    "rules",
    [
        "counter",
        "iif lo accept; tcp dport 22 accept; meta l4proto icmp accept",
        "tcp dport { 22, 443 } accept; udp dport 53 accept",
        "ct state established,related accept",  # hafw's own packets are not tracked.
        'iifname "docker0" accept',
        "drop; udp dport 7410 accept",
    ],
)
def test_an_input_chain_that_drops_heartbeats_is_named_and_its_remedy_helps(rules):
    [why] = deaf(INPUT % rules)
    start = "chain inet x i drops what the other nodes send: "
    assert why.startswith(start)
    subprocess.run(["sh", "-c", why.removeprefix(start)], check=True)
    assert deaf("") == []


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize(
    "rules",
    [
        "udp dport 7410 accept",
        "udp dport 7410-7413 accept",
        "udp dport { 7410, 7411 } accept",
        'iifname "sync0" accept',
        'iifname "sync*" accept',
        "ct state untracked accept",
        "ct state != invalid accept",
        "ip saddr 203.0.113.0/24 accept",
    ],
)
def test_an_input_chain_that_may_let_heartbeats_in_is_not_named(rules):
    assert deaf(INPUT % rules) == []
    assert deaf("flush ruleset; " + INPUT.replace("inet x", "ip6 x") % "counter") == []


@pytest.mark.usefixtures("space")
def test_a_witness_tracks_the_heartbeats_it_answers():
    usual = INPUT % "ct state established,related accept"
    assert deaf(usual, tracked=True) == []
    assert len(deaf("flush ruleset; " + INPUT % "iif lo accept", tracked=True)) == 1


@pytest.mark.usefixtures("space")
def test_iptables_has_a_remedy_of_its_own():
    for rule in ("-P INPUT DROP", "-A INPUT -p udp --dport 53 -j ACCEPT"):
        subprocess.run(["iptables-nft", *rule.split()], check=True)
    [why] = deaf("")
    remedy = why.partition(": ")[2]
    assert remedy.startswith("for p in udp tcp; do iptables -I INPUT -p $p ")
    subprocess.run(["sh", "-c", remedy.replace("iptables", "iptables-nft")], check=True)
    assert deaf("") == []


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize(
    ("rule", "blocks"),
    [
        ("-p udp --sport 67 --dport 68", True),
        ("-p udp -m multiport --dports 53,7000:7409,7411", True),
        ("-p udp -m multiport --dports 53,7400:7420", False),
        ("-p udp -m multiport ! --dports 53,123", False),
        ("-m conntrack --ctstate UNTRACKED", False),
        ("-m conntrack --ctstate ESTABLISHED,DNAT,SNAT", True),
    ],
)
def test_the_matches_of_iptables_are_understood(rule, blocks):
    for command in ("-P INPUT DROP", f"-A INPUT {rule} -j ACCEPT"):
        subprocess.run(["iptables-nft", *command.split()], check=True)
    assert bool(deaf("")) == blocks


UNDERSTOOD = [
    f"{key} {operator} {value}"
    for key, values in {
        "udp dport": ("7410", "53", "7000-7410", "{ 53, 7410 }", "{ 1-7409, 7411-65535 }"),
        "iifname": ("lo", '"l*"', "eth0", "{ lo, eth0 }", '{ "e*", wan0 }'),
        "ct state": ("untracked", "{ established, related }", "{ new, untracked }"),
        "meta l4proto": ("udp", "{ tcp, icmp }"),
    }.items()
    for value in values
    for operator in ("", "!=")
] + ["ct status dnat", "udp sport 67 udp dport 68", "udp dport > 7410", "iif lo"]
UNKNOWN = ["ip saddr 127.0.0.1", "ip ttl 1", "meta mark 0", "udp sport 9", "ct status ! dnat"]


@pytest.mark.usefixtures("space")
@pytest.mark.parametrize("unknown", [[], UNKNOWN * 4], ids=["exact", "never a false alarm"])
def test_random_rules_are_judged_as_the_kernel_judges_a_heartbeat(unknown):
    rng = random.Random(1)

    def rules(*jumps):
        verdicts = ["accept", "accept", "drop", "return", "counter", *jumps]
        mapped = f"ct state vmap {{ untracked : {rng.choice(['continue', *jumps])}, new : drop }}"
        return "; ".join(
            f"{rng.choice(UNDERSTOOD + unknown)} {rng.choice([*verdicts, mapped])}"
            for _ in range(4)
        )

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    results = set()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", PORTS[0]))
        for _ in range(60):
            ruleset = f"""flush ruleset; table inet x {{
                chain o {{ type filter hook output priority raw; notrack; }}
                chain inner {{ {rules()}; }}
            }}
            {INPUT % rules("jump inner", "goto inner")}"""
            subprocess.run(["nft", "-f", "-"], input=ruleset, text=True, check=True)
            blocked = bool(chains_blocking_heartbeats((), ["lo"], PORTS, tracked=False))
            sock.sendto(b"x", sock.getsockname())
            wait_s = 0.005 if blocked or unknown else 2
            arrived = bool(select.select([sock], [], [], wait_s)[0] and sock.recv(1))
            assert not (blocked and arrived), ruleset
            assert blocked or arrived or unknown, ruleset
            results.add(blocked)
    assert results == {True, False}


def test_a_dormant_table_blocks_nothing_until_it_wakes():
    def blocking_after(change):
        subprocess.run(["nft", change], check=True)
        return {chain.family for chain in chains_blocking_flows((), DEVICES)}

    with empty_namespace() as space, entered(space):
        assert blocking_after(DOCKER + UFW) == {"ip", "ip6"}
        assert blocking_after("add table ip filter { flags dormant; }") == {"ip6"}
        assert blocking_after("add table ip filter") == {"ip", "ip6"}
