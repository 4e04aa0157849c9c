"""Drills for labs with FRR or BIRD: the routing daemon fails, or outlives hafw."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack, suppress

from hafw.base.conditions import fitness
from hafw.base.errors import StateError
from hafw.lab import bgp
from hafw.lab.drills.conductor import Conductor
from hafw.lab.probes.loop import now_ns

REPORTED_S = 3.0
_TABLE = "inet drill_bgp"


def _signal(pids: list[int], number: signal.Signals) -> int:
    """Send a signal to processes, and return the time just before."""
    before_ns = now_ns()
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    return before_ns


def _await_unfit(conductor: Conductor, node: str, code: str) -> None:
    """Require that a node reports this reason for being unfit."""
    conductor.await_claim(
        f"{node} reports {code}",
        REPORTED_S,
        lambda: bool(conductor.observer.leased_conditions(node, code)),
    )


def routing_daemon(conductor: Conductor, variant: str) -> None:
    """Kill or stop the ACTIVE node's BGP speaker, and require that the node hands over."""
    lab = conductor.lab
    active = conductor.observer.holder().node
    program = bgp.SPEAKERS[lab.routing.kind]
    if (pid := bgp.pid_of(active, program)) is None:
        raise StateError(f"{program} is not running on {active}")
    number = signal.SIGKILL if variant == "dead" else signal.SIGSTOP
    with ExitStack() as undo:
        undo.callback(bgp.start, lab.routing.kind, lab.config, active)
        if variant == "hung":
            undo.callback(_signal, [pid], signal.SIGCONT)
        conductor.fault(
            f"{number.name} of {program} on {active}",
            lambda _active: _signal([pid], number),
            takeover="must",
            commanded=True,
        )
        _await_unfit(conductor, active, fitness.ROUTING_DAEMON_DOWN.code)
    conductor.await_recovery()


def neighbour(conductor: Conductor, variant: str) -> None:
    """Have the WAN router drop the ACTIVE node's BGP packets of one family."""
    faults = conductor.faults
    active = conductor.observer.holder().node
    sessions = {
        (session.gateway, session.segment, f"ipv{session.address.version}"): session
        for session in bgp.peerings(conductor.lab.config)
    }
    if (session := sessions.get((active, "wan", variant))) is None:
        raise StateError(f"{active} has no {variant} session on wan")
    rule = f"{'ip' if variant == 'ipv4' else 'ip6'} saddr {session.address} tcp dport 179 drop"
    chain = f"nft add chain {_TABLE} input {{ type filter hook input priority 0; {rule}; }}"
    faults.run(session.router, f"nft add table {_TABLE}")
    try:
        conductor.fault(
            f"loss of the {variant} neighbour of {active} on wan",
            lambda _active: faults.run(session.router, chain),
            takeover="must",
            commanded=True,
        )
        _await_unfit(conductor, active, fitness.NO_BGP_NEIGHBOUR.code)
    finally:
        faults.run(session.router, f"nft delete table {_TABLE}")
    conductor.await_recovery()


def freeze_hafw(conductor: Conductor, _variant: str) -> None:
    """Stop hafw on the ACTIVE node, whose routing daemon keeps announcing the stale routes."""
    lab = conductor.lab
    active = conductor.observer.holder().node
    spared = {bgp.pid_of(active, program) for program in bgp.PROGRAMS[lab.routing.kind]}
    pids = [pid for pid in lab.all_pids(active) if pid not in spared]
    stale = bgp.announced_metrics(active)
    try:
        conductor.fault(
            f"SIGSTOP of hafw on {active}",
            lambda _active: _signal(pids, signal.SIGSTOP),
            takeover="must",
        )
        kept = bool(stale) and bgp.announced_metrics(active) == stale
        conductor.require(f"{active} still announces its old metric", kept)
        conductor.fault(
            f"SIGCONT of hafw on {active}",
            lambda _active: _signal(pids, signal.SIGCONT),
            takeover="never",
        )
    finally:
        _signal(pids, signal.SIGCONT)
    conductor.await_recovery()
