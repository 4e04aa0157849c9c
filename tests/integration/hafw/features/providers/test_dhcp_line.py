"""Test a DHCP line with a delegated prefix, against ISC's dhcpd and with Debian's programs.

The tests build on each other and must run in order.
"""

import socket
from contextlib import closing

import pytest

from hafw.base.paths import NodePaths
from hafw.kernel.netns import entered
from tests.support.provider import ADDRESS, FAR, NAME_SERVER, PREFIX
from tests.support.provider_lab import MAC, provider_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("providers")]
LEASE_S = 60
SHORT_LEASE_S = 20
"""dhcpcd accepts no shorter lease."""
ETH_P_ALL = 3


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    with provider_lab(tmp_path_factory.mktemp("dhcp"), lease_s=LEASE_S) as made:
        yield made


def connect(site, name):
    """Open a connection in each family, and return the source address that IPv4 has outside."""
    provider = site.provider
    own = wait_for(
        "the client has an address", lambda: site.preferred_address(provider.prefix), 60
    )
    site.wait("client", f"ping -c1 -W1 {FAR[4]} && ping -c1 -W1 -I {own} {FAR[6]}")
    site.connect(f"{name} IPv6", "client", "server", FAR[6], source=own)
    return site.connect(f"{name} IPv4", "client", "server", FAR[4])


def has_address(address):
    return f"ip address show hp-cable | grep -q ' {address}/24 '"


def wait_healthy(site):
    for name in site.lab.gateways:
        site.wait(name, "hafwctl status", 90)


def test_both_gateways_have_the_lease_and_status_shows_it(site):
    assert connect(site, "first") == ADDRESS
    wait_healthy(site)
    for name in site.lab.gateways:
        shown = " ".join(site.run(name, "hafwctl status").split())
        assert f"Provider cable (DHCP) is up, with {ADDRESS}, prefix {PREFIX}." in shown
        assert "would be survived" in shown
    assert NodePaths("gw1").resolv_conf.read_text() == f"nameserver {NAME_SERVER}\n"


def test_the_successor_renews_the_lease_and_the_provider_sees_one_mac(site):
    active, backup = site.roles()
    site.provider.start()  # Its logs begin here.
    with entered("hafw-server"):
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    with closing(capture):
        capture.bind(("wan0", ETH_P_ALL))
        site.run(active, f"hafwctl group move main {backup} --yes --wait 30")
        site.speak(10)
        for name, reply in (("dhcp4", "DHCPACK"), ("dhcp6", "Sending Reply")):
            wait_for(reply, lambda name=name, reply=reply: reply in site.provider.log(name), 30)
        capture.setblocking(False)
        senders = set()
        with pytest.raises(BlockingIOError):  # noqa: PT012
            while True:
                frame, (_, _, kind, _, _) = capture.recvfrom(64)
                if kind != socket.PACKET_OUTGOING:
                    senders.add(frame[6:12].hex(":"))
    assert senders == {MAC}
    assert "DHCPDISCOVER" not in site.provider.log("dhcp4")
    assert "Solicit" not in site.provider.log("dhcp6")
    lock = NodePaths(active).providers / "cable/dhcpcd.lock"
    site.wait(active, f"flock --nonblock {lock} true")


def test_a_network_manager_that_has_learnt_the_prefix_does_not_cost_it(site):
    """Before its policy is loaded, a gateway's systemd-networkd takes the advertisements."""
    active, backup = site.roles()
    learnt = "2001:db8:7000:1::77/64 dev lan0"
    route = "2001:db8:7000:1::/64 dev lan0 proto ra metric 1024"
    site.run(backup, f"ip addr add {learnt} valid_lft 99 preferred_lft 99 noprefixroute nodad")
    site.run(backup, f"ip route add {route}")
    site.run(active, f"hafwctl group move main {backup} --yes --wait 30")
    wait_healthy(site)
    site.speak(10)
    site.run(backup, f"ip address del {learnt}; ip route del {route}")


def test_connections_survive_a_power_cut_while_the_server_is_stopped(site):
    wait_healthy(site)
    active, backup = site.roles()
    site.provider.stop()
    site.lab.silence(active)
    site.lab.power_off(active)
    site.speak(10)
    assert connect(site, "without a server") == ADDRESS

    site.lab.heal(active)
    site.lab.start(active)
    site.wait(active, has_address(ADDRESS))  # It can only have come from its peer.
    site.provider.start()
    wait_healthy(site)
    assert site.roles() == (backup, active)


def test_one_renewal_follows_another_without_a_gap(site):
    provider = site.provider
    provider.lease_s = SHORT_LEASE_S
    provider.start()
    active, backup = site.roles()
    site.run(active, f"hafwctl group move main {backup} --yes --wait 30")
    for name, reply in (("dhcp4", "DHCPACK"), ("dhcp6", "Sending Reply")):
        wait_for(reply, lambda name=name, reply=reply: provider.log(name).count(reply) >= 4, 60)
    assert "DHCPNAK" not in provider.log("dhcp4")
    assert "DHCPDISCOVER" not in provider.log("dhcp4")
    site.speak(10)
    assert "100.64.0.0/24" not in site.run(backup, "ip route")
    provider.lease_s = LEASE_S


def test_a_new_address_and_prefix_replace_the_old_ones(site):
    provider = site.provider
    provider.address = "100.64.0.101"
    provider.prefix = "2001:db8:7100::/56"
    provider.start()
    active, backup = site.roles()
    site.run(active, f"hafwctl group move main {backup} --yes --wait 30")  # This renews.
    for name in site.lab.gateways:
        site.wait(name, f"{has_address(provider.address)} && ! {has_address(ADDRESS)}")
    wait_for("the new prefix", lambda: site.preferred_address(provider.prefix), 60)
    assert site.preferred_address(PREFIX) is None
    # The successor has these flows as replicas, which the kernel's masquerade would not delete.
    site.wait(backup, f'test -z "$(conntrack -L -p tcp --reply-dst {ADDRESS} 2>/dev/null)"')
    site.forget()
    assert connect(site, "second") == provider.address
    site.speak(10)


def test_an_address_in_the_lan_is_refused(site):
    provider = site.provider
    provider.address = "192.0.2.10"
    provider.start()
    active, backup = site.roles()
    site.run(active, f"hafwctl group move main {backup} --yes --wait 30")
    problem = site.wait_problem(active, "provider_conflict")
    assert problem["fields"]["network"] == "192.0.2.0/24"
    for name in site.lab.gateways:
        assert "192.0.2.10/" not in site.run(name, "ip address")
    provider.address = ADDRESS
    provider.start()
    wait_healthy(site)


def test_a_router_that_does_not_answer_is_named(site):
    active, _ = site.roles()
    site.provider.run("ip link set wan0 arp off")
    assert site.wait_problem(active, "provider_silent")["fields"]["provider"] == "cable"
    site.provider.run("ip link set wan0 arp on")
    wait_healthy(site)


def test_no_gateway_uses_a_lease_past_its_end_even_without_hafwd(site):
    active, backup = site.roles()
    site.provider.stop()
    # The successor's dhcpcd finds the stored replies, which must not count as new ones.
    site.run(active, f"hafwctl group move main {backup} --yes --wait 30")
    site.wait_problem(backup, "provider_not_renewing", LEASE_S)
    site.lab.hold(active)
    site.run(active, f"kill -9 {site.lab.pids(active)['hafwd']}")
    for name in site.lab.gateways:
        site.wait(name, f"! {has_address(ADDRESS)}", LEASE_S)
        site.wait(name, "! ip -6 address show lan0 -deprecated | grep -q 2001:db8:7100:", LEASE_S)
        assert site.run(name, "ip route show default") == ""
    site.lab.release(active)
    assert "no DHCP lease" in site.wait_problem(backup, "provider_silent")["problem"]
