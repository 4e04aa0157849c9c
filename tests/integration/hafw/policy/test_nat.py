"""Test NAT, marks and uplinks with real IPv4 and IPv6 traffic through one gateway."""

import asyncio
import select
import socket
from collections import Counter
from contextlib import ExitStack, contextmanager
from itertools import product
from types import SimpleNamespace

import pytest
import structlog

from cluster.health.needs import ForwardingRequirements, InterfaceModel
from cluster.health.routes import DefaultRoute, default_route
from cluster.health.upstream_sockets import echo_request as echo_request_of_check
from cluster.health.upstream_sockets import is_echo_reply, open_ping_socket
from hafw.base.flow import HANDOVER_MARK, HOST_PROBE_MARK
from hafw.config.load import load_cluster
from hafw.features.uplinks.routing import UplinkRouting, update_uplink_mtus
from hafw.kernel.netns import entered
from hafw.kernel.nft.messages import read_elements
from hafw.policy.compiler.names import POLICY_TABLE, router_mac_set
from hafw.policy.loader.uplink_routes import loaded_uplinks, update_uplink_routes
from hafw.runtime.repair_log import RepairLog
from tests.support.helped_flows import EVERY, SPOKEN, announce, begin, helpers_in
from tests.support.nat_cases import (
    LEFT,
    NFT_FILE,
    POLICY,
    PROVIDERS,
    SERVERS,
    TOUCHED,
    Case,
    Flows,
    alive,
    at,
    cluster_text,
    furnish,
    ip_both,
    spelled,
)
from tests.support.network import inside, ip, spaces
from tests.support.policy_namespaces import SILENCE_S, WAIT_S, echo_request, silent
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
both = pytest.mark.parametrize("family", [4, 6])
CASES = TOUCHED | LEFT


def keep(site, down=()):
    with entered(site.gateway):
        kept = update_uplink_routes(loaded_uplinks() or [], down)
        update_uplink_mtus(loaded_uplinks() or [])
    assert not kept.refusals
    return kept.changed


def load(site, policy):
    result = site.apply(policy)
    assert (result.error, result.warnings) == ("", ())
    keep(site)


@contextmanager
def loaded(site, policy):
    try:
        load(site, policy)
        yield
    finally:
        load(site, POLICY)


@contextmanager
def chain(site, hook, rule):
    """Add a chain with this rule in a separate table, for the duration of the block."""
    site.nft(f"table inet beside {{ chain c {{ type filter hook {hook}; {rule}; }}; }}")
    try:
        yield
    finally:
        site.nft("delete table inet beside")


@pytest.fixture(scope="module")
def hosts(site):
    with spaces("other") as (other,):
        ip(site.gateway, f"link add wan2 type veth peer name eth0 netns {other}")
        ip(site.gateway, "link add hv1-wan2 link wan2 address 00:00:5e:00:01:01 type macvlan")
        ip_both(site.gateway, "link set wan2 up", "address add wan2.1/N dev wan2")
        ip_both(site.gateway, "link set hv1-wan2 up", "address add wan2.vip dev hv1-wan2")
        made = {"client": site.client, "server": site.server, "other": other, "gw": site.gateway}
        furnish(made, [site.gateway], "eth0")
        site.cluster = site.run_root / "cluster.yaml"
        devices = "devices: {vpn: {device: vx0}, road: {device: road0, group: main}}\n"
        site.cluster.write_text(cluster_text() + devices)
        (site.run_root / "own.nft").write_text(NFT_FILE)
        load(site, POLICY)
        yield made


@pytest.fixture
def flows(hosts):
    with ExitStack() as stack:
        yield Flows(hosts, stack)


@pytest.mark.parametrize(
    ("name", "family"),
    [(name, family) for name, case in CASES.items() if case.arrives for family in case.families],
)
def test_a_flow_arrives_as_the_policy_says(flows, name, family):
    assert alive({name: flows.connect(CASES[name], family)})


def answered(flows, sent):
    """Send these SYNs, and return those that get any answer. A host that is reached sends RST."""
    asking = {}
    for text in sent:
        for family in (4, 6):
            host, source, destination, port = at(text, family).split()
            near = flows.socket(host, family, socket.SOCK_STREAM, source)
            near.setblocking(False)
            near.connect_ex((destination, int(port)))
            asking[near] = text
    return {asking[near] for near in select.select([], [*asking], [], SILENCE_S)[1]}


def test_what_is_not_translated_or_not_accepted_reaches_nobody(flows):
    assert answered(flows, [TOUCHED["dnat"].sent])
    assert not answered(flows, [case.sent for case in LEFT.values() if not case.arrives])


def test_a_rule_sees_the_mark(flows):
    assert not answered(flows, ["client lan.10 far.1 7007"])


@both
def test_flows_are_shared_by_weight(flows, family):
    for sent, source, takers, larger, smaller in (
        ("server wan.vip 8002", "far.1", SERVERS, *SERVERS[:2]),
        ("client far.1 7005", "lan.10", PROVIDERS, *reversed(PROVIDERS)),
    ):
        got = Counter(taker for taker, _ in flows.spread(family, sent, [source] * 400, takers))
        assert got.keys() == {larger, smaller}
        assert 265 <= got[larger] <= 335, "3 of 4, within four standard deviations"


def test_a_source_keeps_its_address_target_and_uplink_through_a_load(site, flows):
    before = [flows.choices(family) for family in (4, 6)]
    for chosen in before:
        assert {k: len(set(v)) for k, v in chosen.items()} == {"pool": 4, "uplink": 2, "dnat": 2}
    load(site, POLICY)
    assert [flows.choices(family) for family in (4, 6)] == before


def raw(flows, family, protocol, case):
    """Send an echo request under this protocol number, and return the last bytes that arrive."""
    host, source, destination = at(case.sent, family).split()
    far_host, seen, far_address = at(case.arrives, family).split()
    far = flows.socket(far_host, family, socket.SOCK_RAW, far_address, protocol=protocol)
    near = flows.socket(host, family, socket.SOCK_RAW, source, protocol=protocol)
    near.sendto(echo_request(family, source, destination, 7, b"hafw"), (destination, 0))
    while not (got := far.recvfrom(200))[0].endswith(b"hafw"):
        pass  # Skip neighbour discovery.
    assert got[1][0] == seen
    return got[0][-12:]


@both
def test_protocols_without_ports(flows, family):
    icmp = {4: 1, 6: 58}[family]
    out = Case("client lan.11 far.1", "server wan.vip far.1")
    assert 20000 <= int.from_bytes(raw(flows, family, icmp, out)[4:6]) <= 20099
    raw(flows, family, 253, out)
    raw(flows, family, 253, Case("server far.1 routed.10", "client far.1 lan.22"))
    raw(flows, family, icmp, Case("server far.1 routed.11", "client far.1 lan.22"))


@both
def test_the_node_itself_speaks_by_the_uplink_of_its_address(flows, family):
    for address in ("wan2.vip", "wan2.1"):
        flows.connect(Case(f"other far.1 {address} 7100", f"gw far.1 {address} 7100"), family)
        flows.connect(Case(f"gw {address} far.1 7000", f"other {address} far.1 7000"), family)
    flows.connect(Case("gw wan.1 far.1 7000", "server wan.1 far.1 7000"), family)
    far = flows.socket("other", family, socket.SOCK_DGRAM, "far.1", 7000)
    syncd = flows.socket("gw", family, socket.SOCK_DGRAM, "wan2.vip")
    syncd.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, HOST_PROBE_MARK)
    syncd.sendto(b"?", far.getsockname())
    assert far.recv(1) == b"?"


@pytest.mark.gate("policy")
def test_replies_return_to_the_router_that_sent_the_request(site, hosts):
    def knows_both_routers():
        reconcile_uplinks(site, ())
        with entered(site.gateway):
            names = [router_mac_set(number, family) for number in (2, 3) for family in (4, 6)]
            return all(list(read_elements(POLICY_TABLE, name)) for name in names)

    spare = spelled("uplinks:\n  spare: {segment: wan2, via: [<wan2.20>], id: 3}\n")
    policy = POLICY.replace("uplinks:\n", spare)
    with spaces("second") as (second,), loaded(site, policy), ExitStack() as stack:
        ip(hosts["other"], f"link add eth0 link eth0 netns {second} type macvlan")
        inside(second, "sysctl", "-qw", "net.ipv6.conf.eth0.accept_dad=0")
        ip_both(second, "link set lo up", "link set eth0 up", "address add wan2.20/N dev eth0")
        ip_both(second, "address add far.1 dev lo", "route add default via wan2.vip")
        wait_for("hafwd knows both routers", knows_both_routers)
        load(site, policy.replace("7009", "7019"))  # A load keeps the MACs.
        flows = Flows({**hosts, "second": second}, stack)
        for router, family in product(("other", "second"), (4, 6)):
            flows.connect(
                Case(f"{router} far.1 wan2.vip 8000", "client far.1 lan.20 8001"), family
            )
            flows.connect(Case(f"{router} far.1 wan2.vip 7100", "gw far.1 wan2.vip 7100"), family)


@both
def test_an_error_of_the_gateway_leaves_by_the_uplink_of_its_flow(site, flows, family):
    near = flows.socket("other", family, socket.SOCK_DGRAM, "far.1")
    near.connect((at("wan2.vip", family), 8000))
    far = flows.socket("client", family, socket.SOCK_DGRAM, "lan.20", 8001)
    near.send(b"?")
    far.recv(1)
    with chain(site, "forward priority -10", "udp dport 8001 reject with icmpx admin-prohibited"):
        near.send(b"?")
        with pytest.raises(OSError, match=r"No route to host|Permission denied"):
            near.recv(1)


@both
def test_packets_leave_with_the_mark_and_without_the_uplink(site, flows, family):
    with chain(site, "postrouting priority 0", "meta l4proto tcp meta mark != 5 drop"):
        assert alive({"marked": flows.connect(TOUCHED["uplink"], family)})


def test_a_hand_over_lets_marked_flows_go_on_and_none_begin(site, flows):
    held = {family: flows.connect(TOUCHED["uplink"], family) for family in (4, 6)}
    with chain(site, "prerouting priority -400", f"meta mark set {HANDOVER_MARK}"):
        assert alive(held) == {4, 6}
        assert not answered(flows, [TOUCHED["uplink"].sent])


def test_a_mark_does_not_open_a_shut_gate(site, flows):
    held = {family: flows.connect(TOUCHED["uplink"], family) for family in (4, 6)}
    with loaded(site, POLICY.replace("nft: [own.nft]", "")):
        site.nft("add element inet hafw_policy judged { hv1-lan }")
        assert not alive(held, SILENCE_S)
        assert site.counter("held_elsewhere")


@both
def test_an_uplink_that_is_down_keeps_its_flows_and_gets_no_new_ones(site, flows, family):
    held = {"before": flows.connect(TOUCHED["uplink"], family)}
    try:
        keep(site, down=["wan2"])
        by_main = Case("client lan.10 far.1 7004", "server wan.vip far.1 7004")
        held["meanwhile"] = flows.connect(by_main, family)
        assert alive(held) == held.keys()
        keep(site, down=["wan0"])
        flows.connect(Case("client lan.10 far.1 7009", "other wan2.vip far.1 7009"), family)
        shared = flows.spread(family, "client far.1 7005", ["lan.10"] * 30, PROVIDERS)
        assert {taker for taker, _ in shared} == {"other far.1"}
    finally:
        keep(site)
    assert alive(held) == held.keys()


@pytest.mark.gate("policy")
def test_a_tunnel_is_an_uplink_and_flows_of_others_go_on_when_it_is_added(site, hosts, flows):
    held = {family: flows.connect(TOUCHED["uplink"], family) for family in (4, 6)}
    # The tunnel's outer packets follow the default route, unless they inherit the inner mark.
    for host, ends in (("gw", "local wan.1 remote far.2"), ("server", "local far.2 remote wan.1")):
        mac = "address 02:00:00:00:00:07" if host == "server" else ""
        ip(hosts[host], f"link add vx0 up {mac} type vxlan id 7 dstport 7100 {at(ends, 4)}")
    ip(site.gateway, "link set vx0 address 02:00:00:00:00:08")
    ip_both(site.gateway, "neighbour add far.1 dev vx0 lladdr 02:00:00:00:00:07")
    ip_both(site.server, "neighbour add routed.99 dev vx0 lladdr 02:00:00:00:00:08")
    inside(site.gateway, "sysctl", "-qw", "net.ipv4.conf.vx0.rp_filter=1")
    ip_both(site.server, "route add routed.99 dev vx0")
    policy = (
        POLICY.replace("uplinks:\n", "uplinks:\n  abroad: {segment: vpn}\n")
        .replace("zones: {", "zones: {vpn: [vpn], ")
        .replace("marks:\n", "marks:\n  - {services: ssh, uplink: abroad}\n")
        .replace(
            " snat:\n", spelled(" snat:\n    - {from: lan, to: vpn, address: [<routed.99>]}\n")
        )
    )
    with loaded(site, policy):
        for family in (4, 6):
            flows.connect(Case("client lan.10 far.1 22", "server routed.99 far.1 22"), family)
        assert alive(held) == {4, 6}


def reconcile_uplinks(site, failing, *, active=False):
    """Run one pass of hafwd's component, and return the codes of its conditions."""
    config = load_cluster(site.cluster)
    leased = SimpleNamespace(conditions=[], groups=[SimpleNamespace(group=1, active=active)])
    with entered(site.gateway):  # The component's thread inherits the namespace.
        down = {way.id: "far" for way in loaded_uplinks() if way.device in failing}
        component = UplinkRouting(
            config.nodes["gw1"], lambda: leased, RepairLog(), structlog.get_logger(), lambda: down,
            config.groups.values(),
        )  # fmt: skip
        asyncio.run(component.reconcile())
    return {condition.code for condition in component.conditions()}


@contextmanager
def outage(site, *devices, active=False):
    try:
        yield reconcile_uplinks(site, devices, active=active)
    finally:
        reconcile_uplinks(site, ())


def own_flow(flows, family, provider, source):
    """Connect from a socket that is not bound to an address, and check its way and its source."""
    sent = f"gw {'0.0.0.0' if family == 4 else '::'} far.1 7000"
    return flows.connect(Case(sent, f"{provider} {source} far.1 7000"), family)


@both
def test_the_gateways_own_flows_avoid_an_uplink_that_is_down(site, flows, family):
    before = routing(site)
    held = {"before": own_flow(flows, family, "server", "wan.1")}
    with outage(site, "wan0") as codes:
        assert "own_traffic_rerouted" in codes
        held["meanwhile"] = own_flow(flows, family, "other", "wan2.1")
        assert alive(held) == held.keys()
        flows.connect(Case("gw lan.1 lan.10 7000", "client lan.1 lan.10 7000"), family)
        # A forwarded flow without an uplink keeps the system's route.
        flows.connect(TOUCHED["masquerade and NAT66"], family)
    held["after"] = own_flow(flows, family, "server", "wan.1")
    assert alive(held) == held.keys()
    assert routing(site) == before


@pytest.mark.parametrize("devices", [["wan2"], ["wan0", "wan2"]])
def test_own_flows_keep_the_systems_route_if_no_other_is_better(site, flows, devices):
    with outage(site, *devices) as codes:
        assert "own_traffic_rerouted" not in codes
        for family in (4, 6):
            own_flow(flows, family, "server", "wan.1")


def test_a_detour_replaces_a_lost_default_route_but_does_not_hide_the_loss(site, flows):
    machine = InterfaceModel(ForwardingRequirements({}, (), {}))
    ip_both(site.gateway, "route del default via wan.10")
    try:
        with outage(site, "wan0"):
            for family in (4, 6):
                own_flow(flows, family, "other", "wan2.1")
                with entered(site.gateway):
                    assert default_route(machine, family) is DefaultRoute.NONE
    finally:
        ip_both(site.gateway, "route add default via wan.10")


def test_the_rules_of_a_detour_are_restored_in_their_order(site, hosts):
    with outage(site, "wan0"):
        before = inside(site.gateway, "ip", "rule")
        ip_both(site.gateway, "rule del pref 32765 lookup main", "route flush table 74100")
        reconcile_uplinks(site, ["wan0"])
        assert inside(site.gateway, "ip", "rule") == before
        assert "dev wan2" in inside(site.gateway, "ip", "route", "get", at("far.1", 4))
        assert "wan2" not in inside(site.gateway, "ip", "route", "get", at("lan.10", 4))


def test_only_the_holder_uses_an_uplink_with_one_public_address(site, flows):
    ip(site.gateway, "address add 10.0.255.1/24 dev wan2")
    ip(site.gateway, "address del 198.18.3.1/24 dev wan2")
    try:
        with outage(site, "wan0", active=True):
            own_flow(flows, 4, "other", "wan2.vip")
            reconcile_uplinks(site, ["wan0"], active=False)
            own_flow(flows, 4, "server", "wan.1")
    finally:
        ip(site.gateway, "address add 198.18.3.1/24 dev wan2")
        ip(site.gateway, "address del 10.0.255.1/24 dev wan2")


@pytest.mark.parametrize("kind", ["veth", "vxlan"])
@pytest.mark.gate("policy")
def test_own_flows_use_and_keep_a_line_among_the_devices_but_no_tunnel(site, hosts, flows, kind):
    options = {"veth": f"peer name line0 netns {hosts['other']}", "vxlan": "id 8 dstport 7101"}
    ip(site.gateway, f"link add road0 up type {kind} {options[kind]}")
    ip_both(site.gateway, "address add routed.201/N dev road0")
    if kind == "veth":
        ip_both(hosts["other"], "link set line0 up", "address add routed.200/N dev line0")
    line = spelled("uplinks:\n  line: {segment: road, via: [<routed.200>], id: 1}\n")
    policy = POLICY.replace("uplinks:\n", line).replace("zones: {", "zones: {road: [road], ")
    source = {"veth": "routed.201", "vxlan": "wan2.1"}[kind]
    try:
        assert site.apply(policy).ok
        site.nft("flush set inet hafw_policy judged")  # No gate program runs here.
        with outage(site, "wan0"):
            held = {family: own_flow(flows, family, "other", source) for family in (4, 6)}
        assert alive(held) == {4, 6}
    finally:
        ip(site.gateway, "link del road0")
        load(site, POLICY)


@pytest.mark.gate("policy")
def test_the_mss_of_both_ends_follows_the_mtu_of_their_uplink(site, flows):
    def mtus(name):
        overhead = {4: 52, 6: 72}  # With the timestamp option.
        return {
            end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) + overhead[family]
            for family in (4, 6)
            for end in flows.connect(TOUCHED[name], family)
        }

    with loaded(site, POLICY + "clamp_mss: true"):
        for mtu in (1400, 1492, 1500):
            ip(site.gateway, f"link set wan2 mtu {mtu}")
            ip(site.gateway, f"link set hv1-wan2 mtu {mtu}")
            keep(site)
            if mtu == 1400:  # A load keeps what hafwd has written.
                assert site.apply(POLICY + "clamp_mss: true\nlog_refused: true").ok
            assert mtus("uplink") == mtus("answer by its uplink") == {mtu}
            assert mtus("dnat") == {1500}


def routing(site):
    asked = [
        (f, *what) for f in ("-4", "-6") for what in (["rule"], ["route", "show", "table", "0"])
    ]
    return {line for words in asked for line in inside(site.gateway, "ip", *words).splitlines()}


def test_rules_and_routes_are_mended_and_go_with_their_uplinks(site, hosts):
    ip_both(
        site.gateway, "rule add pref 32001 fwmark 9 lookup 9", "route add far.9 dev lo table 74102"
    )
    before = routing(site)
    assert not keep(site)
    ip_both(site.gateway, "rule del pref 32002", "route replace default via wan.10 table 74102")
    assert keep(site)
    assert routing(site) == before
    with loaded(site, "zones: {lan: [lan]}"):
        assert routing(site) == {line for line in before if "proto 141" not in line} != before


@both
def test_an_upstream_check_reaches_a_far_host_through_the_router_of_its_uplink(
    site, hosts, family
):
    """wan2 has no default route in the main table, and its router answers no ARP for others."""
    inside(hosts["other"], "sysctl", "-qw", "net.ipv4.conf.eth0.arp_ignore=1")
    ip_both(site.gateway, "neigh flush dev wan2")
    address = at("far.1", family)
    keep(site, {"wan2"})  # A failed uplink can only recover if the check still uses it.
    with entered(site.gateway), open_ping_socket(address, "wan2") as sock:
        sock.settimeout(WAIT_S)
        sock.send(echo_request_of_check(sock.family, 1, 0, 1))
        assert is_echo_reply(sock.recv(2048), sock.family, 1, 0, 1)
        assert sock.getsockname()[0] == at("wan2.1", family)
    keep(site)


def test_each_helper_gets_its_flows_and_no_others(site, flows):
    inside(site.gateway, "conntrack", "-F")
    flows.connect(Case("client lan.10 far.1 6667", "server wan.vip far.1 6667"), 4)
    flows.connect(Case("client lan.10 far.1 69", "server wan.vip far.1 69"), 4)
    assert not helpers_in("\n".join(site.flows()))
    assert not answered(flows, ["client lan.21 far.1 9000", "other far.1 wan2.vip 9000"])
    for number, (family, protocol, port, helper) in enumerate(sorted(EVERY)):
        ends = begin(flows, family, protocol, port)
        if helper in SPOKEN:
            flows.connect(announce(helper, family, ends, 9001 + number), family)
    assert helpers_in("\n".join(site.flows())) == EVERY


@pytest.mark.parametrize(("port", "is_helped"), [(137, True), (138, False)])
def test_the_node_hears_answers_to_its_broadcast_by_a_helper(site, flows, port, is_helped):
    # The helper looks for an address of the device that names this broadcast address.
    ip(site.gateway, "address replace 10.9.0.1/24 brd + dev lan0")
    ip(site.client, "address replace 10.9.0.2/24 dev eth0")
    far = flows.socket("client", 4, socket.SOCK_DGRAM, port=port)
    near = flows.socket("gw", 4, socket.SOCK_DGRAM)
    near.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    near.sendto(b"?", ("10.9.0.255", port))
    far.sendto(b"!", far.recvfrom(1)[1])
    assert silent(near) != is_helped
