"""Test that a connection which began through a tunnel leaves by no other interface.

The far host is reachable both through two tunnels and directly, and the policy accepts all ways.
Only an ip rule leads into the first tunnel, as with wg-quick's `Table`.
"""

import socket

import pytest

from tests.support.network import add_addresses, inside, ip
from tests.support.policy_namespaces import CLIENT, LAB, OWN_LAN, SERVER, silent

pytestmark = [pytest.mark.integration, pytest.mark.early]
FAMILIES = pytest.mark.parametrize("family", [4, 6])
FAR = {4: "10.66.0.5", 6: "fd00:66::5"}
POLICY = "zones: {lan: [lan], wan: [wan]}\nrules: [{from: any, to: [any, self], action: accept}]\n"
FIRST = "  first: {device: vx1}\n"
SECOND = "  second: {device: vx2}\n"


def declare(site, devices):
    site.cluster = site.run_root / "cluster.yaml"
    site.cluster.write_text(
        (LAB / "cluster.yaml").read_text() + (devices and f"devices:\n{devices}")
    )
    result = site.apply(POLICY)
    assert result.ok, result.error


def route_by(site, table):
    """Route the far host by the table of a tunnel, or with None by the WAN."""
    for option in ("-4", "-6"):
        inside(site.gateway, "sh", "-c", f"ip {option} rule del pref 1000 || true")
        if table:
            ip(site.gateway, f"{option} rule add pref 1000 lookup {table}")


@pytest.fixture(scope="module")
def tunnels(site):
    ends = {site.gateway: "198.51.100.1", site.server: SERVER[4]}
    for number in (1, 2):
        for host, (space, local) in enumerate(ends.items(), start=1):
            [remote] = set(ends.values()) - {local}
            settings = f"id {number} local {local} remote {remote} dstport 4789"
            ip(space, f"link add vx{number} type vxlan {settings}")
            ip(space, f"link set vx{number} up")
            add_addresses(
                space, f"vx{number}", f"10.0.{number}.{host}/24", f"fd00:{number}::{host}/64"
            )
        ip(site.gateway, f"route add {FAR[4]} via 10.0.{number}.2 table {number}")
        ip(site.gateway, f"-6 route add {FAR[6]} via fd00:{number}::2 table {number}")
    add_addresses(site.server, "eth0", f"{FAR[4]}/32", f"{FAR[6]}/128")
    for family in (4, 6):
        ip(site.gateway, f"-{family} route add default via {SERVER[family]}")
    ip(site.server, "route add 192.0.2.0/24 via 10.0.1.1")
    ip(site.server, "-6 route add 2001:db8:1::/64 via fd00:1::1")
    return site


@pytest.fixture
def gateway(tunnels):
    declare(tunnels, FIRST + SECOND)
    route_by(tunnels, 1)
    yield tunnels
    tunnels.close_sockets()


def open_flow(site, family, *, is_own=False, is_inbound=False):
    """Return the sockets of the near and the far end, after a datagram in each direction."""
    space, address = (site.gateway, OWN_LAN) if is_own else (site.client, CLIENT)
    near = site.socket(space, family, socket.SOCK_DGRAM, address[family])
    far = site.socket(site.server, family, socket.SOCK_DGRAM, FAR[family])
    near.connect(far.getsockname())
    far.connect(near.getsockname())
    for sender, receiver in ((near, far), (far, near))[:: -1 if is_inbound else 1]:
        sender.send(b"hello")
        assert receiver.recv(64) == b"hello"
    return near, far


def passes(near, far):
    try:
        near.send(b"payroll")
    except PermissionError:  # The gateway's own packet was dropped.
        return False
    return not silent(far)


@FAMILIES
@pytest.mark.parametrize("is_own", [False, True], ids=["forwarded", "own"])
@pytest.mark.parametrize("is_inbound", [False, True], ids=["outbound", "inbound"])
def test_a_flow_waits_for_its_tunnel(gateway, family, is_own, is_inbound):
    flow = open_flow(gateway, family, is_own=is_own, is_inbound=is_inbound)
    for table in (None, 2):
        route_by(gateway, table)
        assert not passes(*flow)
    assert gateway.counter("left_tunnel") == 2
    route_by(gateway, 1)
    assert passes(*flow)


@FAMILIES
def test_other_flows_follow_the_routes(gateway, family):
    route_by(gateway, None)
    outbound = open_flow(gateway, family)
    one_way = open_flow(gateway, family, is_inbound=True)
    route_by(gateway, 2)
    assert passes(*outbound)
    assert passes(*one_way)


def test_the_interfaces_of_a_pattern_are_one_tunnel(gateway):
    declare(gateway, '  both: {device: "vx*"}\n')
    flow = open_flow(gateway, 4)
    route_by(gateway, 2)
    assert passes(*flow)
    route_by(gateway, None)
    assert not passes(*flow)


@FAMILIES
@pytest.mark.parametrize("left", [SECOND, ""], ids=["one-left", "none-left"])
def test_the_flows_of_a_removed_tunnel_stay_in(gateway, family, left):
    flow = open_flow(gateway, family)
    route_by(gateway, None)
    for _ in range(2):
        declare(gateway, left)
        assert not passes(*flow)
    assert passes(*open_flow(gateway, family))
    assert gateway.apply(POLICY, verify=True).ok
    declare(gateway, FIRST)  # The removal is undone.
    route_by(gateway, 1)
    assert passes(*flow)
