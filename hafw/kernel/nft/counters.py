"""Parse the counters of nftables rules and map elements. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, each_attribute, string
from hafw.kernel.nft.messages import list_items, parse_comment

_COUNTER = string(uapi.NFTA_EXPR_NAME, "counter")
_COUNTS = {uapi.NFTA_COUNTER_BYTES, uapi.NFTA_COUNTER_PACKETS}


def commented_counters(
    kind: int, fields: dict[int, bytes]
) -> Iterator[tuple[str, dict[int, bytes]]]:
    """Yield the comment and the counter's attributes of each rule or element that has both.

    `fields` are the attributes of one answer to `kind`: NFT_MSG_GETRULE or NFT_MSG_GETSETELEM.
    """
    if kind == uapi.NFT_MSG_GETRULE:
        items = [fields]
        user_data = uapi.NFTA_RULE_USERDATA
        expressions = uapi.NFTA_RULE_EXPRESSIONS
    else:
        items = list(list_items(fields.get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b"")))
        user_data = uapi.NFTA_SET_ELEM_USERDATA
        expressions = uapi.NFTA_SET_ELEM_EXPR
    for item in items:
        after_name = item.get(expressions, b"").partition(_COUNTER)[2]
        _, data = next(each_attribute(after_name), (0, b""))
        counter = attributes(data)
        if counter.keys() >= _COUNTS and (comment := parse_comment(item.get(user_data, b""))):
            yield comment, counter
