"""Test that the difference between two revisions is complete, and has no secrets."""

import json
import random
import re

import pytest

from hafw.node.web.redaction import SECRET_KEYS
from hafw.node.web.revision_diff import (
    LINES_MAX,
    RevisionTexts,
    compare_revisions,
    summarize_revision,
)
from tests.support.paths import ROOT

NAMING_FILES = "addresses: {bad: {file: bad.txt}}\nclassifiers: {x: {file: x.py}}\nnft: own.nft\n"


def revision(name, text):
    files = {"policy.yaml": NAMING_FILES, "cluster.yaml": "name: lab\n", name: text}
    return RevisionTexts(files.pop("cluster.yaml"), files)


def difference(name, old, new):
    [file] = compare_revisions(revision(name, old), revision(name, new))
    assert file["file"] == name
    return file


@pytest.mark.parametrize(
    ("name", "text", "is_setting"),
    [
        ("cluster.yaml", "notify: {chat: {webhook: 'https://SECRET.example/SECRET'}}", True),
        ("cluster.yaml", "notify:\n  mail:\n    command: |\n      curl\n      -H SECRET", True),
        ("cluster.yaml", "groups: {main: {on_role: [{run: login SECRET}]}}", True),
        ("cluster.yaml", '{"checks": {"db": {"command": {"r\\u0075n": "SECRET"}}}}', True),
        ("cluster.yaml", "name: lab\n# command: mail -p SECRET", False),
        ("policy.yaml", "addresses: {feed: {url: 'https://a.example/?key=SECRET'}}", True),
        ("policy.yaml", "rules: [{comment: 'from ftp://me:SECRET@host'}]", True),
        ("bad.txt", "# key SECRET\n192.0.2.1 ; SECRET", False),
        ("own.nft", 'accept comment "#1" # SECRET', False),
        ("x.py", "KEY = 'SECRET'", True),
    ],
)
def test_a_changed_secret_is_reported_but_not_shown(name, text, is_setting):
    lines = difference(name, f"{text}\n", text.replace("SECRET", "SECRET2") + "\n")["lines"]
    assert "SECRET" not in str(lines)
    assert [line[0] for line in lines] == (["-", "+"] if is_setting else [])


def test_every_key_for_a_url_or_a_command_is_secret():
    found = set()

    def visit(schema):
        for key, value in schema.get("properties", {}).items():
            is_text = any(kind.get("type") == "string" for kind in value.get("anyOf", [value]))
            if is_text and re.search("URL|://|sh -c|password", value.get("description", "")):
                found.add(key)
        return schema

    for file in (ROOT / "docs/reference").glob("*.schema.json"):
        json.loads(file.read_text(), object_hook=visit)
    assert {"webhook", "url"} <= found - {"address"} <= SECRET_KEYS  # That is an IP address.


def test_inserted_rules_are_the_only_changed_lines():
    rng = random.Random(1)
    rules = [{"tcp": port} for port in range(300)]
    for _ in range(10):
        added = sorted(rng.sample(range(300), 5))
        old = json.dumps({"rules": [rule for rule in rules if rule["tcp"] not in added]})
        lines = difference("policy.yaml", old, json.dumps({"rules": rules}))["lines"]
        changed = [line for line in lines if line[0] in "+-"]
        assert changed == [f"+rules[]: {{tcp: {port}}}" for port in added]


def test_a_long_difference_is_truncated():
    entries = "".join(f"2001:db8:{number:x}::1\n" for number in range(LINES_MAX))
    file = difference("bad.txt", "192.0.2.0/24\n", entries)
    assert (len(file["lines"]), file["truncated"]) == (LINES_MAX, True)
    assert file["lines"][0] == "-192.0.2.0/24"


@pytest.mark.parametrize(
    ("name", "old", "new", "summary"),
    [
        ("policy.yaml", "rules: [{to: a}]", "rules: [{to: b}, {to: a}]", ["+rules[]: {to: b}"]),
        ("own.nft", "", "drop\n" * 5, [*["own.nft: +drop"] * 4, "and more"]),
        ("bad.txt", "", "192.0.2.1\n" * 20_000, ["bad.txt"]),
    ],
    ids=["rule", "many", "large"],
)
def test_a_summary_is_short(name, old, new, summary):
    assert summarize_revision(revision(name, old), revision(name, new)) == summary
