"""Test the ids of a policy's entries, and how a transaction is rewritten to keep their state."""

from dataclasses import replace

from hafw.kernel import uapi
from hafw.kernel.netlink import NFTABLES, attribute, attributes, be32, messages, string, text
from hafw.kernel.nft.batch import make_batch
from hafw.kernel.nft.dump import TableContents
from hafw.kernel.nft.messages import pack_comment, pack_element, pack_expression
from hafw.policy.compiler.entry_ids import entry_ids, limit_names
from hafw.policy.loader.in_place import keeping_state
from hafw.policy.schema.model import Policy

TABLE = string(1, "hafw_policy")
EMPTY = TableContents([], [], [TABLE + string(uapi.NFTA_CHAIN_NAME, "forward")], [], [])
LIMITED = {"tcp": 22, "limit": "1/day", "action": "accept"}


def policy(*rules):
    return Policy.model_validate({"zones": {"lan": "lan"}, "rules": list(rules)})


def counter(packets):
    values = {1: (100 * packets).to_bytes(8), 2: packets.to_bytes(8)}
    return pack_expression("counter", values)


def rule(comment, packets=0):
    fields = attribute(uapi.NFTA_RULE_EXPRESSIONS, counter(packets))
    return TABLE + string(2, "forward") + fields + attribute(7, pack_comment(comment))


def elements(*rows):
    listed = (
        pack_element(key, attribute(7, counter(n)[4:]) + attribute(6, pack_comment(comment)))
        for key, comment, n in rows
    )
    return TABLE + string(2, "map") + attribute(3, b"".join(listed))


def a_set(name, flags=0):
    return TABLE + string(2, name) + be32(uapi.NFTA_SET_FLAGS, flags)


def an_object(name, kind, data):
    return TABLE + string(2, name) + be32(3, kind) + attribute(4, data)


def rewritten(loaded, wanted, stateful=(), old=None, new=None):
    batch = make_batch(wanted, ["hafw_policy"], [])
    made = keeping_state(batch, loaded, stateful, old=old or {}, new=new or {})
    return [(kind - NFTABLES, body[4:]) for kind, body in messages(made)]


def test_an_id_depends_on_neither_position_nor_comment():
    first = entry_ids(policy(LIMITED))["rules.0"]
    others = (LIMITED | {"disabled": True}, LIMITED | {"tcp": 23}, LIMITED | {"comment": "x"})
    ids = entry_ids(moved := policy(*others, LIMITED))
    assert list(ids) == ["rules.1", "rules.2", "rules.3"]
    assert ids["rules.2"] == first
    assert len(set(ids.values())) == 3
    assert limit_names(moved) == {n: "limit_" + ids[f"rules.{n}"] for n in (1, 2, 3)}


def test_only_state_with_an_unchanged_definition_stays():
    loaded = replace(
        EMPTY,
        sets=[a_set("same"), a_set("changed"), a_set("plain"), a_set("__set0", 1)],
        objects=[an_object("count", 1, b"many"), an_object("rate", 4, b"slow")],
    )
    wanted = replace(
        loaded,
        sets=[a_set("same"), a_set("changed", 16), a_set("plain")],
        objects=[an_object("count", 1, b"none"), an_object("rate", 4, b"fast")],
    )
    found = rewritten(loaded, wanted, ("same", "changed", "count", "rate"))
    assert [(kind, text(attributes(body).get(2, b""))) for kind, body in found] == [
        (uapi.NFT_MSG_NEWTABLE, ""), (uapi.NFT_MSG_DELRULE, ""),
        (uapi.NFT_MSG_DELSET, "changed"), (uapi.NFT_MSG_DELSET, "plain"),
        (uapi.NFT_MSG_DELOBJ, "rate"), (uapi.NFT_MSG_DELCHAIN, ""),
        (uapi.NFT_MSG_NEWTABLE, ""), (uapi.NFT_MSG_NEWOBJ, "rate"),
        (uapi.NFT_MSG_NEWSET, "changed"), (uapi.NFT_MSG_NEWSET, "plain"),
        (uapi.NFT_MSG_NEWCHAIN, ""),
    ]  # fmt: skip


def test_counters_follow_their_entries_and_keep_their_sums():
    loaded = replace(
        EMPTY,
        rules=[rule("rules.0: a", 1), rule("rules.0: a", 2), rule("rules.1", 4), rule("other", 8)],
        elements=[elements((b"a", "rules.2", 16), (b"b", "rules.2", 32), (b"c", "rules.2", 64))],
    )
    wanted = replace(
        EMPTY,
        rules=[rule("rules.0"), rule("rules.1: b"), rule("rules.1: b"), rule("other")],
        elements=[elements((b"b", "rules.3", 0), (b"a", "rules.3", 0))],
    )
    old = {"rules.0": "moved", "rules.1": "gone", "rules.2": "mapped"}
    new = {"rules.0": "added", "rules.1": "moved", "rules.3": "mapped"}
    assert [body for _, body in rewritten(loaded, wanted, old=old, new=new)][-5:] == [
        elements((b"b", "rules.3", 96), (b"a", "rules.3", 16)),
        *(rule("rules.0"), rule("rules.1: b", 1), rule("rules.1: b", 2), rule("other")),
    ]
