"""Test that a line heals itself, and asks a silent provider seldom, with two versions of dhcpcd.

The lease lasts for a day, so every request is one that hafw has caused.
"""

import json
import logging
import subprocess
import time
from ipaddress import ip_address

import pytest

from tests.support.paths import ROOT
from tests.support.provider import FAR, ROUTER, unpacked_programs
from tests.support.provider_lab import CABLE, provider_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("providers")]
log = logging.getLogger(__name__)
NOTICE_S = 15
HEALING_S = 30
SILENCE_S = 145
"""By then dhcpcd's own pause would have grown to 64 s, and the next one would have just begun."""
REQUESTS_PER_MINUTE_MAX = 6
"""DHCP, DHCPv6 and router solicitations together."""
LINE = CABLE | {"client_id": "customer 7", "vendor_class": "modem (1.0)"}
PARTICULAR = r"""
if option dhcp-client-identifier = "\000customer 7"
    and option vendor-class-identifier = "modem (1.0)" {
  option classless-routes 0, 100, 65, 0, 2; option interface-mtu 1400;
}
"""
"""Only the line's identifiers get the router that exists, and they get it as a classless route."""
FORGETFUL = """
table inet provider {
  counter requests {}
  chain known {}
  chain input {
    type filter hook prerouting priority 0
    udp dport { 67, 547 } counter name requests accept
    icmpv6 type nd-router-solicit counter name requests accept
    icmpv6 type 130-143 accept
    iifname wan0 jump known
  }
}
"""


@pytest.fixture(scope="module", params=["this system's", "Debian 13's"])
def site(request, lab_alone, tmp_path_factory):
    directory = ROOT / "build/dhcpcd" if request.param == "Debian 13's" else unpacked_programs()
    assert (directory / "dhcpcd").exists(), "the program is not here: make build/dhcpcd/dhcpcd"
    log.info(subprocess.check_output([directory / "dhcpcd", "--version"], text=True).split()[1])
    folder = tmp_path_factory.mktemp("heals")
    with provider_lab(folder, provider=LINE, lease_s=86400, dhcpcd=directory) as made:
        made.provider.run(f"nft -f - <<END{FORGETFUL}END")
        yield made


def is_online(site):
    source = site.preferred_address(site.provider.prefix)
    targets = [FAR[4], f"-I {source} {FAR[6]}"]
    codes = [site.tried("client", f"ping -c1 -W0.5 {target}").returncode for target in targets]
    return codes == [0, 0]


def failures(site, gateway):
    return {problem.get("code") for problem in site.status(gateway)["problems"]}


def requests(site):
    shown = json.loads(site.provider.run("nft -j list counter inet provider requests"))
    return shown["nftables"][1]["counter"]["packets"]


def begin(site):
    """Wait until the hosts have been online for a few seconds, and return the ACTIVE gateway."""
    active, _ = site.roles()
    wait_for("the LAN is online", lambda: is_online(site), 90)
    site.wait(active, "hafwctl status", 90)
    for _ in range(3):
        assert is_online(site)
        time.sleep(1)
    return active


def forget_customer(site):
    site.provider.stop()
    site.provider.run("nft add rule inet provider known drop")


def await_healing(site, active):
    """Start the servers, and forward each IP version only after its next exchange."""
    provider = site.provider
    provider.start()
    began = time.monotonic()
    grants = {4: "DHCPACK", 6: "Reply PD"}

    def is_back():
        for family, grant in list(grants.items()):
            if grant in provider.log(f"dhcp{family}"):
                provider.run(
                    f"nft insert rule inet provider known meta nfproto ipv{family} accept"
                )
                del grants[family]
        return is_online(site)

    wait_for(lambda: f"the LAN is back; not asked for: {grants}", is_back, HEALING_S)
    log.info("the LAN is back after %.1f s", time.monotonic() - began)
    provider.run("nft flush chain inet provider known")
    site.wait(active, "hafwctl status", 10)
    assert site.roles()[0] == active


def test_a_provider_that_answers_only_arp_is_asked_seldom_and_found_again(site):
    active = begin(site)
    before = requests(site)
    forget_customer(site)
    began = time.monotonic()
    wait_for(
        "the outage is reported",
        lambda: not is_online(site) and "provider_unanswered" in failures(site, active),
        NOTICE_S,
    )
    log.info("the outage is reported after %.1f s", time.monotonic() - began)
    while time.monotonic() - began < SILENCE_S:
        assert not is_online(site)
    count = requests(site) - before
    log.info("%d requests in %d s", count, SILENCE_S)
    assert 0 < count <= REQUESTS_PER_MINUTE_MAX * SILENCE_S / 60 + 1
    assert "provider_unanswered" in failures(site, active)
    assert site.status(active)["verdict"]["state"] == "unknown"  # The host has tried one server.
    site.tried("client", f"ping -c3 -W0.5 {ip_address(FAR[4]) + 1}")
    site.wait_problem(active, "provider_not_forwarding", NOTICE_S)
    await_healing(site, active)


def test_an_outage_of_only_the_ipv4_router_says_so(site):
    active = begin(site)
    site.provider.run("sysctl -qw net.ipv4.conf.wan0.arp_ignore=8")
    try:
        site.wait_problem(active, "provider_silent", NOTICE_S)
        assert site.status(active)["verdict"]["summary"] == "hosts have no Internet over IPv4"
    finally:
        site.provider.run("sysctl -qw net.ipv4.conf.wan0.arp_ignore=0")


def test_a_modem_that_has_restarted_is_asked_although_no_host_sends(site):
    active = begin(site)
    forget_customer(site)
    provider = site.provider
    source = site.preferred_address(provider.prefix)
    provider.run("ip link set wan0 arp off; nft insert rule inet provider input iifname wan0 drop")
    site.wait_problem(active, "provider_silent", NOTICE_S)
    wait_for("hosts avoid IPv6", lambda: not site.preferred_address(provider.prefix), NOTICE_S)
    assert "No route" in site.tried("client", f"ping -c1 -W1 -I {source} {FAR[6]}").stdout
    provider.run(
        f"ip link set wan0 arp on; nft flush table inet provider; nft -f - <<END{FORGETFUL}END"
    )
    site.provider.start()
    for name, grant in (("dhcp4", "DHCPACK"), ("dhcp6", "Reply PD")):
        wait_for(grant, lambda name=name, grant=grant: grant in site.provider.log(name), HEALING_S)
    wait_for("the LAN is online", lambda: is_online(site), 10)


def test_a_provider_that_renumbers_is_found_again_with_its_options(site):
    active = begin(site)
    provider = site.provider
    forget_customer(site)
    provider.address = "100.65.0.100"
    provider.router = "100.65.0.1"
    provider.prefix = "2001:db8:7100::/56"
    provider.options = PARTICULAR
    provider.run(f"ip address del {ROUTER}/24 dev wan0; ip address add 100.65.0.2/24 dev wan0")
    await_healing(site, active)
    for gateway in site.lab.gateways:
        site.wait(gateway, "ip link show hp-cable | grep -q 'mtu 1400'")
