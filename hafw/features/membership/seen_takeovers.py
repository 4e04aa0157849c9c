"""Remember this node's takeovers until Raft's history has them.

Without a majority, a takeover may be long over when it can be recorded. Its time and its reason
are therefore noted when hafwd first sees it, and kept in a file. Only the functions that read
and write that file are not pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster.raft.state import HISTORY_MAX, Epoch, MoveRecord, Name, NodeId, Reason
from hafw.base.durable import write_atomically
from hafw.base.ipc.messages import GroupLeaseStatus, LeasedStatus, Tenure
from hafw.config.model import ClusterConfig
from hafw.status.takeovers import find_takeover, lost_reason, takeover_reason, with_fault

FRESH_S = 10.0
"""For how long after a takeover the old holder's present state still explains it."""
_SAME_TIME_S = 0.05
"""How far two computations of the time of one takeover may differ."""
_RESTARTED = "the gateway has restarted; any holder in between is unknown"


class SeenTakeover(msgspec.Struct, frozen=True):
    """A takeover by this node, which may have won further epochs since without a break.

    `from_id` is the holder before it: 0 if hafw-leased knows of none, and None if it is too old to
    say. The history then names that holder, so `reasons` has a reason for each node, and for 0.
    `first_s` and `latest_s` are the times on the wall clock at which the two epochs began.
    """

    group: Name
    first_epoch: Epoch
    epoch: Epoch
    first_s: float
    latest_s: float
    from_id: NodeId | None
    reasons: dict[int, Reason]


def with_current_takeovers(
    seen: Iterable[SeenTakeover],
    config: ClusterConfig,
    leased: LeasedStatus,
    *,
    now_s: float,
    obstacles: Mapping[tuple[str, str], str],
) -> list[SeenTakeover]:
    """Add the takeovers of the groups that this node holds. A known one keeps its reasons.

    `obstacles` says why traffic would not reach a gateway, by group and gateway.
    """
    names = {group.index: name for name, group in config.groups.items()}
    found = {(known.group, known.first_epoch): known for known in seen}
    for group in leased.groups:
        if not group.active or group.group not in names:
            continue
        name = names[group.group]
        takeover = find_takeover(leased, group.group, group.epoch)
        reported = takeover.tenure if takeover else None
        tenure = reported or Tenure(group.epoch, 0, leased.now_ns, leased.now_ns)
        age_s = (leased.now_ns - tenure.first_ns) / 1e9
        latest_s = round(now_s - (leased.now_ns - tenure.latest_ns) / 1e9, 3)
        key = name, tenure.first_epoch
        if key not in found:
            found[key] = SeenTakeover(
                group=name,
                first_epoch=tenure.first_epoch,
                epoch=group.epoch,
                first_s=round(now_s - age_s, 3),
                latest_s=latest_s,
                from_id=reported.from_id if reported else None,
                reasons=_reasons(config, leased, group, name, obstacles, is_fresh=age_s < FRESH_S),
            )
        elif found[key].epoch != group.epoch:
            found[key] = replace(found[key], epoch=group.epoch, latest_s=latest_s)
    return list(found.values())[-HISTORY_MAX:]


def _reasons(
    config: ClusterConfig,
    leased: LeasedStatus,
    group: GroupLeaseStatus,
    name: str,
    obstacles: Mapping[tuple[str, str], str],
    *,
    is_fresh: bool,
) -> dict[int, str]:
    """Return the reason for a takeover, for each node that may have held the group before."""
    takeover = find_takeover(leased, group.group, group.epoch)
    reasons = {}
    for from_id in (0, *(node.id for node in config.nodes.values())):
        why = takeover_reason(config, leased, from_id, takeover)
        if from_id not in (0, leased.node_id):
            if is_fresh:
                obstacle = obstacles.get((name, config.node_name(from_id)), "")
                why = with_fault(why, config, group, leased, from_id, obstacle)
            else:
                why = lost_reason(config, from_id, takeover)
        reasons[from_id] = why[:120]
    return reasons


def missing_record(
    config: ClusterConfig, seen: SeenTakeover, own_id: int, history: Sequence[MoveRecord]
) -> MoveRecord | None:
    """Return the record of a takeover, or None if the history has it."""
    known = [move for move in history if move.group == seen.group]
    for move in known:
        # The history may have it under a later epoch.
        is_same = move.to_id == own_id and abs(move.at_s - seen.first_s) < _SAME_TIME_S
        if move.epoch == seen.epoch or (is_same and move.epoch > seen.epoch):
            return None
    earlier = [move for move in known if move.epoch < seen.epoch]
    last_id = max(earlier, key=lambda move: move.epoch).to_id if earlier else 0
    is_continued = any(move.to_id == own_id and move.epoch >= seen.first_epoch for move in earlier)
    from_id = last_id
    if not is_continued and seen.from_id and seen.from_id != own_id:
        from_id = seen.from_id  # The history may lack that gateway's takeover.
    why = seen.reasons.get(from_id) or lost_reason(config, from_id)
    if not is_continued and (last_id, seen.from_id) == (own_id, 0):
        why = _RESTARTED
    at_s = seen.latest_s if is_continued else seen.first_s
    return MoveRecord(seen.group, seen.epoch, from_id, own_id, at_s, why)


def read_takeovers(file: Path) -> list[SeenTakeover]:
    """Return the stored takeovers, oldest first, or none if they cannot be read."""
    with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return msgspec.json.decode(file.read_bytes(), type=list[SeenTakeover])
    return []


def write_takeovers(file: Path, seen: Sequence[SeenTakeover]) -> None:
    """Store the takeovers that wait for Raft. Raises StateError."""
    write_atomically(file, msgspec.json.encode(seen), mode=0o600)
