"""The whole catalogue, and which codes each sender may use. Pure."""

from __future__ import annotations

from types import ModuleType

from hafw.conditions import (
    comparison,
    fitness,
    hafwd,
    keys,
    leased,
    raftd,
    services,
    status,
    syncd,
)
from hafw.conditions.model import KINDS, Kind

MODULES = (fitness, status, comparison, hafwd, leased, syncd, raftd, keys, services)


def codes_of(*modules: ModuleType) -> list[str]:
    """Return the codes that these modules of the catalogue declare, in their order."""
    return [at.code for module in modules for at in vars(module).values() if isinstance(at, Kind)]


UNFIT = frozenset(codes_of(fitness))
FROM_LEASED = frozenset(codes_of(fitness, leased, keys))
FROM_SYNCD = frozenset(codes_of(syncd, keys))
FROM_RAFTD = frozenset(codes_of(raftd, keys))
FROM_PEER = frozenset(KINDS).difference(codes_of(comparison))
"""The codes that each kind of sender may use."""
