"""What `test_ipsec_balance` runs in its machine. Only gw1 has the tunnel; gw2 gets all flows.

Without ESP in the kernel, run `tests/world -m tests.vm.ipsec_story --without-esp`. The policy is
then optional and nothing is encrypted, but the flows must still stay on gw1.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

import hafw.lab
from hafw.lab.lab import Lab
from hafw.runtime.clients.client import LocalClient
from tests.support.waiting import wait_for

MORE = """
    balance: syn-owner
    weights: {gw1: 0}
    handoff_packets: 6
lease: {heartbeat_ms: 250, lease_ms: 1000}
sync: {beacon_ms: 500}
damping: {losses: 0}
"""
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules:
  - {from: lan, to: wan, action: accept}
  - {from: wan, to: self, services: [ipsec], action: accept}
"""
FAMILIES = [
    ("ip", "192.0.2.10", "198.51.100.254", "198.51.100.10", "10.77.0.1", "10.77.0.2"),
    ("ip6", "2001:db8:1::10", "2001:db8:2::fe", "2001:db8:2::10", "fd00:77::1", "fd00:77::2"),
]
"""The client, the VIP, the server, and the server's addresses inside and outside the tunnel."""
KEY = f"aead 'rfc4106(gcm(aes))' 0x{'5a' * 20} 128"


def run(lab, host, script):
    command = [*lab.nsenter(host), "sh", "-ec", script]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def make_tunnel(lab, client, vip, server, inside):
    ways = (client, inside, vip, server), (inside, client, server, vip)
    for host, sends in (("gw1", ways[0]), ("server", ways[1])):
        for way in ways:
            selector, ends = (f"src {way[at]} dst {way[at + 1]}" for at in (0, 2))
            esp = f"{ends} proto esp mode tunnel"
            run(lab, host, f"ip xfrm state add {ends} proto esp spi 0x100 mode tunnel {KEY}")
            for direction in ("out",) if way == sends else ("in", "fwd"):
                run(lab, host, f"ip xfrm policy add {selector} dir {direction} tmpl {esp}")


def sent_in_clear(lab, protocol, address):
    """Ping the address. Return how many packets for it the switch has seen of each gateway."""
    for node in lab.gateways:
        hook = f"type filter hook ingress device {node}-wan0 priority 0"
        chain = f"chain c {{ {hook}; {protocol} daddr {address} counter; }}"
        run(lab, "sw", f"nft 'table netdev {node} {{ {chain}; }}'")
    answered = run(lab, "client", f"ping -q -c 60 -i 0.1 -w 60 {address}")
    assert int(re.findall(r"(\d+) received", answered)[0]) >= 60, answered
    counts = {}
    for node in lab.gateways:
        listed = run(lab, "sw", f"nft list table netdev {node}; nft delete table netdev {node}")
        counts[node] = int(re.findall(r"packets (\d+)", listed)[0])
    return counts


def tell(lab, *, has_esp):
    for protocol, client, vip, server, inside, outside in FAMILIES:
        run(lab, "server", f"ip route replace {client} via {vip}")
        for address in (inside, outside):
            run(lab, "server", f"ip address add {address} dev lo")
            for node in lab.gateways:  # As a default route would.
                run(lab, node, f"ip route add {address} via {server}")
        if has_esp:
            make_tunnel(lab, client, vip, server, inside)
        else:
            optional = "dir fwd tmpl proto esp level use"
            run(lab, "gw1", f"ip xfrm policy add src {inside} dst {client} {optional}")

        def control(protocol=protocol, outside=outside):
            return sent_in_clear(lab, protocol, outside)["gw2"] > 20

        wait_for("the control: gw2 forwards a flow outside the tunnel", control, 120)
        clear = sent_in_clear(lab, protocol, inside)
        staying = LocalClient(lab.paths("gw1")).ask_syncd().balance[0].staying
        print(f"{inside}: packets in clear {clear}; gw1 says {staying}")
        assert clear["gw2"] == 0
        assert clear["gw1"] == 0 or not has_esp
        assert control()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "cluster.yaml")
        file.write_text(Path(hafw.lab.__file__).with_name(file.name).read_text().rstrip() + MORE)
        file.with_name("policy.yaml").write_text(POLICY)
        made = Lab(file)
        try:
            made.up()
            made.wait_ready(600)
            tell(made, has_esp="--without-esp" not in sys.argv)
        except Exception:
            for words in (["status", "-v"], ["cluster", "history"]):
                subprocess.run([Path(sys.executable).with_name("hafwctl"), *words], check=False)
            print(run(made, "gw1", "ip -s xfrm state; cat /proc/net/xfrm_stat"))
            raise
        finally:
            made.down()
