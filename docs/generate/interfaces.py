"""Generate the references of the status keys, the metrics and the HTTP routes from their models.

``python -m docs.generate.interfaces`` writes the pages, and a test checks that they are current.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, get_args, get_type_hints, is_typeddict

import click
import msgspec

from docs.generate.docstrings import attribute_docstrings, listed_in_docstring, markdown
from hafw.features.metrics import catalogue
from hafw.features.metrics.alerts import ALERTS
from hafw.node.web.server import routes
from hafw.status import model
from hafw.status.sync_rows import SyncSummaryRow, VerifyRow

GENERATED = "Generated from the models (`python -m docs.generate.interfaces`); do not edit."
STATUS_HEAD = f"""\
# Keys of `status --json`

{GENERATED}

[`hafwctl status --json`](status.md) prints one object with the keys below, and with each table as
a list of rows. `-v` shows the same tables. `--format tsv` prints one line per row: the name of the
table, followed by `key=value` fields. Later releases may add keys. They remove one only with
an upgrade step.

The *queried node* is the node on which you run the command, unless you pass `--node`. If that
names a node on another machine, only the tables `reports`, `peers` and `moves` have rows. On a
machine with a running [lab](../operating/lab.md), all nodes of the lab are queried.

Keys that end in `_ms` are milliseconds, and those that end in `_s` are seconds. A `*_left_ms`
value counts down and stops at 0. A value that cannot be read is `null`, and a row in the table
`daemons` or `alarms` gives the reason.
"""
METRICS_HEAD = f"""\
# Metrics

{GENERATED}

Each node serves these metrics to [Prometheus or Graphite](../operating/monitor.md), and
`hafwctl metrics show` prints them. The values are about a second old.

## Names

Names and labels are stable across releases. Every series also has the labels `cluster` and `node`,
so do not use these two as target labels in Prometheus. A series is left out while its value is
unknown, for example while a daemon is down. In the help texts, the *holder* is the ACTIVE gateway,
a *flow* is a connection, and a *lease* is a group's lease.
"""
ROUTES_HEAD = f"""\
# Routes of the HTTP API

{GENERATED}

[Use the HTTP API](../operating/http-api.md) explains tokens, errors and limits. Each node serves
the exact types of all requests and responses as an OpenAPI 3.1 document, at `/openapi.json`. Later
releases may add JSON keys, and remove one only with an upgrade step.

## Operations

The parameters of a `GET` go into the query, and those of a `POST` into a JSON object in the body.
Unknown parameters are errors. A witness refuses the requests about the policy, packets,
connections, lists and revisions.

The data in a response can be up to a second old. The answers of `/health` and `/active` can be up
to three seconds old, but reflect a change of role within 0.2 s.
"""
COMMON_KEYS = {
    "node": "The queried node.",
    "group": "The group's name.",
    "code": "The code of the [condition](conditions.md). Programs should compare this key.",
    "fields": "The variable parts of the message, such as an interface, as names and values.",
}
"""The meanings of the keys that many rows have, unless a row describes them itself."""


def pages() -> dict[str, str]:
    """Return the text of each page by its file name."""
    parts = {
        "status-keys.md": _status_parts(),
        "metrics.md": _metrics_parts(),
        "http-api.md": _routes_parts(),
    }
    return {name: "\n\n".join(map(str.strip, texts)) + "\n" for name, texts in parts.items()}


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join(f"| {' | '.join(map(markdown, cells))} |" for cells in lines)


def _status_parts() -> Iterator[str]:
    """Yield the parts of the page of the status keys."""
    tables = get_type_hints(model.StatusTables)
    introductions = attribute_docstrings(model.StatusTables)
    shown: dict[type, str] = {}
    yield STATUS_HEAD
    yield from _keys(model.StatusDocument, "", shown, skipped=list(tables))
    for name, rows in tables.items():
        yield f"## Table `{name}`"
        yield markdown(introductions[name])
        yield from _keys(get_args(rows)[0], f"{name}.", shown)
    yield "## `hafwctl sync status`"
    yield (
        "There is one row for each gateway and group. Candidates on other machines come last, "
        "with their role and sync state but no figures."
    )
    yield from _keys(SyncSummaryRow, "", shown)
    yield "## `hafwctl sync verify`"
    yield (
        "There is one row for each group on this gateway, or in the lab on each gateway. A "
        "gateway that does not answer has a single row with only `node`, `verdict` and `error`."
    )
    yield from _keys(VerifyRow, "", shown)


def _keys(
    kind: type, prefix: str, shown: dict[type, str], skipped: Sequence[str] = ()
) -> Iterator[str]:
    """Yield the table of a TypedDict's keys, and then a section for each TypedDict within it.

    `shown` has the path under which each nested type was first described.
    """
    meanings = COMMON_KEYS | _meanings(kind)
    rows = []
    new = []
    for key, hint in get_type_hints(kind).items():
        if key in skipped:
            continue
        meaning = meanings[key]
        for nested in _typed_dicts(hint):
            if nested not in shown:
                shown[nested] = prefix + key
                new.append(nested)
            anchor = shown[nested].replace(".", "")
            meaning += f" See [`{shown[nested]}`](#keys-of-{anchor})."
        rows.append((f"`{key}`", meaning))
    yield _table(("key", "meaning"), rows)
    for nested in new:
        yield f"{'###' if prefix else '##'} Keys of `{shown[nested]}`"
        yield from _keys(nested, f"{shown[nested]}.", shown)


def _meanings(kind: type) -> dict[str, str]:
    """Return the descriptions of a TypedDict's keys."""
    module = sys.modules[kind.__module__]
    if kind.__name__ in attribute_docstrings(module):  # It is no class: a key is a keyword.
        return listed_in_docstring(module, kind.__name__)
    return attribute_docstrings(kind)


def _typed_dicts(hint: Any) -> Iterator[type]:
    """Yield the TypedDicts that a type is or contains."""
    if is_typeddict(hint):
        yield hint
    for argument in get_args(hint):
        yield from _typed_dicts(argument)


def _with_remarks(texts: dict[str, str], remarks: dict[str, str]) -> dict[str, str]:
    """Append each remark to the text of the same name. Raises KeyError if there is none."""
    return texts | {name: f"{texts[name]} {remark}" for name, remark in remarks.items()}


def _metrics_parts() -> Iterator[str]:
    """Yield the parts of the page of the metrics and alerts."""
    helps = {metric.name: metric.help for metric in catalogue.METRICS}
    meanings = _with_remarks(helps, listed_in_docstring(catalogue, "METRICS"))
    metrics = [
        (f"`{metric.name}`", ", ".join(metric.labels), meanings[metric.name])
        for metric in catalogue.METRICS
    ]
    alerts = []
    for alert in ALERTS:
        summary = re.sub(r"{(\w+)}", lambda label: label[1].upper(), alert.means)
        alerts.append((f"`{alert.name}`", alert.severity, alert.lasting, summary, f"`{alert.do}`"))
    yield METRICS_HEAD
    yield _table(("name", "labels", "meaning"), metrics)
    yield "## Alerts"
    yield "`hafwctl metrics alerts` prints these rules. Capitals stand for the values of labels."
    yield _table(("alert", "severity", "after", "summary", "command to run on the node"), alerts)


def _routes_parts() -> Iterator[str]:
    """Yield the parts of the page of the HTTP routes."""
    summaries = {route.operation: route.summary for route in routes.ROUTES}
    results = _with_remarks(summaries, listed_in_docstring(routes, "ROUTES"))
    operations = []
    parameters = []
    for route in routes.ROUTES:
        request = f"`{route.method} {route.path}`"
        operations.append((request, route.scope or "none", results[route.operation]))
        for index, cells in enumerate(_parameters(route.body or route.query)):
            parameters.append(("" if index else request, *cells))
    yield ROUTES_HEAD
    yield _table(("request", "scope", "result"), operations)
    yield "## Parameters"
    yield _table(("request", "parameter", "values", "default", "meaning"), parameters)


def _parameters(kind: type) -> Iterator[tuple[str, str, str, str]]:
    """Yield the name, values, default and meaning of each field of a query or a body."""
    schema = msgspec.json.schema(kind)["$defs"][kind.__name__]
    for name, field in schema["properties"].items():
        if name in schema["required"]:
            default = "required"
        elif field["default"] in ("", None):
            default = "none"
        else:
            default = f"`{msgspec.json.encode(field['default']).decode()}`"
        examples = [f" Example: `{example}`." for example in field.get("examples", ())]
        yield (
            f"`{name}`",
            _values(field),
            default,
            field.get("description", "") + "".join(examples),
        )


def _values(field: dict[str, Any]) -> str:
    """Describe the values that a field's JSON Schema allows."""
    if "anyOf" in field:
        return _values(field["anyOf"][0])
    if "enum" in field:
        return ", ".join(f"`{value}`" for value in field["enum"])
    if "maximum" in field:
        return f"{field['minimum']:,} to {field['maximum']:,}"
    if "maxItems" in field:
        return f"list of {field['minItems']:,} to {field['maxItems']:,}"
    return str(field["type"])


@click.command()
@click.argument("directory", type=Path, default=Path("docs/reference"))
def main(directory: Path) -> None:
    """Write the pages of the status keys, the metrics and the routes into DIRECTORY."""
    for name, text in pages().items():
        (directory / name).write_text(text)


if __name__ == "__main__":
    main()
