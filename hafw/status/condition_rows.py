"""Conditions in the rows of the status document, and back. Pure."""

from __future__ import annotations

from hafw.base.conditions import Condition
from hafw.base.conditions.catalogue import FROM_LEASED, UNFIT
from hafw.base.conditions.fitness import POLICY_OUTDATED
from hafw.base.conditions.leased import NODE_STALLED
from hafw.base.conditions.model import UNCLASSIFIED, accept, received, sentences
from hafw.base.ipc.messages import LeasedStatus
from hafw.status.model import AlarmRow, ConditionColumns, NoteRow, ProblemRow, ReportRow

CANNOT_FORWARD = "cannot forward: "
TEXT_CHARS = 300
"""The longest text in a node's report."""


def condition_columns(condition: Condition) -> ConditionColumns:
    """Return the columns ``code`` and ``fields`` of a row."""
    return {"code": condition.code, "fields": condition.fields}


def condition_of(row: ProblemRow) -> Condition:
    """Return the condition of a problem."""
    return accept(Condition(row.get("code", ""), row.get("fields", {})), row["problem"])


def condition_of_alarm(row: AlarmRow) -> Condition:
    """Return the condition of an alarm."""
    return accept(Condition(row.get("code", ""), row.get("fields", {})), row["alarm"])


def alarm_row(node: str, source: str, alarm: Condition) -> AlarmRow:
    """Return a row of the table ``alarms``."""
    return {"node": node, "source": source, "alarm": str(alarm), **condition_columns(alarm)}


def note_row(node: str, source: str, note: Condition) -> NoteRow:
    """Return a row of the table ``notes``."""
    return {"node": node, "source": source, "note": str(note), **condition_columns(note)}


def stall_note_rows(notes: list[NoteRow]) -> list[NoteRow]:
    """Return one note for each node that has stalled, preferring the node's own."""
    found: dict[str, NoteRow] = {}
    for row in notes:
        if row.get("code") == NODE_STALLED.code:
            stalled = str(row["fields"]["peer"])
            if stalled not in found or row["node"] == stalled:
                found[stalled] = row
    return list(found.values())


def problem_row(scope: str, condition: Condition, source: str = "") -> ProblemRow:
    """Return a row of the table ``problems``. `source` is the daemon that raised the alarm."""
    return {
        "scope": scope,
        "problem": (f"alarm of {source}: " if source else "") + headline(condition),
        "severity": condition.severity.value,
        "do": condition.remedy(scope),
        **condition_columns(condition),
    }


def headline(condition: Condition) -> str:
    """Return the text that status shows for a condition."""
    is_stopped = condition.code in UNFIT and condition.kind is not POLICY_OUTDATED
    return (CANNOT_FORWARD if is_stopped else "") + condition.text


def unfit_of_leased(leased: LeasedStatus) -> list[Condition]:
    """Return the reasons why a node cannot forward, as its hafw-leased gives them."""
    alarms = received(leased.alarms, leased.conditions, FROM_LEASED)
    known = [alarm for alarm in alarms if alarm.code in UNFIT]
    if len(known) >= len(leased.unfit):
        return known
    # A reason of a kind that this release does not know must still count.
    unknown = [text for text in leased.unfit if text not in sentences(known)]
    return known + [UNCLASSIFIED(text=text) for text in unknown]


def unfit_of_report(row: ReportRow) -> list[Condition]:
    """Return the reasons why a node cannot forward, from its row of the table ``reports``."""
    sent = [
        Condition(columns["code"], columns["fields"])
        for columns in row.get("unfit_conditions", ())
    ]
    return received(row["unfit"], sent)


def shortened(condition: Condition) -> Condition:
    """Return the condition as a report has it, with each text cut to `TEXT_CHARS`."""
    texts = {name: value for name, value in condition.fields.items() if isinstance(value, str)}
    return condition.replace(**{name: short_text(text) for name, text in texts.items()})


def short_text(text: str) -> str:
    """Cut a text to `TEXT_CHARS` between words, and mark the cut with ``...``."""
    if len(text) <= TEXT_CHARS:
        return text
    return text[: TEXT_CHARS - 4].rpartition(" ")[0] + " ..."
