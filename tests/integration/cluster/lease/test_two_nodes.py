"""Test two gateways without a witness, with real hafw-leased daemons and kernel gates.

The gateways share one segment, which the test can cut. No hafw-syncd runs, so no node is synced
and a claim takes five more leases; the simulation tests takeover times. No hafwd runs either, and
an empty policy is loaded.
"""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.gate.deadlines import GateReader
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.load import load_cluster
from hafw.features.network.node_setup import prepare_node, teardown_node
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.runtime.clients.client import LocalClient
from tests.support.gate_env import CONFIG_TEXT, GROUP, built_net, now_ns
from tests.support.time_bounds import assert_still_holder
from tests.support.waiting import wait_5s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(600)]
NODES = ("gw1", "gw2")
TIMERS = "lease: {heartbeat_ms: 20, lease_ms: 300}\n"
"""A lone holder waits half a lease after a stall, so the stall must fit into the other half."""


@pytest.fixture
def net(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys")
    for node in NODES:
        (folder / node).mkdir()
        key = folder / node / "lease.key"
        key.write_bytes(bytes(32))
        key.chmod(0o600)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HAFW_ETC_ROOT", str(folder))
        patch.setenv("HAFW_LIB_ROOT", str(folder / "lib"))
        yield from built_net(tmp_path_factory)


class Pair:
    """Two hafw-leased daemons whose only working path is the segment `lan`."""

    def __init__(self, net):
        self.net = net
        before, rest = CONFIG_TEXT.split("  wit:\n")
        groups = rest[rest.index("groups:") :]
        self.file = Path(net.file).with_name("pair.yaml")
        self.file.write_text(before + groups + "quorum: two-node\n" + TIMERS)
        self.config = load_cluster(self.file)
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, node):
        argv = (
            sys.executable,
            "-m",
            "cluster.leased.daemon",
            "--node",
            node,
            "--config",
            str(self.file),
        )
        self.daemons[node] = subprocess.Popen(self.net.command(node, *argv))

    def cut(self, node, *, heal=False):
        """Disconnect the node at the switch without dropping its carrier, or reconnect it."""
        self.net.ip("sw", f"link set {node} {'master lan' if heal else 'nomaster'}")

    def kill(self, node):
        self.daemons[node].kill()
        self.daemons[node].wait(5)

    def active(self):
        return [node for node in NODES if self.announces(node)]

    def announces(self, node):
        gate = GateReader.open(self.net.paths(node))
        try:
            return gate.read(GROUP).announce_ns > now_ns()
        finally:
            gate.close()

    def counter(self, node, name):
        answer = LocalClient(self.net.paths(node)).ask_leased(2.0)
        assert isinstance(answer, LeasedStatus)
        return answer.counters.get(name, 0)

    def wait_active(self, *nodes):
        try:
            wait_for(f"{nodes} ACTIVE", lambda: self.active() == list(nodes), 10)
        except TimeoutError:
            late = {node: self.counter(node, "turns_too_late") for node in NODES}
            raise AssertionError(f"not ACTIVE: {nodes}; late turns: {late}") from None

    def stays(self, node, looks):
        for _ in range(looks):
            assert_still_holder(self.active(), node)


@pytest.fixture
def pair(net):
    made = Pair(net)
    try:
        for node in NODES:
            with net.inside(node):
                prepare_node(made.config, node)
            net.run(node, "nft", "; ".join(f"add table inet {name}" for name in OWN_TABLES))
            made.start(node)
        yield made
    finally:
        for node, daemon in made.daemons.items():
            daemon.kill()
            daemon.wait(5)
            with net.inside(node):
                teardown_node(made.config, node)


def test_power_cut_freeze_and_a_cut_of_everything(pair):
    wait_for("one is ACTIVE", lambda: len(pair.active()) == 1, 15)
    [first] = pair.active()
    other = NODES[1 - NODES.index(first)]

    pair.kill(first)  # Killing and disconnecting it simulates a power cut.
    pair.cut(first)
    pair.wait_active(other)
    pair.cut(first, heal=True)
    pair.start(first)
    wait_for("the node votes again", lambda: _votes(pair, first), 10)
    pair.stays(other, 500)

    pair.daemons[other].send_signal(signal.SIGSTOP)
    pair.wait_active(first)
    pair.daemons[other].send_signal(signal.SIGCONT)
    pair.stays(first, 500)

    pair.cut(first)
    pair.wait_active(*NODES)  # Without a witness, split brain is possible.
    pair.cut(first, heal=True)
    wait_for("one gives way", lambda: len(pair.active()) == 1, 2)
    [higher] = pair.active()
    pair.stays(higher, 500)
    lower = NODES[1 - NODES.index(higher)]
    assert pair.counter(lower, "leases_yielded") == 1


def _votes(pair, node):
    answer = LocalClient(pair.net.paths(node)).ask_leased(2.0)
    return isinstance(answer, LeasedStatus) and answer.may_vote
