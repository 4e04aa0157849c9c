"""What `test_ipsec_recipe` runs in its machine: the steps of docs/operating/ipsec.md.

The server is the partner. The client and both gateways keep sending to the partner's networks,
and the switch counts what leaves a gateway unencrypted. There is no witness, to save CPU time.
"""

import re
import time
from pathlib import Path

from ruamel.yaml import YAML

from tests.support.booted_lab import booted_lab, from_the_page
from tests.support.cleartext import UNGUARD, cleartext, count_cleartext, route_by_default, sending
from tests.support.waiting import wait_for
from tests.vm.pppoe_site import SLOW, as_yaml, say, wait_logged

SWANCTL = "/etc/swanctl/conf.d/partner.conf"
INTERFACE_UNIT = "/etc/systemd/system/xfrm0.service"
VIP = "198.51.100.254"
CLIENT = ("192.0.2.10", "2001:db8:1::10")
PARTNER = ("10.77.0.2", "fd00:77::2")
WAIT_S = 90
"""Less than the 165 s after which strongSwan gives up a peer that does not answer."""
SEND_PAUSE_S = 0.2
PARTNER_NETWORK = """
ip address add 10.77.0.2/32 dev lo
ip address add fd00:77::2/128 dev lo
ip link add xfrm0 up type xfrm if_id 7
ip route replace 192.0.2.0/24 dev xfrm0
ip route replace 2001:db8:1::/64 dev xfrm0 metric 1
systemctl enable strongswan
"""
"""The interface keeps an MTU of 1500, so the client must learn the tunnel's MTU from a gateway."""
EARLY_SENDER = f"""
[Unit]
After=network-pre.target
Before=hafwd.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=-ping -c1 -W0.1 {PARTNER[0]}
ExecStart=-ping -c1 -W0.1 {PARTNER[1]}
"""
"""A program on a booting gateway that sends before hafwd has started."""


def mirrored(swanctl):
    """Return the partner's file. The partner only answers, so the gateways must negotiate."""
    other = {"local": "remote", "remote": "local"}
    swapped = re.sub("|".join(other), lambda found: other[found[0]], swanctl)
    return re.sub(r"(?m)^ *(start_action|dpd_\w+) = .*\n", "", swapped)


def recipe():
    """Return the files in /etc/hafw, and the services' files, each by path."""
    files, _ = from_the_page("Set up strongSwan", more=SLOW | {"quorum": "two-node"})
    cluster = YAML(typ="safe").load(files["/etc/hafw/cluster.yaml"])
    del cluster["nodes"]["wit"]
    files["/etc/hafw/cluster.yaml"] = as_yaml(cluster)
    own = {path: files.pop(path) for path in list(files) if path.startswith("/etc/hafw/")}
    return own, files


def set_up(site, own_files, service_files):
    """Boot the partner and the gateways. Only a revision brings the services' files to gw2."""
    site.install("", own_files, "")
    partner = site.hosts["server"]
    partner.write({SWANCTL: mirrored(service_files[SWANCTL])})
    partner.prepare(PARTNER_NETWORK)
    partner.boot()
    site.active.write(service_files)
    site.active.prepare(f"chmod 600 {SWANCTL}")
    for gateway in (site.active, site.backup):
        # One at a time, or the daemons' limits for their start are too short in emulation.
        gateway.boot()
        wait_logged(gateway, "child=leased", 120)
    wait_logged(site.active, " is ACTIVE\n", 120)
    say("the gateways have booted")
    site.active.wait("hafwctl config apply", WAIT_S)
    site.wait_healthy()
    assert site.backup.run(f"stat -c %a {SWANCTL}") == "600\n"
    say("the revision is in force")


def goes_on(site, after):
    """Require that only the ACTIVE gateway has the tunnel, and that all connections carry data."""
    site.speak(WAIT_S)
    site.active.run(f"ip xfrm state | grep -A1 '^src {VIP} ' | grep 'proto esp'")
    if site.backup.is_on:
        site.backup.wait('! pgrep -x charon-systemd && [ -z "$(ip xfrm state)" ]', WAIT_S)
    assert cleartext() == [0, 0]
    say(f"{after}: {site.active.name} has the tunnel, and the connections go on")


def connections_open_from_both_sides(site):
    site.active.wait("swanctl --list-sas | grep INSTALLED", WAIT_S)
    for near, far in zip(CLIENT, PARTNER, strict=True):
        assert site.connect(f"to {far}", "client", "server", far, source=near) == near
        assert site.connect(f"from {far}", "server", "client", near, source=far) == far
    goes_on(site, "at first")


def full_segments_pass(site):
    message = bytes(8000)
    for far in PARTNER:
        ends = site.ends(f"to {far}")
        for sender, receiver in (ends, reversed(ends)):
            sender.sendall(message)
            with receiver.makefile("rb") as stream:
                assert stream.read(len(message)) == message
    say("full segments pass in both directions")


def the_group_moves(site):
    site.move()
    goes_on(site, "a switchover")
    site.wait_healthy()
    site.power_cut()
    goes_on(site, "a power cut")


def the_tunnel_is_down_for_a_while(site):
    partner = site.hosts["server"]
    partner.run("systemctl stop strongswan")
    site.active.wait("! swanctl --list-sas | grep INSTALLED", WAIT_S)
    time.sleep(10 * SEND_PAUSE_S)
    partner.run("systemctl start strongswan")
    goes_on(site, "a restart of the partner")
    site.active.run("systemctl kill --signal=KILL strongswan")  # The kernel keeps the old keys.
    site.active.wait("swanctl --list-sas | grep INSTALLED", WAIT_S)
    goes_on(site, "a crash of strongSwan")


def a_gateway_boots(site):
    """Boot the gateway that had lost power, whose kernel has lost the routes and the rules."""
    gateway = site.backup
    gateway.write({"/etc/systemd/system/early.service": EARLY_SENDER})
    gateway.prepare(
        "nft flush ruleset; ip xfrm state flush; ip xfrm policy flush; ip link delete xfrm0\n"
        "systemctl add-wants multi-user.target early.service"
    )
    site.lab.heal(gateway.name)
    route_by_default(gateway.name)
    gateway.boot()
    gateway.wait("journalctl -b -u early | grep -c '1 packets transmitted' | grep -x 2", WAIT_S)
    site.wait_healthy()
    goes_on(site, "a boot of the BACKUP")


def a_revision_changes_the_secret_and_the_interface(site):
    change_secret = f"sed -i s/SHARED-SECRET/ANOTHER-SECRET/ {SWANCTL}"
    site.hosts["server"].run(f"{change_secret}; swanctl --load-creds")
    site.backup.run(f"{change_secret}; sed -i 's/mtu 1400/mtu 1380/' {INTERFACE_UNIT}")
    site.backup.run("hafwctl config apply --yes")
    site.active.run("ip link show xfrm0 | grep 'mtu 1380'")
    goes_on(site, "a revision")


def the_switch_would_see_cleartext(site):
    def is_seen():
        site.backup.run(UNGUARD)
        site.backup.tried("ip link set xfrm0 down")
        return all(cleartext()) or time.sleep(SEND_PAUSE_S)

    wait_for("cleartext in both IP versions", is_seen, WAIT_S)
    say("the control: without the routes and the ip rules, the switch sees cleartext")


def tell(site, own_files, service_files):
    count_cleartext(PARTNER)
    with sending(["client"], PARTNER, SEND_PAUSE_S):
        set_up(site, own_files, service_files)
        with sending(site.lab.gateways, PARTNER, SEND_PAUSE_S):
            connections_open_from_both_sides(site)
            full_segments_pass(site)
            the_group_moves(site)
            the_tunnel_is_down_for_a_while(site)
        a_gateway_boots(site)
        with sending(site.lab.gateways, PARTNER, SEND_PAUSE_S):
            a_revision_changes_the_secret_and_the_interface(site)
            the_switch_would_see_cleartext(site)


def main(folder):
    own_files, service_files = recipe()
    wiring = folder / "cluster.yaml"
    wiring.write_text(own_files["/etc/hafw/cluster.yaml"])
    with booted_lab(folder, wiring) as site:
        tell(site, own_files, service_files)


if __name__ == "__main__":
    main(Path("/tmp"))
