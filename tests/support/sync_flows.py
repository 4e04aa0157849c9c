"""Flows for the tests of syncd's cores."""

from dataclasses import replace

from hafw.base.flow import (
    AF_INET,
    IPPROTO_TCP,
    IPPROTO_UDP,
    Expectation,
    ExpectNat,
    FlowEntry,
    FlowKey,
    TcpState,
    Tuple,
    hafw_mark,
    inverse,
)
from hafw.base.human import make_epoch
from sync.wire.flow_hash import FlowHash

GROUP = 1
HASHES = FlowHash(bytes(range(1, 33)))
"""The flow hash of every registry in these tests."""
CONFIRMED, REPLIED, ASSURED = 0x08, 0x0A, 0x0E
OPENING = TcpState(1, 0x03, 0, 7, 0)
ESTABLISHED = TcpState(3, 0x23, 0x23, 7, 7)
CLOSING = TcpState(4, 0x23, 0x23, 7, 7)


def epoch(counter, node_id):
    return make_epoch(1, counter, node_id)


def udp(port=1, *, owner=1, status=ASSURED, group=GROUP):
    orig = Tuple(AF_INET, IPPROTO_UDP, bytes([192, 0, 2, 9]), bytes([198, 51, 100, 1]), port, 53)
    reply = replace(inverse(orig), dst=bytes([198, 51, 100, 254]), dport=30_000 + port)
    mark = hafw_mark(group, owner, owner) if group else 0
    return FlowEntry(FlowKey(0, orig), reply, status, 120, mark)


def tcp(port=1, *, owner=1, state=ESTABLISHED, status=ASSURED):
    entry = udp(port, owner=owner, status=status)
    orig = replace(entry.key.orig, proto=IPPROTO_TCP)
    reply = replace(entry.reply, proto=IPPROTO_TCP)
    return replace(entry, key=FlowKey(0, orig), reply=reply, tcp=state)


def reborn(entry):
    """Return a different flow with the same original tuple."""
    return replace(entry, reply=replace(entry.reply, dport=entry.reply.dport ^ 0x55))


SERVER, VIP, CLIENT = bytes([198, 51, 100, 1]), bytes([198, 51, 100, 254]), bytes([192, 0, 2, 9])
MASTER = replace(tcp(21), helper="ftp")


def expectation(port=33_000, master=MASTER):
    expected = Tuple(AF_INET, IPPROTO_TCP, SERVER, VIP, 0, port)
    nat = ExpectNat(1, CLIENT, port)
    return Expectation(
        master.key, expected, b"\xff" * 4, 0, 300, 0, 0, nat, "nat-follow-master", "ftp"
    )
