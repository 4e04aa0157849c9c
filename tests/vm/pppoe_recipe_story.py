"""What `test_pppoe` runs in its machine for tests/support/pppoe_recipe.md."""

from pathlib import Path

from tests.support.booted_lab import booted_lab, from_the_page
from tests.vm.pppoe_site import SLOW

PROVIDER = {
    "/etc/ppp/pppoe-server-options": "require-chap +ipv6 lcp-echo-interval 1 lcp-echo-failure 3",
    "/etc/ppp/chap-secrets": "LOGIN * PASSWORD *\n",
    "/etc/ppp/ipv6-up": "#!/bin/sh\nip route replace 2001:db8:1::/64 dev $1 metric 1\n",
    "/etc/systemd/system/provider.service": (
        "[Service]\nExecStart=pppoe-server -F -I wan0 -N 1 -L 100.64.0.1 -R 100.64.0.2\n"
    ),
}
INTERNET = """
ip address add 198.18.0.1/32 dev lo
ip address add 2001:db8:99::1/128 dev lo
ip -6 route add blackhole 2001:db8:1::/64 metric 2
chmod +x /etc/ppp/ipv6-up
systemctl add-wants multi-user.target provider.service
"""


def goes_on(site, after):
    site.speak(60)
    site.active.run("ip address show ppp0 | grep 100.64.0.2")
    if site.backup.is_on:
        site.backup.wait("! pgrep -x pppd", 5)
    print(f"{after}: {site.active.name} alone has dialled, and the flows go on")


def tell(site):
    site.install("", *from_the_page("PPPoE", more=SLOW))
    provider = site.hosts["server"]
    provider.write(PROVIDER)
    provider.prepare(INTERNET)
    provider.boot()
    site.boot()
    site.active.wait("ip route show default | grep ppp0; ip -6 route show default | grep ppp0")
    assert site.connect("IPv4", "client", "server", "198.18.0.1") == "100.64.0.2"
    site.connect("IPv6", "client", "server", "2001:db8:99::1")
    goes_on(site, "at first")
    site.move()
    goes_on(site, "a planned move")
    site.move()
    goes_on(site, "and back")
    site.wait_healthy()
    site.power_cut()
    goes_on(site, "a power cut")


if __name__ == "__main__":
    with booted_lab(Path("/tmp")) as made:
        tell(made)
