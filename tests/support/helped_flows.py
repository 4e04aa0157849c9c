"""A flow for each conntrack helper, under the policy of `nat_cases`.

The rules accept only these flows from lan.21, so a second connection passes only if a helper has
created an expectation for it.
"""

import re
import socket
import struct
from ipaddress import ip_address

from hafw.policy.schema.helpers import KERNEL_HELPERS
from tests.support.kernel_helpers import OPTIONAL_HELPERS, PRESENT_HELPERS
from tests.support.nat_cases import Case, at

HELPED = {
    ("tcp", 21): "ftp", ("tcp", 1720): "Q.931", ("tcp", 1723): "pptp", ("tcp", 5060): "sip",
    ("tcp", 6566): "sane", ("tcp", 6667): "irc", ("udp", 69): "tftp", ("udp", 137): "netbios-ns",
    ("udp", 161): "snmp", ("udp", 162): "snmp_trap", ("udp", 1719): "RAS", ("udp", 5060): "sip",
    ("udp", 10080): "amanda",
}  # fmt: skip
IPV4_ONLY = ("irc", "netbios-ns", "pptp", "snmp", "snmp_trap")
SPOKEN = ("amanda", "ftp", "irc", "sane")
"""The helpers whose protocols `announce` speaks. TFTP and SIP have their own tests."""
MISSING = set()
for optional in OPTIONAL_HELPERS.keys() - PRESENT_HELPERS.keys():
    MISSING.update(KERNEL_HELPERS[optional].values())
EVERY = {
    (family, protocol, port, helper)
    for (protocol, port), helper in HELPED.items()
    if helper not in MISSING
    for family in ((4,) if helper in IPV4_ONLY else (4, 6))
}
TRAP = bytes.fromhex("3025020101040170a71d0201010201000201003012301006082b060102010101004004")
"""An SNMPv2c trap without its only value, an IPv4 address. The helpers drop malformed packets."""


def trap(host):
    return TRAP + ip_address(at(host, 4)).packed


def outward(port):
    return Case(f"client lan.21 far.1 {port}", f"server wan.vip far.1 {port}")


def begin(flows, family, protocol, port):
    """Open a control flow to a helper's port, and return its client and server sockets."""
    if port == 21:
        return flows.connect(Case("other far.1 wan2.vip 21", "client far.1 lan.21 2121"), family)
    if protocol == "tcp":
        return flows.connect(outward(port), family)
    far = flows.socket("server", family, socket.SOCK_DGRAM, "far.1", port)
    near = flows.socket("client", family, socket.SOCK_DGRAM, "lan.21")
    near.connect(far.getsockname())
    near.send(trap("lan.21") if port in (161, 162) else b"x")
    far.connect(far.recvfrom(100)[1])
    return near, far


def helpers_in(listing):
    """Parse ``conntrack -L -o extended`` into tuples like those in `EVERY`."""
    found = re.findall(r"(?m)^ipv(\d) +\d+ (\w+) .*?dport=(\d+) .*helper=(\S+)", listing)
    return {(int(family), protocol, int(port), name) for family, protocol, port, name in found}


def said(speaker, hearer, text):
    """Send `text` on one socket, and return what the other socket receives."""
    speaker.send(text)
    return hearer.recv(200)


def announce(helper, family, ends, port):
    """Announce a data connection to `port` in a helper's protocol, and return its Case."""
    near, far = ends
    if helper == "ftp":
        said(far, near, b"200 Here begins a line.\r\n")
        if family == 4:
            heard = said(far, near, b"227 Passive (192,0,2,21,%d,%d)\r\n" % divmod(port, 256))
            assert b"(198,18,3,254," in heard
        else:
            said(far, near, b"229 Passive (|||%d|)\r\n" % port)
        return Case(f"other far.1 wan2.vip {port}", f"client far.1 lan.21 {port}")
    if helper == "irc":
        inner, outer = (int(ip_address(at(host, 4))) for host in ("lan.21", "wan.vip"))
        line = b"PRIVMSG you :\x01DCC SEND file %d %d 1\x01\r\n"
        assert said(near, far, line % (inner, port)) == line % (outer, port)
        return Case(f"server far.1 wan.vip {port}", f"client far.1 lan.21 {port}")
    if helper == "sane":
        said(near, far, struct.pack("!II", 7, 0))  # SANE_NET_START
        said(far, near, struct.pack("!III", 0, port, 0x1234))
    else:
        said(far, near, b"CONNECT DATA %d\n" % port)
    return outward(port)
