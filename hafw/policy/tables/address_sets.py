"""What `source` and `destination` become. Pure.

A few addresses stay in their rules; named and long lists are sets of nft, declared once however
many rules use them. A live list has a second set, for what `hafwctl set` adds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import chain, product

from hafw.policy.file.addresses import AddressList, Entry, list_of, set_elements, union_of
from hafw.policy.file.model import Policy, conditions
from hafw.policy.tables.expressions import (
    Expression,
    TableWriter,
    address_in,
    either,
    negated,
    payload,
)

WRITTEN_MAX = 64
"""Addresses in one list that may stand in the rules themselves."""
_TYPES = {4: "ipv4_addr", 6: "ipv6_addr"}


class AddressSets:
    """The lists of one policy."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._live = policy.live_lists
        self._for_files: list[list[Entry]] = [
            [name] for name in policy.addresses if f"@list_{name}_" in policy.nft_text.code
        ]
        self._known: dict[int, tuple[str, AddressList]] = {}
        """Name and contents, by the identity of a list in the policy."""

    def is_set(self, entries: Sequence[Entry]) -> bool:
        return len(entries) > WRITTEN_MAX or any(isinstance(entry, str) for entry in entries)

    def resolved(self, entries: Sequence[Entry]) -> AddressList:
        """What a list says, with the lists that it names."""
        return self._set(entries)[1]

    def families(self, entries: Sequence[Entry]) -> set[int]:
        """That a list has addresses of."""
        if not self.is_set(entries):
            return {entry.version for entry in entries if not isinstance(entry, str)}
        return {family for family in (4, 6) if self._matches("saddr", entries, family)}

    def only(
        self, field: str, entries: Sequence[Entry] | None, family: int
    ) -> list[Expression] | None:
        """No condition for no list; None if the list has nothing of the family."""
        if entries is None:
            return []
        match = self.match(field, entries, family)
        return None if match is None else [match]

    def none_of(
        self, field: str, entries: Sequence[Entry] | None, family: int
    ) -> list[Expression]:
        """``ip daddr != @list``; no condition if there is nothing of the family to leave out."""
        return (
            [negated(match) for match in self._matches(field, entries, family)] if entries else []
        )

    def match(self, field: str, entries: Sequence[Entry], family: int) -> Expression | None:
        """``ip saddr { ... }`` or ``ip saddr @list``; None if the list has nothing of the
        family."""
        matches = self._matches(field, entries, family)
        return either(matches) if matches else None

    def _matches(self, field: str, entries: Sequence[Entry], family: int) -> list[Expression]:
        if not self.is_set(entries):
            match = address_in(field, [e for e in entries if not isinstance(e, str)], family)
            return [match] if match else []
        name, found = self._set(entries)
        sets = [name] if found.of(family) else []
        sets += [f"live_{live}_" for live in self._live if live in entries]
        return [payload("ip" if family == 4 else "ip6", field, f"@{s}{family}") for s in sets]

    def declare(self, table: TableWriter) -> None:
        """The sets that the policy's rules match against. An nft file may name any list."""
        for live, family in product(self._live, (4, 6)):
            table.set(f"live_{live}_{family}", _TYPES[family], [], flags=["interval", "timeout"])
        declared = set()
        for entries in chain(self._for_files, (e for _, e in conditions(self._policy))):
            if not self.is_set(entries):
                continue
            name, found = self._set(entries)
            for family in (4, 6) if name not in declared else ():
                if (ranges := found.of(family)) or entries in self._for_files:
                    plain = all(first == last for first, last in ranges)
                    flags = ["constant"] if plain else ["constant", "interval"]
                    elements = set_elements(ranges, family)
                    table.set(f"{name}{family}", _TYPES[family], elements, flags=flags)
            declared.add(name)

    def _set(self, entries: Sequence[Entry]) -> tuple[str, AddressList]:
        if id(entries) not in self._known:
            names = sorted({entry for entry in entries if isinstance(entry, str)})
            plain = [entry for entry in entries if not isinstance(entry, str)]
            lists = [self._policy.addresses[name] for name in names]
            found = union_of([*lists, list_of(plain)] if plain else lists)
            if len(names) == 1 and not plain:
                name = f"list_{names[0]}_"
            else:
                text = " ".join([*names, *sorted(map(str, plain))])
                name = f"lists_{hashlib.sha256(text.encode()).hexdigest()[:12]}_"
            self._known[id(entries)] = name, found
        return self._known[id(entries)]
