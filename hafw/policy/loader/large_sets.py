"""Let large sets of single addresses bypass libnftables and the dry run. Pure.

The kernel restarts at a set's first element for each datagram of a dump, so a dump takes quadratic
time. The dry run therefore loads only the first address, and the others are encoded from how the
kernel dumps that one.
"""

from __future__ import annotations

import socket  # noqa: TID251 - for inet_pton alone
from dataclasses import replace
from typing import Any

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, attributes, be32, pack_attributes, text
from hafw.kernel.nft.dump import TableContents

LARGE_SET_MIN = 1024
"""A set with more addresses bypasses the dry run. This many also fit into one netlink
attribute.
"""
_FAMILIES = {"ipv4_addr": socket.AF_INET, "ipv6_addr": socket.AF_INET6}
Keys = dict[str, list[bytes]]
"""The packed addresses of each large set, by set name."""


def strip_large_sets(document: dict[str, Any]) -> tuple[dict[str, Any], Keys]:
    """Return the nft document with each large set cut to one address, and all addresses of those
    sets.
    """
    commands = list(document["nftables"])
    keys = {}
    for index, command in enumerate(commands):
        definition = command.get("add", {}).get("set")
        is_long = (
            definition
            and definition.get("flags") == ["constant"]
            and len(definition.get("elem", ())) > LARGE_SET_MIN
        )
        if is_long and (family := _FAMILIES.get(definition["type"])):
            listed = definition["elem"]
            keys[definition["name"]] = [socket.inet_pton(family, address) for address in listed]
            commands[index] = {"add": {"set": {**definition, "elem": listed[:1]}}}
    return {"nftables": commands}, keys


def restore_large_sets(tried: TableContents, keys: Keys) -> TableContents:
    """Put the addresses removed by `strip_large_sets` back into the table contents from a dry
    run.
    """
    elements = []
    for listed in tried.elements:
        fields = attributes(listed)
        if (own := keys.get(text(fields[uapi.NFTA_SET_ELEM_LIST_SET]))) is None:
            elements.append(listed)
            continue
        head, _, tail = fields.pop(uapi.NFTA_SET_ELEM_LIST_ELEMENTS).rpartition(own[0])
        named = pack_attributes(fields)
        for start in range(0, len(own), LARGE_SET_MIN):
            some = head + (tail + head).join(own[start : start + LARGE_SET_MIN]) + tail
            elements.append(named + attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, some))
    return replace(
        tried, sets=[_sized(definition, keys) for definition in tried.sets], elements=elements
    )


def _sized(definition: bytes, keys: Keys) -> bytes:
    """Return a set's netlink description with NFTA_SET_DESC sized for all its addresses, if it is
    large.
    """
    fields = attributes(definition)
    if own := keys.get(text(fields[uapi.NFTA_SET_NAME])):
        fields[uapi.NFTA_SET_DESC] = be32(uapi.NFTA_SET_DESC_SIZE, len(own))
    return pack_attributes(fields)


def without_large_sets(whole: TableContents, keys: Keys) -> TableContents:
    """Return the table contents without the elements of the large sets."""
    others = [
        listed
        for listed in whole.elements
        if text(attributes(listed)[uapi.NFTA_SET_ELEM_LIST_SET]) not in keys
    ]
    return replace(whole, elements=others)
