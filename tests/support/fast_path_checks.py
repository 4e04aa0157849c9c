"""Checks of the fast path that run both on this kernel and in a virtual machine."""

import random
import socket
from collections import Counter
from itertools import count, product

from hafw.base.flow import TCP_FLAG_MAXACK_SET, TCP_STATES
from hafw.kernel import bpf
from sync.conntrack.requests import tcp_is_offloaded
from tests.support.frame_gateway import (
    ACK,
    FIN,
    LAN,
    OWN_MACS,
    PSH,
    RST,
    SCALE,
    SYN,
    TCP,
    UDP,
    URG,
    WAN,
    Flow,
    establish,
)

PORTS = count(20000)
WAYS = [{}, {"has_options": True}, {"is_fragmented": True, "size": 40}, {"mac": OWN_MACS[WAN]}]
"""The ways by which a forged segment may try to get past the window check."""


def opened(gateways, version, protocol=TCP):
    flow = Flow.of(version, protocol, "snat", next(PORTS))
    establish(gateways, [flow])
    return flow


def fast_path_interfaces():
    """Return the interfaces on which the kernel lists a program of the fast path."""
    return {
        name
        for index, name in socket.if_nameindex()
        for hook in (bpf.TCX_INGRESS, bpf.TCX_EGRESS)
        for program_id, _ in bpf.query_tcx(index, hook, name)
        if bpf.program_by_id(program_id).name.startswith("hafw_fast")
    }


def comparable(frames):
    """Remove what a gateway draws at random: the ids of IPv6 fragments, ICMP errors and ESP."""
    found = []
    for side, frame in frames:
        is_ipv4 = frame[12:14] == b"\x08\0"
        is_own = frame[23] in (1, 50) if is_ipv4 else frame[20] == 58
        if not is_ipv4 and frame[20] == 44:
            frame = frame[:58] + frame[62:]
        if not is_ipv4 and frame[20] == 50 and frame[68] == 44:
            frame = frame[:106] + frame[110:-16]  # A fragment in ESP, whose ICV covers the id.
        found.append((side, frame[26 if is_ipv4 else 18 :] if is_own else frame))
    return found


def drawn_packet(rng, flow):
    """Return a flow's next packet. One in three has an oddity, and may not count as sent."""
    end, size = rng.randrange(2), rng.choice([0, 1, 18, 500, 1000, 1300])
    if rng.random() < 2 / 3:
        return flow.packet(end, size=size, window=rng.choice([64, 512, 4096]))
    harmless = [
        {"ttl": 2}, {"tos": 0xB8}, {"tos": 1}, {"has_options": True}, {"is_fragmented": True},
        {"trailer": 30}, {"mac": OWN_MACS[flow.ends[end].side]}, {"flags": ACK | PSH | URG},
    ]  # fmt: skip
    seq, ack = flow.next_seq[end], flow.next_seq[1 - end]
    doomed = [{"has_bad_header": True}, {"extra_length": 3}, {"side": 1 - flow.ends[end].side}]
    if flow.ends[0].protocol == TCP:
        del doomed[1]
        doomed += [{"flags": flags} for flags in (0, FIN, SYN | FIN, SYN | RST)]
        doomed += [{"seq": seq + (8192 << SCALE) * 3}, {"ack": ack + 5000}]
        doomed += [{"seq": seq - 2000}, {"seq": seq - 2**30}, {"ack": ack - 2**30}]
    else:
        harmless.append({"has_no_checksum": True})
    if rng.random() < 0.5:
        return flow.peek(end, **rng.choice(doomed) | {"size": size})
    # Conntrack records these, although the gateway may answer them with an error.
    harmless += [{"ttl": 1}, {"size": 1420 if flow.ends[end].side == LAN else 1300}]
    return flow.packet(end, **{"size": size} | rng.choice(harmless))


def compare_drawn_packets(gateways, seed):
    """Require that the same frames come out with and without the fast path."""
    (fast, slow), rng = gateways, random.Random(seed)
    kinds = product((4, 6), (TCP, UDP), ("snat", "dnat", "none"))
    flows = [Flow.of(*kind, next(PORTS)) for kind in kinds]
    establish(gateways, flows)
    went_fast = Counter()
    for number in range(4000):
        packet = drawn_packet(rng, flow := rng.choice(flows))
        before = fast.fast_path.programs.packets()[0]
        assert comparable(fast.send(packet)) == comparable(slow.send(packet)), (number, packet)
        went_fast[flow.key] += fast.fast_path.programs.packets()[0] - before
        if number % 100 == 0:
            fast.fast_path.invalidate()
            fast.tend()
    assert all(went_fast[flow.key] > 20 for flow in flows), went_fast
    for flow in flows:
        for packet in (
            flow.packet(0, flags=FIN | ACK),
            flow.packet(1, flags=FIN | ACK),
            flow.packet(0),
        ):
            assert fast.send(packet) == slow.send(packet) != []
        assert (tcp := fast.entry(flow).tcp) is None or TCP_STATES[tcp.state] == "TIME_WAIT"


def move_windows(gateways, flow, octets):
    """Let the flow's first end send so many bytes, of which the gateways see a few."""
    stride = 60_000 << SCALE
    for _ in range(0, octets, stride):
        for packet in (flow.packet(1, window=0xFFFF), flow.packet(0, size=1)):
            assert all(gateway.send(packet) for gateway in gateways)
        flow.next_seq[0] += stride - 1
        assert all(gateway.send(flow.peek(0, window=64)) for gateway in gateways)
    assert all(gateway.send(flow.peek(1, window=64)) for gateway in gateways)


def compare_forged_segments(gateways, version, way):
    """Require that no forged segment passes which conntrack would drop."""
    (fast, slow), rng = gateways, random.Random(version)
    flow = opened(gateways, version)
    move_windows(gateways, flow, 50 << 20)
    assert tcp_is_offloaded(fast.entry(flow))
    passed = Counter()
    for flags in (ACK, FIN | ACK, RST, RST | ACK) * 250:
        # A sequence number within the receive window is left out, because it may end the flow.
        seq = flow.next_seq[1] + rng.randrange(1 << 24, 2**32 - (1 << 24))
        forged = flow.peek(1, flags=flags, seq=seq, ack=rng.getrandbits(32), **way)
        with_it, without = bool(fast.send(forged)), bool(slow.send(forged))
        assert with_it <= without, forged
        passed[with_it] += 1
    assert passed[True] < 100
    fast.tend()
    assert TCP_STATES[fast.entry(flow).tcp.state] == "ESTABLISHED"
    assert all(fast.goes_fast(flow.packet(end)) for end in (0, 1))


def check_true_reset(fast, version, octets):
    """Require that a true RST passes after so many bytes, and closes the entry."""
    flow = Flow(Flow.of(version, TCP, "snat", next(PORTS)).ends, [1, 1])
    establish([fast], [flow])
    move_windows([fast], flow, octets)
    fast.tend()
    assert bool(fast.entry(flow).tcp.flags_reply & TCP_FLAG_MAXACK_SET) == (octets < 1 << 30)
    assert fast.send(flow.peek(0, flags=RST))
    fast.tend()
    entry = fast.entry(flow)
    assert (TCP_STATES[entry.tcp.state], entry.timeout_s <= 10) == ("CLOSE", True)
