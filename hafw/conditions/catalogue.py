"""The whole catalogue, and the validation of conditions that other processes send. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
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
from hafw.conditions.fields import is_valid
from hafw.conditions.model import KINDS, UNCLASSIFIED, Condition, Kind

MODULES = (fitness, status, comparison, hafwd, leased, syncd, raftd, keys, services)


def codes_of(*modules: ModuleType) -> list[str]:
    """Return the codes that these modules of the catalogue declare, in their order."""
    return [at.code for module in modules for at in vars(module).values() if isinstance(at, Kind)]


UNFIT = frozenset(codes_of(fitness))
FROM_LEASED = frozenset(codes_of(fitness, leased, keys))
FROM_SYNCD = frozenset(codes_of(syncd, keys))
FROM_RAFTD = frozenset(codes_of(raftd, keys))
FROM_SERVICES = frozenset(codes_of(services))
FROM_PEER = frozenset(KINDS).difference(codes_of(comparison))
"""The codes that each kind of sender may use."""


def accept(condition: Condition, sentence: str, allowed: Collection[str] = KINDS) -> Condition:
    """Return a received condition if it is valid and allowed, or else its sentence, unclassified.

    Remedies are built from the fields and typed by root, so every field must have its type. Fields
    that a later release has added are dropped.
    """
    if condition.code in allowed:
        names = condition.kind.fields
        fields = {name: value for name, value in condition.fields.items() if name in names}
        if len(fields) == len(names) and all(map(is_valid, fields, fields.values())):
            return Condition(condition.code, fields)
    return UNCLASSIFIED(text=sentence)


def received(
    sentences: Sequence[str], conditions: Sequence[Condition], allowed: Collection[str]
) -> list[Condition]:
    """Validate the conditions that were sent beside sentences, one for each and in their order.

    An older release sends only the sentences.
    """
    if len(conditions) != len(sentences):
        return [UNCLASSIFIED(text=sentence) for sentence in sentences]
    return [
        accept(at, sentence, allowed) for at, sentence in zip(conditions, sentences, strict=True)
    ]
