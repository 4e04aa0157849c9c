"""Test the ruleset of a site with `providers`, with real packets on one gateway."""

import errno
import socket
import sys
import time
from contextlib import closing

import pytest

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.operations.trace import parse_packet
from hafw.kernel.netns import entered
from hafw.policy.loader.client import read_batch
from hafw.policy.loader.kernel_state import send_ruleset
from hafw.policy.sets.kernel_sets import fill_messages
from hafw.policy.trace.follow import trace_packet
from hafw.policy.trace.packets import build
from hafw.policy.trace.sandbox import SOME_MAC, gateway_sandbox
from hafw.revisions.validation import check_file
from sync.conntrack.table import LocalConntrackTable
from tests.support.network import inside, ip, run
from tests.support.policy_namespaces import (
    CLIENT,
    INNER,
    SERVER,
    VIP_LAN,
    datagram,
    send_frame,
    silent,
    tcp_segment,
)
from tests.support.provider_site import (
    CABLE,
    CLUSTER,
    DSL,
    DSL_ROUTER,
    FIXED_CLUSTER,
    LINE_MAC,
    PREFIX,
    provider_site,
    tell_lines,
)
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
ADVERTISEMENT = bytes([134]) + bytes(15)
IPV6_FREEBIND = 78
TO_LINE = bytes.fromhex(LINE_MAC.replace(":", ""))
NAS = f"{PREFIX}:1::10"
ZONES = "zones: {lan: [lan], guest: [guest], wan: [cable, dsl]}\nuplinks: {cable: {}, dsl: {}}\n"
OPEN = ZONES + "rules: [{action: accept}, {to: self, action: accept}]\n"
OFFICE = f"""{ZONES}
addresses: {{nas: {{segment: lan, suffix: "::10"}}}}
rules:
  - {{from: wan, to: lan, destination: nas, tcp: 443, action: accept}}
  - {{from: lan, to: wan, source: nas, tcp: 25, action: reject}}
  - {{from: [lan, guest], to: wan, action: accept}}
  - {{from: lan, to: self, tcp: 22, action: accept}}
nat:
  masquerade: [{{from: [lan, guest], to: wan}}]
  dnat: [{{on: [cable, dsl, lan], ports: 8080, to: "{INNER[4]}:80"}}]
"""


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with provider_site(tmp_path_factory.mktemp("providers")) as site:
        yield site


@pytest.fixture
def site(gateway):
    gateway.cluster.write_text(CLUSTER)
    tell_lines(gateway)
    yield gateway
    gateway.close_sockets()
    inside(gateway.gateway, "conntrack", "-F")


def load(site, policy):
    result = site.apply(policy)
    assert result.ok, result.error
    assert not result.warnings


def source_seen(site, sender, address, port, listener, source=""):
    """Connect, and return the client's address as the server sees it."""
    family = 6 if ":" in address else 4
    site.socket(sender, family, socket.SOCK_STREAM, source).connect((address, port))
    return site.accept(listener)[1]


def udp(site, space, family, port):
    return site.socket(space, family, socket.SOCK_DGRAM, port=port)


def send_udp(space, source, destination, ports=(4000, 4000), **frame):
    family = 6 if ":" in source else 4
    packet = datagram(family, source, destination, *ports, b"hi")
    send_frame(space, family, source, destination, socket.IPPROTO_UDP, packet, **frame)


def test_dhcp_passes_strict_rules_and_a_forward_of_all_ports(site):
    rules = "rules: [{from: self, action: drop}, {to: self, action: drop}]\n"
    load(site, f"{ZONES}{rules}nat: {{dnat: [{{on: cable, protocol: any, to: {INNER[4]}}}]}}")
    for family, client, server, router, own in (
        (4, 68, 67, SERVER[4], CABLE),
        (6, 546, 547, "fe80::10", "fe80::50"),
    ):
        program = udp(site, site.gateway, family, client)
        program.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"hp-cable")
        send_udp(site.server, router, own, (server, client), to=TO_LINE)
        assert program.recv(2) == b"hi"
        inside(site.gateway, "conntrack", "-F")
        provider = udp(site, site.server, family, server)
        program.sendto(b"?", (router, server))
        assert provider.recv(1) == b"?"
        with pytest.raises(PermissionError):
            program.sendto(b"?", (router, 53))
    send_udp(site.server, SERVER[6], "2001:db8:2::50", (547, 546), to=TO_LINE)
    assert silent(program)


def test_a_gateways_system_gets_no_advertisements_from_the_cluster(site):
    load(site, ZONES)
    with entered(site.gateway):
        manager = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    with entered(site.client):
        router = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        index = socket.if_nametoindex("eth0")
    with manager, router:
        manager.settimeout(3)
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lan0")
        router.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        router.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        for source in ("fe80::200:5eff:fe00:101", "fe80::77"):
            sender = socket.inet_pton(socket.AF_INET6, source) + index.to_bytes(4, sys.byteorder)
            from_source = [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, sender)]
            router.sendmsg([ADVERTISEMENT], from_source, 0, ("ff02::1", 0, 0, index))
        message = b""
        while message[:1] != ADVERTISEMENT[:1]:
            message, (source, *_) = manager.recvfrom(99)
    assert source == "fe80::77"


def test_the_port_below_a_line_admits_nothing(site):
    load(site, ZONES + "rules: [{from: wan, to: self, action: drop}, {to: self, action: accept}]")
    service = udp(site, site.gateway, 4, 4000)
    address = run("ip", "-n", site.gateway, "-br", "link", "show", "wan0").split()[2]
    for mac in (bytes.fromhex(address.replace(":", "")), TO_LINE):
        for inner in ("192.0.2.1", VIP_LAN[4]):
            send_udp(site.server, SERVER[4], inner, to=mac)
    assert silent(service)


def test_a_port_forward_works_on_each_line_and_from_inside(site):
    load(site, OFFICE)
    web = site.listen(site.client, 4, 80)
    assert source_seen(site, site.server, CABLE, 8080, web) == SERVER[4]
    assert source_seen(site, site.other, DSL, 8080, web) == DSL_ROUTER
    for address in (CABLE, DSL):
        assert source_seen(site, site.client, address, 8080, web, CLIENT[4]) == VIP_LAN[4]
    start_connecting(site, site.client, VIP_LAN[4], 8080)
    assert silent(web)


def test_a_port_forward_follows_the_address_without_a_change_of_the_ruleset(site):
    load(site, OFFICE)
    digest = site.digest()
    web = site.listen(site.client, 4, 80)
    tell_lines(site, cable="198.51.100.51")
    assert site.digest() == digest
    assert source_seen(site, site.client, "198.51.100.51", 8080, web, CLIENT[4]) == VIP_LAN[4]
    start_connecting(site, site.server, CABLE, 8080)
    assert silent(web)


def start_connecting(site, space, address, port):
    client = site.socket(space, 6 if ":" in address else 4, socket.SOCK_STREAM)
    client.setblocking(False)
    assert client.connect_ex((address, port)) == errno.EINPROGRESS


def test_a_load_and_a_restored_ruleset_fill_the_sets_themselves(site):
    load(site, OPEN)
    load(site, OFFICE)
    assert NAS in site.nft("list set inet hafw_policy line_host_lan_10")
    site.nft("delete table inet hafw_policy")
    with entered(site.gateway):
        batch = read_batch(NodePaths("gw1"))
        send_ruleset(batch + fill_messages(NodePaths("gw1"), load_cluster(site.cluster), batch))
    assert source_seen(site, site.server, CABLE, 8080, site.listen(site.client, 4, 80))


def test_a_fixed_address_is_used_only_on_its_own_line(site):
    site.cluster.write_text(FIXED_CLUSTER)
    NodePaths("gw1").line_addresses.unlink()
    nat = f"""nat:
      snat: [{{from: lan, to: wan, address: {CABLE}, ports: 20000-20009}}]
      masquerade: [{{from: lan, to: wan}}]
      dnat: [{{on: cable, ports: 80, to: {INNER[4]}}}]"""
    load(site, OPEN + nat)
    far = site.listen(site.server, 4, 80)
    site.connect(site.client, 4, SERVER[4], 80)
    assert site.accept(far)[0].getpeername() in [(CABLE, port) for port in range(20000, 20010)]
    assert source_seen(site, site.client, DSL_ROUTER, 80, site.listen(site.other, 4, 80)) == DSL
    assert source_seen(site, site.server, CABLE, 80, site.listen(site.client, 4, 80))


@pytest.mark.parametrize("ports", ["", ", ports: 20000-20009"], ids=["any-port", "ports"])
def test_a_translated_connection_outlasts_its_pppoe_session(site, ports):
    load(site, OPEN + f"nat: {{masquerade: [{{from: lan, to: wan{ports}}}]}}")
    far = site.listen(site.other, 4, 80)
    near = site.connect(site.client, 4, DSL_ROUTER, 80)
    accepted, source = site.accept(far)
    assert source == DSL
    for verb in ("delete", "add"):
        run("ip", "-n", site.gateway, "address", verb, f"{DSL}/24", "dev", "ppp-dsl")
    time.sleep(0.2)  # The kernel deletes masqueraded entries in the background.
    near.send(b"!")
    assert accepted.recv(1) == b"!"


def test_the_source_address_follows_a_new_pppoe_session(site):
    load(site, OFFICE)
    tell_lines(site, dsl="203.0.113.51")
    far = udp(site, site.other, 4, 53)
    udp(site, site.client, 4, 5353).sendto(b"?", (DSL_ROUTER, 53))
    assert far.recvfrom(1)[1][0] == "203.0.113.51"


def test_masquerade_leaves_ipv6_alone(site):
    load(site, OFFICE)
    for family, source, seen in ((4, CLIENT[4], CABLE), (6, NAS, NAS)):
        far = site.listen(site.server, family, 80, SERVER[family])
        assert source_seen(site, site.client, SERVER[family], 80, far, source) == seen


def test_the_line_does_not_reset_a_flow_that_is_still_being_replicated(site):
    load(site, OPEN)
    with entered(site.server):
        answers = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
    with answers:
        for flags in (0x10, 0x02):
            segment = tcp_segment(4, SERVER[4], CABLE, 80, 40000, flags)
            send_frame(site.server, 4, SERVER[4], CABLE, socket.IPPROTO_TCP, segment, to=TO_LINE)
        assert silent(answers)
    assert site.counter("vip_invalid") == 1


@pytest.mark.parametrize(
    ("sender", "source"),
    [("server", NAS), ("server", f"{PREFIX}:7::1"), ("guest", NAS), ("guest", f"{PREFIX}:7::1")],
)
def test_a_forged_source_in_the_prefix_is_dropped_before_conntrack(site, sender, source):
    load(site, OPEN)
    frame = {"to": TO_LINE} if sender == "server" else {}
    send_udp(getattr(site, sender), source, f"{PREFIX}:1::20", **frame)
    wait_for("the packet is dropped", lambda: site.counter("spoofed") == 1)
    assert not site.flows("-p", "udp")
    receiver = udp(site, site.client, 6, 4000)
    honest = SERVER[6] if sender == "server" else f"{PREFIX}:2::10"
    send_udp(getattr(site, sender), honest, f"{PREFIX}:1::20", **frame)
    assert receiver.recv(2) == b"hi"


def test_a_host_with_a_retired_address_is_told_so(site):
    load(site, OFFICE)
    tell_lines(site, prefix="2001:db8:bb", retired=[f"{PREFIX}:1::/64", f"{PREFIX}:2::/64"])
    with entered(site.client):
        errors = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    with errors:
        errors.settimeout(3)
        send_udp(site.client, NAS, SERVER[6])
        while (message := errors.recv(1500))[0] != 1:
            pass
    assert message[1] == 5


def test_a_host_is_matched_by_its_suffix_only_in_its_own_network(site):
    load(site, OFFICE)
    inside = site.listen(site.client, 6, 443)
    guests = site.listen(site.guest, 6, 443)
    assert source_seen(site, site.server, NAS, 443, inside) == SERVER[6]
    start_connecting(site, site.server, f"{PREFIX}:1::20", 443)
    start_connecting(site, site.server, f"{PREFIX}:2::10", 443)
    assert silent(inside)
    assert silent(guests)
    mail = site.listen(site.server, 6, 25)
    assert source_seen(site, site.guest, SERVER[6], 25, mail) == f"{PREFIX}:2::10"
    with pytest.raises(ConnectionRefusedError):
        source_seen(site, site.client, SERVER[6], 25, mail, NAS)


def test_only_rules_to_self_open_the_other_gateways_delegated_address(site):
    peer = f"{PREFIX}:1::141:2"
    ip(site.client, f"address replace {peer}/64 dev eth0 nodad preferred_lft 0")
    rules = "rules: [{from: wan, to: lan, action: accept}, {to: self, tcp: 22, action: accept}]"
    load(site, ZONES + rules)
    web = site.listen(site.client, 6, 80)
    start_connecting(site, site.server, peer, 80)
    assert silent(web)
    assert source_seen(site, site.server, peer, 22, site.listen(site.client, 6, 22))


@pytest.mark.parametrize(("key", "mss"), [("", 1452), ("clamp_mss: false", 1460)])
def test_the_mss_is_clamped_on_pppoe_in_both_directions(site, key, mss):
    load(site, OFFICE + key)
    timestamps = 12
    ip(site.gateway, "link set ppp-dsl mtu 1492")
    for sender, receiver, address, ports, expected in (
        (site.client, site.other, DSL_ROUTER, (81, 81), mss),
        (site.client, site.server, SERVER[4], (81, 81), 1460),
        (site.other, site.client, DSL, (8080, 80), mss),
    ):
        listener = site.listen(receiver, 4, ports[1])
        client = site.connect(sender, 4, address, ports[0])
        for end in (client, site.accept(listener)[0]):
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) == expected - timestamps


def test_a_trace_of_another_policy_knows_the_current_addresses(site, tmp_path):
    load(site, OPEN)
    (policy := tmp_path / "policy.yaml").write_text(OFFICE)
    with entered(site.gateway), closing(LocalConntrackTable()) as table:
        network = list(table.network())
    for source, destination, verdict in (
        (SERVER[4], f"{CABLE}:8080", "forwarded"),
        (f"[{SERVER[6]}]", f"[{NAS}]:443", "forwarded"),
        (f"[{SERVER[6]}]", f"[{PREFIX}:2::10]:443", "dropped"),
        (f"[{PREFIX}:2::10]", f"[{NAS}]:443", "dropped"),
    ):
        packet = build(parse_packet(("tcp", source, destination), None, 0))
        with gateway_sandbox(load_cluster(site.cluster), "gw1", network) as sandbox:
            trace = trace_packet(sandbox, policy, [], "hp-cable", packet, SOME_MAC)
        assert trace.verdict == verdict, trace.why


def test_the_tests_of_a_policy_run_without_a_lease(tmp_path):
    (tmp_path / "cluster.yaml").write_text(CLUSTER)
    true = [
        "{from: wan, to: self, tcp: 8080, expect: accepted}",
        "{from: wan, destination: nas, tcp: 443, expect: accepted}",
        "{from: wan, expect: refused}",
        "{from: lan, to: wan, tcp: 80, expect: accepted}",
        "{from: lan, to: self, tcp: 22, expect: accepted}",
        "{from: guest, to: [lan, self], expect: refused}",
    ]
    false = [
        "{from: wan, to: self, tcp: 8080, expect: refused}",
        "{from: wan, to: lan, tcp: 443, expect: refused}",
        "{from: lan, to: wan, tcp: 25, expect: accepted}",
    ]
    for tests, failures in ((true, 0), (false, 3)):
        (tmp_path / "policy.yaml").write_text(f"{OFFICE}tests: [{', '.join(tests)}]")
        report = check_file(tmp_path / "policy.yaml")
        assert len(report.problems) == failures, report.lines
        assert report.notes + report.warnings == []
