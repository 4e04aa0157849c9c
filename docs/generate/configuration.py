"""Generate the reference pages and JSON Schemas of cluster.yaml and policy.yaml.

``python -m docs.generate.configuration`` writes them from the models into docs/reference, and a
test checks that they are current.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from pydantic import BaseModel

from hafw.config.fields import PATTERN_DESCRIPTIONS, PATTERN_NAMES
from hafw.config.model import ClusterConfig
from hafw.config.problems import describe_format, describe_range
from hafw.policy.schema.fields import ANY_TYPE, ICMP_TYPES, ICMPV6_TYPES
from hafw.policy.schema.helpers import KERNEL_HELPERS
from hafw.policy.schema.model import Policy
from hafw.policy.schema.services import BUILT_IN

Schema = dict[str, Any]
_OMISSION_DIFFERS = "If the key is left out"
"""The words with which a description explains a default that is none of the key's values."""


def pages() -> dict[str, str]:
    """Return the content of each generated configuration reference file, by file name."""
    cluster = _Page(ClusterConfig, "cluster.yaml").text()
    policy = _Page(Policy, "policy.yaml").text()
    return {
        "cluster.md": cluster,
        "cluster.schema.json": _json(ClusterConfig),
        "policy.md": policy + "\n" + _services() + "\n" + _icmp_types() + "\n" + _helpers(),
        "policy.schema.json": _json(Policy),
    }


def _json(model: type[BaseModel]) -> str:
    """Return the JSON Schema of a model as text."""
    schema = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
    return json.dumps(schema | model.model_json_schema(by_alias=True), indent=2) + "\n"


def _services() -> str:
    """Return the Markdown table of the built-in services."""
    rows = ["## Built-in services", "", "| service | what |", "| --- | --- |"]
    for name, item in sorted(BUILT_IN.items()):
        what = "; ".join(f"{key} {', '.join(map(str, value))}" for key, value in item.items())
        rows.append(f"| `{name}` | {what} |")
    return "\n".join(rows) + "\n"


def _icmp_types() -> str:
    """Return the Markdown table of the ICMP type names."""
    rows = ["## ICMP types", "", "| key | types |", "| --- | --- |"]
    for key, known in (("icmp", ICMP_TYPES), ("icmpv6", ICMPV6_TYPES)):
        rows.append(f"| `{key}` | `{ANY_TYPE}` (all), {', '.join(known)} |")
    return "\n".join(rows) + "\n"


def _helpers() -> str:
    """Return the Markdown table of the conntrack helpers and their protocols."""
    rows = ["## Helpers", "", "| helper | assigned to first packets of |", "| --- | --- |"]
    rows += [
        f"| `{name}` | {', '.join(protocols)} |"
        for name, protocols in sorted(KERNEL_HELPERS.items())
    ]
    return "\n".join(rows) + "\n"


class _Page:
    """The Markdown reference page of one configuration file, built from its model's JSON
    Schema.
    """

    def __init__(self, model: type[BaseModel], file: str) -> None:
        self._schema = model.model_json_schema(by_alias=True)
        self._file = file
        self._seen: set[str] = set()

    def text(self) -> str:
        """Render the whole page as Markdown."""
        lines = [
            f"# {self._file}",
            "",
            "Generated from the models (`python -m docs.generate.configuration`); do not edit. "
            "Unknown keys and keys given twice are errors. "
            "`hafwctl check` names any settings that contradict each other.",
            "",
            *self._section("", self._schema),
            "## Names",
            "",
            *(
                f"- *{name}*: {PATTERN_DESCRIPTIONS[pattern].removeprefix(f'a {name}: ')}"
                for pattern, name in PATTERN_NAMES.items()
            ),
        ]
        return "\n".join(lines) + "\n"

    def _resolve(self, schema: Schema) -> Schema:
        """Replace a schema's ``$ref`` with the definition that it refers to."""
        if "$ref" in schema:
            target = self._schema["$defs"][schema["$ref"].rsplit("/", 1)[1]]
            return {**target, **{k: v for k, v in schema.items() if k != "$ref"}}
        return schema

    def _section(self, path: str, schema: Schema) -> Iterator[str]:
        """Yield the heading, description and key table of a model, then those of its nested
        models.
        """
        title = schema.get("title", "")
        if title in self._seen:
            return
        self._seen.add(title)
        yield f"## {f'`{path}`' if path else 'The file'}"
        yield ""
        yield " ".join(schema.get("description", "").split())
        yield ""
        yield "| key | what | default | meaning |"
        yield "| --- | --- | --- | --- |"
        required = schema.get("required", [])
        for key, raw in schema["properties"].items():
            default = "required" if key in required else self._default(raw)
            meaning = " ".join(raw.get("description", "").split())
            yield f"| `{key}` | {self._describe_type(raw)} | {default} | {meaning} |"
        yield ""
        for key, raw in schema["properties"].items():
            key_path = f"{path}.{key}" if path else key
            for inner_path, inner in self._nested_models(key_path, raw):
                yield from self._section(inner_path, inner)

    def _nested_models(self, path: str, raw: Schema) -> Iterator[tuple[str, Schema]]:
        """Yield the key path and schema of each model that a key's value can contain."""
        schema = self._resolve(raw)
        if "properties" in schema:
            yield path, schema
        for option in schema.get("anyOf", []):
            yield from self._nested_models(path, option)
        if "items" in schema:
            yield from self._nested_models(f"{path}[]", schema["items"])
        for inner in self._value_schemas(schema):
            yield from self._nested_models(f"{path}.NAME", inner)

    def _value_schemas(self, schema: Schema) -> Iterator[Schema]:
        """Yield the schemas of a mapping's values."""
        yield from schema.get("patternProperties", {}).values()
        inner = schema.get("additionalProperties")
        if isinstance(inner, dict):
            yield inner

    def _default(self, raw: Schema) -> str:
        """Format a key's default value for the table."""
        default = raw.get("default")
        if _OMISSION_DIFFERS in raw.get("description", ""):
            return "see meaning"
        if default is None or default == [] or (default == {} and "$ref" not in raw):
            return "none"
        if isinstance(default, dict):
            return "as below"
        return f"`{json.dumps(default)}`".replace('"', "")

    def _describe_type(self, raw: Schema) -> str:
        """Describe in words which values a key accepts, such as "list of: whole number"."""
        schema = self._resolve(raw)
        if "properties" in schema:
            return "mapping, see below"
        options = [o for o in schema.get("anyOf", []) if o.get("type") != "null"]
        for option in options:
            if option.get("items") in options:
                return "one or a list of: " + self._describe_type(option["items"])
        if words := describe_format(schema):
            return words
        if schema.get("format") == "or-true":
            return "true or false, or mapping, see below"
        if schema.get("format") == "ports":
            return "port or range (80, 8000-8010)"
        if schema.get("format") == "hours":
            return "range of times (08:00-16:00)"
        if schema.get("format") == "days":
            return "day or range (Sat, Mon-Fri)"
        if schema.get("format") == "rate":
            return "number and time (5/minute)"
        if schema.get("format") == "handoff":
            return "`at-once` or `never` or `{after: 10}`"
        if schema.get("format") == "target":
            return "address or address:port"
        if schema.get("format") == "addresses":
            return "list of addresses, or mapping, see below"
        if schema.get("format") == "icmp":
            return "ICMP type, see below"
        if "enum" in schema or "const" in schema:
            values = schema.get("enum") or [schema["const"]]
            return " or ".join(f"`{value}`" for value in values)
        if options:
            shown = [options[0], *(option for option in options[1:] if "const" in option)]
            return ", or ".join(map(self._describe_type, shown))
        kind = schema.get("type")
        if kind == "array":
            return "list of: " + self._describe_type(schema["items"]) + self._size(schema)
        if kind == "object":
            inner = next(iter(self._value_schemas(schema)), None)
            return "mapping of names to: " + self._describe_type(inner) if inner else "mapping"
        if kind == "string" and schema.get("pattern") in PATTERN_NAMES:
            return PATTERN_NAMES[schema["pattern"]]
        scalars = {"integer": "whole number", "number": "number", "boolean": "true or false"}
        name = scalars.get(str(kind), "text")
        bounds = describe_range(schema)
        return f"{name} {bounds}" if bounds else name

    def _size(self, schema: Schema) -> str:
        """Describe the allowed length of a list, such as " (1 to 4)"; empty without a minimum."""
        low = schema.get("minItems")
        high = schema.get("maxItems")
        if low and high:
            return f" ({low} to {high})"
        return f" (at least {low})" if low else ""


@click.command()
@click.argument("folder", type=Path, default=Path("docs/reference"))
def main(folder: Path) -> None:
    """Write the reference page and schema of each configuration file into the directory FOLDER."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in pages().items():
        (folder / name).write_text(content)


if __name__ == "__main__":
    main()
