"""The drills for a balanced group under load, and their required outcomes.

Like all drills, they run with the conductor's probes and both checkers. The load keeps running
from one drill to the next. Each drill first verifies in the switch that every gateway forwards its
share. Before a cut the director's share is set to zero, so that the probes are certain to be
handed off.

The command needs two idle CPUs, and `ulimit -Hn` must be more than 1.5 times the number of flows.
The drills are:

- `shares`: It sets the weights to 20/50 with two gateways, or 20/50/30 with three. The first
  weight is the director's. No packet may be lost.
- `weights`: It sets the director's weight to 100, 50 and 0 in turn, and each other gateway's
  weight to 0, 50 and 100. No packet may be lost.
- `owner-cut`: It cuts an owner's power, and starts it again. Packets may be lost for one lease.
- `director-cut`: It cuts the director's power, and starts it again. Packets may be lost for four
  leases, as in any failover.
- `link-cut`: It cuts and restores each sync link of the director in turn. The carrier stays up.
  Packets may be lost for one lease.
- `drain`: It drains an owner and then the director, and brings each back online. No packet may be
  lost.
- `rolling-restart`: It drains and restarts each gateway in turn, and then restarts the witness. No
  packet may be lost.

A drill allows packet loss only during the injected failure. It fails if a hand-off before or after
that failure loses a packet.

The load consists of 10,000 flows. With three gateways, it has at most 2,000 flows for each CPU.
The drill prints the number, and `--flows` overrides it. The flows are divided equally among the
eight combinations of TCP or UDP, SNAT or DNAT, and IPv4 or IPv6. Each flow sends a numbered
64-byte message about once a second and verifies the echo. On a slow machine the flows send less
often. The drill's report counts the correctly echoed messages as `exchanges`. The same flows stay
open through all drills of a lab.

- shares: A capture at the switch shows which gateway forwards each flow, in both directions. The
  shares must be within 3 percentage points of the weights. A gateway with weight 0 must carry no
  flow and no bulk stream.
- stable distribution: At most 0.5 % of the flows may change their gateway from one capture at the
  switch to the next. The distribution may take 45 s to settle.
- lost flows: A flow is lost if it is reset, receives a wrong byte or a duplicate datagram, changes
  its translated port, or stays unanswered for both 10 s and three rounds of sending.
- outage: The outage lasts from the failure to the last lost datagram of the load. With up to
  10,000 flows, the UDP flows together send 1,000 to 5,000 datagrams per second.
- retransmissions: Captures at the client's and server's ports count TCP segments that repeat data,
  including in the bulk streams. The step fails if a capture misses a frame.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import click
from msgspec.structs import replace

from hafw.base.errors import RefusedError, StateError
from hafw.cli.drill import REPORT_OPTION, write_reports
from hafw.cli.progress import JSON_OPTION, check_writable, ended_by_sigterm, progress
from hafw.config.cpus import usable_cpus
from hafw.lab.config_files import balanced_config_file
from hafw.lab.drills import moves
from hafw.lab.drills.catalogue import Drill
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import DRILL_GROUP
from hafw.lab.drills.report import DrillReport, DrillResult, render_drill, render_report
from hafw.lab.drills.run import lab_for_drills, run_drills, save_logs
from hafw.lab.drills.steps import TAKEN_T, all_restarted
from hafw.lab.lab import Lab
from hafw.lab.probes.loop import now_ns
from tests.bench.balance_monitor import LoadMonitor, LoadTotals, monitored_load
from tests.bench.harness import run_hafwctl

EVEN = 50
COMMAND_S = 20.0
DETECTED_T = 1
"""Leases allowed for detecting a dead owner or link. By default four heartbeats are under one."""
FLOWS = 10_000
FLOWS_PER_CPU = 2_000
"""The default load with three gateways. With 5,000 for each CPU, hand-offs lack CPU time."""


def default_flows(gateways: int, cpus: int) -> int:
    """Return the number of flows for a lab with this many gateways, on this many CPUs."""
    if gateways <= 2:
        return FLOWS
    return min(FLOWS, FLOWS_PER_CPU * cpus)


class _BalanceSteps:
    """The operations from which the drills for balanced groups are composed."""

    def __init__(self, conductor: Conductor, watch: LoadMonitor) -> None:
        self.conductor = conductor
        self.watch = watch
        self.lab = conductor.lab
        self.faults = conductor.faults
        self.even = dict.fromkeys(self.lab.gateways, EVEN)

    @property
    def director(self) -> str:
        """The gateway that currently holds the group."""
        return self.conductor.observer.holder().node

    @property
    def owners(self) -> list[str]:
        """The gateways other than the director."""
        return self.conductor.observer.others(self.director)

    def run_step(self, what: str, act: Callable[[], object]) -> None:
        """Run a harmless action as a drill step, and require that the director stays the same."""

        def timed(_director: str) -> int:
            before_ns = now_ns()
            act()
            return before_ns

        self.conductor.fault(what, timed, takeover="stays", hold_s=0.0)

    def check_losses(self, outage_t: int = 0) -> LoadTotals:
        """End the load's accounting period, check it for losses, and return its totals.

        `outage_t` is the allowed outage in leases; with 0, no packet may be lost.
        """
        check_losses = self.watch.take_totals()
        outage_ms = outage_t * self.lab.config.lease.base_ms
        claims = check_losses.claims(outage_ms, self.conductor.fault_ns)
        if outage_ms:
            flows_kept, outage = claims
            self.conductor.require(*flows_kept)
            self.conductor.require_in_time(*outage)
        else:
            for claim in claims:
                self.conductor.require(*claim)
        return check_losses

    def settle(self, weights: dict[str, int]) -> None:
        """Wait until the flows are distributed by `weights`, and require that nothing was lost.

        Raises StateError if the distribution is not reached.
        """
        words, holds = self.watch.await_shares(weights)
        self.conductor.require(words, holds)
        self.check_losses()
        if not holds:
            raise StateError("the flows are not where the next step needs them")

    def apply_weights(self, director: int, *owners: int) -> None:
        """Set the weights of the director and the owners, and wait until the flows follow them."""
        weights = dict(zip([self.director, *self.owners], [director, *owners], strict=False))
        self._set(weights)
        self.settle(weights)

    def _set(self, weights: dict[str, int]) -> None:
        """Run `hafwctl group weights` as a drill step."""
        words = [f"{name}={weight}" for name, weight in weights.items()]
        self.run_step(f"weights {' '.join(words)}", lambda: _set_weights(words))

    def bring_back(self, node: str) -> None:
        """Power-cycle a silenced node, and wait until the flows are evenly distributed again."""
        self.faults.power_off(node)
        self._set(self.even)
        self.settle(self.even | {node: 0})
        self.faults.heal(node)
        self.run_step(f"start of {node}", lambda: self.faults.start(node))
        self.conductor.await_recovery()
        self.settle(self.even)

    def restart(self, node: str) -> None:
        """Restart all daemons of a node, and wait until the cluster has recovered."""
        old = self.lab.pids(node)
        self.run_step(f"restart of {node}", lambda: self.faults.restart(node))
        self.conductor.await_recovery(lambda: all_restarted(old, self.lab.pids(node)))

    def drain(self, node: str, *, restart: bool) -> None:
        """Drain a node, optionally restart it, and set it online, checking the shares each
        time.
        """
        agree = partial(moves.propose_member_state, self.conductor, node)
        try:
            if node == self.director:
                moves.drain_active(self.conductor, node)
            else:
                self.run_step(f"drain of {node}", lambda: agree("draining"))
            self.settle(self.even | {node: 0})
            if restart:
                self.restart(node)
        finally:
            self.run_step(f"{node} online", lambda: agree("online"))
        self.settle(self.even)


def _set_weights(words: list[str]) -> None:
    """Run `hafwctl group weights` with `NODE=WEIGHT` arguments. Raises StateError on failure."""
    run_hafwctl(["group", "weights", DRILL_GROUP, *words], COMMAND_S)


def _shares(steps: _BalanceSteps) -> None:
    """Run the drill that checks that uneven weights give matching shares of the flows."""
    steps.apply_weights(20, 50, 30)


def _weights(steps: _BalanceSteps) -> None:
    """Run the drill that lowers the director's weight from 100 to 50 to 0."""
    for director in (100, 50, 0):
        steps.apply_weights(director, 100 - director, 100 - director)


def _owner_cut(steps: _BalanceSteps) -> None:
    """Run the drill that cuts the power of an owner and then brings it back."""
    owner = min(steps.watch.bulk)
    steps.conductor.fault(
        f"power cut of owner {owner}",
        lambda _director: steps.faults.silence(owner),
        takeover="never",
        within_t=DETECTED_T,
    )
    steps.conductor.require("the cut hit flows", bool(steps.check_losses(DETECTED_T).lost_ns))
    steps.bring_back(owner)


def _director_cut(steps: _BalanceSteps) -> None:
    """Run the drill that cuts the power of the director and then brings it back."""
    director = steps.director
    steps.conductor.fault(f"power cut of director {director}", steps.faults.silence, "must")
    steps.check_losses(TAKEN_T)
    steps.bring_back(director)


def _link_cut(steps: _BalanceSteps) -> None:
    """Run the drill that cuts and restores each of the director's links in turn."""
    director = steps.director
    lost = 0
    weights = steps.even | {director: 0}
    for name, link in steps.lab.config.nodes[director].links.items():
        cut = partial(steps.faults.cut, devices=[link.device])
        steps.conductor.fault(f"{name} of {director} cut", cut, "never", within_t=DETECTED_T)
        lost += len(steps.check_losses(DETECTED_T).lost_ns)
        steps.settle(weights)
        steps.run_step(f"{name} back", lambda: steps.faults.heal(director))
        steps.conductor.await_recovery()
        steps.settle(weights)
    steps.conductor.require("a cut hit flows", lost > 0)


def _drain(steps: _BalanceSteps) -> None:
    """Run the drill that drains an owner and then the director."""
    for node in (steps.owners[0], steps.director):
        steps.drain(node, restart=False)


def _rolling_restart(steps: _BalanceSteps) -> None:
    """Run the drill that drains and restarts each gateway in turn, then restarts the witnesses."""
    for node in (*steps.owners, steps.director):
        steps.drain(node, restart=True)
    for witness in sorted(steps.lab.config.nodes.keys() - steps.even.keys()):
        steps.restart(witness)
        steps.settle(steps.even)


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


def balance_drills(watch: LoadMonitor) -> dict[str, Drill]:
    """Return the drills for balanced groups by name, each using the given load monitor."""

    def play(name: str, conductor: Conductor, _variant: str) -> None:
        steps = _BalanceSteps(conductor, watch)
        steps.apply_weights(0 if name in _CUTS else EVEN, EVEN, EVEN)
        SCRIPTS[name](steps)

    return {
        name: Drill(name, partial(play, name), (), lossless=name not in _CUTS) for name in SCRIPTS
    }


def merge_drill_reports(reports: Sequence[DrillReport]) -> DrillReport:
    """Merge the reports of several labs with the same timers into one report."""
    return replace(
        reports[0],
        seconds=sum(report.seconds for report in reports),
        drills=[drill for report in reports for drill in report.drills],
        passed=all(report.passed for report in reports),
        unjudged=sum(report.unjudged for report in reports),
    )


@click.command()
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option(
    "--gateways", type=click.IntRange(2, 3), help="Number of gateways. [default: 2 and 3]"
)
@click.option(
    "--flows",
    type=click.IntRange(1000, 50_000),
    help="Number of flows in the load. [default: 10000; with three gateways, at most 2000 for "
    "each CPU]",
)
@click.option("--repeat", type=click.IntRange(1), default=1, help="Run everything N times.")
@click.option("--heartbeat-ms", type=click.IntRange(1), help="Override lease.heartbeat_ms.")
@click.option("--lease-ms", type=click.IntRange(1), help="Override lease.lease_ms.")
@JSON_OPTION
@REPORT_OPTION
def main(
    names: tuple[str, ...],
    gateways: int | None,
    flows: int | None,
    repeat: int,
    heartbeat_ms: int | None,
    lease_ms: int | None,
    json_file: Path | None,
    page_file: Path | None,
) -> None:
    """Test a balanced group under a load of verified flows, with two and three gateways.

    NAME is shares, weights, owner-cut, director-cut, link-cut, drain or rolling-restart; the
    default is all of them. Exits with 0 only if the requirements of `drill run` are met, the
    shares follow the weights, and no hand-off loses a packet.
    """
    if unknown := [name for name in names if name not in SCRIPTS]:
        raise RefusedError(f"there is no drill {unknown[0]}; there are {', '.join(SCRIPTS)}")
    if Lab().exists():
        # Flows of earlier runs would count for the shares, and the weights would stay changed.
        raise RefusedError("these drills build their own labs; run `hafwctl lab down` first")
    check_writable(json_file)
    check_writable(page_file, "--report")

    def show(result: DrillResult) -> None:
        click.echo(render_drill(result))

    reports = []
    for count in [gateways] if gateways else [2, 3]:
        plan = [(name, f"{count} gateways") for name in names or SCRIPTS] * repeat
        lab_flows = flows or default_flows(count, len(usable_cpus()))
        click.echo(f"{count} gateways under a load of {lab_flows} flows")
        lab = Lab(balanced_config_file(count))
        with (
            ended_by_sigterm(),
            progress() as say,
            lab_for_drills(lab, say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms),
            monitored_load(lab, lab_flows) as watch,
        ):
            drills = balance_drills(watch)
            reports.append(run_drills(lab, plan, say, show, drills, timeline=bool(page_file)))
            write_reports(merge_drill_reports(reports), json_file, page_file)
            if not reports[-1].passed:
                click.echo(f"the nodes' logs were copied to {save_logs(lab)}", err=True)
    click.echo(render_report(merge_drill_reports(reports)), nl=False)
    if not merge_drill_reports(reports).passed:
        sys.exit(1)
