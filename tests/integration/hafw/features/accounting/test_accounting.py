"""Test hafw-acctd on one gateway with a real policy, real packets and a real collector."""

import io
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing, contextmanager
from ipaddress import ip_address
from itertools import islice
from pathlib import Path

import pytest

from hafw.base.conditions.services import COLLECTOR_UNREACHABLE
from hafw.base.flow import SYNCD_PORT
from hafw.base.paths import NodePaths
from hafw.config.accounting import AccountingConfig
from hafw.config.load import load_cluster
from hafw.features.accounting.contract import SYSCTLS, AcctdReport
from hafw.features.accounting.files import JsonLinesFile
from hafw.features.accounting.flows import FlowReader
from hafw.features.accounting.names import RuleNameHistory
from hafw.features.accounting.sockets import (
    DestroyEventSocket,
    read_and_reset_counters,
)
from hafw.kernel import sysctl
from hafw.kernel.netns import entered
from hafw.kernel.nflog import NflogSocket
from hafw.lab.config_files import default_config_file
from sync.conntrack.requests import build_create, build_delete
from sync.conntrack.sockets import RequestSocket
from tests.bench.ctbench import bench_flow
from tests.support.network import inside, ip
from tests.support.policy_namespaces import CLIENT, SERVER, VIP_WAN, policy_site
from tests.support.waiting import wait_20s

pytestmark = pytest.mark.integration
NFDUMP = Path(sys.prefix, "nfdump/usr/bin")
PMACCT = Path(sys.prefix, "pmacct/usr")
ODD = "<b>né {x} 100%"
MERGED = "".join(
    f"  - {{from: lan, to: wan, destination: [198.51.100.{n}],"
    " services: [many], action: accept}\n"
    for n in range(5, 25)
)
POLICY = f"""
zones: {{lan: [lan], wan: [wan]}}
services:
  {{many: {{udp: 1}}, never: {{udp: 2}}, late: {{udp: 3}}, bad: {{udp: 4}}, marked: {{udp: 5}}}}
marks: [{{from: lan, services: [marked], mark: 33}}]
rules:
{MERGED}
  - {{from: lan, services: [never], action: accept, sync: never, comment: "{ODD}"}}
  - {{from: lan, services: [late], action: accept, sync: delayed, comment: late}}
  - {{from: lan, services: [bad], action: drop, log: {{group: 7, prefix: x, rate: 9999/second}}}}
  - {{from: lan, mark: 33, action: accept, comment: marked}}
  - {{from: lan, services: [marked], action: drop}}
  - {{from: lan, action: accept, comment: rest}}
nat:
  masquerade: [{{from: lan, to: wan}}]
  dnat: [{{on: wan, protocol: udp, ports: [6], to: ["{CLIENT[4]}:66", "[{CLIENT[6]}]:66"]}}]
"""


def configure(site, **section):
    file = site.run_root / "cluster.yaml"
    more = f"sync: {{enabled: false}}\naccounting: {json.dumps(section)}\n"
    file.write_text(default_config_file().read_text() + more)
    return file


@pytest.fixture(scope="module")
def loaded(tmp_path_factory):
    with policy_site(tmp_path_factory.mktemp("accounting")) as site:
        site.cluster = configure(site, folder=str(site.run_root))
        assert (result := site.apply(POLICY)).ok, result.error
        ip(site.gateway, "link set lo up")
        with entered(site.gateway):
            sysctl.apply([*SYSCTLS, *sysctl.GATEWAY[:4]])
        yield site


@pytest.fixture
def site(loaded):
    end_all(loaded)
    yield loaded
    loaded.close_sockets()


def end_all(site):
    inside(site.gateway, "conntrack", "-F")


@contextmanager
def running(site, *argv):
    with entered(site.gateway):
        process = subprocess.Popen(argv)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(60)


def report():
    return AcctdReport.read(NodePaths("gw1"))


@contextmanager
def acctd(site, folder, **section):
    file = configure(site, folder=str(folder), **section)
    argv = (
        sys.executable,
        "-m",
        "hafw.features.accounting.daemon",
        "--node",
        "gw1",
        "--config",
        file,
    )
    with running(site, *argv) as process:
        wait_20s("its report", lambda: report().pid == process.pid)
        yield
    assert process.returncode == 0


def lines(folder, kind="flow"):
    text = (folder / f"gw1.{kind}s.jsonl").read_text()
    return [one for one in map(json.loads, text.split("\n")[:-1]) if one["kind"] == kind]


def exchange(site, family, port, *, inbound=False):
    """Send two UDP datagrams of 100 bytes, and receive an answer of 300 bytes."""
    near, far = (site.server, site.client) if inbound else (site.client, site.server)
    with (
        site.socket(near, family, socket.SOCK_DGRAM) as asking,
        site.socket(far, family, socket.SOCK_DGRAM, port=66 if inbound else port) as answering,
    ):
        for _ in range(2):
            asking.sendto(bytes(100), ((VIP_WAN if inbound else SERVER)[family], port))
            peer = answering.recvfrom(100)[1]
        answering.sendto(bytes(300), peer)
        asking.recv(300)


def one_way(site, ports, family=4):
    sock = site.socket(site.client, family, socket.SOCK_DGRAM)
    for port in ports:
        sock.sendto(b"?", (SERVER[family], port))


def test_every_kind_of_flow_with_its_rule_in_the_file_and_in_nfdump(site, tmp_path):
    (tmp_path / "nf").mkdir()
    begun_ms = time.time() * 1000
    nfcapd = NFDUMP / "nfcapd", "-w", tmp_path / "nf", "-b", "127.0.0.1", "-p", "4739"

    def queued():
        return inside(site.gateway, "ss", "-Hlnu", "sport", "4739").split()[1:2]

    with running(site, *nfcapd):
        wait_20s("nfcapd", queued)
        with acctd(site, tmp_path, ipfix=[{"address": "127.0.0.1"}]):
            for family in (4, 6):
                for port in (1, 2, 3, 5, 6):
                    exchange(site, family, port, inbound=port == 6)
                assert site.ping(site.client, family, SERVER[family], 5)
                unanswered = site.socket(site.client, family, socket.SOCK_STREAM)
                site.nft("add table inet t; add chain inet t c { type filter hook prerouting "
                         "priority -400; }; add rule inet t c tcp sport 9 drop")  # fmt: skip
                unanswered.setblocking(False)
                unanswered.connect_ex((SERVER[family], 9))
            wait_20s("two SYNs", lambda: len(site.flows("-p", "tcp")) == 2)
            site.close_sockets()
            end_all(site)
        wait_20s("nfcapd has read all", lambda: queued() == ["0"])
    found = lines(tmp_path)
    rules = {2: ODD, 3: "late", 5: "marked", 6: "nat.dnat.0", 9: "rest"}
    once = [(1, "rules.5"), (1, "rest"), (8 << 8, "rest"), (128 << 8, "rest")]
    assert Counter((f["dport"], f["rule"]) for f in found) == Counter([*rules.items()] * 2 + once)
    for one in found:
        family, head = (6, 48) if ":" in one["src"] else (4, 28)
        way = (SERVER, VIP_WAN, SERVER, CLIENT)
        way = way if one["dport"] == 6 else (CLIENT, SERVER, VIP_WAN, SERVER)
        assert [one[k] for k in ("src", "dst", "nat_src", "nat_dst")] == [w[family] for w in way]
        assert one["nat_dport"] == {6: 66}.get(one["dport"], one["dport"])
        assert begun_ms <= one["start_ms"] <= one["end_ms"] <= time.time() * 1000
        if one["protocol"] == "udp":
            counts = [
                one[k] for k in ("packets", "bytes", "reply_packets", "reply_bytes", "flows")
            ]
            assert counts == [2, 200 + 2 * head, 1, 300 + head, 1]
    columns = {
        "sa": "src", "da": "dst", "sp": "sport", "dp": "dport", "xsa": "nat_src", "xda": "nat_dst",
        "xsp": "nat_sport", "xdp": "nat_dport", "ipkt": "packets", "ibyt": "bytes",
        "opkt": "reply_packets", "obyt": "reply_bytes",
    }  # fmt: skip
    form = "fmt:" + " ".join(f"%{name}" for name in columns)
    argv = NFDUMP / "nfdump", "-R", tmp_path / "nf", "-qN6", "-o", form, "proto udp or proto tcp"
    read = subprocess.check_output(argv, text=True, timeout=60).splitlines()
    ported = [one for one in found if one["dport"] < 10]
    # nfdump does not know elements 281 and 282; the next test reads them.
    unknown = {"nat_src": "0.0.0.0", "nat_dst": "0.0.0.0"}
    shown = [one | unknown if ":" in one["src"] else one for one in ported]
    assert sorted(line.split() for line in read) == sorted(
        [str(one[key]) for key in columns.values()] for one in shown
    )


@contextmanager
def nfacctd(site, directory):
    """Run pmacct's collector, and yield a function that returns what it has written."""
    settings = {
        "nfacctd_ip": "127.0.0.1", "nfacctd_port": 4740, "plugins": "print",
        "aggregate": "src_host,dst_host,src_port,dst_port,proto,in_iface,out_iface",
        "print_output": "json", "print_output_file": directory / "sums.json",
        "print_output_file_append": "true", "print_refresh_time": 1,
    }  # fmt: skip
    assert PMACCT.is_dir(), "pmacct is missing: make install"
    file = directory / "nfacctd.conf"
    file.write_text("".join(f"{key}: {value}\n" for key, value in settings.items()))
    (directory / "sums.json").touch()
    libraries = ":".join(map(str, PMACCT.glob("lib/*-linux-*")))
    argv = "env", f"LD_LIBRARY_PATH={libraries}", PMACCT / "sbin/nfacctd", "-f", file
    with entered(site.gateway):
        process = subprocess.Popen(argv, start_new_session=True)
    try:
        wait_20s("nfacctd", lambda: inside(site.gateway, "ss", "-Hlnu", "sport", "4740"))
        yield lambda: list(map(json.loads, (directory / "sums.json").read_text().split("\n")[:-1]))
    finally:
        os.killpg(process.pid, signal.SIGKILL)  # Its plugin is a separate process.
        process.wait(60)


def test_pmacct_gets_both_directions_with_their_interfaces(site, tmp_path):
    collectors = [{"address": "127.0.0.1", "port": 4740, "biflow": False}, {"address": "::1"}]
    with entered(site.gateway):
        config = load_cluster(site.cluster).nodes["gw1"].segments
        lan, wan = (socket.if_nametoindex(config[name].device) for name in ("lan", "wan"))
    with (
        site.socket(site.gateway, 6, socket.SOCK_DGRAM, "::1", 4739) as of_biflows,
        nfacctd(site, tmp_path) as sums,
        acctd(site, tmp_path, ipfix=collectors),
    ):
        for family in (4, 6):
            exchange(site, family, 10)
            exchange(site, family, 6, inbound=True)
        end_all(site)
        wait_20s("eight records", lambda: len(sums()) >= 8)
        biflow = first_record(of_biflows)
    keys = "ip_src", "ip_dst", "iface_in", "iface_out", "packets", "bytes"
    expected = []
    for family, head in ((4, 28), (6, 48)):
        for near, far, ingress, egress in (CLIENT, SERVER, lan, wan), (SERVER, VIP_WAN, wan, lan):
            expected.append((near[family], far[family], ingress, egress, 2, 200 + 2 * head))
            expected.append((far[family], near[family], egress, ingress, 1, 300 + head))
    assert sorted(tuple(one[key] for key in keys) for one in sums()) == sorted(expected)
    assert {int.from_bytes(biflow[element]) for element in (10, 14)} == {lan, wan}
    assert all("mark" not in one for one in lines(tmp_path))


def test_a_part_begins_where_the_one_before_ended_also_after_a_restart(site, tmp_path):
    sock = site.socket(site.client, 4, socket.SOCK_DGRAM)

    def has_parts(count):
        sock.sendto(b"?", (SERVER[4], 12))
        return len(lines(tmp_path)) >= count

    with acctd(site, tmp_path, interim_s=1):
        wait_20s("two parts", lambda: has_parts(2))
    with acctd(site, tmp_path):
        has_parts(0)
        end_all(site)
    parts = lines(tmp_path)
    assert [part["flows"] for part in parts[-3:]] == [0, 0, 1]
    assert parts[1]["start_ms"] == parts[0]["end_ms"]
    assert parts[-1]["start_ms"] > parts[-3]["end_ms"] - 500 > parts[0]["start_ms"]


def first_record(collector):
    """Return the first record's values by element, decoded with the templates that precede it."""
    collector.settimeout(20)  # hafw-acctd has a low priority.
    templates = {}
    while (datagram := collector.recv(2000))[16:18] == b"\0\2":
        words = struct.iter_unpack("!HH", datagram[20:])
        for number, count in words:
            templates[number] = list(islice((w for w in words if w != (0, 29305)), count))
    rest = io.BytesIO(datagram[20:])
    return {
        element: rest.read(rest.read(1)[0] if size == 0xFFFF else size)
        for element, size in templates[int.from_bytes(datagram[16:18])]
    }


def test_logs_filters_interim_records_and_a_dead_collector(site, tmp_path):
    section = {"log_groups": [7], "interim_s": 1, "ipfix": [{"address": "::1"}]}
    section |= {"networks": [VIP_WAN[6]], "protocols": ["udp"]}
    with entered(site.gateway):
        other = NflogSocket(7)
    with other.socket, acctd(site, tmp_path, **section):
        assert "NFLOG group 7: another program uses it" in report().alarms[0]
        other.socket.close()
        wait_20s("the group", lambda: not report().alarms)
        for family in (4, 6):
            one_way(site, [4], family)
            exchange(site, family, 10)
        assert site.ping(site.client, 6, SERVER[6], 5)
        wait_20s("an interim record", lambda: sum(f["reply_packets"] for f in lines(tmp_path)))
        wait_20s("a loss", lambda: report().counters["ipfix_left_out"])
        assert report().conditions == [
            COLLECTOR_UNREACHABLE(address="::1", port=4739, error="connection refused")
        ]
        with site.socket(site.gateway, 6, socket.SOCK_DGRAM, "::1", 4739) as collector:
            wait_20s("the collector", lambda: not report().alarms)
            end_all(site)
            record = first_record(collector)
            assert [record[n] for n in (3, 136, 335)] == [b"\1", b"\3", b"rest"]
            assert [str(ip_address(record[n])) for n in (281, 282)] == [VIP_WAN[6], SERVER[6]]
            exchange(site, 6, 11)  # This flow outlives the stop.
    sums = Counter()
    for one in lines(tmp_path):
        sums += {(one["dport"], key): one[key] for key in ("packets", "flows")}
    assert sums == {(10, "packets"): 2, (10, "flows"): 1, (11, "packets"): 2}
    keys = "src", "rule", "prefix", "dport", "bytes", "in_device"
    assert sorted([one[key] for key in keys] for one in lines(tmp_path, "packet")) == [
        [CLIENT[family], "rules.22", "x", 4, size, "hv1-lan"]
        for family, size in ((4, 29), (6, 49))
    ]


def test_a_full_queue_counts_what_it_drops_and_holds_no_entry_nor_replicas(site):
    flows = [bench_flow(number) for number in range(500)]
    with entered(site.gateway), closing((ends := DestroyEventSocket(20_000)).socket):
        for port, told in ((0, 500), (SYNCD_PORT, 0)):
            with RequestSocket(port=port) as kernel:
                assert not any(kernel.execute([build_create(flow) for flow in flows]))
                assert not any(kernel.execute([build_delete(flow.key) for flow in flows]))
            assert int(sysctl.read("net/netfilter/nf_conntrack_count")) < 50
            read = len(ends.read())
            assert read < 100
            assert read + ends.take_lost() == told


def test_logged_packets_that_find_no_room_are_counted(site):
    exchange(site, 4, 10)
    with entered(site.gateway), closing((group := NflogSocket(7, 1)).socket):
        one_way(site, [4] * 500)
        counts = Counter(sent=500)

        def adds_up():
            counts.update(read=len(group.read()), lost=group.take_lost())
            return counts["read"] + counts["lost"] == counts["sent"]

        adds_up()
        one_way(site, [4])
        counts["sent"] += 1
        wait_20s(lambda: str(counts), adds_up)
        assert counts["lost"]


def test_interim_counts_are_taken_once_and_none_is_lost(site):
    exchange(site, 4, 10)
    end_all(site)
    one_way(site, range(1000, 1900))
    wait_20s("all flows", lambda: len(site.flows("-p", "udp")) == 900)
    reader = FlowReader(AccountingConfig(folder="/x"), "gw1", lambda *_: None, Counter())
    with entered(site.gateway):
        for packets in (900, 0):
            taken = read_and_reset_counters(lambda message: reader.has_news(message, 1 << 63))
            flows = [flow for some in taken for flow in reader.records(some, None, now_ns=0)]
            assert sum(flow.packets for flow in flows) == packets


def test_a_flow_keeps_the_name_of_a_rule_whose_number_another_has_now(site, tmp_path):
    def load(name, now_ns):
        site.nft(
            "add table inet hafw_policy; flush set inet hafw_policy rule_names; "
            f'add element inet hafw_policy rule_names {{ 0x100f0, 0x10 comment "{name}" }}'
        )
        with entered(site.gateway), closing((names := RuleNameHistory(tmp_path / "kept")).socket):
            names.refresh(now_ns=now_ns)
        return names

    try:
        load("old", 100)
        names = load("new", 200)
    finally:
        assert site.apply(POLICY).ok
    assert [names.of_mark(0x10410013, at) for at in (50, 150, 250)] == ["old", "old", "new"]
    assert names.of_mark(0x10410003, 250) is None


def test_a_full_disk_keeps_a_reserve_and_the_file_says_what_it_lacks(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "small", tmp_path], check=True)
    try:
        with closing(JsonLinesFile(tmp_path / "f", "gw1", 1 << 30, 2)) as file:
            (tmp_path / "other").write_bytes(bytes(500_000))
            lost = sum(file.write(["x" * 1000] * 10) for _ in range(100))
            assert "nearly full" in str(file.condition)
            (tmp_path / "era").write_bytes(bytes(90_000))
            (tmp_path / "other").unlink()
        found = [json.loads(line) for line in (tmp_path / "f").read_text().splitlines()]
        assert 0 < lost == 1000 - found.count("x" * 1000) == found[-1]["records"]
        assert not file.condition
    finally:
        subprocess.run(["umount", tmp_path], check=True)
