"""Test the rules of the source layout that no linter checks. pyproject.toml has the layers."""

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def modules(*tops):
    return sorted(path for top in tops for path in (ROOT / top).rglob("*.py"))


@cache
def imports_of(path):
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            assert node.level == 0, f"{path}: relative import"
            found.add(node.module)
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
    return found


def name_of(path):
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def test_no_daemon_imports_or_runs_the_command_line():
    """The layers do not see a module that is named in the arguments of a process."""
    paths = modules("hafw/node", "hafw/revisions", "hafw/features", "hafw/runtime")
    assert [path for path in paths if re.search(r"hafw\.cli\b", path.read_text())] == []


@pytest.mark.system
def test_no_module_is_part_of_an_import_cycle():
    """Imports inside functions and under TYPE_CHECKING count as well."""
    paths = {name_of(path): path for path in modules("hafw", "cluster", "sync")}
    graph = {name: imports_of(path) & paths.keys() - {name} for name, path in paths.items()}
    TopologicalSorter(graph).prepare()  # Raises CycleError, which names the modules.


@pytest.mark.parametrize("top", ["cluster", "sync"])
def test_the_cores_stand_apart(top):
    """This keeps hafw-leased and hafw-syncd from loading modules that only hafwd needs."""
    kernel = {
        f"hafw.kernel.{name}"
        for name in (
            "bpf",
            "claims",
            "conflicts",
            "device_list",
            "nft.nat_anchor",
            "nft.synproxy_anchor",
            "neighbours",
            "netlink",
            "nflog",
            "nft.tables",
            "rtnetlink",
            "socket_filter",
            "tap",
            "uapi",
            "xfrm",
        )
    }
    for path in modules(top):
        for name in imports_of(path) - {"hafw.kernel.nft"}:
            if name.startswith("hafw.kernel."):
                assert name.startswith(tuple(kernel)), f"{path} imports {name}"


@pytest.mark.parametrize(
    ("words", "home"),
    [
        ('"libnftables.so', "hafw/kernel/nft/libnftables.py"),
        ("_libc.setns(", "hafw/kernel/netns.py"),
        ('b"mode=0700"', "cluster/gate/deadlines.py"),
        ("% 0xFFFF", "hafw/base/checksum.py"),
    ],
    ids=["libnftables", "setns", "bpffs", "checksum"],
)
def test_what_is_hard_to_get_right_is_written_once(words, home):
    # `sync` may not import `hafw.kernel`, so sync/conntrack/sockets.py enters a namespace by
    # itself.
    texts = {
        path.relative_to(ROOT).as_posix(): path.read_text() for path in modules("hafw", "cluster")
    }
    assert [name for name, text in texts.items() if words in text] == [home]


NETLINK_CALLS = {
    "attribute", "be32", "dump", "dump_nftables", "message", "nft_request", "open_socket",
    "pack_attributes", "pack_expression", "request", "string", "try_request", "u32",
}  # fmt: skip
FIELDS = (".attributes", ".fields")


def raw_netlink(source):
    """Return the lines that open or frame netlink by hand, or give an attribute a bare number."""
    uses_layer = re.search(r"(?m)^from hafw\.kernel.*(netlink|nft|uapi)", source)
    nodes = list(ast.walk(ast.parse(source))) if uses_layer else []

    def called(node):
        return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""

    def is_number(node):
        keys = node.keys if isinstance(node, ast.Dict) else [node]
        return any(isinstance(key, ast.Constant) and type(key.value) is int for key in keys)

    def is_attributes(node):
        name = ast.unparse(node)
        return called(node) == "attributes" or name in parsed or name.endswith(FIELDS)

    parsed = {
        ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
        for node in nodes
        if isinstance(node, ast.Assign | ast.NamedExpr) and called(node.value) == "attributes"
    }
    lines = enumerate(source.splitlines(), 1)
    found = {number for number, line in lines if re.search(r'AF_NETLINK|"=IHH|"=HH"', line)}
    for node in nodes:
        match node:
            case ast.Subscript(value, key) | ast.Compare(key, [ast.In() | ast.NotIn()], [value]):
                bare = is_number(key) and is_attributes(value)
            case ast.Call(ast.Attribute(value, "get" | "pop"), [key, *_]):
                bare = is_number(key) and is_attributes(value)
            case ast.Call(_, [first, *rest]) if called(node) in {
                *NETLINK_CALLS,
                "number",
                "value",
            }:
                dictionaries = [one for one in rest if isinstance(one, ast.Dict)]
                bare = any(map(is_number, [first, *dictionaries]))
            case _:
                bare = False
        if bare:
            found.add(node.lineno)
    return sorted(found)


def test_netlink_is_framed_in_one_place_and_attributes_have_names():
    exempt = ("hafw/kernel/netlink.py", "sync/conntrack/", "sync/native/")  # The hot path.
    found = [
        f"{name}:{line}"
        for path in modules("hafw", "cluster", "sync")
        if not (name := path.relative_to(ROOT).as_posix()).startswith(exempt)
        for line in raw_netlink(path.read_text())
    ]
    assert found == []


@pytest.mark.parametrize(
    "mistake",
    [
        "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)",
        'struct.pack("=HH", 8, kind)',
        "attributes(body)[4]",
        "rule = attributes(body); rule.get(4)",
        "4 in (chain := attributes(body)) and 5 in chain",
        "netlink.attribute(1, name)",
        'pack_expression("cmp", {1: 0})',
    ],
)
def test_raw_netlink_is_noticed(mistake):
    assert raw_netlink(f"from hafw.kernel import netlink\n{mistake}") == [2]


RETIRED_WORDS = re.compile(
    r"\b(mend(s|ed|ing)?|keepers?|doors?|diced?|errands?|anew|wishes|twins?"
    r"|put\s+right|two\s+masters|published\s+servers?)\b",
    re.IGNORECASE,
)
"""Words that mean nothing to a network engineer. Write repair, reconciler, again, and so on."""


def retired_words(source):
    """Return the line and the word of each retired word in a docstring or a class name.

    Names in backticks are exempt, because released arguments keep their names.
    """
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Expr(ast.Constant(str(docstring))):
                text = re.sub(r"`+[^`]*`+", "", docstring)
            case ast.ClassDef(name):
                text = re.sub(r"_|(?=[A-Z])", " ", name)
            case _:
                continue
        found += [(node.lineno, word[0]) for word in RETIRED_WORDS.finditer(text)]
    return found


@pytest.mark.system
def test_docstrings_and_class_names_have_no_retired_words():
    found = [
        f"{path.relative_to(ROOT)}:{line}: {word}"
        for path in modules("hafw", "cluster", "sync")
        for line, word in retired_words(path.read_text())
    ]
    assert found == []


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ('def fix():\n    """Mend the table."""', ["Mend"]),
        ("class _PolicyKeeper: ...", ["Keeper"]),
        ('LIMIT = 1\n"""How often it starts anew."""', ["anew"]),
        ('"""Recommend a value for `mend`."""', []),
    ],
)
def test_retired_words_are_noticed(source, words):
    assert [word for _, word in retired_words(source)] == words
