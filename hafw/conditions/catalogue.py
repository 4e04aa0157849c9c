"""The whole catalogue, and the validation of conditions that other processes send. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from hafw.conditions import fitness, hafwd
from hafw.conditions.fields import is_valid
from hafw.conditions.model import KINDS, UNCLASSIFIED, Condition

MODULES = (fitness, hafwd)


def accept(condition: Condition | None, sentence: str) -> Condition:
    """Return a received condition if this release knows it, or else its sentence, unclassified.

    Remedies are built from the fields and typed by root, so every field must have its type. Fields
    that a later release has added are dropped.
    """
    kind = None if condition is None else KINDS.get(condition.code)
    if condition is not None and kind is not None:
        fields = {name: value for name, value in condition.fields.items() if name in kind.fields}
        if len(fields) == len(kind.fields) and all(map(is_valid, fields, fields.values())):
            return Condition(kind.code, fields)
    return UNCLASSIFIED(text=sentence)


def received(sentences: Sequence[str], conditions: Sequence[Condition]) -> list[Condition]:
    """Validate the conditions that were sent beside sentences, one for each and in their order.

    An older release sends only the sentences.
    """
    if len(conditions) != len(sentences):
        return [UNCLASSIFIED(text=sentence) for sentence in sentences]
    return list(map(accept, conditions, sentences))
