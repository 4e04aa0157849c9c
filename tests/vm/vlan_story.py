"""What `test_vlan` runs in its machine: the procedures of docs/operating/vlan.md.

    guest -- VLAN 30 --+
    client -- lan -----+-- gw1, gw2 -- wan -- server

systemd-networkd configures gw1's port on the LAN, and ifupdown configures gw2's. With the argument
`life`, the VLAN is added and rolled back. With `move`, it begins as an interface of the system.
"""

import json
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ruamel.yaml import YAML

from tests.support.booted_lab import ROOT, added, booted_lab, code_blocks
from tests.support.network import shell
from tests.support.own_lab import FOLDER
from tests.support.waiting import wait_for
from tests.vm.pppoe_site import SLOW, as_yaml, say, wait_logged

CLUSTER_FILE = "/etc/hafw/cluster.yaml"
POLICY_FILE = "/etc/hafw/policy.yaml"
DNSMASQ_FILE = "/etc/dnsmasq.d/office.conf"
WAIT_S = 120
SERVERS = {"198.51.100.10": "198.51.100.254", "2001:db8:2::10": "2001:db8:2::fe"}
"""Each address of the server, with the VIP from which it sees the site's connections."""
CLUSTER = YAML(typ="safe").load(FOLDER / "cluster.yaml") | SLOW
POLICY = {
    "zones": {"lan": ["lan"], "wan": ["wan"]},
    "rules": [{"from": "lan", "to": "any", "action": "accept"}],
    "nat": {"masquerade": [{"from": "lan", "to": "wan"}]},
}
DNSMASQ = """interface=hv*
bind-dynamic
no-resolv
dhcp-authoritative
dhcp-range=192.0.2.100,192.0.2.199,255.255.255.0,12h
"""
NETWORKD = """[Match]
Name=lan0
[Network]
Address=192.0.2.1/24
Address=2001:db8:1::1/64
IPv6AcceptRA=no
"""
IFUPDOWN = """auto lan0
iface lan0 inet static
    address 192.0.2.2/24
iface lan0 inet6 static
    address 2001:db8:1::2/64
    dad-attempts 0
"""
GUEST = """
ip netns add hafw-guest
ip -n hafw-client link add link lan0 name guest0 address 02:00:00:00:30:01 type vlan id 30
ip -n hafw-client link set guest0 netns hafw-guest
ip -n hafw-guest link set guest0 up
ip -n hafw-guest address add 2001:db8:30::50/64 dev guest0 nodad
ip -n hafw-guest route add ::/0 via 2001:db8:30::fe
"""
DHCP = """
ip -n hafw-guest -4 address flush dev guest0
rm -f /var/lib/dhcpcd/guest0.lease
ip netns exec hafw-guest dhcpcd -f /dev/null -c /bin/true -4 -1 -p -q --noarp --noipv4ll \
  -o routers -t 60 guest0
"""
PORT_WITHOUT_VLAN = """
ip netns exec hafw-sw nft -f - <<END
table bridge port {{
  chain forward {{
    type filter hook forward priority 0;
    iifname {0}-lan0 vlan id 30 drop
    oifname {0}-lan0 vlan id 30 drop
  }}
}}
END
"""


def from_the_page():
    """Return the lines that the manual adds to each file for a new VLAN."""
    page = (ROOT / "docs/operating/vlan.md").read_text()
    return {name: text for _, name, text in code_blocks(page.partition("\n## ")[0])}


def write(host, file, text):
    Path(f"/proc/{host.pid}/root{file}").write_text(text)


def interfaces(host):
    """Return the index of each of a host's interfaces, by name."""
    return {link["ifname"]: link["ifindex"] for link in json.loads(host.run("ip -j link"))}


def own_addresses(host):
    (link,) = json.loads(host.run("ip -j address show hq-guest scope global"))
    return [address["local"] for address in link["addr_info"] if address]


def daemons(site):
    """Return the process ids of the daemons that a live change must not restart."""
    ask = "cat /run/hafw/*/leased.pid /run/hafw/*/syncd.pid"
    return [site.hosts[name].run(ask) for name in site.lab.gateways]


def status(host):
    return json.loads(host.tried("hafwctl status --json 2>/dev/null").stdout)


def epoch(site):
    return status(site.active)["groups"][0]["epoch"]


@contextmanager
def undisturbed(site):
    """Require that no daemon restarts, no group moves and no connection ends in the block."""
    before = daemons(site), epoch(site)
    yield
    site.speak(WAIT_S)
    assert (daemons(site), epoch(site)) == before


def problems(host):
    return status(host)["problems"]


def wait_for_problem(host, code):
    def found():
        return [row for row in problems(host) if row["code"] == code] or time.sleep(2)

    return wait_for(lambda: f"{code} is among {problems(host)}", found, WAIT_S)[0]


def wait_healthy(site):
    site.backup.wait("hafwctl status", WAIT_S)


def connect(site, name, host):
    for server, vip in SERVERS.items():
        assert site.connect(f"{name} to {server}", host, "server", server) == vip


def lease():
    """Have the guest forget its lease and ask for one, and return the address that it gets."""
    shell(DHCP)
    assert "via 10.0.2.254" in shell("ip -n hafw-guest route show default")
    (link,) = json.loads(shell("ip -n hafw-guest -j -4 address show guest0"))
    return link["addr_info"][0]["local"]


def boot(site, cluster, policy):
    files = {CLUSTER_FILE: as_yaml(cluster), POLICY_FILE: as_yaml(policy), DNSMASQ_FILE: DNSMASQ}
    site.install("", files, "")
    gw1, gw2 = site.hosts["gw1"], site.hosts["gw2"]
    gw1.write({"/etc/systemd/network/lan0.network": NETWORKD})
    gw1.prepare("systemctl add-wants multi-user.target systemd-networkd.service")
    gw2.write({"/etc/network/interfaces": IFUPDOWN})
    gw2.prepare("ip address flush dev lan0 scope global; systemctl enable networking")
    for name in site.lab.config.nodes:
        # One at a time, or the daemons' limits for their start are too short in emulation.
        site.hosts[name].boot()
        wait_logged(site.hosts[name], "child=leased", WAIT_S)
    gw1.wait("hafwctl config apply", WAIT_S)
    wait_healthy(site)
    if status(gw1)["groups"][0]["holder"] != "gw1":
        site.swap()
    connect(site, "the LAN", "client")
    say(f"the site runs, and {site.backup.name} is the BACKUP")


# ---- a new VLAN ---------------------------------------------------------------------------------


def one_apply_on_the_backup_adds_it(site, cluster):
    page = from_the_page()
    write(site.backup, CLUSTER_FILE, as_yaml(cluster) + page["cluster.yaml"])
    policy = added(POLICY, YAML(typ="safe").load(page["policy.yaml"]))
    write(site.backup, POLICY_FILE, as_yaml(policy))
    write(site.backup, DNSMASQ_FILE, DNSMASQ + page[DNSMASQ_FILE])
    with undisturbed(site):
        say(site.backup.run("hafwctl config apply --yes"))
        address = lease()
        assert address.startswith("10.0.2.1")
        connect(site, "the guest", "guest")
        wait_healthy(site)
    for number in (1, 2):
        host = site.hosts[f"gw{number}"]
        assert own_addresses(host) == [f"10.0.2.{number}", f"2001:db8:30::{number}"]
    say(f"one apply on the BACKUP has added the VLAN, and the guest has {address}")
    return address


def it_survives_reboots_and_a_failover(site, address):
    site.move()
    site.speak(WAIT_S)
    name = site.backup.name
    site.backup.off()
    site.backup.prepare("nft flush ruleset")
    site.lab.power_off(name)
    assert "hq-guest" not in shell(f"ip -n hafw-{name} link")
    site.backup.boot()
    wait_logged(site.backup, "child=leased", WAIT_S)
    wait_healthy(site)
    say(f"{name} has rebooted, and has the VLAN again")
    site.power_cut()
    site.speak(WAIT_S)
    site.active.wait("systemctl is-active dnsmasq", WAIT_S)
    assert address in site.active.run("cat /var/lib/misc/dnsmasq.leases")
    assert lease() == address
    connect(site, "the guest after the failover", "guest")
    say(f"after a power cut, {name} has the guest's connections and its lease")
    shell(f"ip -n hafw-{site.backup.name} address flush dev lan0 scope global")
    site.lab.heal(site.backup.name)
    site.backup.boot()
    wait_healthy(site)


def status_names_a_port_without_it(site):
    with undisturbed(site):
        shell(PORT_WITHOUT_VLAN.format(site.backup.name))
        assert wait_for_problem(site.active, "vlan_not_carried")["fields"]["vlan"] == 30
        say(site.active.tried("hafwctl status").stdout)
        shell("ip netns exec hafw-sw nft delete table bridge port")
        wait_healthy(site)


def a_rollback_removes_it(site):
    site.forget("the guest")
    with undisturbed(site):
        say(site.backup.run("hafwctl config rollback --yes"))
        wait_healthy(site)
    for host in (site.active, site.backup):
        assert [name for name in interfaces(host) if "guest" in name] == []
        assert "10.0.2." not in host.run(f"cat {CLUSTER_FILE} {DNSMASQ_FILE}; ip route")
    say("a rollback has removed the VLAN")


def life(site):
    services = {"dns": {"unit": "dnsmasq", "files": [DNSMASQ_FILE]}}
    cluster = CLUSTER | {"services": services}
    boot(site, cluster, POLICY)
    address = one_apply_on_the_backup_adds_it(site, cluster)
    it_survives_reboots_and_a_failover(site, address)
    status_names_a_port_without_it(site)
    a_rollback_removes_it(site)


# ---- an existing VLAN ---------------------------------------------------------------------------


def system_vlan(number):
    """Return the part of cluster.yaml with which a gateway uses the system's VLAN interface."""
    addresses = [f"10.0.2.{number}/24", f"2001:db8:30::{number}/64"]
    port = {"device": "lan0.30", "addresses": addresses}
    return {"nodes": {f"gw{number}": {"segments": {"guest": port}}}}


def it_is_moved_one_gateway_at_a_time(site, cluster):
    write(site.backup, CLUSTER_FILE, as_yaml(cluster))
    before = interfaces(site.backup)
    refused = site.backup.tried("hafwctl config apply --yes")
    assert refused.returncode
    assert "the system has this VLAN as lan0.30" in refused.stdout, refused.stdout
    assert interfaces(site.backup) == before
    say("the system's interface is not taken over")
    other = int(site.active.name[-1])
    for text in (as_yaml(added(cluster, system_vlan(other))), as_yaml(cluster)):
        host = site.backup
        host.run("ip link delete lan0.30")
        write(host, CLUSTER_FILE, text)
        say(host.run("hafwctl config apply --yes"))
        wait_healthy(site)
        host.run(f"hafwctl group move main {host.name} --yes --wait 60")
        site.swap()
        assert "hq-guest" in interfaces(host)
        site.speak(WAIT_S)
        say(f"{host.name} forwards on hafw's interface")


def the_network_managers_leave_it_alone(site):
    gw1, gw2 = site.hosts["gw1"], site.hosts["gw2"]
    if site.active is gw2:
        site.move()
    before = interfaces(gw1), own_addresses(gw1), interfaces(gw2), own_addresses(gw2)
    with undisturbed(site):
        gw1.run("systemctl restart systemd-networkd")
        gw2.run("ifdown lan0")
        wait_for_problem(gw2, "vlan_not_set_up")
        gw2.run("ifup lan0")
        wait_healthy(site)
    assert (interfaces(gw1), own_addresses(gw1), interfaces(gw2), own_addresses(gw2)) == before
    say("the VLAN outlasts a restart of systemd-networkd, and ifdown and ifup of its port")


def another_id_and_address_are_live(site, cluster):
    site.forget("the guest")
    change = {"id": 31, "addresses": {"gw1": ["10.0.2.11/24"]}}
    write(site.active, CLUSTER_FILE, as_yaml(added(cluster, {"vlans": {"guest": change}})))
    with undisturbed(site):
        say(site.active.run("hafwctl config apply --yes"))
        wait_healthy(site)
    assert own_addresses(site.hosts["gw1"])[0] == "10.0.2.11"
    for host in (site.active, site.backup):
        assert " id 31 " in host.run("ip -d link show hq-guest")
    say("another ID and address need no restart")


def move(site):
    page = from_the_page()
    vips = {"groups": {"main": {"vips": {"guest": ["10.0.2.254", "2001:db8:30::fe"]}}}}
    cluster = added(CLUSTER, vips)
    for number in (1, 2):
        cluster = added(cluster, system_vlan(number))
        ip = f"ip -n hafw-gw{number}"
        shell(
            f"{ip} link add link lan0 name lan0.30 up type vlan id 30\n"
            f"{ip} address add 10.0.2.{number}/24 dev lan0.30\n"
            f"{ip} address add 2001:db8:30::{number}/64 dev lan0.30 nodad\n"
        )
    shell("ip -n hafw-guest address add 10.0.2.50/24 dev guest0")
    shell("ip -n hafw-guest route add default via 10.0.2.254")
    boot(site, cluster, added(POLICY, YAML(typ="safe").load(page["policy.yaml"])))
    connect(site, "the guest", "guest")
    cluster = CLUSTER | YAML(typ="safe").load(page["cluster.yaml"])
    it_is_moved_one_gateway_at_a_time(site, cluster)
    the_network_managers_leave_it_alone(site)
    another_id_and_address_are_live(site, cluster)


def main(story):
    with booted_lab(Path("/tmp")) as site, ExitStack() as stack:
        stack.callback(subprocess.run, ["ip", "netns", "delete", "hafw-guest"], check=False)
        shell(GUEST)
        {"life": life, "move": move}[story](site)


if __name__ == "__main__":
    main(sys.argv[1])
