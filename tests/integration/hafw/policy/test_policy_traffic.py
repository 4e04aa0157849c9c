"""Test the lab's policy with real IPv4 and IPv6 traffic through one gateway."""

import ftplib
import socket
import subprocess
import sys
from contextlib import nullcontext
from ipaddress import ip_address

import pytest

from hafw.base.flow import (
    IPPROTO_UDP,
    WINDOW_PROBE_ACK,
    Expectation,
    ExpectNat,
    FlowKey,
    Tuple,
    hafw_mark,
)
from hafw.kernel.netns import entered
from sync.conntrack.expectations import build_expect_create
from sync.conntrack.sockets import RequestSocket
from tests.support.kernel_helpers import needs_sip
from tests.support.network import ip, run
from tests.support.policy_namespaces import (
    CLIENT,
    FAMILY,
    INNER,
    LAB,
    OWN_LAN,
    SERVER,
    SILENCE_S,
    VIP_LAN,
    VIP_WAN,
    WAIT_S,
    datagram,
    send_frame,
    silent,
    tcp_segment,
)

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("afresh"), pytest.mark.early]
both = pytest.mark.parametrize("family", [4, 6])
MARK = hafw_mark(1, 1, 1)
FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
ZONES = "zones: {lan: [lan], wan: [wan]}\n"
AT_ONCE = {4: "", 6: " nodad"}
"""Flags that skip DAD. Without them, an IPv6 address is not usable at once, even on `lo`."""


@both
def test_tcp_leaves_with_the_vip_as_source_and_the_groups_mark(site, family):
    listener = site.listen(site.server, family, 5001)
    stream = site.connect(site.client, family, SERVER[family], 5001)
    accepted, source = site.accept(listener)
    assert source == VIP_WAN[family]
    stream.sendall(b"ping")
    assert accepted.recv(4) == b"ping"
    accepted.sendall(b"pong")
    assert stream.recv(4) == b"pong"
    (flow,) = site.flows("-p", "tcp", "--dport", "5001")
    assert f"mark={MARK} " in flow


@both
def test_udp_leaves_with_the_vip_as_source_and_is_answered(site, family):
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5002)
    client = site.socket(site.client, family, socket.SOCK_DGRAM)
    client.sendto(b"ping", (SERVER[family], 5002))
    text, source = server.recvfrom(10)
    assert (text, source[0]) == (b"ping", VIP_WAN[family])
    server.sendto(b"pong", source[:2])
    assert client.recv(10) == b"pong"
    (flow,) = site.flows("-p", "udp", "--dport", "5002")
    assert f"mark={MARK} " in flow


@both
@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_port_8080_of_the_vip_leads_to_the_inner_server(site, family, kind):
    inner = site.socket(site.client, family, kind, INNER[family], 8080)
    outer = site.socket(site.server, family, kind)
    if kind == socket.SOCK_STREAM:
        inner.listen(1)
        outer.connect((VIP_WAN[family], 8080))
        accepted, source = site.accept(inner)
        accepted.sendall(b"in")
    else:
        outer.sendto(b"hello", (VIP_WAN[family], 8080))
        _, sender = inner.recvfrom(10)
        inner.sendto(b"in", sender[:2])
        source = sender[0]
    assert source == SERVER[family]
    assert outer.recv(2) == b"in"
    name = "tcp" if kind == socket.SOCK_STREAM else "udp"
    (flow,) = site.flows("-p", name, "--dport", "8080")
    assert f"mark={MARK} " in flow


@both
def test_the_vip_answers_ping_and_that_flow_is_the_nodes_own(site, family):
    address = {4: "192.0.2.254", 6: "2001:db8:1::fe"}[family]
    assert site.ping(site.client, family, address, WAIT_S)
    flows = site.flows("-p", "icmp" if family == 4 else "icmpv6")
    assert flows
    assert all("mark=0 " in flow for flow in flows if address in flow)


@both
def test_an_icmp_error_does_not_rewrite_the_mark_of_its_flow(site, family):
    client = site.socket(site.client, family, socket.SOCK_DGRAM)
    client.connect((SERVER[family], 5003))
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5003)
    client.send(b"x")
    server.recv(1)
    other = hafw_mark(1, 2, 2) | 0x0ABC
    filters = ("-U", "-p", "udp", "--dport", "5003", "-m", str(other))
    name = {4: "ipv4", 6: "ipv6"}[family]
    subprocess.run(
        ["ip", "netns", "exec", site.gateway, "conntrack", *filters, "-f", name],
        check=True,
        capture_output=True,
    )
    server.close()
    client.send(b"y")  # Port unreachable comes back, by the other virtual MAC device.
    with pytest.raises(ConnectionRefusedError):
        client.recv(1)
    (flow,) = site.flows("-p", "udp", "--dport", "5003")
    assert f"mark={other} " in flow


@both
def test_ftp_in_active_mode_goes_through_with_its_helper(site, family):
    """The data connection comes from outside to a VIP, so only the helper's expectation admits
    it.
    """
    code = (
        "from pyftpdlib.authorizers import DummyAuthorizer\n"
        "from pyftpdlib.handlers import FTPHandler\n"
        "from pyftpdlib.servers import FTPServer\n"
        "FTPHandler.authorizer = DummyAuthorizer()\n"
        # pyftpdlib compares addresses as text, and the helper writes IPv6 addresses in full.
        "FTPHandler.permit_foreign_addresses = True\n"
        f"FTPHandler.authorizer.add_anonymous({str(site.run_root)!r})\n"
        f"server = FTPServer(({SERVER[family]!r}, 21), FTPHandler)\n"
        "print('ready', flush=True)\n"
        "server.serve_forever()\n"
    )
    (site.run_root / "file.bin").write_bytes(b"z" * 100_000)
    with entered(site.server):
        server = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-c", code],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
    try:
        assert server.stdout is not None
        assert server.stdout.readline() == b"ready\n"
        got: list[bytes] = []
        with entered(site.client), ftplib.FTP(timeout=WAIT_S) as ftp:
            ftp.connect(SERVER[family], 21)
            ftp.login()
            ftp.set_pasv(False)
            ftp.retrbinary("RETR file.bin", got.append)
            assert b"".join(got) == b"z" * 100_000
            (control,) = site.flows("-p", "tcp", "--dport", "21")
            assert "helper=ftp" in control
            children = [flow for flow in site.flows("-p", "tcp") if "dport=21 " not in flow]
            assert len(children) == 1
            assert all(f"mark={MARK} " in flow for flow in children)
    finally:
        server.kill()
        server.wait()
        if server.stdout:
            server.stdout.close()


@needs_sip
@both
def test_a_call_that_a_replica_expects_gets_the_sip_helper_and_its_media_do_not(site, family):
    """The test creates the expectation as a peer's hafw-syncd would.

    ctnetlink gives the expected flows no helper, so the policy has to assign it.
    """
    result = site.apply((LAB / "policy.yaml").read_text() + "  sip: [5060]\n")
    assert result.ok, result.error
    phone = site.socket(site.client, family, socket.SOCK_DGRAM, port=5062)
    phone.sendto(b"registers", (SERVER[family], 5060))
    (master,) = site.flows("-p", "udp", "--dport", "5060")
    assert "helper=sip" in master
    vip, client, server = (ip_address(a[family]).packed for a in (VIP_WAN, CLIENT, SERVER))
    kind = FAMILY[family]
    key = FlowKey(0, Tuple(kind, IPPROTO_UDP, client, server, 5062, 5060))
    expectation = Expectation(
        key, Tuple(kind, IPPROTO_UDP, server, vip, 0, 5062), b"\xff" * len(vip), 0, 60, 1, 0,
        ExpectNat(1, client, 5062), "sip", "sip",
    )  # fmt: skip
    with entered(site.gateway):
        kernel = RequestSocket()
    assert kernel.execute([build_expect_create(expectation)]) == [0]
    request = b"OPTIONS sip:a SIP/2.0\r\nCSeq: 1 OPTIONS\r\nContent-Length: 0\r\n\r\n"
    for port, text in ((5070, request), (6000, b"\x80\x00media")):
        caller = site.socket(site.server, family, socket.SOCK_DGRAM, port=port)
        caller.sendto(text, (VIP_WAN[family], 5062))
        assert phone.recv(1000) == text
    kernel.close()
    (call,) = site.flows("-p", "udp", "--sport", "5070")
    (media,) = site.flows("-p", "udp", "--sport", "6000")
    assert "helper=sip" in call
    assert "helper" not in media


@both
def test_a_source_of_the_lan_that_comes_from_the_wan_is_dropped(site, family):
    spoofed = {4: "192.0.2.99", 6: "2001:db8:1::99"}[family]
    width = {4: 32, 6: 128}[family]
    ip(site.server, f"addr add {spoofed}/{width} dev lo{AT_ONCE[family]}")
    inner = site.socket(site.client, family, socket.SOCK_DGRAM, INNER[family], 8080)
    liar = site.socket(site.server, family, socket.SOCK_DGRAM, spoofed)
    liar.sendto(b"x", (VIP_WAN[family], 8080))
    assert silent(inner)
    assert site.counter("spoofed") == 1
    honest = site.socket(site.server, family, socket.SOCK_DGRAM)
    honest.sendto(b"y", (VIP_WAN[family], 8080))
    inner.settimeout(WAIT_S)
    assert inner.recv(1) == b"y"


@both
def test_a_source_of_the_wan_that_comes_from_the_lan_is_dropped(site, family):
    spoofed = {4: "198.51.100.99", 6: "2001:db8:2::99"}[family]
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5012)
    text = datagram(family, spoofed, SERVER[family], 4000, 5012, b"xx")
    send_frame(site.client, family, spoofed, SERVER[family], IPPROTO_UDP, text)
    assert silent(server)
    assert site.counter("spoofed") == 1


@both
def test_a_reset_that_answers_a_window_probe_ends_no_flow(site, family):
    listener = site.listen(site.server, family, 5014)
    stream = site.connect(site.client, family, SERVER[family], 5014)
    site.accept(listener)
    ends = stream.getsockname()[0], SERVER[family]
    ports = stream.getsockname()[1], 5014
    for seq, invalid in ((WINDOW_PROBE_ACK, 0), (WINDOW_PROBE_ACK + 1, 1)):
        reset = tcp_segment(family, *ends, *ports, RST, (seq, 0))
        send_frame(site.client, family, *ends, socket.IPPROTO_TCP, reset)
        assert site.counter("invalid") == invalid, "only the second one reaches conntrack"


def _next_numbers(stream):
    """Return the sequence and acknowledgement numbers that the peer expects (TCP_REPAIR)."""
    repair, repair_queue, queue_seq, receive_queue, send_queue = 19, 20, 21, 1, 2
    off_without_probe = -1
    stream.setsockopt(socket.IPPROTO_TCP, repair, 1)
    try:
        numbers = []
        for queue in (send_queue, receive_queue):
            stream.setsockopt(socket.IPPROTO_TCP, repair_queue, queue)
            numbers.append(stream.getsockopt(socket.IPPROTO_TCP, queue_seq) & 0xFFFFFFFF)
        return numbers[0], numbers[1]
    finally:
        stream.setsockopt(socket.IPPROTO_TCP, repair, off_without_probe)


@both
@pytest.mark.parametrize("flags", [RST, FIN | ACK])
def test_an_end_with_a_source_of_another_segment_ends_no_flow(site, family, flags):
    """Connection tracking must not see the spoofed packet, or it would consider the flow closed.

    The same packet from the source's own segment does close the flow, which proves it valid.
    """
    listener = site.listen(site.server, family, 5013)
    stream = site.connect(site.client, family, SERVER[family], 5013)
    accepted, _ = site.accept(listener)
    ports = stream.getsockname()[1], 5013
    ends = CLIENT[family], SERVER[family]
    end = tcp_segment(family, *ends, *ports, flags, _next_numbers(stream))
    send_frame(site.server, family, *ends, socket.IPPROTO_TCP, end)
    stream.sendall(b"on")
    assert accepted.recv(2) == b"on"
    assert site.counter("spoofed") == 1
    (flow,) = site.flows("-p", "tcp", "--dport", "5013")
    assert " ESTABLISHED " in flow
    end = tcp_segment(family, *ends, *ports, flags, _next_numbers(stream))
    send_frame(site.client, family, *ends, socket.IPPROTO_TCP, end)
    assert accepted.recv(2) == b"" if flags != RST else _was_reset(accepted)
    (flow,) = site.flows("-p", "tcp", "--dport", "5013")
    assert " ESTABLISHED " not in flow


@both
def test_an_invalid_packet_is_not_forwarded(site, family):
    """It would leave without NAT. The valid packet after it must be the first to arrive."""
    ends = CLIENT[family], SERVER[family]
    with entered(site.server):
        capture = socket.socket(FAMILY[family], socket.SOCK_RAW, socket.IPPROTO_TCP)
    with capture:
        capture.settimeout(WAIT_S)
        for flags in (SYN | FIN, SYN):
            segment = tcp_segment(family, *ends, 40001, 5099, flags)
            send_frame(site.client, family, *ends, socket.IPPROTO_TCP, segment)
        header = b""
        while header[2:4] != segment[2:4]:  # Skip packets for other ports.
            header = capture.recv(2048)[20 if family == 4 else 0 :]
    assert header[13] == SYN
    assert site.counter("invalid") >= 1


def _was_reset(stream):
    with pytest.raises(ConnectionResetError):
        stream.recv(1)
    return True


@both
def test_a_source_of_another_segment_does_not_get_into_a_flow(site, family):
    """Packets from the WAN spoof the LAN's client, and packets from the LAN spoof its server."""
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5014)
    client = site.socket(site.client, family, socket.SOCK_DGRAM)
    client.sendto(b"ask", (SERVER[family], 5014))
    _, vip = server.recvfrom(9)
    server.sendto(b"answer", vip[:2])
    assert client.recv(9) == b"answer"
    port, ends = client.getsockname()[1], (CLIENT[family], SERVER[family])
    text = datagram(family, *ends, port, 5014, b"in")
    send_frame(site.server, family, *ends, IPPROTO_UDP, text)
    ends = (SERVER[family], VIP_WAN[family])
    text = datagram(family, *ends, 5014, vip[1], b"in")
    send_frame(site.client, family, *ends, IPPROTO_UDP, text)
    assert silent(server)
    assert silent(client)
    assert site.counter("spoofed") == 2


@both
def test_the_active_node_forwards_to_a_standby_what_the_rules_let_to_self(site, family):
    """Such packets are not translated, and pass although the node sees only one direction of
    them.
    """
    standby = {4: "192.0.2.2", 6: "2001:db8:1::2"}[family]
    width = {4: 32, 6: 128}[family]
    ip(site.client, f"addr add {standby}/{width} dev eth0{AT_ONCE[family]}")
    ends = SERVER[family], standby
    segment = tcp_segment(family, *ends, 4000, 5016, ACK)
    try:
        for zone, comes in (("wan", True), ("lan", False)):
            rule = f"rules: [{{from: {zone}, to: self, action: accept}}]\n"
            assert site.apply(f"{ZONES}{rule}nat: {{masquerade: [{{from: wan, to: lan}}]}}").ok
            with entered(site.client):
                raw = socket.socket(FAMILY[family], socket.SOCK_RAW, socket.IPPROTO_TCP)
            with raw:
                raw.settimeout(WAIT_S if comes else 0.5)
                send_frame(site.server, family, *ends, socket.IPPROTO_TCP, segment)
                with nullcontext() if comes else pytest.raises(TimeoutError):
                    assert raw.recvfrom(2048)[1][0] == SERVER[family]
    finally:
        ip(site.client, f"addr del {standby}/{width} dev eth0")


@both
def test_a_first_packet_by_the_nodes_own_mac_is_dropped_and_counted(site, family):
    listener = site.listen(site.server, family, 5004)
    route = f"-{family} route add {SERVER[family]} via {OWN_LAN[family]}"
    ip(site.client, route)
    try:
        client = site.socket(site.client, family, socket.SOCK_STREAM)
        client.settimeout(0.3)
        with pytest.raises(TimeoutError):
            client.connect((SERVER[family], 5004))
        client.close()
        assert site.counter("other_way") >= 1
        assert silent(listener)
    finally:
        ip(site.client, route.replace("add", "del"))
    assert site.connect(site.client, family, SERVER[family], 5004)


@both
def test_a_vip_by_the_nodes_own_mac_is_dropped_and_counted(site, family):
    """This also applies to local delivery, such as a ping to the VIP via the physical
    interface.
    """
    vip = {4: "192.0.2.254", 6: "2001:db8:1::fe"}[family]
    link = run("ip", "-n", site.gateway, "-o", "link", "show", "lan0")
    address = link.split("link/ether ")[1].split()[0]
    entry = f"-{family} neigh replace {vip} dev eth0 lladdr {address} nud permanent"
    ip(site.client, entry)
    try:
        assert not site.ping(site.client, family, vip, 0.5)
        assert site.counter("other_way") == 1
    finally:
        ip(site.client, f"-{family} neigh del {vip} dev eth0")


def _resets(site, family, flags, port, *, inside=False, within_s=WAIT_S):
    """Return True if the VIP answers one TCP segment from the server or the client with RST."""
    ends = (CLIENT, VIP_LAN) if inside else (SERVER, VIP_WAN)
    own, vip = (end[family] for end in ends)
    with entered(site.client if inside else site.server):
        raw = socket.socket(FAMILY[family], socket.SOCK_RAW, socket.IPPROTO_TCP)
    raw.settimeout(within_s)
    raw.bind((own, 0))
    raw.sendto(tcp_segment(family, own, vip, 40000 + port, port, flags), (vip, 0))
    try:
        while True:
            packet = raw.recv(2048)
            tcp = packet[20:] if family == 4 else packet
            if tcp[13] & RST and int.from_bytes(tcp[2:4], "big") == 40000 + port:
                return True
    except TimeoutError:
        return False
    finally:
        raw.close()


@both
def test_no_rst_comes_from_a_vip_for_a_flow_that_is_unknown(site, family):
    """The test sends a mid-stream packet and a SYN. Without hafw's tables, the stack answers
    both.
    """
    assert not _resets(site, family, ACK, 6001, within_s=SILENCE_S)
    assert site.counter("vip_invalid") == 1
    assert not _resets(site, family, SYN, 6002, within_s=SILENCE_S)
    assert site.counter("vip_refused") == 1
    for table in ("hafw_policy", "hafw_state"):
        site.nft(f"delete table inet {table}")
    assert _resets(site, family, ACK, 6003)
    assert _resets(site, family, SYN, 6004)


SERVICES = """
zones: {lan: [lan], wan: [wan]}
rules: [{to: self, action: accept}]
nat:
  masquerade: [{from: lan, to: wan}]
  dnat: [{on: wan, protocol: tcp, ports: [6012], to: [192.0.2.20, "2001:db8:1::20"]}]
"""


@both
def test_who_had_a_connection_to_a_service_on_a_vip_gets_a_reset(site, family):
    """The stack does not know the connection, as after a move.

    No reset is sent if the packet may belong to a translated flow whose entry has not arrived yet,
    or whose window does not cover the packet.
    """
    assert site.apply(SERVICES).ok
    assert _resets(site, family, ACK, 6010, inside=True)
    assert not _resets(site, family, ACK, 6011, within_s=SILENCE_S)
    for port in (6011, 6012):
        site.listen(site.gateway, family, port)
    assert _resets(site, family, ACK, 6011)
    assert not _resets(site, family, ACK, 6012, within_s=SILENCE_S)
    assert site.counter("vip_invalid") == 2
    assert not _resets(site, family, SYN, 6013, inside=True, within_s=SILENCE_S)
    assert site.apply(SERVICES.replace("accept", "drop")).ok
    assert not _resets(site, family, ACK, 6010, inside=True, within_s=SILENCE_S)


@both
def test_in_a_handover_only_first_packets_wait(site, family):
    listener = site.listen(site.server, family, 5005)
    stream = site.connect(site.client, family, SERVER[family], 5005)
    accepted, _ = site.accept(listener)
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5006)
    oneway = site.socket(site.client, family, socket.SOCK_DGRAM)
    oneway.sendto(b"a", (SERVER[family], 5006))
    assert server.recv(1) == b"a"
    # Imitate the gate's program while the accept deadline is open and announce is closed.
    site.nft("add table inet t_gate")
    site.nft("add chain inet t_gate c { type filter hook prerouting priority -400 ; }")
    site.nft("add rule inet t_gate c iifname hv1-lan meta mark set 0x4841")
    try:
        stream.sendall(b"still")
        assert accepted.recv(5) == b"still"
        oneway.sendto(b"b", (SERVER[family], 5006))
        assert server.recv(1) == b"b"
        assert site.counter("handover") == 0
        first = site.socket(site.client, family, socket.SOCK_DGRAM)
        first.sendto(b"c", (SERVER[family], 5006))
        assert silent(server)
        assert site.counter("handover") == 1
    finally:
        site.nft("delete table inet t_gate")
    first.sendto(b"d", (SERVER[family], 5006))
    server.settimeout(WAIT_S)
    assert server.recv(1) == b"d"


@both
def test_what_is_not_tracked_is_never_forwarded(site, family):
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5010)
    client = site.socket(site.client, family, socket.SOCK_DGRAM)
    site.nft("add table inet t_raw")
    site.nft("add chain inet t_raw c { type filter hook prerouting priority -400 ; }")
    site.nft("add rule inet t_raw c udp dport 5010 notrack")
    try:
        client.sendto(b"x", (SERVER[family], 5010))
        assert silent(server)
        assert site.counter("untracked") == 1
    finally:
        site.nft("delete table inet t_raw")


@both
def test_what_no_rule_accepts_is_dropped(site, family):
    """The packet goes from the WAN via the virtual MAC to a LAN address that is not translated."""
    inner = site.socket(site.client, family, socket.SOCK_DGRAM, CLIENT[family], 5007)
    ip(site.server, f"-{family} route add {CLIENT[family]} via {VIP_WAN[family]}")
    try:
        outer = site.socket(site.server, family, socket.SOCK_DGRAM)
        outer.sendto(b"x", (CLIENT[family], 5007))
        assert silent(inner)
        assert site.counter("forward_refused") == 1
    finally:
        ip(site.server, f"-{family} route del {CLIENT[family]}")
