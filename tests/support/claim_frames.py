"""Frames in which other routers claim a VRID or an address, built from the RFCs' layouts."""

import struct
from ipaddress import ip_address

OTHER_MAC = "02:00:00:00:00:66"


def octets(mac):
    return bytes.fromhex(mac.replace(":", ""))


def ip_frame(mac, source, protocol, body, *, hops=255, options=b""):
    """Return a frame to the multicast group of VRRP, or for ICMPv6 to all nodes."""
    source = ip_address(source)
    if source.version == 4:
        words, length = 5 + len(options) // 4, 20 + len(options) + len(body)
        header = struct.pack("!BBHIBBH", 0x40 | words, 0, length, 0, hops, protocol, 0)
        packet = header + source.packed + ip_address("224.0.0.18").packed + options + body
        return (octets("01:00:5e:00:00:12") + octets(mac) + b"\x08\x00" + packet).ljust(60, b"\0")
    group = ip_address("ff02::12" if protocol == 112 else "ff02::1").packed
    packet = struct.pack("!IHBB", 6 << 28, len(body), protocol, hops) + source.packed + group
    return b"\x33\x33" + group[12:] + octets(mac) + b"\x86\xdd" + packet + body


def vrrp2(vrid, mac, source, *, priority=100, interval_s=1, count=1, **ip):
    body = struct.pack("!6BH", 0x21, vrid, priority, count, 0, interval_s, 0)
    return ip_frame(mac, source, 112, body + bytes(4 * count + 8), **ip)


def vrrp3(vrid, mac, source, *, priority=100, interval_cs=100, **ip):
    body = struct.pack("!4BHH", 0x31, vrid, priority, 1, interval_cs, 0)
    return ip_frame(mac, source, 112, body + ip_address(source).packed, **ip)


def carp(vhid, mac, source, *, skew=0, **ip):
    body = struct.pack("!6BH", 0x21, vhid, skew, 7, 0, 1, 0)
    return ip_frame(mac, source, 112, body + bytes(28), **ip)


def arp(mac, sender, *, sent_by=None, target="192.0.2.99"):
    body = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1) + octets(mac) + ip_address(sender).packed
    body += bytes(6) + ip_address(target).packed
    return b"\xff" * 6 + octets(sent_by or mac) + b"\x08\x06" + body


def advertisement(mac, target, *, options=None, **ip):
    options = b"\x02\x01" + octets(mac) if options is None else options
    body = struct.pack("!BBHI", 136, 0, 0, 0x2000_0000) + ip_address(target).packed
    return ip_frame(mac, "fe80::66", 58, body + options, **ip)


def solicitation(mac, source, *, target="2001:db8:1::99"):
    body = struct.pack("!BBHI", 135, 0, 0, 0) + ip_address(target).packed
    return ip_frame(mac, source, 58, body + b"\x01\x01" + octets(mac))


def tagged(frame, vlan):
    return frame[:12] + struct.pack("!HH", 0x8100, vlan) + frame[12:]
