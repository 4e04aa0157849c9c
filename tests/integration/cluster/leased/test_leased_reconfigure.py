"""Test that two gateways' hafw-leased take new configurations while one holds its lease.

The test plays hafwd's part, and sends hafw-syncd's beacons. The witness is absent, so every
renewal needs both daemons.
"""

import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_address

import pytest

from cluster.gate.deadlines import GateReader
from cluster.lease.events import VoterRecord
from cluster.lease.settling import SETTLE_MS
from cluster.leased.voters_file import write_voters
from hafw.base.ipc.messages import LeasedStatus, SyncBeacon, encode
from hafw.config.attraction.virtual_mac import arp_frames, na_frame
from hafw.config.lease_changes import cluster_digest
from hafw.config.load import parse_cluster
from hafw.features.network.node_setup import prepare_node, teardown_node
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.clients.configure import configure_leased
from tests.support.conditions import codes
from tests.support.gate_env import CONFIG_TEXT, GROUP, MAC, VIP4, Sniffer, built_net
from tests.support.inherited_config import start_given
from tests.support.waiting import wait_20s, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features"), pytest.mark.timeout(600)]
GATEWAYS = ("gw1", "gw2")
NEW_VIP4, NEW_VIP6, SECOND_VIP, SECOND = "192.0.2.253", "2001:db8:1::fd", "192.0.2.252", 4
FIRST = CONFIG_TEXT + "lease: {heartbeat_ms: 100, lease_ms: 1000}\nsync: {beacon_ms: 1000}\n"
LARGER = (
    FIRST.replace('::1/64"]}\n    links', '::1/64"]}\n      DMZ1\n    links')
    .replace('::2/64"]}\n    links', '::2/64"]}\n      DMZ2\n    links')
    .replace("DMZ1", "dmz: {device: dmz0, addresses: [10.9.0.1/24]}")
    .replace("DMZ2", "dmz: {device: dmz0, addresses: [10.9.0.2/24]}")
    .replace(f"lan: [{VIP4},", f'dmz: [10.9.0.254]\n      lan: [{VIP4}, {NEW_VIP4}, "{NEW_VIP6}",')
    .replace(
        "groups:\n",
        f"groups:\n  second: {{index: {SECOND}, vrid: 8, order: [gw2, gw1], "
        f"vips: {{lan: [{SECOND_VIP}]}}, upstream: {{lan: {{address: 192.0.2.99}}}}}}\n",
    )
)


class Pair:
    """The daemons of both gateways, and the operations that hafwd would carry out around them."""

    def __init__(self, net):
        self.net, self.processes = net, {}
        self.stopped = threading.Event()

    def config(self, text):
        return parse_cluster(self.net.file, text)

    def log(self, node):
        return self.net.file.with_name(f"{node}.log")

    def start(self, node, text):
        self.net.file.write_text(text)
        self.prepare(node, text)
        argv = [sys.executable, "-m", "cluster.leased.daemon"]
        argv += ["--node", node, "--config", str(self.net.file)]
        with self.net.inside(node), self.log(node).open("ab") as log:
            self.processes[node] = start_given(argv, self.net.file, stdout=log, stderr=log)

    def stop(self, node):
        process = self.processes.pop(node)
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=30)
        process.kill()
        return process.wait()

    def prepare(self, node, text):
        with self.net.inside(node):
            prepare_node(self.config(text), node)

    def configure(self, node, text):
        return configure_leased(self.net.paths(node), self.config(text)).outcome

    def status(self, node):
        def answer():
            status = LocalClient(self.net.paths(node)).ask_leased()
            return isinstance(status, LeasedStatus) and status

        return wait_20s(f"{node} answers", answer)

    def holder(self, group):
        """Return the node that is ACTIVE for the group and its epoch, or None."""
        for node in GATEWAYS:
            for lease in self.status(node).groups:
                if lease.group == group and lease.active:
                    return node, lease.epoch
        return None

    def send_beacons(self):
        beacon = encode(SyncBeacon({GROUP: True, SECOND: True}, {}, [], 0))
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as syncd:
            while not self.stopped.wait(0.1):
                for node in GATEWAYS:
                    with suppress(OSError):
                        syncd.sendto(beacon, str(self.net.paths(node).leased_socket))

    def plug_dmz(self):
        self.net.ip("gw1", f"link add dmz0 type veth peer dmz0 netns {self.net.namespace('gw2')}")
        for number, node in enumerate(GATEWAYS, 1):
            self.net.ip(node, f"addr add 10.9.0.{number}/24 dev dmz0")
            self.net.ip(node, "link set dmz0 up")

    def close(self):
        self.stopped.set()
        for node in list(self.processes):
            self.stop(node)
            sys.stdout.write(self.log(node).read_text())
            with self.net.inside(node):
                teardown_node(self.config(FIRST), node)


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    folder = tmp_path_factory.mktemp("state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HAFW_ETC_ROOT", str(folder))
        patch.setenv("HAFW_LIB_ROOT", str(folder / "lib"))
        yield from built_net(tmp_path_factory)


@pytest.fixture
def pair(net):
    with ExitStack() as stack:
        made = Pair(net)
        beacons = threading.Thread(target=made.send_beacons)
        beacons.start()
        stack.callback(beacons.join)
        stack.callback(made.close)
        for node in GATEWAYS:
            paths = net.paths(node)
            paths.lease_key.parent.mkdir()
            paths.lease_key.write_bytes(bytes(32))
            paths.lease_key.chmod(0o600)
            write_voters(paths.voters, VoterRecord(net.config.voters))
            net.run(node, "nft", "; ".join(f"add table inet {name}" for name in OWN_TABLES))
            for key in ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"):
                net.run(node, "sysctl", "-w", f"{key}=1")
            made.start(node, FIRST)
        yield made


def add(pair, holder, backup):
    """Add VIPs, a segment and a group, on the holder first and before the segment exists."""
    net = pair.net
    with closing(Sniffer(net, "client", "eth0")) as sniffer:
        assert pair.configure(holder, LARGER) == "running"
        assert pair.status(holder).unfit == []
        pair.plug_dmz()
        pair.prepare(holder, LARGER)
        assert pair.configure(backup, LARGER) == "running"
        pair.prepare(backup, LARGER)
        missing = {*arp_frames(MAC, ip_address(NEW_VIP4)), na_frame(MAC, ip_address(NEW_VIP6))}

        def announced():
            missing.difference_update(sniffer.frames())
            return not missing

        wait_20s("the new VIPs are announced", announced)
    for vip in (NEW_VIP4, NEW_VIP6, SECOND_VIP):
        wait_20s(f"{vip} answers", lambda vip=vip: net.ping(vip))
    wait_20s("heartbeats use the new segment", lambda: "dmz" in live_paths(pair.status(holder)))
    wait_20s("the new check runs", lambda: "upstream_check_fails" in codes(pair.status(holder)))
    assert pair.status(holder).config == cluster_digest(pair.config(LARGER))


def remove(pair, *nodes):
    for node in nodes:
        assert pair.configure(node, FIRST) == "running"
        with closing(GateReader.open(pair.net.paths(node))) as gate:
            assert gate.read(SECOND) == (0, 0)
        pair.prepare(node, FIRST)
    pair.net.ip("gw1", "link del dmz0")
    for node in nodes:
        status = pair.status(node)
        assert (status.unfit, [lease.group for lease in status.groups]) == ([], [GROUP])
        assert "upstream_check_fails" not in codes(status)


def live_paths(status):
    return [path.name for peer in status.peers for path in peer.links if path.alive]


def test_vips_a_segment_and_a_group_come_and_go_under_one_lease(pair):
    holder, _ = held = wait_for("a holder", lambda: pair.holder(GROUP), 60)
    [backup] = set(GATEWAYS) - {holder}
    epochs = []
    for turn in range(3):
        add(pair, holder, backup)
        epochs.append(wait_20s("the new group has a holder", lambda: pair.holder(SECOND))[1])
        if turn < 2:
            remove(pair, *(GATEWAYS[::-1] if turn else GATEWAYS))
    assert epochs == sorted(set(epochs))
    assert pair.configure(holder, LARGER) == "running"
    assert pair.configure(holder, LARGER.replace("index: 3", "index: 5")) == "refused"

    (pair.net.paths(backup).bpf / "link-hv7-dmz-in").unlink()
    wait_for(
        "a new interface is watched after its probation",
        lambda: "gate_missing" in codes(pair.status(backup)),
        SETTLE_MS / 1000 + 20,
    )
    assert pair.holder(GROUP) == held

    assert pair.stop(backup) == 0
    pair.start(backup, LARGER)
    wait_20s("the restarted daemon votes", lambda: pair.status(backup).may_vote)
    assert pair.configure(backup, LARGER) == "running"
    wait_20s("the new VIP answers again", lambda: pair.net.ping(NEW_VIP4))
