"""Test the parser of hosts.yaml, and that an edit changes nothing but its entry."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.plain_yaml import read_plain
from hafw.policy.hosts import edit
from hafw.policy.hosts.document import has_settings, parse_hosts
from hafw.policy.hosts.edit import EntryEdit, edited

A, B, C = (f"02:00:5e:10:00:0{n}" for n in "123")
LAYOUTS = {
    "empty": "",
    "only a comment": "# one\n",
    "no entries": "hosts:  # one\n",
    "empty braces": "# one\nhosts: {}\n",
    "lines": f"# one\nhosts:\n  # two\n  a: {{mac: {A}}}\n\n  # three\n  b: {{mac: {B}}}\n# four",
    "blocks": f"---\nhosts:\n   a:\n      mac:\n      - {A}\n# one\n   b:\n      mac: {B}\n",
    "long braces": f"hosts:\n  a: {{\n    mac: {A}\n  }}\n  # one\n  b: {{mac: {B}}}\n",
    "windows": f"# one\r\nhosts:\r\n  a: {{mac: {A}}}\r\n  b: {{mac: {B}}}\r\n",
    "quoted keys": f'# one\n"hosts":\n  "a": {{mac: {A}}}\n  \'b\': {{mac: {B}}}\n',
    "json": json.dumps({"hosts": {"a": {"mac": A}, "b": {"mac": B}}}, indent=2),
    "braces below": f"hosts:\n  {{a: {{mac: {A}}},\n   b: {{mac: {B}}}}}\n",
    "end marker": f"hosts:\n  a: {{mac: {A}}}\n...\n",
    "tabs": f"hosts:\n  a:\t{{mac: {A}}}\n",
}
VALUES = st.sampled_from(
    [None, {"mac": C}, {"mac": [A, B], "address": ["192.0.2.7", "2001:db8::7"]}]
)


def entries(text):
    return (parse_document("", text).value.get("hosts") if has_settings(text) else None) or {}


@pytest.mark.parametrize("text", LAYOUTS.values(), ids=LAYOUTS)
@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.lists(st.tuples(st.sampled_from(["a", "b", "a-b"]), VALUES, st.booleans()), max_size=4))
def test_edits_change_only_their_entries_in_any_layout(text, steps):
    comments = [word for word in ("one", "two", "three", "four") if f"# {word}" in text]
    wanted = entries(text)
    for number, (name, value, renames) in enumerate(steps):
        new_name = f"new{number}" if renames and value else ""
        text = edited(text, [EntryEdit("hosts", name, value, new_name)])
        wanted.pop(name, None)
        if value:
            wanted[new_name or name] = value
        assert entries(text) == wanted
    assert all(f"# {word}" in text for word in comments)


def test_a_changed_entry_keeps_its_comments():
    text = f"hosts:\n  a: {{mac: {A}}}  # Anna's\n  b:  # Ben's\n    mac: {B}  # Wi-Fi\n"
    text = edited(text, [EntryEdit("hosts", "a", {"mac": A, "address": "192.0.2.7"}, "c")])
    text = edited(text, [EntryEdit("hosts", "b", {"mac": B}, "d")])
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert lines[1].endswith("address: 192.0.2.7} # Anna's")
    assert lines[2:] == ["d: # Ben's", f"mac: {B} # Wi-Fi"]


def test_a_long_file_never_goes_through_the_slow_parser(monkeypatch):
    lines = [
        f'  h{n}: {{mac: "02:00:00:00:{n >> 8:02x}:{n & 255:02x}"}}  # it\'s' for n in range(5000)
    ]
    dumped = []
    dump = edit._dumped
    monkeypatch.setattr(edit, "_dumped", lambda value: dumped.append(len(value)) or dump(value))
    value = {"mac": [A, B], "address": ["192.0.2.7", "2001:db8::7"]}
    edits = [EntryEdit("hosts", "h77", value), EntryEdit("hosts", "new", {"mac": C})]
    text = edited("\n".join(["hosts:", *lines]), edits)
    assert dumped == [1, 1]
    assert len(read_plain(text)["hosts"]) == 5001


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        (f"b: {{mac: {A.upper().replace(':', '-')}}}", "belongs to a already"),
        (f"b: {{mac: {B}, address: 192.0.2.7}}", "belongs to a already"),
        (f"a: {{mac: {B}}}", ""),
        (f"B: {{mac: {B}}}", "lower-case"),
        (f"b-: {{mac: {B}}}", "hyphen"),
        (f"ignore: {{mac: {B}}}", "reserved"),
        (f"aa-bb-cc-dd-ee-ff: {{mac: {B}}}", "like a MAC"),
        (f"7: {{mac: {B}}}", ""),
        ("b: {address: 192.0.2.8}", "needs the key `mac`"),
        ("b: {mac: 01:00:5e:00:00:01}", "not the MAC of a host"),
        (f"b: {B}", "must have keys"),
        (f"b: {{mac: {B}, ip: 192.0.2.8}}", "unknown key"),
        (f"b: {{mac: {B}, address: 192.0.2.0/24}}", "one IPv4 or IPv6 address"),
        (f"b: {{mac: {B}, address: 224.0.0.1}}", "not an address that a host"),
        (f"b: {{mac: {B}, address: [192.0.2.8, 192.0.2.9]}}", "each IP version"),
    ],
)
def test_a_wrong_entry_is_refused_with_its_line(entry, words):
    with pytest.raises(ConfigError, match=f"hosts.yaml:3: .*{words}"):
        parse_hosts(f"hosts:\n  a: {{mac: {A}, address: 192.0.2.7}}\n  {entry}\n")


@settings(max_examples=200, deadline=None, derandomize=True)
@given(
    st.recursive(
        st.sampled_from([None, True, 7, "", A, "192.0.2.7", "::1"]),
        lambda inner: (
            st.lists(inner, max_size=2)
            | st.dictionaries(st.sampled_from(["hosts", "a", "mac", "address"]), inner)
        ),
    )
)
def test_any_value_is_parsed_or_refused(value):
    try:
        document = parse_hosts(json.dumps({"hosts": value}))
    except ConfigError:
        return
    assert set(document.hosts) == set(value or ())
