"""What `test_pppoe` runs in its machine: a site with PPPoE and DHCP as its two uplinks.

The argument `lines` lets each line fail. With `sessions`, the gateways fail, and the login does.
"""

import json
import secrets
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from hafw.kernel.netns import entered
from tests.support.waiting import wait_for
from tests.vm.pppoe_site import (
    ADDRESSES,
    CABLE,
    DSL,
    FAR,
    PASSWORD,
    PASSWORD_FILE,
    cluster,
    find_active,
    plug,
    provider_site,
    say,
)

PROVIDER_TIMEOUT_S = 3600
"""No test waits for this long, so only a PADT can free the provider's one session."""
POLICY = """
zones: {lan: [lan], wan: [cable, dsl], remote: [vpn]}
rules:
  - {from: [lan, remote], to: any, action: accept}
  - {from: lan, to: self, services: [dns], action: accept}
  - {from: wan, to: self, services: [wireguard], action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
uplinks: {cable: {}, dsl: {}}
marks:
  - {from: lan, uplink: {dsl: 1, cable: 0}}
"""
RESOLVER = """
[Service]
ExecStart=dnsmasq -k --resolv-file=/run/hafw-resolv.conf
"""
WORKER = "10.0.8.10"
WRONG_PASSWORD = "xq7 wrong"


def shell(script):
    return subprocess.check_output(["sh", "-ec", script], text=True).strip()


def files(dsl, password):
    """Return the site's files, and write the configuration of the remote worker's tunnel."""
    keys = {name: shell("wg genkey") for name in ("office", "worker")}
    public = {name: shell(f"echo {key} | wg pubkey") for name, key in keys.items()}
    Path("/tmp/worker.conf").write_text(
        f"[Interface]\nPrivateKey = {keys['worker']}\nListenPort = 40000\n"
        f"[Peer]\nPublicKey = {public['office']}\nAllowedIPs = 192.0.2.0/24\n"
    )
    services = {
        "dns": {"unit": "resolver", "run_on": "active"},
        "vpn": {"unit": "wg-quick@wg0", "files": ["/etc/wireguard/wg0.conf"]},
    }
    return {
        "/etc/hafw/cluster.yaml": cluster(
            {"cable": CABLE, "dsl": dsl},
            services=services,
            devices={"vpn": {"device": "wg0", "group": "main", "vip_port": 51820}},
        ),
        "/etc/hafw/policy.yaml": POLICY,
        PASSWORD_FILE: password,
        "/etc/systemd/system/resolver.service": RESOLVER,
        "/etc/wireguard/wg0.conf": (
            f"[Interface]\nPrivateKey = {keys['office']}\nListenPort = 51820\n"
            f"Address = 10.0.8.254/24\n"
            f"[Peer]\nPublicKey = {public['worker']}\nAllowedIPs = {WORKER}/32\n"
        ),
    }


def a_wrong_password_is_named_and_corrected(site):
    server = site.hosts["server"]
    server.run("touch /etc/delegate")
    site.active.wait("hafwctl config apply", 90)
    site.active.wait("hafwctl status --json | grep -q provider_refuses_login", 90)
    count = "journalctl -u dsl | grep -c 'failed CHAP authentication'"
    before = int(server.run(count))
    time.sleep(10)
    assert int(server.run(count)) - before <= 2
    say("a wrong password is named, and is not tried rapidly")
    Path(f"/proc/{site.active.pid}/root{PASSWORD_FILE}").write_bytes(f"{PASSWORD}\r\n".encode())
    site.active.run("hafwctl config apply")
    find_active(site)
    site.wait_healthy()
    say("a password with quotes, spaces and CRLF works")


def the_password_is_shown_nowhere(site):
    for host in (site.active, site.backup):
        shown = host.run(
            "journalctl -o verbose; hafwctl status -v || true; hafwctl status --json || true; "
            "cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ || true; systemctl show 'hafw-*'"
        )
        assert "pppd" in shown or host is site.backup
        assert "xq7" not in shown
        readable = "find /run /var/lib/hafw -xdev -type f -readable -exec grep -l xq7 {} +"
        assert not host.run(f"setpriv --reuid=65534 --clear-groups {readable} 2>&- || true")
    say("the password is in no log, status or process list")


def hosts_get_the_prefix_and_a_clamped_mss(site):
    def delegated():
        [lan] = json.loads(shell("ip -n hafw-client -6 -json address show lan0"))
        found = [entry["local"] for entry in lan["addr_info"] if "tentative" not in entry]
        return any(address.startswith("2001:db8:100:1:") for address in found) or time.sleep(0.5)

    wait_for("the client has an address in the prefix", delegated, 60)
    assert site.connect("IPv4", "client", "far", FAR[4]) == ADDRESSES["dsl"]
    assert site.connect("IPv6", "client", "far", FAR[6]).startswith("2001:db8:100:1:")
    for name, headers in (("IPv4", 40), ("IPv6", 60)):
        for end in site.ends(name):
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1492 - headers
    say("the LAN has its /64, and the MSS is clamped")


def start_worker():
    shell(
        "ip -n hafw-far link add wg0 up type wireguard\n"
        "ip netns exec hafw-far wg setconf wg0 /tmp/worker.conf\n"
        f"ip -n hafw-far address add {WORKER} dev wg0\n"
        "ip -n hafw-far route add 192.0.2.0/24 dev wg0"
    )


def dial(line):
    """Make the worker dial the address of a line, and wait until that works."""
    peer = shell("ip netns exec hafw-far wg show wg0 peers")
    shell(f"ip netns exec hafw-far wg set wg0 peer {peer} endpoint {ADDRESSES[line]}:51820")
    tunnel_works(line)
    time.sleep(3)  # The gateways tell each other the peers once a second.


def tunnel_works(line):
    """Wait until the worker reaches the LAN, and assert the line that it uses."""
    ping = ["ip", "netns", "exec", "hafw-far", "ping", "-qc1", "-w60", "192.0.2.10"]
    subprocess.run(ping, check=True, stdout=subprocess.DEVNULL)
    endpoints = shell("ip netns exec hafw-far wg show wg0 endpoints")
    assert endpoints.endswith(f"\t{ADDRESSES[line]}:51820"), endpoints


def resolves():
    """Return True if the gateway's resolver answers for a name that no cache has."""
    label = secrets.token_hex(4).encode()
    query = b"\0\1\1\0\0\1" + bytes(6) + b"\x08" + label + b"\x07example\0\0\1\0\1"
    with entered("hafw-client"):
        asker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with asker, suppress(OSError):
        asker.settimeout(1)
        asker.sendto(query, ("192.0.2.254", 53))
        if asker.recv(512).endswith(socket.inet_aton(FAR[4])):
            return True
    time.sleep(0.5)
    return False


def wait_for_both_lines(site):
    """Wait until the ACTIVE gateway's default routes say that both lines are up."""
    find_active(site)
    site.active.wait("test $(ip route show default | grep -cE 'metric 14[12]') = 2", 90)


def either_line_may_fail(site):
    wait_for_both_lines(site)
    start_worker()
    for line, other in (("cable", "dsl"), ("dsl", "cable")):
        dial(line)
        wait_for("the office has DNS", resolves, 60)
        plug(line, on=False)
        began = time.monotonic()
        wait_for(f"the office has DNS without {line}", resolves, 60)
        say(f"without {line}: DNS works after {time.monotonic() - began:.0f} s")
        tunnel_works(other)
        say(f"without {line}: the VPN works after {time.monotonic() - began:.0f} s")
        plug(line, on=True)
        wait_for_both_lines(site)


def goes_on(site, after):
    site.speak(60)
    site.active.run(f"ip address show ppp-dsl | grep -F {ADDRESSES['dsl']}")
    if site.backup.is_on:
        site.backup.wait("! pgrep -x pppd", 5)
    # The LAN sends first, which works only if the successor knows the worker and its line.
    shell(f"ip netns exec hafw-client ping -qc1 -w60 {WORKER}")
    tunnel_works("dsl")
    say(f"{after}: {site.active.name} alone has dialled, and connections and the VPN go on")


def the_successor_dials_at_once(site):
    dial("dsl")
    goes_on(site, "at first")
    site.move()
    goes_on(site, "a switchover")
    site.wait_healthy()
    site.power_cut()
    goes_on(site, "a power cut")


def sessions_follow_the_group(site):
    a_wrong_password_is_named_and_corrected(site)
    the_password_is_shown_nowhere(site)
    start_worker()
    hosts_get_the_prefix_and_a_clamped_mss(site)
    the_successor_dials_at_once(site)


if __name__ == "__main__":
    tell, own_files = {
        "lines": (either_line_may_fail, (DSL, PASSWORD)),
        "sessions": (sessions_follow_the_group, (DSL | {"delegate": {"lan": 1}}, WRONG_PASSWORD)),
    }[sys.argv[1]]
    options = {"timeout_s": PROVIDER_TIMEOUT_S, "linger_s": 1}
    with provider_site(Path("/tmp"), files(*own_files), **options) as made:
        tell(made)
