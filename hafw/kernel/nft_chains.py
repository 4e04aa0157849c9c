"""Other people's base chains, and whether they can drop what we accept. Asked of the kernel by
netlink: libnftables 1.0.6 ends the process on some foreign sets, and no set is read here.

linux/netfilter/nf_tables.h: dumps of NFT_MSG_GETCHAIN and NFT_MSG_GETRULE, all families. A chain
drops if its policy does, or if a rule of it, or of a chain it jumps to, says drop, reject or
queue, or looks a verdict up in a map (which may say drop).
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cache

from hafw.errors import KernelError
from hafw.kernel.netlink import attribute, attributes, dump_nftables, each_attribute, text
from hafw.kernel.nft_tables import BOOT_TABLE, FAMILIES, FILE_TABLE_PREFIX

_GETCHAIN, _GETRULE = 4, 7

_HOOKS = ("prerouting", "input", "forward", "output", "postrouting", "ingress")
_ARP_HOOKS = ("input", "output", "forward")
_NETDEV_HOOKS = ("ingress", "egress")
_JUMPS = (-3, -4)
_TARGETS = ("REJECT", "DROP", "NFQUEUE", "TARPIT")
_OUR_WAY = ("inet", "ip", "ip6", "arp", "netdev")
"""Families whose hooks our packets pass; a bridge's only if a segment is a bridge's port."""

_Chain = tuple[str, str, str]


@dataclass(frozen=True, slots=True)
class ForeignChain:
    """`drops`: an accept of ours does not save a packet from it."""

    family: str
    table: str
    name: str
    hook: str
    priority: int
    policy: str
    drops: bool

    def __str__(self) -> str:
        return (
            f"{self.family} {self.table} {self.name} (hook {self.hook}, priority "
            f"{self.priority}, policy {self.policy})"
        )


def foreign_base_chains(ours: Collection[str]) -> list[ForeignChain]:
    """In the calling thread's network namespace; `ours` are inet tables. Raises KernelError, also
    for an answer that is not understood."""
    try:
        return _foreign_base_chains(ours)
    except (LookupError, struct.error) as error:
        raise KernelError(
            errno.EBADMSG, "a netlink dump", "nftables chains", f"not understood: {error}"
        ) from None


def _foreign_base_chains(ours: Collection[str]) -> list[ForeignChain]:
    verdicts = cache(_verdicts)
    found = []
    for family, chain in _dump(_GETCHAIN):
        table, name = text(chain[1]), text(chain[3])
        if (
            4 not in chain
            or table.startswith(FILE_TABLE_PREFIX)
            or (family == "inet" and table in (*ours, BOOT_TABLE))
        ):
            continue
        hook = attributes(chain[4])
        policy = "drop" if 5 in chain and _number(chain[5]) == 0 else "accept"
        drops = policy == "drop" or _reaches_drop((family, table, name), verdicts(chain[1]))
        found.append(
            ForeignChain(
                family, table, name, _hook_name(family, _number(hook[1])), _number(hook[2]),
                policy, drops and family in _OUR_WAY,
            )
        )  # fmt: skip
    return sorted(found, key=str)


def _verdicts(name: bytes) -> dict[_Chain, tuple[bool, set[_Chain]]]:
    """By chain of the tables so named: whether a rule of it can drop, and where it jumps."""
    found: dict[_Chain, tuple[bool, set[_Chain]]] = {}
    table = text(name)
    for family, rule in _dump(_GETRULE, attribute(1, name)):
        chain = family, table, text(rule[2])
        drops, jumps = found.get(chain, (False, set()))
        for kind, element in each_attribute(rule.get(4, b"")):
            if kind == 1:
                expression = attributes(element)
                said, target = _verdict(text(expression[1]), attributes(expression.get(2, b"")))
                drops = drops or said
                jumps = jumps | {(family, table, target)} if target else jumps
        found[chain] = drops, jumps
    return found


def _verdict(name: str, fields: dict[int, bytes]) -> tuple[bool, str]:
    """Whether an expression can drop; the chain it jumps to."""
    match name:
        case "reject" | "queue":
            return True, ""
        case "target":  # iptables-nft's x_tables targets.
            return text(fields.get(1, b"")) in _TARGETS, ""
        case "lookup":  # NFTA_LOOKUP_DREG 0: the verdict register, so a verdict map.
            return 3 in fields and _number(fields[3]) == 0, ""
        case "immediate":
            verdict = attributes(attributes(fields.get(2, b"")).get(2, b""))
            if 1 not in verdict:
                return False, ""
            code = _number(verdict[1])
            if code in _JUMPS:
                return False, text(verdict.get(2, b""))
            return code == 0 or (code > 0 and code & 0xFF == 3), ""
    return False, ""


def _reaches_drop(chain: _Chain, verdicts: dict[_Chain, tuple[bool, set[_Chain]]]) -> bool:
    seen, waiting = {chain}, [chain]
    while waiting:
        drops, jumps = verdicts.get(waiting.pop(), (False, set()))
        if drops:
            return True
        waiting += jumps - seen
        seen |= jumps
    return False


def _hook_name(family: str, number: int) -> str:
    names = {"arp": _ARP_HOOKS, "netdev": _NETDEV_HOOKS}.get(family, _HOOKS)
    return names[number] if number < len(names) else str(number)


def _dump(kind: int, query: bytes = b"") -> Iterator[tuple[str, dict[int, bytes]]]:
    """Family and attributes of every object."""
    for number, content in dump_nftables(kind, 0, query):
        if (family := FAMILIES.get(number)) is not None:
            yield family, attributes(content)


def _number(value: bytes) -> int:
    return int(struct.unpack("!i", value[:4])[0])
