"""Pure: the pairs of bench-bad-days, their results, and the table that compares the systems.

A *pair* is a standing fault and an event. A *trial* is one pair on one system. The structs are the
JSON output, so their field names are a contract.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import product

import msgspec

from hafw.base.errors import RefusedError
from hafw.status.layout import table
from tests.bench.harness import parse_names

FAULTS = (
    "none", "witness-off", "backup-off", "disks-full", "backup-read-only", "sync-lossy",
    "sync-cut", "backup-port-dead",
)  # fmt: skip
EVENTS = (
    "active-reboot", "backup-reboot", "witness-crash", "active-cut-off", "active-dies",
    "late-repair",
)  # fmt: skip
SYSTEM_NAMES = ("hafw", "peer", "hafw-strict")
NODE_OFF_FAULTS = ("witness-off", "backup-off")
HARMLESS_TO_PEER = ("witness-off", "disks-full", "backup-read-only")
"""keepalived and conntrackd have no witness, and keep no state on disk."""
MARGIN_MS = 1000
"""Outages that differ by less than this count as equal, since each is measured only once."""


class Trial(msgspec.Struct, frozen=True):
    """One standing fault and one event on one system."""

    system: str
    fault: str
    event: str

    def __str__(self) -> str:
        return f"{self.system}, {self.fault}, {self.event}"


def trial_for(system: str, fault: str, event: str) -> Trial | None:
    """Return the trial that gives a system's result for a pair, or None if there is no such case.

    Pairs that are identical for the peer share one trial.
    """
    if (fault, event) in (("witness-off", "witness-crash"), ("backup-off", "backup-reboot")):
        return None
    if event == "late-repair" and fault not in NODE_OFF_FAULTS:
        return None
    if system == "hafw-strict" and event != "late-repair":
        return None
    if system == "peer" and fault in HARMLESS_TO_PEER:
        return Trial(system, "none", "active-dies" if event == "late-repair" else event)
    return Trial(system, fault, event)


def select_trials(faults: str | None, events: str | None, systems: str | None) -> list[Trial]:
    """Return the trials for three comma-separated lists of names, where None stands for all.

    Raise RefusedError if a name is unknown or nothing is selected.
    """
    cases = product(
        SYSTEM_NAMES if systems is None else parse_names(systems, SYSTEM_NAMES, "system"),
        FAULTS if faults is None else parse_names(faults, FAULTS, "fault"),
        EVENTS if events is None else parse_names(events, EVENTS, "event"),
    )
    trials = dict.fromkeys(trial for case in cases if (trial := trial_for(*case)))
    if not trials:
        raise RefusedError(
            "nothing to measure: a node that is off cannot reboot or crash, late-repair needs a "
            "node that is off, and hafw-strict is measured only with late-repair"
        )
    return list(trials)


class TrialOutcome(msgspec.Struct, frozen=True):
    """What the hosts saw during a trial.

    `outage_ms` is the longest gap in the traffic. If the outage is `lasting`, that is a lower
    bound. `split_brain_ms` is how long two connected gateways answered ARP for the VIP, and
    `cut_off_dual_ms` is how long two answered while one of them was cut off.
    """

    outage_ms: float
    lasting: bool
    connections: int
    lost: int
    split_brain_ms: int
    cut_off_dual_ms: int

    def is_worse_than(self, other: TrialOutcome) -> bool:
        """Return True if the outage, the lost connections or the split brain are clearly worse."""
        if self.split_brain_ms and not other.split_brain_ms:
            return True
        if self.lasting or other.lasting:
            return not other.lasting
        return self.lost > other.lost or self.outage_ms > other.outage_ms + MARGIN_MS


class TrialResult(msgspec.Struct, frozen=True):
    """The outcome of a trial, or the `problem` that prevented its measurement."""

    trial: Trial
    started: str
    seconds: float
    outcome: TrialOutcome | None
    problem: str = ""

    @property
    def failed(self) -> bool:
        """True if nothing was measured, or if hafw had two ACTIVE gateways."""
        if self.outcome is None:
            return True
        dual_ms = self.outcome.split_brain_ms + self.outcome.cut_off_dual_ms
        return self.trial.system != "peer" and dual_ms > 0


class BadDaysSetup(msgspec.Struct, frozen=True):
    """The machine and the settings, which all results in one table must share."""

    kernel: str
    cpus: int
    versions: str
    lasting_s: int
    heartbeat_ms: int
    lease_ms: int
    advert_ms: int


class BadDaysReport(msgspec.Struct):
    """The results of bench-bad-days, with at most one for each trial."""

    setup: BadDaysSetup
    results: list[TrialResult] = []
    version: int = 1

    def add(self, result: TrialResult) -> None:
        """Add a result, which replaces an earlier one of the same trial."""
        self.results = [other for other in self.results if other.trial != result.trial]
        self.results.append(result)

    def take_results(self, document: bytes) -> None:
        """Add the results of an earlier run's JSON. Raise RefusedError if they do not fit."""
        try:
            earlier = msgspec.json.decode(document, type=BadDaysReport)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise RefusedError(f"the file is not a report of bench-bad-days: {error}") from None
        for name, before in msgspec.structs.asdict(earlier.setup).items():
            if before != getattr(self.setup, name):
                raise RefusedError(
                    f"the earlier run had {name} {before}, but this one has "
                    f"{getattr(self.setup, name)}; use the same setup or another --json file"
                )
        for result in earlier.results:
            self.add(result)

    def missing(self, trials: Collection[Trial]) -> list[Trial]:
        """Return the trials that have no outcome yet. A bad outcome is not measured again."""
        return [trial for trial in trials if self.outcome(trial) is None]

    def outcome(self, trial: Trial | None) -> TrialOutcome | None:
        """Return the outcome of a trial, or None if it was not measured."""
        return next((result.outcome for result in self.results if result.trial == trial), None)


def better_system(hafw: TrialOutcome, peer: TrialOutcome) -> str:
    """Return "hafw", "peer", "equal", or "mixed" if each is worse in some respect."""
    if hafw.is_worse_than(peer):
        return "mixed" if peer.is_worse_than(hafw) else "peer"
    return "hafw" if peer.is_worse_than(hafw) else "equal"


def render_bad_days(report: BadDaysReport, *, markdown: bool = False) -> str:
    """Format a report as a table with one row for each pair, followed by notes."""
    head = ["standing fault", "event", "hafw", "keepalived + conntrackd", "better"]
    rows = []
    verdicts = []
    for fault, event in product(FAULTS, EVENTS):
        hafw = report.outcome(trial_for("hafw", fault, event))
        peer = report.outcome(trial_for("peer", fault, event))
        verdict = "-"
        if hafw and peer:
            verdict = better_system(hafw, peer)
            verdicts.append(verdict)
        if hafw or report.outcome(Trial("peer", fault, event)):
            rows.append([fault, event, _cell(hafw), _cell(peer), verdict])
    if markdown:
        lines = [f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows)]
    else:
        lines = table(head, rows)
    return "\n".join([*lines, "", *_notes(report, verdicts)]) + "\n"


def _cell(outcome: TrialOutcome | None) -> str:
    """Format an outage, followed by any lost connections and split brain."""
    if outcome is None:
        return "-"
    parts = ["lasting outage" if outcome.lasting else f"{outcome.outage_ms / 1000:.2f} s"]
    if outcome.lost and not outcome.lasting:
        parts.append(f"{outcome.lost} of {outcome.connections} lost")
    if outcome.split_brain_ms:
        parts.append(f"split brain {outcome.split_brain_ms} ms")
    return ", ".join(parts)


def _notes(report: BadDaysReport, verdicts: Sequence[str]) -> list[str]:
    """Return the totals, the setup, the results with `quorum: strict`, and the failures."""
    setup = report.setup
    totals = [f"{name} {verdicts.count(name)}" for name in ("hafw", "peer", "mixed", "equal")]
    notes = [
        f"Better: {', '.join(totals)}.",
        f"{setup.versions}; Linux {setup.kernel}, {setup.cpus} CPUs; IPv4, strict TCP, NAT.",
        f"The lease is {setup.lease_ms} ms, and the advertisement interval {setup.advert_ms} ms.",
        f"A lasting outage had not ended {setup.lasting_s} s after the event.",
    ]
    for result in report.results:
        if result.outcome is None:
            notes.append(f"NOT MEASURED, {result.trial}: {result.problem}")
        elif result.failed:
            notes.append(f"TWO ACTIVE GATEWAYS, {result.trial}")
        elif result.trial.system == "hafw-strict":
            notes.append(f"{result.trial}: {_cell(result.outcome)}.")
    return notes
