"""Measure the outage after a power cut behind a PPPoE provider that allows one session.

`make bench-pppoe` runs this module in a virtual machine, whose clock gives the times. It compares:

=============== =================================================================================
ordinary dial   A plain host starts pppd, until its first packet is answered.
power cut       The ACTIVE gateway falls silent, until the client's next packet is answered.
without PADT    The same, but the provider ignores the PADT, and waits for its own timeout.
=============== =================================================================================
"""

import select
import socket
import statistics
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from hafw.kernel.netns import entered
from tests.vm.pppoe_site import (
    DSL,
    FAR,
    PASSWORD,
    PASSWORD_FILE,
    SLOW,
    cluster,
    find_active,
    provider_site,
    say,
)

ROUNDS = 3
AIM = 1.5
PROVIDER_TIMEOUT_S = 10
PROBE_S = 0.01
OUTAGE_S_MAX = 60
REJOIN_S = 5
"""The time for a gateway to return and learn the session. Polling hafwctl would take longer."""
ETH_P_ALL = 3
POLICY = """
zones: {lan: [lan], wan: [dsl]}
rules: [{from: lan, to: wan, action: accept}]
nat:
  masquerade: [{from: lan, to: wan}]
"""
PLAIN_HOST = """
ip netns add hafw-plain
ip -n hafw-plain link add eth0 up type veth peer name plain netns hafw-sw
ip -n hafw-sw link set plain up master coax
"""
SECOND_LINE = "systemd-run pppoe-server -F -I wan1 -N 1 -L 100.64.2.1 -R 100.64.2.2"
PLAIN_PPPD = [
    *("nsenter", "--net=/run/netns/hafw-plain", "pppd", "plugin", "pppoe.so", "nic-eth0"),
    *("user", "LOGIN", "password", PASSWORD, "noauth", "noipdefault", "defaultroute", "nodetach"),
    *("lcp-restart", "1", "noccp"),  # As hafw dials.
]
IGNORE_PADT = """nft 'table netdev deaf { chain padt {
  type filter hook ingress device wan0 priority 0; ether type 0x8863 @ll,120,8 0xa7 drop; }; }'"""


def opened(stack, host, *kind):
    with entered(f"hafw-{host}"):
        return stack.enter_context(socket.socket(*kind or (socket.AF_INET, socket.SOCK_DGRAM)))


def until_answered(host, *, port=None):
    """Send from a host to `far` until that answers. Return the time of the answer, and that of
    the first frame from the gateway on a `port` of the switch.
    """
    with ExitStack() as stack:
        near = opened(stack, host)
        far = opened(stack, "far")
        far.bind((FAR[4], 7))
        watched = [near, far]
        if port:
            tap = opened(stack, "sw", socket.AF_PACKET, socket.SOCK_RAW)
            tap.bind((port, ETH_P_ALL))
            watched.append(tap)
        first_frame_at = None
        sent_at = 0.0
        deadline = time.monotonic() + OUTAGE_S_MAX
        while (now := time.monotonic()) < deadline:
            if now - sent_at >= PROBE_S:
                sent_at = now
                with suppress(OSError):  # A host has no route before it has dialled.
                    near.sendto(b"?", (FAR[4], 7))
            for ready in select.select(watched, [], [], PROBE_S)[0]:
                _, sender = ready.recvfrom(64)
                if ready is near:
                    return time.monotonic(), first_frame_at
                if ready is far:
                    far.sendto(b"!", sender)
                elif sender[2] != socket.PACKET_OUTGOING:
                    first_frame_at = time.monotonic()
                    watched.remove(ready)
    raise AssertionError(f"{host} has got no answer")


def ordinary_dial():
    began = time.monotonic()
    with subprocess.Popen(PLAIN_PPPD, stdout=subprocess.DEVNULL) as pppd:
        try:
            return until_answered("plain")[0] - began
        finally:
            pppd.terminate()


def power_cut(site):
    """Return the outage, and its part before the successor has the lease."""
    time.sleep(REJOIN_S)
    find_active(site)
    until_answered("client")
    site.lab.silence(site.active.name)
    began = time.monotonic()
    answered_at, taken_at = until_answered("client", port=f"{site.backup.name}-wan0")
    site.lab.heal(site.active.name)
    site.swap()
    return answered_at - began, taken_at - began


def measure(site):
    server = site.hosts["server"]
    server.run(SECOND_LINE)
    find_active(site)
    dials, outages, redials = [], [], []
    for _ in range(ROUNDS):
        dials.append(ordinary_dial())
        outage_s, lease_s = power_cut(site)
        outages.append(outage_s)
        redials.append(outage_s - lease_s)
        say(f"dial {dials[-1]:.2f} s; power cut {outage_s:.2f} s, of which lease {lease_s:.2f} s")
    server.run(IGNORE_PADT)
    control_s, _ = power_cut(site)
    dial_s = statistics.median(dials)
    rows = {
        "ordinary dial": dial_s,
        f"power cut, with a lease of {SLOW['lease']['lease_ms']} ms": statistics.median(outages),
        "  its part after the takeover": statistics.median(redials),
        f"without PADT, timeout {PROVIDER_TIMEOUT_S} s (one run)": control_s,
    }
    print(f"Medians of {ROUNDS}, and their ratios to the dial. The aim for a power cut is {AIM}.")
    for name, seconds in rows.items():
        print(f"{name:42} {seconds:6.2f} s {seconds / dial_s:6.2f}")


if __name__ == "__main__":
    files = {
        "/etc/hafw/cluster.yaml": cluster({"dsl": DSL}),
        "/etc/hafw/policy.yaml": POLICY,
        PASSWORD_FILE: f"{PASSWORD}\r\n",
        # The guard of the boot takes minutes in emulation, and has no part in a failover.
        "/etc/systemd/system/hafw-boot.service": "[Service]\nExecStart=true\n",
    }
    with provider_site(Path("/tmp"), files, timeout_s=PROVIDER_TIMEOUT_S) as made:
        subprocess.run(["sh", "-ec", PLAIN_HOST], check=True)
        measure(made)
