"""Compile the `source` and `destination` address lists of a policy. Pure.

Short lists are written inline in their rules. Named and long lists become nftables sets, declared
once however many rules use them. A live list has a second set for the elements that `hafwctl set`
adds.

MACs are always in named sets. They are compared only for packets from an Ethernet segment. nft
would otherwise skip the whole rule for a packet without a MAC, even if the comparison is negated.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain, product

from hafw.policy.compiler.expressions import (
    Expression,
    TableWriter,
    address_in,
    either,
    family_is,
    iifname,
    in_network,
    negated,
    payload,
)
from hafw.policy.schema.addresses import (
    BLOCK_LIST_NAMES,
    FAMILIES,
    MAC,
    SET_SUFFIXES,
    AddressList,
    Entry,
    Range,
    list_of,
    set_elements,
    union_of,
)
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.macs import refusing_lists, why_no_mac
from hafw.policy.schema.model import Policy, conditions
from hafw.policy.sets.line_addresses import host_set

INLINE_ADDRESSES_MAX = 64
"""Maximum number of addresses in a list that is written inline in its rules."""
ETHERNET_SET = "ethernet"
"""The set of the interfaces on which a packet's source MAC is compared."""
ON_ETHERNET = iifname(f"@{ETHERNET_SET}")
_TYPES = {4: "ipv4_addr", 6: "ipv6_addr", MAC: "ether_addr"}


def add_address_set(table: TableWriter, name: str, ranges: tuple[Range, ...], family: int) -> None:
    """Add a constant set. It is a hash if it has only single addresses."""
    plain = all(first == last for first, last in ranges)
    flags = ["constant"] if plain else ["constant", "interval"]
    table.set(name, _TYPES[family], set_elements(ranges, family), flags=flags)


def lists_without_macs(policy: Policy) -> set[Entry]:
    """Return the entries of the conditions that cannot match a MAC."""
    return {entry for path, entries in conditions(policy) if why_no_mac(path) for entry in entries}


class AddressSets:
    """A builder of the nftables sets and match expressions for the address lists of a policy."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._live = policy.live_lists
        self.host_sets = {
            name: host_set(*listed.delegated)
            for name, listed in policy.addresses.items()
            if listed.delegated
        }
        """The set of each list that stands for a host in a delegated network."""
        self._for_files: list[list[Entry]] = [
            [name]
            for name, listed in policy.addresses.items()
            if f"@list_{name}_" in policy.nft_text.code and not listed.delegated
        ]
        self._known: dict[int, tuple[str, AddressList]] = {}
        """The set name and contents of each list, keyed by the `id()` of the list in the
        policy.
        """

    def is_set(self, entries: Sequence[Entry]) -> bool:
        """Return True if the list becomes a named set, because it is long or names other lists."""
        return len(entries) > INLINE_ADDRESSES_MAX or str in map(type, entries)

    def resolved(self, entries: Sequence[Entry]) -> AddressList:
        """Return all addresses of a list, including those of the named lists that it refers to."""
        return self._name_and_addresses(entries)[1]

    def families(self, entries: Sequence[Entry]) -> set[int]:
        """Return the IP versions for which a list has addresses or a live set."""
        if not self.is_set(entries):
            return {entry.version for entry in entries if not isinstance(entry, str)}
        if self.resolved(entries).macs:
            return {4, 6}
        return {family for family in (4, 6) if self._matches("saddr", entries, family)}

    def sources(
        self,
        only: Sequence[Entry] | None,
        excepted: Sequence[Entry] | None,
        family: int,
        *,
        macs: bool = True,
    ) -> Iterator[list[Expression]]:
        """Yield alternative conditions for the senders of `source` and `except_source`.

        No packet meets two of them. Each that is not empty implies the IP version.
        """
        cases: list[list[Expression]] = []
        if (by_address := self.only("saddr", only, family)) is not None:
            cases.append(by_address)
        if macs and (by_mac := self._mac_matches(only)):
            others = self.none_of("saddr", only, family)
            cases.append([ON_ETHERNET, either(by_mac), family_is(family), *others])
        exceptions = self.none_of("saddr", excepted, family)
        unlisted = [negated(match) for match in self._mac_matches(excepted) if macs]
        for case in cases:
            if not unlisted:
                yield [*case, *exceptions]
            elif ON_ETHERNET in case:
                yield [ON_ETHERNET, *unlisted, *case[1:], *exceptions]
            else:
                by_ip = [*case, *exceptions] or [family_is(family)]
                yield [ON_ETHERNET, *unlisted, *by_ip]
                yield [negated(ON_ETHERNET), *by_ip]

    def _mac_matches(self, entries: Sequence[Entry] | None) -> list[Expression]:
        """Return the alternative matches for the MACs of a list: fixed ones, then live ones."""
        if not entries or not self.is_set(entries):
            return []
        name, found = self._name_and_addresses(entries)
        stems = [name] if found.macs else []
        stems += [f"live_{live}_" for live in self._live_with_macs if live in entries]
        return [payload("ether", "saddr", f"@{stem}{SET_SUFFIXES[MAC]}") for stem in stems]

    @cached_property
    def _live_with_macs(self) -> list[str]:
        """The live lists to which `hafwctl set` can add a MAC, or the host of an address.

        Only the lists of inside sources pay for the comparison.
        """
        policy = self._policy
        names = set(self._live).difference(policy.list_sources, BLOCK_LIST_NAMES)
        if not names:
            return []
        names -= lists_without_macs(policy) - refusing_lists(policy)
        sources: set[Entry] = set()
        for _, items in policy.sections:
            for _, item in enabled(items):
                if (getattr(item, "on", None) or getattr(item, "from_", None)) != ["wan"]:
                    sources.update(getattr(item, "source", None) or ())
                    sources.update(getattr(item, "except_source", None) or ())
        return sorted(names.intersection(sources))

    @cached_property
    def has_macs(self) -> bool:
        """True if a condition of the policy compares MACs."""
        named = (
            entries
            for path, entries in conditions(self._policy)
            if self.is_set(entries) and not why_no_mac(path)
        )
        return any(map(self._mac_matches, named))

    def only(
        self, field: str, entries: Sequence[Entry] | None, family: int
    ) -> list[Expression] | None:
        """Return the conditions that restrict `field` to the addresses of a list.

        The result is empty if no list is given, and None if the list has no address of the family.
        """
        if entries is None:
            return []
        match = self.match(field, entries, family)
        return None if match is None else [match]

    def none_of(
        self, field: str, entries: Sequence[Entry] | None, family: int
    ) -> list[Expression]:
        """Return the conditions that exclude the addresses of a list: ``ip daddr != @list``."""
        return (
            [negated(match) for match in self._matches(field, entries, family)] if entries else []
        )

    def match(self, field: str, entries: Sequence[Entry], family: int) -> Expression | None:
        """Return ``ip saddr { ... }`` or ``ip saddr @list``, or None if the list has no address of
        the family.
        """
        matches = self._matches(field, entries, family)
        return either(matches) if matches else None

    def _matches(self, field: str, entries: Sequence[Entry], family: int) -> list[Expression]:
        """Return the alternative matches for a list: its fixed addresses, then each live set."""
        if len(entries) == 1 and not isinstance(network := entries[0], str):
            return [in_network(field, network)] if network.version == family else []
        if not self.is_set(entries):
            match = address_in(field, [e for e in entries if not isinstance(e, str)], family)
            return [match] if match else []
        name, found = self._name_and_addresses(entries)
        sets = [name] if found.of(family) else []
        sets += [f"live_{live}_" for live in self._live if live in entries]
        sets = [f"{stem}{family}" for stem in sets]
        if family == 6:
            sets += sorted({hosts for key, hosts in self.host_sets.items() if key in entries})
        return [payload("ip" if family == 4 else "ip6", field, f"@{s}") for s in sets]

    def declare(self, table: TableWriter) -> None:
        """Add to the table every address set that the policy's rules or nft files refer to."""
        for live, family in product(self._live, FAMILIES):
            if family != MAC or live in self._live_with_macs:
                name = f"live_{live}_{SET_SUFFIXES[family]}"
                table.set(name, _TYPES[family], [], flags=["interval", "timeout"])
        declared = set()
        for entries in chain(self._for_files, (e for _, e in conditions(self._policy))):
            if not self.is_set(entries):
                continue
            name, found = self._name_and_addresses(entries)
            for family in FAMILIES if name not in declared else ():
                if (ranges := found.of(family)) or (family != MAC and entries in self._for_files):
                    add_address_set(table, f"{name}{SET_SUFFIXES[family]}", ranges, family)
            declared.add(name)

    def _name_and_addresses(self, entries: Sequence[Entry]) -> tuple[str, AddressList]:
        """Return the set name (without the family suffix) and the addresses of a list, cached."""
        if id(entries) not in self._known:
            names = sorted({entry for entry in entries if isinstance(entry, str)})
            plain = [entry for entry in entries if not isinstance(entry, str)]
            lists = [self._policy.listed(name) for name in names]
            found = union_of([*lists, list_of(plain)] if plain else lists)
            if len(names) == 1 and not plain and names[0] in self._policy.addresses:
                name = f"list_{names[0]}_"
            else:
                text = " ".join([*names, *sorted(map(str, plain))])
                name = f"lists_{hashlib.sha256(text.encode()).hexdigest()[:12]}_"
            self._known[id(entries)] = name, found
        return self._known[id(entries)]
