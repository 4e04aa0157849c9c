"""Drills that kill or stop processes: power cut, freeze, kill and Raft."""

from __future__ import annotations

import time
from collections.abc import Callable

from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.steps import SMALL_LOSS_T, Takeover
from hafw.lab.probes.loop import now_ns
from hafw.lab.timeouts import wait_until

THAW_AFTER_S = 1.0
BACK_AFTER_S = 1.0
"""An absence of a second is a fault. After a shorter one, a self-tuning lease would grow."""
NOTICED_BOUND_S = 3.0
LEADER_BOUND_S = 10.0
"""How long to wait for a new Raft leader, or for the nodes to notice that there is none."""


def power_cut(conductor: Conductor, variant: str) -> None:
    """Cut the ACTIVE node off the network, require a failover, and bring the node back.

    Variant `restart` also destroys its processes and kernel state. Variant `heal` only reconnects
    it.
    """
    faults = conductor.faults
    cut: list[str] = []

    def act(active: str) -> int:
        cut.append(active)
        return faults.silence(active)

    active = conductor.observer.holder().node
    conductor.fault(f"power cut of {active}", act, takeover="must")
    if variant == "restart":
        faults.power_off(cut[0])
        faults.heal(cut[0])
        faults.start(cut[0])
    else:
        time.sleep(BACK_AFTER_S)
        faults.heal(cut[0])
    conductor.await_recovery()


def small_loss(conductor: Conductor, _variant: str) -> None:
    """Delete one replica on the BACKUP, and cut the ACTIVE node off before it is synced again.

    A routing daemon adds its own delay to every outage, so an ordinary power cut measures that
    delay first.

    The outage may then be 1 T longer than in that power cut. The takeover keeps its bound.
    """
    has_routing_daemon = conductor.lab.routing.kind != "static"
    if has_routing_daemon:
        power_cut(conductor, "heal")
    observer = conductor.observer
    faults = conductor.faults
    active = observer.holder().node
    backup = observer.others(active)[0]
    # A requirement belongs to a step, so the extra flow is opened in a step of its own.
    conductor.fault("one more flow", lambda _: now_ns(), takeover="never", hold_s=0)
    flows = conductor.expect_replica("before the power cut")

    def act(node: str) -> int:
        replicas = [entry for key, entry in observer.conntrack(backup).items() if key in flows]
        faults.delete_entries(backup, replicas)
        conductor.await_claim(
            f"{backup} is not synced", NOTICED_BOUND_S, lambda: not observer.is_synced(backup)
        )
        return faults.silence(node)

    conductor.fault(
        f"power cut of {active} while {backup} lacks a replica",
        act,
        takeover="must",
        within_t=SMALL_LOSS_T,
    )
    if has_routing_daemon:
        conductor.bound_outage_by_first_step()
    time.sleep(BACK_AFTER_S)
    faults.heal(active)
    conductor.await_recovery()


def freeze(conductor: Conductor, _variant: str) -> None:
    """Stop all processes of the ACTIVE node, require a failover, then resume them."""
    active = conductor.observer.holder().node
    conductor.fault(f"SIGSTOP of all of {active}", conductor.faults.freeze, takeover="must")
    time.sleep(THAW_AFTER_S)
    # If the resumed node opens its gate even briefly, that counts as a move.
    conductor.fault(
        f"SIGCONT of all of {active}", lambda _: conductor.faults.thaw(), takeover="never"
    )
    conductor.await_recovery()


def kill(conductor: Conductor, _variant: str) -> None:
    """Kill each daemon of each node in turn, and require that the flows survive.

    The ACTIVE node's hafw-leased restarts at once and may win the next epoch itself. A restarted
    hafw-syncd on that node requests a new epoch, and a restarted voter may make one necessary, but
    in these two cases the group must stay on its node.
    """
    lab = conductor.lab
    observer = conductor.observer
    witnesses = [n for n, node in lab.config.nodes.items() if node.role == "witness"]
    daemons = ["leased", "syncd", "raftd", "hafwd"]
    if not lab.config.sync.enabled:
        daemons.remove("syncd")

    def kill_one(role: str, find: Callable[[], str], daemon: str) -> None:
        node = find()
        old = lab.pids(node).get(daemon)
        takeover: Takeover = "never"
        if daemon == "leased":
            takeover = "anew" if role == "ACTIVE" else "stays"
        elif daemon == "syncd" and role == "ACTIVE":
            takeover = "stays"
        conductor.fault(
            f"SIGKILL of {daemon} on {node} ({role})",
            lambda _active: conductor.faults.kill(node, daemon),
            takeover=takeover,
        )
        conductor.await_recovery(lambda: lab.pids(node).get(daemon) not in (None, old))

    for daemon in daemons:
        kill_one("ACTIVE", lambda: observer.holder().node, daemon)
    for daemon in daemons:
        kill_one("BACKUP", lambda: observer.others(observer.holder().node)[0], daemon)
    for witness in witnesses:
        for daemon in ("leased", "raftd", "hafwd"):
            kill_one("witness", lambda witness=witness: witness, daemon)  # type: ignore[misc]


def raft(conductor: Conductor, variant: str) -> None:
    """Kill the Raft leader, or stop a Raft quorum, depending on the variant."""
    if variant == "leader":
        _raft_leader(conductor)
    else:
        _raft_quorum(conductor)


def _raft_leader(conductor: Conductor) -> None:
    """Kill the Raft leader, and require a new leader and no failover."""
    observer = conductor.observer
    leader, term = observer.raft_leader()
    conductor.fault(
        f"SIGKILL of raftd on {leader} (Raft leader)",
        lambda _active: conductor.faults.kill(leader, "raftd"),
        takeover="never",
    )
    conductor.await_claim(
        "another Raft leader", LEADER_BOUND_S, lambda: observer.raft_leader()[1] > term
    )
    conductor.await_recovery()


def _raft_quorum(conductor: Conductor) -> None:
    """Stop hafw-raftd on all but the ACTIVE node, and require that failover still works."""
    observer = conductor.observer
    faults = conductor.faults
    active = observer.holder().node
    mute = [node for node in conductor.lab.config.nodes if node != active]

    def stop(_active: str) -> int:
        moments = [faults.stop(node, "raftd") for node in mute]
        wait_until(LEADER_BOUND_S, lambda: observer.raft_read_only(active))
        return min(moments)

    conductor.fault(f"SIGSTOP of raftd on {', '.join(mute)}", stop, takeover="never")
    conductor.await_claim(
        f"Raft is read-only on {active}", LEADER_BOUND_S, lambda: observer.raft_read_only(active)
    )
    conductor.fault(
        f"SIGKILL of leased on {active}, without Raft",
        lambda node: faults.kill(node, "leased"),
        takeover="must",
    )
    faults.thaw()
    conductor.await_recovery()
