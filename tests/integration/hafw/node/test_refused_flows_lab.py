"""Test in a lab that lasting changes end the connections that they refuse, and no others."""

import json
import os
import signal
import socket
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address

import pytest

from hafw.base.flow import FlowKey
from hafw.kernel.netns import entered
from hafw.ledger.files import PolicyStore
from hafw.ledger.pending_flows import read_pending
from sync.conntrack.requests import build_create
from sync.conntrack.sockets import RequestSocket
from tests.bench.harness import conntrack_capacity
from tests.integration.hafw.node.test_generations import Cluster
from tests.support.commands import hafwctl
from tests.support.own_lab import FOLDER, STARTING_TIMERS, own_lab
from tests.support.policy_namespaces import CLIENT, FAMILY, INNER, SERVER, VIP_WAN
from tests.support.syncd_flows import flow
from tests.support.time_bounds import assert_still_holder
from tests.support.waiting import wait_20s as wait_for
from tests.support.waiting import wait_for as wait_long

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("revisions")]
SLOW = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
LISTS = "addresses: {banned: {live: true}, guests: {live: true}}\n"
BY_LISTS = (
    "{from: lan, destination: banned, tcp: 7001, action: drop}",
    "{from: lan, source: guests, tcp: 7002, action: accept}",
    "{from: lan, tcp: 7002, action: drop}",
)
TO_GATEWAYS = "{from: lan, to: self, tcp: [22], action: accept}"
NO_MAIL = "{from: lan, services: [smtp], action: drop, comment: no mail}"
FLOWS = int(os.environ.get("HAFW_TEST_FLOWS", "500000"))


def policy(*first):
    lines = "".join(f"  - {rule}\n" for rule in (*first, *BY_LISTS))
    return (FOLDER / "policy.yaml").read_text().replace("rules:\n", f"rules:\n{lines}") + LISTS


class RefusingSite(Cluster):
    def __init__(self, lab, folder, stack):
        super().__init__(lab, folder)
        self.stack = stack

    def config(self, words, text=None):
        if text:
            self.configured.write_text(text)
        options = "--json" if words == "diff" else "--yes --json"
        return self.type(self.active(), f"config {words} {options}")

    def open_pair(self, address, port, host="server", *, client="client", via=None):
        family = FAMILY[ip_address(address).version]
        with entered(f"hafw-{host}"):
            door = socket.create_server((address, port), family=family)
        with door, entered(f"hafw-{client}"):
            near = self.stack.enter_context(socket.create_connection((via or address, port), 10))
            pair = near, self.stack.enter_context(door.accept()[0])
        assert passes(pair)
        return pair

    def is_idle(self):
        return not any(read_pending(self.lab.paths(node)).groups for node in self.gateways)

    def count(self, node, select=lambda _: True):
        with entered(f"hafw-{node}"), RequestSocket() as kernel:
            return sum(select(entry) for chunk in kernel.dump() for entry in chunk)

    def is_fast(self, pair):
        ends = [end[:2] for end in (pair[0].getsockname(), pair[0].getpeername())]
        words = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in ends]
        [found] = self.type(self.active(), f"explain tcp {' '.join(words)} --json")
        return found["fast_path"].startswith("yes")

    def has_flow(self, pair):
        port = pair[0].getsockname()[1]
        return any(self.count(n, lambda e: e.key.orig.sport == port) for n in self.gateways)


def passes(pair, wait_s=5):
    """Exchange enough packets for the fast path to take the connection."""
    for one, other in (pair, pair[::-1]) * 30:
        other.settimeout(wait_s)
        try:
            one.send(b"x")
            other.recv(1)
        except OSError:
            return False
    return True


def stopped(*pairs):
    return not any(passes(pair, 0.3) for pair in pairs)


@pytest.fixture(scope="class")
def lab(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("lab"), SLOW, policy()) as made:
        yield made


@pytest.fixture
def site(lab, tmp_path):
    with ExitStack() as stack:
        site = RefusingSite(lab, tmp_path, stack)
        site.whole()
        site.config("apply --force", policy(TO_GATEWAYS))
        wait_for("nothing is pending", site.is_idle)
        yield site


class TestChanges:
    def test_an_apply_ends_what_it_refuses_and_spares_its_session(self, site, monkeypatch):
        mail = [site.open_pair(SERVER[family], 25) for family in (4, 6)]
        logins = [site.open_pair(site.lan_addresses(n)[0], 22, n) for n in site.gateways]
        own = site.open_pair(site.lan_addresses(site.active())[0], 22, site.active())
        web = site.open_pair(SERVER[4], 80)
        ends = (*own[0].getsockname(), *own[0].getpeername())
        monkeypatch.setenv("SSH_CONNECTION", " ".join(map(str, ends)))

        rows = site.config("diff", policy(NO_MAIL))["would_end"]
        assert sorted((row["host"], row["rule"], row["connections"]) for row in rows) == [
            (CLIENT[4], "no rule accepts it", 2),
            (CLIENT[4], "rules.0: no mail", 1),
            (CLIENT[6], "rules.0: no mail", 1),
        ]
        assert site.config("apply --dry-run")["would_end"] == rows
        assert "4 live connections would end" in site.type(site.active(), "config diff")
        assert all(map(passes, (*mail, *logins)))

        assert site.config("apply")["flows_ended"] == 4
        wait_for("no replicas", lambda: not any(map(site.has_flow, (*mail, *logins))))
        assert stopped(*mail, *logins)
        assert all(map(passes, (web, own)))

    def test_what_a_wider_policy_lets_in_ends_with_its_rollback(self, site):
        site.config("apply", policy(NO_MAIL, TO_GATEWAYS))
        wait_for("nothing is pending", site.is_idle)
        assert site.config("apply", policy(TO_GATEWAYS))["flows_ended"] == 0
        assert site.is_idle()  # Otherwise the BACKUP would wait for the holder's worker.
        mail = site.open_pair(SERVER[4], 25)
        assert site.config("rollback")["flows_ended"] == 1
        assert stopped(mail)

    def test_a_trial_ends_connections_only_once_it_is_confirmed(self, site):
        mail = site.open_pair(SERVER[4], 25)
        done = site.config("apply --confirm 1h", policy(NO_MAIL))
        assert [row["connections"] for row in done["would_end"]] == [1]
        banned = site.open_pair(SERVER[4], 7001)
        site.type(site.backup(), f"set add banned {SERVER[4]}")
        wait_for("a list does not wait for the trial", lambda: not site.has_flow(banned))
        site.type(site.backup(), f"set del banned {SERVER[4]}")
        assert passes(mail)
        assert site.config("confirm")["flows_ended"] == 1
        assert stopped(mail)

        site.config("rollback --confirm 1h")
        mail = site.open_pair(SERVER[6], 25)
        assert site.config("rollback")["flows_ended"] == 1
        assert stopped(mail)

    def test_lists_end_connections_when_entries_come_go_and_expire(self, site):
        site.type("gw1", f"set add guests {CLIENT[4]}")
        banned, allowed = site.open_pair(SERVER[6], 7001), site.open_pair(SERVER[4], 7001)
        removed = site.open_pair(SERVER[4], 7002)
        site.type("gw2", f"set add banned {SERVER[6]}")
        site.type("gw1", f"set del guests {CLIENT[4]}")
        site.type("gw1", f"set add guests {CLIENT[6]} --timeout 8s")
        expired = site.open_pair(SERVER[6], 7002)
        for pair in (banned, removed, expired):
            wait_for("the end", lambda pair=pair: not site.has_flow(pair))
        site.type("gw2", f"set del banned {SERVER[6]}")
        assert stopped(banned, removed, expired)
        assert passes(allowed)

    def test_a_refresh_of_a_feed_ends_connections(self, site):
        feed = site.folder / "feed.txt"
        feed.write_text("198.18.0.1\n")
        source = f'feed: {{url: "file://{feed}", except_local: false}}, banned:'
        text = policy("{from: lan, destination: feed, action: drop}")
        site.config("apply", text.replace("banned:", source))
        listed, other = site.open_pair(SERVER[4], 80), site.open_pair(SERVER[6], 80)
        feed.write_text(f"{SERVER[4]}\n")
        site.type("gw1", "set refresh feed")
        wait_for("the end", lambda: not site.has_flow(listed))
        assert passes(other)

    @pytest.mark.parametrize("by", ["rule", "list"])
    def test_a_host_that_is_named_by_its_mac_loses_both_families(self, site, by):
        [route] = json.loads(site.execute("client", "ip", "-j", "route", "get", SERVER[4])[1])
        [device] = json.loads(site.execute("client", "ip", "-j", "link", "show", route["dev"])[1])

        def refuse(mac):
            if by == "rule":
                rule = f'{{from: lan, source: "{mac}", tcp: 25, action: drop}}'
                site.config("apply", policy(rule))
            else:
                site.type(site.backup(), f"set add guests {mac}")

        if by == "list":
            site.config("apply", policy("{from: lan, source: guests, tcp: 25, action: drop}"))
        mail = [site.open_pair(SERVER[family], 25) for family in (4, 6)]
        web = [site.open_pair(SERVER[family], 80) for family in (4, 6)]
        refuse("02:00:5e:00:53:77")
        wait_for("nothing is pending", site.is_idle)
        for pair in mail:
            wait_for("the fast path", lambda pair=pair: passes(pair) and site.is_fast(pair))
        refuse(device["address"])
        wait_for("the end", lambda: not any(map(site.has_flow, mail)))
        site.type(site.backup(), f"set del guests {device['address']}")
        assert stopped(*mail)
        assert all(map(passes, web))

    def test_a_repair_ends_what_got_in_past_the_policy(self, site):
        node = site.backup()
        addresses = site.lan_addresses(node)
        allowed = [site.open_pair(address, 22, node) for address in addresses]
        web = site.open_pair(SERVER[4], 80)
        site.signal(node, "hafwd", signal.SIGSTOP)
        site.execute(node, "nft", "delete table inet hafw_policy")
        intruders = [site.open_pair(address, 23, node) for address in addresses]
        site.signal(node, "hafwd", signal.SIGCONT)
        wait_for("the end", lambda: not any(map(site.has_flow, intruders)))
        assert stopped(*intruders)
        assert all(map(passes, (*allowed, web)))

    def test_an_interrupted_apply_ends_them_too(self, site):
        mail = site.open_pair(SERVER[4], 25)
        store = PolicyStore(site.lab.paths(site.active()))
        before = store.ledger()
        site.configured.write_text(policy(NO_MAIL))
        with site.begin(site.active(), "config apply --yes") as command:
            wait_for("the decision", lambda: store.ledger().head != before.head)
            command.kill()
        wait_for("the end", lambda: not site.has_flow(mail))
        assert stopped(mail)

    def test_udp_follows_a_port_forward_and_tcp_goes_on(self, site):
        tcp = site.open_pair(INNER[4], 8080, "client", client="server", via=VIP_WAN[4])
        with entered("hafw-client"):
            old, new = (
                site.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(2)
            )
        with entered("hafw-server"):
            sender = site.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        old.bind((INNER[4], 8080))
        new.bind((CLIENT[4], 8080))

        def arrives(receiver):
            receiver.settimeout(0.5)
            sender.sendto(b"?", (VIP_WAN[4], 8080))
            with suppress(TimeoutError):
                return receiver.sendto(*receiver.recvfrom(1))
            return False

        assert arrives(old)
        site.config("apply", policy().replace(f"{INNER[4]}:", f"{CLIENT[4]}:"))
        wait_for("the new server", partial(arrives, new))
        assert passes(tcp)
        assert site.config("apply --flush-changed")["flows_ended"] == 1
        assert stopped(tcp)

    def test_kept_connections_outlast_restarts_other_changes_and_a_move(self, site):
        mail = site.open_pair(SERVER[4], 25)
        login = site.open_pair(site.lan_addresses(site.backup())[0], 22, site.backup())
        assert site.config("apply --keep-connections", policy(NO_MAIL))["flows_ended"] == 0
        site.restart_hafwds()
        site.type(site.active(), f"group move main {site.backup()} --wait 20 --yes")
        site.type("gw1", f"set add banned {SERVER[4]}")
        site.config("apply", policy(NO_MAIL, "{from: lan, udp: 9, action: drop}"))
        site.type("gw1", f"set del banned {SERVER[4]}")
        wait_for("nothing is pending", site.is_idle)
        assert all(map(passes, (mail, login)))

    def test_a_local_change_ends_connections_unless_it_keeps_them(self, site):
        kept = site.open_pair(SERVER[4], 25)
        ended = site.open_pair(SERVER[4], 26)
        site.configured.write_text(policy(NO_MAIL))
        site.type(site.active(), "config apply --yes --local --keep-connections")
        site.configured.write_text(policy(NO_MAIL, "{from: lan, tcp: 26, action: drop}"))
        assert "Ended 1 connection" in site.type(site.active(), "config apply --yes --local")
        wait_for("the end", lambda: not site.has_flow(ended))
        assert passes(kept)

    def test_the_backup_ends_them_if_the_active_gateway_dies_first(self, site):
        active, backup = site.active(), site.backup()
        mail, web = site.open_pair(SERVER[4], 25), site.open_pair(SERVER[4], 80)
        site.signal(active, "hafwd", signal.SIGSTOP)
        site.configured.write_text(policy(NO_MAIL))
        site.type(backup, f"config apply --yes --without {active}")
        assert passes(mail)
        port = mail[0].getsockname()[1]  # Closed connections of earlier tests stay in TIME_WAIT.
        assert site.count(backup, lambda e: e.key.orig.sport == port)
        site.lab.power_off(active)
        wait_for("the end", lambda: not site.count(backup, lambda e: e.key.orig.sport == port))
        assert passes(web, 10)
        assert stopped(mail)
        site.lab.start(active)


def test_what_only_an_overruled_revision_has_let_in_ends(lab_alone, tmp_path):
    """The gateway that has let the connection in yields, and the other never had its policy."""
    with own_lab(tmp_path, SLOW, policy(NO_MAIL)) as lab, ExitStack() as stack:
        site = RefusingSite(lab, tmp_path, stack)
        active, backup = site.active(), site.backup()
        lab.silence(active, devices=["lan0", "wan0"])
        lab.silence(backup, devices=["sync0", "sync1"])
        command = "node", "run-alone", "--yes", "--listen", "0"
        wait_long("run-alone", lambda: hafwctl(*command, machine=backup).returncode == 0, 30)
        site.configured.write_text(policy())
        site.type(backup, f"config apply --yes --force --without {active} --without wit")
        mail, web = site.open_pair(SERVER[4], 25), site.open_pair(SERVER[4], 80)
        site.configured.write_text(policy(NO_MAIL, "{from: lan, udp: 9, action: drop}"))
        site.type(active, f"config apply --yes --force --without {backup}")
        assert passes(mail)

        lab.heal_all()
        wait_long("the end", lambda: not site.has_flow(mail), 60)
        assert site.active() == active
        assert passes(web, 10)


def idle_flow(number, host, port):
    """Return a masqueraded TCP flow whose tuples differ for each number."""
    entry = flow(number & 0x3FFF)
    server = (ip_address("198.18.0.0") + (number >> 14)).packed
    orig = replace(entry.key.orig, src=ip_address(host).packed, dst=server, dport=port)
    return replace(entry, key=FlowKey(0, orig), reply=replace(entry.reply, src=server, sport=port))


@pytest.mark.gate("lossless")
@pytest.mark.alone
@pytest.mark.timeout(900)
def test_ending_1000_of_500000_flows_disturbs_no_other_and_costs_no_lease(lab_alone, tmp_path):
    """A rule for a host needs only that host's flows tested, and a rule for a port needs all."""

    def idle(entry):
        return entry.key.orig.dst.startswith(bytes((198, 18)))

    def has_replicas(count):
        return site.count(site.backup(), idle) == count

    def apply(what, rules, ended):
        site.configured.write_text(policy(*rules))
        begun = time.monotonic()
        assert site.config("apply")["flows_ended"] == ended
        seconds = time.monotonic() - begun
        sys.stdout.write(f"{what}: {ended} of {FLOWS} flows ended in {seconds:.1f} s\n")

    def apply_all():
        opening = "{from: wan, to: lan, tcp: 9, action: accept}"
        one_host = "{from: lan, source: 192.0.2.66, destination: 0.0.0.0/0, action: drop}"
        apply("a rule that accepts", [opening], 0)
        apply("a rule for a host", [opening, one_host], 1000)
        apply("a rule for a port", [opening, one_host, NO_MAIL], 1000)

    kinds = {0: ("192.0.2.66", 80), 1: ("192.0.2.67", 25)}
    with (
        conntrack_capacity(FLOWS + 10_000),
        own_lab(tmp_path, f"lease: {STARTING_TIMERS}", policy()) as lab,
        ExitStack() as stack,
    ):
        site = RefusingSite(lab, tmp_path, stack)
        active = site.active()
        for node in site.gateways:
            site.execute(node, "ip", "route", "add", "198.18.0.0/16", "via", SERVER[4])
        for start in range(0, FLOWS, 10_000):
            flows = [
                idle_flow(n, *kinds.get(n % (FLOWS // 1000), (f"192.0.2.{100 + n % 100}", 443)))
                for n in range(start, start + 10_000)
            ]
            with entered(f"hafw-{active}"), RequestSocket() as kernel:
                assert not any(kernel.execute([build_create(entry) for entry in flows]))
            with entered(f"hafw-{site.backup()}"), RequestSocket() as kernel:
                wait_for("replicas", partial(kernel.get, flows[-1].key))
            assert_still_holder(site.holders(), active)  # A BACKUP deletes such flows as orphans.
        site.undisturbed(apply_all)
        assert site.count(active, idle) == FLOWS - 2000
        wait_long("the replicas follow", partial(has_replicas, FLOWS - 2000), 60)
        assert not site.syncd(active).counters.get("event_overruns")
