"""Test `hafwctl config` in a lab, with the commands that an operator types.

In the long tests each node has its own cluster.yaml, as on real machines.
"""

import json
import os
import signal
import socket
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from hafw.base.process.instance import running_pid
from hafw.config.load import parse_cluster
from hafw.config.on_role_file import without_commands
from hafw.config.running import recorded_config
from hafw.config.witness_file import for_witness
from hafw.kernel.netns import entered, path_of
from hafw.lab.files import lab_directory
from hafw.ledger.cluster_text import read_record
from hafw.ledger.files import PolicyStore
from hafw.ledger.pending_flows import read_pending
from hafw.policy.sources import unpack
from tests.support.changing_lab import DMZ_HOST, POLICY, changing_lab
from tests.support.commands import table
from tests.support.config_series import command
from tests.support.network import on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("lab_alone"), pytest.mark.early]
HAFWCTL, HAFWD = (str(Path(sys.executable).with_name(name)) for name in ("hafwctl", "hafwd"))
KINDS = ("snat udp", "snat icmp", "snat tcp-echo", "dnat udp", "dnat tcp-echo")
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\n"
PLAIN = (FOLDER / "cluster.yaml").read_text() + (
    f"    on_role: [{json.dumps(command('always'))}]\n{TIMERS}self_test: {{enabled: true}}\n"
)
ALL_TAKEN = dict.fromkeys(("gw1", "gw2", "wit"), "taken")


def with_dmz(text):
    """Add the segment `dmz` and its VIPs to a cluster.yaml, as an operator would."""
    for n in (1, 2):
        lan = f"      lan: {{device: lan0, addresses: [192.0.2.{n}/24"
        addresses = f'[198.18.3.{n}/24, "2001:db8:3::{n}/64"]'
        text = text.replace(lan, f"      dmz: {{device: dmz0, addresses: {addresses}}}\n{lan}")
    vips = '      dmz: [198.18.3.254, "2001:db8:3::fe"]  # The new VLAN.\n'
    return text.replace("    vips:\n", f"    vips:\n{vips}")


def with_vip(text, last=253):
    return text.replace("lan: [192.0.2.254,", f"lan: [192.0.2.254, 192.0.2.{last},")


DMZ = with_dmz(PLAIN)
DMZ_POLICY = POLICY.replace("zones:\n", "zones:\n  dmz: [dmz]\n").replace(
    "rules:\n", "rules:\n  - {from: dmz, to: lan, tcp: 9, action: accept}\n"
)


class OwnFiles:
    """A changing lab in which each hafwd has a directory of its own, and is started from here."""

    def __init__(self, cluster, folder):
        self.cluster, self.lab, self.folder = cluster, cluster.lab, folder
        self.processes = {}
        for node in cluster.nodes:
            (folder / node).mkdir()
            is_gateway = node in cluster.gateways
            self.edit(node, *((PLAIN, POLICY) if is_gateway else (for_witness(PLAIN),)))
            self.lab.hold(node)
            self.kill(node)
            self.start(node)
        self.settle()
        for node in cluster.nodes:  # A node starts from its stored revision, the lab's file.
            self.type(node, "config", "apply", "--local")

    def file(self, node):
        return self.folder / node / "cluster.yaml"

    def edit(self, node, cluster, policy=None):
        self.file(node).write_text(cluster)
        if policy:
            self.file(node).with_name("policy.yaml").write_text(policy)

    def texts(self, node):
        return self.file(node).read_text(), self.file(node).with_name("policy.yaml").read_text()

    def start(self, node):
        argv = [HAFWD, "--node", node, "--config", str(self.file(node))]
        with (lab_directory() / f"{node}.hafwd.log").open("ab") as log:
            self.processes[node] = self.lab.spawn(node, argv, stdout=log, stderr=log)

    def kill(self, node):
        os.kill(running_pid(self.lab.paths(node), "hafwd"), signal.SIGKILL)
        if node in self.processes:
            self.processes[node].wait()
        wait_for("hafwd has ended", lambda: not running_pid(self.lab.paths(node), "hafwd"))

    def power_off(self, node):
        self.lab.power_off(node)
        self.processes[node].wait()

    def power_on(self, node):
        """Start a node and wait for its interfaces, which may come after its policy."""
        self.start(node)
        wait_for("hafw-leased runs", lambda: running_pid(self.lab.paths(node), "leased"), 60)

    def begin(self, node, *words):
        argv = [HAFWCTL, *words, "--config", str(self.file(node)), "--json"]
        return self.lab.spawn(node, argv, stdout=-1, stderr=-1, text=True)

    def type(self, node, *words, code=0):
        begun = time.monotonic()
        process = self.begin(node, *words)
        out, err = process.communicate(timeout=200)
        if words[0] != "status":
            sys.stdout.write(f"{node}# {words} took {time.monotonic() - begun:.1f} s\n{err}")
        assert "Traceback" not in err, err
        assert code in (None, process.returncode), out + err
        return json.loads(out)

    def codes(self, node):
        found = self.type(node, "status", code=None)
        return {row["code"] for row in found.get("problems", [{"code": "no status"}])}

    def settle(self):
        self.lab.wait_ready(60)
        for node in self.cluster.gateways:
            wait_for(
                lambda n=node: f"no problem on {n}: {self.codes(n)}",
                lambda n=node: self.codes(n) <= {"cluster_file_edited"},
                60,
            )

    def runs(self, text, policy, nodes=ALL_TAKEN):
        """Return True if these nodes have completely taken a cluster.yaml and a policy."""
        wanted = without_commands(parse_cluster(FOLDER, text))
        for node in nodes:
            paths = self.lab.paths(node)
            config = recorded_config(paths, "hafwd")
            if not config or without_commands(config) != wanted:
                return False
            if (paths.run / "switching").exists():
                return False
            if node != "wit" and self.loaded_policy(node) != policy:
                return False
        return True

    def loaded_policy(self, node):
        with suppress(OSError):
            return next(iter(unpack(self.lab.paths(node).loaded_pack.read_bytes()).values()))
        return None

    def wait_until(self, text, policy, timeout_s=60):
        wait_for("all nodes run it", lambda: self.runs(text, policy), timeout_s)
        self.cluster.config = parse_cluster(FOLDER, text)
        self.cluster.check_kernels()

    def ledger(self, node):
        return PolicyStore(self.lab.paths(node)).ledger()


@contextmanager
def own_files(folder):
    with changing_lab(folder, KINDS) as cluster:
        nodes = OwnFiles(cluster, folder)
        yield nodes
    for process in nodes.processes.values():
        process.wait()


def test_a_vip_is_added_on_one_gateway_and_rolled_back_on_the_other(tmp_path):
    with own_lab(tmp_path, TIMERS) as lab:
        before = lab.config_file.read_text()
        lab.config_file.write_text(with_vip(before))
        assert table("config", "apply", "--node", "gw1")["nodes"] == ALL_TAKEN
        assert all("192.0.2.253" in on(node, "ip address") for node in lab.gateways)
        assert table("config", "rollback", "--node", "gw2")["nodes"] == ALL_TAKEN
        assert not any("192.0.2.253" in on(node, "ip address") for node in lab.gateways)
        assert lab.config_file.read_text() == before
        lock_ssh_out(lab)


def lock_ssh_out(lab):
    """Refuse two logins, which only their sockets reveal, as under sudo. Then end their flows."""

    def config(*words, code=0):
        argv = [HAFWCTL, "config", *words, "--json"]
        process = lab.spawn("gw1", argv, stdout=-1, stderr=-1, text=True)
        out, err = process.communicate(timeout=100)
        assert process.returncode == code, err
        return json.loads(out), err

    policy = lab.config_file.with_name("policy.yaml")
    zones = "zones: {lan: [lan], wan: [wan]}\n"
    policy.write_text(f"{zones}rules: [{{from: lan, to: self, tcp: 22, action: accept}}]\n")
    config("apply")
    with ExitStack() as sockets:
        with entered(path_of("hafw-gw1")):
            server = socket.create_server(("::", 22), family=socket.AF_INET6, dualstack_ipv6=True)
            sockets.enter_context(server)
        with entered(path_of("hafw-client")):
            for address in ("192.0.2.1", "2001:db8:1::1"):
                sockets.enter_context(socket.create_connection((address, 22), 20))
        assert "ssh" not in config("apply", "--dry-run")[1]
        policy.write_text(zones)
        assert "no new ssh" in config("apply", code=1)[0]["error"]
        done, messages = config("apply", "--yes")
        first = messages.splitlines()[0]
        assert all(word in first for word in ("ssh", "192.0.2.10", "2001:db8:1::")), messages
        assert done["flows_ended"] >= 2
        assert "no new ssh" not in config("rollback")[1]
        assert "no new ssh" in config("rollback", "--dry-run")[1]


@pytest.mark.gate("revisions")
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_a_vlan_is_one_edit_and_one_command_and_costs_no_packet(tmp_path):
    with own_files(tmp_path) as nodes:
        cluster, before = nodes.cluster, nodes.cluster.undisturbed()
        nodes.edit("gw1", DMZ, DMZ_POLICY)
        done = nodes.type("gw1", "config", "apply")
        assert (done["revision"], done["restart"], done["nodes"]) == (1, [], ALL_TAKEN)
        assert nodes.runs(DMZ, DMZ_POLICY)
        cluster.pings(*DMZ_HOST)
        assert nodes.texts("gw2") == (DMZ, DMZ_POLICY)
        assert nodes.file("wit").read_text() == for_witness(DMZ)

        # A trial from the other gateway takes the VLAN away, and nobody confirms it.
        nodes.edit("gw2", PLAIN, POLICY)
        assert nodes.type("gw2", "config", "apply", "--confirm", "15s", "--yes")["confirm_left_s"]
        assert nodes.runs(PLAIN, POLICY)
        nodes.wait_until(DMZ, DMZ_POLICY)
        cluster.pings(*DMZ_HOST)
        for node in cluster.gateways:
            paths = cluster.lab.paths(node)
            wait_for("the flows are judged", lambda p=paths: not read_pending(p).groups, 60)
        assert nodes.texts("gw2") == (PLAIN, POLICY)

        # That edit is stale once gw1 has applied another.
        nodes.edit("gw1", with_vip(DMZ))
        nodes.type("gw1", "config", "apply", "--confirm", "5m")
        assert nodes.type("gw2", "config", "confirm")["revision"] == 3
        assert "--force" in nodes.type("gw2", "config", "apply", code=1)["error"]
        nodes.type("gw2", "config", "show", "--to", str(tmp_path / "gw2"))
        nodes.edit("gw2", with_vip(DMZ), f"{DMZ_POLICY}# The policy alone.\n")
        policy = str(tmp_path / "gw2/policy.yaml")
        assert nodes.type("gw2", "config", "apply", policy)["revision"] == 4

        assert nodes.type("gw2", "config", "rollback", "0")["revision"] == 5
        nodes.wait_until(PLAIN, POLICY)
        assert nodes.texts("gw1") == nodes.texts("gw2") == (PLAIN, POLICY)
        wait_for(lambda: f"healthy: {nodes.codes('gw1')}", lambda: not nodes.codes("gw1"), 40)
        assert cluster.undisturbed() == before
        cluster.check_flows()
        cluster.check_no_packet_was_lost()


@pytest.mark.gate("revisions")
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_a_killed_hafwd_leaves_one_revision_and_costs_no_packet(tmp_path):
    with own_files(tmp_path) as nodes:
        cluster, paths = nodes.cluster, nodes.lab.paths
        before, old, outcomes = cluster.undisturbed()[1], (PLAIN, POLICY), []

        def text_on(node):
            return (record := read_record(paths(node))) and record.text

        moments = (
            ("gw1", lambda: nodes.ledger("gw1").leads),
            ("gw2", lambda: text_on("gw2") == new[0]),
            ("gw1", (paths("gw1").run / "switching").exists),
            ("wit", lambda: text_on("wit") == for_witness(new[0])),
        )
        for number, (victim, has_come) in enumerate(moments):
            base, policy = (PLAIN, POLICY) if old[1] == DMZ_POLICY else (DMZ, DMZ_POLICY)
            new = with_vip(base, 240 + number), policy
            nodes.edit("gw1", *new)
            with nodes.begin("gw1", "config", "apply") as applying:
                deadline = time.monotonic() + 60
                while not has_come():  # Some moments are short.
                    assert time.monotonic() < deadline, f"moment {number} has not come"
                    time.sleep(0.005)
                nodes.kill(victim)
                nodes.start(victim)
                sys.stdout.write("".join(applying.communicate(timeout=200)))
            nodes.settle()
            wait_for("one revision", lambda o=old, n=new: nodes.runs(*o) or nodes.runs(*n), 60)
            outcomes.append(nodes.runs(*new))
            old = new if outcomes[-1] else old
            nodes.wait_until(*old)
            wait_for("gw2's files", lambda o=old: nodes.texts("gw2") == o)
        assert outcomes[1:] == [True] * 3
        assert cluster.undisturbed()[1] == before
        cluster.check_no_packet_was_lost()


@pytest.mark.gate("revisions")
@pytest.mark.timed
@pytest.mark.timeout(600)
def test_nodes_that_lose_their_power(tmp_path):
    with own_files(tmp_path) as nodes:
        cluster = nodes.cluster
        active, backup = cluster.active(), cluster.backup()
        nodes.edit(backup, DMZ, DMZ_POLICY)
        nodes.type(backup, "config", "apply", "--confirm", "1h", "--yes")
        nodes.power_off(backup)
        nodes.power_on(backup)
        nodes.wait_until(PLAIN, POLICY)
        nodes.settle()
        nodes.type(backup, "config", "show", "--to", str(tmp_path / backup))
        for off, wanted in ((backup, (DMZ, DMZ_POLICY)), ("wit", (with_vip(PLAIN), POLICY))):
            nodes.power_off(off)
            wait_for(
                "it is missed", lambda: not all(p.alive for p in cluster.leased(active).peers)
            )
            nodes.edit(active, *wanted)
            assert nodes.type(active, "config", "apply")["nodes"] == ALL_TAKEN | {off: "away"}
            nodes.power_on(off)
            nodes.wait_until(*wanted)
            nodes.settle()
            assert nodes.texts(backup) == wanted
        cluster.check_flows()


@pytest.mark.gate("revisions")
@pytest.mark.timed
@pytest.mark.timeout(600)
def test_new_timers_are_rolled_out_with_the_rest(tmp_path):
    with own_files(tmp_path) as nodes:
        cluster, slower = nodes.cluster, DMZ.replace("lease_ms: 1000", "lease_ms: 900")
        nodes.edit("gw2", slower, DMZ_POLICY)
        tried = nodes.type("gw2", "config", "apply", "--confirm", "10s", "--yes")
        assert 0 < tried["confirm_left_s"] <= 10
        assert nodes.runs(slower, DMZ_POLICY)
        wait_for("the trial is undone", lambda: nodes.runs(PLAIN, POLICY), 200)
        wait_for("the second restart has ended", lambda: not nodes.ledger("gw2").leads, 100)
        nodes.settle()
        assert nodes.texts("gw1") == (PLAIN, POLICY)
        done = nodes.type("gw2", "config", "apply", "--yes")
        assert (sorted(done["restart"]), done["nodes"]) == ([*ALL_TAKEN], ALL_TAKEN)
        assert nodes.runs(slower, DMZ_POLICY)
        assert {cluster.leased(node).lease_ms for node in cluster.nodes} == {900}
        assert nodes.texts("gw1") == (slower, DMZ_POLICY)
        wait_for(lambda: f"healthy: {nodes.codes('gw1')}", lambda: not nodes.codes("gw1"), 40)
        cluster.pings(*DMZ_HOST)
        cluster.check_flows()


def rename_dmz(node):
    """Give a gateway's dmz0 the name port2. The kernel drops its IPv6 address meanwhile."""
    for words in (
        "link set dmz0 down",
        "link set dmz0 name port2 up",
        f"address replace 2001:db8:3::{node[-1]}/64 dev port2 nodad",
    ):
        on(node, f"ip {words}")


def wait_until_the_holder_misses_dmz(nodes, holder, backup):
    """The forecast of a restart asks the holder, which learns of the fault after the BACKUP."""
    expected = {(backup, "segment_no_interface"), (holder, "link_unreachable")}

    def is_known():
        problems = nodes.type(holder, "status", code=None)["problems"]
        return expected <= {(row["scope"], row["code"]) for row in problems}

    wait_for("the holder knows the fault", is_known, 30)


@pytest.mark.gate("revisions")
@pytest.mark.timeout(600)
def test_a_backup_whose_interface_is_gone_moves_to_another(tmp_path):
    with own_files(tmp_path) as nodes:
        cluster = nodes.cluster
        nodes.edit("gw1", DMZ, DMZ_POLICY)
        nodes.type("gw1", "config", "apply")
        nodes.settle()
        text = DMZ
        for _ in cluster.gateways:
            holder = nodes.type("gw1", "status")["groups"][0]["holder"]
            (backup,) = set(cluster.gateways) - {holder}
            rename_dmz(backup)
            wait_until_the_holder_misses_dmz(nodes, holder, backup)
            nodes.edit(backup, text.replace("lease_ms: 1000", "lease_ms: 900"))
            refused = nodes.type(backup, "config", "apply", "--yes", code=1)
            assert "there is no interface dmz0" in refused["error"]

            addresses = f", addresses: [198.18.3.{backup[-1]}/"
            assert f"dmz0{addresses}" in text
            text = text.replace(f"dmz0{addresses}", f"port2{addresses}")
            nodes.edit(backup, text)
            assert nodes.type(backup, "config", "apply", "--yes")["nodes"] == ALL_TAKEN
            nodes.settle()
            nodes.type(backup, "group", "move", "main", backup, "--yes")
            cluster.pings(*DMZ_HOST)
        assert nodes.runs(text, DMZ_POLICY)
        cluster.check_flows()
