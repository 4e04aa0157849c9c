"""The sites of bench-bad-days: either system in a lab, with the standing faults and the events."""

from __future__ import annotations

import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hafw.base.ipc.messages import LeasedStatus
from hafw.lab.config_files import default_config_file
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.drills.machine_faults import MachineFaults
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.namespaces import SWITCH, kill_all_in, namespace_of
from hafw.lab.probes.loop import now_ns
from hafw.lab.switch import fault_commands
from hafw.lab.topology import port_name
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.bench.bad_days_report import NODE_OFF_FAULTS, BadDaysSetup, Trial
from tests.bench.harness import (
    lab_from_files,
    load_nft,
    run_command,
    scratch_directory,
    wait_for,
)
from tests.bench.systems import (
    READY_BOUND_S,
    KeepalivedWithTunedConntrackd,
    SystemSpec,
    require_no_lab,
    running_cluster,
)

WITNESS = "wit"
ROUTER = "198.51.100.10"
"""The gateways' default router, which is also the host that keepalived pings."""
SYNC_LINKS = ("sync0", "sync1")
OFF_S = 1.0
CUT_OFF_S = 2.0
LOSS_PERCENT = 20
NOTICE_S = {"sync-cut": 2.0, "backup-port-dead": 5.0}
"""The time that either system gets to notice a fault and to adapt to it."""
BOOT_BOUND_S = 15.0
POLL_S = 0.1


class BadDaySite(ABC):
    """A running lab with one system. `active` and `backup` are the gateways' initial roles."""

    def __init__(self, lab: Lab, active: str) -> None:
        self.lab = lab
        self.active = active
        self.backup = next(node for node in lab.gateways if node != active)
        self.cut_off_ns = range(0)
        """The period in which the event kept the first ACTIVE gateway running, but cut off."""
        self._absent: list[str] = []

    @abstractmethod
    def _shut_down(self, node: str) -> None:
        """Stop a node's daemons in an orderly way, as its init system would."""

    @abstractmethod
    def _boot(self, node: str) -> None:
        """Start a node's daemons, and wait until they can affect the other nodes."""

    def add_fault(self, fault: str) -> None:
        """Inject a standing fault, which also outlasts reboots."""
        sync_ports = [port_name(self.backup, link) for link in SYNC_LINKS]
        switch = namespace_of(SWITCH)
        match fault:
            case "witness-off" | "backup-off":
                node = WITNESS if fault == "witness-off" else self.backup
                self._power_off(node)
                self._absent.append(node)
            case "sync-lossy":
                load_nft(switch, _random_loss_rules(sync_ports))
            case "sync-cut":
                load_nft(switch, fault_commands("standing", sync_ports))
            case "backup-port-dead":
                load_nft(switch, fault_commands("standing", [port_name(self.backup, "wan0")]))
            case _:
                assert fault == "none", fault
        time.sleep(NOTICE_S.get(fault, 0))

    def run_event(self, event: str) -> None:
        """Carry out an event, and return when it is over."""
        match event:
            case "active-reboot" | "backup-reboot":
                node = self.active if event == "active-reboot" else self.backup
                self._shut_down(node)
                self._power_cycle(node)
            case "witness-crash":
                self._power_cycle(WITNESS)
            case "active-cut-off":
                cut_ns = self.lab.silence(self.active)
                time.sleep(CUT_OFF_S)
                self.cut_off_ns = range(cut_ns, self.lab.heal(self.active))
            case "active-dies":
                cut_ns = now_ns()
                self._power_off(self.active)
                self.cut_off_ns = range(cut_ns, now_ns())
            case _:
                assert event == "late-repair", event
                self.run_event("active-dies")
                self._power_on(self._absent.pop())

    def _power_off(self, node: str) -> None:
        """Cut a node's power."""
        self.lab.silence(node)
        self.lab.power_off(node)

    def _power_on(self, node: str) -> None:
        """Restore a node's power, and wait for its boot."""
        self.lab.heal(node)
        self._boot(node)

    def _power_cycle(self, node: str) -> None:
        """Switch a node off, and on again after a pause."""
        self._power_off(node)
        time.sleep(OFF_S)
        self._power_on(node)


def _random_loss_rules(ports: list[str]) -> str:
    """Return nft rules that drop a share of the frames on switch ports, in both directions."""
    devices = ", ".join(f'"{port}"' for port in ports)
    lines = ["add table netdev loss"]
    for hook in ("ingress", "egress"):
        chain = f"netdev loss on_{hook}"
        base = f"type filter hook {hook} devices = {{ {devices} }} priority 0"
        lines += [
            f"add chain {chain} {{ {base}; }}",
            f"add rule {chain} numgen random mod 100 < {LOSS_PERCENT} drop",
        ]
    return "\n".join(lines) + "\n"


class HafwSite(BadDaySite):
    """Two hafw gateways and a witness."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab, ClusterObserver(lab).holder().node)
        self._machines = MachineFaults(lab)
        # The holder comes first, because it would give way to a gateway with more routes.
        for node in (self.active, self.backup):
            run_command("ip", "-n", namespace_of(node), "route", "add", "default", "via", ROUTER)
        lab.wait_ready(READY_BOUND_S)

    def add_fault(self, fault: str) -> None:
        """Inject a standing fault. If a node is off, wait until the others have reacted."""
        if fault == "disks-full":
            self._fill_disks()
        elif fault == "backup-read-only":
            self._make_read_only(self.backup)
        else:
            super().add_fault(fault)
        if fault in NODE_OFF_FAULTS and self.lab.config.quorum != "strict":
            wait_for("a pledged vote", self._has_sole_voter, READY_BOUND_S, poll_s=POLL_S)

    def _fill_disks(self) -> None:
        """Fill the state directories of all nodes."""
        for node in self.lab.config.nodes:
            self._machines.shrink_disk(node)
        self.lab.wait_ready(READY_BOUND_S)
        for node in self.lab.config.nodes:
            self._machines.fill_disk(node)

    def _make_read_only(self, node: str) -> None:
        """Make a node's state directory read-only. `Lab.down` removes the mount."""
        self._machines.shrink_disk(node)
        # hafw-raftd is restarting now, so no file is open for writing.
        run_command("mount", "-o", "remount,ro", str(self.lab.paths(node).lib))

    def _shut_down(self, node: str) -> None:
        """Send SIGTERM to hafwd, and wait until it has exited."""
        self.lab.hold(node)
        FaultInjector(self.lab).restart(node)
        wait_for(f"{node} to stop", lambda: "hafwd" not in self.lab.pids(node), READY_BOUND_S)

    def _boot(self, node: str) -> None:
        """Start hafwd, and wait for the end of the pause before the node's first vote."""

        def has_booted() -> bool:
            status = self._lease_status(node)
            return status is not None and status.now_ns >= status.votes_from_ns

        self.lab.release(node)
        wait_for(f"{node} to start", has_booted, BOOT_BOUND_S, poll_s=POLL_S)

    def _has_sole_voter(self) -> bool:
        """Return True if the ACTIVE gateway may continue alone."""
        status = self._lease_status(self.active)
        return status is not None and bool(status.sole_voter)

    def _lease_status(self, node: str) -> LeasedStatus | None:
        """Return the status of a node's hafw-leased, or None if it does not answer."""
        answer = LocalClient(self.lab.paths(node)).ask_leased()
        return None if isinstance(answer, Unavailable) else answer


class RebootableKeepalived(KeepalivedWithTunedConntrackd):
    """The tuned peer of bench-peers, prepared for reboots and for a dead port.

    conntrackd fetches the table when it starts. keepalived pings a host on the WAN, which is the
    counterpart of hafw's self-test.
    """

    rules = (
        f"flush ruleset\n{KeepalivedWithTunedConntrackd.rules}"
        "add rule ip gateway input icmp type echo-reply accept\n"
    )
    mode = f"{KeepalivedWithTunedConntrackd.mode}\n    StartupResync yes"
    scripts = """vrrp_script upstream {
  script "/usr/bin/ping -c 1 -W 0.5 198.51.100.10"
  user root
  interval 1
  fall 3
}
"""

    def __init__(self, lab: Lab, spec: SystemSpec, folder: Path) -> None:
        super().__init__(lab, spec, folder)
        self._keepalived: dict[str, subprocess.Popen[bytes]] = {}

    def prepare(self, node: str) -> str:
        """Start conntrackd on a node, and return the extra lines of keepalived's sync group."""
        return super().prepare(node) + "\n  track_script {\n    upstream\n  }"

    def start_node(self, node: str) -> subprocess.Popen[bytes]:
        """Start a node's daemons without the locks and logs of its previous boot."""
        for file in self._directory.glob(f"{node}[.-]*"):
            file.unlink()
        self._keepalived[node] = super().start_node(node)
        return self._keepalived[node]

    def stop_node(self, node: str) -> None:
        """Stop keepalived on a node. A MASTER resigns with an advertisement of priority 0."""
        daemon = self._keepalived[node]
        daemon.terminate()
        wait_for(f"{node} to stop", lambda: daemon.poll() is not None, READY_BOUND_S)

    def has_started(self, node: str) -> bool:
        """Return True if keepalived on a node has run the check that decides its first state."""
        return "VRRP_Script(upstream)" in self._log(node).read_text()


class PeerSite(BadDaySite):
    """Two gateways with keepalived and conntrackd. Nothing runs on the witness's machine."""

    def __init__(self, peer: RebootableKeepalived, spec: SystemSpec) -> None:
        super().__init__(peer.lab, peer.holders()[0])
        self._peer = peer
        self._spec = spec

    def _shut_down(self, node: str) -> None:
        """Stop keepalived, while conntrackd still replicates."""
        self._peer.stop_node(node)

    def _boot(self, node: str) -> None:
        """Start both daemons, and wait until keepalived could have become MASTER."""
        if node == WITNESS:
            return
        self._peer.start_node(node)
        wait_for(f"{node} to start", lambda: self._peer.has_started(node), BOOT_BOUND_S)
        time.sleep(self._spec.floor_ms / 1000)


def cluster_text(trial: Trial) -> str:
    """Return the lab's cluster.yaml for a trial, with the default settings."""
    text = default_config_file().read_text()
    if trial.system == "hafw-strict":
        text += "quorum: strict\n"
    elif trial.fault in NODE_OFF_FAULTS:
        text += "lease: {alone_after_s: 1}\n"  # The fault has stood for long.
    return text


@contextmanager
def running_site(trial: Trial, setup: BadDaysSetup) -> Iterator[BadDaySite]:
    """Yield a new, healthy site for a trial. Raise RefusedError if a lab is already up."""
    if trial.system == "peer":
        spec = SystemSpec("peer", advert_ms=setup.advert_ms)
        with running_cluster(spec, lambda _: None, RebootableKeepalived) as peer:
            assert isinstance(peer, RebootableKeepalived)
            yield PeerSite(peer, spec)
        return
    require_no_lab()
    with scratch_directory() as directory:
        policy = default_config_file().with_name("policy.yaml").read_text()
        files = {
            directory / "cluster.yaml": cluster_text(trial),
            directory / "policy.yaml": policy,
        }
        lab = lab_from_files(files)
        with lab_for_drills(
            lab, lambda _: None, heartbeat_ms=setup.heartbeat_ms, lease_ms=setup.lease_ms
        ):
            yield HafwSite(lab)
            # An orderly stop of every lab would add a minute to the benchmark.
            for node in lab.config.nodes:
                lab.hold(node)
            kill_all_in(lab.namespaces)
