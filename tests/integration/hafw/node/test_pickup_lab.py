"""Test which TCP connections a takeover picks up although they have no replica (ADR 0010)."""

import select
import socket
import time
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from hafw.base.flow import AF_INET, IPPROTO_TCP, Tuple
from hafw.features.pickup import open_window
from hafw.kernel import sysctl
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.files import pickup
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.timeouts import wait_until
from sync.groups.host_probe import build_segment
from tests.support.ended_flows import knows_endings
from tests.support.network import batch
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("lab_alone")]
POLICY = """
zones: {lan: [lan], wan: [wan]}
inspection: {fail: accept}
classifiers: {judge: {file: judge.py, fail: accept}}
rules:
  - {from: lan, to: wan, tcp: 7002, action: accept, inspect: true}
  - {from: lan, to: wan, tcp: 7003, action: accept, ask: judge}
  - {from: lan, to: wan, tcp: 7004, action: accept, connections_per_source: 1}
  - {from: lan, to: wan, tcp: 7005, action: accept, synproxy: true}
  - {from: wan, to: lan, tcp: 7006, action: accept, inspect: true}
  - {from: lan, to: wan, tcp: 7007, action: accept, sync: never}
  - {from: wan, to: lan, tcp: 61008, action: accept, inspect: true}
  - {from: lan, to: wan, tcp: 7009, action: accept, limit: 2/hour}
  - {from: lan, to: wan, tcp: 7009, action: drop}
  - {from: lan, to: any, action: accept}
nat:
  masquerade: [{from: lan, to: wan, tcp: 7001-7009}]  # NAT would hide a wrong pickup of a server.
  dnat:
    - {on: wan, protocol: [tcp], ports: [2001], to: ["192.0.2.20:7001", "[2001:db8:1::20]:7001"]}
"""
CLASSIFIER = "from hafw.classifier.api import Accept\nclassify = lambda packet: Accept()\n"
SERVER = ("198.51.100.10", "2001:db8:2::10")
VIP = ("198.51.100.254", "2001:db8:2::fe")
INNER = ("192.0.2.20", "2001:db8:1::20")
WAIT_S = 15
SILENT_S = 0.8
"""Long enough for two retransmissions, and for a probe."""


class Hosts:
    """Connections between the lab's two hosts. Each is a pair of the client's and server's end."""

    def __init__(self, stack):
        self._stack = stack

    def connect(
        self, client_host, address, port, server_port=None, client_port=0, source="", to=None
    ):
        server_host = to or ("server" if client_host == "client" else "client")
        listen = partial(
            socket.create_server, ("::", server_port or port), family=socket.AF_INET6,
            dualstack_ipv6=True,
        )  # fmt: skip
        with call_in(namespace_of(server_host), listen) as listener:
            listener.settimeout(WAIT_S)
            dial = partial(
                socket.create_connection, (address, port), WAIT_S, (source, client_port)
            )
            client = self._stack.enter_context(call_in(namespace_of(client_host), dial))
            return client, self._stack.enter_context(listener.accept()[0])

    def outward(self, *ports):
        return [self.connect("client", address, port) for address in SERVER for port in ports]

    def through_nat(self):
        return self.outward(7001) + [
            self.connect("server", address, 2001, 7001) for address in VIP
        ]


def delivered(pairs, wait_s):
    """Send a byte from the first socket of each pair, and return how many arrive."""
    for sender, _ in pairs:
        sender.send(b"?")
    waiting = [receiver for _, receiver in pairs]
    deadline = time.monotonic() + wait_s
    while waiting and (left_s := deadline - time.monotonic()) > 0:
        for receiver in select.select(waiting, [], [], left_s)[0]:
            assert receiver.recv(1) == b"?"
            waiting.remove(receiver)
    return len(pairs) - len(waiting)


def backwards(pairs):
    return [(server, client) for client, server in pairs]


def test_a_takeover_picks_up_only_what_the_policy_can_judge_and_only_for_a_while(tmp_path):
    (tmp_path / "judge.py").write_text(CLASSIFIER)
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
    with own_lab(tmp_path, timers, POLICY) as lab, pickup(allowed=True), ExitStack() as stack:
        observer = ClusterObserver(lab)
        faults = FaultInjector(lab)
        stack.callback(faults.undo_all)
        hosts = Hosts(stack)
        for address, vip in zip(INNER, VIP, strict=True):
            batch(namespace_of("server"), f"route replace {address} via {vip}")
        old = observer.holder().node
        (new,) = observer.others(old)
        in_new = partial(call_in, namespace_of(new))

        def has_entries(pairs):
            ports = {(flow.sport, flow.dport) for flow in observer.conntrack(new)}
            ends = [(client.getsockname()[1], client.getpeername()[1]) for client, _ in pairs]
            return [pair in ports for pair in ends]

        examples = hosts.through_nat()
        assert wait_until(WAIT_S, lambda: all(has_entries(examples)), poll_s=0.05)
        wait_for("the record is fetched", partial(knows_endings, new, old))
        faults.stop(old, "syncd")
        client_first = hosts.through_nat()
        server_first = hosts.through_nat()
        late = hosts.through_nat()
        guarded = hosts.outward(7002, 7003, 7004, 7007, 7009)
        proxied = [hosts.connect("client", SERVER[0], 7005)]
        inward = [hosts.connect("server", address, 7006) for address in INNER]
        for client_port, address in enumerate(INNER, 998):
            inward.append(hosts.connect("server", address, 61008, client_port=client_port))
        lab.silence(old)
        assert wait_until(WAIT_S, lambda: observer.open_gateways() == [new], poll_s=0.05)
        assert not any(has_entries(client_first + server_first + late + guarded + inward))

        assert delivered(client_first + backwards(server_first), WAIT_S) == 8
        assert delivered(backwards(client_first) + server_first, WAIT_S) == 8
        # New connections use up the limits, and pass synproxy although the window is open.
        fresh = [*hosts.outward(7004, 7009), hosts.connect("client", SERVER[0], 7005)]
        assert delivered(fresh, WAIT_S) == 5
        # The LAN's rule would accept an inward connection's server, if it passed for a client.
        assert delivered(guarded + proxied + backwards(inward), SILENT_S) == 0
        assert not any(has_entries(guarded + inward + backwards(inward)))

        in_new(partial(open_window, {1: 0.01}))
        faults.stop(new, "hafwd")
        time.sleep(0.05)
        assert in_new(partial(sysctl.read, sysctl.STRICT_TCP.key)) == "1"
        assert delivered(late, SILENT_S) == 0


OPEN_POLICY = """
zones: {lan: [lan], wan: [wan]}
addresses: {banned: {live: true}}
ssh_from: [192.0.2.0/24]
rules:
  - {from: wan, source: banned, to: [any, self], action: drop}
  - {from: wan, to: [lan, self], udp: 5001, action: accept}
  - {from: lan, to: any, action: accept}
nat:
  masquerade: [{from: lan, to: wan, source: 0.0.0.0/0}]
  dnat:
    - {on: wan, protocol: [tcp], ports: [50022], to: ["192.0.2.20:50022"]}
    - {on: wan, protocol: [udp], ports: [5000], to: ["192.0.2.20:5000"]}
"""
CLOSED_POLICY = """
zones: {lan: [lan], wan: [wan]}
addresses: {banned: {live: true}}
ssh_from: [192.0.2.99]
rules: [{from: lan, to: any, action: accept}]
nat:
  masquerade: [{from: lan, to: wan, source: 0.0.0.0/0}]
"""
REVIVAL_S = 3
"""Long enough for the probes of both ends, and for three retransmissions."""


class PickupSite(Site):
    def __init__(self, lab, stack, folder):
        super().__init__(lab, stack)
        self.hosts = Hosts(stack)
        self.faults = FaultInjector(lab)
        self.stack = stack
        self._folder = folder
        stack.callback(self.faults.undo_all)
        batch(namespace_of("server"), f"route replace 2001:db8:1::/64 via {VIP[1]}")

    def apply(self, text):
        file = self._folder / "next.yaml"
        file.write_text(text)
        self.type(self.active(), f"config apply {file} --yes")

    def is_picking_up(self, node):
        return call_in(namespace_of(node), partial(sysctl.read, sysctl.STRICT_TCP.key)) == "1"

    def fail_over(self):
        """Cut the ACTIVE gateway off, and wait until the other one picks up connections."""
        old = self.active()
        new = self.backup()
        wait_for("the record is fetched", partial(knows_endings, new, old))
        self.lab.silence(old)
        wait_for("the window opens", partial(self.is_picking_up, new))

    def open_socket(self, host, family, kind, protocol=0):
        make = partial(socket.socket, family, kind, protocol)
        return self.stack.enter_context(call_in(namespace_of(host), make))

    def udp_flow(self, host, address, public, port):
        """Return the connected sockets of an outside peer and of a server on `host`."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        peer, server = (self.open_socket(at, family, socket.SOCK_DGRAM) for at in ("server", host))
        server.bind((address, port))
        peer.connect((public, port))
        server.connect(peer.getsockname())
        return peer, server


@pytest.fixture
def site(tmp_path):
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
    with own_lab(tmp_path, timers, OPEN_POLICY) as lab, pickup(allowed=True), ExitStack() as stack:
        yield PickupSite(lab, stack, tmp_path)


def datagrams(pairs, wait_s=SILENT_S):
    """Send a datagram from the first socket of each pair, and return how many arrive."""
    for sender, _ in pairs:
        with suppress(OSError):  # A gateway's own rules refuse it.
            sender.send(b"?")
    waiting = [receiver for _, receiver in pairs]
    deadline = time.monotonic() + wait_s
    while waiting and (left_s := deadline - time.monotonic()) > 0:
        for receiver in select.select(waiting, [], [], left_s)[0]:
            receiver.recv(1)
            waiting.remove(receiver)
    return len(pairs) - len(waiting)


def captured(tap):
    """Return the IPv4 packets that a packet socket has got."""
    packets = []
    while select.select([tap], [], [], 0)[0]:
        packets.append(tap.recv(2000))
    return packets


@pytest.mark.gate("lab")
def test_no_move_revives_an_ended_connection(site):
    hosts = site.hosts
    first = site.active()
    second = site.backup()
    own_address = str(site.lab.config.nodes[second].segments["lan"].addresses[0].ip)
    session = hosts.connect("client", own_address, 22, to=second)
    forwarded = hosts.connect("server", VIP[0], 50022, client_port=20000)
    deleted = hosts.outward(7002)
    site.apply(CLOSED_POLICY)
    site.type(second, "conntrack delete -p tcp --dport 7002 --yes")
    # Both gateways must find the record again, one on its disk and one at its peer.
    site.faults.power_off(second)
    (site.lab.paths(second).lib / "ended-flows").unlink()
    site.faults.kill(first, "hafwd")
    site.faults.start(second)
    site.heal(60)

    site.move(second)
    assert not wait_until(2.5, partial(site.is_picking_up, second), poll_s=0.1)
    site.heal(60)
    site.move(first)
    site.heal(60)
    site.faults.stop(first, "syncd")
    lost = hosts.outward(7001)
    site.fail_over()
    assert delivered(lost, WAIT_S) == 2
    assert delivered([*backwards([session, forwarded]), *deleted], REVIVAL_S) == 0
    assert delivered([session, forwarded, *backwards(deleted)], REVIVAL_S) == 0


@pytest.mark.gate("lab")
def test_a_gateway_that_was_away_picks_up_nothing(site):
    old = site.active()
    new = site.backup()
    site.lab.silence(new)
    deleted = site.hosts.outward(7002)
    site.type(old, "conntrack delete -p tcp --dport 7002 --yes")
    site.lab.silence(old)
    site.lab.heal(new)
    wait_for("it takes over", lambda: site.holders() == [new], 60)
    assert not wait_until(2.5, partial(site.is_picking_up, new), poll_s=0.1)
    assert delivered(deleted, SILENT_S) == 0


@pytest.mark.gate("lab")
def test_the_pickup_gives_no_host_the_packets_of_another(site):
    hosts = site.hosts
    example = hosts.connect("client", SERVER[0], 443, source=INNER[0])
    assert delivered([example], WAIT_S) == 1
    wait_for("it has a replica", lambda: site.syncd(site.backup()).groups[0].replicas)
    site.faults.stop(site.active(), "syncd")
    owner = hosts.connect("client", SERVER[0], 443, client_port=40000, source="192.0.2.10")
    rival = hosts.connect("client", SERVER[0], 443, client_port=40000, source=INNER[0])
    assert rival[1].getpeername()[1] != 40000
    site.fail_over()
    tap = site.open_socket("client", socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x800))

    assert delivered([rival], REVIVAL_S) == 0
    owner[1].send(b"for the owner")
    assert delivered([owner], WAIT_S) == 1
    owner[0].settimeout(WAIT_S)
    assert owner[0].recv(99) == b"for the owner"
    receivers = {packet[16:20] for packet in captured(tap) if b"for the owner" in packet}
    assert receivers == {socket.inet_aton("192.0.2.10")}

    # Bare ACKs: from a stranger, and from the known server to a service of its client.
    raw = site.open_socket("server", socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
    for source, port in (("198.51.100.66", 50000), (SERVER[0], 445), (SERVER[0], 50001)):
        ends = socket.inet_aton(source), socket.inet_aton(VIP[0])
        ack = build_segment(Tuple(AF_INET, IPPROTO_TCP, *ends, 443, port), 0x10, 1, 1)
        raw.sendto(ack, (VIP[0], 0))
    probed = set()

    def has_control_arrived():
        probed.update(int.from_bytes(packet[22:24]) for packet in captured(tap))
        return 50001 in probed

    wait_for("the possible client is probed", has_control_arrived)
    assert probed.isdisjoint({50000, 445})


@pytest.mark.gate("lab")
def test_a_udp_peer_stays_out_until_the_policy_accepts_it_again(site):
    first = site.active()
    second = site.backup()
    flows = [site.udp_flow("client", INNER[0], VIP[0], 5000)]
    flows.append(site.udp_flow("client", INNER[1], INNER[1], 5001))
    own = [site.udp_flow(first, vip, vip, 5001) for vip in VIP]

    def passes(flows):
        """Return how many peers get through after their servers have sent."""
        datagrams(backwards(flows))
        return datagrams(flows)

    assert datagrams(flows + own, WAIT_S) == 4
    assert datagrams(backwards(flows + own), WAIT_S) == 4
    site.faults.power_off(second)
    site.type(first, f"set add banned {' '.join(SERVER)}")
    wait_for("the flows are ended", lambda: not datagrams(flows + own), 60)
    assert passes(flows + own) == 0
    site.faults.start(second)
    site.heal(60)
    wait_for("the record is fetched", partial(knows_endings, second, first))
    site.move(second)
    assert passes(flows) == 0

    # A server that sends first shows that its peer is no longer shut out.
    site.type(second, f"set del banned {' '.join(SERVER)}")
    wait_for("the peers are admitted", lambda: datagrams(backwards(flows)) == 2, 60)
    assert datagrams(flows, WAIT_S) == 2


@pytest.mark.gate("lab")
def test_the_peer_of_a_removed_udp_forward_stays_out_until_that_is_back(site):
    flows = [site.udp_flow("client", INNER[0], VIP[0], 5000)]
    assert datagrams(flows, WAIT_S) == 1
    site.apply(CLOSED_POLICY)
    for gateway in (site.backup(), site.active()):
        site.move(gateway)
        assert datagrams(backwards(flows)) == 0
        assert datagrams(flows) == 0
    site.apply(OPEN_POLICY)
    wait_for("the peer is admitted", lambda: datagrams(backwards(flows)), 60)
    assert datagrams(flows, WAIT_S) == 1
