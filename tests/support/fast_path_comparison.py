"""The differential test: equal machines and packets, with and without the fast path.

The product decides whether the fast path is used. Frames, entries and counters must be equal,
except for the differences that the manual lists.
"""

import re
import time
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum
from functools import partial
from itertools import product

from tests.support.fast_path_checks import PORTS, comparable, drawn_packet, move_windows
from tests.support.fast_path_machines import FOREIGN_TABLES, REMOVE_ALL
from tests.support.frame_gateway import ACK, FIN, RST, TCP, UDP, WAN, Flow, establish

PACKETS = 400
TIMERS = (
    "netfilter.nf_conntrack_udp_timeout_stream",
    "netfilter.nf_conntrack_frag6_timeout",
    "ipv4.ipfrag_time",
)
"""These must not run out on one gateway before the other."""
READ_COUNTERS = f"""
{FOREIGN_TABLES} | sed 's/^/list /' | nft -f -
printf 'filter show dev %s\\n' 'wan0 egress' 'lan0 ingress' 'hv1-lan ingress' | tc -s -b -
tc -s class show dev wan0 classid 1:1
cat /proc/net/xfrm_stat
"""
COUNTER = r"packets \d+ bytes \d+|used \d+ k?bytes|Sent \d+ bytes \d+|CPMARK set \d+|Xfrm\w+\s+\d+"


class Allowed(Enum):
    """The rows of the manual's table of differences."""

    COUNTERS = "kernel counters"
    """Those of conntrack and SNMP are not read, nor those of iptables rules with a target."""
    DAMAGED = "damaged packets"
    """Only RSTs get a wrong checksum."""
    STRAY = "stray TCP segments"
    """See `send`, `compare_resets` and `compare_forged_segments`."""
    FRAGMENTS = "fragments"
    """See `joined`."""
    DELAY = "delayed changes"
    """Packets are sent only after a change has been handled, and entries read after a review."""
    RESTART = "restart of hafw-syncd"
    """The programs stay attached during a comparison."""


def headers(frames):
    return [(side, len(frame), frame[:74].hex()) for side, frame in frames]


def joined(frames):
    """Join the fragments of a packet, and clear the fields that depend on the cut."""
    found = []
    for side, frame in frames:
        if frame[12:14] == b"\x08\0":
            is_later = int.from_bytes(frame[20:22]) & 0x1FFF
            start = 14 + 4 * (frame[14] & 15)
            if frame[20] & 0x20:
                frame = frame[:16] + bytes(2) + frame[18:24] + bytes(2) + frame[26:]
        else:
            is_later = frame[20] == 44 and int.from_bytes(frame[56:58]) >> 3
            start = 62
            if frame[20] == 44:
                frame = frame[:18] + bytes(2) + frame[20:]
        if is_later and found:  # Allowed.FRAGMENTS
            frame = found.pop()[1] + frame[start:]
        found.append((side, frame))
    return found


def flows_of(protocol):
    kinds = product((4, 6), ("snat", "dnat", "none"))
    return [Flow.of(version, protocol, nat, next(PORTS)) for version, nat in kinds]


@contextmanager
def machine(gateways, parts):
    """Add the parts to the gateways for the duration of the block."""
    try:
        for gateway in gateways:
            gateway.run("\n".join(["set -e", *(part.script for part in parts)]))
            gateway.tend()
        yield
    finally:
        for gateway in gateways:
            gateway.run(REMOVE_ALL)
            gateway.tend()


def obstacles(gateway):
    conditions = gateway.fast_path.conditions(now=time.monotonic())
    return [condition.fields["reason"] for condition in conditions]


def counters(gateway):
    """Return the counters of other programs' nftables rules, of tc and of IPsec."""

    def without_implicit(table):  # Allowed.COUNTERS
        return re.sub(r"counter packets \d+ bytes \d+ (?=accept|jump)", "", table[0])

    listing = re.sub(
        r"(?ms)^table ip6? filter .*?^}", without_implicit, gateway.run(READ_COUNTERS)
    )
    return re.findall(COUNTER, listing)


def entry_state(gateway, flow):
    """Return an entry's translation, status, mark and TCP state, and whether it ends soon."""
    if (entry := gateway.entry(flow)) is None:
        return None
    tcp = entry.tcp and (entry.tcp.state, entry.timeout_s <= 10)
    return entry.reply, entry.status, entry.mark, tcp


class Comparison:
    """Two gateways. They keep their UDP flows, which take seconds to be assured."""

    def __init__(self, fast, slow):
        self.fast = fast
        self.slow = slow
        self.gateways = (fast, slow)
        self._udp_flows = flows_of(UDP)
        for gateway in self.gateways:
            gateway.run("sysctl -qw " + " ".join(f"net.{name}=3600" for name in TIMERS))
        establish(self.gateways, self._udp_flows)

    def send(self, packet, *, may_count_invalid=False):
        page = self.fast.fast_path.programs.page
        invalid = page.invalid
        sent = [self.fast.send(packet)]
        if page.invalid > invalid:  # Allowed.STRAY: it meets no later rule, and causes no error.
            if not may_count_invalid:
                assert all(side == packet.side for side, _ in self.slow.send(packet)), packet
            return []
        sent.append(self.slow.send(packet))
        if len(sent[0]) != len(sent[1]):
            time.sleep(0.2)  # A slow machine leaves decrypted packets to ksoftirqd.
            sent = [sent[0] + self.fast.collect(), sent[1] + self.slow.collect()]
        frames = [comparable(joined(output)) for output in sent]
        assert frames[0] == frames[1], f"the frames differ: {[*map(headers, frames)]} for {packet}"
        return frames[0]

    def compare_entries(self, flows):
        self.fast.tend()
        self.fast.sweep()  # Allowed.DELAY
        self.fast.tend()
        for flow in flows:
            states = [entry_state(gateway, flow) for gateway in self.gateways]
            assert states[0] == states[1], f"the entries differ: {states}"

    def compare_machine(self, parts, rng):
        """Add the parts under running flows. Return whether packets have gone fast."""
        tcp_flows = flows_of(TCP)
        establish(self.gateways, tcp_flows)
        flows = tcp_flows + self._udp_flows
        has_esp = any(part.needs == "esp" for part in parts)
        fast_path = self.fast.fast_path
        send = partial(self.send, may_count_invalid=any(part.obstacle is None for part in parts))
        with machine(self.gateways, parts):
            before = fast_path.programs.packets()[0]
            decrypted = 0
            for number in range(PACKETS * (3 if has_esp else 1)):
                packet = drawn_packet(rng, rng.choice(flows))
                if packet.is_fragmented:  # A rule may have left half of an earlier packet.
                    packet = replace(packet, fragment_id=next(PORTS))
                if has_esp and (packet.protocol, packet.side) == (UDP, WAN):
                    size = min(packet.size, 1000)  # ESP must fit into the WAN's MTU.
                    packet = replace(packet, size=size, is_encrypted=rng.random() < 0.5)
                decrypted += bool(send(packet)) and packet.is_encrypted
                if number % 130 == 0:  # Any packet may be the one that is learned from.
                    fast_path.invalidate()
            went_fast = fast_path.programs.packets()[0] - before
            self.compare_entries(flows)
            for flow in tcp_flows:
                for end, flags in ((0, FIN | ACK), (1, FIN | ACK), (0, ACK)):
                    send(flow.packet(end, flags=flags))
            self.compare_entries(flows)
            counted = [counters(gateway) for gateway in self.gateways]
            assert counted[0] == counted[1], f"the counters differ: {counted}"
            reasons = obstacles(self.fast)
        assert not (reasons and went_fast)
        if all(part.obstacle == "" for part in parts):
            assert went_fast > PACKETS / 20, reasons
            assert bool(decrypted) == has_esp
        for part in parts:
            assert not part.obstacle or part.obstacle in "".join(reasons), reasons
        return bool(went_fast)

    def compare_resets(self, version, octets, rng):
        """After so many bytes, send RSTs that the receiver ignores, and then a true one."""
        flow = Flow(Flow.of(version, TCP, "snat", next(PORTS)).ends, [1, 1])
        establish(self.gateways, [flow])
        move_windows(self.gateways, flow, octets)
        self.fast.tend()
        ways = [{}, {"has_options": True}]
        strays = list(product((0, 1), ways, [(0, True), (1000, True), (1000, False), (-9, False)]))
        for end, way, (ahead, is_damaged) in rng.sample(strays, len(strays)):
            seq = flow.next_seq[end] + ahead
            reset = flow.peek(end, flags=RST, seq=seq, is_damaged=is_damaged, **way)
            if octets >= 1 << 30 and ahead > 0 and not is_damaged:  # Allowed.STRAY
                assert self.slow.send(reset)
                self.fast.send(reset)
            else:
                self.send(reset)
                self.compare_entries([flow])
            assert self.send(flow.packet(1 - end))  # The challenge ACK of RFC 5961.
            assert self.fast.entry(flow).timeout_s > 10, "the entry may end before its review"
            assert self.send(flow.packet(end))
            self.compare_entries([flow])
            assert self.fast.goes_fast(flow.peek(end))
        assert self.send(flow.peek(rng.randrange(2), flags=RST, **rng.choice(ways)))
        self.compare_entries([flow])
