"""Test the recipe of 0.10.0 for a DHCP line, tests/support/dhcp_recipe.md, with real programs.

Run with `make roles-test`. The tests build on each other and must run in order. The server is the
provider: dnsmasq assigns the IPv4 address and advertises the router, and ISC's dhcpd delegates the
prefix. Both have several to choose from.
"""

import json
import sys
from ipaddress import ip_network
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.support.booted_lab import HAFW_OF_THIS_TREE, booted_lab, from_the_page
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long]
PROGRAMS = Path(sys.prefix) / "programs"
PACKAGES = f"""
    for name in dhcpcd-base isc-dhcp-server radvd; do
        dpkg -x {PROGRAMS}/${{name}}_*.deb /unpacked
    done
    for top in etc lib sbin usr var; do cp -a /unpacked/$top/. /$top/ || true; done
    useradd --system dhcpcd
"""
FAR4, FAR6 = "198.19.0.1", "2001:db8:99::1"
OUTAGE_S = 20
PROVIDER = f"""
ip address add 100.64.0.1/24 dev wan0
ip address add {FAR4}/32 dev lo
ip address add {FAR6}/128 dev lo
ip route flush default
ip -6 route flush default
sysctl -qw net.ipv6.conf.all.forwarding=1
ip route add 2001:db8:7000::/48 via fe80::ff:fe00:505 dev wan0
touch /run/leases6
systemd-run -u dhcp4 dnsmasq -k -C /dev/null -p0 -i wan0 --no-ping -l /run/leases4 --log-dhcp \
  -F 100.64.0.100,100.64.0.199,1h -F 2001:db8:2::,ra-only
systemd-run -u dhcp6 dhcpd -6 -f -cf /dhcpd6.conf -lf /run/leases6 --no-pid wan0
"""
DELEGATION = "subnet6 2001:db8:2::/64 { prefix6 2001:db8:7000:: 2001:db8:7000:ff00:: /56; }\n"


def without_public_vips(files):
    """Make the lab's segment `wan` the modem's network, which has no VIP and needs no NAT."""
    cluster, policy = (f"/etc/hafw/{name}.yaml" for name in ("cluster", "policy"))
    own = {name: YAML(typ="safe").load(files[name]) for name in (cluster, policy)}
    del own[cluster]["groups"]["main"]["vips"]["wan"]
    del own[policy]["nat"]["dnat"], own[policy]["nat"]["masquerade"][0]
    return files | {name: json.dumps(content) for name, content in own.items()}


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    assert PROGRAMS.is_dir(), "the programs are not here: make roles-test"
    more = {"lease": {"heartbeat_ms": 100, "lease_ms": 1000}, "damping": {"losses": 0}}
    files, typed = from_the_page("DHCP on the WAN", more=more)
    with booted_lab(tmp_path_factory.mktemp("dhcp")) as made:
        made.install(PACKAGES + HAFW_OF_THIS_TREE, without_public_vips(files), typed)
        server, client = made.hosts["server"], made.hosts["client"]
        server.write({"/dhcpd6.conf": DELEGATION})
        server.boot()
        server.run(PROVIDER)
        client.boot()
        client.run("sysctl -qw net.ipv6.conf.lan0.accept_ra=1 net.ipv6.conf.lan0.autoconf=1")
        for name in made.lab.gateways:
            made.hosts[name].prepare("ip route flush default; ip -6 route flush default")
        made.boot()
        yield made


def delegated_address(host):
    """Return the host's address in the provider's pool of prefixes, or None."""
    shown = host.run("ip -json address show dev lan0 to 2001:db8:7000::/48 -tentative")
    found = [at["local"] for link in json.loads(shown) for at in link["addr_info"] if at]
    return found[0] if found else None


def prefix_of(host):
    return ip_network(f"{delegated_address(host)}/64", strict=False)


def reasons(site):
    alarms = json.loads(site.active.tried("hafwctl status --json").stdout)["alarms"]
    return {(row["node"], row["code"]) for row in alarms}


def all_goes_on(site):
    site.speak(OUTAGE_S)
    wait_for("the ACTIVE node has the prefix", lambda: delegated_address(site.active))
    assert prefix_of(site.active) == prefix_of(site.hosts["client"])
    assert site.hosts["server"].run("wc -l </run/leases4").strip() == "1"
    if site.backup.is_on:
        site.backup.wait("! ip link show isp0 && ! pgrep -x 'dhcpcd|radvd'")
        assert delegated_address(site.backup) is None
        site.wait_healthy()


@pytest.mark.sample
def test_all_works_at_first(site):
    client = site.hosts["client"]
    own = wait_for("the client has an address", lambda: delegated_address(client), 40)
    client.wait(f"ping -c1 -W1 {FAR4}; ping -c1 -W1 -I {own} {FAR6}")
    leased = site.hosts["server"].run("cut -d' ' -f3 /run/leases4").strip()
    assert site.connect("NAT", "client", "server", FAR4) == leased
    assert site.connect("delegated", "client", "server", FAR6, source=own) == own
    all_goes_on(site)


@pytest.mark.sample
def test_a_planned_move(site):
    site.move()
    all_goes_on(site)


def test_a_power_cut(site):
    site.power_cut()
    all_goes_on(site)
    # A real power cut would have removed what the DHCP client has set up.
    site.backup.prepare("ip link del isp0 || true; ip address flush lan0 to 2001:db8:7000::/48")
    site.power_on()


def test_there_and_back_without_a_pause(site):
    site.move()
    site.move()
    all_goes_on(site)


def test_a_pulled_cable_to_the_modem(site):
    port = f"nsenter --net=/run/netns/hafw-sw ip link set {site.active.name}-wan0"
    assert site.lab.spawn("client", [*port.split(), "down"]).wait() == 0
    site.swap()
    site.speak(OUTAGE_S)
    assert site.lab.spawn("client", [*port.split(), "up"]).wait() == 0
    all_goes_on(site)


def test_a_provider_that_does_not_answer_is_reported(site):
    site.hosts["server"].run("systemctl stop dhcp4 dhcp6")
    site.active.run("ip address flush isp0 scope global")
    unusable = site.active.name, "active_device_unusable"
    wait_for(lambda: str(reasons(site)), lambda: unusable in reasons(site), 30)
