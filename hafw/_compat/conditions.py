"""Released functions that made or took apart the sentences of alarms."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from cluster.lease.wire import VERSION
from cluster.leased.meters import ClockRate
from hafw._compat.causes import causes
from hafw.conditions import Condition, Severity, fitness
from hafw.conditions.leased import HEARTBEAT_VERSION_DIFFERS, TWO_NODE_QUORUM
from hafw.conditions.model import sentences
from hafw.config.key_mismatch import key_conditions
from hafw.config.model import ClusterConfig
from hafw.ipc.messages import LeasedStatus, SyncdStatus
from hafw.kernel.nft.blocking_chains import BlockingChain
from hafw.node.network.foreign_chains import blocked_groups
from hafw.paths import NodePaths
from hafw.status.differences import different_releases
from hafw.status.facts import GateFacts
from hafw.status.gather import read_gates
from hafw.status.model import ProblemRow, ReportRow
from hafw.status.overview import root_causes
from hafw.status.rows import rotation_conflicts, rotation_progress, voter_conditions
from hafw.status.verdict import SAID_ABOVE

FORWARDING_OFF = "forwarding is off"
NO_CARRIER = "no carrier on"
UNFILTERED = str(fitness.NO_POLICY())
BEHIND = str(fitness.POLICY_OUTDATED())
NOBODY = "no node is ACTIVE"
NOT_KNOWN = "not known who is ACTIVE"
DIFFERS = "which differs from the ACTIVE node in"
SLOW_CODEC = "replication costs several times the CPU"
TWO_NODE = str(TWO_NODE_QUORUM())

Said = dict[tuple[str, str], list[str]]


class ClockRateAsText(ClockRate):
    """The released `ClockRate`, which warns in plain strings if the lease clock is slewed."""

    def alarms(self) -> list[str]:  # type: ignore[override]
        """Return the warnings about the clock's rate as sentences."""
        return sentences(super().alarms())


def other_keys(
    config: ClusterConfig, own_id: int, *, refused: Collection[int], heard: bool
) -> list[str]:
    """Return the conditions about wrong keys as sentences."""
    return sentences(key_conditions(config, own_id, "leased", refused=refused, heard=heard))


def other_release(node: str, version: int) -> str:
    """Return the alarm for a node whose heartbeats have another protocol version."""
    return str(
        HEARTBEAT_VERSION_DIFFERS(
            peer=node, newer=version > VERSION, version=version, own_version=VERSION
        )
    )


def voters_notes(config: ClusterConfig, leased: LeasedStatus) -> list[str]:
    """Return the notes about the voter set as sentences."""
    return sentences(voter_conditions(config, leased))


def rotation_notes(syncd: SyncdStatus) -> list[str]:
    """Return the note about a rotation of the sync key as a sentence."""
    return sentences(rotation_progress(syncd))


def rotation_alarms(node: str, syncd: SyncdStatus) -> list[str]:
    """Return the alarms about conflicting rotations of the sync key as sentences."""
    return sentences(rotation_conflicts(node, syncd))


def release_note(reports: Iterable[ReportRow]) -> str:
    """Return which node runs which release, or "" if all run the same."""
    return str(different_releases(reports) or "")


def said_once(problems: list[ProblemRow], *, failures: bool) -> Said:
    """Return the scopes of each root cause, by its text and remedy."""
    if any("code" in row for row in problems):
        return {
            (cause.text, cause.do): cause.scopes
            for cause in root_causes(problems, failures=failures)
        }
    scopes_by_cause: Said = {}
    for row in causes(problems):
        text = row["problem"]
        text = text.partition(": ")[2] if text.startswith("alarm of ") else text
        if (row["severity"] == Severity.FAILURE) is failures and text != SAID_ABOVE:
            scopes = scopes_by_cause.setdefault((text, row["do"]), [])
            scopes += [] if row["scope"] in scopes else [row["scope"]]
    return scopes_by_cause


def blocked_groups_as_text(
    config: ClusterConfig, node_name: str, found: Sequence[BlockingChain]
) -> dict[int, str]:
    """Return a sentence for each group whose new flows a foreign chain drops."""
    return {group: str(why) for group, why in blocked_groups(config, node_name, found).items()}


def read_gates_as_text(
    config: ClusterConfig, node: str, paths: NodePaths, alarms: list[str]
) -> dict[int, GateFacts] | None:
    """Read a node's gates, and append what is wrong with them to `alarms` as sentences."""
    conditions: list[Condition] = []
    gates = read_gates(config, node, paths, conditions)
    alarms += sentences(conditions)
    return gates
