"""What `make bench-peers` found, as text and as Markdown. Pure.

The JSON form is the structs themselves; its keys are a contract.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

from hafw.lab.bench.failover import FaultResult
from hafw.lab.drills.report import table
from hafw.lab.judges.overlap import percentile


class Fate(msgspec.Struct):
    """Of one session: why it was lost at the takeover, or when the cut node came back."""

    kind: str
    takeover: str = ""
    back: str = ""


class Cost(msgspec.Struct, frozen=True):
    """Of all nodes together, hafw's witness too. `cpu_percent` of one core; memory as PSS."""

    cpu_percent: float
    memory_bytes: int
    sent_bytes_s: float
    connections_s: float


class Column(msgspec.Struct):
    """One setup. `problems`: what could not be measured, and why. `restarts`: keepalived's."""

    name: str
    system: str
    timers: str
    faults: list[FaultResult] = []
    sessions: list[Fate] = []
    rest: Cost | None = None
    load: Cost | None = None
    problems: list[str] = []
    restarts: int = 0

    @property
    def failed(self) -> bool:
        """Two masters and lost flows are failures of hafw; the peer's are figures."""
        lost = any(fate.takeover or fate.back for fate in self.sessions)
        dual = any(fault.dual_ms for fault in self.faults)
        return bool(self.problems) or (self.system == "hafw" and (lost or dual))


class PeersReport(msgspec.Struct):
    started: str
    kernel: str
    cpus: int
    versions: str
    columns: list[Column] = []
    version: int = 1


def as_text(report: PeersReport) -> str:
    head = ["", *(column.name for column in report.columns)]
    lines = [*table(head, _rows(report)), "", "peer: keepalived + conntrackd", *_notes(report)]
    for column in report.columns:
        lost = Counter(
            f"{fate.kind}, at the {'takeover' if fate.takeover else 'return'}: {why}"
            for fate in column.sessions
            if (why := fate.takeover or fate.back)
        )
        lines += [f"{column.name} lost {count} of {what}" for what, count in sorted(lost.items())]
    return "\n".join(lines) + "\n"


def as_markdown(report: PeersReport) -> str:
    head = ["", *(f"{at.system}, {at.name.partition('-')[2]}" for at in report.columns)]
    rows = [head, ["---", *["---:"] * len(report.columns)], *_rows(report)]
    return "\n".join([*(f"| {' | '.join(row)} |" for row in rows), "", *_notes(report)]) + "\n"


def _notes(report: PeersReport) -> list[str]:
    return [
        f"{report.versions}; Linux {report.kernel}, {report.cpus} CPUs; IPv4, strict TCP.",
        "A cut takes all links of the master until the other has taken over; then it is back, "
        "not restarted.",
        "Costs are of all nodes together: hafw has three, and encrypts over two links.",
        *(
            f"At {at.timers} ms keepalived's VRRP process died and was restarted ({at.restarts}x)."
            for at in report.columns
            if at.restarts
        ),
        *(f"NOT MEASURED, {at.name}: {text}" for at in report.columns for text in at.problems),
    ]


def _rows(report: PeersReport) -> list[list[str]]:
    columns = [_cells(column) for column in report.columns]
    names = dict.fromkeys(name for cells in columns for name in cells)
    return [[name, *(cells.get(name, "-") for cells in columns)] for name in names]


def _cells(column: Column) -> dict[str, str]:
    cells = {
        "heartbeat/lease or advert, ms": column.timers,
        "cuts timed": str(len(column.faults)),
        "outage, ms: median (worst)": _spread([fault.outage_ms for fault in column.faults]),
        "two masters once back, ms": _spread([fault.dual_ms for fault in column.faults]),
    }
    for kind in ("NAT", "FTP"):
        own = [fate.takeover for fate in column.sessions if fate.kind.startswith(kind)]
        cells[f"{kind} flows lost at takeover"] = _share(own)
    left = [fate.back for fate in column.sessions if not fate.takeover]
    cells["of the rest, lost once back"] = _share(left)
    if rest := column.rest:
        cells["at rest: CPU, % of a core"] = f"{rest.cpu_percent:.2f}"
        cells["at rest: memory, MB"] = f"{rest.memory_bytes / 1e6:.0f}"
        cells["at rest: sent, kB/s"] = f"{rest.sent_bytes_s / 1e3:.1f}"
    if load := column.load:
        cells["load: new connections/s"] = f"{load.connections_s:.0f}"
        cells["load: CPU, % of a core"] = f"{load.cpu_percent:.1f}"
        cells["load: memory, MB"] = f"{load.memory_bytes / 1e6:.0f}"
        cells["load: on sync links, kB/s"] = f"{load.sent_bytes_s / 1e3:.0f}"
    return cells


def _spread(values: Sequence[float]) -> str:
    return f"{percentile(sorted(values), 50):.0f} ({max(values):.0f})" if values else "-"


def _share(reasons: Sequence[str]) -> str:
    return f"{sum(map(bool, reasons))} of {len(reasons)}" if reasons else "-"
