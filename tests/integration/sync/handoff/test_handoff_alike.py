"""Test that a flow is handed off only if its owner would treat it as the director does.

All tests share one lab.
"""

from contextlib import ExitStack, closing, contextmanager
from ipaddress import ip_address
from itertools import count

import pytest

from hafw.lab.namespaces import call_in
from hafw.lab.timeouts import wait_until
from hafw.runtime.clients.client import LocalClient
from sync.handoff.balance import NeighbourProber
from sync.handoff.director_shell import OTHER_PATH
from sync.handoff.routing import IPSEC
from sync.handoff.settings import Neighbour
from tests.integration.sync.handoff.test_handoff import (
    CLIENT,
    PORTS,
    SERVER,
    UDP,
    Flow,
    direct,
    handed,
    owned_by,
    until,
    who_forwards,
)
from tests.support.commands import well
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.gate("traffic"), pytest.mark.early]
MORE = """\
    balance: syn-owner
    weights: {gw1: 0}
    handoff_packets: 6
    routes:
      - {to: 10.88.1.0/24, via: 198.51.100.10}
      - {to: "fd00:88::/64", via: "2001:db8:2::10"}
may_differ: {routes: [198.51.100.10/32, "2001:db8:2::10/128"]}
lease: {heartbeat_ms: 100, lease_ms: 1000}"""
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules:
  - {from: lan, to: any, action: accept, nft: "ether saddr $MAC"}
nat: {masquerade: [{from: lan, to: wan}]}
"""
BEHIND_ROUTE = {4: "10.88.1.1", 6: "fd00:88::1"}


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    policy = POLICY.replace("$MAC", "!= 02:00:00:00:00:99")
    with own_lab(tmp_path_factory.mktemp("lab"), MORE, policy) as lab:
        direct(lab, "gw1")
        yield lab


@pytest.fixture
def stack(lab):
    with ExitStack() as stack:
        yield stack


@contextmanager
def changed(lab, host, change, undo):
    on(host, change)
    try:
        yield
    finally:
        on(host, undo)


def dead_port(lab, hook):
    """Make the switch drop the frames of gw2's WAN port in one direction, keeping the carrier
    up.
    """
    chain = f"chain c {{ type filter hook {hook} device gw2-wan0 priority 0; policy drop; }}"
    cut, heal = f"nft 'table netdev cut {{ {chain}; }}'", "nft delete table netdev cut"
    return changed(lab, "sw", cut, heal)


def explained(lab, flows, why, *, talking=True):
    """Wait until the director gives this reason for each flow."""
    ask = LocalClient(lab.paths("gw1")).ask_flow

    def holds():
        for flow in flows if talking else ():
            flow.talk()
        return all(why in getattr(ask(flow.key), "why", "") for flow in flows)

    wait_20s(lambda: f"{why}: {[ask(flow.key) for flow in flows]}", holds)


def test_flows_stay_if_only_the_active_node_has_their_route(lab, stack, monkeypatch):
    others = handed(stack, UDP)
    for version, address in BEHIND_ROUTE.items():
        on("server", f"ip address add {address} dev lo" + " nodad" * (version == 6))
        monkeypatch.setitem(SERVER, version, address)
    flows = [Flow(stack, version, UDP) for version in (4, 6)]
    explained(lab, flows, OTHER_PATH)
    assert who_forwards(lab, flows) == ["gw1"]
    assert who_forwards(lab, others) == ["gw2"]


@pytest.mark.parametrize("node", ["gw2", "gw1"])
def test_flows_come_back_when_a_route_changes(lab, stack, node):
    """hafwd compares none of these routes, because `may_differ` lists them."""
    flows = handed(stack, UDP)
    routes = [f"{SERVER[4]} via 198.51.100.77", f"{SERVER[6]} via 2001:db8:2::77"]
    add, remove = ("; ".join(f"ip route {do} {at}" for at in routes) for do in ("add", "del"))
    with changed(lab, node, add, remove):
        until(flows, "gw1", owned_by(1), talking=False)
    if node == "gw2":
        until(flows, "gw1", owned_by(2))  # gw2 may still have the mark of the first hand-off.
        until(flows, "gw2", owned_by(2))
        assert who_forwards(lab, flows) == ["gw2"]


def test_flows_come_back_when_an_ipsec_policy_covers_them(lab, stack):
    flows = handed(stack, UDP)
    policies = [
        f"ip xfrm policy add src {CLIENT[version]} dst {SERVER[version]} dir out "
        "tmpl src 198.51.100.254 dst 198.51.100.10 proto esp mode tunnel"
        for version in (4, 6)
    ]
    with changed(lab, "gw1", "; ".join(policies), "ip xfrm policy flush"):
        explained(lab, flows, IPSEC, talking=False)
        assert all(owned_by(1)(flow.entry("gw1")) for flow in flows)


def test_an_owner_that_is_deaf_on_a_segment_has_no_flows(lab, stack):
    flows = handed(stack, UDP)
    for hook in ("ingress", "egress"):  # Either direction is enough.
        with dead_port(lab, hook):
            until(flows, "gw1", owned_by(1), talking=False)
            explained(lab, flows, "receives no heartbeats")
            assert who_forwards(lab, flows) == ["gw1"]
            owners = LocalClient(lab.paths("gw1")).ask_syncd(10).balance[0].owners
            assert [owner.share for owner in owners] == [1, 0]
        until(flows, "gw2", owned_by(2))


@pytest.mark.long
def test_flows_move_that_only_their_uplink_has_a_route_for(lab, stack, tmp_path, monkeypatch):
    policy = tmp_path / "policy.yaml"
    policy.write_text(
        POLICY.replace("$MAC", "!= 02:00:00:00:00:99")
        + f'uplinks: {{one: {{segment: wan, via: [{SERVER[4]}, "{SERVER[6]}"]}}}}\n'
        + "marks: [{from: lan, uplink: {one: 1}, mark: 5}]\n"
    )
    well("config", "apply", str(policy))
    wait_20s("gw1 has the uplink", lambda: "32002" in on("gw1", "ip -6 rule"))
    for version, address in {4: "10.99.0.1", 6: "fd00:99::1"}.items():
        on("server", f"ip address add {address} dev lo" + " nodad" * (version == 6))
        monkeypatch.setitem(SERVER, version, address)
    assert who_forwards(lab, handed(stack, UDP)) == ["gw2"]


def test_a_mac_address_in_an_nft_file_keeps_flows_and_one_in_a_rule_does_not(lab, stack, tmp_path):
    mac = on("client", "ip -brief link show up | grep -o '..:..:..:..:..:..' | tail -1")
    policy = tmp_path / "policy.yaml"
    policy.write_text(POLICY.replace("$MAC", mac.strip()))
    well("config", "apply", str(policy))
    flows = handed(stack, UDP)
    assert who_forwards(lab, flows) == ["gw2"]
    (tmp_path / "bind.nft").write_text(
        "table inet bind {\n  chain forward {\n    type filter hook forward priority -5\n"
        f"    iifname $lan_in ether saddr != {mac.strip()} drop\n  }}\n}}\n"
    )
    policy.write_text(policy.read_text() + "nft: bind.nft\n")
    well("config", "apply", str(policy))
    until(flows, "gw1", owned_by(1), talking=False)
    flows.append(Flow(stack, 4, UDP, (next(PORTS), next(PORTS))))
    explained(lab, flows, "bind.nft:4 matches MAC addresses")
    assert who_forwards(lab, flows) == ["gw1"]
    policy.write_text(POLICY.replace("$MAC", mac.strip()))
    well("config", "apply", str(policy))
    until(flows, "gw2", owned_by(2))


def test_solicitations_show_whether_an_owner_answers_on_a_segment(lab):
    """Solicitations are needed on a segment without IPv4, which carries no heartbeats."""
    ticks = count()

    def unheard(neighbours, wanted):
        call_in("hafw-gw1", lambda: neighbours.probe(now=next(ticks)))
        return neighbours.unheard(2) == wanted

    gw2 = Neighbour(2, "wan", "wan0", ip_address("2001:db8:2::2"))
    neighbours = call_in("hafw-gw1", lambda: NeighbourProber([gw2]))
    with closing(neighbours._socket):
        wait_20s("gw2 answers", lambda: unheard(neighbours, ""))
        with dead_port(lab, "egress"):
            wait_20s("gw2 does not answer", lambda: unheard(neighbours, "wan"))


def test_flows_come_back_from_a_full_link(lab, stack):
    """Last in this file, because the share grows again only after a minute."""
    flows = handed(stack, UDP)
    ask = LocalClient(lab.paths("gw1")).ask_syncd
    before = ask(10).balance[0].owners[1].share

    def has_shrunk():
        for flow in flows * 5:
            flow.client.send(bytes(1200))
        status = ask(10).balance[0]
        return 0 < status.owners[1].share < before and "was full" in str(status.staying)

    slow = "tbf rate 2mbit burst 8k latency 50ms"
    narrow = "; ".join(f"tc qdisc add dev sync{n} root {slow}" for n in (0, 1))
    undo = "; ".join(f"tc qdisc del dev sync{n} root" for n in (0, 1))
    with changed(lab, "gw1", narrow, undo):
        # The polls are the load, so they must not slow down.
        assert wait_until(20, has_shrunk, poll_s=0.005), ask(10).balance
