"""Test that the fast YAML reader either agrees with the full reader or declines the input."""

from itertools import product
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.full_yaml import FullYamlParser
from hafw.config.plain_yaml import DEPTH_MAX, read_plain
from tests.support.paths import ROOT

PIECES = [
    "a", "b", "on", "key", "rules", "a b", "10.0.0.0/24", "2001:db8::/32", "::", "::/0", "::1",
    "80", "080", "0x1f", "1_000", "1e5", "1.5", "1.", ".5", "-1", "+1", "80-90", "2026-12-18",
    "12:30", "1.2.3", "true", "True", "yes", "null", "~", "NULL", "''", '""', "'a: b'",
    '"x # y"', '"\\n"', "'it''s'", "*a", "&a b", "!x y", "|", ">", "-", "=", "<<", "a:", "a:b",
    "a: b", "a#b", "a #b", "#", "[", "]", "{", "}", ",", ":", "?", "%", "@", "`", "...", "---",
    "(x)", "a, b", "\t", "é", "\r", "inf", ".inf", "0", "00", "0.0", "0o7", "1.0e3", "1-", "_1",
    "/x",
]  # fmt: skip
GLUE = [": ", ":", " ", "\n", "\n  ", "\n    ", "\n- ", "\n  - ", "- ", ", ", ",", " #", *"[]{}"]
TEXTS = st.lists(st.sampled_from(PIECES + GLUE), min_size=1, max_size=14).map("".join)

SCALARS = st.sampled_from(PIECES)
FLOWS = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=3).map(lambda parts: f"[{', '.join(parts)}]")
        | st.lists(st.tuples(st.sampled_from("abc"), inner), max_size=3).map(
            lambda pairs: f"{{{', '.join(f'{key}: {value}' for key, value in pairs)}}}"
        )
    ),
    max_leaves=5,
)
LINES = st.tuples(
    st.sampled_from(["", "  ", "    ", "- ", "  - ", "    - ", "  - - "]),
    st.sampled_from(["", "a:", "b:", "c: ", "d: ", "e:  "]),
    FLOWS | st.just(""),
    st.sampled_from(["", "", " # why", "  "]),
).map("".join)

PLAIN = st.sampled_from(["a", "b c", "10.0.0.0/24", "::1", "80", "80-90", "1.5", "true", '"x: y"'])
TREES = st.recursive(
    PLAIN,
    lambda inner: (
        st.lists(inner, min_size=1, max_size=3)
        | st.dictionaries(st.sampled_from(["a", "on", "b-c", "d"]), inner, min_size=1, max_size=3)
    ),
    max_leaves=8,
)


def written(tree, column):
    """Return `tree` as block-style YAML, with lists not indented below their key."""
    pad = " " * column
    if isinstance(tree, str):
        return f"{pad}{tree}\n"
    if isinstance(tree, list):
        return "".join(f"{pad}- {written(item, column + 2).lstrip(' ')}" for item in tree)
    return "".join(
        f"{pad}{key}: {inner}\n"
        if isinstance(inner, str)
        else f"{pad}{key}:\n{written(inner, column if isinstance(inner, list) else column + 2)}"
        for key, inner in tree.items()
    )


def whole(text):
    """Return the full reader's value and marks for `text`, or None if it finds an error."""
    try:
        document = FullYamlParser("x").compose(text)
    except ConfigError:
        return None
    if document.problems:
        return None
    return document.value, {at: (mark.line, mark.text) for at, mark in document.marks.items()}


def assert_same(text):
    """Assert that both readers agree, and return True if the fast reader accepted the text."""
    marks: dict[Any, Any] = {}
    value = read_plain(text, lambda path, line, words: marks.update({path: (line, words)}))
    assert repr(read_plain(text)) == repr(value)  # Without marks, the reader takes shortcuts.
    if value is None:
        return False
    expected = whole(text)
    assert expected is not None, "a mistake was read over"
    assert repr(value) == repr(expected[0])  # Compare by repr, because 1 == True == 1.0.
    assert marks == expected[1]
    return True


@given(st.lists(LINES, min_size=1, max_size=7).map("\n".join))
@example("a:\n- b: 1\n  c: 2\n- d")
@example("a:\n  b: 1\n c: 2")
@example("a: b\n  c")
@example("a:\n  - b\n - c")
@example("a: 1\r\nb: 2\r\n")
def test_documents_of_lines_are_read_alike(text):
    assert_same(text)


@given(st.dictionaries(st.sampled_from("abc"), TREES, min_size=1), st.data())
def test_what_is_written_plainly_is_read(tree, data):
    """With one character changed, the fast reader must still agree or decline."""
    text = written(tree, 0)
    assert assert_same(text)
    at = data.draw(st.integers(0, len(text) - 1))
    assert_same(text[:at] + data.draw(st.sampled_from(" :-#,[]{}'\"\n1ax")) + text[at + 1 :])


@given(TEXTS.map(lambda text: f"a: {text}"))
def test_scraps_are_read_alike(text):
    assert_same(text)


WRAPS = [
    *"[]{},", "[", "]", "a: ", "b: ", "a", "1", "'x'", "\n", "\n  ", "\n\n", " ", "- ", "\n- ",
    "\nc: ", " # why\n", "\n# why\n", '"q]"', "--- ",
]  # fmt: skip
WRAPPED = st.lists(st.sampled_from(WRAPS), min_size=1, max_size=16).map("".join)


@given(WRAPPED)
@example("[a,\n  b, # why\n\n  {c: 1,\n   d: [2,\n3]}\n]\nb: 1")
@example("[a\n  b]")
@example('["a\n  b"]')
@example("{a:\n  b}")
def test_collections_over_several_lines_are_read_alike(text):
    for before in ("a: ", "a:\n- ", "a:\n  "):
        assert_same(before + text)


@pytest.mark.parametrize("depth", [0, DEPTH_MAX - 2])
def test_every_typo_in_a_flow_mapping_is_read_alike(depth):
    rule = "{a: b c, b: [::1], c: 80}"
    for offset, typo, removed in product(range(len(rule)), ["", *" :,[]{}\na"], (0, 1)):
        typed = rule[:offset] + typo + rule[offset + removed :]
        text = f"a: {'[' * depth}{typed}{']' * depth}"
        assert read_plain(text) == read_plain(text, lambda *_: None), text


def test_a_list_over_several_lines_is_plain():
    rules = "  {b: [x, y],\n   c: 2},\n  # why\n  {b: z}, "
    assert assert_same(f"a: 1\nrules: [\n{rules}]\nd: 3\n")


@pytest.mark.parametrize("file", ["hafw/lab/cluster.yaml", "hafw/lab/policy.yaml"])
def test_what_people_write_is_plain(file):
    assert assert_same((ROOT / file).read_text())
