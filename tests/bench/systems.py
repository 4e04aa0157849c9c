"""The systems under test: hafw, keepalived and conntrackd.

A `FailoverCluster` is a whole failover system in the lab, for bench-failover and bench-peers. A
`Replicator` is only a pair of replication daemons on a `SyncTestbed`, for bench-sync.

keepalived is the one of Debian unstable if `make bench-peers` has fetched it, and otherwise this
machine's. `Keepalived` describes how it is tuned. Only IPv4 is measured.

In bench-sync, conntrackd is version 1.4.7 from Debian 12, tuned for its best result. It is
measured in the modes FTFW (reliable) and NOTRACK. Both have `DisableExternalCache yes`, and
NOTRACK also has `DisableInternalCache yes`. conntrackd uses multicast on one sync link, socket
buffers of 64 MB, and a netlink buffer of 64 MB that may grow to 256 MB. It has a `HashSize` of a
quarter of the flows, `ResendQueueSize 262144`, and no logging. Its filter accepts TCP and UDP, and
excludes 127.0.0.1.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit, NoStandIn
from hafw.features.roles.announce import STANDBY_METRIC
from hafw.lab import bgp
from hafw.lab.checkers.overlap import open_spans
from hafw.lab.checkers.processes import GateChecker
from hafw.lab.config_files import default_config_file, routed_config_file
from hafw.lab.drills.faults import DRILL_GROUP, STRICT_SYSCTLS, ClusterObserver
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.files import Routing, pickup
from hafw.lab.lab import Lab, not_ready
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.probes.loop import now_ns
from hafw.lab.timeouts import run_with_idle_timeout, wait_until
from hafw.lab.topology import Host, set_routes
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.bench.ctbench import flush_conntrack
from tests.bench.harness import Progress, load_nft, nsenter, scratch_directory, wait_for
from tests.bench.mac_filter import filter_macs
from tests.bench.sync_testbed import SyncTestbed
from tests.support.paths import ROOT

CONNTRACKD_MODES = ("FTFW", "NOTRACK")
CONNTRACKD_NICE = -10
START_S = 10.0
SETTLE_S = 0.3
"""conntrackd answers on its control socket before it has found its peer."""
_LOSSES: tuple[tuple[tuple[str, ...], str], ...] = (
    (("runtime",), r"netlink overrun:\s+(\d+)"),
    (("network",), r"Packets lost:\s+(\d+)"),
    ((), r"(?s)external inject:.*?connections created:\s+\d+\s+failed:\s+(\d+)"),
)
CONNTRACKD_CONFIG = """Sync {{
  Mode {mode} {{
    {mode_options}
  }}
  Multicast {{
    IPv4_address 225.0.0.50
    Group 3780
    IPv4_interface {address}
    Interface sync0
    SndSocketBuffer {buffer_bytes}
    RcvSocketBuffer {buffer_bytes}
    Checksum on
  }}
  {sync_options}
}}
General {{
  Systemd no
  HashSize {hash_size}
  HashLimit {hash_limit}
  {logging}
  LockFile {stem}.lock
  UNIX {{ Path {stem}.ctl }}
  NetlinkBufferSize {buffer_bytes}
  NetlinkBufferSizeMaxGrowth {buffer_bytes_max}
  Filter From Kernelspace {{
    Protocol Accept {{ TCP UDP }}
    Address Ignore {{ IPv4_address {ignored} }}
  }}
}}
"""

READY_BOUND_S = 30.0
LAN_VIP = "192.0.2.254"
WAN_VIP = "198.51.100.254"
OFFICE_FILE = default_config_file().with_name("small-office.yaml")
NO_POSTPONING = "sync: {postpone: false}\n"
"""The line of cluster.yaml with which every flow of a burst is replicated at once."""
STOP_S = 5.0
HEALTHY_BOUND_S = 30.0
FIRST_LEASE_MS = 100
"""The lease with which a cluster starts if it tunes the lease itself."""
TUNING_BOUND_S = 300.0
TUNING_POLL_S = 2.0
REST_BOUND_S = 15.0
LASTING_CUT_S = 0.5
"""A tuned lease takes a cut of less than 100 ms for a delay to bear."""
NEWEST_DEBIAN = ROOT / "build/debian/sid-keepalived"
SETTLED_NS = 50_000_000
KEEPALIVED_CONFIG = """
global_defs {{
  router_id {node}
  vrrp_version 3
  vrrp_rt_priority 50
  vrrp_rlimit_rttime 1000000
  vrrp_no_swap
  vrrp_garp_master_repeat 5
  vrrp_down_timer_adverts {down_adverts}
}}
vrrp_sync_group main {{
  group {{
    lan
    wan
  }}
  {notify}
}}
{instances}"""
VRRP_INSTANCE = """vrrp_instance {segment} {{
  state BACKUP
  nopreempt
  interface {segment}0
  use_vmac vrrp-{segment}
  virtual_router_id 1
  priority {priority}
  advert_int {advert_s:g}
  virtual_ipaddress {{
    {vip}/32
  }}
}}
"""
BFD_CONFIG = """global_defs {{
  bfd_rt_priority 51
  bfd_rlimit_rttime 1000000
  bfd_no_swap
}}
bfd_instance peer {{
  source_ip {own}
  neighbor_ip {peer}
  min_rx {interval_ms:g}
  min_tx {interval_ms:g}
  multiplier 3
  vrrp
}}
"""
TRACK_BFD = """
  sync_group_tracking_weight
  track_bfd {{
    peer weight {weight} reverse
  }}"""
SNAT_RULES = """table ip keepalived_nat {{
  chain out {{
    type nat hook postrouting priority srcnat
    oifname "wan0" ip saddr 192.0.2.0/24 snat to {vip}
  }}
}}
"""
SYSCTLS = {
    "ip_forward": 1,
    "conf/all/rp_filter": 0,
    "conf/default/rp_filter": 0,
    "conf/all/arp_ignore": 1,
}

FIREWALL_RULES = f"""table ip gateway {{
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
"""Limits a connection to two events instead of one per state. FTP needs all events for its
offsets.
"""
NOTIFY_SCRIPT = """#!/bin/sh
# keepalived passes GROUP, the group's name and the new state.
{first}
case $3 in
  MASTER) set -- {master} ;;
  *) set -- {backup} ;;
esac
for request; do {conntrackd} $request; done
"""


class Replicator(Protocol):
    """A conntrack replication daemon that runs on both gateways of a `SyncTestbed`; gw1 owns the
    flows.

    The owner's daemon is pinned to the first CPU and the replica's to the second.
    """

    name: str

    def start(self) -> None:
        """Start both daemons. The conntrack tables must be empty."""

    def stop(self) -> None:
        """Kill both daemons and flush both conntrack tables."""

    def owner_pid(self) -> int:
        """Return the pid of the daemon that sends the flows."""

    def replica_pid(self) -> int:
        """Return the pid of the daemon that receives the flows."""

    def is_done(self, flows: int) -> bool:
        """Return True if the daemons report that `flows` flows are replicated."""

    def describe_losses(self) -> str:
        """Describe the losses and overruns since the start; return "" if there were none."""


class SyncdPair:
    """hafw-syncd on both gateways, as a `Replicator`."""

    name = "hafw"

    def __init__(self, spaces: SyncTestbed, cpus: tuple[int, int] | None) -> None:
        self._testbed = spaces
        if cpus is not None:
            for node, cpu in zip(spaces.nodes, cpus, strict=True):
                node.cpu = cpu

    def start(self) -> None:
        """Start hafw-syncd on both gateways and wait until they are synced."""
        self._testbed.start()

    def stop(self) -> None:
        """Kill both daemons and flush both conntrack tables."""
        for node in self._testbed.nodes:
            node.stop(signal.SIGKILL)
        flush_conntrack(*(node.space for node in self._testbed.nodes))

    def owner_pid(self) -> int:
        """The process id of the hafw-syncd that sends the flows."""
        return self._testbed[1].pid

    def replica_pid(self) -> int:
        """The process id of the hafw-syncd that receives the flows."""
        return self._testbed[2].pid

    def is_done(self, flows: int) -> bool:
        """Return True if both daemons count `flows` flows and the replica is synced."""
        owner, replica = (node.status().groups[0] for node in self._testbed.nodes)
        return owner.owned == replica.replicas == flows and replica.synced

    def describe_losses(self) -> str:
        """Describe the non-zero counters of lost events, datagrams and replicas."""
        running = [node for node in self._testbed.nodes if node.process is not None]
        found = {
            name: count
            for name in ("event_overruns", "replicas_refused", "holes", "passes_failed")
            if (count := sum(node.counter(name) for node in running))
        }
        return ", ".join(f"{name} {count}" for name, count in found.items())


class ConntrackdPair:
    """conntrackd on both gateways in mode FTFW or NOTRACK, as a `Replicator` tuned for speed.

    It uses one link, because it cannot use more. It injects entries directly
    (DisableExternalCache) and has no internal cache in NOTRACK mode. Its socket buffers are as
    large as those of hafw-syncd, its hash is sized for the flows, and it does not log.
    """

    def __init__(
        self, spaces: SyncTestbed, cpus: tuple[int, int] | None, *, mode: str, program: Path,
        flows: int,
    ) -> None:  # fmt: skip
        self.name = f"conntrackd {mode}"
        self._testbed = spaces
        self._cpus = cpus or (None, None)
        self._program = program
        self._files: list[Path] = []
        self._daemons: list[subprocess.Popen[bytes]] = []
        extra = "DisableInternalCache yes" if mode == "NOTRACK" else "ResendQueueSize 262144"
        for number in (1, 2):
            file = spaces.folder / f"conntrackd-{mode}-{number}.conf"
            config = CONNTRACKD_CONFIG.format(
                mode=mode, mode_options=f"DisableExternalCache yes\n    {extra}", sync_options="",
                address=f"203.0.113.{number}", ignored="127.0.0.1", stem=file.with_suffix(""),
                hash_size=max(1024, flows // 4), hash_limit=max(65536, flows * 2),
                buffer_bytes=64 << 20, buffer_bytes_max=256 << 20,
                logging="LogFile no\n  Syslog no",
            )  # fmt: skip
            file.write_text(config)
            self._files.append(file)

    def start(self) -> None:
        """Start conntrackd on both gateways and wait until both answer."""
        for index, (node, file) in enumerate(zip(self._testbed.nodes, self._files, strict=True)):
            argv = [*nsenter(node.space, self._cpus[index]), str(self._program)]
            with (self._testbed.folder / f"conntrackd{index}.log").open("wb") as log:
                daemon = subprocess.Popen([*argv, "-C", str(file)], stdout=log, stderr=log)
            self._daemons.append(daemon)
        wait_for(self._describe_start, lambda: all(self._stats(n) for n in (1, 2)), START_S)
        time.sleep(SETTLE_S)

    def stop(self) -> None:
        """Kill both daemons and flush both conntrack tables."""
        for daemon in self._daemons:
            daemon.kill()
            daemon.wait(START_S)
        self._daemons.clear()
        for file in self._files:
            for suffix in (".lock", ".ctl"):
                file.with_suffix(suffix).unlink(missing_ok=True)
        flush_conntrack(*(node.space for node in self._testbed.nodes))

    def owner_pid(self) -> int:
        """The process id of the conntrackd that sends the flows."""
        return self._daemons[0].pid

    def replica_pid(self) -> int:
        """The process id of the conntrackd that receives the flows."""
        return self._daemons[1].pid

    def is_done(self, flows: int) -> bool:
        """Return True, because only the conntrack tables show conntrackd's progress."""
        return True

    def describe_losses(self) -> str:
        """Describe the overruns, losses and failed injections that `conntrackd -s` counts."""
        found = []
        for number in (1, 2):
            for topic, pattern in _LOSSES:
                match = re.search(pattern, self._stats(number, *topic))
                if match and int(match[1]):
                    found.append(f"gw{number}: {match[0].split(':')[0]} {match[1]}")
        return ", ".join(found)

    def _stats(self, number: int, *topic: str) -> str:
        """Return the output of `conntrackd -s` on gateway `number`, or "" if the daemon does not
        answer.
        """
        command = [str(self._program), "-C", str(self._files[number - 1]), "-s", *topic]
        done = run_with_idle_timeout(command, START_S)
        return done.stdout if done.returncode == 0 else ""

    def _describe_start(self) -> str:
        """Describe the awaited start of conntrackd for a timeout error, with the end of its
        logs.
        """
        logs = sorted(self._testbed.folder.glob("conntrackd*.log"))
        return "conntrackd to start: " + " ".join(log.read_text()[-200:] for log in logs)


def find_program(name: str) -> Path:
    """Return the path of keepalived or conntrackd. Raise StateError if the program is missing.

    `make install` unpacks their Debian packages next to this Python, because installing them
    would start daemons. That copy is preferred to an installed one."""
    unpacked = Path(sys.prefix, name, "usr/sbin", name)
    found = unpacked if unpacked.exists() else shutil.which(name, path="/usr/sbin:/usr/local/sbin")
    if found is None:
        raise StateError(f"{name} is missing: run `make install`, or leave it out of the run")
    return Path(found)


def require_conntrackd() -> Path:
    """Return the path of the conntrackd program. Raise StateError if it is missing."""
    return find_program("conntrackd")


@dataclass(frozen=True, slots=True)
class SystemSpec:
    """A system to run in the lab: keepalived if it has `advert_ms`, and otherwise hafw."""

    name: str
    timers: tuple[int, int] | None = None
    """hafw's heartbeat_ms and lease_ms. Without them, the lease tunes itself."""
    advert_ms: float | None = None
    down_adverts: int = 3
    """The advert intervals that a BACKUP waits besides its skew time. VRRP prescribes three."""
    priority: int = 254
    """The VRRP priority of gw1. That of gw2 is one less."""
    bfd_ms: float | None = None
    """The interval of BFD between the keepalived nodes, if they use it."""
    is_office: bool = False
    """Whether hafw runs in the lab of `OFFICE_FILE`."""
    own_mac: bool = False
    """Whether the office uses `own_mac`, behind ports that pass no other MAC."""
    settings: str = ""
    """Further lines for the cluster.yaml of the default lab."""
    routing: Routing | None = None
    """The routing daemons of the gateways and the routers, if hafw runs in the routed lab."""

    @property
    def is_hafw(self) -> bool:
        """True for hafw, and False for keepalived."""
        return self.advert_ms is None

    @property
    def is_tuned(self) -> bool:
        """True for hafw with a lease that tunes itself."""
        return self.is_hafw and self.timers is None

    @property
    def timers_text(self) -> str:
        """The timers as text for a table: heartbeat/lease, or the adverts that a BACKUP awaits."""
        if self.timers is not None:
            return f"{self.timers[0]}/{self.timers[1]}"
        if self.advert_ms is None:
            return "tuned"
        adverts = f"{self.down_adverts}x{self.advert_ms:g}"
        return f"{adverts}, BFD 3x{self.bfd_ms:g}" if self.bfd_ms else adverts

    @property
    def period_ms(self) -> float:
        """The heartbeat or advert interval. For a tuned lease, a time of many heartbeats."""
        if self.timers is not None:
            return self.timers[0]
        return self.advert_ms or FIRST_LEASE_MS

    @property
    def floor_ms(self) -> float:
        """The time from the last heartbeat to a takeover: the first lease, or adverts and skew."""
        if self.advert_ms is None:
            return self.timers[1] if self.timers else FIRST_LEASE_MS
        skew = (256 - (self.priority - 1)) / 256
        return self.advert_ms * (self.down_adverts + skew)


SYSTEMS = {
    spec.name: spec
    for spec in (
        SystemSpec("hafw-default"),
        SystemSpec("hafw-fixed", timers=(20, 100)),
        SystemSpec("hafw-office", timers=(20, 100), is_office=True),
        SystemSpec("hafw-office-own-mac", timers=(20, 100), is_office=True, own_mac=True),
        SystemSpec("hafw-bird", timers=(20, 100), routing=Routing("bird")),
        SystemSpec("hafw-frr", timers=(20, 100), routing=Routing("frr")),
        SystemSpec("hafw-frr-bird", timers=(20, 100), routing=Routing("frr", on_routers="bird")),
        SystemSpec("keepalived-1s", advert_ms=1000),
        SystemSpec("keepalived-100ms", advert_ms=100),
        SystemSpec("keepalived-10ms", advert_ms=10),
        SystemSpec("keepalived-short", advert_ms=10, down_adverts=2),
        SystemSpec("keepalived-bfd", advert_ms=10, down_adverts=1, priority=128, bfd_ms=3),
    )
}


@dataclass(frozen=True, slots=True)
class ClusterFindings:
    """The takeovers, split-brain time and problems that a cluster showed since it was last asked.

    For keepalived only `takeovers` is known.
    """

    takeovers: int
    dual_ms: float = 0.0
    possible_ms: float = 0.0
    problem: str = ""


class FailoverCluster(Protocol):
    """A failover system that runs in the lab: hafw or keepalived."""

    lab: Lab
    kinds: frozenset[str]
    """The kinds of probe flows that must survive a failover."""

    def holders(self) -> list[str]:
        """Return the gateways that currently hold the VIP."""

    def health_problem(self) -> str:
        """Describe why the cluster is not ready for another fault, or return "" if it is
        healthy.
        """

    def take_findings(self) -> ClusterFindings:
        """Return the takeovers and split-brain time since the previous call."""


def wait_healthy(cluster: FailoverCluster, poll_s: float = 0.02) -> None:
    """Wait until a cluster is ready for another fault. Raise StateError on timeout."""
    wait_for(
        lambda: f"a healthy cluster: {cluster.health_problem()}",
        lambda: not cluster.health_problem(),
        HEALTHY_BOUND_S,
        poll_s=poll_s,
    )


def wait_takeover(cluster: FailoverCluster, node: str, timeout_s: float, poll_s: float) -> None:
    """Wait until a gateway other than `node` holds the VIP. Raise StateError on timeout."""
    what = f"a takeover from {node}"
    wait_for(what, lambda: bool({*cluster.holders()} - {node}), timeout_s, poll_s=poll_s)


PASSING = (NoStandIn.NOT_READY, NoStandIn.NO_ANSWER, NoStandIn.NO_VOTES, NoStandIn.INSPECTION)
"""The obstacles to a stand-in that end soon after a node's start or return."""


def lease_length(lab: Lab, node: str) -> LeaseLengthStatus:
    """Return the lease in force as a node sees it. Raise StateError if it does not answer."""
    length = LocalClient(lab.paths(node)).ask_lease_length(READY_BOUND_S)
    if isinstance(length, Unavailable):
        raise StateError(f"{node}: {length.reason}")
    return length


def is_settled(length: LeaseLengthStatus) -> bool:
    """Return True if neither the lease nor the wait of a stand-in is going to get shorter."""
    is_wait_settled = length.is_wait_settled or length.no_stand_in not in (None, *PASSING)
    return is_wait_settled and length.limit not in (LeaseLimit.SHORTENING, LeaseLimit.NOT_AT_REST)


def wait_settled(lab: Lab, say: Progress) -> None:
    """Wait until the lease has settled, but no longer than `TUNING_BOUND_S`."""
    say("waiting for the lease to settle")
    end = time.monotonic() + TUNING_BOUND_S
    while time.monotonic() < end:
        if all(is_settled(lease_length(lab, node)) for node in lab.gateways):
            return
        time.sleep(TUNING_POLL_S)


def wait_prepared(lab: Lab, node: str) -> int:
    """Return a holder's lease in ms once a BACKUP would stand in, or after `REST_BOUND_S`."""
    end = time.monotonic() + REST_BOUND_S
    while True:
        length = lease_length(lab, node)
        if length.no_stand_in not in PASSING or time.monotonic() >= end:
            return length.lease_ms
        time.sleep(0.05)


class HafwCluster:
    """hafw in a running lab, as a `FailoverCluster` whose gates are watched for split brain."""

    kinds = frozenset({"snat udp", "snat tcp-echo"})

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self._observer = ClusterObserver(lab)
        self._gate_checker = GateChecker(lab.config_file, DRILL_GROUP)

    def close(self) -> None:
        """Stop the gate checker."""
        self._gate_checker.close()

    def holders(self) -> list[str]:
        """Return the gateways whose gates are open."""
        return self._observer.open_gateways()

    def health_problem(self) -> str:
        """Describe why the cluster is not ready and synced, or return "" if it is."""
        found = not_ready(self.lab.config, with_sync=True) or self._observer.nonvoting_nodes()
        return "; ".join(found)

    def take_findings(self) -> ClusterFindings:
        """Return the takeovers and split-brain time that the gates showed since the last call."""
        record = self._gate_checker.take()
        gates = record.verdict(())
        lax = [r for r in self._observer.strict("now") if r.tcp_loose or r.tcp_be_liberal]
        spans = [
            open_spans(record.changes(node), record.deadlines.end_ns, "announce")[1]
            for node in self.lab.gateways
        ]
        return ClusterFindings(
            # The first span belongs to the initial holder and is no takeover.
            takeovers=max(sum(map(len, spans)) - 1, 0),
            dual_ms=gates.dual_ms,
            possible_ms=gates.possible_ms,
            problem=gates.problem or ("TCP is not strict" if lax else ""),
        )


class BgpCluster(HafwCluster):
    """hafw between routers that learn their routes by BGP."""

    def health_problem(self) -> str:
        """Describe why the cluster or its routes have not settled, or return "" if they have."""
        holders = self.holders()
        for gateway in self.lab.gateways:
            metrics = set(bgp.announced_metrics(gateway).values())
            if gateway not in holders and metrics != {STANDBY_METRIC}:
                return f"{gateway} does not announce the metric of a BACKUP yet"
        unsettled = bgp.not_ready(self.lab.routing.router_kind, self.lab.config)
        return "; ".join(unsettled) or super().health_problem()


class Keepalived:
    """keepalived on gw1 and gw2, as a `FailoverCluster` configured for its fastest failover.

    - One VRRPv3 instance per segment, in one sync group, so that all segments move together.
    - `use_vmac`, so that hosts need not learn a new MAC. Each advert updates the switch.
    - By default the priorities 254 and 253, which give the shortest skew (RFC 9568, 6.1).
    - Five gratuitous ARPs at a takeover, and `nopreempt`.
    - Real-time priority 50 and locked memory. `vrrp_rlimit_rttime` is 1 s, because with the
      default of 10 ms the kernel kills keepalived on a busy machine.

    BFD cannot make a node MASTER. It can only put a node into FAULT or change its priority, and
    the BACKUP still waits for its adverts. So both nodes have the lowest priorities while BFD is
    up, which adds almost an interval of skew time. They lose part of it when BFD goes down.

    keepalived does not replicate flows, so only the UDP flow is measured.
    """

    kinds = frozenset({"snat udp"})
    rules = SNAT_RULES.format(vip=WAN_VIP)
    scripts = ""
    """The `vrrp_script` blocks of keepalived.conf."""

    def __init__(self, lab: Lab, spec: SystemSpec, folder: Path) -> None:
        self.lab = lab
        self._spec = spec
        self._command = keepalived_command()
        self._directory = folder
        self._daemons: list[subprocess.Popen[bytes]] = []
        self._since_ns = now_ns()
        self._last: list[str] = []
        self._masters = 0

    def prepare(self, node: str) -> str:
        """Start any companion daemon on a node, and return an extra line for keepalived's sync
        group.
        """
        return ""

    def start(self) -> None:
        """Configure both nodes, start keepalived and wait for one MASTER. Raise StateError on
        timeout.
        """
        for node in self.lab.gateways:
            self.start_node(node)
        wait_healthy(self, poll_s=0.05)
        self.take_findings()

    def start_node(self, node: str) -> subprocess.Popen[bytes]:
        """Configure one node and start its daemons. Return the process of keepalived."""
        call_in(namespace_of(node), _enable_routing)
        load_nft(namespace_of(node), self.rules)
        priority = self._spec.priority - self.lab.gateways.index(node)
        config = keepalived_config(node, priority, self._spec, self.prepare(node))
        file = self._directory / f"{node}.conf"
        file.write_text(self.scripts + self._bfd_config(node) + config)
        kinds = ["pid", "vrrp_pid", "bfd_pid"]  # keepalived 2.3 locks the last even without BFD.
        pids = [f"--{kind}={self._directory}/{node}.{kind}" for kind in kinds]
        # Without a syslog daemon, each message would wait for the machine's console.
        words = ["--dont-fork", "--log-console", "--no-syslog", "--vrrp", *pids]
        with self._log(node).open("ab") as log:
            daemon = self.lab.spawn(
                node, [*self._command, *words, f"--use-file={file}"],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self._daemons.append(daemon)
        return daemon

    def _bfd_config(self, node: str) -> str:
        """Return the part of keepalived.conf for a BFD session over the first link, if any."""
        if not self._spec.bfd_ms:
            return ""
        nodes = self.lab.config.nodes
        addresses = {name: nodes[name].links["sync0"].address.ip for name in self.lab.gateways}
        own = addresses.pop(node)
        (peer,) = addresses.values()
        return BFD_CONFIG.format(own=own, peer=peer, interval_ms=self._spec.bfd_ms)

    def _is_bfd_up(self, node: str) -> bool:
        """Return True if a node's VRRP process last logged that the BFD session is up."""
        log = self._log(node).read_text()
        return log.rpartition("Tracked BFD instance peer is ")[2].startswith("UP")

    def close(self) -> None:
        """Stop all daemons, and kill those that do not exit in time."""
        for daemon in self._daemons:
            daemon.terminate()
        for daemon in self._daemons:
            try:
                daemon.wait(STOP_S)
            except subprocess.TimeoutExpired:
                daemon.kill()
                daemon.wait()

    def holders(self) -> list[str]:
        """Return the gateways that have the LAN VIP configured."""
        return [node for node in self.lab.gateways if call_in(namespace_of(node), _has_lan_vip)]

    def health_problem(self) -> str:
        """Describe why the pair has no stable MASTER, or return "" if it has. Raise StateError if
        a daemon exited.

        The same node must have been the only MASTER for a moment. By then the other node has
        received an advert, and its timer is running.
        """
        if dead := [d.pid for d in self._daemons if d.poll() is not None]:
            tails = [self._log(node).read_text()[-200:] for node in self.lab.gateways]
            words = " ".join(" ".join(tails).split())
            raise StateError(f"{len(dead)} of {len(self._daemons)} daemons exited: {words}")
        found = self.holders()
        if found != self._last or len(found) != 1:
            self._last = found
            self._since_ns = now_ns()
        if len(found) != 1:
            return f"the VIP is on {' and '.join(found) or 'no node'}"
        if self._spec.bfd_ms and not all(map(self._is_bfd_up, self.lab.gateways)):
            self._since_ns = now_ns()
            return "BFD is down"
        quiet = now_ns() - self._since_ns > SETTLED_NS
        return "" if quiet else f"{found[0]} has only just become MASTER"

    def take_findings(self) -> ClusterFindings:
        """Return the number of transitions to MASTER since the last call."""
        count = sum(count_masters(self._log(node).read_text()) for node in self.lab.gateways)
        new = count - self._masters
        self._masters = count
        return ClusterFindings(takeovers=new)

    def restarts(self) -> int:
        """Count how often keepalived respawned a VRRP process that had died."""
        return sum(self._log(node).read_text().count("Respawning") for node in self.lab.gateways)

    def _log(self, node: str) -> Path:
        """Return the path of keepalived's log on a node."""
        return self._directory / f"{node}.log"


def require_no_lab() -> None:
    """Raise RefusedError if a lab is up."""
    if Lab().exists():
        raise RefusedError(
            "a lab is already up, but each system is measured in a new one; "
            "run `hafwctl lab down` first"
        )


@contextmanager
def running_cluster(
    spec: SystemSpec, say: Progress, keepalived: type[Keepalived] = Keepalived
) -> Iterator[FailoverCluster]:
    """Build a lab that runs one system, yield its cluster, and remove the lab afterwards.

    `keepalived` is the setup to use if `spec` is not hafw. Raise RefusedError if a lab is up.
    No connection is picked up, so that only a replica can save one.
    """
    require_no_lab()
    with pickup(allowed=False), _started_cluster(spec, say, keepalived) as cluster:
        yield cluster


@contextmanager
def _started_cluster(
    spec: SystemSpec, say: Progress, keepalived: type[Keepalived]
) -> Iterator[FailoverCluster]:
    """Build the lab of `running_cluster`."""
    if spec.is_office:
        with _running_office(spec, say) as office, closing(HafwCluster(office)) as cluster:
            yield cluster
        return
    heartbeat_ms, lease_ms = spec.timers or (None, None)
    if spec.routing is not None:
        lab = Lab(routed_config_file())
        with (
            lab_for_drills(
                lab, say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms, routing=spec.routing
            ),
            closing(BgpCluster(lab)) as routed_cluster,
        ):
            yield routed_cluster
        return
    if spec.is_hafw:
        with (
            lab_with_settings(spec.settings) as lab,
            lab_for_drills(lab, say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms),
            closing(HafwCluster(lab)) as cluster,
        ):
            if spec.is_tuned:
                wait_settled(lab, say)
            yield cluster
        return
    say("building the lab's network")
    lab = Lab()
    lab.up(bare=True)
    try:
        with (
            scratch_directory() as directory,
            closing(keepalived(lab, spec, directory)) as pair,
        ):
            pair.start()
            yield pair
    finally:
        lab.heal_all()
        lab.down()
        lab.close()


@contextmanager
def lab_with_settings(settings: str) -> Iterator[Lab]:
    """Yield the default lab, not yet up, with further lines in its cluster.yaml."""
    if not settings:
        yield Lab()
        return
    with scratch_directory() as directory:
        file = directory / "cluster.yaml"
        file.write_text(default_config_file().read_text() + settings)
        shutil.copy(default_config_file().with_name("policy.yaml"), directory)
        yield Lab(file)


@contextmanager
def _running_office(spec: SystemSpec, say: Progress) -> Iterator[Lab]:
    """Build the small office's lab, yield it when it is ready, and remove it afterwards."""
    assert spec.timers is not None
    heartbeat_ms, lease_ms = spec.timers
    mode = "    own_mac: [lan, wan]\n" if spec.own_mac else ""
    with scratch_directory() as directory:
        file = directory / "cluster.yaml"
        file.write_text(OFFICE_FILE.read_text() + mode)
        shutil.copy(OFFICE_FILE.with_name("policy.yaml"), directory)
        with lab_for_drills(Lab(file), say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms) as lab:
            route_to_provider(lab)
            filter_macs(lab.topology, lab.gateways if spec.own_mac else ())
            yield lab


def route_to_provider(lab: Lab) -> None:
    """Give the small office's gateways their route to the provider's network."""
    commands = ("-4 route replace 198.51.100.0/24 dev wan0",)
    for gateway in lab.gateways:
        set_routes(Host(gateway, (), commands=commands))


def keepalived_config(node: str, priority: int, spec: SystemSpec, notify: str = "") -> str:
    """Return the text of keepalived.conf for one node, without its BFD session."""
    assert spec.advert_ms is not None
    advert_s = spec.advert_ms / 1000
    instances = "".join(
        VRRP_INSTANCE.format(segment=segment, priority=priority, advert_s=advert_s, vip=vip)
        for segment, vip in (("lan", LAN_VIP), ("wan", WAN_VIP))
    )
    if spec.bfd_ms:
        notify += TRACK_BFD.format(weight=spec.priority - 2)
    return KEEPALIVED_CONFIG.format(
        node=node, instances=instances, notify=notify, down_adverts=spec.down_adverts
    )


def count_masters(log: str) -> int:
    """Count the transitions of the LAN instance to MASTER in a keepalived log."""
    return len(re.findall(r"\(lan\) Entering MASTER STATE", log))


def find_keepalived() -> Path:
    """Return the path of the keepalived program. Raise StateError if it is missing."""
    return find_program("keepalived")


def keepalived_command() -> list[str]:
    """Return the command that runs the newest keepalived at hand, with its own libraries."""
    program = NEWEST_DEBIAN / "usr/sbin/keepalived"
    if program.exists():
        loader = next(NEWEST_DEBIAN.glob("usr/lib/*-linux-gnu/ld-linux-*"))
        return [str(loader), "--library-path", str(loader.parent), str(program)]
    program = find_keepalived()
    return ["env", f"LD_LIBRARY_PATH={library_path(program)}", str(program)]


def library_path(program: Path) -> str:
    """Return the LD_LIBRARY_PATH for a program from an unpacked Debian package, or "" for an
    installed one.
    """
    root = program.parents[2]
    return ":".join(map(str, sorted(root.glob("**/*-linux-gnu")))) if root != Path("/") else ""


def _enable_routing() -> None:
    """Set the sysctls that a keepalived gateway needs in the current namespace."""
    for key, value in SYSCTLS.items():
        Path("/proc/sys/net/ipv4", key).write_text(str(value))


def _has_lan_vip() -> bool:
    """Return True if the current namespace has the LAN VIP, which is tested by binding to it."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((LAN_VIP, 0))
        except OSError:
            return False
    return True


class KeepalivedWithConntrackd(Keepalived):
    """keepalived with conntrackd in its default setup, as a stateful firewall with the lab's
    policy.

    conntrackd runs in FTFW mode over one link and keeps the peer's flows in its external cache. A
    new MASTER commits that cache, resyncs with the kernel and sends all flows. A new BACKUP
    schedules a purge and requests all flows (conntrackd(8)). `TCPWindowTracking` is off, as
    shipped, so the windows of flows that were taken over are never checked again.

    The ruleset drops invalid packets silently, so a packet that arrives before its state is
    retransmitted and not reset.
    """

    rules = FIREWALL_RULES
    mode = options = first = ""
    as_master = "-c -f -R -B"
    as_backup = "-t -n"

    def __init__(self, lab: Lab, spec: SystemSpec, folder: Path) -> None:
        super().__init__(lab, spec, folder)
        self.conntrackd_pids: dict[str, int] = {}

    def prepare(self, node: str) -> str:
        """Start conntrackd on a node, and return the keepalived line that calls its notify
        script.
        """
        call_in(namespace_of(node), _set_firewall_sysctls)
        stem = self._directory / f"{node}-conntrackd"
        file, log, script = (stem.with_suffix(end) for end in (".conf", ".log", ".sh"))
        address = self.lab.config.nodes[node].links["sync0"].address.ip
        config = CONNTRACKD_CONFIG.format(
            mode="FTFW", mode_options=self.mode, sync_options=self.options, address=address,
            ignored="203.0.113.0/24", stem=stem, hash_size=32768, hash_limit=524288,
            buffer_bytes=8 << 20, buffer_bytes_max=64 << 20, logging="",
        )  # fmt: skip
        file.write_text(config)
        argv = [str(require_conntrackd()), "-C", str(file)]
        with log.open("wb") as out:
            daemon = self.lab.spawn(node, argv, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        self._daemons.append(daemon)
        self.conntrackd_pids[node] = daemon.pid

        def answers() -> bool:
            asked = run_with_idle_timeout([*self.lab.nsenter(node), *argv, "-s"], READY_BOUND_S)
            return asked.returncode == 0

        wait_until(READY_BOUND_S, lambda: daemon.poll() is not None or answers(), poll_s=0.05)
        if not answers():
            raise StateError(f"conntrackd did not start: {log.read_text()[-300:]}")
        # conntrackd gives itself a real-time priority above keepalived, but here both nodes share
        # the CPUs.
        os.sched_setscheduler(daemon.pid, os.SCHED_OTHER, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, daemon.pid, CONNTRACKD_NICE)
        client = shlex.join([*self.lab.nsenter(node), *argv])
        script.write_text(
            NOTIFY_SCRIPT.format(
                first=self.first, master=self.as_master, backup=self.as_backup, conntrackd=client
            )
        )
        return f'notify "{Path("/bin/sh").resolve()} {script}" root'


class KeepalivedWithTunedConntrackd(KeepalivedWithConntrackd):
    """keepalived with conntrackd tuned to inject flows and expectations directly, with fewer
    events.

    There is nothing to commit, and a purge would delete the replicas. The notify script acts only
    on a state that has lasted, because sending the table can delay adverts and cause another
    transition.
    """

    rules = FIREWALL_RULES + FEW_EVENTS
    mode = "DisableExternalCache yes"
    options = "Options { ExpectationSync on }"
    first = 'echo $$ >"$0.last"; sleep 0.5; [ "$(cat "$0.last")" = $$ ] || exit 0'
    as_master = "-R -B"
    as_backup = "-n"


class KeepalivedWithAllEvents(KeepalivedWithTunedConntrackd):
    """The tuned pair without `FEW_EVENTS`, so that it replicates unanswered flows as hafw does."""

    rules = FIREWALL_RULES


def _set_firewall_sysctls() -> None:
    """Make TCP tracking strict in the current namespace, and keep the VIP out of ARP requests."""
    # Otherwise a node sends ARP requests from the VIP, and its neighbours learn the node's own
    # MAC.
    Path("/proc/sys/net/ipv4/conf/all/arp_announce").write_text("2")
    for name in ("nf_conntrack_tcp_loose", "nf_conntrack_tcp_be_liberal"):
        (STRICT_SYSCTLS / name).write_text("0")
