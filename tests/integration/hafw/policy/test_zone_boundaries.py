"""Test that neither a source address, a route nor another translation bypasses a zone's rules."""

import json
import socket
from contextlib import contextmanager, suppress

import pytest

from hafw.kernel import netlink, uapi
from hafw.kernel.netns import entered
from hafw.policy.loader.uplink_routes import loaded_uplinks, update_uplink_routes
from tests.support import policy_packets
from tests.support.network import inside, ip
from tests.support.policy_namespaces import (
    CLIENT,
    FAMILY,
    INNER,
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

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("afresh"),
    pytest.mark.parametrize("family", [4, 6]),
    pytest.mark.early,
]
BACKUP_LAN = {4: "192.0.2.2", 6: "2001:db8:1::2"}
PUBLIC = {4: "198.18.9.20", 6: "2001:db8:9::20"}
DISTANT = {4: "198.18.50.10", 6: "2001:db8:50::10"}
HOP_LIMIT = {
    4: (socket.IPPROTO_IP, socket.IP_TTL),
    6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS),
}
IP_TRANSPARENT = 19
SYN = 0x02
ACK = 0x10
OWN_WAN = {4: "198.51.100.1", 6: "2001:db8:2::1"}
FORGED = {4: "192.0.2.77", 6: "2001:db8:1::77"}
LAN = {4: "192.0.2.0/24", 6: "2001:db8:1::/64"}


def load(site, text):
    result = site.apply("zones: {lan: [lan], wan: [wan]}\n" + text)
    assert result.ok, result.error


def endpoint(address, port):
    return f'"[{address}]:{port}"' if ":" in address else f"{address}:{port}"


def send_from_wan(site, family, destination, port, source_port=4000):
    ends = SERVER[family], destination
    text = datagram(family, *ends, source_port, port, b"in")
    send_frame(site.server, family, *ends, socket.IPPROTO_UDP, text)


@contextmanager
def on_lan(site, address):
    ip(site.client, f"addr add {address} dev eth0" + (" nodad" if ":" in address else ""))
    try:
        yield
    finally:
        ip(site.client, f"addr del {address}/{128 if ':' in address else 32} dev eth0")


def arrives_with_wan_source(site, family, protocol, hop_limit):
    """Send from the LAN to the gateway's LAN address, with the source of a host on the WAN."""
    with entered(site.gateway):
        receiver = socket.socket(FAMILY[family], socket.SOCK_RAW, protocol)
    kind = socket.SOCK_STREAM if protocol == socket.IPPROTO_TCP else socket.SOCK_DGRAM
    with receiver, site.socket(site.client, family, kind) as sender:
        sender.setsockopt(socket.IPPROTO_IP, IP_TRANSPARENT, 1)
        sender.setsockopt(*HOP_LIMIT[family], hop_limit)
        sender.setblocking(False)
        sender.bind((SERVER[family], 0))
        sender.connect_ex((OWN_LAN[family], 5015))
        if kind == socket.SOCK_DGRAM:
            sender.send(b"in")
        return not silent(receiver)


def test_a_source_address_does_not_choose_the_zone(site, family):
    load(site, "rules: [{from: wan, to: self, action: accept}]")
    assert not arrives_with_wan_source(site, family, socket.IPPROTO_TCP, 254)
    assert not arrives_with_wan_source(site, family, socket.IPPROTO_UDP, 255)
    assert site.counter("spoofed") >= 2


def test_the_backup_gives_a_forwarded_connection_the_zone_of_its_source(site, family):
    load(site, "rules: [{from: wan, to: self, action: accept}]")
    assert arrives_with_wan_source(site, family, socket.IPPROTO_TCP, 255)
    load(site, "rules: [{from: lan, to: self, action: accept}]")
    assert not arrives_with_wan_source(site, family, socket.IPPROTO_TCP, 255)
    assert site.counter("spoofed") == 0


def test_the_active_gateway_raises_the_hop_limit_for_the_backup(site, family):
    load(site, "rules: [{from: wan, to: self, action: accept}]")
    ends = SERVER[family], BACKUP_LAN[family]
    with entered(site.client):
        receiver = socket.socket(FAMILY[family], socket.SOCK_RAW, socket.IPPROTO_TCP)
    with receiver, on_lan(site, BACKUP_LAN[family]):
        receiver.settimeout(WAIT_S)
        receiver.bind((BACKUP_LAN[family], 0))
        if family == 6:
            receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        segment = tcp_segment(family, *ends, 4000, 5016, SYN)
        send_frame(site.server, family, *ends, socket.IPPROTO_TCP, segment)
        packet, ancillary, _, _ = receiver.recvmsg(99, 99)
    assert (packet[8] if family == 4 else max(ancillary[0][2])) == 255


@contextmanager
def without_lan_route(site, family, default_route):
    """Remove the route to the LAN, as a dead interface does, and give the WAN a LAN address."""
    ip(site.gateway, f"route del {LAN[family]} dev lan0")
    ip(site.gateway, f"-{family} route add default {default_route}")
    # Without `nodad`, an IPv6 address is tentative for a moment, even on the loopback interface.
    flags = "nodad" if family == 6 else ""
    ip(site.server, f"addr add {FORGED[family]} dev lo {flags}")
    try:
        yield
    finally:
        ip(site.server, f"addr flush dev lo to {FORGED[family]}")
        ip(site.gateway, f"-{family} route del default {default_route}")
        ip(site.gateway, f"route add {LAN[family]} dev lan0 proto kernel")


def wan_router_connects(site, family, source):
    """Connect from the WAN to the gateway's ssh port with a hop limit of 255."""
    with site.listen(site.gateway, family, 22):
        sender = site.socket(site.server, family, socket.SOCK_STREAM, source)
        sender.setsockopt(*HOP_LIMIT[family], 255)
        sender.settimeout(SILENCE_S)
        with sender:
            return sender.connect_ex((OWN_WAN[family], 22)) == 0


@pytest.mark.parametrize(
    "policy",
    [
        "rules: [{from: lan, to: self, tcp: 22, action: accept}]",
        f"ssh_from: {json.dumps([*LAN.values()])}",
    ],
    ids=["rule", "ssh_from"],
)
def test_the_wan_gets_no_replies_for_a_lan_that_has_no_route(site, family, policy):
    load(site, policy)
    with without_lan_route(site, family, f"via {SERVER[family]}"):
        assert not wan_router_connects(site, family, FORGED[family])
        assert site.counter("spoofed") >= 1
        load(site, "rules: [{from: wan, to: self, tcp: 22, action: accept}]")
        assert wan_router_connects(site, family, SERVER[family])


def test_an_uplink_gets_no_replies_for_a_lan_that_has_no_route(site, family):
    """The main table leads elsewhere, so only the uplink's table returns the reply to the WAN."""
    uplinks = f"uplinks: {{fibre: {{segment: wan, via: {json.dumps([*SERVER.values()])}}}}}\n"
    load(site, uplinks + "rules: [{from: lan, to: self, tcp: 22, action: accept}]")
    with entered(site.gateway):
        update_uplink_routes(loaded_uplinks(), set())
    try:
        with second_port(site):
            ip(site.gateway, "addr flush dev mgmt0 scope global")
            with without_lan_route(site, family, "dev mgmt0"):
                assert not wan_router_connects(site, family, FORGED[family])
    finally:
        with entered(site.gateway):
            update_uplink_routes([], set())
    assert site.counter("spoofed") >= 1


def test_a_lan_host_behind_a_management_port_gets_its_replies(site, family):
    load(site, "rules: [{from: any, to: self, action: accept}]")
    service = site.socket(site.gateway, family, socket.SOCK_DGRAM, port=5025)
    host = site.socket(site.client, family, socket.SOCK_DGRAM, INNER[family])
    with second_port(site, INNER[family]):
        host.sendto(b"in", (OWN_LAN[family], 5025))
        service.sendto(b"out", service.recvfrom(2)[1])
        assert host.recv(3) == b"out"


@contextmanager
def backup_on_lan(site, family):
    """Yield a function that sends TCP packets from the WAN to the BACKUP, and counts the arrivals.

    The BACKUP's replies do not pass the gateway.
    """
    with entered(site.client):
        receiver = socket.socket(FAMILY[family], socket.SOCK_RAW, socket.IPPROTO_TCP)

    def arrivals(source, source_port, *flags):
        ends = source, BACKUP_LAN[family]
        for flag in flags:
            segment = tcp_segment(family, *ends, source_port, 22, flag)
            send_frame(site.server, family, *ends, socket.IPPROTO_TCP, segment)
        count = 0
        receiver.settimeout(SILENCE_S)
        with suppress(TimeoutError):
            while count < len(flags) and receiver.recv(99):
                count += 1
        return count

    silence = "add table inet quiet { chain out { type filter hook output priority 0; %s; }; }"
    with receiver, on_lan(site, BACKUP_LAN[family]):
        receiver.bind((BACKUP_LAN[family], 0))
        inside(site.client, "nft", silence % "tcp sport 22 drop")
        try:
            yield arrivals
        finally:
            inside(site.client, "nft", "delete table inet quiet")


@pytest.mark.parametrize("sources", [SERVER, DISTANT], ids=["on a segment", "behind a router"])
@pytest.mark.parametrize("limit", ["limit", "limit_per_source"])
@pytest.mark.gate("policy")
def test_a_limit_counts_the_logins_to_the_backup(site, family, limit, sources):
    load(site, "rules: []")  # A load keeps the state of an unchanged limit.
    load(site, f"rules: [{{from: wan, to: self, tcp: 22, action: accept, {limit}: 2/hour}}]")
    with backup_on_lan(site, family) as arrivals:
        assert arrivals(sources[family], 4100, SYN, *[ACK] * 10) == 11
        assert arrivals(sources[family], 4101, SYN) == 1
        assert arrivals(sources[family], 4102, SYN) == 0
        assert arrivals(sources[family], 4100, ACK) == 1


def test_a_log_has_one_line_for_a_login_to_the_backup(site, family):
    load(site, "rules: [{from: wan, to: self, tcp: 22, action: accept, log: {group: 7}}]")
    with entered(site.gateway):
        log = netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=SILENCE_S)
    binding = netlink.nflog_config(7, 64, {uapi.NFULA_CFG_QTHRESH: 1})
    with log, backup_on_lan(site, family) as arrivals:
        netlink.request(log, netlink.NFLOG | uapi.NFULNL_MSG_CONFIG, binding, uapi.NLM_F_ACK)
        assert arrivals(DISTANT[family], 4103, SYN, ACK, ACK) == 3
        assert b"hafw rules.0" in log.recv(8192)
        assert silent(log)


@pytest.mark.parametrize(
    "policy",
    [
        "rules: [{from: wan, to: lan, action: accept}]",
        "notrack: [{from: wan, to: lan, udp: 5017}]",
    ],
)
def test_a_rule_for_the_lan_does_not_open_the_backup(site, family, policy):
    load(site, policy)
    with on_lan(site, BACKUP_LAN[family]):
        service = site.socket(site.client, family, socket.SOCK_DGRAM, port=5017)
        send_from_wan(site, family, CLIENT[family], 5017)
        assert service.recv(2) == b"in"
        send_from_wan(site, family, BACKUP_LAN[family], 5017)
        assert silent(service)


@contextmanager
def second_port(site, *routes):
    """Connect the gateway to the LAN a second time, and add routes through that interface."""
    ip(site.gateway, "link add mgmt0 link lan0 type macvlan mode private")
    try:
        ip(site.gateway, "link set mgmt0 up")
        ip(site.gateway, "addr add 192.0.2.7/24 dev mgmt0 metric 999")
        ip(site.gateway, "addr add 2001:db8:1::7/64 dev mgmt0 nodad metric 999")
        for route in routes:
            ip(site.gateway, f"route add {route} dev mgmt0")
        yield
    finally:
        ip(site.gateway, "link del mgmt0")


@pytest.mark.parametrize("behind_router", [False, True])
def test_a_route_does_not_bypass_a_refusal(site, family, behind_router):
    target = DISTANT[family] if behind_router else INNER[family]
    route = f"{target} via {CLIENT[family]}" if behind_router else target
    forward = f'nat: {{dnat: [{{on: wan, protocol: udp, ports: 5018, to: "{target}"}}]}}'
    load(site, "rules: [{from: wan, to: lan, udp: 5018, action: drop}]\n" + forward)
    with on_lan(site, DISTANT[family]), second_port(site, route):
        service = site.socket(site.client, family, socket.SOCK_DGRAM, port=5018)
        send_from_wan(site, family, VIP_WAN[family], 5018)
        assert silent(service)
    assert site.counter("misrouted") == 1


def test_a_route_does_not_bypass_a_refusal_of_the_gateways_own_packets(site, family):
    sender = site.socket(site.gateway, family, socket.SOCK_DGRAM)
    service = site.socket(site.client, family, socket.SOCK_DGRAM, port=5019)
    with second_port(site, INNER[family]):
        sender.sendto(b"in", (INNER[family], 5019))
        assert service.recv(2) == b"in"
        load(site, "rules: [{from: self, to: lan, udp: 5019, action: drop}]")
        with pytest.raises(PermissionError):
            sender.sendto(b"in", (INNER[family], 5019))


def netmap(family, segments):
    key = "netmap" if family == 4 else "nptv6"
    return f'{key}: [{{on: {segments}, inside: "{INNER[family]}", outside: "{PUBLIC[family]}"}}]'


def test_a_port_forward_does_not_open_a_mapped_address(site, family):
    target = endpoint(INNER[family], 5022)
    forward = f"dnat: [{{on: wan, protocol: udp, ports: 2222, to: {target}}}]"
    load(site, f"nat: {{{forward}, {netmap(family, 'wan')}}}")
    service = site.socket(site.client, family, socket.SOCK_DGRAM, port=5022)
    send_from_wan(site, family, VIP_WAN[family], 2222)
    assert service.recv(2) == b"in"
    send_from_wan(site, family, PUBLIC[family], 5022, source_port=4001)
    assert silent(service)
    assert site.counter("forward_refused") == 1


@pytest.mark.parametrize("ports", ["5000-5400", "[80, 5000-5400]"])
def test_a_forwarded_range_opens_its_ports(site, family, ports):
    """The original port is compared too, and a wrong byte order would show only in a range."""
    forward = f'{{on: wan, protocol: udp, ports: {ports}, to: "{INNER[family]}"}}'
    load(site, f"nat: {{dnat: [{forward}]}}")
    for port in (5000, 5119, 5200, 5400):
        service = site.socket(site.client, family, socket.SOCK_DGRAM, port=port)
        send_from_wan(site, family, VIP_WAN[family], port)
        assert service.recv(2) == b"in"


def test_the_lan_reaches_a_server_at_its_mapped_address(site, family):
    load(site, f"rules: [{{from: lan, action: accept}}]\nnat: {{{netmap(family, '[wan, lan]')}}}")
    listener = site.listen(site.client, family, 5023)
    site.connect(site.client, family, PUBLIC[family], 5023)
    assert site.accept(listener)[1] == VIP_LAN[family]


def test_a_declared_list_named_blocked_blocks_hosts_but_no_segment(site, family):
    entries = f'["{SERVER[family]}", 192.0.0.0/16, "2001:db8:1::/48"]'
    # An apply refuses such a list, but a stored policy may have one.
    policy_packets.load(site, f"addresses: {{blocked: {entries}}}\nrules: [{{action: accept}}]")
    inside = site.socket(site.client, family, socket.SOCK_DGRAM, port=5024)
    send_from_wan(site, family, CLIENT[family], 5024)
    assert silent(inside)
    assert site.counter("blocked") >= 1
    service = site.socket(site.gateway, family, socket.SOCK_DGRAM, port=5024)
    rules = "rules: [{to: self, action: accept}]"
    policy_packets.load(site, f"addresses: {{blocked: {entries}}}\n{rules}")
    inside.sendto(b"in", (OWN_LAN[family], 5024))
    assert service.recv(2) == b"in"
