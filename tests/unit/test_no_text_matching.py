"""No module of the product searches the text of one of hafw's own messages.

This is a heuristic. It finds string searches whose subject is named like a message, and searches
for a phrase that the catalogue of conditions contains.
"""

import ast
import re
from pathlib import Path

import pytest

from hafw.conditions.catalogue import KINDS

ROOT = Path(__file__).resolve().parents[2]
MESSAGE = re.compile(
    r"(?:^|_)(?:advice|alarm|do|error|failure|lack|message|note|problem|reason|refusal|remedy|"
    r"sentence|why|why_not)$"
)
STRING_SEARCHES = {
    "startswith", "endswith", "removeprefix", "removesuffix", "partition", "rpartition", "split",
    "rsplit", "find", "index", "count",
}  # fmt: skip
REGEX_SEARCHES = {"match", "fullmatch", "search", "findall", "finditer", "sub"}
CATALOGUE = "\n".join(kind.text for kind in KINDS.values())
ALLOWED = {
    ("model.py", "kind.remedy"): "a template, not a rendered text",
    ("problems.py", "message"): "pydantic passes a validator's problems as PATH: TEXT lines",
    ("compile.py", "problem"): "the same PATH: TEXT lines",
    ("problems.py", "str(error)"): "an error of the module ipaddress",
    ("nftables.py", "error"): "an error of libnftables",
    ("nftables.py", "error.message"): "an error of libnftables",
    ("nftables.py", "message"): "an error of libnftables",
    ("trial.py", "problem.message"): "an error of libnftables",
    ("keeper.py", "answer.error"): "split into lines, to sanitize each",
    ("requests.py", "str(error)"): "a file name is completed to its path",
    ("uplinks.py", "alarm"): "the frozen sentence of a released hafw-leased",
    ("unfit.py", "refusal"): "a drill checks that a refusal quotes a condition's text",
}
"""The searches that are right, by file name and searched expression, with the reason."""


def is_message(node):
    """Return True if the expression is named like a message, or is `str()` of such a one."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return bool(MESSAGE.search(name))
        case ast.Subscript(slice=ast.Constant(str(name))):
            return bool(MESSAGE.search(name))
        case ast.Call(ast.Name("str"), [argument]) | ast.Call(ast.Attribute(argument, "lower")):
            return is_message(argument)
    return False


def is_phrase(node):
    """Return True if the expression is a literal of several words. A shared constant is none."""
    match node:
        case ast.Constant(str(text)):
            return bool(re.search(r"\w \w", text))
        case ast.JoinedStr(parts) | ast.Tuple(parts):
            return any(is_phrase(part) for part in parts)
    return False


def is_in_catalogue(node):
    return (
        isinstance(node, ast.Constant)
        and len(str(node.value).split()) > 2
        and str(node.value) in CATALOGUE
    )


def searched(source):
    """Yield each expression in the source in which the text of a message is searched."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left, [ast.In() | ast.NotIn()], [subject]):
                if is_message(subject) or is_in_catalogue(left):
                    yield ast.unparse(subject)
            case ast.Compare(subject, [ast.Eq() | ast.NotEq()], [other]):
                if is_message(subject) and is_phrase(other):
                    yield ast.unparse(subject)
            case ast.Call(ast.Attribute(subject, method), [first, *_]) if (
                method in STRING_SEARCHES
            ):
                if is_message(subject) or is_in_catalogue(first):
                    yield ast.unparse(subject)
            case ast.Call(ast.Attribute(attr=method), arguments) if method in REGEX_SEARCHES:
                yield from (ast.unparse(subject) for subject in arguments if is_message(subject))


def test_no_module_searches_the_text_of_a_message():
    found = {
        (path.name, subject)
        for top in ("hafw", "cluster", "sync")
        for path in (ROOT / top).rglob("*.py")
        if "_compat" not in path.parts
        for subject in searched(path.read_text())
    }
    assert found == ALLOWED.keys(), "compare a code or a field (docs/internals/contributing.md)"


@pytest.mark.parametrize(
    "source",
    [
        "row['problem'].startswith('hafwd is down')",
        "any(fails in alarm for alarm in leased.alarms)",
        "re.search(r'chmod \\d+', str(error))",
        "_PATTERN.match(row['do'])",
        "end.why.rpartition(': ')",
        "answer.reason == 'it is gone'",
        "'no Raft leader' in text",
    ],
)
def test_the_check_finds_each_way_of_searching(source):
    assert list(searched(source))
