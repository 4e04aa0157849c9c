"""Test which changes of a policy's files count as an emptied list."""

from itertools import product
from pathlib import Path

import pytest

from hafw.policy.sources import Sources
from hafw.revisions.losses import emptied_files, emptied_lists

FROM_FILE = "addresses:\n  banned: {file: banned.txt}\n"
FULL = "ip,why\n203.0.113.7,scans\n"
BLANKS = ["", "\n \t\n", "# Nothing today.\n", "\ufeff# Nothing.\r\n\r\n"]
NO_ENTRIES = [*BLANKS, "; A feed.\n", "ip,why\n", "sep=;\nIP;why\n;;\n", '{"type":"metadata"}\n']


def pack(policy, files=()):
    return Sources(Path("policy.yaml"), {"policy.yaml": policy, **dict(files)}).packed()


@pytest.mark.parametrize("empty", NO_ENTRIES)
def test_a_list_file_without_entries_is_found_once(empty):
    full = pack(FROM_FILE, {"banned.txt": FULL})
    emptied = pack(FROM_FILE, {"banned.txt": empty})
    assert len(emptied_lists(full, emptied)) == 1
    assert not emptied_lists(emptied, full)
    assert not emptied_lists(emptied, pack(f"{FROM_FILE}# An edit.\n", {"banned.txt": "#\n"}))
    assert not emptied_lists(full, pack(FROM_FILE, {"banned.txt": f"{empty}02:00:5e:00:00:01\n"}))


HAD_ENTRIES = [
    pack(FROM_FILE, {"banned.txt": FULL}),
    pack("addresses: {banned: [203.0.113.7]}"),
    pack("addresses: {banned: 203.0.113.7}"),
    pack("addresses: {banned: {url: 'https://feed.example/list'}}"),
]
HAS_NONE = [
    pack("addresses: {banned: []}"),
    pack("addresses: {banned: {file: other.txt}}", {"other.txt": ""}),
    pack("addresses: {banned: {file: banned.txt, live: true}}", {"banned.txt": ""}),
]


def test_a_list_is_followed_by_its_name_and_by_its_file():
    for old, new in product(HAD_ENTRIES, HAS_NONE):
        assert len(emptied_lists(old, new)) == 1
    renamed = pack("addresses: {bans: {file: banned.txt}}", {"banned.txt": ""})
    assert emptied_lists(HAD_ENTRIES[0], renamed)


def test_a_new_or_a_removed_list_is_no_risk():
    for new in HAS_NONE:
        assert not emptied_lists(pack("zones: {}"), new)
        assert not emptied_lists(pack("addresses: {banned: {live: true}}"), new)
    assert not emptied_lists(HAD_ENTRIES[0], pack("zones: {}"))


SET = "table inet own {{\n  set banned {{\n    type ipv4_addr\n    {}\n  }}\n}}\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        *((SET.format(""), blank) for blank in BLANKS),
        (SET.format("elements = { 203.0.113.7 }"), SET.format("")),
        (SET.format("elements = {\n203.0.113.7 }"), SET.format("# elements = { 203.0.113.7 }")),
        (SET.format("") + "add element inet own banned { 203.0.113.7 }", SET.format("")),
        ("define banned = { 203.0.113.7 }", "define banned = {\n}"),
    ],
)
def test_an_emptied_nft_file_or_set_is_found(before, after):
    old, new = (pack("nft: own.nft", {"own.nft": text}) for text in (before, after))
    assert len(emptied_lists(old, new)) == 1
    assert not emptied_lists(new, old)


def test_a_pattern_that_has_lost_its_files_is_found():
    main = {"own.nft": 'include "bans/*.nft"'}
    old = pack("nft: own.nft", main | {"bans/*.nft": "bans/a.nft\n", "bans/a.nft": "drop"})
    assert len(emptied_lists(old, pack("nft: own.nft", main | {"bans/*.nft": ""}))) == 1


@pytest.mark.parametrize("blank", BLANKS)
def test_an_emptied_file_of_a_service_is_found(blank):
    full = {"/etc/bans.conf": b"# Bans.\naddress=/ads.example/\n"}
    empty = {"/etc/bans.conf": blank.encode()}
    assert emptied_files(full, empty)
    assert not emptied_files(empty, full) + emptied_files({}, empty) + emptied_files(full, {})
