"""Write ``ct event set`` so that this machine's nft can load its own listing again. Shell.

nft lists a constant mask by its names, but its grammar refuses the names `helper` and `mark`
there. A ruleset that was saved with ``nft list ruleset`` would then not load. Two other
expressions have the same value and are listed in numbers, but no single one suits every version:
nft 1.0.6 cannot list a map of masks, and nft 1.1.3 refuses the arithmetic. So the forms are tried.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.libnftables import Nftables, NftError

_EVENTS = (
    "new", "related", "destroy", "reply", "assured", "protoinfo", "helper", "mark", "seqadj",
    "secmark", "label",
)  # fmt: skip
"""By bit number: enum ip_conntrack_events in linux/netfilter/nf_conntrack_common.h."""
_KEYWORDS = ["helper", "mark"]
_KEY = {"ct": {"key": "event"}}

_Form = Callable[[list[str]], Any]


def with_listable_masks(document: dict[str, Any]) -> dict[str, Any]:
    """Return an equivalent document whose ``ct event set`` rules nft can list and load again.

    Raises KernelError.
    """
    commands = list(document["nftables"])
    for index, command in enumerate(commands):
        rule = command.get("add", {}).get("rule")
        if rule and any(map(_has_keyword, rule["expr"])):
            expressions = [
                _statement(_best_form(), part["mangle"]["value"]) if _has_keyword(part) else part
                for part in rule["expr"]
            ]
            commands[index] = {"add": {"rule": {**rule, "expr": expressions}}}
    return {"nftables": commands}


def _has_keyword(expression: dict[str, Any]) -> bool:
    """Return True if a statement sets a ct event mask with a name that nft's grammar refuses."""
    mangle = expression.get("mangle")
    if mangle is None or mangle["key"] != _KEY:
        return False
    return any(name in _KEYWORDS for name in mangle["value"] or ())


def _statement(form: _Form, names: list[str]) -> dict[str, Any]:
    """Build a ``ct event set`` statement for these events, with the mask written in `form`."""
    return {"mangle": {"key": _KEY, "value": form(names)}}


def _bits(names: list[str]) -> int:
    """Return the bit mask of the named conntrack events."""
    return sum(1 << _EVENTS.index(name) for name in set(names))


def _as_arithmetic(names: list[str]) -> dict[str, Any]:
    """Write an event mask as ``(meta length & 0 | MASK << 1) >> 1``, which nft lists in numbers.

    Without the shift, nft would list the operands of ``|`` with a comma between them.
    """
    zero = {"&": [{"meta": {"key": "length"}}, 0]}
    return {">>": [{"|": [zero, _bits(names) << 1]}, 1]}


def _as_map(names: list[str]) -> dict[str, Any]:
    """Write an event mask as a map that gives the same mask for IPv4 and IPv6."""
    both = [[family, _bits(names)] for family in ("ipv4", "ipv6")]
    return {"map": {"key": {"meta": {"key": "nfproto"}}, "data": {"set": both}}}


@cache
def _best_form() -> _Form:
    """Return the first way of writing an event mask whose listing this nft can load again.

    If there is none, the plain names are used.
    """
    forms: tuple[_Form, ...] = (list, _as_arithmetic, _as_map)
    with empty_namespace() as apart, entered(apart), Nftables() as nft:
        for number, form in enumerate(forms):
            name = f"form{number}"
            chain = {"family": "inet", "table": name}
            added = (
                {"table": {"family": "inet", "name": name}},
                {"chain": {**chain, "name": "masks"}},
                {"rule": {**chain, "chain": "masks", "expr": [_statement(form, _KEYWORDS)]}},
            )
            with suppress(NftError):
                nft.json_cmd({"nftables": [{"add": item} for item in added]})
                nft.text_cmd(nft.text_cmd(f"list table inet {name}", name), name)
                return form
    return list
