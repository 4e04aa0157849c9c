"""Test which TCP connections a takeover picks up although they have no replica (ADR 0010)."""

import select
import socket
import time
from contextlib import ExitStack
from functools import partial

import pytest

from hafw.features.pickup import open_window
from hafw.kernel import sysctl
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.files import pickup
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.timeouts import wait_until
from tests.support.network import batch
from tests.support.own_lab import own_lab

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

    def connect(self, client_host, address, port, server_port=None, client_port=0):
        server_host = "server" if client_host == "client" else "client"
        listen = partial(
            socket.create_server, ("::", server_port or port), family=socket.AF_INET6,
            dualstack_ipv6=True,
        )  # fmt: skip
        with call_in(namespace_of(server_host), listen) as listener:
            listener.settimeout(WAIT_S)
            dial = partial(socket.create_connection, (address, port), WAIT_S, ("", client_port))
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

        in_new(partial(open_window, 0.01))
        faults.stop(new, "hafwd")
        time.sleep(0.05)
        assert in_new(partial(sysctl.read, sysctl.STRICT_TCP.key)) == "1"
        assert delivered(late, SILENT_S) == 0
