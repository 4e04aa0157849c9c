"""One policy with every kind of NAT, and for each kind, flows that it must and must not match.

    client, lan --- gateways --- wan,  server: the default route
                             `-- wan2, other: the second uplink

Both providers have the addresses of `far`, so the host that receives a flow shows which uplink it
took. `routed` is routed to the VIP of wan. ``lan.10`` stands for one address in each family.
"""

import itertools
import re
import select
import socket
import time
from ipaddress import ip_address
from typing import NamedTuple

from hafw.kernel.netns import entered
from tests.support.kernel_helpers import PRESENT_HELPERS
from tests.support.network import inside, run
from tests.support.policy_namespaces import FAMILY, LAB, WAIT_S

NETWORKS = {
    "lan": ("192.0.2.", "2001:db8:1::"),
    "wan": ("198.51.100.", "2001:db8:2::"),
    "wan2": ("198.18.3.", "2001:db8:3::"),
    "far": ("198.18.7.", "2001:db8:7::"),
    "routed": ("198.18.9.", "2001:db8:9::"),
}
SHORT = re.compile(rf"\b({'|'.join(NETWORKS)})\.(\d+|vip)\b")


def at(text, family):
    """Expand short names such as ``lan.10`` in `text` to addresses of the given family."""

    def address(found):
        host = {4: "254", 6: "fe"}[family] if found[2] == "vip" else found[2]
        return NETWORKS[found[1]][family == 6] + host

    return SHORT.sub(address, text)


def spelled(text):
    """Expand each ``<lan.20:80>`` in `text` to two YAML list items, one per family."""

    def both(found):
        host, colon, port = found[1].partition(":")
        six = f"[{at(host, 6)}]:{port}" if colon else at(host, 6)
        return f'"{at(found[1], 4)}", "{six}"'

    return re.sub("<(.*?)>", both, text)


def cluster_text():
    """Return the lab's cluster.yaml with the segment wan2 added."""
    text = re.sub(
        r"      wan: \{device: wan0.*100\.(\d)/.*\n",
        r'\g<0>      wan2: {device: wan2, addresses: [198.18.3.\1/24, "2001:db8:3::\1/64"]}\n',
        (LAB / "cluster.yaml").read_text(),
    )
    return text + spelled("      wan2: [<wan2.vip>]\n")


_OPTIONAL = ", ".join(f"{name}: {ports}" for name, ports in PRESENT_HELPERS.items())
POLICY = spelled("""
zones: {lan: [lan], wan: [wan, wan2]}
services:
  fixed: {tcp: 7001, udp: 7001}
  pooled: {tcp: 7002, udp: 7002}
  ranged: {tcp: 7003, udp: 7003, icmp: echo-request, icmpv6: echo-request, protocols: 253}
  second: {tcp: 7004, udp: 7004}
  shared: {udp: 7005}
  sticky: {udp: 7006}
  marked: {tcp: 7007, udp: 7007}
  spare: {tcp: 7009, udp: 7009}
  open: {tcp: 7100, udp: 7100}
  ftp: {tcp: 2121}
  irc: {tcp: 6667}
  helped: {tcp: [1720, 1723, 5060, 6566], udp: [69, 137, 161, 162, 1719, 5060, 10080]}
helpers: {amanda: 10080, netbios-ns: 137, pptp: 1723, sane: 6566, snmp: 161, tftp: 69,
          OPTIONAL}
rules:
  - {source: [<lan.21>], services: irc, action: accept, helper: irc}
  - {from: wan, to: lan, services: ftp, action: accept, helper: ftp}
  - {source: [<lan.21>], except_services: helped, action: drop}
  - {from: lan, mark: 6, action: drop}
  - {from: lan, to: any, action: accept}
  - {from: wan, to: [lan, self], services: open, action: accept}
nat:
  snat:
    - {from: lan, to: wan, services: fixed, address: [<routed.1>]}
    - {from: lan, to: wan, services: pooled, address: [<routed.2-routed.5>]}
  masquerade:
    - {from: lan, to: wan, services: ranged, ports: 20000-20099}
    - {from: lan, to: wan, except_source: [<lan.11>], except_destination: [<far.2>]}
  dnat:
    - {on: [wan, wan2, lan], protocol: [tcp, udp], ports: 8000, to: [<lan.20:8001>],
       except_source: [<far.2>]}
    - {on: wan, protocol: [tcp, udp], ports: 8002, to: [<lan.20>, <lan.21>, <lan.22>],
       weights: [900, 900, 300, 300, 0, 0]}
    - {on: wan, protocol: [tcp, udp], ports: 8003, to: [<lan.20>, <lan.21>], sticky: true}
    - {on: wan, destination: [<routed.10>], protocol: any, to: [<lan.22>]}
    - {on: wan, destination: [<routed.11>], protocol: [icmp, gre], to: [<lan.22>]}
    - {on: wan2, ports: 21, to: [<lan.21:2121>]}
  redirect:
    - {on: lan, protocol: [tcp, udp], ports: 53, to: [<far.3:5353>], except_source: [<lan.12>]}
  netmap:
    - {on: wan, inside: 192.0.2.40/30, outside: 198.18.9.80/30, except_destination: 198.18.7.3}
    - {on: wan, inside: "2001:db8:1::40/126", outside: "2001:db8:9::80/126",
       except_destination: "2001:db8:7::3"}
  nptv6:
    - {on: wan, inside: "fd01:203:405:1::/64", outside: "2001:db8:a:d547::/64"}
    - {on: wan, inside: "fd01:203:405:100::/56", outside: "2001:db8:b:100::/56",
       checksum_neutral: true}
uplinks:
  one: {segment: wan, via: [<wan.10>]}
  two: {segment: wan2, via: [<wan2.10>], id: 2}
marks:
  - {from: lan, services: second, except_source: [<lan.12>], uplink: two, mark: 5}
  - {from: lan, services: shared, uplink: {one: 1, two: 3}}
  - {from: lan, services: sticky, uplink: [one, two], sticky: true}
  - {from: lan, services: spare, uplink: {one: 1, two: 0}}
  - {from: lan, source: [<lan.12>], services: marked, mark: 5}
  - {from: lan, services: marked, mark: 6}
nft: [own.nft]
""").replace("OPTIONAL", _OPTIONAL)
NFT_FILE = """
table inet own {
  chain out {
    type nat hook postrouting priority 90;
    oifname $wan_out meta l4proto { tcp, udp } th dport 7008 snat ip to $wan_vip4
    oifname $wan_out meta l4proto { tcp, udp } th dport 7008 snat ip6 to $wan_vip6
  }
}
"""
ULA, PUBLIC = "fd01:203:405:1::1234", "2001:db8:a:d547::1234"
NEUTRAL_ULA, NEUTRAL_PUBLIC = "fd01:203:405:101::1234", "2001:db8:b:101:d545::1234"
MANY = range(50, 70)
"""Host numbers that exist in both lan and far."""


class Case(NamedTuple):
    """A flow as it is sent, and as it must arrive.

    `sent` and `arrives` each hold a host, source, destination and port. In `arrives` an address
    may be a range, and None means that the flow is dropped.
    """

    sent: str
    arrives: str | None
    source_ports: range | None = None

    @property
    def families(self):
        return (6,) if ":" in self.sent else (4, 6)


TOUCHED = {
    "masquerade and NAT66": Case("client lan.10 far.1 7000", "server wan.vip far.1 7000"),
    "snat": Case("client lan.10 far.1 7001", "server routed.1 far.1 7001"),
    "pool": Case("client lan.10 far.1 7002", "server routed.2-routed.5 far.1 7002"),
    "ports": Case("client lan.10 far.1 7003", "server wan.vip far.1 7003", range(20000, 20100)),
    "dnat": Case("server far.1 wan.vip 8000", "client far.1 lan.20 8001"),
    "weighted": Case("server far.1 wan.vip 8002", "client far.1 lan.20-lan.21 8002"),
    "sticky": Case("server far.1 wan.vip 8003", "client far.1 lan.20-lan.21 8003"),
    "whole address": Case("server far.1 routed.10 8004", "client far.1 lan.22 8004"),
    "redirect": Case("client lan.10 far.1 53", "server wan.vip far.3 5353"),
    "hairpin": Case("client lan.10 wan.vip 8000", "client lan.vip lan.20 8001"),
    "netmap out": Case("client lan.41 far.1 7001", "server routed.81 far.1 7001"),
    "netmap in": Case("server far.1 routed.82 7100", "client far.1 lan.42 7100"),
    "netmap hairpin": Case("client lan.41 routed.82 7000", "client routed.81 lan.42 7000"),
    "nptv6 out": Case(f"client {ULA} far.1 7000", f"server {PUBLIC} far.1 7000"),
    "nptv6 in": Case(f"server far.1 {PUBLIC} 7100", f"client far.1 {ULA} 7100"),
    "neutral out": Case(f"client {NEUTRAL_ULA} far.1 7000", f"server {NEUTRAL_PUBLIC} far.1 7000"),
    "neutral in": Case(f"server far.1 {NEUTRAL_PUBLIC} 7100", f"client far.1 {NEUTRAL_ULA} 7100"),
    "neutral hairpin": Case(
        f"client {NEUTRAL_ULA} {NEUTRAL_PUBLIC} 7000",
        f"client {NEUTRAL_PUBLIC} {NEUTRAL_ULA} 7000",
    ),
    "uplink": Case("client lan.10 far.1 7004", "other wan2.vip far.1 7004"),
    "answer by its uplink": Case("other far.1 wan2.vip 8000", "client far.1 lan.20 8001"),
    "snat of an nft file": Case("client lan.11 far.1 7008", "server wan.vip far.1 7008"),
}
LEFT = {
    "masquerade: that source": Case("client lan.11 far.1 7000", "server lan.11 far.1 7000"),
    "masquerade: that destination": Case("client lan.10 far.2 7000", "server lan.10 far.2 7000"),
    "snat, pool, ports: another service": Case(
        "client lan.10 far.1 7010", "server wan.vip far.1 7010"
    ),
    "dnat: that source": Case("server far.2 wan.vip 8000", None),
    "weighted, sticky: another port": Case("server far.1 wan.vip 8005", None),
    "whole address: another one": Case("server far.1 routed.12 8004", None),
    "whole protocols: another one": Case("server far.1 routed.11 8004", None),
    "redirect: that source": Case("client lan.12 far.1 53", "server wan.vip far.1 53"),
    "hairpin: no neighbour": Case("server wan.10 wan.vip 8000", "client wan.10 lan.20 8001"),
    "netmap: the next address": Case("client lan.44 far.1 7000", "server wan.vip far.1 7000"),
    "netmap: that far end": Case("client lan.41 far.3 7000", "server wan.vip far.3 7000"),
    "netmap: from that far end": Case("server far.3 routed.82 7100", None),
    "netmap: what no rule accepts": Case("server far.1 routed.82 7101", None),
    "netmap: another segment": Case("client lan.41 far.1 7004", "other wan2.vip far.1 7004"),
    "nptv6: another subnet": Case(
        "client fd01:203:405:2::1234 far.1 7000", "server wan.vip far.1 7000"
    ),
    "uplink: that source": Case("client lan.12 far.1 7004", "server wan.vip far.1 7004"),
    "uplink: a segment": Case("client lan.10 wan.10 7004", "server wan.vip wan.10 7004"),
    "uplink: a route of its own": Case("client lan.10 far.4 7004", "server wan.vip far.4 7004"),
    "uplink: one that stands by": Case("client lan.10 far.1 7009", "server wan.vip far.1 7009"),
    "mark: the first entry": Case("client lan.12 far.1 7007", "server wan.vip far.1 7007"),
    "nft file: another port": Case("client lan.11 far.1 7010", "server lan.11 far.1 7010"),
}


def ip_both(space, *lines):
    """Run `ip` commands for both families. /N stands for a segment's prefix length."""
    for family, length in ((4, "/24"), (6, "/64")):
        text = at("\n".join(lines), family).replace("/N", length)
        if family == 6:
            text = re.sub("(?m)^address add .*", r"\g<0> nodad", text)
        inside(space, "ip", f"-{family}", "-batch", "-", stdin=text + "\n")


def furnish(hosts, gateways, client_device):
    """Add the addresses and routes that the cases need.

    `hosts` maps names to namespaces. The host `other` must have eth0 on wan2.
    """
    numbers = (11, 12, 21, 22, 41, 42, 44, *MANY)
    ip_both(hosts["client"], *(f"address add lan.{n}/N dev {client_device}" for n in numbers))
    for address in (ULA, NEUTRAL_ULA, "fd01:203:405:2::1234"):
        run("ip", "-n", hosts["client"], "address", "add", address, "dev", "lo", "nodad")
    inside(hosts["other"], "sysctl", "-qw", "net.ipv6.conf.eth0.accept_dad=0")
    ip_both(hosts["other"], "link set eth0 up", "address add wan2.10/N dev eth0")
    for name, vip in (("server", "wan.vip"), ("other", "wan2.vip")):
        far = [f"address add far.{n} dev lo" for n in (1, 2, 3, 4, *MANY)]
        ip_both(hosts[name], *far, f"route add default via {vip}")
    for gateway in gateways:
        # hafwd has been asking for the router before it was plugged in. A packet that queues
        # behind the last of those solicitations would be refused.
        run("ip", "-n", gateway, "-6", "neighbour", "flush", "nud", "incomplete")
        ip_both(gateway, "route add default via wan.10", "route add far.4 via wan.10")
        run("ip", "-n", gateway, "route", "add", "fd01:203:405::/48", "via", at("lan.10", 6))


class Flows:
    """A factory for sockets and flows on the hosts. `stack` closes the sockets."""

    def __init__(self, hosts, stack):
        self.hosts, self._stack = hosts, stack

    def socket(self, host, family, kind, address="", port=0, protocol=0):
        with entered(self.hosts[host]):
            made = self._stack.enter_context(socket.socket(FAMILY[family], kind, protocol))
        made.settimeout(WAIT_S)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.bind((at(address, family), port))
        return made

    def connect(self, case, family):
        """Open a TCP connection, assert that it is translated as `case` says, and return both
        ends.
        """
        host, source, destination, port = at(case.sent, family).split()
        far_host, sources, destinations, far_port = at(case.arrives, family).split()
        with self.socket(far_host, family, socket.SOCK_STREAM, port=int(far_port)) as listener:
            listener.listen()
            # Two hosts share the far addresses. If they drew one port, the kernel would change it.
            near = self.socket(host, family, socket.SOCK_STREAM, source, next(_PORTS))
            near.connect((destination, int(port)))
            far = self._stack.enter_context(listener.accept()[0])
        far.settimeout(WAIT_S)
        assert _within(far.getpeername()[0], sources), far
        assert _within(far.getsockname()[0], destinations), far
        assert far.getpeername()[1] in (case.source_ports or [near.getsockname()[1]]), far
        return near, far

    def spread(self, family, sent, sources, takers):
        """Send a UDP flow from each source, and return each flow's receiver and translated
        source.
        """
        host, destination, port = at(sent, family).split()
        waiting = {
            self.socket(
                taker.split()[0], family, socket.SOCK_DGRAM, taker.split()[1], int(port)
            ): taker
            for taker in takers
        }
        found = []
        for source in sources:
            with self.socket(host, family, socket.SOCK_DGRAM, source, next(_PORTS)) as near:
                near.sendto(b"?", (destination, int(port)))
                (far,) = select.select([*waiting], [], [], WAIT_S)[0]
                seen = far.recvfrom(1)[1]
                far.sendto(b"!", seen)
                assert near.recv(1) == b"!"
            found.append((waiting[far], seen[0]))
        for far in waiting:
            far.close()
        return found

    def choices(self, family):
        """Return the pool address, uplink and DNAT target chosen for each of many sources."""
        inner, outer = [f"lan.{n}" for n in MANY], [f"far.{n}" for n in MANY]
        return {
            "pool": [s for _, s in self.spread(family, "client far.1 7002", inner, PROVIDERS)],
            "uplink": [t for t, _ in self.spread(family, "client far.1 7006", inner, PROVIDERS)],
            "dnat": [t for t, _ in self.spread(family, "server wan.vip 8003", outer, SERVERS)],
        }


PROVIDERS = ("server far.1", "other far.1")
SERVERS = ("client lan.20", "client lan.21", "client lan.22")
_PORTS = itertools.count(10_000)


def _within(address, ends):
    first, _, last = ends.partition("-")
    return int(ip_address(first)) <= int(ip_address(address)) <= int(ip_address(last or first))


def alive(connections, wait_s=WAIT_S):
    """Return the names of the connections that carry a byte in each direction.

    A reset fails the test, even if the connection's replica is late.
    """
    waiting = {end: name for name, ends in connections.items() for end in ends}
    for end in waiting:
        end.send(b"x")
    deadline = time.monotonic() + wait_s
    while waiting and (left_s := deadline - time.monotonic()) > 0:
        for end in select.select([*waiting], [], [], left_s)[0]:
            name = waiting.pop(end)
            assert end.recv(16), name
    return connections.keys() - set(waiting.values())
