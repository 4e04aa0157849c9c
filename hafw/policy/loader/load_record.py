"""``RUN/changeover.json``: the record that each policy load leaves for the next one. Shell.

hafwd reads it too, so this module does not import the compiler.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.policy.loader.kernel_state import loaded_marker
from hafw.policy.loader.stored_access import Access
from hafw.policy.timetable import Timetable

PLACES_MAX = 3
"""Maximum number of locations that one warning names."""
FLOW_STATEMENTS = {
    "notrack": r"\bnotrack\b",
    "ct zone": r"\bct\s+(?:original\s+|reply\s+)?zone\s+set\b",
    "tproxy": r"\btproxy\b",
    "stateless NAT": r"\b(?:ip6?\s+[sd]addr|(?:tcp|udp|th)\s+[sd]port)\s+set\b",
}
MARK_BIT = "mark bit"
"""A bit of the ct mark that an entry of `marks` sets."""
ZERO_BIT = "zero bit"
"""A bit of the ct mark that must be zero for a flow's mark to be recognized."""
OTHER_BIT = "other bit"
"""A bit of the ct mark that holds part of a rule number or of an uplink's id."""


class FlowStatement(msgspec.Struct, frozen=True):
    """The kind and location of a statement that established flows depend on, such as `notrack`.

    See `hafw.policy.loader.cut_flows`.
    """

    kind: str
    place: str


class HostNeeds(msgspec.Struct, frozen=True):
    """What a policy expects of the gateway itself. A range is a protocol and two ports."""

    open_ranges: tuple[tuple[str, int, int], ...] = ()
    uses_local_time: bool = False
    access: Access = Access()


class LoadedPolicy(msgspec.Struct, frozen=True):
    """The facts about the policy in force that the next load compares itself with.

    `ruleset` is the hash in its marker chain, `classifiers` has a hash of each classifier's
    settings, and `cut_flows` has the warnings of its own load. `entries` has the id of each rule,
    NAT rule and mark by its path, and `stateful` names the sets and objects that may be kept.
    """

    ruleset: str
    statements: dict[str, FlowStatement]
    classifiers: tuple[str, ...]
    cut_flows: tuple[str, ...]
    entries: dict[str, str] = {}
    stateful: tuple[str, ...] = ()
    needs: HostNeeds = HostNeeds()
    timetable: Timetable | None = None


def read_loaded(paths: NodePaths) -> LoadedPolicy | None:
    """Return the record of the policy that the kernel has, or None if there is no such record."""
    with suppress(OSError, msgspec.MsgspecError, KernelError):
        loaded = msgspec.json.decode(_file(paths).read_bytes(), type=LoadedPolicy)
        if loaded.ruleset == loaded_marker():
            return loaded
    return None


def write_loaded(paths: NodePaths, loaded: LoadedPolicy) -> None:
    """Save the record of the policy just loaded, ignoring write errors."""
    with suppress(StateError):  # Even if /run is full, the policy is in force.
        write_atomically(_file(paths), msgspec.json.encode(loaded), mode=0o600)


def _file(paths: NodePaths) -> Path:
    """Return the path of the load record."""
    return paths.run / "changeover.json"


def cut_flows(
    before: Mapping[str, FlowStatement], after: Mapping[str, FlowStatement]
) -> Iterator[str]:
    """Yield a warning for each way in which the change cuts or mismarks established flows."""
    for key, old in before.items():
        new = after.get(key, old)
        if old.kind in (MARK_BIT, OTHER_BIT) and (old.kind == OTHER_BIT) != (
            new.kind == OTHER_BIT
        ):
            yield (
                f"bits of the ct mark pass from `{old.place}` to `{new.place}`: established flows "
                "keep the old layout, and may have a wrong mark or none until they end"
            )
            break
    for kind in FLOW_STATEMENTS:
        removed = _only_in(before, after, kind)
        added = _only_in(after, before, kind)
        if kind == "notrack":
            if removed:
                yield (
                    f"notrack is removed or changed ({removed} of the previous policy): "
                    "established TCP connections that are no longer exempt have no conntrack "
                    "entry and are cut"
                )
            if added:
                yield (
                    f"notrack is new or changed ({added}): established flows that become "
                    "untracked are cut if they use NAT or synproxy"
                )
        elif removed or added:
            place = added or f"{removed} of the previous policy"
            yield (
                f"{kind} is added, changed or removed ({place}): established flows that it now "
                "treats differently are cut"
            )


def _only_in(
    statements: Mapping[str, FlowStatement], other: Mapping[str, FlowStatement], kind: str
) -> str:
    """Return, as text, the locations of the statements of a kind in `statements` but not
    `other`.
    """
    places = [
        found.place for key, found in statements.items() if key not in other and found.kind == kind
    ]
    more = f" and {len(places) - PLACES_MAX} more" if len(places) > PLACES_MAX else ""
    return ", ".join(places[:PLACES_MAX]) + more
