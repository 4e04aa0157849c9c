"""Measure the outage after a power cut behind a PPPoE provider that allows one session.

`make bench-pppoe` runs this module in a virtual machine, whose clock gives the times. It compares:

=============== =================================================================================
ordinary dial   A plain host starts pppd, until its first packet is answered.
power cut       The ACTIVE gateway falls silent, until the client's next packet is answered.
without PADT    The same, but the provider ignores the PADT, and waits for its own timeout.
=============== =================================================================================

Each round shows when the steps of the dial begin, as the switch sees them.
"""

import select
import socket
import statistics
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hafw.kernel.netns import entered
from tests.vm.pppoe_site import (
    DSL,
    FAR,
    PASSWORD,
    PASSWORD_FILE,
    cluster,
    find_active,
    provider_site,
    say,
)

ROUNDS = 5
LEASE = {"heartbeat_ms": 25, "lease_ms": 100}
AIM = 1.5
PROVIDER_TIMEOUT_S = 10
PROBE_S = 0.01
OUTAGE_S_MAX = 60
REJOIN_S = 3
"""The time for a gateway to return and learn the session. Polling hafwctl would take longer."""
HANG_UP_S = 0.5
"""The time for the plain host's session to end."""
ETH_P_ALL = 3
RARP = 0x8035
"""The frame with which a new holder announces the line's MAC."""
DISCOVERY = 0x8863
SESSION = 0x8864
PADS = 0x65
DISCOVERY_STEPS = {0xA7: "PADT", 0x09: "PADI", PADS: "session"}
PPP_STEPS = {0xC223: "CHAP", 0x8021: "IPCP", 0x0021: "packet"}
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


def step_of(frame):
    """Return the step of a dial to which a frame belongs."""
    kind = int.from_bytes(frame[12:14])
    if kind == DISCOVERY:
        is_refusal = frame[15] == PADS and not any(frame[16:18])
        return "refused" if is_refusal else DISCOVERY_STEPS.get(frame[15])
    if kind == SESSION:
        return PPP_STEPS.get(int.from_bytes(frame[20:22]))
    return "lease" if kind == RARP else None


def until_answered(host, port, begin=time.monotonic):
    """Call `begin`, which returns its time, and send from a host to `far` until that answers.

    Return the seconds until the answer, and until each step that a `port` of the switch shows.
    """
    with ExitStack() as stack:
        near = opened(stack, host)
        far = opened(stack, "far")
        far.bind((FAR[4], 7))
        tap = opened(stack, "sw", socket.AF_PACKET, socket.SOCK_RAW)
        tap.bind((port, ETH_P_ALL))
        steps = {}
        sent_at = 0.0
        began = begin()
        while (now := time.monotonic()) < began + OUTAGE_S_MAX:
            if now - sent_at >= PROBE_S:
                sent_at = now
                with suppress(OSError):  # A host has no route before it has dialled.
                    near.sendto(b"?", (FAR[4], 7))
            for ready in select.select([tap, near, far], [], [], PROBE_S)[0]:
                content, sender = ready.recvfrom(64)
                after_s = time.monotonic() - began
                if ready is near:
                    return steps | {"answer": after_s}
                if ready is far:
                    far.sendto(b"!", sender)
                elif step := step_of(content):
                    steps.setdefault(step, after_s)
    raise AssertionError(f"{host} has got no answer")


def ordinary_dial():
    with ExitStack() as stack:

        def start_pppd():
            began = time.monotonic()
            pppd = stack.enter_context(subprocess.Popen(PLAIN_PPPD, stdout=subprocess.DEVNULL))
            stack.callback(pppd.terminate)
            return began

        return until_answered("plain", "plain", start_pppd)


def freeze(host, *, is_frozen):
    """Stop or continue a host's processes, which would take CPU time from the other hosts."""
    own = Path(f"/proc/{host.pid}/cgroup").read_text().strip().removeprefix("0::")
    Path(f"/sys/fs/cgroup{own}").with_name("cgroup.freeze").write_text(str(int(is_frozen)))


def power_cut(site):
    time.sleep(HANG_UP_S)
    find_active(site)
    port = f"{site.backup.name}-wan0"
    until_answered("client", port)

    def cut():
        site.lab.silence(site.active.name)
        began = time.monotonic()
        freeze(site.active, is_frozen=True)
        return began

    steps = until_answered("client", port, cut)
    freeze(site.active, is_frozen=False)
    site.lab.heal(site.active.name)
    site.swap()
    return steps


def shown(name, steps):
    say(f"{name}, ms: " + ", ".join(f"{step} {1000 * at:.0f}" for step, at in steps.items()))
    return steps


def measure(site):
    dials = []
    cuts = []
    for _ in range(ROUNDS):
        time.sleep(REJOIN_S)
        dials.append(shown("dial", ordinary_dial()))
        cuts.append(shown("power cut", power_cut(site)))
    time.sleep(REJOIN_S)
    site.hosts["server"].run(IGNORE_PADT)
    control = power_cut(site)
    dial_s = statistics.median(dial["answer"] for dial in dials)
    rows = {
        "ordinary dial": [dial["answer"] for dial in dials],
        f"power cut, with a lease of {LEASE['lease_ms']} ms": [cut["answer"] for cut in cuts],
        "  its part after the takeover": [cut["answer"] - cut["lease"] for cut in cuts],
        f"without PADT, timeout {PROVIDER_TIMEOUT_S} s (one run)": [control["answer"]],
    }
    print(f"Medians of {ROUNDS}, and their ratios to the dial. The aim for a power cut is {AIM}.")
    for name, times in rows.items():
        seconds = statistics.median(times)
        print(f"{name:42} {seconds:6.2f} s {seconds / dial_s:6.2f}")


@contextmanager
def bench_site():
    files = {
        "/etc/hafw/cluster.yaml": cluster({"dsl": DSL}, lease=LEASE),
        "/etc/hafw/policy.yaml": POLICY,
        PASSWORD_FILE: f"{PASSWORD}\r\n",
        # The guard of the boot takes minutes in emulation, and has no part in a failover.
        "/etc/systemd/system/hafw-boot.service": "[Service]\nExecStart=true\n",
    }
    with provider_site(Path("/tmp"), files, timeout_s=PROVIDER_TIMEOUT_S) as site:
        subprocess.run(["sh", "-ec", PLAIN_HOST], check=True)
        site.hosts["server"].run(SECOND_LINE)
        yield site


if __name__ == "__main__":
    with bench_site() as made:
        measure(made)
