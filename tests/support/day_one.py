"""An office that setup has made of bare machines, with devices on its LAN and users' phones.

The client has the devices, and the server has the phones, each in a network namespace.
"""

import re
from contextlib import contextmanager

from tests.support.booted_lab import booted_lab
from tests.support.booted_office import Office, write_file
from tests.support.waiting import wait_for

SETUP = (
    "hafwctl setup --yes --name office --gateway gw2 --witness wit --lease-ms 1000 "
    "--segment lan=lan0 --segment wan=wan0 --link sync0 --link sync1 "
    "--vip 192.0.2.254 --vip 2001:db8:1::fe --vip 198.51.100.254 --vip 2001:db8:2::fe"
)
JOIN = "hafwctl setup join"
MACS = {"pc": "02:00:00:00:01:10", "laptop": "02:00:00:00:01:20", "printer": "02:00:00:00:01:30"}
DEVICE = """
ip netns add {name}
ip link add eth0 link lan0 netns {name} address {mac} type macvlan mode bridge
ip -n {name} link set eth0 up
ip -n {name} address add 2001:db8:1::{number}/64 dev eth0 nodad
ip -n {name} route add default via 2001:db8:1::fe
"""
ON_LEASE = """#!/bin/sh
[ $1 = bound ] || exit 0
ip -4 address flush dev eth0
ip address add $ip/24 dev eth0
ip route add default via $router
echo $1 $ip $router $dns
"""
PHONE = """
ip netns add {name}
ip link add eth0 link wan0 netns {name} type macvlan mode bridge
ip -n {name} address add 198.51.100.{number}/24 dev eth0
ip -n {name} link set eth0 up
sed -i /^DNS/d /root/{name}.conf
ip netns exec {name} wg-quick up /root/{name}.conf >/log 2>&1
"""
"""The namespaces share one resolv.conf, so a test asks the profile's name server itself."""
LAN_HOST = "192.0.2.10", "2001:db8:1::10"
INTERNET_HOST = "198.51.100.10", "2001:db8:2::10"


@contextmanager
def new_office(folder):
    """Yield an office right after `setup --dhcp`. No device has a lease yet."""
    with booted_lab(folder) as site:
        office = Office(site)
        client = office.hosts["client"]
        write_file(client, "/on-lease", ON_LEASE)
        client.run("chmod +x /on-lease")
        for number, (name, mac) in enumerate(MACS.items(), start=101):
            client.run(DEVICE.format(name=name, mac=mac, number=number))
        office.form_cluster(office.hosts["gw1"], f"{SETUP} --dhcp", {"gw2": JOIN, "wit": JOIN})
        yield office


def roles(office):
    """Return the gateway that runs dnsmasq, and the other one."""
    gateways = [office.hosts["gw1"], office.hosts["gw2"]]

    def only_server():
        running = [host for host in gateways if not host.tried("pgrep -x dnsmasq").returncode]
        return running[0] if len(running) == 1 else None

    active = wait_for("one gateway runs dnsmasq", only_server, 30)
    gateways.remove(active)
    return active, gateways[0]


def lease(office, device, claimed_name=None):
    """Let a device get its address by DHCP, with the VIP as router and name server."""
    udhcpc = (
        f"busybox udhcpc -fnq -t 20 -T 1 -i eth0 -s /on-lease -x hostname:{claimed_name or device}"
    )
    printed = office.hosts["client"].run(f"ip netns exec {device} {udhcpc}")
    return re.search(r"bound (\S+) 192\.0\.2\.254 192\.0\.2\.254", printed)[1]


def connect_phone(office, name, number, profile):
    write_file(office.hosts["server"], f"/root/{name}.conf", profile)
    office.hosts["server"].run(PHONE.format(name=name, number=number))


def redial(office, name):
    """End a phone's session, so that no timer of an earlier one decides the outcome."""
    setconf = f"ip netns exec {name} wg setconf {name} /dev/stdin"
    office.hosts["server"].run(f"wg-quick strip /root/{name}.conf | {setconf}")


def _place(office, name):
    """Return the host that has a device or a phone, and the addresses that it wants to reach."""
    if name in MACS:
        return office.hosts["client"], INTERNET_HOST
    return office.hosts["server"], LAN_HOST


def assert_admitted(office, name):
    host, addresses = _place(office, name)
    for address in addresses:
        host.wait(f"ip netns exec {name} ping -c1 -W1 {address}", 30)


def assert_refused(office, name):
    host, addresses = _place(office, name)
    for address in addresses:
        ping = host.tried(f"ip netns exec {name} ping -c1 -W2 {address}")
        assert "1 packets transmitted, 0" in ping.stdout
