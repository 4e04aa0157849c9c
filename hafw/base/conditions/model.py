"""A condition, and the catalogue entry that gives it a severity, a text and a remedy. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Flag, StrEnum, auto
from string import Formatter
from typing import NamedTuple

import msgspec

from hafw.base.conditions.fields import FIELD_TYPES, FieldType, Value, is_valid

KINDS: dict[str, Kind] = {}
"""The kinds of all imported catalogue modules, by code."""

_OPTIONAL = re.compile(r"\[([^][|]*)\|?([^][]*)\]")
_NUMBER = re.compile(r"(?<![\w.:/-])\d+(\.\d+)?(?![\w.:/])")
"""A number that is not part of a name or an address."""
_COMMAND = re.compile(r"(?:on \{(\w+)\}: )?`([^`]*)`[,;]? ?(.*)")
"""The template of a remedy that starts with a command."""


class Severity(StrEnum):
    """How serious a condition is. The values appear in JSON and in metrics."""

    FAILURE = "failure"
    """Something is broken now, either forwarding or what should take over."""
    WARNING = "look"
    """Everything works, but somebody should check it some time."""
    NOTE = "note"
    """Information that does not make the cluster unhealthy."""


FAILURE = Severity.FAILURE
WARNING = Severity.WARNING
NOTE = Severity.NOTE


class Subject(StrEnum):
    """What a condition is about. The subject's name is the ``scope`` in `hafwctl status`."""

    NODE = "node"
    GROUP = "group"
    CLUSTER = "cluster"


class Need(StrEnum):
    """What hosts need from the gateways. The values appear in JSON and in metrics."""

    ROUTER = "router"
    INTERNET = "internet"
    NAMES = "names"


class Failover(Flag):
    """What a condition means for a failover. Several effects can be combined with ``|``."""

    UNAFFECTED = auto()
    """A failover works as well as it would without the condition."""
    COUNTED = auto()
    """The lease or a rule of its own in `hafw.status` accounts for the fault, as for a vote."""
    BLOCKED = auto()
    """Traffic or a service would be lost after a gateway with the condition has taken over."""
    DOUBTFUL = auto()
    """With the condition on either gateway, the successor may lack the traffic or its state."""
    LOSES_FLOWS = auto()
    """The successor of a holder with the condition lacks some of its connections."""
    LOSES_HOSTS = auto()
    """Some hosts would not follow the group, whichever gateway has noticed that."""
    NEEDS_BACKUP = auto()
    """Traffic depends on a gateway with the condition, even while that is not ACTIVE."""
    UNPREDICTABLE = auto()
    """A group lacks the single forwarding gateway from which every prediction starts."""


class Command(NamedTuple):
    """A command line, the node to type it on, and the rest of the remedy."""

    node: str
    line: str
    advice: str


class Condition(msgspec.Struct, frozen=True, omit_defaults=True):
    """One failure, warning or note: a stable code and its fields. Call a `Kind` to make one.

    A condition from another process must pass `accept` before use.
    """

    code: str
    fields: dict[str, Value] = {}

    def __hash__(self) -> int:
        return hash(self.code)

    def __str__(self) -> str:
        """Return the sentence for logs and for the string fields of messages."""
        kind = self.kind
        if not kind.inline:
            return self.text
        remedy = render(kind.remedy.removeprefix("on {node}: "), self.fields)
        return f"{self.text}: {remedy}"

    @property
    def kind(self) -> Kind:
        """The catalogue entry for the code."""
        return KINDS[self.code]

    @property
    def severity(self) -> Severity:
        """The severity that the catalogue gives the code."""
        return self.kind.severity

    @property
    def text(self) -> str:
        """What is wrong, for people."""
        return render(self.kind.text, self.fields)

    @property
    def identity(self) -> tuple[str, ...]:
        """A key that stays equal while only ages and counts in the condition change."""
        return self.code, *(
            without_numbers(str(value)) if FIELD_TYPES[name] is FieldType.TEXT else str(value)
            for name, value in sorted(self.fields.items())
            if FIELD_TYPES[name] is not FieldType.MEASURE
        )

    def remedy(self, node: str) -> str:
        """Return what to do if `node` has this condition; empty if there is nothing to add."""
        return render(self.kind.remedy, {**self.fields, "node": node})

    def command(self, node: str) -> Command | None:
        """Return the remedy in parts, if it starts with a command to type."""
        fields: dict[str, Value] = {**self.fields, "node": node}
        parts = _COMMAND.fullmatch(_choose_parts(self.kind.remedy, fields))
        if parts is None:
            return None
        place, line, rest = parts.groups()
        return Command(str(fields[place or "node"]), render(line, fields), render(rest, fields))

    def replace(self, **fields: Value) -> Condition:
        """Return a copy in which these fields have new values."""
        return Condition(self.code, self.fields | fields)


class Follows:
    """A rule that makes a condition the consequence of another one, the cause.

    Each keyword names a field of the cause and the field of the consequence that must be equal to
    it, or contain it; ``node`` is the node that has the condition. `where` gives fields of the
    cause a fixed value, and `only` those of the consequence. ``Follows("policy_missing",
    node="peer")`` reads: the node in my field ``peer`` has the condition ``policy_missing``.
    """

    def __init__(
        self,
        code: str,
        *,
        where: Mapping[str, Value] | None = None,
        only: Mapping[str, Value] | None = None,
        **same: str,
    ) -> None:
        self.code = code
        self.where = where or {}
        self.only = only or {}
        self.same = same

    def links(self, cause: Mapping[str, Value], consequence: Mapping[str, Value]) -> bool:
        """Return True if two conditions with these fields, ``node`` included, meet the rule."""

        def has(field: Value, value: Value) -> bool:
            return value in field if isinstance(field, list) else value == field

        return (
            self.where.items() <= cause.items()
            and self.only.items() <= consequence.items()
            and all(
                has(consequence[own], cause[cause_field]) for cause_field, own in self.same.items()
            )
        )


class Kind:
    """An entry of the catalogue. Call it with its fields to make a `Condition`.

    `text` and `remedy` are `str.format` templates, and their placeholders are the fields; `extra`
    names fields that neither shows. ``[A]`` is left out if the first field in A is empty, 0 or
    false, and ``[A|B]`` then shows B. In `remedy`, ``{node}`` is the node that has the condition,
    and a command stands in backticks. With `inline`, the remedy is also appended to the sentence.

    `takes` is what hosts lose while a group or an ACTIVE gateway has the condition, and with
    `takes_as_backup` while any gateway has it (`hafw.status.online`). The loss is limited to the
    address family in `takes_family` or in the field ``family``, ``ipv6``, ``address`` or
    ``network``, and to the line in the field ``provider``, ``uplink`` or ``segment``.

    Every failure and warning must state its effect on a `failover`. A note can have none, because
    it is not sent to the other nodes.
    """

    def __init__(
        self,
        code: str,
        severity: Severity,
        text: str,
        remedy: str = "",
        *,
        subject: Subject = Subject.NODE,
        extra: Iterable[str] = (),
        follows: Iterable[Follows] = (),
        inline: bool = False,
        takes: Need | None = None,
        takes_family: int = 0,
        takes_as_backup: bool = False,
        failover: Failover | None = None,
    ) -> None:
        assert failover or severity is NOTE, f"{code} must state its effect on a failover"
        assert not failover or severity is not NOTE, f"the note {code} cannot affect a failover"
        self.code = code
        self.severity = severity
        self.subject = subject
        self.text = text
        self.remedy = remedy
        self.inline = inline
        self.takes = takes
        self.takes_family = takes_family
        self.takes_as_backup = takes_as_backup
        self.failover = failover or Failover.UNAFFECTED
        self.follows = tuple(follows)
        in_remedy = [name for name in placeholders(remedy) if name != "node"]
        self.fields = tuple(dict.fromkeys((*placeholders(text), *in_remedy, *extra)))
        self.has_safe_remedy = all(FIELD_TYPES[name] is not FieldType.TEXT for name in in_remedy)
        """True if the remedy has no free text in it, and so may be built from a peer's fields."""
        assert code not in KINDS, f"two conditions have the code {code}"
        assert FIELD_TYPES.keys() >= set(self.fields), f"{code} has a field without a type"
        KINDS[code] = self

    def __call__(self, **fields: Value | Iterable[str | int]) -> Condition:
        """Return a condition of this kind. Every field must be given."""
        assert fields.keys() == set(self.fields), f"{self.code} has the fields {self.fields}"
        return Condition(
            self.code,
            {
                name: value if isinstance(value, str | int | float) else list(value)
                for name, value in fields.items()
            },
        )

    def __repr__(self) -> str:
        return f"Kind({self.code!r})"


def placeholders(template: str) -> list[str]:
    """Return the names of the fields that a template shows."""
    return [name for _, name, _, _ in Formatter().parse(template) if name]


def render(template: str, fields: Mapping[str, Value]) -> str:
    """Fill in a template of the catalogue, as `Kind` describes it."""
    words = []
    for literal, name, spec, _ in Formatter().parse(_choose_parts(template, fields)):
        words.append(literal.replace("`", ""))
        if name:
            words.append(_format(fields[name], spec or ""))
    return "".join(words)


def _choose_parts(template: str, fields: Mapping[str, Value]) -> str:
    """Resolve the square brackets of a template."""
    return _OPTIONAL.sub(
        lambda part: part[1] if fields[placeholders(part[1])[0]] else part[2],
        template,
    )


def _format(value: Value, spec: str) -> str:
    """Format one field. For a field that holds a list, `spec` is the separator."""
    if isinstance(value, list):
        return (spec or ", ").join(map(str, value))
    if isinstance(value, bool):
        return ""
    return value if isinstance(value, str) else format(value, spec)


def without_numbers(text: str) -> str:
    """Mask the numbers in free text, so that a text which counts compares as equal."""
    return _NUMBER.sub("#", text)


def sentences(conditions: Iterable[Condition]) -> list[str]:
    """Render conditions for a log, or for a string field of a message."""
    return [str(condition) for condition in conditions]


UNCLASSIFIED = Kind("unclassified", Severity.FAILURE, "{text}", failover=Failover.UNAFFECTED)
"""A sentence from a daemon or a peer of another release, which sent no code that is known here."""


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
    texts: Sequence[str], conditions: Sequence[Condition], allowed: Collection[str] = KINDS
) -> list[Condition]:
    """Validate the conditions that were sent beside sentences, one for each and in their order.

    If their numbers differ, only the sentences count.
    """
    if len(conditions) != len(texts):
        return [UNCLASSIFIED(text=sentence) for sentence in texts]
    return [
        accept(condition, sentence, allowed)
        for condition, sentence in zip(conditions, texts, strict=True)
    ]
