"""Run one drill: start probes and checkers, inject faults step by step, and measure.

    with Conductor(lab, progress, octets_s=..., frames=True) as conductor:
        conductor.establish()
        conductor.fault("silence gw1", act, takeover="must")
        ...                                # bring the node back
        conductor.await_recovery()
        result = conductor.finish("power-cut", "heal")

A failed step is recorded and the drill continues, because what follows a failure is also
informative. `HafwError` is raised only if continuing is pointless. Leaving the block stops probes
and checkers and undoes every fault.
"""

from __future__ import annotations

import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from msgspec import UNSET

from hafw.base.errors import StateError
from hafw.base.flow import IPPROTO_ICMP, Tuple
from hafw.features.drills.charts import Timeline
from hafw.features.drills.lag import sample_lag
from hafw.lab.checkers.overlap import MoveWindow, Span, open_spans
from hafw.lab.checkers.processes import FrameChecker, GateChecker, GateRecord
from hafw.lab.drills.faults import (
    DRILL_GROUP,
    ActiveNode,
    ClusterObserver,
    FaultInjector,
    is_established,
)
from hafw.lab.drills.machine_faults import MachineFaults
from hafw.lab.drills.report import DrillResult, ProbeResult, StrictReading, evaluate_drill
from hafw.lab.drills.steps import (
    NO_NODE,
    DrillStep,
    Takeover,
    allowed_ms,
    cold_start_ns,
    expiry_outages,
    fault_windows,
    lost_only_during,
    packets_lost,
    probe_result,
    released_lease_early,
    step_result,
    worst_udp_ms,
)
from hafw.lab.files import pickup
from hafw.lab.lab import Lab
from hafw.lab.pause_watch import PauseWatch
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.plan import (
    DrillProbe,
    ProbeSet,
    Snapshot,
    lab_addresses,
    plan_probes,
    tuple_of,
)
from hafw.lab.probes.record import lost_reason
from hafw.lab.steal_time import StallWatch
from hafw.lab.timeouts import WAIT_S_MAX, wait_until

STRICT_WAIT_S = 1.0
ESTABLISH_BOUND_S = 10.0
ESTABLISHED_BEFORE_S = 1.2
TAKEOVER_BOUND_S = 10.0
ALIVE_BOUND_S = 10.0
"""A flow with no correct exchange this long after a fault or a recovery counts as lost."""
READY_BOUND_S = 20.0
STREAM_BOUND_S = 30.0
POLL_S = 0.05

HOLD_S = 1.0
"""How long to observe a fault that must not move the group."""
REPLICA_BOUND_S = 3.0
PINGS = 3
PING_S = 0.2
WATCHED_LEASE_MS_MAX = 250
"""Stalls count from half of this at most, because one bound of the gate checker is fixed."""

ProgressCallback = Callable[[str], None]


class Conductor:
    """The context of one drill: runs probes and checkers, injects faults, and collects the
    result.
    """

    def __init__(
        self,
        lab: Lab,
        say: ProgressCallback,
        *,
        octets_s: int,
        frames: bool,
        kinds: frozenset[str] | None = None,
        families: tuple[int, ...] = (4, 6),
        lossless: bool = False,
        timeline: bool = False,
    ) -> None:
        """Prepare a drill. `frames` enables the frame checker, `lossless` requires an answer to
        every packet, and `timeline` adds a timeline to the result.
        """
        self.lab = lab
        self.observer = ClusterObserver(lab)
        self.faults = FaultInjector(lab)
        self.machine = MachineFaults(lab)
        self._progress = say
        self._frames = frames
        self._lossless = lossless
        self._with_timeline = timeline
        self._addresses = tuple(a for a in lab_addresses(lab.config) if a.family in families)
        self._plan = plan_probes(self._addresses, octets_s=octets_s, kinds=kinds)
        self._stack = ExitStack()
        self._steps: list[DrillStep] = []
        self._moves: list[MoveWindow] = []
        self._strict: list[StrictReading] = []
        self._problems: list[str] = []
        self._delays: list[str] = []
        self._refusals: list[str] = []
        self._lost: dict[int, str] = {}
        self._established_ns: dict[int, int] = {}
        self._tuples: dict[int, Tuple] = {}
        self._replicas: dict[int, bool] = {}
        self._first: Snapshot | None = None
        self._began = time.monotonic()
        self._began_ns = now_ns()

    def __enter__(self) -> Self:
        try:
            self._forbid_pickup()
            # Registered early, so that faults are undone after probes and checkers have stopped.
            self._stack.callback(self.faults.undo_all)
            self._stack.callback(self.machine.undo_all)
            watched_ms = min(self.lab.config.lease.base_ms, WATCHED_LEASE_MS_MAX)
            self._stalls = self._stack.enter_context(StallWatch(watched_ms))
            self.pauses = PauseWatch(0)  # `finish` knows which pauses were harmless.
            self._stack.callback(self.pauses.close)
            self._first_lease_ms = self.observer.lease_ms(self.lab.gateways[0])
            config_file = self.lab.config_file
            self.gate_checker = GateChecker(config_file, DRILL_GROUP)
            self._stack.callback(self.gate_checker.close)
            self.frame_checker: FrameChecker | None = None
            if self._frames:
                self.frame_checker = FrameChecker(config_file, self._addresses)
                self._stack.callback(self.frame_checker.close)
            self.probes = ProbeSet(self._spawn, self._addresses, self._plan)
            self._stack.callback(self.probes.close)
            watched = self.lab.gateways if self._with_timeline else ()
            group = self.lab.config.groups[DRILL_GROUP].index
            self._lag = self._stack.enter_context(sample_lag(watched, group, self._began_ns))
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()

    @property
    def client_address(self) -> str:
        """The IP address of the client on the LAN."""
        return self._addresses[0].client

    @property
    def fault_ns(self) -> int:
        """The time at which the latest fault was injected."""
        return self._steps[-1].fault_ns

    def _spawn(
        self, host: str, argv: Sequence[str], options: dict[str, Any]
    ) -> subprocess.Popen[bytes]:
        """Start a process in the network namespace of a lab host."""
        return self.lab.spawn(host, argv, **options)

    # ---- before the first fault ---------------------------------------------------------------

    def _forbid_pickup(self) -> None:
        """Make connections without a replica break at a takeover, until the drill ends."""
        self._stack.enter_context(pickup(allowed=False))
        for node in self.lab.gateways if self.lab.in_containers else ():
            for pid in self.lab.all_pids(node)[:1]:
                self._stack.enter_context(pickup(allowed=False, root=Path(f"/proc/{pid}/root")))

    def _picks_up_nothing(self) -> bool:
        """Return True if no gateway picks up TCP connections mid-stream."""
        return not any(reading.tcp_loose for reading in self.observer.strict(""))

    def establish(self) -> None:
        """Open all probe flows and wait until the ACTIVE node has tracked each for long enough.

        Raises StateError naming the flows that were not established.
        """
        self._progress("starting probes")
        # After an earlier takeover, a gateway needs a moment to stop picking up connections.
        wait_until(STRICT_WAIT_S, self._picks_up_nothing, poll_s=POLL_S)
        self._strict += self.observer.strict("at the beginning")
        self.probes.start()
        active = self.observer.holder().node
        # Without the gate both gateways forward, and some flows are never established.
        state = self.lab.state()
        most_s = ESTABLISH_BOUND_S if state and "gate" in state.without else WAIT_S_MAX
        if not wait_until(
            ESTABLISH_BOUND_S, lambda: self._all_established(active), poll_s=POLL_S, most_s=most_s
        ):
            missing = ", ".join(
                f"{probe.name} IPv{probe.spec.family}"
                for probe in self._plan
                if probe.spec.flow not in self._established_ns
            )
            raise StateError(
                f"not established through {active} within {ESTABLISH_BOUND_S:g} s: {missing}"
            )
        latest_ns = max(self._established_ns.values())
        time.sleep(max(ESTABLISHED_BEFORE_S - (now_ns() - latest_ns) / 1e9, 0.0))

    def _all_established(self, active: str) -> bool:
        """Return True if every probe flow is established in the ACTIVE node's conntrack table."""
        table = self.observer.conntrack(active)
        seen_ns = now_ns()
        flows = self.probes.snapshot().flows
        for probe in self._plan:
            report = flows[probe.spec.flow]
            if report.state == "failed":
                raise StateError(f"{probe.name} IPv{probe.spec.family}: {report.error}")
            if probe.spec.flow in self._established_ns or not report.exchanges:
                continue
            self._tuples[probe.spec.flow] = tuple_of(probe, report)
            if is_established(table.get(self._tuples[probe.spec.flow])):
                self._established_ns[probe.spec.flow] = seen_ns
        return len(self._established_ns) == len(self._plan)

    def _take_baseline(self, active: str) -> None:
        """Record which flows have a replica on a peer, and take the baseline probe snapshot."""
        replicas: set[Tuple] = set()
        for peer in self.observer.others(active):
            replicas |= self.observer.conntrack(peer).keys()
        self._replicas = {flow: key in replicas for flow, key in self._tuples.items()}
        self._first = self.probes.snapshot()

    # ---- faults -------------------------------------------------------------------------------

    def fault(
        self,
        what: str,
        act: Callable[[str], int],
        takeover: Takeover,
        *,
        commanded: bool = False,
        within_t: float | None = None,
        hold_s: float = HOLD_S,
        before: ActiveNode | None = None,
        bound_s: float = TAKEOVER_BOUND_S,
    ) -> None:
        """Inject one fault, wait for the expected failover, and check that all flows survive.

        `act` is called with the ACTIVE node and returns the time just before it acted. `commanded`
        means that the ACTIVE node releases its lease, so both nodes may accept packets for one
        more lease. `within_t` overrides the allowed outage, in leases. `hold_s` is how long to
        observe if no failover is expected, and `bound_s` how long to wait for one. `before`
        overrides the node that counts as ACTIVE beforehand.
        """
        self._strict += self.observer.strict(f"before {what}")
        before = before or self.observer.holder()
        if self._first is None and self._tuples:
            self._take_baseline(before.node)
        self._progress(what)
        base_ms = self.lab.config.lease.base_ms
        lease_ms = self.observer.lease_ms(before.node)
        fault_ns = act(before.node)
        step = DrillStep(
            what, fault_ns, before, before, takeover, commanded=commanded, lease_ms=lease_ms
        )
        if before != NO_NODE:
            step.within_ms = allowed_ms(takeover, within_t, lease_ms, given=commanded)
        self._steps.append(step)
        stays = takeover in ("stays", "never")
        if stays:
            if hold_s and lease_ms > base_ms:  # A lease that is not renewed must get to expire.
                hold_s += lease_ms / 1000
            time.sleep(max(hold_s - (now_ns() - fault_ns) / 1e9, 0.0))
        elif not wait_until(bound_s, lambda: self._has_failed_over(step)):
            who = "no other node was ACTIVE" if takeover == "must" else "no new epoch began"
            step.problems.append(f"{who} within {bound_s:g} s")
        elif commanded:
            lease_ns = max(lease_ms, base_ms) * 1_000_000  # A move ends a shorter lease.
            self._moves.append(MoveWindow(fault_ns, now_ns() + lease_ns, lease_ns))
        self._note_holder(step)
        is_new_epoch = step.after.epoch > before.epoch
        step.retaken = takeover == "anew" and is_new_epoch and step.after.node == before.node
        # A command may wait long after its move, while the traffic flows.
        self._check_alive(0.0 if stays or commanded else (now_ns() - fault_ns) / 1e9)
        self._strict += self.observer.strict(f"after {what}")

    def bound_outage_by_first_step(self) -> None:
        """Allow the latest step the outage of the first step plus one lease."""
        step = self._steps[-1]
        step.over_first_ms = allowed_ms("must", 1, step.lease_ms, given=False)

    def _has_failed_over(self, step: DrillStep) -> bool:
        """Return True once the failover or the new epoch that the step expects has happened."""
        open_now = self.observer.open_gateways()
        if step.takeover == "must":
            return any(node != step.before.node for node in open_now)
        return any(self.observer.epoch(node) > step.before.epoch for node in open_now)

    def _note_holder(self, step: DrillStep) -> None:
        """Store the currently ACTIVE node and its epoch as the step's outcome."""
        for node in self.observer.open_gateways():
            active = self.observer.as_active(node)
            if active.epoch >= step.after.epoch:
                step.after = active

    def _check_alive(self, spent_s: float = 0.0) -> None:
        """Wait for new traffic on every surviving flow, and mark the flows without any as lost."""
        if not self._tuples:
            return  # No flow has been opened yet.
        before = self.probes.snapshot()
        self.probes.exchange()
        left_s = max(ALIVE_BOUND_S - spent_s, 1.0)
        wait_until(left_s, lambda: not self._why_lost(before), poll_s=POLL_S)
        for flow, why in self._why_lost(before).items():
            self._lost.setdefault(flow, why)

    def _why_lost(self, before: Snapshot) -> dict[int, str]:
        """Return the reason, by flow number, for each flow that has newly failed since
        `before`.
        """
        after = self.probes.snapshot()
        found = {}
        for probe in self._plan:
            flow = probe.spec.flow
            if flow not in self._lost:
                why = lost_reason(
                    before.flows[flow],
                    after.flows[flow],
                    exchanges=probe.exchanges_min,
                    bound_s=ALIVE_BOUND_S,
                )
                if why:
                    found[flow] = why
        return found

    def require(self, what: str, claim: bool) -> None:
        """Record `what` as a note of the latest step if `claim` is true, or else as a problem."""
        step = self._steps[-1]
        if claim:
            step.notes.append(what)
        else:
            step.problems.append(f"requirement not met: {what}")

    def require_in_time(self, what: str, claim: bool) -> None:
        """Do as `require` for a time bound, which a stall of the machine can excuse once."""
        step = self._steps[-1]
        if claim:
            step.notes.append(what)
        else:
            self._delays.append(f"too long: {step.what}: requirement not met: {what}")

    def await_claim(self, what: str, bound_s: float, claim: Callable[[], bool]) -> None:
        """Wait until `claim` is true and note the delay, or record a problem after `bound_s`."""
        step = self._steps[-1]
        if wait_until(bound_s, claim, poll_s=POLL_S):
            step.notes.append(f"{what} {(now_ns() - step.fault_ns) / 1e9:.1f} s after it")
        else:
            step.problems.append(f"requirement not met within {bound_s:g} s: {what}")

    def expect_replica(self, when: str) -> set[Tuple]:
        """Start a ping flow, require its replica on every other gateway, and return its tuple."""
        active = self.observer.holder().node
        old = self.observer.conntrack(active).keys()
        place = self._addresses[0]
        words = ["ping", "-q", "-c", str(PINGS), "-i", str(PING_S), "-W", "1", place.server]
        self.lab.spawn("client", words, stdout=subprocess.DEVNULL).wait(PINGS + 1)
        fresh = {
            key
            for key, entry in self.observer.conntrack(active).items()
            if key.proto == IPPROTO_ICMP and is_established(entry)
        } - old
        held = bool(fresh) and wait_until(
            REPLICA_BOUND_S,
            lambda: all(
                fresh <= self.observer.conntrack(peer).keys()
                for peer in self.observer.others(active)
            ),
            poll_s=POLL_S,
        )
        self.require(f"a flow that began {when} has its replica", held)
        return fresh

    def wait_ready_and_voting(self, bound_s: float) -> None:
        """Wait until the cluster is ready and every voter may vote. Raises StateError on
        timeout.
        """
        self.lab.wait_ready(bound_s)
        if not wait_until(bound_s, lambda: not self.observer.nonvoting_nodes(), poll_s=POLL_S):
            raise StateError("; ".join(self.observer.nonvoting_nodes()))

    def await_recovery(self, also: Callable[[], bool] = lambda: True) -> None:
        """Wait for the cluster to recover from the latest fault, and check the flows again.

        The cluster has recovered when it is ready, every voter may vote, and `also` returns True.
        A timeout is recorded as a problem of the latest step.
        """
        step = self._steps[-1]
        self._progress("waiting until the cluster has recovered")
        began = time.monotonic()
        if not wait_until(READY_BOUND_S, also, poll_s=POLL_S):
            step.problems.append(f"the killed process did not return within {READY_BOUND_S:g} s")
        try:
            self.lab.wait_ready(READY_BOUND_S)
        except StateError as error:
            step.problems.append(str(error))
        if not wait_until(
            READY_BOUND_S, lambda: not self.observer.nonvoting_nodes(), poll_s=POLL_S
        ):
            step.problems.append("; ".join(self.observer.nonvoting_nodes()))
        step.ready_s = time.monotonic() - began
        self._note_holder(step)
        self._check_alive()
        self._strict += self.observer.strict(f"after the return from {step.what}")

    def wait_streams(self, octets: int) -> None:
        """Wait until every surviving stream has carried `octets` more correct bytes."""
        before = self.probes.snapshot()
        streams = [
            probe.spec.flow
            for probe in self._plan
            if probe.is_stream and probe.spec.flow not in self._lost
        ]

        def carried() -> bool:
            flows = self.probes.snapshot().flows
            return all(flows[f].octets - before.flows[f].octets >= octets for f in streams)

        self._progress(f"waiting for {octets / 1e6:.0f} MB per stream")
        if not wait_until(STREAM_BOUND_S, carried, poll_s=POLL_S):
            self._problems.append(
                f"a stream did not carry {octets / 1e6:.0f} MB within {STREAM_BOUND_S:g} s"
            )

    # ---- the end ------------------------------------------------------------------------------

    def note_refusal(self, problem: str) -> None:
        """Record that the cluster has refused a step, and check the flows a last time.

        An expired lease can explain a refusal: the holder has changed, or its peer is not synced.
        """
        self._refusals.append(problem)
        self._check_alive()

    def finish(self, drill: str, variant: str, problem: str = "") -> DrillResult:
        """Collect the records of probes and checkers, and return the drill's evaluated result.

        `problem` is the reason why the drill was aborted, if it was.
        """
        self._strict += self.observer.strict("at the end")
        record = self.gate_checker.take()
        last = self.probes.final()
        gateways = [record.changes(node) for node in record.deadlines.changes]
        expiries = expiry_outages(gateways, record.lease_ns)
        losses, expiry_losses = self._packets_lost(expiries, last) if self._lossless else ([], [])
        if expiries:
            expiry_losses += self._refusals
        else:
            self._problems[:0] = self._refusals
        self._problems += losses
        self._problems += [f"unexpected traffic at {words}" for words in last.strangers]
        windows = fault_windows([step.fault_ns for step in self._steps], last.taken_ns)
        opened = [probe for probe in self._plan if probe.spec.flow in last.flows]
        outages_ms = [
            worst_udp_ms(self._plan, last.flows, window) if self._first else 0.0
            for window in windows
        ]
        steps = [
            step_result(
                step,
                window,
                began_ns=self._began_ns,
                taken_ns=record.takeover_ns(step.fault_ns, step.before.node),
                outage_ms=outage_ms,
                first_outage_ms=outages_ms[0],
                given=step.commanded
                and released_lease_early(record.changes(step.before.node), step.fault_ns),
            )
            for step, window, outage_ms in zip(self._steps, windows, outages_ms, strict=True)
        ]
        frames = None
        if self.frame_checker:
            faults_ns = [step.fault_ns for step in self._steps]
            frames = self.frame_checker.verdict(
                self._moves, faults_ns, dark_ns=cold_start_ns(steps), stand_ins=record.stand_ins()
            )
        worst = max(steps, key=lambda step: step.outage_ms, default=None)
        shortest_ms = min([self._first_lease_ms, *(step.lease_ms for step in steps)])
        paused_ms = self.pauses.take_ms()
        if paused_ms < min(shortest_ms, self.lab.config.lease.base_ms, WATCHED_LEASE_MS_MAX) / 2:
            paused_ms = 0
        result = DrillResult(
            drill=drill,
            variant=variant,
            seconds=time.monotonic() - self._began,
            probes=[self._probe_result(probe, last, windows) for probe in opened],
            steps=steps,
            gate=record.verdict(self._moves, dark=bool(cold_start_ns(steps))),
            frames=frames,
            strict=self._strict,
            agent_late_ms=last.late_ms,
            timeline=self._timeline(record, last) if self._with_timeline else UNSET,
            stolen_ms=self._stalls.longest_ms,
            paused_ms=paused_ms,
            heartbeat_ms=self.lab.config.lease.heartbeat_ms,
            lease_ms=worst.lease_ms if worst else self._first_lease_ms,
            shortest_lease_ms=shortest_ms,
        )
        problems = [problem, *self._problems] if problem else self._problems
        return evaluate_drill(result, problems, expiry_losses, self._delays)

    def _packets_lost(self, outages: list[Span], last: Snapshot) -> tuple[list[str], list[str]]:
        """Describe the flows' lost packets: the unexplained ones, and those of expired leases."""
        unexplained: list[str] = []
        expired: list[str] = []
        for number, flow in last.flows.items():
            losses = expired if lost_only_during(flow, outages) else unexplained
            losses += packets_lost(self._plan, {number: flow}, self._steps)
        return unexplained, expired

    def _timeline(self, record: GateRecord, last: Snapshot) -> Timeline:
        """Build the report's timeline: UDP answers, ACTIVE periods, faults and replication lag."""

        def ms(at_ns: int) -> float:
            return (at_ns - self._began_ns) / 1e6

        end_ns = record.deadlines.end_ns
        answers = Counter(
            int(ms(at_ns))
            for probe in self._plan
            if probe.spec.kind == "udp" and probe.spec.flow in last.flows
            for at_ns in last.flows[probe.spec.flow].answers_ns
        )
        active = {}
        for node in self.lab.gateways:
            proved, _ = open_spans(record.changes(node), end_ns, "announce")
            proved += record.devices.unguarded[node][DRILL_GROUP]  # A missing gate counts as open.
            active[node] = [(ms(span.start_ns), ms(span.end_ns)) for span in proved]
        return Timeline(
            counted="answers",
            counts=[answers[millisecond] for millisecond in range(int(ms(end_ns)))],
            marks=[ms(step.fault_ns) for step in self._steps],
            active=active,
            lag={node: list(lags) for node, lags in self._lag.items()},
        )

    def _probe_result(
        self, probe: DrillProbe, last: Snapshot, windows: Sequence[tuple[int, int]]
    ) -> ProbeResult:
        """Return the result of one probe flow over all steps of the drill."""
        flow = probe.spec.flow
        return probe_result(
            probe,
            self._first.flows[flow] if self._first else None,
            last.flows[flow],
            windows,
            established_ns=self._established_ns.get(flow),
            replica=self._replicas.get(flow),
            lost=self._lost.get(flow, ""),
        )
