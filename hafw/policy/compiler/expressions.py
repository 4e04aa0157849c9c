"""Builders for the libnftables JSON expressions and statements that the compiler uses. Pure.

Names follow libnftables-json(5). A `TableWriter` collects the rules and objects of one table and
emits them in the order that nft needs: sets and objects, chains, then rules.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    collapse_addresses,
)
from typing import Any

from hafw.policy.compiler.shared_sets import share_sets
from hafw.policy.schema.addresses import first_address_text
from hafw.policy.schema.fields import merge_ranges

Expression = dict[str, Any]
Net = IPv4Network | IPv6Network
Ip = IPv4Address | IPv6Address

ACCEPT: Expression = {"accept": None}
DROP: Expression = {"drop": None}
RETURN: Expression = {"return": None}
PIECE_INFIX = "_piece_"
PIECE_RULES = 1000
"""Longer chains are split, because the kernel walks a chain from its head for each datagram of a
dump (nf_tables_dump_rules).
"""
SPARE_ELEMENTS = 256
"""The room in a fixed set for elements that an nft file adds."""
COMMENT_BYTES_MAX = 127
"""nft: NFTNL_UDATA_COMMENT_MAXLEN is 128 with the closing zero."""
LOG_PREFIX_BYTES_MAX = 127
"""nf_log.h: NF_LOG_PREFIXLEN is 128 with the closing zero. libnftables copies a longer prefix over
its own stack (evaluate.c: stmt_evaluate_log_prefix)."""


def truncate_utf8(text: str, bytes_max: int) -> str:
    """Truncate text to at most `bytes_max` bytes of UTF-8, keeping whole characters."""
    return text.encode()[:bytes_max].decode(errors="ignore")


def one_of(values: Sequence[Any]) -> Any:
    """Return a single value as it is, and several values as an anonymous nft set."""
    return values[0] if len(values) == 1 else {"set": list(values)}


def _match(left: Expression, right: Any, op: str = "==") -> Expression:
    """Return the nft match expression ``left op right``."""
    return {"match": {"op": op, "left": left, "right": right}}


@cache
def _meta_key(key: str) -> Expression:
    """Return the expression ``meta KEY``. All rules share it, to save memory."""
    return {"meta": {"key": key}}


@cache
def _header_field(protocol: str, field: str) -> Expression:
    """Return the expression for a header field. All rules share it, to save memory."""
    return {"payload": {"protocol": protocol, "field": field}}


def meta(key: str, right: Any, op: str = "==") -> Expression:
    """Return the match ``meta KEY op right``."""
    return _match(_meta_key(key), right, op)


def iifname(right: Any, op: str = "==") -> Expression:
    """Return a match on the name of the incoming interface."""
    return meta("iifname", right, op)


def oifname(right: Any, op: str = "==") -> Expression:
    """Return a match on the name of the outgoing interface."""
    return meta("oifname", right, op)


def family_is(family: int) -> Expression:
    """Return a match on the IP version, 4 or 6."""
    return meta("nfproto", f"ipv{family}")


def meta_set(key: str, value: int) -> Expression:
    """Return the statement ``meta KEY set VALUE``."""
    return {"mangle": {"key": {"meta": {"key": key}}, "value": value}}


def fails_reverse_path() -> Expression:
    """Return a match for packets that fail the reverse path check: ``fib saddr . iif oif
    missing``.
    """
    return _match({"fib": {"result": "oif", "flags": ["saddr", "iif"]}}, False)


def routed_by(device: str) -> Expression:
    """Return a match for packets that will be routed out of `device`.

    nft cannot compare ``fib daddr oifname`` with a set.
    """
    return _match({"fib": {"result": "oifname", "flags": ["daddr"]}}, device)


def negated(match: Expression) -> Expression:
    """Return a copy of a match with the operator ``!=``."""
    return {"match": {**match["match"], "op": "!="}}


def either(matches: Sequence[Expression]) -> Expression:
    """Return a logical OR of matches.

    nft has no OR, so `TableWriter.rule` expands the result into one rule per alternative.
    """
    return matches[0] if len(matches) == 1 else {"either": matches}


def payload(protocol: str, field: str, right: Any, op: str = "==") -> Expression:
    """Return a match on a header field, such as ``tcp dport 22``."""
    return _match(_header_field(protocol, field), right, op)


def verdict_by_network(field: str, chains: Mapping[Net, str]) -> Expression:
    """Return a verdict map that goes to a chain depending on the network of an address.

    Networks of one prefix length use a hash: ``ip saddr & 255.255.255.0 vmap { ... }``. Mixed
    lengths use intervals: ``ip saddr vmap { 192.0.2.0/24 : goto CHAIN }``.
    """
    nets = list(chains)
    assert nets, "nothing to look up"
    key: Expression = {
        "payload": {"protocol": "ip" if nets[0].version == 4 else "ip6", "field": field}
    }
    if len({net.prefixlen for net in nets}) == 1:
        if nets[0].prefixlen < nets[0].max_prefixlen:
            key = {"&": [key, str(nets[0].netmask)]}
        elements = [[str(net.network_address), goto(chain)] for net, chain in chains.items()]
    else:
        elements = [[_network(net), goto(chain)] for net, chain in chains.items()]
    return {"vmap": {"key": key, "data": {"set": elements}}}


def payload_set(protocol: str, field: str, value: str | int | Expression) -> Expression:
    """Return a statement that overwrites a header field. The kernel corrects the checksums."""
    key = {"payload": {"protocol": protocol, "field": field}}
    return {"mangle": {"key": key, "value": value}}


def payload_bits(base: str, offset: int, length: int, right: int, op: str = "==") -> Expression:
    """Return a match on raw bits counted from the start of a header: ``@th,64,3 2``."""
    return _match({"payload": {"base": base, "offset": offset, "len": length}}, right, op)


def ct(key: str, right: Any, op: str = "==") -> Expression:
    """Return the conntrack match ``ct KEY op right``."""
    return _match({"ct": {"key": key}}, right, op)


def ct_state(*states: str) -> Expression:
    """Return a match for packets in any of the given conntrack states."""
    return ct("state", states[0] if len(states) == 1 else list(states), "in")


def ct_mark_is(mask: int, value: int, op: str = "==") -> Expression:
    """Return the match ``ct mark & mask == value``."""
    return _match({"&": [{"ct": {"key": "mark"}}, mask]}, value, op)


def meta_mark_is(mask: int, value: int, op: str = "==") -> Expression:
    """Return the match ``meta mark & mask == value``."""
    return _match({"&": [{"meta": {"key": "mark"}}, mask]}, value, op)


def ct_not_confirmed() -> Expression:
    """Return a match for the first packet of a flow, whose conntrack entry is not confirmed."""
    return ct_status_lacks("confirmed")


def ct_status_has(name: str) -> Expression:
    """Return a match for flows that have the named conntrack status bit."""
    return ct("status", name, "in")


def ct_status_lacks(name: str) -> Expression:
    """Return a match for flows that lack the named conntrack status bit."""
    return _match({"&": [{"ct": {"key": "status"}}, name]}, 0)


def source_is_remote() -> Expression:
    """Return a match for packets whose source is a routable unicast address of another host."""
    return _match({"fib": {"result": "type", "flags": ["saddr"]}}, "unicast")


def destination_not_local() -> Expression:
    """Return a match for packets whose destination is not an address of this node."""
    return _match({"fib": {"result": "type", "flags": ["daddr"]}}, "local", "!=")


def destination_is_remote() -> Expression:
    """Return a match for packets whose destination is not local, broadcast, anycast or
    multicast.
    """
    local_types = one_of(["local", "broadcast", "anycast", "multicast"])
    return _match({"fib": {"result": "type", "flags": ["daddr"]}}, local_types, "!=")


def in_set(key: Expression, name: str, op: str = "==") -> Expression:
    """Return a match that looks `key` up in the named set."""
    return _match(key, f"@{name}", op)


def set_add(key: Expression, name: str, *, timeout_s: int) -> Expression:
    """Return the statement ``add @name { key timeout Ns }``.

    An existing element is left unchanged. If the set is full, the rule ends here.
    """
    elem = {"elem": {"val": key, "timeout": timeout_s}}
    return {"set": {"op": "add", "elem": elem, "set": f"@{name}"}}


def peer(family: int, way: str, of: str = "peers") -> Expression:
    """Return a match for packets from (`way` "in") or to ("out") a peer in the set `of`.

    For example ``iifname . ip saddr @peers4``.
    """
    protocol = "ip" if family == 4 else "ip6"
    device, field = ("iifname", "saddr") if way == "in" else ("oifname", "daddr")
    address: Expression = {"payload": {"protocol": protocol, "field": field}}
    return _match({"concat": [{"meta": {"key": device}}, address]}, f"@{of}{family}")


def arrives_at(family: int, name: str) -> Expression:
    """Return a match on incoming interface and destination: ``iifname . ip daddr @NAME``."""
    address: Expression = {
        "payload": {"protocol": "ip" if family == 4 else "ip6", "field": "daddr"}
    }
    return in_set({"concat": [{"meta": {"key": "iifname"}}, address]}, name)


def syn(op: str = "==") -> Expression:
    """Return a match for TCP connection requests: ``tcp flags & (syn | ack) == syn``."""
    return tcp_flags(("syn", "ack"), ("syn",), op)


def midstream() -> list[Expression]:
    """Return the matches for a TCP packet that begins a flow although it is no SYN."""
    return [tcp_flags(("syn",), ()), ct_state("new"), ct_not_confirmed()]


def tcp_flags(looked_at: Sequence[str], right: Sequence[str], op: str = "==") -> Expression:
    """Return the match ``tcp flags & (looked_at) == right``."""
    flags: Expression = {"payload": {"protocol": "tcp", "field": "flags"}}
    return _match({"&": [flags, _or_flags(looked_at)]}, _or_flags(right), op)


def _or_flags(names: Sequence[str]) -> Any:
    """Return the bitwise OR of the named flags as an nft expression, or 0 for no flags."""
    built: Any = names[0] if names else 0
    for name in names[1:]:
        built = {"|": [built, name]}
    return built


def event_set(*names: str) -> Expression:
    """Return ``ct event set``, which makes the kernel report only the named events of a flow.

    The text grammar of nft 1.0.6 refuses `mark` and `helper` here, but JSON accepts them.
    """
    return {"mangle": {"key": {"ct": {"key": "event"}}, "value": list(names) or 0}}


def has_socket() -> Expression:
    """Return a match for packets that belong to a local listening or connected socket."""
    return _match({"socket": {"key": "mark"}}, 0, ">=")


def goto(chain: str) -> Expression:
    """Return the nft verdict that goes to a chain without returning."""
    return {"goto": {"target": chain}}


def jump(chain: str) -> Expression:
    """Return the nft verdict that calls a chain and returns afterwards."""
    return {"jump": {"target": chain}}


def mark_set(keep_mask: int, value: int) -> Expression:
    """Return the statement ``ct mark set ct mark & keep_mask | value``."""
    kept: Expression = {"&": [{"ct": {"key": "mark"}}, keep_mask]}
    built = {"|": [kept, value]} if value else kept
    return {"mangle": {"key": {"ct": {"key": "mark"}}, "value": built}}


def mark_flip(bits: int) -> Expression:
    """Return the statement ``ct mark set ct mark ^ bits``."""
    mark = {"ct": {"key": "mark"}}
    return {"mangle": {"key": mark, "value": {"^": [mark, bits]}}}


def count(name: str | None = None) -> Expression:
    """Return a counter statement, anonymous unless `name` is given."""
    return {"counter": name}


def address_in(field: str, networks: Iterable[Net | Ip], family: int) -> Expression | None:
    """Return ``ip saddr { ... }`` for the networks of one family, or None if there are none."""
    nets = [n if isinstance(n, Net) else _host(n) for n in networks if n.version == family]
    collapsed: list[Any] = nets
    if len(nets) > 1:
        collapsed = sorted(collapse_addresses(nets))  # type: ignore[type-var]
    if not collapsed:
        return None
    protocol = "ip" if family == 4 else "ip6"
    return payload(protocol, field, one_of([_network(net) for net in collapsed]))


def next_hop_in(networks: Iterable[Net], family: int) -> Expression | None:
    """Return ``rt ip nexthop { ... }`` for the networks of one family, or None without any."""
    if (addresses := address_in("daddr", networks, family)) is None:
        return None
    next_hop = {"rt": {"key": "nexthop", "family": "ip" if family == 4 else "ip6"}}
    return _match(next_hop, addresses["match"]["right"])


def before_dnat(match: Expression) -> Expression:
    """Turn a match on the destination address or port into one on its value before DNAT."""
    if "either" in match:
        return either([before_dnat(alternative) for alternative in match["either"]])
    header = match["match"]["left"]["payload"]
    key = "proto-dst" if header["field"] == "dport" else f"{header['protocol']} daddr"
    return {"match": {**match["match"], "left": {"ct": {"key": key, "dir": "original"}}}}


def in_network(field: str, network: Net) -> Expression:
    """Return ``ip saddr NETWORK``. This is the quick, common case of `address_in`."""
    return payload("ip" if network.version == 4 else "ip6", field, _network(network))


def _host(address: Ip) -> Net:
    """Return the /32 or /128 network of an address."""
    return IPv4Network(address) if isinstance(address, IPv4Address) else IPv6Network(address)


def _network(net: Net) -> Any:
    """Return a network in nft JSON: a plain address for a single host, otherwise a prefix."""
    if net.prefixlen == net.max_prefixlen:
        return first_address_text(net)
    return {"prefix": {"addr": first_address_text(net), "len": net.prefixlen}}


def ports_in(protocol: str, field: str, ports: list[tuple[int, int]]) -> Expression:
    """Return a match on port ranges, such as ``tcp dport { 80, 8000-8010 }``."""
    values = [low if low == high else {"range": [low, high]} for low, high in merge_ranges(ports)]
    return payload(protocol, field, one_of(values))


def delete_table_commands(table: str) -> list[Expression]:
    """Return the commands that delete a table and also succeed if it does not exist."""
    named = {"table": {"family": "inet", "name": table}}
    return [{"add": named}, {"delete": named}]


class TableWriter:
    """A builder that collects the objects, chains and rules of one inet table as nft JSON."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._objects: list[Expression] = []
        self._chains: list[Expression] = []
        self._rules: list[Expression] = []
        self._maps: list[Expression] = []
        self._users: dict[str, None] = {}

    def _object(self, **fields: Any) -> Expression:
        """Return an nft object with these fields plus the family and name of this table."""
        return {"family": "inet", "table": self.name, **fields}

    def set(
        self,
        name: str,
        of: str | Sequence[str],
        elements: Sequence[Any],
        *,
        flags: Sequence[str] = (),
        size: int | None = None,
    ) -> None:
        """Add a named set. `of` is the element type, or several types for a concatenation."""
        built = self._object(name=name, type=of)
        if flags:
            built["flags"] = list(flags)
        if size is not None:
            built["size"] = size
        if elements:
            built["elem"] = list(elements)
        self._objects.append({"set": built})

    def changing_map(self, name: str, key: str, value: str) -> None:
        """Add an empty named map, whose elements the comparison of the ruleset ignores."""
        self._objects.append(
            {"map": self._object(name=name, type=key, map=value, flags=["timeout"])}
        )

    def verdict_map(
        self, name: str, of: Sequence[str], elements: list[Any], *, counted: bool = True
    ) -> None:
        """Add a named verdict map. With `counted`, each element has a counter.

        The size is declared, so that the kernel uses a fixed-size hash.
        """
        built = self._object(name=name, type=of[0] if len(of) == 1 else of, map="verdict")
        built["size"] = len(elements)
        if counted:
            built["stmt"] = [count()]
        self._maps.append({"map": {**built, "elem": elements}})

    def fixed_set(self, name: str, of: str, elements: Sequence[str]) -> None:
        """Add a set that does not grow while the policy is loaded.

        The size is declared, so that the kernel uses a fixed-size hash, which has cheaper lookups.
        """
        self.set(name, of, elements, size=len(elements) + SPARE_ELEMENTS)

    def device_set(self, name: str, devices: Sequence[str]) -> None:
        """Add a set of interface names. A name ending in ``*`` makes it a slower interval set."""
        if any(device.endswith("*") for device in devices):
            self.set(name, "ifname", devices, flags=["interval"])
        else:
            self.fixed_set(name, "ifname", devices)

    def counter(self, name: str) -> None:
        """Add a named counter."""
        self._objects.append({"counter": self._object(name=name)})

    def limit(self, name: str, statement: Expression) -> Expression:
        """Add a named limit for a `limit` statement, and return a statement that uses it."""
        self._objects.append({"limit": self._object(name=name, **statement["limit"])})
        return {"limit": name}

    def helper(self, name: str, of: str, protocol: str) -> None:
        """Add a `ct helper` object of type `of`, unless the table has it already."""
        built = self._object(name=name, type=of, protocol=protocol, l3proto="inet")
        if {"ct helper": built} not in self._objects:
            self._objects.append({"ct helper": built})

    def chain(self, name: str) -> None:
        """Add a regular chain, which has no hook."""
        self._chains.append({"chain": self._object(name=name)})

    def users_chain(self, name: str) -> None:
        """Add, only once, an empty chain that one of the user's nft files fills."""
        if name not in self._users:
            self._users[name] = None
            self.chain(name)

    def base_chain(
        self, name: str, hook: str, priority: int, *, of: str = "filter", policy: str = "accept"
    ) -> None:
        """Add a base chain of type `of` on a netfilter hook."""
        built = self._object(name=name, type=of, hook=hook, prio=priority, policy=policy)
        self._chains.append({"chain": built})

    def rule(self, chain: str, *parts: Expression | None, comment: str | None = None) -> None:
        """Append a rule to a chain, skipping None parts and expanding `either` into several
        rules.
        """
        given = [part for part in parts if part is not None]
        for index, part in enumerate(given):
            if "either" in part:
                for place, match in enumerate(part["either"]):
                    alone = [match, *map(negated, part["either"][:place])]
                    self.rule(chain, *given[:index], *alone, *given[index + 1 :], comment=comment)
                return
        built = self._object(chain=chain, expr=given)
        if comment:
            built["comment"] = truncate_utf8(comment, COMMENT_BYTES_MAX)
        self._rules.append({"rule": built})

    def prepend(self, chain: str, *parts: Expression) -> None:
        """Put a rule before all others of a chain."""
        self._rules.insert(0, {"rule": self._object(chain=chain, expr=list(parts))})

    def rewrite(
        self, replace: Callable[[str, list[Expression]], Iterable[list[Expression]]]
    ) -> None:
        """Replace each rule with those that `replace` yields for its chain and expressions."""
        self._rules = [
            {"rule": {**rule, "expr": expressions}}
            for rule in (built["rule"] for built in self._rules)
            for expressions in replace(rule["chain"], rule["expr"])
        ]

    def hooks(self) -> dict[str, str]:
        """Return the hook of each base chain."""
        chains = (built["chain"] for built in self._chains)
        return {chain["name"]: chain["hook"] for chain in chains if "hook" in chain}

    def reached_from(self, *hooks: str) -> Collection[str]:
        """Return the base chains of these hooks, and the chains that they jump or go to."""
        maps = {f"@{built['map']['name']}": built["map"]["elem"] for built in self._maps}
        calls: defaultdict[str, list[str]] = defaultdict(list)
        for built in self._rules:
            last = built["rule"]["expr"][-1]
            verdicts = [last]
            if isinstance(name := last.get("vmap", {}).get("data"), str):
                verdicts = [verdict for _, verdict in maps.get(name, ())]
            for verdict in verdicts:
                if call := verdict.get("jump") or verdict.get("goto"):
                    calls[built["rule"]["chain"]].append(call["target"])
        waiting = [chain for chain, hook in self.hooks().items() if hook in hooks]
        found: dict[str, None] = {}
        while waiting:
            found[chain := waiting.pop()] = None
            waiting += calls.pop(chain, [])
        return found

    def split_long_chains(self, since: int, chains: Iterable[str]) -> None:
        """Move the rules of long chains into sub-chains of `PIECE_RULES` rules, reached by jumps.

        Only the rules added after the table had `since` rules are moved.
        """
        by_chain: defaultdict[str, list[Expression]] = defaultdict(list)
        for built in self._rules[since:]:
            by_chain[built["rule"]["chain"]].append(built["rule"])
        for chain in chains:
            rules = by_chain[chain]
            for start in range(0, len(rules), PIECE_RULES) if len(rules) > PIECE_RULES else ():
                self.chain(name := f"{chain}{PIECE_INFIX}{start // PIECE_RULES}")
                self.rule(chain, jump(name))
                for rule in rules[start : start + PIECE_RULES]:
                    rule["chain"] = name

    def rules_with(self, chain: str, statement: str) -> Iterator[list[Expression]]:
        """Yield the expressions of each rule in a chain that ends with the given statement."""
        for built in self._rules:
            expressions = built["rule"]["expr"]
            if built["rule"]["chain"] == chain and statement in expressions[-1]:
                yield expressions

    @property
    def rules(self) -> int:
        """The number of rules added so far."""
        return len(self._rules)

    def replaced(self) -> list[Expression]:
        """Return the nft commands that delete any table of this name and create this one."""
        shared, rules = share_sets([built["rule"] for built in self._rules])
        sets = [{"set": self._object(name=name, **built)} for name, built in shared.items()]
        body = [
            *self._objects,
            *sets,
            *self._chains,
            *self._maps,
            *({"rule": rule} for rule in rules),
        ]
        table = {"table": {"family": "inet", "name": self.name}}
        return [*delete_table_commands(self.name), {"add": table}, *({"add": c} for c in body)]

    def kept(self) -> list[Expression]:
        """Return the nft commands that rewrite the table's rules but keep its sets and
        counters.
        """
        table = {"table": {"family": "inet", "name": self.name}}
        chains = [{k: c["chain"][k] for k in ("family", "table", "name")} for c in self._chains]
        return [
            {"add": table},
            *({"add": built} for built in self._objects),
            *({"add": built} for built in self._chains),
            *({"flush": {"chain": chain}} for chain in chains),
            *({"add": built} for built in self._rules),
        ]
