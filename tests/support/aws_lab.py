"""The cluster of examples/aws in the routed lab, whose router plays the VPC.

Each node has one interface in a subnet of its own, which stands for a zone. Only calls to the mock
of EC2 move the router's routes. The router is also the Internet gateway: it maps the Elastic IP to
one private address without state, and lets no other IPv4 source out.
"""

import json
import time
from contextlib import ExitStack, closing, contextmanager
from ipaddress import ip_network

import msgspec

from hafw.features.aws.contract import read_report
from hafw.kernel.device_list import mac_of
from hafw.kernel.netns import entered
from hafw.lab.files import Routing
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_of
from hafw.lab.pinned_gate import PinnedGate
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.process import LineProcess, spawn_here
from hafw.lab.routers import SegmentRouter
from hafw.lab.subnets import plan_subnets
from hafw.lab.timeouts import IdleTimeout
from tests.bench.balance_load import LoadReport
from tests.support.aws_load import IPV4, IPV6
from tests.support.commands import hafwctl
from tests.support.mock_ec2 import EDGE, ENIS, EXAMPLE, INSIDE, PUBLIC, MockEc2, dummy_credentials
from tests.support.network import on
from tests.support.site import Site
from tests.support.waiting import wait_for

API_PORT, DEVICE, READY_S = 8773, "ens5", 60.0
NODES = {eni: node for node, eni in ENIS.items()}
_INBOUND = f"""\
  - {{from: wan, to: lan, destination: "{IPV6.inside}", action: accept}}
nat:
  dnat:
    - {{on: wan, protocol: [tcp, udp], ports: [8081], to: ["{IPV4.inside}:8081"]}}
"""


class Cloud(Site):
    """A running lab and its mock of EC2."""

    def __init__(self, lab):
        super().__init__(lab)
        self._tables = {
            INSIDE: SegmentRouter(lab.config, "lan"),
            EDGE: SegmentRouter(lab.config, "wan"),
        }
        self.router = self._tables[EDGE].name
        self.ports = {at.host: of.device for of in plan_subnets(lab.config) for at in of.members}
        """The router's interface towards each host."""
        self._gates = {node: PinnedGate(lab.paths(node)) for node in ENIS}
        macs = {}
        for node in ENIS:
            with entered(namespace_of(node)):
                macs[node] = mac_of(DEVICE)
        self.ec2 = MockEc2(macs, self._apply, lag_s=0.2)
        # The router's own ICMP errors come back to it from a gateway.
        on(self.router, "sysctl -qw net.ipv4.conf.all.accept_local=1")
        for eni, at in self.ec2.interfaces.items():
            self._tables[EDGE].route(ip_network(at.secondary[0]), [NODES[eni]])
            on(self.router, f"ip route add {at.secondary[0]} via {at.primary}")

    def _apply(self, target, value):
        if target != PUBLIC:
            self._tables[target[0]].route(ip_network(target[1]), [NODES[value]])
            return
        private, internet = value[1], self.ports["server"]
        rules = f"""
            table ip internet
            flush table ip internet
            table ip internet {{
              chain inbound {{
                type filter hook prerouting priority -300
                iifname {internet} ip daddr {PUBLIC} ip daddr set {private}
              }}
              chain outbound {{
                type filter hook postrouting priority 300
                oifname {internet} ip saddr {private} ip saddr set {PUBLIC} accept
                oifname {internet} drop
              }}
            }}
        """
        on(self.router, "nft -f -", rules)

    def holders(self):
        return [
            node for node, pin in self._gates.items() if (gate := pin.reader()) and gate.term(1)
        ]

    def report(self, node):
        return read_report(self.lab.paths(node))

    def codes(self, node):
        return {condition.code for condition in self.report(node).conditions}

    def problems(self):
        return {(row["scope"], row["code"]) for row in status()["problems"]}

    def settle(self):
        """Wait until the cloud points at the holder and both gateways know. Return both."""
        self.lab.wait_ready(READY_S)

        def settled():
            for holder, backup in (("gw1", "gw2"), ("gw2", "gw1")):
                if (
                    self.holders() == [holder]
                    and self.ec2.points_at(holder)
                    and self.codes(holder) == {"aws_points_here"}
                    and self.codes(backup) == {"aws_points_away"}
                    and self.report(backup).checked_at
                ):
                    return holder, backup
            return None

        return wait_for(lambda: [self.report(node) for node in ENIS], settled, READY_S)

    def cut_zone(self, node):
        """Cut a gateway off from the other zones and from the API. Return the time."""
        self.ec2.callers[node].is_cut = True
        return self.lab.silence(node)

    def heal(self):
        self.ec2.heal()
        self.lab.heal_all()
        for node in ENIS:
            self.lab.start(node)


def status():
    return json.loads(hafwctl("status", "--json").stdout)


@contextmanager
def mock_cloud(directory, *, two_node=False, without=frozenset()):
    """Yield a `Cloud` that has been started, and remove it afterwards."""
    cluster = (EXAMPLE / "cluster.yaml").read_text()
    cluster += f"      endpoint: http://127.0.0.1:{API_PORT}\n"
    if two_node:
        witness = cluster[cluster.index("  witness:") : cluster.index("routed:")]
        cluster = cluster.replace(witness, "quorum: two-node\n")
    (directory / "cluster.yaml").write_text(cluster)
    policy = (EXAMPLE / "policy.yaml").read_text()
    (directory / "policy.yaml").write_text(policy.replace("nat:\n", _INBOUND))
    lab = Lab(directory / "cluster.yaml")
    with dummy_credentials(), ExitStack() as stack:
        lab.up(routing=Routing(follow="none"), without=without)
        stack.callback(lab.down)
        cloud = Cloud(lab)
        for node in ENIS:
            with entered(namespace_of(node)):
                stack.enter_context(cloud.ec2.listening(node, API_PORT))
        yield cloud


class Load:
    """Flows in which every byte is checked."""

    def __init__(self, process):
        self._process = process
        self.lost_ns = []
        """When each lost datagram was sent."""

    def lost_flows(self, timeout_s=20.0):
        """Wait for a new answer on every flow, and return those that give none."""
        since_ns, patience = now_ns(), IdleTimeout(timeout_s)
        while True:
            time.sleep(0.5)
            answer = self._process.ask(b"%d" % since_ns, timeout_s=30)
            reports = msgspec.json.decode(answer, type=list[LoadReport])
            self.lost_ns += [at for report in reports for at in report.lost_ns]
            if patience.is_over or not any(report.silent for report in reports):
                return [flow for report in reports for flow in report.silent + report.broken]


@contextmanager
def checked_load(flows):
    """Yield a `Load` of established flows: `flows` through NAT, and a tenth as many in IPv6."""
    process = LineProcess(spawn_here, "", "tests.support.aws_load", str(flows), str(flows // 10))
    with closing(process):
        load = Load(process)
        for _ in range(3):  # A UDP flow is replicated only after several packets.
            assert load.lost_flows(READY_S) == []
        load.lost_ns.clear()
        yield load
