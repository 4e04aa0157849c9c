"""Test single flows that gw1 directs and gw2 owns, in IPv4 and IPv6, with SNAT and strict TCP."""

import os
import signal
import socket
import struct
from contextlib import ExitStack
from itertools import count

import pytest

from hafw.base.flow import TCP_FLAG_MAXACK_SET, TCP_STATES, FlowKey, Tuple, mark_owner
from hafw.lab.checkers.forwarding import build_frame
from hafw.lab.namespaces import call_in
from hafw.lab.probes.stream import MARKED_PORT
from hafw.runtime.clients.client import LocalClient
from sync.conntrack.requests import build_delete
from sync.conntrack.sockets import RequestSocket
from sync.groups.table_pass import is_liberal
from sync.handoff.programs import dispatch_address
from sync.handoff.settings import HandoffSettings
from sync.handoff.tables import mac_bytes
from tests.support.commands import hafwctl, well
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import FAMILY
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.policy_namespaces import tcp_segment
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.early]
CLIENT = {4: "192.0.2.10", 6: "2001:db8:1::10"}
SERVER = {4: "198.51.100.10", 6: "2001:db8:2::10"}
TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
MORE = """\
    balance: syn-owner
    weights: {gw1: 0}
    handoff_packets: 6
lease: {heartbeat_ms: 100, lease_ms: 1000}"""
POLICY = """
zones: {lan: [lan], wan: [wan]}
services: {kept: {udp: 7001}, late: {udp: 7002}, soon: {udp: 7003}, pinned: {udp: 7004}}
rules:
  - {from: lan, to: wan, services: [kept], action: accept, owner: director}
  - {from: lan, to: wan, services: [late], action: accept, handoff: {after: 100}}
  - {from: lan, to: wan, services: [soon], action: accept, handoff: at-once}
  - {from: lan, to: wan, services: [pinned], action: accept, owner: gw2}
  - {from: lan, to: any, action: accept}
nat: {masquerade: [{from: lan, to: wan}]}
helpers: {tftp: [69]}
"""
PORTS = count(20000)


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("lab"), MORE, POLICY) as lab:
        direct(lab, "gw1")
        yield lab


def direct(lab, node):
    def does():
        status = LocalClient(lab.paths(node)).ask_syncd()
        if getattr(status, "balance", None) and status.balance[0].owners:
            return True
        hafwctl("group", "move", "main", node, "--yes")
        return False

    wait_20s(f"{node} directs", does)


def forwarded(lab, node):
    """Return the number of packets that the node has forwarded, from its kernel's counters."""
    names, values = on(node, "head -2 /proc/net/snmp").splitlines()
    four = values.split()[names.split().index("ForwDatagrams")]
    return int(four) + int(on(node, "grep Ip6OutForwDatagrams /proc/net/snmp6").split()[1])


class Flow:
    def __init__(self, stack, version, protocol, ports=None):
        self.stack, self.version, self.protocol = stack, version, protocol
        self.ports = ports or (next(PORTS), next(PORTS))
        ends = [socket.inet_pton(FAMILY[version], host[version]) for host in (CLIENT, SERVER)]
        self.key = FlowKey(0, Tuple(int(FAMILY[version]), protocol, *ends, *self.ports))
        kind = socket.SOCK_STREAM if protocol == TCP else socket.SOCK_DGRAM
        self.client, self.server = self.open("client", kind), self.open("server", kind)
        self.client.bind((CLIENT[version], self.ports[0]))
        self.server.bind((SERVER[version], self.ports[1]))
        if protocol == TCP:
            self.server.listen()
        self.client.connect((SERVER[version], self.ports[1]))
        if protocol == TCP:
            with self.server as waiting:
                self.server = stack.enter_context(waiting.accept()[0])
            self.server.settimeout(10)
        else:
            self.client.send(b"?")
            self.server.connect(self.server.recvfrom(1)[1])

    def open(self, host, kind, protocol=0):
        made = call_in(f"hafw-{host}", lambda: socket.socket(FAMILY[self.version], kind, protocol))
        made.settimeout(10)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return self.stack.enter_context(made)

    def talk(self, size=1000):
        both_ways(self.client, self.server, size)

    def entry(self, node):
        with call_in(f"hafw-{node}", RequestSocket) as kernel:
            return kernel.get(self.key)

    def delete(self, node):
        with call_in(f"hafw-{node}", RequestSocket) as kernel:
            assert kernel.execute([build_delete(self.key)]) == [0]

    def reset(self):
        self.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.client.close()
        with self.server, pytest.raises(ConnectionResetError):
            self.server.recv(1)

    def forge(self, flags):
        ends = CLIENT[self.version], SERVER[self.version]
        raw = self.open("client", socket.SOCK_RAW, TCP)
        raw.bind((ends[0], 0))
        raw.sendto(tcp_segment(self.version, *ends, *self.ports, flags), (ends[1], 0))


def until(flows, node, claim, *, talking=True):
    def holds():
        for flow in flows if talking else ():
            flow.talk()
        return all((entry := flow.entry(node)) and claim(entry) for flow in flows)

    wait_20s(lambda: f"on {node}: {[flow.entry(node) for flow in flows]}", holds)


def owned_by(owner):
    return lambda entry: mark_owner(entry.mark) == owner


def in_state(name):
    return lambda entry: TCP_STATES[entry.tcp.state] == name


def is_strict(entry):
    return not is_liberal(entry)


def is_pristine(entry):
    flags = entry.tcp.flags_orig | entry.tcp.flags_reply
    return is_liberal(entry) and not flags & TCP_FLAG_MAXACK_SET


@pytest.fixture
def stack(lab):
    with ExitStack() as stack:
        yield stack


def handed(stack, *protocols):
    flows = [Flow(stack, version, protocol) for protocol in protocols for version in (4, 6)]
    until(flows, "gw2", lambda entry: owned_by(2)(entry) and is_strict(entry))
    return flows


def who_forwards(lab, flows, size=1000):
    before = {node: forwarded(lab, node) for node in lab.gateways}
    for flow in flows * 20:
        flow.talk(size)
    return [node for node in lab.gateways if forwarded(lab, node) >= before[node] + 20]


def test_flows_go_to_their_owner_and_back_with_windows_that_are_right(lab, stack):
    flows = handed(stack, TCP, UDP)
    streams = flows[:2]
    assert who_forwards(lab, flows) == who_forwards(lab, streams, 1_000_000) == ["gw2"]
    assert all(is_pristine(flow.entry("gw1")) for flow in streams)
    well("group", "weights", "main", "gw1=1", "gw2=0")
    try:
        until(flows, "gw1", lambda entry: owned_by(1)(entry) and is_strict(entry))
        until(streams, "gw2", is_pristine)
        until(flows, "gw2", lambda entry: entry.timeout_s > 800)
        assert who_forwards(lab, streams, 1_000_000) == ["gw1"]
    finally:
        well("group", "weights", "main", "--reset")
    until(flows, "gw2", lambda entry: owned_by(2)(entry) and is_strict(entry))
    assert who_forwards(lab, streams, 1_000_000) == ["gw2"]


def test_rules_say_where_a_flow_goes_and_when(lab, stack):
    kept, late, soon, pinned = (
        [Flow(stack, version, UDP, (next(PORTS), port)) for version in (4, 6)]
        for port in range(7001, 7005)
    )
    for flow in (kept + late) * 40 + soon * 2:
        flow.talk()
    until(soon, "gw2", owned_by(2), talking=False)
    assert all(owned_by(1)(flow.entry("gw1")) for flow in kept + late)
    until(late + pinned, "gw2", owned_by(2))
    assert who_forwards(lab, kept) == ["gw1"]
    well("group", "weights", "main", "gw1=1", "gw2=0")
    try:
        until(late + soon, "gw1", owned_by(1))
        assert who_forwards(lab, pinned) == ["gw2"]
    finally:
        well("group", "weights", "main", "--reset")


def test_pings_are_dispatched(lab, stack):
    handed(stack, UDP)
    for server in SERVER.values():

        def mostly(server=server):
            before = forwarded(lab, "gw2")
            assert " 100 received" in on("client", f"ping -q -c 100 -i 0.004 {server}")
            return forwarded(lab, "gw2") - before > 100

        wait_20s("gw2 forwards pings", mostly)


def test_short_flows_helpers_and_fragments_stay(lab, stack):
    short = [Flow(stack, version, UDP) for version in (4, 6)]
    helped = [Flow(stack, version, UDP, (next(PORTS), 69)) for version in (4, 6)]
    for flow in short * 2 + helped * 20:
        flow.talk()
    later = handed(stack, UDP)
    assert all(owned_by(1)(flow.entry("gw1")) for flow in short + helped)
    assert who_forwards(lab, helped) == who_forwards(lab, later, 4000) == ["gw1"]
    assert who_forwards(lab, later) == ["gw2"]


def test_a_stream_that_begins_to_use_ip_options_comes_back(lab, stack):
    flows = handed(stack, TCP)
    flows[0].client.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, bytes((1, 1, 1, 1)))
    padding = bytes((0, 0, 1, 4, 0, 0, 0, 0))
    flows[1].client.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_DSTOPTS, padding)
    assert who_forwards(lab, flows) == ["gw1"]


def test_the_director_hears_of_ends_and_a_strangers_reset_is_none(lab, stack):
    flows = handed(stack, TCP, TCP, TCP, TCP)
    forged, closed, reset, half = flows[:2], flows[2:4], flows[4:6], flows[6:]
    for number in (0, 1):
        forged[number].forge(0x04)
        closed[number].client.close()
        assert closed[number].server.recv(1) == b""
        closed[number].server.close()
        reset[number].reset()
        half[number].client.shutdown(socket.SHUT_WR)
    until(closed, "gw1", in_state("TIME_WAIT"), talking=False)
    until(reset, "gw1", in_state("CLOSE"), talking=False)
    until(half, "gw1", owned_by(1), talking=False)
    assert all(flow.entry("gw1").timeout_s <= 120 for flow in closed)
    for flow in half:
        flow.server.send(b"!")
        assert flow.client.recv(1) == b"!"
    assert who_forwards(lab, forged) == ["gw2"]


def test_ports_are_used_again_before_the_director_has_heard_of_the_end(lab, stack):
    again = []
    for flow in handed(stack, TCP):
        flow.reset()
        again.append(Flow(stack, flow.version, TCP, flow.ports))
    wait_20s("they are handed off", lambda: who_forwards(lab, again) == ["gw2"])
    until(again, "gw2", lambda entry: is_strict(entry) and in_state("ESTABLISHED")(entry))
    assert all(in_state("ESTABLISHED")(flow.entry("gw1")) for flow in again)


def test_an_owner_without_the_entry_gives_the_flow_back(lab, stack):
    flows = handed(stack, TCP)
    for flow in flows:
        flow.delete("gw2")
    until(flows, "gw1", owned_by(1), talking=False)
    until(flows, "gw2", owned_by(2))


def test_a_flow_that_is_deleted_on_the_director_begins_anew_there(lab, stack):
    flows = handed(stack, UDP)
    for flow in flows:
        flow.delete("gw1")
    wait_20s("replicas go", lambda: not any(flow.entry("gw2") for flow in flows))
    until(flows, "gw2", owned_by(2))


def test_an_owner_takes_known_flows_alone_and_only_from_its_director_over_a_link(lab, stack):
    (flow,) = flows = [Flow(stack, 4, UDP, (next(PORTS), MARKED_PORT))]
    until(flows, "gw2", owned_by(2))
    flow.server.close()
    server = flow.open("server", socket.SOCK_DGRAM)
    server.bind((SERVER[4], MARKED_PORT))
    wire = call_in("hafw-sw", lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
    stack.enter_context(wire)
    mac = call_in("hafw-gw2", lambda: mac_bytes("sync0"))
    tag = HandoffSettings(lab.config, "gw2", "main").tag
    for text, port, source, sport in [
        (b"of another node.", "sync0", dispatch_address(tag, 9), flow.ports[0]),
        (b"of a stranger.", "sync0", dispatch_address(b"abc", 1), flow.ports[0]),
        (b"by a segment", "wan0", dispatch_address(tag, 1), flow.ports[0]),
        (b"spoofed.", "sync0", dispatch_address(tag, 1, segment=1), flow.ports[0]),
        (b"a first packet", "sync0", dispatch_address(tag, 1), next(PORTS)),
        (b"right.", "sync0", dispatch_address(tag, 1), flow.ports[0]),
    ]:
        frame = build_frame(mac, CLIENT[4], SERVER[4], text, sport)
        wire.sendto(mac + source + frame[12:], (f"gw2-{port}", 0))
    assert server.recv(100) == b"right."


def test_an_owner_says_that_a_packet_is_too_large(lab, stack):
    flows = handed(stack, TCP)
    narrow = [f"{host} dev lan0 mtu lock 1300" for host in CLIENT.values()]
    on("gw2", "; ".join(f"ip route add {route} proto bird" for route in narrow))
    try:
        assert who_forwards(lab, flows, 20_000) == ["gw2"]
        assert flows[0].server.getsockopt(socket.IPPROTO_IP, 14) == 1300  # IP_MTU
    finally:
        on("gw2", "; ".join(f"ip route del {host}" for host in CLIENT.values()))
        on("server", "ip route flush cache; ip -6 route flush cache")


@pytest.mark.long
def test_the_directors_entry_lives_while_the_owner_has_packets_and_no_longer(lab, stack):
    handed(stack, UDP)

    def entries():
        return on("gw1", "conntrack -L -p icmp --icmp-id 77 2>/dev/null")

    before = forwarded(lab, "gw1")
    assert " 250 received" in on("client", f"ping -q -e 77 -c 250 -i 0.2 {SERVER[4]}")
    assert forwarded(lab, "gw1") - before <= 10
    assert entries()
    wait_20s("it ends", lambda: not entries(), 45)


def test_an_owner_that_cannot_forward_has_no_flows(lab, stack):
    flows = handed(stack, TCP)
    on("sw", "ip link set gw2-wan0 down")
    try:
        until(flows, "gw1", owned_by(1))
        log = lab.paths("gw1").run / "syncd.log"
        wait_20s("the log says why", lambda: "no carrier on wan0" in log.read_text())
    finally:
        on("sw", "ip link set gw2-wan0 up")
    until(flows, "gw2", owned_by(2))


@pytest.mark.gate("features")
def test_a_narrow_link_is_left_and_named(lab, stack):
    flows = handed(stack, TCP, TCP)
    on("sw", "ip link set gw2-sync0 mtu 1450")
    try:
        ask, alarm = LocalClient(lab.paths("gw1")).ask_syncd, "link sync0 carries no dispatched"
        wait_20s(alarm, lambda: alarm in str(ask()), 60)  # It is due after 150 heartbeats.
        assert who_forwards(lab, flows, 1428) == ["gw2"]
    finally:
        on("sw", "ip link set gw2-sync0 mtu 1500")


@pytest.mark.parametrize("node", ["gw1", "gw2"])
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.gate("features")
def test_streams_outlive_a_syncd(lab, stack, node, how):
    direct(lab, "gw1")  # A holder whose hafw-syncd was silent may have handed the group over.
    flows = handed(stack, TCP)
    pid = lab.pids(node)["syncd"]
    os.kill(pid, how)
    try:
        wait_20s("gw1 carries on", lambda: "gw1" in who_forwards(lab, flows, 100_000))
    finally:
        if how == signal.SIGSTOP:
            os.kill(pid, signal.SIGCONT)
    wait_20s("gw2 has them again", lambda: who_forwards(lab, flows, 100_000) == ["gw2"])


@pytest.mark.gate("features")
def test_an_owner_becomes_the_director_and_an_owner_again(lab, stack):
    flows = handed(stack, TCP, UDP)
    direct(lab, "gw2")
    assert who_forwards(lab, flows[:2], 1_000_000) == ["gw2"]
    until(flows, "gw2", is_strict)
    direct(lab, "gw1")
    wait_20s("gw2 has them again", lambda: who_forwards(lab, flows) == ["gw2"])
    until(flows, "gw2", is_strict)
    assert who_forwards(lab, flows[:2], 1_000_000) == ["gw2"]
