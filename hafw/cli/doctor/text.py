"""Render the doctor's diagnosis for people. The verdict comes last, nearest the prompt. Pure."""

from __future__ import annotations

import re

from hafw.base.conditions import Severity
from hafw.status.layout import paragraph
from hafw.tools.doctor.findings import Diagnosis, FindingRow

_INDENT = " " * 4


def as_text(document: Diagnosis, width: int, *, in_lab: bool = False) -> str:
    """Render a diagnosis for people: subjects, fixes, findings and the verdict."""
    findings = document["findings"]
    host = document["host"]
    nodes = dict.fromkeys(row["node"] for row in document["subjects"])
    blocks = [_subjects(document, node, width) for node in nodes]
    for row in document["fixes"]:
        title, after = ("NOT FIXED", row["error"]) if row["error"] else ("FIXED", row["lasts"])
        blocks.append(_block(title, row, f"{after} {row['advice']}", width))
    blocks += [_block("NOTE", row, row["advice"], width) for row in host]
    blocks += [_block(_title(row), row, row["advice"], width) for row in findings]
    last = [_verdict(document)]
    if host:
        last.append("Notes are about the host of this lab or container, and do not count.")
    if in_lab and findings:
        # Not nsenter: some commands write to /sys, which must show the node's interfaces.
        last.append("In the lab, run the commands in: ip netns exec hafw-NODE bash")
    blocks.append([line for text in last for line in paragraph(text, width)])
    return "\n\n".join("\n".join(block) for block in blocks)


def _title(finding: FindingRow) -> str:
    """Return ``FAILURE`` or ``WARNING``."""
    return Severity(finding["severity"]).name


def _subjects(document: Diagnosis, node: str, width: int) -> list[str]:
    """Return a node's summary: a line for each subject with its state and observations."""
    lines = [node]
    for row in document["subjects"]:
        if row["node"] == node:
            severities = [
                _title(finding)
                for finding in document["findings"]
                if finding["subject"] == row["subject"]
                and (finding["node"] == node or finding["subject"] == "cluster")
            ]
            state = "UNKNOWN" if row["unknown"] else [*severities, "ok"][0]
            first = f"  {row['subject']:<10} {state:<8}"
            text = row["unknown"] or "; ".join(row["seen"])
            lines += paragraph(text, width, first=first, rest=" " * len(first))
    return lines


def _block(title: str, row: FindingRow, after: str, width: int) -> list[str]:
    """Return the lines of one finding: its headline, its commands and the text `after`."""
    head = f"{title} {row['node']} [{row['check']}]: {row['problem']}"
    lines = paragraph(head, width, rest="  ")
    lines += [line for command in row["commands"] for line in command_lines(command, width)]
    return lines + (paragraph(after, width, first="  ", rest="  ") if after else [])


def command_lines(command: str, width: int) -> list[str]:
    """Wrap a shell command with backslashes, never inside quotes, so that it can be pasted."""
    if len(_INDENT + command) <= width:
        return [_INDENT + command]
    first, *words = re.findall(r"""(?:'[^']*'|"[^"]*"|\S)+""", command)
    lines = [_INDENT + first]
    for word in words:
        if len(f"{lines[-1]} {word} \\") > width:
            lines[-1] += " \\"
            lines.append(f"{_INDENT} ")
        lines[-1] += f" {word}"
    return lines


def _verdict(document: Diagnosis) -> str:
    """Return the closing sentence, which counts the findings and the fixes."""
    count = len(document["findings"])
    fixes = document["fixes"]
    text = f"{count} finding{'s' if count > 1 else ''}" if count else "No findings"
    if fixes:
        text = f"{sum(not row['error'] for row in fixes)} fixed. {text} left"
    elif safe := dict.fromkeys(row["check"] for row in document["findings"] if row["safe"]):
        text += f". hafwctl doctor --fix can fix: {', '.join(safe)}"
    if unknown := dict.fromkeys(row["subject"] for row in document["subjects"] if row["unknown"]):
        text += f". Not checked: {', '.join(unknown)}"
    return f"{text}."
