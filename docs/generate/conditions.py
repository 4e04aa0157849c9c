"""Generate docs/reference/conditions.md from the catalogue of conditions.

``python -m docs.generate.conditions`` writes the page, and a test checks that it is current.
"""

from __future__ import annotations

import re
from pathlib import Path
from string import Formatter

import click

from hafw.base.conditions import catalogue, model
from hafw.base.conditions.fields import FIELD_TYPES, FieldType
from hafw.base.conditions.model import KINDS, Failover, Kind, Subject

HEAD = """\
# Conditions

Generated from the catalogue (`python -m docs.generate.conditions`); do not edit.

Every problem, alarm and note of [`hafwctl status`](status.md) is one of these conditions. In JSON,
a condition has a `code`, and `fields` with details such as the interface. Codes and field names
stay the same between releases. The text may change, so programs should compare the code:

```sh
hafwctl status --json | jq '.problems[] | select(.code == "segment_no_carrier") | .fields'
```

The same codes appear in `hafwctl watch --json`, in the metric `hafw_conditions`, and in hafwd's
log as the events `condition_raised` and `condition_cleared`.

- A **failure** means that something is broken now, either forwarding or the ability to fail
  over. `hafwctl status` lists it as a problem.
- A **warning** means that everything works, but should be checked. In JSON and in the metrics,
  this severity is named `look`.
- A **note** does not make the cluster unhealthy. `hafwctl status -v` lists the notes.

A condition is about a node unless the column "severity" says "(group)" or "(cluster)". The
column "follows from" lists other conditions that can cause it. When one of those is the cause,
`hafwctl status` shows the cause first and the consequence below it. In the texts, capitals stand
for fields, `[A]` is optional, and `[A or B]` is a choice. For example, the text of
`forwarding_off` is either "IPv6 forwarding is off" or "IPv4 forwarding is off".

The column "failover" says what a condition means for the [promise](status.md) that a loss would be
survived, and for planned moves. It is empty if a failover is unaffected.

| failover | meaning |
| --- | --- |
| blocked | Traffic or a service would be lost on a gateway with the condition. |
| doubtful | The successor may lack the traffic or its state. |
| loses flows | The successor lacks some connections of a holder with the condition. |
| loses hosts | Some hosts would not follow the group. |
| needs backup | Traffic depends on the gateway, even while it is not ACTIVE. |
| unpredictable | The group does not have exactly one gateway that forwards. |
| counted | The effect depends on the details, such as the votes and paths that remain. |
"""
_COLUMNS = "| code | severity | failover | text | what to do | fields | follows from |"


def page() -> str:
    """Return the whole page as Markdown."""
    lines = [HEAD]
    for module, title in catalogue.MODULES.items():
        lines += _section(title, [KINDS[code] for code in catalogue.codes_of(module)])
    lines += _section("From other releases", [model.UNCLASSIFIED])
    lines += [
        "During an upgrade, a peer or a daemon of another release may send a message whose code",
        "is missing or unknown. hafw shows such a message as a failure, unless the peer that sent",
        "it marked it as a warning.",
    ]
    return "\n".join(lines) + "\n"


def _section(title: str, kinds: list[Kind]) -> list[str]:
    """Return the lines of a heading and its table."""
    return [f"## {title}", "", _COLUMNS, "|" + " --- |" * 7, *map(_row, kinds), ""]


def _row(kind: Kind) -> str:
    """Return the table row of one kind of condition."""
    subject = "" if kind.subject is Subject.NODE else f" ({kind.subject})"
    causes = dict.fromkeys(rule.code for rule in kind.follows)
    cells = (
        f"`{kind.code}`",
        kind.severity.name.lower() + subject,
        _effects(kind),
        _readable(kind.text),
        _readable(kind.remedy),
        ", ".join(kind.fields),
        ", ".join(f"`{code}`" for code in causes),
    )
    return f"| {' | '.join(cells)} |"


def _effects(kind: Kind) -> str:
    """Return a kind's effects on a failover in words."""
    names = [str(effect.name) for effect in kind.failover & ~Failover.UNAFFECTED]
    return ", ".join(names).lower().replace("_", " ")


def _readable(template: str) -> str:
    """Return a template with each placeholder in capitals."""
    words = [
        literal + (name.upper() if name and FIELD_TYPES[name] is not FieldType.FLAG else "")
        for literal, name, _, _ in Formatter().parse(template)
    ]
    return re.sub(r"\[(\w+)\|\1\]", r"\1", "".join(words)).replace("|", " or ")


@click.command()
@click.argument("file", type=Path, default=Path("docs/reference/conditions.md"))
def main(file: Path) -> None:
    """Write the page of all conditions to FILE."""
    file.write_text(page())


if __name__ == "__main__":
    main()
