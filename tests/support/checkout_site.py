"""Build the reference site on bare machines, from a Git checkout and its secrets.

This module does not use pytest, because it also runs in a virtual machine.
"""

import base64
import json
import shutil
import subprocess
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from tests.support.booted_lab import ROOT
from tests.support.booted_office import write_file
from tests.support.day_one import JOIN
from tests.support.network import shell

WG0 = "etc/wireguard/wg0.conf"
ROUTE = "routes:\n  - {to: 10.0.7.0/24, via: 192.0.2.10}\n"
SHAPING = "shaping:\n  wan: {upload_mbit: 1.6, download_mbit: 1.6}\n"
TIMERS = "lease: {heartbeat_ms: 250, lease_ms: 1000}\nsync: {beacon_ms: 500}\n"
SURROUNDINGS = """
ip -n hafw-sw link add cable-wan1 up master wan2 type veth peer name cable0 netns hafw-server
ip -n hafw-server -batch - <<END
link set cable0 up
address add 198.51.100.100/24 dev wan0
address add 2001:db8:2::100/64 dev wan0 nodad
address add 198.18.3.100/24 dev cable0
address add 2001:db8:3::100/64 dev cable0 nodad
END
ip -n hafw-client address add 10.0.7.5/32 dev lo
for gateway in gw1 gw2; do
  ip -n hafw-$gateway route add default via 198.51.100.100 metric 1024
  ip -n hafw-$gateway route add default via 198.18.3.100 metric 1025
  ip -n hafw-$gateway -6 route add default via 2001:db8:2::100 metric 1024
  ip -n hafw-$gateway -6 route add default via 2001:db8:3::100 metric 1025
done
"""
"""The providers' routers, the routes of the site's README, and a host behind an inner router."""
PRINTER = """
ip netns add printer
ip link add eth0 link lan0 netns printer address 02:00:00:00:01:20 type macvlan mode bridge
ip -n printer link set eth0 up
printf '#!/bin/sh\\necho $1 $ip $router\\n' >/got; chmod +x /got
"""
BRANCH = """
ip netns add branch
ip link add eth0 link wan0 netns branch type macvlan mode bridge
ip -n branch address add 198.51.100.50/24 dev eth0
ip -n branch link set eth0 up
ip netns exec branch wg-quick up /root/branch.conf >/log 2>&1
"""
BRANCH_FILE = """[Interface]
PrivateKey = {private}
ListenPort = 51820
Address = 10.0.9.1/24
[Peer]
PublicKey = {public}
Endpoint = 198.51.100.254:51820
AllowedIPs = 192.0.2.0/24
"""


def _key_pair():
    key = X25519PrivateKey.generate()
    raw = key.private_bytes_raw(), key.public_key().public_bytes_raw()
    return [base64.b64encode(part).decode() for part in raw]


def make_checkout(folder, additions):
    """Write `site`, a clone with its secrets beside the tracked files, and `branch.conf`."""
    site_private, site_public = _key_pair()
    branch_private, branch_public = _key_pair()
    origin = shutil.copytree(ROOT / "examples/site", folder / "origin")
    with (origin / "cluster.yaml").open("a") as cluster:
        cluster.write(TIMERS + ROUTE + additions)
    with (origin / "services/etc/dnsmasq.d/site.conf").open("a") as dnsmasq:
        dnsmasq.write(
            "resolv-file=/etc/resolv.conf\n"
        )  # The virtual machine has systemd-resolved.
    tunnel = origin / "services" / WG0
    tunnel.write_text(tunnel.read_text().replace("BRANCH-PUBLIC-KEY", branch_public))
    git = "git -c user.name=test -c user.email=test@example.org"
    script = f"git init -q; git add .; {git} commit -qm site; git clone -q . ../site"
    subprocess.run(["sh", "-ec", script], cwd=origin, check=True)
    secret = folder / "site/secrets" / WG0
    secret.parent.mkdir(parents=True)
    secret.write_text(f"[Interface]\nPrivateKey = {site_private}\n")
    branch = BRANCH_FILE.format(private=branch_private, public=site_public)
    (folder / "branch.conf").write_text(branch)


def build_site(office, folder):
    """Restore the checkout in `folder` on the office's bare machines."""
    shell(SURROUNDINGS)
    office.hosts["client"].run(PRINTER)
    write_file(office.hosts["server"], "/root/branch.conf", (folder / "branch.conf").read_text())
    office.hosts["server"].run(BRANCH)
    first = office.hosts["gw1"]
    shutil.copytree(folder / "site", Path(f"/proc/{first.pid}/root/root/site"))
    office.form_cluster(first, "hafwctl restore --yes /root/site", {"gw2": JOIN, "wit": JOIN})
    first.run("hafwctl config diff --exit-code /root/site")


def assert_site_works(office, wait_s=30):
    """Require DHCP, the tunnel and the network behind the static route."""
    client, server = office.hosts["client"], office.hosts["server"]
    lease = "ip netns exec printer busybox udhcpc -fnq -t 5 -T 1 -i eth0 -s /got"
    client.wait(f"{lease} | grep 'bound 192.0.2.20 192.0.2.254'", wait_s)
    client.wait("ping -c1 -W1 -I 10.0.7.5 198.51.100.10", wait_s)
    # A new session, because the gateway that has taken over lacks the keys of the old one.
    dial = "wg-quick strip /root/branch.conf | ip netns exec branch wg setconf branch /dev/stdin"
    server.run(dial)
    server.wait("ip netns exec branch ping -c1 -W1 192.0.2.10", wait_s)


def cut_active_gateway(office, wait_s=30):
    """Cut the power of the ACTIVE gateway, and return the other one."""
    first = office.hosts["gw1"]
    first.wait("hafwctl status", wait_s)
    active = json.loads(first.tried("hafwctl status --json").stdout)["groups"][0]["holder"]
    office.power_off(office.hosts[active])
    return office.hosts["gw2" if active == "gw1" else "gw1"]
