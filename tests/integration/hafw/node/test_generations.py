"""Test cluster-wide policies and live lists in a lab, with the commands that an operator types.

Each policy has its name in a comment, so the tests can read from each kernel which one is loaded.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from itertools import product
from pathlib import Path

import pytest

from hafw.kernel import netns
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.machine_faults import MachineFaults
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.plan import lab_addresses
from hafw.ledger.files import PolicyStore
from tests.support.commands import HAFWCTL
from tests.support.own_lab import FOLDER, TOLERANT_TIMERS, own_lab
from tests.support.site import Site
from tests.support.time_bounds import assert_drill_passed, assert_lease_kept, assert_still_holder
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.early]
KINDS = frozenset({"snat udp", "snat tcp-echo", "snat tcp-idle", "dnat tcp-echo"})
OPEN = "  - {from: lan, to: self, udp: [5161, 5162], action: accept}\n"
DEAF = "chain c { type filter hook input priority 0; udp dport 7413 drop; };"
SHUT = """\
  - {from: lan, to: self, udp: 5162, action: accept}
  - {from: lan, to: wan, udp: 5161, action: drop}
"""
SERVER = "198.51.100.10"


def policy(name, rules=""):
    first = (
        f"rules:\n  - {{from: any, to: any, source: banned, action: drop, comment: is-{name}}}\n"
    )
    text = (FOLDER / "policy.yaml").read_text().replace("rules:\n", first + rules)
    return text + "addresses:\n  banned: {live: true}\n"


class Cluster(Site):
    def __init__(self, lab, folder):
        super().__init__(lab)
        self.folder, self.configured = folder, lab.config_file.with_name("policy.yaml")

    def apply(self, node, words, code=0):
        """Apply files that may well undo what was applied on another gateway before."""
        return self.type(node, f"config apply {words} --yes", code)

    def current_files(self):
        """Drop the unapplied edits that an earlier test has left."""
        for node in self.gateways:
            self.type(node, f"config show --to {self.configured.parent}")

    def file(self, name, more="", rules=""):
        file = self.folder / f"{name}.yaml"
        file.write_text(policy(name, rules) + more)
        return file

    def has(self, node):
        listing = self.execute(node, "nft", "-t", "list", "table", "inet", "hafw_policy")[1]
        return "".join(set(re.findall(r"is-([\w-]+)", listing)))

    def all_have(self, name):
        return all(self.has(node) == name for node in self.gateways)

    def lists(self, node, address, name="banned"):
        where = f"inet hafw_policy live_{name}_{ip_address(address).version}"
        return self.execute(node, "nft", f"get element {where} {{ {address} }}")[0] == 0

    def pings(self, address):
        return self.execute("client", "ping", "-c1", "-W0.3", address)[0] == 0

    def ledger(self, node):
        return PolicyStore(self.lab.paths(node)).ledger()

    def status_text(self, node):
        return self.type(node, "status -v", None).replace("\n", " ")

    def signal(self, node, daemon, number=signal.SIGKILL):
        os.kill(self.lab.pids(node)[daemon], number)

    def restart_hafwds(self):
        """Replace the hafwd of each gateway, so that it reads cluster.yaml. The daemons stay."""
        old = {node: self.lab.pids(node)["hafwd"] for node in self.gateways}
        for pid in old.values():
            os.kill(pid, signal.SIGKILL)
        wait_for(
            "new hafwds",
            lambda: all(self.lab.pids(n).get("hafwd") not in (None, old[n]) for n in old),
        )
        self.whole()

    def whole(self):
        self.lab.heal_all()
        for node in self.lab.config.nodes:
            self.lab.release(node)
        self.lab.wait_ready(40)
        for node in self.gateways:
            wait_for(node, lambda node=node: "in force" in self.type(node, "policy show", None))

    @contextmanager
    def refusing(self, node):
        """Make the node's kernel refuse policies, by owning a table that each load removes."""
        with self.lab.spawn(node, ["nft", "-i"], stdin=-1, stdout=subprocess.DEVNULL) as owner:
            owner.stdin.write(b"add table inet hafw_cluster { flags owner; }\n")
            owner.stdin.flush()
            wait_for(
                "the table",
                lambda: "hafw_cluster" in self.execute(node, "nft", "list", "tables")[1],
            )
            yield

    @contextmanager
    def session(self, source, address, port, node="gw1"):
        """Hold a connection from the client to a listener on the node's SSH port."""
        with netns.entered(netns.path_of(f"hafw-{node}")):
            sshd = socket.create_server(("", 22), family=socket.AF_INET6, dualstack_ipv6=True)
        with sshd:
            with netns.entered(netns.path_of("hafw-client")):
                ssh = socket.create_connection((address, port), 10, (source, 0))
            with ssh, sshd.accept()[0]:
                yield

    def lan_addresses(self, node):
        own = self.lab.config.nodes[node].segments["lan"].addresses
        return [str(address.ip) for address in own if not address.ip.is_link_local]

    @contextmanager
    def udp_flow(self, host, address, port):
        """Yield a function that tells whether a host answers the client's next datagram."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with netns.entered(netns.path_of(f"hafw-{host}")):
            service = socket.socket(family, socket.SOCK_DGRAM)
        with netns.entered(netns.path_of("hafw-client")):
            client = socket.socket(family, socket.SOCK_DGRAM)

        def is_answered(wait_s=0.5):
            service.settimeout(wait_s)
            client.settimeout(wait_s)
            with suppress(OSError):
                client.sendto(b"?", (address, port))
                service.sendto(*service.recvfrom(1))
                return client.recv(1) == b"?"
            return False

        with service, client:
            service.bind((address, port))
            yield is_answered

    def undisturbed(self, act):
        """Run `act`, and require that it moves no group and loses no traffic.

        The traffic is flows through SNAT and DNAT, and UDP at 1 kHz.
        """

        def step(_active):
            before_ns = now_ns()
            act()
            return before_ns

        active = self.active()
        epoch = self.epoch(active)
        with Conductor(
            self.lab, print, octets_s=0, frames=False, kinds=KINDS, lossless=True
        ) as run:
            run.establish()
            run.fault("policy", step, takeover="never")
            assert_drill_passed(run.finish("policy", ""))
        assert_still_holder(self.holders(), active)
        assert_lease_kept(self.epoch(active) == epoch)


@pytest.fixture(scope="class")
def built(request, lab_alone, tmp_path_factory):
    """Yield a lab. The long classes show that kills and large loads keep the default lease."""
    folder = tmp_path_factory.mktemp("lab")
    is_long = request.node.get_closest_marker("long")
    timers = "" if is_long else f"lease: {json.dumps(TOLERANT_TIMERS)}"
    with own_lab(folder, timers, policy("first")) as lab:
        yield Cluster(lab, folder)


@pytest.fixture
def cluster(built):
    built.whole()
    return built


class TestWithAWitness:
    def test_a_trial_ends_with_what_was_in_force_though_its_file_was_edited(self, cluster):
        before = cluster.has("gw1")
        cluster.configured.write_text(policy("slip"))
        assert "+  - {from: any, to: any, source: banned" in cluster.type(
            "gw1", f"config diff {cluster.configured} --exit-code", 1
        )
        assert "unless: hafwctl config confirm" in cluster.apply(
            "gw1", f"{cluster.configured} --confirm 4s"
        )
        assert cluster.all_have("slip")
        wait_for("the way back", lambda: cluster.all_have(before))
        assert "not confirmed in 4 s" in cluster.type("gw2", "config confirm", 1)

    @pytest.mark.gate("lossless")
    @pytest.mark.alone  # A policy load blocks one CPU, and the gate checker needs the other.
    def test_apply_confirm_and_roll_back_cost_no_lease_and_no_packet(self, cluster):
        before, file = cluster.has("gw1"), cluster.file("new", "  office: {file: office.txt}\n")
        file.with_name("office.txt").write_text("198.18.0.0/24\n")

        def act():
            result = cluster.apply("gw2", f"{file} --confirm 60s --json")
            assert result["nodes"] == dict.fromkeys(cluster.gateways, "taken")
            assert cluster.all_have("new")
            assert "is on trial" in cluster.status_text("gw1")
            assert "is on trial" in cluster.apply("gw1", cluster.configured, 1)
            cluster.type("gw1", "config confirm")
            cluster.type("gw1", "config rollback")
            assert cluster.all_have(before)

        cluster.undisturbed(act)
        *_, new, last = cluster.type("gw1", "config history --json")
        assert (new["state"], last["state"]) == ("replaced", "in force")
        cluster.type("gw1", f"config show {new['revision']} --to {cluster.folder}/copy")
        assert (cluster.folder / "copy/office.txt").read_text() == "198.18.0.0/24\n"

    @pytest.mark.gate("revisions")
    @pytest.mark.parametrize(
        ("client", "server"), [("192.0.2.10", "192.0.2.1"), ("2001:db8:1::10", "2001:db8:1::1")]
    )
    def test_who_shuts_ssh_out_is_told_while_the_session_lasts(self, cluster, client, server):
        shut, lets_in = cluster.file("shut"), cluster.file("open", f"ssh_from: '{client}'\n")
        warning = f"no new ssh login from {client} reach gw1"
        cluster.apply("gw1", lets_in)
        with cluster.session(client, server, 22):
            assert "ssh" not in cluster.type("gw1", f"config apply --dry-run {lets_in}")
            assert warning in cluster.type("gw1", f"config apply --dry-run {shut}")
            for words in (f"apply {shut}", f"apply {shut} --local", f"apply {shut} --force"):
                assert warning in cluster.type("gw1", f"config {words}", 1)
            assert cluster.all_have("open")
            assert "ssh" not in cluster.type("gw1", f"config apply {shut} --confirm 2m")
            assert warning in cluster.type("gw1", "config confirm", 1)
            assert warning in cluster.type("gw1", "config confirm --yes")
            assert "ssh" not in cluster.type("gw1", "config rollback")
            assert warning in cluster.type("gw1", "config rollback", 1)
            assert warning in cluster.type("gw1", f"config apply {shut} --yes")
            assert "ssh" not in cluster.type("gw1", "config rollback")
        assert "ssh" not in cluster.type("gw1", f"config apply {shut}"), "nobody is logged in"

    def test_a_login_by_a_translated_port_is_judged_as_it_came(self, cluster):
        hidden = cluster.file("hidden")
        dnat = "  dnat:\n    - {on: lan, protocol: tcp, ports: 2222, to: '192.0.2.254:22'}\n"
        hidden.write_text(hidden.read_text().replace("  dnat:\n", dnat))
        cluster.apply("gw1", hidden)
        node = cluster.active()
        with cluster.session("192.0.2.10", "192.0.2.254", 2222, node):
            assert "ssh" not in cluster.type(node, f"config apply --dry-run {hidden}")
            assert "no new ssh" in cluster.type(
                node, f"config apply --dry-run {cluster.file('shut')}"
            )

    @pytest.mark.gate("generations")
    def test_an_edit_of_an_older_generation_is_refused(self, cluster):
        cluster.current_files()
        copy = cluster.folder / "working-copy/policy.yaml"
        cluster.type("gw2", f"config show --to {copy.parent}")
        rule = "  - {from: lan, source: 192.0.2.66, destination: 0.0.0.0/0, action: drop}\n"
        row = cluster.apply("gw1", f"{cluster.file('newer', rules=rule)} --json")
        wait_for("the file follows", lambda: rule in cluster.configured.read_text())
        copy.write_text(copy.read_text() + "log_refused: true\n")
        assert "based on an older revision" in cluster.apply("gw2", copy, 1)
        assert cluster.all_have("newer")
        assert "reverts changes" in cluster.apply("gw2", f"{copy} --force")
        wait_for("the file follows", lambda: cluster.configured.read_text() == copy.read_text())
        shown = cluster.type("gw2", "policy show")
        assert re.search(rf"[0-9a-f]{{12}}\W+{row['revision'] + 1}\b", shown), shown

    @pytest.mark.gate("generations")
    def test_flows_that_only_a_trial_let_in_end_with_it(self, cluster):
        active, server = cluster.active(), lab_addresses(cluster.lab.config)[0].server
        rule = "  - {from: lan, to: wan, services: ping, action: drop}\n"
        cluster.apply(active, cluster.file("no-ping", rules=rule))
        wrong = cluster.file("wrong")

        def has_flow(protocol="icmp"):
            return server in cluster.execute(active, "conntrack", "-L", "-p", protocol)[1]

        cluster.apply(active, f"{wrong} --confirm 1m")
        assert cluster.pings(server)
        cluster.type(cluster.backup(), "config rollback")
        assert not has_flow()

        cluster.apply(active, f"{wrong} --confirm 4s")
        assert cluster.pings(server)
        cluster.execute("client", "bash", "-c", f"echo >/dev/udp/{server}/9")
        wait_for("the flow ends", lambda: not has_flow())
        assert has_flow("udp"), "both policies let it in"
        cluster.type(active, "config rollback")

    def test_what_one_kernel_refuses_is_in_force_nowhere(self, cluster):
        before = cluster.type("gw1", "policy show --json"), cluster.has("gw1")
        with cluster.refusing("gw2"):
            said = cluster.apply("gw1", cluster.file("refused"), 1)
        assert re.search(r"error: gw2: .*nothing was changed", said)
        assert cluster.type("gw1", "policy show --json") == before[0], "not even for a moment"
        assert cluster.all_have(before[1])

    def test_lists_stop_packets_and_spare_the_nodes(self, cluster):
        backup, vips = cluster.backup(), ("192.0.2.254", "2001:db8:1::fe")
        assert "--yes" in cluster.type(backup, "set add blocked 192.0.0.0/2", code=1)
        assert "0 entries" in cluster.type(backup, "set del blocked 192.0.3.0/24")
        assert "own addresses" in cluster.type(backup, "set add blocked 0.0.0.0/0 ::/0 --yes")
        assert not any(map(cluster.pings, vips))
        assert all(peer.alive for peer in cluster.leased(backup).peers)
        assert "hafwctl set list blocked" in cluster.status_text(cluster.active())
        cluster.type(backup, "set del blocked 0.0.0.0/0 ::/0")
        assert "blocked" not in cluster.status_text(backup)
        wait_for("pings", lambda: all(map(cluster.pings, vips)))
        assert "there is no live list" in cluster.type(backup, "set add band 192.0.2.1", 1)

    def test_who_was_away_has_policy_and_lists_before_it_may_be_active(self, cluster):
        active, away = cluster.active(), cluster.backup()
        cluster.type(away, "set add banned 198.18.0.0/24 2001:db8:66::/48")
        cluster.lab.power_off(away)
        cluster.type(active, "set del banned 198.18.0.7")
        assert f"{away} takes the revision" in cluster.apply(active, cluster.file("missed"))
        cluster.lab.start(away)
        wait_for("hafw-leased", lambda: "leased" in cluster.lab.pids(away))
        assert cluster.has(away) == "missed"
        for node in cluster.gateways:
            found = [
                cluster.lists(node, at) for at in ("198.18.0.6", "198.18.0.7", "2001:db8:66::")
            ]
            assert found == [True, False, True]

    def test_a_boot_opens_no_port_that_was_closed_meanwhile(self, cluster):
        active, away = cluster.active(), cluster.backup()
        cluster.apply(active, cluster.file("open", rules=OPEN))
        cluster.lab.power_off(away)
        cluster.apply(active, cluster.file("shut", rules=SHUT))
        with ExitStack() as stack:
            addresses = cluster.lan_addresses(away)
            closed = [stack.enter_context(cluster.udp_flow(away, at, 5161)) for at in addresses]
            cluster.lab.start(away)
            wait_for("the first policy", lambda: cluster.has(away))

            def has_started_unreached():
                assert not any(is_answered(0.02) for is_answered in closed)
                return "leased" in cluster.lab.pids(away)

            wait_for("hafw-leased", has_started_unreached)
            for address in addresses:
                wait_for(
                    "an open port", stack.enter_context(cluster.udp_flow(away, address, 5162))
                )

    @pytest.mark.gate("generations")
    def test_who_was_cut_off_ends_its_own_refused_flows_and_no_others(self, cluster):
        active, away = cluster.active(), cluster.backup()
        cluster.apply(active, cluster.file("open", rules=OPEN))
        with ExitStack() as stack:

            def established(host, address, port):
                is_answered = stack.enter_context(cluster.udp_flow(host, address, port))
                wait_for("an answer", is_answered)
                return is_answered

            refused = [established(away, at, 5161) for at in cluster.lan_addresses(away)]
            refused.append(established(active, cluster.lan_addresses(active)[0], 5161))
            kept = [
                established(away, cluster.lan_addresses(away)[0], 5162),
                established("server", SERVER, 5162),
            ]

            def count_answered(flows):
                """Use every flow, so that none of them times out."""
                return sum(is_answered() for is_answered in flows)

            shut = cluster.file("shut", rules=SHUT)
            cluster.apply(active, f"{shut} --keep-connections")
            assert count_answered(refused + kept) == 5
            cluster.apply(active, cluster.file("open", rules=OPEN))
            assert count_answered(refused + kept) == 5

            cluster.lab.silence(away)
            wait_for("the loss", lambda: cluster.execute(active, HAFWCTL, "status")[0] != 0)
            cluster.apply(active, f"{cluster.file('shut', rules=SHUT)} --confirm 1h")
            cluster.whole()
            wait_for("the revision", lambda: cluster.has(away) == "shut")
            assert count_answered(refused + kept) == 5
            cluster.type(active, "config confirm")
            wait_for("the end", lambda: count_answered(refused) == 0)
            assert count_answered(kept) == 2
            replicas = cluster.execute(away, "conntrack", "-L", "-p", "udp", "--dport", "5162")[1]
            assert f"dst={SERVER}" in replicas

    @pytest.mark.gate("generations")
    def test_who_booted_alone_ends_what_its_outdated_policy_let_in(self, cluster):
        active, away = cluster.active(), cluster.backup()
        cluster.apply(active, cluster.file("open", rules=OPEN))
        cluster.lab.power_off(away)
        cluster.apply(active, cluster.file("shut", rules=SHUT))
        cluster.lab.power_off(active)
        assert cluster.execute("wit", "nft", f"add table ip no_raft {{ {DEAF} }}") == (0, "")
        cluster.lab.start(away)
        with (
            cluster.udp_flow(away, cluster.lan_addresses(away)[0], 5161) as own,
            cluster.udp_flow("server", SERVER, 5161) as forwarded,
            cluster.udp_flow("server", SERVER, 5162) as allowed,
        ):
            wait_for("the takeover", lambda: away in cluster.holders())
            for is_answered in (forwarded, allowed, own):
                wait_for("an answer", is_answered)
            cluster.lab.start(active)
            wait_for("the end", lambda: own() + forwarded() == 0)
            assert allowed()
        cluster.execute("wit", "nft", "delete table ip no_raft")

    def test_who_boots_alone_waits_if_the_witness_knows_a_later_revision(self, cluster):
        active, away = cluster.active(), cluster.backup()
        cluster.apply(active, cluster.file("open", rules=OPEN))
        cluster.lab.power_off(away)
        cluster.apply(active, cluster.file("shut", rules=SHUT))
        cluster.lab.power_off(active)
        cluster.lab.start(away)
        wait_for("the reason", lambda: "has missed a revision" in cluster.status_text(away), 30)
        with cluster.udp_flow("server", SERVER, 5161) as forbidden:
            wait_for("no holder", lambda: not cluster.holders())
            assert not any(forbidden() for _ in range(6))
            cluster.apply(away, cluster.file("open", rules=OPEN))
            wait_for("an answer", forbidden, 30)

    @pytest.mark.gate("generations")
    def test_a_cold_start_takes_the_generation_not_the_file_and_needs_no_peer(self, cluster):
        cluster.apply("gw1", cluster.file("cold"))
        cluster.type("gw1", "set add banned 198.19.0.1 --timeout 1h")
        cluster.apply("gw1", f"{cluster.file('unconfirmed')} --confirm 1h")
        for node in cluster.lab.config.nodes:
            cluster.lab.power_off(node)
        assert cluster.execute("wit", "nft", f"add table ip no_raft {{ {DEAF} }}") == (0, "")
        shutil.rmtree(cluster.lab.paths("gw1").lib / "policy")  # Like a new member.
        for node in ("gw2", "wit"):
            cluster.lab.start(node)
        assert cluster.has(cluster.active()) == "cold"
        assert "Raft has no leader (nothing" in cluster.apply("gw2", cluster.configured, 1)
        cluster.execute("wit", "nft", "delete table ip no_raft")
        cluster.whole()
        assert cluster.all_have("cold")
        assert all(cluster.lists(node, "198.19.0.1") for node in cluster.gateways)

    @pytest.mark.gate("generations")
    def test_the_way_back_needs_nobody(self, cluster):
        before = cluster.has("gw2")
        cluster.apply("gw1", f"{cluster.file('lonely')} --confirm 6s")
        for node in ("gw1", "wit"):
            cluster.lab.power_off(node)
        cluster.signal("gw2", "hafwd")
        assert cluster.has("gw2") == "lonely"
        wait_for("the way back", lambda: cluster.has("gw2") == before)

    @pytest.mark.gate("generations")
    def test_a_reload_loads_no_file_and_a_local_policy_outlasts_hafwd(self, cluster):
        cluster.configured.write_text(policy("old"))
        cluster.apply("gw1", cluster.file("agreed"))
        [row] = cluster.type("gw2", "policy show --json")
        cluster.signal("gw2", "hafwd", signal.SIGHUP)
        wait_for(
            "a load",
            lambda: (
                cluster.type("gw2", "policy show --json", None)[0]["generation"]
                > row["generation"]
            ),
        )
        assert cluster.has("gw2") == "agreed"
        assert "is not the policy in force" in str(cluster.type("gw2", "status --json", None))
        cluster.current_files()
        cluster.apply("gw1", f"{cluster.file('local')} --local")
        cluster.lab.power_off("gw2")
        cluster.signal("gw1", "hafwd")
        cluster.whole()
        assert (cluster.has("gw1"), cluster.has("gw2")) == ("local", "agreed")
        cluster.type("gw1", "config rollback")
        assert cluster.all_have("agreed")

    @pytest.mark.gate("generations")
    def test_who_cannot_load_it_takes_no_group_unless_it_is_the_last(self, cluster):
        active, other = cluster.active(), cluster.backup()
        with cluster.refusing(other):
            cluster.apply(active, f"{cluster.file('forced')} --without {other}")
            wait_for("unfit", lambda: "lacks the cluster's" in str(cluster.leased(other).unfit))
            wait_for("it says so", lambda: "kept" in cluster.type(other, "policy show", None))
            cluster.lab.power_off(active)
            assert cluster.active() == other
        wait_for("it follows", lambda: cluster.has(other) == "forced", 40)

    @pytest.mark.gate("generations")
    def test_a_device_of_an_edit_that_is_not_running_is_refused(self, cluster):
        config, file = cluster.lab.config_file, cluster.file("early")
        text = config.read_text()
        file.write_text(file.read_text().replace("[lan]", "[lan]\n  more: [spare]"))

        def warned():
            problems = cluster.type("gw1", "status --json", None)["problems"]
            return {row["scope"] for row in problems if row["code"] == "cluster_file_edited"}

        config.write_text(text + "devices: {spare: {device: spare0}}\n")
        try:
            wait_for("all nodes warn", lambda: warned() == set(cluster.lab.config.nodes))
            assert "spare" in cluster.apply("gw1", f"{file} --force", 1)
        finally:
            config.write_text(text)
        wait_for("no node warns", lambda: not warned())

    @pytest.mark.gate("generations")
    def test_check_refuses_a_cluster_file_that_the_revision_does_not_fit(self, cluster):
        cluster.current_files()
        cluster.apply("gw1", cluster.file("on-lan"))
        renamed = cluster.folder / "renamed"
        renamed.mkdir()
        for file in (cluster.lab.config_file, cluster.configured):
            (renamed / file.name).write_text(re.sub(r"\blan\b", "inner", file.read_text()))
        said = cluster.type("gw1", f"check {renamed / 'cluster.yaml'}", 1)
        assert "which a boot loads, does not fit" in said

    @pytest.mark.gate("generations")
    def test_a_boot_without_its_revision_loads_only_a_file_that_equals_it(self, cluster):
        node = cluster.backup()
        cluster.current_files()
        cluster.configured.write_text(policy("newer"))
        cluster.apply("gw1", cluster.configured)
        cluster.configured.write_text(policy("older"))
        cluster.lab.power_off(node)
        pack = cluster.ledger(node).head.pack
        for gateway in cluster.gateways:  # Otherwise it would be fetched again.
            store = PolicyStore(cluster.lab.paths(gateway))
            while store.pack(pack):  # It can be both on the disk and in memory.
                store.path(pack).unlink()
        cluster.lab.start(node)

        def shown():
            return cluster.type(node, "policy show", None)

        wait_for(shown, lambda: "cannot be loaded" in shown())
        time.sleep(5)  # A load of the file would begin at once, and take about a second.
        assert cluster.has(node) == "", "no older policy, which may be more open"
        cluster.configured.write_text(policy("newer"))
        wait_for("the file is loaded", lambda: cluster.has(node) == "newer", 40)
        cluster.apply(cluster.active(), cluster.configured)  # Stores it again.
        cluster.apply(cluster.active(), cluster.file("fitting"))
        wait_for("a new revision", lambda: cluster.all_have("fitting"))
        cluster.current_files()

    @pytest.mark.gate("generations")
    def test_a_policy_that_is_wrong_for_a_flow_ends_it_only_when_confirmed(self, cluster):
        active, rule = cluster.active(), "  - {from: lan, to: wan, services: ping, action: drop}\n"
        file, server = (
            cluster.file("strict", rules=rule),
            lab_addresses(cluster.lab.config)[0].server,
        )
        assert cluster.type(active, f"config apply {file} --dry-run --json")["changed"]
        assert cluster.pings(server)
        cluster.apply(active, f"{file} --confirm 1m")
        assert server in cluster.execute(active, "conntrack", "-L", "-p", "icmp")[1]
        cluster.type(cluster.backup(), "config confirm")
        assert server not in cluster.execute(active, "conntrack", "-L", "-p", "icmp")[1]

    @pytest.mark.gate("generations")
    def test_two_operators_at_once(self, cluster):
        for names in (("same", "same"), ("one", "other")):
            files = dict(zip(cluster.gateways, map(cluster.file, names), strict=True))
            both = [
                cluster.begin(node, f"config apply {file} --yes") for node, file in files.items()
            ]
            said = [process.communicate(timeout=60) for process in both]
            won = [name for name, one in zip(names, both, strict=True) if not one.returncode]
            assert len(won) == 2 or "has come in between" in str(said)
            assert len(won) == 2 or names[0] != "same"
            assert any(map(cluster.all_have, won))

    @pytest.mark.gate("generations")
    def test_100000_entries_and_a_flushed_ruleset(self, cluster):
        file, first = cluster.folder / "feed.txt", ip_address("100.64.0.0")
        file.write_text("".join(f"{first + 3 * n} ; x\r\n" for n in range(100_000)), "utf-16")
        cluster.undisturbed(
            lambda: cluster.type("gw1", f"set add banned --from {file} --timeout 1h")
        )
        rows = cluster.type("gw2", "set list banned 100.64.0.0/10 --json")
        assert len(rows) == 100_000
        assert 3500 < rows[0]["left_s"] <= 3600
        backup = cluster.backup()
        cluster.execute(backup, "nft", "flush", "ruleset")
        wait_for("the rules", lambda: cluster.has(backup))
        assert all(cluster.lists(node, rows[-1]["entry"]) for node in cluster.gateways)
        cluster.type("gw2", "set del banned 100.64.0.0/10")
        assert not cluster.lists("gw1", rows[-1]["entry"])

    @pytest.mark.gate("generations")
    def test_a_full_disk_refuses_and_can_be_left_out(self, cluster):
        before, file, disks = cluster.has("gw1"), cluster.file("full"), MachineFaults(cluster.lab)
        disks.shrink_disk("gw2")
        disks.fill_disk("gw2")
        assert "No space left" in cluster.apply("gw1", file, 1)
        assert cluster.all_have(before)
        cluster.apply("gw1", f"{file} --without gw2")
        wait_for("it follows all the same", lambda: cluster.all_have("full"))
        assert "cannot be saved for the next boot" in str(cluster.type("gw2", "status --json", 1))
        disks.free_disks()
        store = PolicyStore(cluster.lab.paths("gw2"))
        wait_for("the disk", lambda: all(map(store.on_disk, ("ledger", store.ledger().head.pack))))


@pytest.mark.gate("faults")
class TestKills:
    """Tests that kill a process at each step of a policy change that was started on gw1."""

    @pytest.mark.parametrize(
        ("victim", "step"),
        [
            *product(["gw1", "gw2"], ["tried", "offered", "agreed", "put"]),
            *product(["raftd"], ["tried", "offered", "agreed"]),
            *product(["worker"], ["tried", "put"]),
            ("hafwctl", "tried"),
        ],
    )
    def test_the_old_or_the_new_one_everywhere(self, cluster, victim, step):
        old, new, before = cluster.has("gw1"), f"{victim}-{step}", cluster.ledger("gw2")
        active = cluster.active()
        epoch, begun = cluster.epoch(active), cluster.lab.paths("gw2").load_begun
        reached = {
            "tried": lambda: self.workers(cluster),
            "offered": lambda: cluster.ledger("gw2") != before,
            "agreed": lambda: cluster.ledger("gw1").head.step > before.head.step,
            "put": begun.exists,
        }
        typed = cluster.begin("gw1", f"config apply {cluster.file(new)} --yes")
        pids = {node: cluster.lab.pids(node) for node in cluster.lab.config.nodes}
        victims = {"hafwctl": [typed.pid], "raftd": [of["raftd"] for of in pids.values()]}
        victims |= {node: [of["hafwd"]] for node, of in pids.items()}
        wait_for(step, reached[step])
        for pid in victims.get(victim) or wait_for("a worker", lambda: self.workers(cluster)):
            os.kill(pid, signal.SIGKILL)
        _, said = typed.communicate(timeout=60)
        cluster.whole()
        wait_for("Raft", lambda: cluster.type("gw1", "status --json", None)["raft"][0:1])
        allowed = {old, new}
        if typed.returncode == 0 or victim == "hafwctl":
            allowed = {new}
        elif "nothing was changed" in said or "is in force again" in said:
            allowed = {old}
        time.sleep(1)  # hafwd polls Raft once a second.
        wait_for(f"{allowed}: {said}", lambda: any(map(cluster.all_have, allowed)))
        wait_for("its end", lambda: not self.workers(cluster))
        assert_still_holder(cluster.holders(), active)
        assert_lease_kept(cluster.epoch(active) == epoch)

    def workers(self, cluster):
        """Return the forks of gw2's warm worker."""
        found = []
        for pid in cluster.lab.all_pids("gw2"):
            with suppress(OSError):
                is_warm = b"fork_server" in Path(f"/proc/{pid}/cmdline").read_bytes()
                found += [pid] * (is_warm and os.getsid(pid) != pid)
        return found


@pytest.mark.gate("lossless")
@pytest.mark.alone
class TestLarge:
    @pytest.mark.parametrize("more", ["", "except_source: 10.0.0.1, "], ids=["a map", "rules"])
    def test_udp_loses_nothing_while_80000_rules_are_applied(self, cluster, more):
        first = ip_address("198.18.0.0")
        rules = "".join(
            f"  - {{from: lan, to: wan, destination: {first + n}, {more}action: {action}}}\n"
            for n, action in enumerate(["drop", "accept"] * 40_000)
        )
        file = cluster.file("large", rules=rules)
        cluster.undisturbed(lambda: cluster.apply(cluster.active(), file))
        assert cluster.all_have("large")
        assert (cluster.type("gw1", "policy show --json")[0]["rules"] > 80_000) == bool(more)


@pytest.mark.gate("generations")
def test_one_of_two_nodes_decides_alone_and_drift_may_be_left(lab_alone, tmp_path):
    pair = re.sub(r"(?s)  wit:.*groups:", "groups:", (FOLDER / "cluster.yaml").read_text())
    with own_lab(tmp_path, "quorum: two-node\nrepair_policy: false", policy("first"), pair) as lab:
        cluster = Cluster(lab, tmp_path)
        lab.power_off("gw2")
        cluster.apply("gw1", f"{cluster.file('alone')} --confirm 1m")
        cluster.type("gw1", "config confirm")
        cluster.whole()
        assert cluster.all_have("alone")
        rule = "add rule inet hafw_policy input counter comment is-more"
        for applying in ("gw2", "gw1"):
            cluster.execute("gw2", "nft", rule)
            wait_for("an alarm", lambda: "drift" in cluster.status_text("gw2"))
            assert "more" in cluster.has("gw2")
            cluster.apply(applying, cluster.file("alone"))
            assert cluster.all_have("alone")
