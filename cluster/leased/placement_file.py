"""Store the candidate ranking that Raft last agreed on, in `/var/lib/hafw/NODE/standing`.

hafw-raftd starts after hafw-leased and may have no leader for a while. Without this file, a node
in maintenance would claim groups at every boot. hafwd writes the file and hafw-leased reads it. If
it is missing or damaged, all nodes count as online, in the order of cluster.yaml. A wrong rank
costs a move, and never endangers a lease.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from cluster.raft.state import State
from hafw.base.durable import write_atomically
from hafw.base.ipc.messages import Placement

_BYTES_MAX = 65536
"""15 groups with 62 candidates each need about 4 kB."""


def placement_of(state: State) -> Placement:
    """Extract from the Raft state the group orders and node states that rank candidates."""
    ids = {member.name: member.id for member in state.members}
    return Placement(
        orders={group.index: [ids[name] for name in group.ranked] for group in state.groups},
        last=sorted(m.id for m in state.members if m.state == "draining" or m.votes == "no"),
        out=sorted(m.id for m in state.members if m.state in ("maintenance", "left")),
        cleared={member.id: member.cleared for member in state.members if member.cleared},
    )


def read_placement(path: Path) -> Placement:
    """Read the stored candidate ranking. A missing or damaged file gives an empty one."""
    try:
        with path.open("rb") as file:
            found = msgspec.json.decode(file.read(_BYTES_MAX), type=Placement)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return Placement({}, [], [])
    return Placement(*msgspec.structs.astuple(found))


def write_placement(path: Path, standing: Placement) -> None:
    """Store the candidate ranking atomically. Raises StateError."""
    write_atomically(path, msgspec.json.encode(standing) + b"\n", mode=0o600)
