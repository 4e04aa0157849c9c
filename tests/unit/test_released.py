"""Test that everything that the released commits offered is still available.

released.json was taken from 17b8730. The functions and classes of 52ede1a are read from git."""

import ast
import inspect
import json
import re
import tomllib
from dataclasses import is_dataclass
from importlib import import_module
from pathlib import Path
from typing import get_overloads

import click
import msgspec
import pytest

from hafw.cli.main import cli
from hafw.old_names import TABLE
from hafw.status.document import COLUMNS
from tests.support.aliases import ASSIGNMENTS, RELEASES, bound_names, generate, released_modules

ROOT = Path(__file__).resolve().parents[2]
RELEASED = json.loads(Path(__file__).with_name("released.json").read_text())


@pytest.mark.parametrize("package", ["hafw", "cluster", "sync"])
def test_every_module_is_imported_by_its_old_name(package):
    for name, offered in RELEASED["modules"].items():
        if name.split(".")[0] == package:
            module = import_module(name)
            missing = [word for word in offered.split() if not hasattr(module, word)]
            assert missing == [], name


def test_the_alias_table_is_current():
    assert generate({}) == (TABLE.read_text(), []), "run: python -m tests.support.aliases"


def definitions(commit, package):
    """Yield the module name and syntax tree of each public function and class of a commit."""
    for module, tree in released_modules(commit).items():
        for node in tree.body:
            if module.split(".")[0] == package and not getattr(node, "name", "_").startswith("_"):
                yield module, node


def released_arguments(node):
    """Return the positional and keyword-only arguments, or None if a decorator or base decides."""
    if isinstance(node, ast.ClassDef):
        for method in node.body:
            if getattr(method, "name", "") == "__init__":
                positional, keywords = released_arguments(method)
                return positional[1:], keywords
        return released_fields(node)
    if node.decorator_list:
        return None
    positional = [*node.args.posonlyargs, *node.args.args]
    return [one.arg for one in positional], [one.arg for one in node.args.kwonlyargs]


def released_fields(node):
    """Return the arguments of a dataclass, NamedTuple or Struct without another base class."""
    head = " ".join(map(ast.unparse, [*node.decorator_list, *node.bases, *node.keywords]))
    inherits = any(not re.search("NamedTuple|Struct", ast.unparse(base)) for base in node.bases)
    if inherits or not re.search("dataclass|NamedTuple|Struct", head):
        return None
    fields = [
        field.target.id
        for field in node.body
        if isinstance(field, ast.AnnAssign)
        and not re.search("ClassVar|init=False|^_", ast.unparse(field))
    ]
    return ([], fields) if "kw_only=True" in head else (fields, [])


def signatures(current):
    """Return the signatures of a function or class: one, unless its constructor is overloaded."""
    if not isinstance(current, type):
        return [inspect.signature(current)]
    if issubclass(current, msgspec.Struct):
        # msgspec's own signature evaluates annotations, which may be imported for mypy alone.
        fields, parameter = current.__struct_fields__, inspect.Parameter
        defaults = dict(zip(fields[::-1], current.__struct_defaults__[::-1], strict=False))
        parameters = [
            parameter(
                name,
                parameter.POSITIONAL_OR_KEYWORD
                if name in current.__match_args__
                else parameter.KEYWORD_ONLY,
                default=parameter.empty
                if defaults.get(name, msgspec.NODEFAULT) is msgspec.NODEFAULT
                else None,
            )
            for name in fields
        ]
        return [inspect.Signature(parameters)]
    overloads = get_overloads(current.__init__) if inspect.isfunction(current.__init__) else []
    bound = [inspect.signature(overload.__get__(current)) for overload in overloads]
    return bound or [inspect.signature(current)]


def accepts(signature, positional, keywords):
    """Return True if a signature takes these arguments, under these names and in this order."""
    try:
        signature.bind(*positional, **dict.fromkeys(keywords))
    except TypeError:
        return False
    return list(signature.parameters)[: len(positional)] == positional


@pytest.mark.parametrize("commit", RELEASES)
@pytest.mark.parametrize("package", ["hafw", "cluster", "sync"])
def test_functions_and_classes_keep_their_arguments(package, commit):
    broken = []
    for module, node in definitions(commit, package):
        try:
            current = getattr(import_module(module), node.name)
            if arguments := released_arguments(node):
                assert any(accepts(one, *arguments) for one in signatures(current)), arguments
        except (AssertionError, AttributeError, ImportError, TypeError) as error:
            broken.append(f"{module}.{node.name}: {error}")
    assert broken == []


def test_the_numeric_constants_of_52ede1a_are_there():
    missing = [
        f"{module}.{name}"
        for module, tree in released_modules("52ede1a").items()
        for node in tree.body
        if type(getattr(getattr(node, "value", None), "value", None)) in (int, float)
        for name in bound_names([node], ASSIGNMENTS)
        if name[0] != "_" and not hasattr(import_module(module), name)
    ]
    assert missing == []


def test_programs_may_replace_a_field_of_its_values():
    for name, offered in RELEASED["dataclasses"].items():
        module = import_module(name)
        others = [word for word in offered.split() if not is_dataclass(getattr(module, word))]
        assert others == [], name


def test_every_command_has_its_flags():
    def options(command, words):
        if words:
            return options(command.get_command(click.Context(command), words[0]), words[1:])
        return {
            word for option in command.params for word in (*option.opts, *option.secondary_opts)
        }

    for name, offered in RELEASED["commands"].items():
        assert set(offered.split()) <= options(cli, name.split()), name


def test_status_has_its_keys():
    for table, offered in RELEASED["status"].items():
        assert set(offered.split()) <= set(COLUMNS[table]), table


@pytest.mark.parametrize("file", ["cluster", "policy"])
def test_files_have_their_keys(file):
    schema = json.loads((ROOT / f"docs/reference/{file}.schema.json").read_text())

    def keys(part, path, above=()):
        if "$ref" in part:
            name = part["$ref"].rsplit("/", 1)[1]
            if name not in above:
                yield from keys(schema["$defs"][name], path, (*above, name))
        for choice in ("anyOf", "allOf", "oneOf"):
            for one in part.get(choice, []):
                yield from keys(one, path, above)
        for key, value in part.get("properties", {}).items():
            yield ".".join([*path, key])
            yield from keys(value, [*path, key], above)
        for more, word in (("additionalProperties", "*"), ("items", "[]")):
            if isinstance(part.get(more), dict):
                yield from keys(part[more], [*path, word], above)

    assert set(RELEASED[f"{file}.yaml"].split()) - set(keys(schema, [])) == set()


def test_the_console_scripts_are_there():
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    assert set(RELEASED["scripts"].split()) == set(scripts)
