"""Test that connections through NAT and strict TCP tracking survive the end of a split."""

import socket
from contextlib import ExitStack

import pytest

from hafw.base.paths import NodePaths
from hafw.lab.config_files import balanced_config_file
from hafw.lab.namespaces import namespace_of
from hafw.runtime.clients.client import LocalClient
from tests.support.commands import hafwctl
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import dial, listener
from tests.support.own_lab import FOLDER, own_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("last-gateway")]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\n"
CLUSTER = (FOLDER / "cluster.yaml").read_text()
PAIR = CLUSTER[: CLUSTER.index("  wit:")] + CLUSTER[CLUSTER.index("groups:") :]
PAIR += "quorum: two-node\n"
SERVERS = {4: "198.51.100.10", 6: "2001:db8:2::10"}


def is_active(node):
    status = LocalClient(NodePaths(node)).ask_leased(2.0)
    return any(group.active for group in getattr(status, "groups", ()))


def active_and_backup():
    return ("gw1", "gw2") if is_active("gw1") else ("gw2", "gw1")


def wait_until_all_vote(lab):
    def votes(node):
        return getattr(LocalClient(NodePaths(node)).ask_leased(2.0), "may_vote", False)

    wait_for("all nodes vote", lambda: all(map(votes, lab.config.nodes)), 30)


def connect(stack):
    """Open a connection of each IP version, and return their ends with the server first."""
    pairs = []
    for version, address in SERVERS.items():
        with listener(namespace_of("server"), version, address, 0, socket.SOCK_STREAM) as waiting:
            client = dial(namespace_of("client"), version, address, waiting.getsockname()[1])
            pairs.append((waiting.accept()[0], client))
        for end in pairs[-1]:
            stack.enter_context(end).settimeout(20)
    return pairs


def talk(pairs):
    """Send enough to leave the TCP windows of a gateway that does not see it."""
    for server, client in pairs:
        both_ways(server, client, 1_000_000)


def heal(lab, loser):
    lab.heal_all()
    wait_for(f"{loser} yields", lambda: not is_active(loser), 30)
    lab.wait_ready(60)


def test_an_isolated_backup_wins_and_gets_the_connections(lab_alone, tmp_path):
    with own_lab(tmp_path, TIMERS, cluster=PAIR) as lab, ExitStack() as stack:
        pairs = connect(stack)
        for _ in range(2):
            active, backup = active_and_backup()
            lab.silence(backup)
            wait_for("both are ACTIVE", lambda backup=backup: is_active(backup), 30)
            pairs += connect(stack)
            talk(pairs)
            heal(lab, active)
            talk(pairs)


@pytest.mark.parametrize("kind", ["plain", "balanced"])
def test_a_holder_with_stale_windows_wins_against_a_forced_gateway(lab_alone, tmp_path, kind):
    cluster = CLUSTER
    if kind == "balanced":
        cluster = balanced_config_file(2).read_text().replace("balanced-policy", "policy")
    with own_lab(tmp_path, TIMERS, cluster=cluster) as lab, ExitStack() as stack:
        wait_until_all_vote(lab)
        active, backup = active_and_backup()
        pairs = connect(stack)
        talk(pairs)

        # The holder keeps the witness, and the BACKUP keeps the hosts.
        lab.silence(active, devices=["lan0", "wan0"])
        lab.silence(backup, devices=["sync0", "sync1"])
        command = "node", "run-alone", "--yes", "--listen", "0"
        wait_for("run-alone", lambda: hafwctl(*command, machine=backup).returncode == 0, 30)
        assert is_active(active)
        pairs += connect(stack)
        talk(pairs)
        heal(lab, backup)
        talk(pairs)
        lab.power_off(active)
        talk(pairs)
