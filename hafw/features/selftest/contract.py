"""The definitions that hafw-probed shares with hafwd and the policy compiler."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from zlib import crc32

import msgspec

from hafw.base.conditions import Condition
from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.ipc.daemon_report import DaemonReport
from hafw.base.paths import NodePaths
from hafw.config.inherited import encode_cluster
from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import ReachTarget

DAEMON = "probed"
REACH_FILE = "probed.reach"
DOUBTED_FILE = "doubted-macs"
INCONCLUSIVE_FILE = "inconclusive-macs"
BACKUP_BIT = 1 << 31
"""The bit that is set in the tickets of a BACKUP. Their probes need no open gate."""


def probed_config_id(config: ClusterConfig) -> int:
    """Return a checksum that shows whether hafw-probed has the current configuration."""
    return crc32(encode_cluster(config))


class ProbedReport(DaemonReport):
    """The status that hafw-probed writes for hafwd every second."""

    FILE = "probed.report"

    unfit: dict[str, Condition] = msgspec.field(default_factory=dict)
    """The reason for each group that the node has resigned from, by the group's name."""
    dead_segments: list[str] = msgspec.field(default_factory=list)
    """The segments on which the node's port drops all frames."""


class ReachReport(msgspec.Struct, frozen=True):
    """The results of `hafw.features.selftest.reach`.

    The file outlasts hafw-probed, because a BACKUP could not find a refused virtual MAC again.
    """

    reached: frozenset[tuple[ReachTarget, int]] = frozenset()
    """The targets that have passed, each with the last term in which it did; 0 for a spare MAC."""
    refused: frozenset[ReachTarget] = frozenset()
    doubted: frozenset[ReachTarget] = frozenset()
    """The groups' targets that have not passed since their port refused a foreign MAC."""
    terms: dict[str, int] = {}
    """The terms of the groups to which the following fields apply."""
    suspected: frozenset[str] = frozenset()
    """The groups whose latest round has failed, unless the whole segment is cut."""
    alarms: list[tuple[ReachTarget, Condition]] = []
    inconclusive: frozenset[ReachTarget] = frozenset()
    """The virtual MACs that no peer heard and no host answered when they were last tested."""
    awaited: frozenset[ReachTarget] = frozenset()
    """The virtual MACs that a switch seems to keep at another port, and may still release."""


def read_reach(paths: NodePaths) -> ReachReport:
    """Return the last `ReachReport`. After a boot, only `doubted` and `inconclusive` remain."""
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode((paths.run / REACH_FILE).read_bytes(), type=ReachReport)
    return ReachReport(
        doubted=_read_targets(paths.lib / DOUBTED_FILE),
        inconclusive=_read_targets(paths.lib / INCONCLUSIVE_FILE),
    )


def write_reach(paths: NodePaths, report: ReachReport) -> None:
    """Store a `ReachReport`. Raises StateError."""
    write_atomically(paths.run / REACH_FILE, msgspec.json.encode(report), mode=0o600)
    lasting = {DOUBTED_FILE: report.doubted, INCONCLUSIVE_FILE: report.inconclusive}
    for name, targets in lasting.items():
        if targets != _read_targets(paths.lib / name):
            with suppress(StateError):  # A full disk must not hold up the test.
                write_atomically(paths.lib / name, msgspec.json.encode(targets), mode=0o600)


def _read_targets(file: Path) -> frozenset[ReachTarget]:
    """Return the targets that are stored for the next boot."""
    with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return msgspec.json.decode(file.read_bytes(), type=frozenset[ReachTarget])
    return frozenset()
