"""Drills of machine faults: CPU overload, full disk, clock steps, power loss and restarts."""

from __future__ import annotations

import os
from functools import partial

from hafw.base.conditions.leased import ERA_FILE_UNWRITABLE
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.steps import NO_NODE, all_restarted
from hafw.lab.probes.loop import now_ns

STARVE_S = 4.0
FULL_S = 1.5
STEP_HOLD_S = 2.0
CLOCK_READ_BOUND_S = 15.0
"""An idle BACKUP may not read its wall clock for several seconds."""
HOUR_S = 3600
SMALL_DISK_BOUND_S = 20.0
VOTE_BOUND_S = 6.0
DAEMONS_BOUND_S = 15.0
COLD_BOUND_S = 40.0
"""The timeout of a cold start: twelve Python processes start at once, then wait M and five
leases.
"""


def cpu(conductor: Conductor, _variant: str) -> None:
    """Overload all CPUs with busy loops, and require that the group does not move."""
    machine = conductor.machine
    conductor.fault(
        "two busy loops a core",
        lambda _: machine.overload_cpus(),
        takeover="never",
        hold_s=STARVE_S,
    )
    conductor.require("all of the busy loops ran", machine.is_overloaded())
    machine.stop_overload()
    conductor.await_recovery()


def disk(conductor: Conductor, _variant: str) -> None:
    """Fill the ACTIVE node's disk and require no failover, then kill its hafw-leased.

    The restarted daemon must store its era and vote again, although the disk is still full.
    """
    lab = conductor.lab
    observer = conductor.observer
    machine = conductor.machine
    active = observer.holder().node
    machine.shrink_disk(active)
    conductor.wait_ready_and_voting(SMALL_DISK_BOUND_S)
    conductor.fault(f"full disk on {active}", machine.fill_disk, takeover="never", hold_s=FULL_S)
    free_blocks = os.statvfs(lab.paths(active).lib).f_bfree
    conductor.require(f"the disk of {active} has no free block", free_blocks == 0)
    old = lab.pids(active).get("leased")
    conductor.fault(
        f"SIGKILL of leased on {active}, its disk full",
        lambda node: conductor.faults.kill(node, "leased"),
        takeover="must",
    )
    conductor.await_claim(
        f"leased is back on {active}",
        DAEMONS_BOUND_S,
        lambda: lab.pids(active).get("leased") not in (None, old),
    )
    conductor.await_claim(
        f"{active} stores its era and votes while its disk is full",
        VOTE_BOUND_S,
        lambda: (
            observer.may_vote(active)
            and not observer.leased_conditions(active, ERA_FILE_UNWRITABLE.code)
        ),
    )
    machine.free_disks()
    conductor.await_recovery()


def clock(conductor: Conductor, variant: str) -> None:
    """Step the gateways' wall clocks by an hour, and require that the group does not move.

    hafw/lab/clock_step.c shifts the C library's time. Leases and conntrack do not use the wall
    clock, so only the times in logs and history jump.
    """
    machine = conductor.machine
    step_s = HOUR_S if variant == "ahead" else -HOUR_S
    gateways = conductor.lab.gateways

    def step(_active: str) -> int:
        before_ns = now_ns()
        for node in gateways:
            machine.step_clock(node, step_s)
        return before_ns

    before = {node: machine.clock_reads(node) for node in gateways}
    conductor.fault(
        f"clock step of {step_s:+d} s on {', '.join(gateways)}",
        step,
        takeover="never",
        hold_s=STEP_HOLD_S,
    )

    def has_read(node: str) -> bool:
        return machine.clock_reads(node) > before[node] and machine.clock_off_s(node) == step_s

    for node in gateways:
        what = f"{node} read its wall clock ({step_s:+d} s off)"
        conductor.await_claim(what, CLOCK_READ_BOUND_S, partial(has_read, node))
        machine.step_clock(node, 0)
    conductor.await_recovery()


def cold_start(conductor: Conductor, _variant: str) -> None:
    """Power all nodes off and on together, and require that the cluster forms and forwards."""
    lab = conductor.lab
    faults = conductor.faults
    nodes = list(lab.config.nodes)
    old = {node: lab.pids(node) for node in nodes}

    def power_returns(_active: str) -> int:
        for node in nodes:
            faults.power_off(node)
        return min([faults.start(node) for node in nodes])

    conductor.fault(
        "power for all nodes returns",
        power_returns,
        takeover="must",
        before=NO_NODE,
        bound_s=COLD_BOUND_S,
    )
    conductor.await_recovery(
        lambda: all(all_restarted(old[node], lab.pids(node)) for node in nodes)
    )
    conductor.establish()


def backup_power_cycle(conductor: Conductor, _variant: str) -> None:
    """Power the BACKUP off and on, and require that the group does not move."""
    observer = conductor.observer
    faults = conductor.faults
    (backup,) = observer.others(observer.holder().node)
    conductor.fault(f"{backup} switched off", lambda _: faults.power_off(backup), takeover="never")
    conductor.require(f"nothing runs on {backup}", not conductor.lab.all_pids(backup))
    conductor.fault(f"{backup} switched on", lambda _: faults.start(backup), takeover="never")
    conductor.await_recovery()


def restart_all(conductor: Conductor, _variant: str) -> None:
    """Restart the daemons of each node in turn, and require that the ACTIVE node hands over.

    After a voter's restart, the ACTIVE node wins a new epoch only when it needs that vote. Any
    later step therefore accepts one such epoch, if the lease did not expire.
    """
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    for node in lab.config.nodes:
        old = lab.pids(node)
        was_active = observer.holder().node == node
        conductor.fault(
            f"restart of {node}",
            lambda _active, node=node: faults.restart(node),  # type: ignore[misc]
            takeover="must" if was_active else "stays",
            commanded=was_active,
        )
        holder = observer.holder().node
        if node in lab.gateways:
            conductor.require(f"{holder} holds the group, not {node}", holder != node)
        conductor.require(f"{holder} is synced", observer.is_synced(holder))
        conductor.await_recovery(lambda node=node, old=old: all_restarted(old, lab.pids(node)))  # type: ignore[misc]
