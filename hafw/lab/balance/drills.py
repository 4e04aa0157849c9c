"""The drills for a balanced group under load, and their required outcomes.

Like all drills, they run with the conductor's probes and both checkers. The load keeps running
from one drill to the next. Each drill first verifies in the switch that every gateway forwards its
share. Before a cut the director's share is set to zero, so that the probes are certain to be
handed off.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from hafw.errors import StateError
from hafw.lab.balance.watch import Account, Watch
from hafw.lab.drills import moves
from hafw.lab.drills.catalogue import Drill
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import DRILL_GROUP
from hafw.lab.drills.steps import TAKEN_T, all_new
from hafw.lab.patience import run_patiently
from hafw.lab.probes.loop import now_ns

EVEN = 50
COMMAND_S = 20.0
DETECTED_T = 1
"""Leases allowed for detecting a dead owner or link. By default four heartbeats are under one."""


class _Stage:
    """The operations from which the drills for balanced groups are composed."""

    def __init__(self, conductor: Conductor, watch: Watch) -> None:
        self.conductor, self.watch = conductor, watch
        self.lab, self.faults = conductor.lab, conductor.faults
        self.even = dict.fromkeys(self.lab.gateways, EVEN)

    @property
    def director(self) -> str:
        """The gateway that currently holds the group."""
        return self.conductor.sight.holder().node

    @property
    def owners(self) -> list[str]:
        """The gateways other than the director."""
        return self.conductor.sight.others(self.director)

    def do(self, what: str, act: Callable[[], object]) -> None:
        """Run a harmless action as a drill step, and require that the director stays the same."""

        def timed(_director: str) -> int:
            before_ns = now_ns()
            act()
            return before_ns

        self.conductor.fault(what, timed, takeover="stays", hold_s=0.0)

    def account(self, outage_t: int = 0) -> Account:
        """End the load's accounting period, check it for losses, and return its totals.

        `outage_t` is the allowed outage in leases; with 0, no packet may be lost.
        """
        account = self.watch.close_account()
        outage_ms = outage_t * self.lab.config.lease.lease_ms
        for claim in account.claims(outage_ms, self.conductor.fault_ns):
            self.conductor.require(*claim)
        return account

    def settle(self, weights: dict[str, int]) -> None:
        """Wait until the flows are distributed by `weights`, and require that nothing was lost.

        Raises StateError if the distribution is not reached.
        """
        words, holds = self.watch.await_shares(weights)
        self.conductor.require(words, holds)
        self.account()
        if not holds:
            raise StateError("the flows are not where the next step needs them")

    def weigh(self, director: int, *owners: int) -> None:
        """Set the weights of the director and the owners, and wait until the flows follow them."""
        weights = dict(zip([self.director, *self.owners], [director, *owners], strict=False))
        self._set(weights)
        self.settle(weights)

    def _set(self, weights: dict[str, int]) -> None:
        """Run `hafwctl group weights` as a drill step."""
        words = [f"{name}={weight}" for name, weight in weights.items()]
        self.do(f"weights {' '.join(words)}", lambda: _set_weights(words))

    def bring_back(self, node: str) -> None:
        """Power-cycle a silenced node, and wait until the flows are evenly distributed again."""
        self.faults.power_off(node)
        self._set(self.even)
        self.settle(self.even | {node: 0})
        self.faults.heal(node)
        self.do(f"start of {node}", lambda: self.faults.start(node))
        self.conductor.returned()
        self.settle(self.even)

    def restart(self, node: str) -> None:
        """Restart all daemons of a node, and wait until the cluster has recovered."""
        old = self.lab.pids(node)
        self.do(f"restart of {node}", lambda: self.faults.restart(node))
        self.conductor.returned(lambda: all_new(old, self.lab.pids(node)))

    def drain(self, node: str, *, restart: bool) -> None:
        """Drain a node, optionally restart it, and set it online, checking the shares each
        time.
        """
        agree = partial(moves.agree, self.conductor, node)
        try:
            if node == self.director:
                moves.drain_active(self.conductor, node)
            else:
                self.do(f"drain of {node}", lambda: agree("draining"))
            self.settle(self.even | {node: 0})
            if restart:
                self.restart(node)
        finally:
            self.do(f"{node} online", lambda: agree("online"))
        self.settle(self.even)


def _set_weights(words: list[str]) -> None:
    """Run `hafwctl group weights` with `NODE=WEIGHT` arguments. Raises StateError on failure."""
    hafwctl = str(Path(sys.executable).with_name("hafwctl"))
    done = run_patiently([hafwctl, "group", "weights", DRILL_GROUP, *words], COMMAND_S)
    if done.returncode:
        raise StateError(f"hafwctl group weights: {done.stderr.strip()}")


def _shares(stage: _Stage) -> None:
    """Run the drill that checks that uneven weights give matching shares of the flows."""
    stage.weigh(20, 50, 30)


def _weights(stage: _Stage) -> None:
    """Run the drill that lowers the director's weight from 100 to 50 to 0."""
    for director in (100, 50, 0):
        stage.weigh(director, 100 - director, 100 - director)


def _owner_cut(stage: _Stage) -> None:
    """Run the drill that cuts the power of an owner and then brings it back."""
    owner = min(stage.watch.bulk)
    stage.conductor.fault(
        f"power cut of owner {owner}",
        lambda _director: stage.faults.silence(owner),
        takeover="never",
        within_t=DETECTED_T,
    )
    stage.conductor.require("the cut hit flows", bool(stage.account(DETECTED_T).lost_ns))
    stage.bring_back(owner)


def _director_cut(stage: _Stage) -> None:
    """Run the drill that cuts the power of the director and then brings it back."""
    director = stage.director
    stage.conductor.fault(f"power cut of director {director}", stage.faults.silence, "must")
    stage.account(TAKEN_T)
    stage.bring_back(director)


def _link_cut(stage: _Stage) -> None:
    """Run the drill that cuts and restores each of the director's links in turn."""
    director, lost = stage.director, 0
    weights = stage.even | {director: 0}
    for name, link in stage.lab.config.nodes[director].links.items():
        cut = partial(stage.faults.cut, devices=[link.device])
        stage.conductor.fault(f"{name} of {director} cut", cut, "never", within_t=DETECTED_T)
        lost += len(stage.account(DETECTED_T).lost_ns)
        stage.settle(weights)
        stage.do(f"{name} back", lambda: stage.faults.heal(director))
        stage.conductor.returned()
        stage.settle(weights)
    stage.conductor.require("a cut hit flows", lost > 0)


def _drain(stage: _Stage) -> None:
    """Run the drill that drains an owner and then the director."""
    for node in (stage.owners[0], stage.director):
        stage.drain(node, restart=False)


def _rolling_restart(stage: _Stage) -> None:
    """Run the drill that drains and restarts each gateway in turn, then restarts the witnesses."""
    for node in (*stage.owners, stage.director):
        stage.drain(node, restart=True)
    for witness in sorted(stage.lab.config.nodes.keys() - stage.even.keys()):
        stage.restart(witness)
        stage.settle(stage.even)


SCRIPTS = {
    "shares": _shares,
    "weights": _weights,
    "owner-cut": _owner_cut,
    "director-cut": _director_cut,
    "link-cut": _link_cut,
    "drain": _drain,
    "rolling-restart": _rolling_restart,
}
_CUTS = ("owner-cut", "director-cut", "link-cut")


def drills_under(watch: Watch) -> dict[str, Drill]:
    """Return the drills for balanced groups by name, each using the given load monitor."""

    def play(name: str, conductor: Conductor, _variant: str) -> None:
        stage = _Stage(conductor, watch)
        stage.weigh(0 if name in _CUTS else EVEN, EVEN, EVEN)
        SCRIPTS[name](stage)

    return {
        name: Drill(name, partial(play, name), (), lossless=name not in _CUTS) for name in SCRIPTS
    }
