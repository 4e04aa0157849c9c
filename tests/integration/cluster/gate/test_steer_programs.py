"""Test the programs that steer routed segments on single frames, with BPF_PROG_TEST_RUN."""

import mmap
import random
import struct
from contextlib import ExitStack
from ipaddress import ip_address, ip_network

import pytest

from cluster.gate import program as layout
from cluster.gate import steering
from cluster.gate.program import TCX_DROP, TCX_NEXT
from hafw.base.checksum import checksum
from hafw.config.attraction.routed import internal_mac
from hafw.config.attraction.steering import Steering
from hafw.kernel import bpf
from hafw.kernel.device_list import AddressState, DeviceState
from tests.support.policy_namespaces import datagram, ip_frame, tcp_segment
from tests.support.routed_config import routed_config

pytestmark = [pytest.mark.integration, pytest.mark.quick]
TCX_REDIRECT, SYN, ACK = 7, 2, 16
VIP, STAND_IN, OWN, SERVER = "203.0.113.1", "10.1.1.20", "10.1.1.10", "198.51.100.9"
NETWORKS = {
    4: ["10.128.0.0/9", "10.7.0.0/23", "198.51.100.0/24", "203.0.113.0/30"],
    6: ["2001:db8:1::/48", "2001:db8:1::/64", "2001:db8:f::/126", "::ffff:10.0.0.0/104"],
}


class Gateway:
    """The programs of gw1, with a gate that no node uses."""

    def __init__(self, config, own):
        self.config = config
        gate, tunnels = (
            own(bpf.create_array("test", layout.MAP_BYTES)),
            steering.open_tunnels(None),
        )
        self._page = mmap.mmap(gate, layout.MAP_BYTES)
        steering.store_tunnels(tunnels, 1, {2: (ip_address(OWN), ip_address("10.9.2.10"))})
        addresses = tuple(AddressState(f"{at}/32", True) for at in ("10.7.9.9", VIP, STAND_IN))
        devices = [DeviceState("eth0", 1, True, "", "", "", 0, addresses)]
        own(tunnels.fd)
        self._programs = {
            program.function: own(steering.load_steer_program(program, gate, tunnels.fd))
            for program in steering.wanted_programs(config, "gw1", devices, b"secret").values()
        }
        self.set_holder(1)

    def set_holder(self, node, *, is_open=False):
        for group in range(1, 16):
            struct.pack_into("=Q48xQ", self._page, group * 64, is_open << 62, 0x500 | node)

    def run(self, frame, function="ingress"):
        result = bpf.run_program(self._programs[function], frame)
        return result.verdict, result.frame


@pytest.fixture
def gateway(tmp_path):
    with ExitStack() as stack:
        yield Gateway(routed_config(tmp_path), lambda fd: stack.enter_context(bpf.closing(fd)))


def frame(source, destination, protocol, text):
    """Build a frame for the loopback device of a test run, whose MAC is zero."""
    family = ip_address(source).version
    return bytes(6) + ip_frame(family, str(source), str(destination), protocol, text)[6:]


def udp(source, destination):
    text = datagram(ip_address(source).version, str(source), str(destination), 9, 53, b"hi")
    return frame(source, destination, 17, text)


def tcp(source, destination, port=80, flags=SYN):
    return frame(source, destination, 6, tcp_segment(4, source, destination, 9, port, flags))


def error(sender, source, destination):
    """Build the "time exceeded" that `sender` returns for a packet. ICMPv6's checksum is wrong."""
    kind, protocol = (11, 1) if ip_address(source).version == 4 else (3, 58)
    rest = bytes(4) + frame(source, destination, 17, bytes(8))[14:]
    head = struct.pack("!BBH", kind, 0, checksum(bytes([kind, 0, 0, 0]) + rest))
    return frame(sender, source, protocol, head + rest)


@pytest.mark.parametrize("family", [4, 6])
def test_the_program_chooses_segment_and_group_as_the_pure_version_does(gateway, family):
    draw, model, seen = random.Random(family), Steering(gateway.config), set()
    inside = gateway.config.routed.segments["lan"].networks
    for _ in range(400):
        networks = map(ip_network, draw.choices(NETWORKS[family], k=3))
        source, destination, router = (at[draw.randrange(at.num_addresses)] for at in networks)
        group = gateway.config.groups[model.group_of("lan", source, destination)]
        sent = {source: udp(source, destination), router: error(router, destination, source)}
        for sender, packet in sent.items():
            segment = "lan" if any(sender in network for network in inside) else "wan"
            verdict, steered = gateway.run(packet)
            assert (verdict, steered[6:]) == (TCX_NEXT, packet[6:])
            assert steered[:6].hex(":") == internal_mac(group.index, segment)
            seen.add(steered[:6])
    assert len(seen) == 6


@pytest.mark.parametrize("to", [OWN, "10.7.9.9", "224.0.0.5", "fe80::1", "2001:db8:a:1::10"])
def test_packets_for_the_node_are_left_alone(gateway, to):
    gateway.set_holder(2)
    packet = udp("2001:db8::9" if ":" in to else SERVER, to)
    assert gateway.run(packet) == (TCX_NEXT, packet)


@pytest.mark.parametrize(
    ("holder", "is_open", "verdict"),
    [(2, False, TCX_REDIRECT), (2, True, TCX_NEXT), (1, False, TCX_NEXT), (0, False, TCX_DROP)],
)
def test_a_packet_goes_to_the_last_known_holder(gateway, holder, is_open, verdict):
    gateway.set_holder(holder, is_open=is_open)
    assert gateway.run(udp(SERVER, VIP))[0] == verdict


def test_a_neighbour_cannot_send_to_a_groups_interface(gateway):
    for mac, verdict in ((internal_mac(2, "lan"), TCX_DROP), ("00:00:5e:00:01:01", TCX_NEXT)):
        assert (
            gateway.run(bytes.fromhex(mac.replace(":", "")) + udp(SERVER, VIP)[6:])[0] == verdict
        )


def test_the_health_port_follows_the_gate_and_is_never_relayed(gateway):
    for holder, is_open in ((1, True), (1, False), (2, False)):
        gateway.set_holder(holder, is_open=is_open)
        for address in (OWN, VIP):
            assert gateway.run(tcp(SERVER, address, 7420))[0] == (
                TCX_NEXT if is_open else TCX_DROP
            )
    assert gateway.run(tcp(SERVER, VIP, 7420, SYN | ACK))[0] == TCX_REDIRECT
    assert gateway.run(tcp(SERVER, OWN, 7421))[0] == TCX_NEXT


@pytest.mark.parametrize("build", [udp, tcp, lambda a, b: error(a, b, a)])
def test_a_stand_in_is_swapped_both_ways_with_valid_checksums(gateway, build):
    assert gateway.run(build(SERVER, STAND_IN))[1][6:] == build(SERVER, VIP)[6:]
    assert gateway.run(build(VIP, SERVER), "egress")[1] == build(STAND_IN, SERVER)
    assert gateway.run(build(VIP, "10.5.5.5"), "egress")[1] == build(VIP, "10.5.5.5")


def test_a_later_fragment_keeps_its_data(gateway):
    packet = bytearray(udp(SERVER, STAND_IN))
    packet[21] = 100
    assert gateway.run(bytes(packet))[1][30:] == ip_address(VIP).packed + packet[34:]


def test_damaged_packets_never_reach_the_stack_unsteered(gateway):
    draw = random.Random(1)
    for _ in range(2000):
        packet = bytearray(draw.choice([tcp(SERVER, STAND_IN), error(SERVER, STAND_IN, SERVER)]))
        for at in draw.sample([*range(14, 30), *range(34, len(packet))], 3):
            packet[at] = draw.randrange(256)
        verdict, steered = gateway.run(bytes(packet[: draw.randrange(34, 80)]))
        assert verdict == TCX_DROP or steered[0] >> 4 == 2
