"""Test that everything that the released commits offered is still available.

released.json was taken from 17b8730. The functions and classes of 52ede1a are read from git."""

import ast
import inspect
import json
import re
import tomllib
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import get_overloads

import click
import msgspec
import pytest

from hafw.cli.main import cli
from hafw.old_names import TABLE, _adapter, read_members
from hafw.status.document import COLUMNS
from tests.support.aliases import (
    ASSIGNMENTS,
    PACKAGES,
    RELEASES,
    bound_names,
    generate,
    released_modules,
)

pytestmark = pytest.mark.system  # Whichever test comes first parses the releases.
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
    if issubclass(current, msgspec.Struct) and type(current) is msgspec.StructMeta:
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


@pytest.mark.parametrize("commit", RELEASES)
def test_the_constants_are_there(commit):
    missing = [
        f"{module}.{name}"
        for module, tree in released_modules(commit).items()
        for name in bound_names(tree.body, ASSIGNMENTS)
        if name[0] != "_" and not hasattr(import_module(module), name)
    ]
    assert missing == []


def classes(commit):
    """Yield the name, the syntax tree and today's value of each public class of a commit."""
    for package in PACKAGES:
        for module, node in definitions(commit, package):
            if isinstance(node, ast.ClassDef):
                yield f"{module}.{node.name}", node, getattr(import_module(module), node.name)


@pytest.mark.parametrize("commit", RELEASES)
def test_classes_keep_their_kind(commit):
    broken = []
    for name, node, current in classes(commit):
        head = " ".join(map(ast.unparse, [*node.decorator_list, *node.bases]))
        if not isinstance(current, type):
            broken.append(f"{name} is no class")
        elif "dataclass" in head:
            positional, keywords = released_fields(node) or ([], [])
            names = {field.name for field in fields(current)} if is_dataclass(current) else None
            if names is None or not names >= {*positional, *keywords}:
                broken.append(f"{name} is no dataclass with the released fields")
        elif "NamedTuple" in head and not issubclass(current, tuple):
            broken.append(f"{name} is no tuple")
        elif "Struct" in head and not issubclass(current, msgspec.Struct):
            broken.append(f"{name} is no struct")
    assert broken == []


def assigned_attributes(node):
    """Return the attributes that the methods of a class assign to `self`."""
    return {
        part.attr
        for part in ast.walk(node)
        if isinstance(part, ast.Attribute)
        and isinstance(part.ctx, ast.Store)
        and getattr(part.value, "id", "") == "self"
    }


@cache
def syntax_of(module):
    return ast.parse(Path(import_module(module).__file__).read_text())


@cache
def members_of(kind):
    """Return the names of everything that an instance of one of today's classes has."""
    names = set(dir(kind))
    for base in kind.__mro__:
        names |= {*vars(base), *vars(base).get("__annotations__", ())}
        if base.__module__.split(".")[0] in PACKAGES:
            for node in syntax_of(base.__module__).body:
                if getattr(node, "name", "") == base.__name__:
                    names |= assigned_attributes(node)
    return names


def methods_of(node):
    """Return the public methods and properties in the syntax tree of a class."""
    return [one for one in node.body if not getattr(one, "name", "_").startswith("_")]


def resolve(kind, name):
    """Return what implements a member, following members.txt; None if an instance is needed."""
    for base in kind.__mro__:
        for first, *pairs in read_members().get(base.__module__, ()):
            if first == base.__name__ and (new := dict(p.split("=") for p in pairs).get(name)):
                return _adapter(new) if ":" in new else inspect.getattr_static(kind, new, None)
        if name in vars(base):
            return getattr(vars(base)[name], "__func__", vars(base)[name])
    return None


LEFT_OUT = {"sync.reception.Reception.run"}
"""The members that docs/reference/earlier-builds.md lists as gone."""


@pytest.mark.parametrize("commit", RELEASES)
def test_classes_keep_their_members(commit):
    missing = {
        f"{name}.{member}"
        for name, node, current in classes(commit)
        for member in {
            *(method.name for method in methods_of(node)),
            *assigned_attributes(node),
            *bound_names(node.body, ASSIGNMENTS),
        }
        if member[0] != "_" and member not in members_of(current)
    }
    assert sorted(missing - LEFT_OUT) == []


def callables(commit):
    """Yield the name, syntax tree and implementation of each released function and method."""
    for package in PACKAGES:
        for module, node in definitions(commit, package):
            name, current = f"{module}.{node.name}", getattr(import_module(module), node.name)
            if not isinstance(node, ast.ClassDef):
                yield name, node, current
                continue
            for method in methods_of(node):
                if not isinstance(method, ast.ClassDef):
                    yield f"{name}.{method.name}", method, resolve(current, method.name)


@pytest.mark.parametrize("commit", RELEASES)
def test_methods_keep_their_arguments(commit):
    broken = []
    for name, node, current in callables(commit):
        decorators = " ".join(map(ast.unparse, node.decorator_list))
        if node.col_offset == 0 or "setter" in decorators:
            continue
        if isinstance(current, property) and "property" not in decorators:
            broken.append(f"{name} is a property")
        if not inspect.isfunction(current):
            continue
        skipped = 0 if "staticmethod" in decorators else 1
        positional = [one.arg for one in (*node.args.posonlyargs, *node.args.args)][skipped:]
        keywords = [one.arg for one in node.args.kwonlyargs]
        choices = [
            inspect.signature(one.__get__(object()) if skipped else one)
            for one in get_overloads(current) or [current]
        ]
        if "property" in decorators:
            broken.append(f"{name} is no property")
        elif not any(accepts(one, positional, keywords) for one in choices):
            broken.append(f"{name}{positional, keywords} is {choices[0]}")
    assert broken == []


@pytest.mark.parametrize("commit", RELEASES)
def test_what_returned_sentences_returns_no_conditions(commit):
    broken = []
    for name, _, current in callables(commit):
        annotations = getattr(getattr(current, "fget", current), "__annotations__", {})
        if re.search(r"\bCondition\b", str(annotations.get("return"))):
            broken.append(name)
    assert broken == []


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
