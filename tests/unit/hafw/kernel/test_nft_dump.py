"""Test how drift is detected in nftables dumps, and how a dump becomes a transaction."""

import struct
from dataclasses import replace

import pytest

from hafw.kernel.netlink import NFTABLES, attribute, attributes, messages
from hafw.kernel.nft.batch import make_batch
from hafw.kernel.nft.dump import TableContents

TIMEOUT, ANONYMOUS = 0x10, 0x1


def number(value):
    return struct.pack("!I", value)


def named(table, name, **more):
    made = attribute(1, table.encode() + b"\0") + attribute(2, name.encode() + b"\0")
    return made + b"".join(attribute(int(kind[1:]), value) for kind, value in more.items())


def elements(table, name, *values):
    listed = b"".join(attribute(1, attribute(1, value)) for value in values)
    return named(table, name, _3=listed)


def rule(packets, verdict=b"accept\0"):
    counter = attribute(1, b"counter\0") + attribute(2, struct.pack("!Q", packets))
    listed = attribute(1, counter) + attribute(1, attribute(1, verdict))
    return named("hafw_policy", "forward", _4=listed)


CONTENTS = TableContents(
    objects=[named("hafw_policy", "c", _3=number(1), _4=number(5))],
    sets=[
        named("hafw_policy", "a", _3=number(0)),
        named("hafw_policy", "__set0", _3=number(ANONYMOUS)),
        named("hafw_state", "b", _3=number(TIMEOUT)),
    ],
    chains=[
        attribute(1, b"hafw_policy\0") + attribute(3, b"forward\0"),
        attribute(1, b"hafw_state\0") + attribute(3, b"raw\0"),
    ],
    elements=[elements("hafw_policy", "a", b"x", b"y"), elements("hafw_state", "b", b"1.2.3.4")],
    rules=[rule(7)],
)


def test_what_changes_by_itself_is_no_drift():
    other = replace(
        CONTENTS,
        objects=[named("hafw_policy", "c", _3=number(1), _4=number(500))],
        elements=[elements("hafw_policy", "a", b"y", b"x")],
        rules=[rule(700)],
    )
    assert other.digest() == CONTENTS.digest()


@pytest.mark.parametrize(
    "other",
    [
        replace(CONTENTS, rules=[]),
        replace(CONTENTS, rules=[rule(7, b"drop\0")]),
        replace(CONTENTS, rules=[*CONTENTS.rules, rule(7)]),
        replace(CONTENTS, elements=[elements("hafw_policy", "a", b"x", b"y", b"z")]),
        replace(CONTENTS, sets=CONTENTS.sets[:1]),
        replace(CONTENTS, chains=CONTENTS.chains[:1]),
        replace(CONTENTS, objects=[named("hafw_policy", "c", _3=number(3), _4=number(5))]),
    ],
    ids=["rule gone", "verdict", "rule more", "element", "set", "chain", "object"],
)
def test_what_somebody_changed_is_drift(other):
    assert other.digest() != CONTENTS.digest()


def test_an_anonymous_set_is_a_part_of_its_rule():
    assert CONTENTS.counts == {"chain": 2, "rule": 1, "set": 2, "object": 1}


def test_a_transaction_replaces_tables_and_keeps_what_a_kept_one_has():
    batch = make_batch(CONTENTS, replaced=("hafw_policy",), kept=("hafw_state",))
    found = [(kind - NFTABLES, attributes(content[4:])) for kind, content in messages(batch)]
    tables = [(kind, fields[1].rstrip(b"\0").decode()) for kind, fields in found]
    # linux/netfilter/nf_tables.h: 0 is NEWTABLE, 2 DELTABLE, 6 NEWRULE and 8 DELRULE.
    assert tables[:4] == [
        (0, "hafw_policy"), (2, "hafw_policy"), (0, "hafw_policy"), (0, "hafw_state"),
    ]  # fmt: skip
    assert [kind for kind, _ in found[4:]] == [18, 9, 9, 9, 3, 3, 12, 12, 8, 6]
    assert [name for kind, name in tables if kind == 8] == ["hafw_state"]
    ids = [fields[10] for kind, fields in found if kind == 9]
    assert len(set(ids)) == len(ids) == 3
