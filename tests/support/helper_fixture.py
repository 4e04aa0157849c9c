"""Two gateways with nft rules and real syncds, and a host on each side.

Either gateway can carry the packets. A move changes the hosts' routing and sends the role changes
that leased would send.

    inside 192.0.2.10 -- gw1, gw2 (VIP 198.51.100.254) -- outside 198.51.100.10
    inside 2001:db8:1::1234:10      2001:db8:2::fe        outside 2001:db8:2::10

All traffic from the inside is translated to the VIP. The VIP's ports 21, 69, 5060 (helpers), 8080
(TCP) and 9000 (UDP) are forwarded to the inside. In both families the inside address and the VIP
differ in length, so every rewritten payload shifts the TCP sequence numbers.
"""

from __future__ import annotations

import signal
import socket
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from hafw.base.flow import WINDOW_PROBE_ACK, hafw_mark
from hafw.kernel.netns import entered
from sync.groups.holder_expectations import AGAIN_S
from tests.support.ct_namespaces import join
from tests.support.kernel_helpers import HAS_SIP
from tests.support.network import FORWARDING, add_addresses, inside, spaces, sysctl
from tests.support.syncd_fixture import World, syncd_world
from tests.support.waiting import wait_for

INSIDE = {4: "192.0.2.10", 6: "2001:db8:1::1234:10"}
OUTSIDE = {4: "198.51.100.10", 6: "2001:db8:2::10"}
VIP = {4: "198.51.100.254", 6: "2001:db8:2::fe"}
FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
WAIT_S = 3.0

RULES = """
table inet helpers {
  ct helper ftp { type "ftp" protocol tcp; }
  ct helper tftp { type "tftp" protocol udp; }
  chain raw {
    type filter hook prerouting priority raw;
    tcp sequence %(probe_ack)d tcp flags rst counter drop
  }
  chain choose {
    type filter hook prerouting priority mangle;
    iifname "sync*" accept
    ct mark and 0xffff0000 == 0 ct state new ct mark set %(mark)#x
    ct state new tcp dport 21 ct helper set "ftp"
    ct state new udp dport 69 ct helper set "tftp"
  }
  chain pre {
    type nat hook prerouting priority dstnat;
    ip daddr 198.51.100.254 th dport { 21, 69, 5060, 8080, 9000 } dnat ip to 192.0.2.10
    ip6 daddr 2001:db8:2::fe th dport { 21, 69, 5060, 8080, 9000 } dnat ip6 to 2001:db8:1::1234:10
  }
  chain post {
    type nat hook postrouting priority srcnat;
    ip saddr 192.0.2.10 snat ip to 198.51.100.254
    ip6 saddr 2001:db8:1::1234:10 snat ip6 to 2001:db8:2::fe
  }
  chain forward {
    type filter hook forward priority filter; policy drop;
    ct state invalid counter drop
    ct state { established, related } accept
    iifname "sync*" drop
    ct state new tcp dport { 21, 5060, 8080 } accept
    ct state new udp dport { 69, 5060, 9000 } accept
    ct state new icmp type echo-request accept
    ct state new icmpv6 type echo-request accept
  }
}
"""
SIP_RULES = """
table inet helpers {
  ct helper sip { type "sip" protocol udp; }
  ct helper sip_tcp { type "sip" protocol tcp; }
  chain choose {
    ct state new udp dport 5060 ct helper set "sip"
    ct state new tcp dport 5060 ct helper set "sip_tcp"
    ct state related meta l4proto udp ct helper "sip" @th,64,3 2 ct helper set "sip"
  }
}
"""


@dataclass(frozen=True)
class Timers:
    """Overrides for the kernel's UDP timeouts and for `sync.hold_s` and `sync.refresh_s`.

    The values may be smaller than a configuration allows.
    """

    udp_s: int
    hold_s: int
    refresh_s: int

    def set(self, gateway):
        for name in ("udp_timeout", "udp_timeout_stream"):
            sysctl = f"net.netfilter.nf_conntrack_{name}={self.udp_s}"
            inside(gateway.space, "sysctl", "-qw", sysctl)
        gateway.program = "tests.support.forgetful_syncd"
        gateway.environment["HAFW_TEST_HOLD_S"] = str(self.hold_s)
        gateway.environment["HAFW_TEST_REFRESH_S"] = str(self.refresh_s)


@dataclass(frozen=True)
class HelperWorld:
    """The two hosts and the gateways (`cluster`), with methods that move traffic between
    gateways.
    """

    cluster: World
    inside: str
    outside: str

    def carry(self, number):
        """Route the hosts' traffic through gateway `number`, by adding or deleting a policy rule.

        Replacing a route would briefly leave its sockets on `blackhole_netdev`, whose MTU is 68.
        Helpers do not recognize a command that is split across segments.
        """
        for end in (self.inside, self.outside):
            for flag in ("-4", "-6"):
                verb = "add" if number == 2 else "del"
                inside(end, "ip", flag, "rule", verb, "pref", "100", "lookup", "102")

    def power_cut(self):
        """Kill the syncd of gw1 and let gw2 take over."""
        self.cluster[1].stop(signal.SIGKILL)
        self.carry(2)
        self.cluster.lead(2, 2)

    def back_after_power_cut(self):
        """Restart syncd on gw1 with its old conntrack table, wait for sync, and move the group
        back.
        """
        self.cluster[1].start()
        self.cluster[1].follow(2, 2)
        self.cluster[1].wait_synced()
        self.replicated(2)
        self.move(1, 3)

    def move(self, number, counter):
        """Move the group and the traffic to gateway `number`, and wait until both are synced."""
        self.carry(number)
        self.cluster.lead(number, counter)
        for gateway in self.cluster.gateways:
            gateway.wait_synced()

    def passed(self, number):
        """Wait until the holder has ended a pass over its table, and no other pass is running."""

        def ended():
            status = self.cluster[number].status()
            own_pass = None if status is None else status.groups[0].own_pass
            return own_pass is not None and not own_pass.running

        wait_for(f"the pass of gw{number} ends", ended)

    def refuse_new(self, number):
        """Make a gateway forward only the flows that it has a conntrack entry for."""
        rule = "insert rule inet helpers forward ct status & confirmed == 0 counter drop"
        inside(self.cluster[number].space, "nft", rule)

    def replicated(self, holder_number=1):
        """Wait until the follower has applied everything that the holder has published."""
        time.sleep(max(AGAIN_S) + 0.03)  # The holder looks up master flows once more.
        holder, other = self.cluster[holder_number], self.cluster[3 - holder_number]
        position = holder.ask_position().position

        def applied():
            beacon = other.beacons[-1] if other.beacons else None
            return beacon is not None and any(
                (p.sender_id, p.session) == (position.sender_id, position.session)
                and p.seq >= position.seq
                for p in beacon.applied
            )

        wait_for("all is applied", applied)


def listener(space, version, address, port, kind):
    with entered(space):
        sock = socket.socket(FAMILY[version], kind)
    sock.settimeout(WAIT_S)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((address, port))
    if kind == socket.SOCK_STREAM:
        sock.listen(4)
    return sock


def dial(space, version, address, port):
    with entered(space):
        sock = socket.socket(FAMILY[version], socket.SOCK_STREAM)
    sock.settimeout(WAIT_S)
    try:
        sock.connect((address, port))
    except OSError:
        sock.close()
        raise
    return sock


@contextmanager
def helper_world(*, forgets="", strict_replicas=False, timers=None, slow=False):
    """Yield a HelperWorld in which both syncds run and gw1 is active.

    `forgets` lists what the syncd of gw1 omits. `strict_replicas` stops the syncd of gw2 from
    making its replicas liberal. With `slow`, gw2 can be slowed, and gw1 keeps postponing.
    """
    with (
        # pytest's own directories are too long for Unix socket paths.
        TemporaryDirectory(prefix="hafw-t-") as folder,
        syncd_world(Path(folder)) as cluster,
        spaces("inside", "outside") as (near, far),
    ):
        for space, host in ((near, INSIDE), (far, OUTSIDE)):
            add_addresses(space, "lo", *host.values())
        for gateway in cluster.gateways:
            space, number = gateway.space, gateway.number
            sysctl(space, *FORWARDING)
            _join(near, space, number, 1, INSIDE, OUTSIDE)
            _join(far, space, number, 2, OUTSIDE, VIP)
            rules = RULES % {"mark": hafw_mark(1, number, number), "probe_ack": WINDOW_PROBE_ACK}
            inside(space, "nft", "-f", "-", stdin=rules)
            if HAS_SIP:
                inside(space, "nft", "-f", "-", stdin=SIP_RULES)
        world = HelperWorld(cluster, near, far)
        if forgets:
            cluster[1].program = "tests.support.forgetful_syncd"
            cluster[1].environment["HAFW_TEST_FORGETS"] = forgets
        if strict_replicas:
            cluster[2].program = "tests.support.forgetful_syncd"
            cluster[2].environment["HAFW_TEST_STRICT"] = "1"
        if slow:
            cluster[1].program = cluster[2].program = "tests.support.slow_syncd"
            cluster[1].environment["HAFW_TEST_KEEP_POSTPONING"] = "1"
        if timers is not None:
            for gateway in cluster.gateways:
                timers.set(gateway)
        cluster.start()
        cluster.lead(1, 1)
        for gateway in cluster.gateways:
            gateway.wait_synced()
        yield world


def _join(end, gateway, number, side, owned, others):
    join(end, gateway, number, side, owned.values())
    for version, address in owned.items():
        flag, table = f"-{version}", f"10{number}"
        back = f"10.7{number}.{side}.1" if version == 4 else f"fd77:{number}{side}::1"
        route = (others[version], "via", back, "src", address, "table", table)
        inside(end, "ip", flag, "route", "add", *route)
        if number == 1:
            inside(end, "ip", flag, "rule", "add", "pref", "200", "lookup", table)
