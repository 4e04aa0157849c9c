"""keepalived with conntrackd, as a stateful firewall with the lab's policy. Shell.

keepalived is that of `hafw.lab.bench.failover_systems` in both setups, so with virtual MACs and
real-time priority "by default" too. conntrackd runs in mode FTFW over one link.

By default it keeps the other node's states in its external cache, and the notify script commits
them (conntrackd(8)). Tuned, it writes them into the kernel as they come, expectations too, and
gets fewer events. In both it leaves `TCPWindowTracking` off, as it ships: the windows
of flows that were taken over are never checked again.

The ruleset drops what is invalid and answers nothing, so that a packet that comes before its
state is sent again, and not reset.
"""

from __future__ import annotations

import os
import shlex
import subprocess
from pathlib import Path

from hafw.errors import StateError
from hafw.lab.bench.failover_systems import READY_BOUND_S, WAN_VIP, Keepalived
from hafw.lab.bench.systems import require_conntrackd
from hafw.lab.drills.faults import STRICT_SYSCTLS
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.patience import run_patiently, wait_until

RULES = f"""table ip gateway {{
  ct helper ftp {{ type "ftp" protocol tcp; }}
  chain helpers {{
    type filter hook prerouting priority filter
    tcp dport 21 ct helper set "ftp"
  }}
  chain inward {{
    type nat hook prerouting priority dstnat
    ip daddr {WAN_VIP} tcp dport 8080 dnat to 192.0.2.20
  }}
  chain outward {{
    type nat hook postrouting priority srcnat
    oifname "wan0" ip saddr 192.0.2.0/24 snat to {WAN_VIP}
  }}
  chain input {{
    type filter hook input priority filter; policy drop
    iifname {{ "lo", "sync0" }} accept
    ip protocol {{ 2, 112 }} accept
  }}
  chain forward {{
    type filter hook forward priority filter; policy drop
    ct state established,related accept
    ct state new ip saddr 192.0.2.0/24 accept
    ct state new ct status dnat accept
  }}
}}
"""
FEW_EVENTS = """table ip events {
  chain few {
    type filter hook prerouting priority filter
    ct state new th dport != 21 ct event set assured,destroy
  }
}
"""
"""Two messages for a connection, and not one for each state. FTP needs all for its offsets."""
CONFIG = """Sync {{
  Mode FTFW {{
    {mode}
  }}
  Multicast {{
    IPv4_address 225.0.0.50
    Group 3780
    IPv4_interface {address}
    Interface sync0
    SndSocketBuffer 8388608
    RcvSocketBuffer 8388608
    Checksum on
  }}
  {options}
}}
General {{
  Systemd no
  HashSize 32768
  HashLimit 131072
  LockFile {stem}.lock
  UNIX {{ Path {stem}.ctl }}
  NetlinkBufferSize 8388608
  NetlinkBufferSizeMaxGrowth 67108864
  Filter From Kernelspace {{
    Protocol Accept {{ TCP UDP }}
    Address Ignore {{ IPv4_address 203.0.113.0/24 }}
  }}
}}
"""
NOTIFY = """#!/bin/sh
# keepalived says: GROUP, its name, the new state.
{first}
case $3 in
  MASTER) set -- {master} ;;
  *) set -- {backup} ;;
esac
for request; do {conntrackd} $request; done
"""


class DefaultPair(Keepalived):
    """A new MASTER commits, reads its caches anew from the kernel and sends all. A new BACKUP has
    its table purged later, and asks for all."""

    rules = RULES
    mode = options = first = ""
    as_master, as_backup = "-c -f -R -B", "-t -n"

    def prepare(self, node: str) -> str:
        call_in(namespace_of(node), _set_kernel)
        stem = self._folder / f"{node}-conntrackd"
        file, log, script = (stem.with_suffix(end) for end in (".conf", ".log", ".sh"))
        address = self.lab.config.nodes[node].links["sync0"].address.ip
        file.write_text(
            CONFIG.format(mode=self.mode, options=self.options,
                          address=address, stem=stem)
        )  # fmt: skip
        argv = [str(require_conntrackd()), "-C", str(file)]
        with log.open("wb") as out:
            daemon = self.lab.spawn(node, argv, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        self._daemons.append(daemon)

        def answers() -> bool:
            asked = run_patiently([*self.lab.nsenter(node), *argv, "-s"], READY_BOUND_S)
            return asked.returncode == 0

        wait_until(READY_BOUND_S, lambda: daemon.poll() is not None or answers(), poll_s=0.05)
        if not answers():
            raise StateError(f"conntrackd did not come up: {log.read_text()[-300:]}")
        # It makes itself real-time above keepalived, whose CPUs it shares here with both nodes.
        os.sched_setscheduler(daemon.pid, os.SCHED_OTHER, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, daemon.pid, -10)
        client = shlex.join([*self.lab.nsenter(node), *argv])
        script.write_text(
            NOTIFY.format(
                first=self.first, master=self.as_master, backup=self.as_backup, conntrackd=client
            )
        )
        return f'notify "/bin/sh {script}" root'


class TunedPair(DefaultPair):
    """There is nothing to commit, and a purge would take the replicas. Only a state that has
    lasted is acted on: to send a table may delay adverts, and so cause the next change."""

    rules = RULES + FEW_EVENTS
    mode = "DisableExternalCache yes"
    options = "Options { ExpectationSync on }"
    first = 'echo $$ >"$0.last"; sleep 0.5; [ "$(cat "$0.last")" = $$ ] || exit 0'
    as_master, as_backup = "-R -B", "-n"


def _set_kernel() -> None:
    # Else a node asks for its neighbours in the VIP's name, and they learn its own MAC for it.
    Path("/proc/sys/net/ipv4/conf/all/arp_announce").write_text("2")
    for name in ("nf_conntrack_tcp_loose", "nf_conntrack_tcp_be_liberal"):
        (STRICT_SYSCTLS / name).write_text("0")
