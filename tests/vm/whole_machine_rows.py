"""The rows of docs/reference/iptables.md that need a distribution's kernel, or settings of the
whole machine. `test_iptables_rows` runs them in a virtual one: they put nothing back."""

import os
import select
import socket
import struct
from itertools import product
from pathlib import Path

import pytest

from hafw.kernel.netlink import message
from tests.integration.hafw.tools.migrate import test_iptables_page as page
from tests.integration.hafw.tools.migrate.test_iptables_page import (
    LOG,
    PORT_81,
    ROWS,
    met,
    of_family,
    probe,
    put,
)

router = page.router
UDP = ("-p udp ", "meta l4proto udp ")
NETLINK_AUDIT, AUDIT_SET, AUDIT_NETFILTER_PKT = 9, 1001, 1324  # linux/audit.h


def both_ways(name):
    return page.both_ways([name])


@both_ways("cgroup")
def test_the_sender_s_class_counts(router, name, column, tmp_path):
    put(router, name, column, UDP[column] + ROWS[name][column] + LOG[column], tmp_path)
    (groups := tmp_path / "groups").mkdir()
    router.run("mount", "-t", "cgroup", "-o", "net_cls", "net_cls", groups)
    (groups / "own").mkdir(exist_ok=True)
    (groups / "own/cgroup.procs").write_text(str(os.getpid()))
    for number in (7, 8, 0):
        (groups / "own/net_cls.classid").write_text(str(number))
        assert met(router, {"user": 7}, {}) == [[number == 7, False]] * 2


def tunnel(router, family, way):
    """For what goes to port 81, from the gateway to the server."""
    ends = of_family("src 198.51.100.1 dst 198.51.100.9 proto esp", family)
    hosts = of_family("src 198.18.0.10 dst 198.51.100.10 proto udp dport 81", family)
    router.ip(
        f"xfrm state add {ends} spi 500 mode tunnel enc aes 0x{'5a' * 16}",
        f"xfrm policy add {hosts} dir {way} tmpl {ends} mode tunnel",
    )


@pytest.fixture
def encrypting(router):
    for family in (4, 6):
        tunnel(router, family, "out")
    yield router
    router.ip("xfrm policy flush", "xfrm state flush")


@both_ways("policy")
def test_what_goes_into_a_tunnel(encrypting, name, column, tmp_path):
    put(encrypting, name, column, UDP[column] + ROWS[name][column] + LOG[column], tmp_path)
    for family, port in product((4, 6), (80, 81)):
        (left,) = encrypting.send(from_the_client(family, port))
        assert (encrypting.logged(), left.packet.protocol) == ((False, 17), (True, 50))[port - 80]


def from_the_client(family, port):
    ends = of_family("198.18.0.10 198.51.100.10", family).split()
    return page.Packet("lan", ends[0], ends[1], 17, port, next(page.SOURCE_PORTS))


@both_ways("policy")
def test_what_comes_out_of_a_tunnel(encrypting, name, column, tmp_path, monkeypatch):
    """A second gateway is its other end."""
    put(encrypting, name, 1, "", tmp_path)
    monkeypatch.delitem(page.CHAINS, name)
    inwards = ROWS[name][column].replace("dir out", "dir in").replace("rt ipsec", "meta ipsec")
    with page.gateway(page.CLUSTER) as far:
        far.listen_to_log()
        put(far, name, column, UDP[column] + inwards + LOG[column], tmp_path)
        for family, kind in ((4, "0800"), (6, "86dd")):
            far.ip(of_family("address add 198.51.100.9 dev lo", family))
            far.ip(of_family("address del 198.51.100.1/24 dev wan0", family))
            tunnel(far, family, "fwd")
            for port in (80, 81):
                (left,) = encrypting.send(from_the_client(family, port))
                head = bytes.fromhex(f"00005e000101020000000001{kind}")
                far.send(left.packet, head + left.head + left.text)
                assert far.logged() == (port == 81)


@both_ways("LOG")
def test_a_line_stands_in_the_kernel_s_log(router, name, column, tmp_path):
    put(router, name, column, PORT_81[column] + ROWS[name][column], tmp_path)
    Path("/proc/sys/net/netfilter/nf_log_all_netns").write_text("1")
    for family, port in product((4, 6), (80, 81)):
        router.run("dmesg", "--clear")
        assert probe(router, family, protocol=6, port=port)
        said = router.run("dmesg", "--notime", "--level", "info").splitlines()
        lines = [line for line in said if line.startswith("seenIN=")]
        assert [" DPT=81 " in line for line in lines] == [True] * (port == 81)


@both_ways("AUDIT")
def test_a_record_goes_to_the_auditor(router, name, column, tmp_path):
    put(router, name, column, PORT_81[column] + ROWS[name][column], tmp_path)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_AUDIT) as auditor:
        auditor.bind((0, 1))
        auditor.send(message(AUDIT_SET, 1, struct.pack("=II36x", 1, 1)))  # Enabled.
        for family, port in product((4, 6), (80, 81)):
            assert probe(router, family, protocol=6, port=port)
            records = []
            while select.select([auditor], [], [], 0.5)[0]:
                records.append(auditor.recv(65536))
            ends = of_family("saddr=192.0.2.10 daddr=198.51.100.10", family).encode()
            kind = struct.pack("=H", AUDIT_NETFILTER_PKT)
            assert [ends in r for r in records if r[4:6] == kind] == [True] * (port == 81)


@both_ways("NFQUEUE")
def test_a_packet_is_queued(router, name, column, tmp_path):
    put(
        router,
        name,
        column,
        UDP[column] + ("--dport 53 ", "udp dport 53 ")[column] + ROWS[name][column],
        tmp_path,
    )
    page.assert_dns_alone_is_queued(router, 3)


@both_ways("SECMARK")
def test_a_packet_gets_its_label(router, name, column, tmp_path):
    """AppArmor, which Debian runs, knows this one without a profile."""
    page.by_door(name, "udp dport 82 " + ROWS[name][column], tmp_path)
    file = tmp_path / "row.nft"
    file.write_text(file.read_text().replace("chain", 'secmark web { "unconfined" }\nchain'))
    page.load(router, page.CLUSTER, tmp_path / "policy.yaml")
    with page.watching(router, "meta mark != 0"):
        page.copy_rule(router, b"flows_label", b"meta", 14, 3)  # Its secmark as its mark.
        assert met(router, {}, {"port": 82}) == [[False, True]] * 2
