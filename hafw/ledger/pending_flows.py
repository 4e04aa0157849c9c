"""``RUN/flows``: the changes whose refused flows a gateway has yet to end (ADR 0067). Shell.

The directory outlives a restart of hafwd, but not the conntrack table that it describes.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.ledger.decisions import content_hash

UNGROUPED = 0
"""The group index of the flows that only one gateway has, such as its own connections."""
AddressSpan = tuple[bytes, bytes]
"""A first address and the address after the last, as in `hafw.lists.spans`."""
_PENDING = "pending"
_SESSIONS = "list-sessions"


class Rules(NamedTuple):
    """A policy and the cluster.yaml that it was loaded with, by the names of their copies."""

    pack: str
    cluster: str


class PendingFlows(msgspec.Struct, frozen=True):
    """What has changed since a gateway's flows were last judged."""

    current: Rules | None = None
    ruleset: str = ""
    """The hash of the ruleset that was compiled from `current`."""
    earlier: tuple[Rules, ...] = ()
    """The replaced rules, which may have let in flows that `current` refuses."""
    addresses: dict[str, list[AddressSpan]] = {}
    """The addresses that have entered or left each live set."""
    was_unfiltered: bool = False
    """True if the tables were missing or damaged, so that any flow without a group may be in."""
    hours_changed: bool = False
    """True if the hours of a rule may have begun or ended."""
    hours_s: int = 0
    hours_epochs: dict[int, int] = {}
    """A time of the system clock, and the held groups' epochs, whose hours are recorded."""
    may_admit: bool = False
    """True if another policy was loaded while peers were shut out, which it may accept again."""
    is_lasting: bool = True
    """False in a worker's task if `current` is on trial or outdated, and so admits no peer."""
    groups: frozenset[int] = frozenset()
    """The indexes of the groups whose flows remain to be judged."""
    sessions: tuple[str, ...] = ()
    """The ssh sessions that have made the changes, as in `FlowOptions`."""
    rank: str = ""
    """The rank of the last decision whose `FlowOptions` were taken."""
    lists: str = ""
    lists_ms: int = 0
    """The hash of the live lists when they were last compared, and the time of that."""
    ended_by_group: dict[int, int] = {}
    """How many flows were ended since the last load, by the index of their group."""
    overruled: frozenset[int] = frozenset()
    """The aliases of the overruled revisions that have been recorded as earlier rules."""

    @property
    def concerns_groups(self) -> bool:
        """True if the flows of groups need a test too."""
        return bool(self.earlier or self.addresses or self.hours_changed or self.may_admit)


def flows_directory(paths: NodePaths) -> Path:
    """Return the directory with the record, the copies of `Rules` and an operator's sessions."""
    return paths.run / "flows"


def read_pending(paths: NodePaths) -> PendingFlows:
    """Return the stored record, or an empty one."""
    with suppress(OSError, ValueError):
        return msgspec.msgpack.decode(
            (flows_directory(paths) / _PENDING).read_bytes(), type=PendingFlows
        )
    return PendingFlows()


def write_pending(paths: NodePaths, pending: PendingFlows) -> None:
    """Store the record, and remove the copies that it does not name. Raises StateError."""
    write_flows_file(paths, _PENDING, msgspec.msgpack.encode(pending))
    needed = {name for rules in (pending.current, *pending.earlier) for name in rules or ()}
    for file in flows_directory(paths).glob("?" * 64):
        if file.name not in needed:
            file.unlink(missing_ok=True)


def copy_rules(paths: NodePaths, cluster_file: Path, pack: Path | None = None) -> Rules:
    """Copy a cluster.yaml, and a pack or else the loaded policy. Raises OSError or StateError."""
    names = []
    for content in [file.read_bytes() for file in (pack or paths.loaded_pack, cluster_file)]:
        names.append(content_hash(content))
        write_flows_file(paths, names[-1], content)
    return Rules(*names)


def store_sessions(paths: NodePaths, sessions: tuple[str, ...]) -> None:
    """Leave the ssh sessions that the next change of a list spares. Raises StateError."""
    write_flows_file(paths, _SESSIONS, msgspec.msgpack.encode(sessions))


def take_sessions(paths: NodePaths) -> tuple[str, ...]:
    """Return and remove the sessions that were left for a change of a list."""
    file = flows_directory(paths) / _SESSIONS
    with suppress(OSError, ValueError):
        sessions = msgspec.msgpack.decode(file.read_bytes(), type=tuple[str, ...])
        file.unlink()
        return sessions
    return ()


def write_flows_file(paths: NodePaths, name: str, content: bytes) -> None:
    """Write a file that only root can read. Raises StateError."""
    try:
        flows_directory(paths).mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise StateError(f"cannot write {flows_directory(paths)}: {error.strerror}") from None
    write_atomically(flows_directory(paths) / name, content, mode=0o600)
