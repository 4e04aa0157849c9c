"""Example results of successful drills."""

import msgspec

from hafw.base.human import make_epoch
from hafw.lab.checkers.overlap import FrameVerdict, GateVerdict
from hafw.lab.drills.report import (
    DrillResult,
    ProbeResult,
    StepResult,
    StrictReading,
)

PROBE = ProbeResult(
    name="snat udp", family=4, outage_ms=98.4, resolution_ms=2.0, before=1219, after=5068,
    unit="packets", missing=84, wrong=0, established_s=1.21, replica=True,
)  # fmt: skip
STREAM = ProbeResult(
    name="snat tcp-up", family=6, outage_ms=0.0, resolution_ms=49.2, before=2_600_000,
    after=10_900_000, unit="bytes", missing=0, wrong=0, established_s=1.21, replica=False,
)  # fmt: skip
IDLE = msgspec.structs.replace(PROBE, name="snat tcp-idle", outage_ms=None, replica=None)
STEP = StepResult(
    what="power cut of gw1", at_s=1.6, holder_before="gw1", holder_after="gw2",
    epoch_before=make_epoch(1, 1, 1), epoch_after=make_epoch(1, 2, 2), takeover_ms=97.2,
    outage_ms=98.4, ready_s=4.5, lease_ms=100,
)  # fmt: skip
GATE = GateVerdict(
    dual_ms=0, possible_ms=0, allowed_ms=0, unguarded_ms=0, samples=6521,
    sample_gap_p99_ms=1.28, sample_gap_max_ms=4.0, possible_max_ms=0, look_gap_max_ms=101.4,
    spans=[],
)  # fmt: skip
FRAMES = FrameVerdict(
    dual_ms=0, allowed_ms=0, apart=0, injected=3343, forwarded={"gw1": 1926, "gw2": 1413}
)
STRICT = StrictReading("at the end", "gw1", 0, 0)
GOOD = DrillResult(
    drill="power-cut", variant="restart", seconds=7.4, probes=[PROBE, STREAM, IDLE], steps=[STEP],
    gate=GATE, frames=FRAMES, strict=[STRICT], agent_late_ms=4.5,
)  # fmt: skip
