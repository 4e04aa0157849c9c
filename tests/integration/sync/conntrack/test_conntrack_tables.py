"""Test flow filters against those of conntrack(8), and access to a peer's table through
hafw-syncd.
"""

import subprocess
from contextlib import closing
from dataclasses import replace

import pytest

from hafw.base.crypto.keyring import read_keyring
from hafw.base.errors import PeerError
from hafw.base.flow import SENTINELS, FlowEntry, FlowKey, TcpState, inverse
from hafw.cli.traffic.conntrack import list_
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from sync.conntrack.replies import parse_dump
from sync.conntrack.requests import build_create
from sync.conntrack.selection import Filter, find
from sync.conntrack.table import DumpFilter, LocalConntrackTable
from sync.snapshots.table_client import PeerTable
from tests.bench.conntrack import measure_conntrack
from tests.support.syncd_flows import flow, mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
BY_THE_KERNEL = (
    "-p udp", "-s 192.0.2.10", "-d 198.51.100.254", "-r 192.0.2.10", "-q 198.51.100.254",
    "-p tcp --dport 80", "-p udp --sport 20003", "-p tcp --reply-port-dst 30001", "-f ipv6",
    "-p udp --reply-port-src 8080 -s 198.51.100.10", "--mark 2/3", "-u ASSURED", "-n", "-g",
)  # fmt: skip
BY_HAFW = (
    "-s 192.0.2.8/29", "-s 2001:db8:1::", "-d 2001:db8:2::f0/124", "-p tcp --state TIME_WAIT",
    "-w 7", "-p udp -s 192.0.2.10 -d 198.51.100.10 --sport 20002 --dport 80",
    "-p tcp -r 2001:db8:2::10 -q 2001:db8:2::fe --reply-port-src 80 --reply-port-dst 30001",
)  # fmt: skip


class Deaf(LocalConntrackTable):
    def dump(self, only):
        """Dump the whole table, like a kernel that supports no dump filter."""
        return super().dump(DumpFilter())


def everything(table, only=DumpFilter()):  # noqa: B008
    return [entry for chunk in table.dump(only) for entry in parse_dump(chunk).entries]


def typed(words):
    given = list_.make_context("list", words.split()).params
    return Filter(**{key: value for key, value in given.items() if hasattr(Filter, key)})


def test_ranges_pings_and_the_lower_bits_of_marks(space, requests):
    echo = replace(flow(0, v6=True).key.orig, proto=58, sport=7, dport=128 << 8)
    ping = FlowEntry(FlowKey(0, echo), inverse(echo), 8, 60)
    requests.execute([build_create(entry) for entry in (ping, *mixed(300))])
    with entered(space), closing(LocalConntrackTable()) as table:
        for words, ports in {
            "--sport 20222-20225": [20222, 20223, 20224, 20225],
            "--mark 5": [20005, 20261],
            "--sport 7": [],
            "-u unreplied": [7],
            "-p icmp --icmp-type 128": [7],
            "-p icmp -s 2001:db8:1:: -d 2001:db8:2::10 --icmp-id 7": [7],
        }.items():
            assert sorted(e.key.orig.sport for e in find(table, typed(words))) == ports, words


def test_filters_choose_what_conntrack_deletes(space, requests):
    odd = replace(flow(99), status=8, tcp=TcpState(7, 0, 0, 0, 0))
    flows = [*mixed(32), *mixed(8, first=6 << 14), replace(odd, key=FlowKey(7, odd.key.orig))]
    with entered(space), closing(LocalConntrackTable()) as table, closing(Deaf()) as deaf:
        for words in BY_THE_KERNEL + BY_HAFW:
            requests.execute([build_create(entry) for entry in flows])
            wanted = typed(words)
            found = [entry.key for entry in find(table, wanted)]
            assert 0 < len(found) == len(set(found)) < len(flows), words
            assert {entry.key for entry in find(deaf, wanted)} == set(found), words
            if words in BY_THE_KERNEL:
                sent = sum(len(everything(table, only)) for only in wanted.for_kernel())
                assert sent == len(found), words
            subprocess.run(["conntrack", "-D", *words.split()], capture_output=True, timeout=30)
            assert {e.key for e in flows} - {e.key for e in everything(table)} == set(found), words


def test_a_follower_reads_and_ends_the_holders_flows_over_the_link_that_is_left(pair):
    first, second = pair.gateways
    first.put(flows := mixed(5000))
    pair.wait_equal(1, 2)
    pair.cut(0)
    with entered(second.space):
        ring = read_keyring(second.paths.sync_key)
        table = PeerTable(load_cluster(pair.config), "gw2", "gw1", ring)
    with closing(table):
        keys = [entry.key for entry in find(table, Filter())]
        assert set(keys) == {entry.key for entry in flows}
        assert [entry.reply for entry in table.get([flows[1].key])] == [flows[1].reply]
        assert b"sync1\0" in b"".join(table.network())
        with pytest.raises(PeerError, match="invalid flow tuple"):
            table.delete([FlowKey(0, replace(keys[0].orig, src=b""))])
        assert table.delete([*SENTINELS.values(), *keys]) == len(flows)
    wait_for("the replicas go", lambda: not second.table())
    assert (first.table(), first.counter("table_flushes")) == ({}, 0)


@pytest.mark.long
def test_the_benchmark_runs():
    found = measure_conntrack(1000)
    assert [row["deleted"] for row in found] == [1, 5, 30, 1000]
