"""Test stand-ins with real daemons and kernels, under bulk TCP and with the fast path."""

import json
import os
import select
import signal
import socket
import time
from contextlib import ExitStack

import pytest

from cluster.lease.stand_in import WAIT_VARIABLE
from cluster.leased.signs_of_life import ETHERNET_TYPE
from hafw.base.ipc.messages import NoStandIn
from hafw.lab.namespaces import namespace_of
from tests.support.busy_connections import SERVERS
from tests.support.network import batch
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.stand_ins import (
    POLICY,
    count,
    dropping,
    opened,
    outlook,
    suspect_falsely,
    traffic,
    wait_prepared,
)
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(300)]
SETTINGS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\ndamping: {losses: 0}"
FTP_RULE = "  - {from: wan, to: lan, tcp: 21, action: accept}\n"
INNER_SERVER = "2001:db8:1::20"


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(WAIT_VARIABLE, "4")
        policy = POLICY.replace("rules:\n", f"rules:\n{FTP_RULE}")
        with own_lab(tmp_path_factory.mktemp("stand-in"), SETTINGS, policy) as lab:
            yield Site(lab)


@pytest.mark.parametrize("version", [4, 6])
def test_a_stand_in_carries_a_connection_and_admits_none(site, version):
    family, address = SERVERS[version]
    with ExitStack() as stack:
        server = stack.enter_context(opened("server", family, socket.SOCK_DGRAM))
        server.bind((address, 0))
        server.settimeout(5)
        known, new = (
            stack.enter_context(opened("client", family, socket.SOCK_DGRAM)) for _ in "12"
        )
        holder, backup = wait_prepared(site)
        replicas = site.syncd(backup).groups[0].replicas
        known.sendto(b"known", server.getsockname())
        server.recv(9)
        wait_for("a replica", lambda: site.syncd(backup).groups[0].replicas > replicas)

        stack.callback(site.lab.heal_all)
        site.lab.silence(holder)
        while not select.select([server], [], [], 0.002)[0]:
            known.sendto(b"known", server.getsockname())
        new.sendto(b"new", server.getsockname())
        time.sleep(0.1)
        passed = set()
        while select.select([server], [], [], 0)[0]:
            passed.add(server.recv(9))
        assert not site.announces(backup), "the election was too early to show anything"
        assert passed == {b"known"}
        wait_for("the takeover", lambda: site.announces(backup))


def test_a_transfer_that_ftp_has_negotiated_can_begin_during_a_stand_in(site):
    batch(namespace_of("server"), f"route replace {INNER_SERVER} via 2001:db8:2::fe")
    with ExitStack() as stack:
        command_port, data_port, commands, data = (
            stack.enter_context(opened(host, socket.AF_INET6))
            for host in ("client", "client", "server", "server")
        )
        for listener, port in ((command_port, 21), (data_port, 0)):
            listener.bind((INNER_SERVER, port))
            listener.listen()
        holder, backup = wait_prepared(site)
        commands.connect((INNER_SERVER, 21))
        served = stack.enter_context(command_port.accept()[0])
        for reply in (b"220 ready", b"229 Passive (|||%d|)" % data_port.getsockname()[1]):
            served.sendall(reply + b"\r\n")
            commands.recv(99)
            commands.sendall(b"EPSV\r\n")
            served.recv(99)
        time.sleep(0.3)  # The expectation is replicated.
        before = count(site, "stand_ins")

        stack.callback(site.lab.heal_all)
        site.lab.silence(holder)
        wait_for("a stand-in", lambda: count(site, "stand_ins") > before)
        assert not site.announces(backup), "the election was too early to show anything"
        data.settimeout(10)
        data.connect(data_port.getsockname())
        wait_for("the takeover", lambda: site.announces(backup))


def logged(site, node, daemon, event):
    lines = (site.lab.paths(node).run / f"{daemon}.log").read_text().splitlines()
    return [json.loads(line) for line in lines if f'"{event}"' in line]


def ends_in_hand_over(site):
    """Cause a false suspicion. Only a stand-in that has carried nothing may end without the group.

    That happens if the holder's frames take the MAC back before a host has sent to it.
    """
    before = {node: len(logged(site, node, "leased", "stand_in_ended")) for node in site.gateways}
    backup = suspect_falsely(site)

    def ends():
        return logged(site, backup, "leased", "stand_in_ended")[before[backup] :]

    wait_for("the stand-in's end", lambda: site.holders() == [backup] or ends())
    assert not any(end["has_carried"] for end in ends())
    return not ends()


def test_a_holder_hands_over_after_a_false_suspicion(site):
    with traffic(site) as bulk:
        for _ in range(3):
            assert any(ends_in_hand_over(site) for _ in range(4))
            bulk.wait_progress()


def keeps_entries_at_restart(site, holder):
    """Restart a holder's hafw-syncd. Return True if the new one trusts the kernel's windows."""
    before = len(logged(site, holder, "syncd", "group_held"))
    os.kill(site.lab.pids(holder)["syncd"], signal.SIGTERM)
    held = wait_for("a new one", lambda: logged(site, holder, "syncd", "group_held")[before:])
    return held[0]["contiguous"]


def test_a_holder_that_cannot_hear_its_stand_in_takes_the_mac_back(site):
    with traffic(site) as bulk:
        holder, backup = wait_prepared(site)
        overruled = count(site, "stand_ins_overruled")
        nodes = site.lab.config.nodes
        addresses = [str(link.address.ip) for link in nodes[holder].links.values()]
        addresses += [str(port.ipv4.ip) for port in nodes[holder].segments.values()]
        deaf = f"ip saddr {{ {', '.join(addresses)} }} udp dport 7410"
        with ExitStack() as stack:
            stack.enter_context(dropping(site.lab, backup, deaf, hook="egress"))
            stack.enter_context(dropping(site.lab, holder, f"ether type {ETHERNET_TYPE}"))
            wait_for("the MAC returns", lambda: count(site, "stand_ins_overruled") > overruled)
            bulk.wait_progress(100)
        wait_prepared(site)
        assert not keeps_entries_at_restart(site, holder)
        assert site.holders() == [holder]
    site.wait_healthy()


def test_a_backup_that_was_cut_off_does_not_get_the_group(site):
    holder, backup = wait_prepared(site)
    before = count(site, "stand_ins")
    epoch = site.epoch(holder)
    with traffic(site):
        site.lab.silence(backup)
        wait_for("a stand-in", lambda: count(site, "stand_ins") > before)
        site.lab.heal(backup)
        wait_prepared(site)
    assert site.epoch(holder) == epoch


def test_the_loss_of_all_links_is_no_suspicion(site):
    holder, _ = wait_prepared(site)
    before = count(site, "stand_ins")
    site.lab.silence(holder, devices=["sync0", "sync1"])
    try:
        time.sleep(2.5)  # Two surveys of the paths.
    finally:
        site.lab.heal_all()
    assert count(site, "stand_ins") == before


def test_a_single_answering_path_is_not_trusted(site):
    holder, backup = wait_prepared(site)
    only_link = f'iifname != "{holder}-sync0" ether type {ETHERNET_TYPE}'
    with dropping(site.lab, holder, only_link):
        wait_for("none", lambda: outlook(site.lab, backup).no_stand_in == NoStandIn.NO_ANSWER)
    wait_prepared(site)
