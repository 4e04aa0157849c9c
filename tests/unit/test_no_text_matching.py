"""Test that no module of the product searches the text of one of hafw's own messages.

This is a heuristic. It finds string searches whose subject is named like a message, and searches
for a phrase that the catalogue of conditions contains.
"""

import ast
import re
from pathlib import Path

import pytest

from hafw.base.conditions.catalogue import KINDS

ROOT = Path(__file__).resolve().parents[2]
MESSAGE = re.compile(
    r"(?:^|_)(?:advice|alarm|author|do|error|failure|lack|message|note|problem|reason|refusal|remedy|"
    r"sentence|why|why_not)$"
)
STRING_SEARCHES = {
    "startswith", "endswith", "removeprefix", "removesuffix", "partition", "rpartition", "split",
    "rsplit", "find", "index", "count",
}  # fmt: skip
REGEX_SEARCHES = {"match", "fullmatch", "search", "findall", "finditer", "sub"}
CATALOGUE = "\n".join(kind.text for kind in KINDS.values())
ALLOWED = (
    # A drill checks that a refusal quotes the text of a condition, whatever that is.
    "reason.text in refusal",
    # Formats that do not depend on the wording: templates, lines, a file's name.
    "kind.remedy.removeprefix('on {node}: ')",
    "answer.error.split('\\n')",
    "re.sub(packed_name, lambda _: request.file, error)",
    # Errors of libnftables and of the module ipaddress.
    "problem.message.endswith(_LOCAL_ERRORS)",
    "_POSITION.sub('', error)",
    "_UNKNOWN_PROTOCOL not in error.message",
    "message.endswith(os.strerror(n))",
    "os.strerror(errno.ENOENT) in error.message",
    "re.findall(f'^{name}:",
    "'does not appear to be an IP' in str(error)",
    # URLs are removed from the output of an operator's command.
    "'(URL)', result.error)",
    # Messages of netlink and Raft.
    "message.find(value",
    "(message, rest)",
    "'entries' in message",
    "'serialized' not in message",
    "message.startswith(REPORT)",
)
"""Fragments of the searches that are legitimate."""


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
    """Yield each expression in the source that searches the text of a message."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left, [ast.In() | ast.NotIn()], [subject]):
                if is_message(subject) or is_in_catalogue(left):
                    yield ast.unparse(node)
            case ast.Compare(subject, [ast.Eq() | ast.NotEq()], [other]):
                if is_message(subject) and is_phrase(other):
                    yield ast.unparse(node)
            case ast.Call(ast.Attribute(subject, method), [first, *_]) if (
                method in STRING_SEARCHES
            ):
                if is_message(subject) or is_in_catalogue(first):
                    yield ast.unparse(node)
            case ast.Call(ast.Attribute(attr=method), arguments) if method in REGEX_SEARCHES:
                if any(map(is_message, arguments)):
                    yield ast.unparse(node)


@pytest.mark.system
def test_no_module_searches_the_text_of_a_message():
    found = {
        search: path.name
        for top in ("hafw", "cluster", "sync")
        for path in (ROOT / top).rglob("*.py")
        for search in searched(path.read_text())
    }
    wrong = {
        search: name
        for search, name in found.items()
        if not any(part in search for part in ALLOWED)
    }
    assert wrong == {}, "compare a code or a field (docs/internals/contributing.md)"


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
