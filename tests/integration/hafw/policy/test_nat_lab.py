"""Test that every kind of NAT, uplinks and helpers survive a power cut in a lab with strict TCP.

The tests also check how hafwd maintains the routes of uplinks.
"""

import re
import sys
from contextlib import ExitStack, closing, contextmanager
from ipaddress import ip_address

import pytest

from hafw.base.flow import AF_INET6, IPPROTO_TCP, Tuple, mark_owner
from hafw.kernel.fast_flows import FastFlows
from hafw.lab.namespaces import SWITCH, namespace_of
from tests.support.commands import hafwctl
from tests.support.helped_flows import EVERY, SPOKEN, announce, begin, helpers_in, said, trap
from tests.support.kernel_helpers import PRESENT_HELPERS
from tests.support.nat_cases import (
    NEUTRAL_PUBLIC,
    NFT_FILE,
    POLICY,
    TOUCHED,
    Case,
    Flows,
    alive,
    cluster_text,
    furnish,
    ip_both,
)
from tests.support.network import batch, inside, spaces
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("lab_alone")]


@contextmanager
def nat_lab(folder, more="", without=frozenset()):
    (folder / "own.nft").write_text(NFT_FILE)
    more += "\nlease: {heartbeat_ms: 100, lease_ms: 1000}"
    with (
        own_lab(folder, more, POLICY, cluster_text(), without) as lab,
        spaces("other") as (other,),
        ExitStack() as stack,
    ):
        plug = f"link add other up master wan2 type veth peer name eth0 netns {other}"
        batch(namespace_of(SWITCH), plug)
        hosts = {name: namespace_of(name) for name in ("client", "server")} | {"other": other}
        cluster = Site(lab)
        # Set up the ACTIVE node first, or it would hand over to a peer that has a default route.
        furnish(hosts, map(namespace_of, (cluster.active(), cluster.backup())), "lan0")
        yield cluster, Flows(hosts, stack)


def every_kind(flows):
    return {
        (name, family): flows.connect(case, family)
        for name, case in TOUCHED.items()
        for family in case.families
    }


def entries(node, table="conntrack"):
    listing = ("conntrack", "-L", table, "-o", "extended", "-f")
    return "".join(inside(namespace_of(node), *listing, family) for family in ("ipv4", "ipv6"))


def cut_power(cluster):
    active, backup = cluster.active(), cluster.backup()
    assert (
        inside(namespace_of(backup), "sysctl", "-n", "net.netfilter.nf_conntrack_tcp_loose")
        == "0\n"
    )
    cluster.lab.silence(active)
    cluster.lab.power_off(active)
    wait_for("the other is ACTIVE", lambda: cluster.holders() == [backup])


def test_every_kind_lives_through_a_power_cut(tmp_path):
    with nat_lab(tmp_path) as (cluster, flows):
        held = every_kind(flows)
        assert alive(held) == held.keys()
        chosen = [flows.choices(family) for family in (4, 6)]
        helped = {key: begin(flows, *key[:3]) for key in sorted(EVERY)}
        spoken = [(key[3], key[0], ends) for key, ends in helped.items() if key[3] in SPOKEN]
        expected = [(announce(*one, 9000 + n), one[1]) for n, one in enumerate(spoken)]
        backup = cluster.backup()
        last = f"dport={9000 + len(spoken) - 1} "
        wait_for("the last expectation has come", lambda: last in entries(backup, "expect"))
        wait_for(
            lambda: f"every helper, not {helpers_in(entries(backup))}",
            lambda: helpers_in(entries(backup)) == EVERY,
        )

        cut_power(cluster)

        assert alive(held) == held.keys()
        assert [flows.choices(family) for family in (4, 6)] == chosen, "gateways choose alike"
        for case, family in expected:
            assert alive({"announced before": flows.connect(case, family)}), case
        for n, one in enumerate(spoken):
            assert alive({"announced after": flows.connect(announce(*one, 9100 + n), one[1])}), one
        if "snmp-trap" in PRESENT_HELPERS:  # Its module translates for the helper snmp too.
            for port, helper in ((161, "snmp"), (162, "snmp_trap")):
                near, far = helped[4, "udp", port, helper]
                assert said(near, far, trap("lan.21")) == trap("wan.vip")
        controls = {key: ends for key, ends in helped.items() if key[1] == "tcp"}
        assert alive(controls) == controls.keys()
        assert alive(every_kind(flows)) == held.keys(), "new ones"


@pytest.mark.gate("traffic")
def test_checksum_neutral_flows_go_fast_before_and_after_a_power_cut(tmp_path):
    with nat_lab(tmp_path, "fast_path: {enabled: true}") as (cluster, flows):
        held = {name: flows.connect(TOUCHED[name], 6) for name in ("neutral out", "neutral in")}
        keys = []
        for near, _ in held.values():
            source, sport, *_ = near.getsockname()
            destination, dport, *_ = near.getpeername()
            addresses = ip_address(source).packed, ip_address(destination).packed
            keys.append(Tuple(AF_INET6, IPPROTO_TCP, *addresses, sport, dport))

        def are_fast(node):
            for _ in range(20):
                assert alive(held) == held.keys()
            with closing(FastFlows.open(cluster.lab.paths(node))) as counters:
                counts = [counters.counts(key) for key in keys]
            return all(count.is_fast and count.packets for count in counts)

        active = cluster.active()
        backup = cluster.backup()
        wait_for("the flows go fast", lambda: are_fast(active))
        replica = re.compile(f"ESTABLISHED.*{NEUTRAL_PUBLIC}")
        wait_for("both are replicated", lambda: len(replica.findall(entries(backup))) == 2)
        cut_power(cluster)
        wait_for("the flows go fast again", lambda: are_fast(backup))


@pytest.mark.long
def test_without_replication_none_does(tmp_path):
    with nat_lab(tmp_path, without={"sync"}) as (cluster, flows):
        held = every_kind(flows)
        assert alive(held) == held.keys()
        cut_power(cluster)
        assert not alive(held)
        del held["ports", 4], held["ports", 6]  # A new flow may draw the port of a dead one.
        anew = {(name, family): flows.connect(TOUCHED[name], family) for name, family in held}
        assert alive(anew) == held.keys(), "the other gateway forwards"


@pytest.mark.long
def test_every_kind_goes_on_at_an_owner_that_it_is_handed_to(tmp_path):
    balanced = "    balance: syn-owner\n    handoff_packets: 1\n    weights: {gw1: 0}"
    with nat_lab(tmp_path, balanced) as (cluster, flows):
        assert cluster.active() == "gw1"
        held = every_kind(flows)

        def are_handed_off():
            assert alive(held) == held.keys()
            marks = re.findall(r"ESTABLISHED.* mark=(\d+)", entries("gw1"))
            return [mark_owner(int(mark)) for mark in marks].count(2) == len(held)

        wait_for(lambda: entries("gw1"), are_handed_off)
        assert alive(held) == held.keys()


def says(node, words):
    wait_for(
        words, lambda: words in " ".join(hafwctl("status", "--node", node, "-v").stdout.split())
    )


def ours(node):
    asked = [(f, *what.split()) for f in ("-4", "-6") for what in ("rule", "route show table 0")]
    lines = "".join(inside(namespace_of(node), "ip", *words) for words in asked).splitlines()
    return sorted(line for line in lines if "proto 141" in line)


@pytest.mark.long
def test_hafwd_follows_the_uplinks_and_mends_and_removes_their_routes(tmp_path):
    by_main = Case("client lan.10 far.1 7004", "server wan.vip far.1 7004")
    with nat_lab(tmp_path, "    upstream: {wan2: {address: 198.18.3.10}}") as (cluster, flows):

        def second_uplink(state, case):
            for node in cluster.gateways:
                says(node, f"table 74102) {state}")
            return {family: flows.connect(case, family) for family in (4, 6)}

        def cables(state):
            batch(namespace_of(SWITCH), *(f"link set {n}-wan2 {state}" for n in cluster.gateways))

        held = second_uplink("is up", TOUCHED["uplink"])
        inside(flows.hosts["other"], "sysctl", "-qw", "net.ipv4.icmp_echo_ignore_all=1")
        second_uplink("takes no new flows: the upstream check", by_main)
        assert alive(held) == {4, 6}
        inside(flows.hosts["other"], "sysctl", "-qw", "net.ipv4.icmp_echo_ignore_all=0")
        cables("down")
        meanwhile = second_uplink("takes no new flows: no carrier", by_main)
        cables("up")
        second_uplink("is up", TOUCHED["uplink"])
        assert alive(held) == alive(meanwhile) == {4, 6}

        node = cluster.active()
        before = ours(node)
        ip_both(namespace_of(node), "rule del pref 32001", "route flush table 74102")
        wait_for("they are back", lambda: ours(node) == before)
        says(node, "routes of uplinks were gone")
        assert alive(held) == {4, 6}

        cables("down")
        meanwhile = second_uplink("takes no new flows: no carrier", by_main)
        node = cluster.backup()
        cut_power(cluster)
        assert alive(meanwhile) == {4, 6}, "a gateway without that uplink takes over"

        cluster.lab.hold(node)
        removal = ("-m", "hafw.node.network.removal", "--config", cluster.lab.config_file)
        code, output = cluster.execute(node, sys.executable, *removal, "--node", node)
        assert code == 0, output
        assert not ours(node)
        tables = inside(namespace_of(node), "nft", "list", "tables")
        assert tables.strip() == "table inet hafw_removed"
