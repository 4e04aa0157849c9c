"""Run all first packets through a ruleset at once, as the kernel runs one. Pure.

A rule splits the set of the packets that reach it. Hooks, conntrack, NAT and routing follow each
other as in netfilter. A statement that the model does not know may do anything: its packets may
pass, be dropped, or go on.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import groupby
from typing import Any

from hafw.policy.compiler.expressions import Expression
from hafw.policy.compiler.names import POLICY_TABLE, TABLES
from hafw.policy.model.conditions import UNEXPECTED, Conditions, number_of, range_of
from hafw.policy.model.network import Network
from hafw.policy.model.ruleset import Chain, Rule, Ruleset
from hafw.policy.model.space import Doubt, Packets, Space, union_of
from hafw.policy.model.state import (
    HEADER_FIELDS,
    Arrival,
    NotUnderstoodError,
    PacketState,
    Register,
    Value,
)
from hafw.policy.testing.ranges import of_ports

BUILT_IN = ""
"""The origin of the rules that hafw adds by itself."""
NO_RULE = "no rule"
"""The origin of the refusal at the end of hafw's chains."""

_CONNTRACK_PRIORITY = -200
_NAT_PRIORITIES = {"prerouting": -100, "input": 100, "postrouting": 100}
"""All chains of type nat run at these priorities (nf_nat_ipv4_ops). Their own only order them."""
_LIMITS = frozenset({"limit", "quota", "ct count", "meter"})
_WITHOUT_EFFECT = _LIMITS | {
    "match", "counter", "log", "continue", "set", "ct helper", "ct timeout", "ct expectation",
}  # fmt: skip
"""The statements that change neither the packet nor its verdict. They can only end their rule."""
_FINAL = frozenset({"accept", "drop", "return", "goto"})
_UNREAD_FIELDS = frozenset({"dscp", "ecn", "flowlabel", "id", "checksum", "window"})
_UNREAD_KEYS = frozenset({"event", "helper", "priority", "nftrace", "secmark"})
"""Setting these changes nothing that the model knows."""


class Shares(Mapping[str, list[Packets]]):
    """Sets of packets by the origin of a rule. They are computed when they are first read."""

    def __init__(self) -> None:
        self._pending: dict[str, dict[Packets, list[Packets]]] = {}
        self._known: dict[str, list[Packets]] = {}

    def add(self, origin: str, packets: Packets, scope: Packets) -> None:
        """Give an origin those of some packets that are in a scope."""
        self._pending.setdefault(origin, {}).setdefault(scope, []).append(packets)

    def __getitem__(self, origin: str) -> list[Packets]:
        if origin not in self._known:
            scopes = self._pending[origin].items()
            self._known[origin] = [scope & union_of(parts) for scope, parts in scopes]
        return self._known[origin]

    def __iter__(self) -> Iterator[str]:
        return iter(self._pending)

    def __len__(self) -> int:
        return len(self._pending)


class Run:
    """The way of all first packets through one gateway. Raises OverBudgetError.

    `passed` are the packets that are forwarded or delivered. `accepted_by`, `refused_by` and
    `translated_by` list packets by the origin of the rule, in the order of the rules. `escaped`
    are the packets that an unknown statement may have sent anywhere.
    """

    def __init__(self, network: Network, ruleset: Ruleset, arrival: Arrival | None = None) -> None:
        arrival = arrival or _from_hosts(network)
        self._network = network
        self._space = space = network.space
        self._ruleset = ruleset
        self.state = PacketState(network, arrival, ruleset.uplinks())
        backup = "" if arrival.is_active else network.site.name
        self.conditions = Conditions(space, ruleset, self.state, backup)
        self.accepted_by = Shares()
        self.refused_by = Shares()
        self.translated_by = Shares()
        self.escaped = space.none
        self._proxied = space.none
        self._accepted: list[Packets] = []
        self._bound = space.none
        """The packets that have got their NAT at the present hook."""
        self._source_nats: list[tuple[Expression, str, Packets]] = []
        """The statements of source NAT whose result nothing has read yet."""
        self._decides = False
        self._scope = space.all
        """The packets that get as far as the present base chain."""
        self._changeable = space.all
        """The packets whose way leads to the present hook. Its chains must change no others."""

        packets = self._hook("prerouting", self._link_hook("ingress", arrival.packets))
        self.admitted = packets
        """The packets that get as far as routing."""
        self.local = self.state.addressed("destination", network.local)
        self.routed = self.state.routed()
        self.steered = self.state.steered()
        self._changeable = self.local
        delivered = self._hook("input", packets & self.local)
        self._changeable = ~self.local
        packets &= ~self.local & ~self.state.addressed("destination", network.unreachable)
        self.state.forward(self._changeable)
        packets = self._hook("postrouting", self._hook("forward", packets))
        forwarded = self._link_hook("egress", packets)
        self.passed = delivered | forwarded | self._proxied | self.escaped

    def headers(self) -> dict[str, Value]:
        """Return the fields with which the packets leave, after all NAT."""
        self._finish_source_nat()
        return {name: self.state.registers[name].value for name in HEADER_FIELDS}

    # -- hooks and chains

    def _link_hook(self, hook: str, packets: Packets) -> Packets:
        """Return the packets that pass the chains of interfaces and bridges, if those apply."""
        chains = self._ruleset.base_chains(hook)
        if hook == "ingress":
            every = self._ruleset.chains.values()
            chains += [c for c in every if c.name[0] == "bridge" and "hook" in c.definition]
        self.state.knows_interfaces = False
        self.conditions.forget()
        for chain in chains:
            self.conditions.origin = _name_of(chain)
            applies = self.conditions.unknown(chain.name)
            packets = self._base_chain(chain, packets, applies)
        self.state.knows_interfaces = True
        return packets

    def _hook(self, hook: str, packets: Packets) -> Packets:
        """Return the packets that pass all base chains of a hook."""
        space = self._space
        families = _by_family(space)
        chains = [chain for chain in self._ruleset.base_chains(hook) if chain.name[0] in families]
        chains.sort(key=lambda chain: _priority(chain, hook))
        self._bound = space.none
        self.conditions.forget()
        needs_tracking = hook == "prerouting"
        for chain in chains:
            if needs_tracking and _priority(chain, hook) > _CONNTRACK_PRIORITY:
                needs_tracking = False
                self.state.track()
                self.conditions.forget()
            applies = families[chain.name[0]]
            if chain.definition["type"] == "nat":
                applies &= self.state.tracked & ~self._bound
            packets = self._base_chain(chain, packets, applies)
        if needs_tracking:
            self.state.track()
        return packets

    def _target(self, chain: Chain, call: Expression) -> Chain:
        """Return the chain to which a `jump` or `goto` leads. An anonymous one is unknown."""
        name = *chain.name[:2], call.get("target", "")
        return self._ruleset.chains.get(name) or Chain(name, {}, [Rule([{"unknown": None}], "")])

    def _base_chain(self, chain: Chain, packets: Packets, applies: Packets) -> Packets:
        """Return those of some packets that a base chain accepts, or to which it does not apply.

        The chain is run for all packets, because the sets then stay much smaller.
        """
        if not packets.satisfiable():
            return packets
        if chain.definition["type"] != "nat":
            self._finish_source_nat()
        self._scope = packets
        self._accepted = []
        self._decides = chain.name[1:] in ((POLICY_TABLE, "forward"), (POLICY_TABLE, "input"))
        origin = BUILT_IN if chain.name[1] in TABLES else _name_of(chain)
        rest = self._chain(chain, applies, origin)
        if chain.definition.get("policy") == "drop":
            self.refused_by.add(origin or NO_RULE, rest, self._scope)
        else:
            self._accepted.append(rest)
        return packets & applies.imp(self._space.union(self._accepted))

    def _chain(self, chain: Chain, packets: Packets, caller: str) -> Packets:
        """Run packets through a chain, and return those that get no verdict there."""
        returned: list[Packets] = []
        for (origin, verdict), rules in groupby(chain.rules, _ending):
            if not packets.satisfiable():
                break
            self._space.check_time()
            origin = origin or caller
            if verdict:
                packets = self._alternatives(chain, list(rules), origin, packets, returned)
                continue
            for rule in rules:
                packets = self._rule(chain, rule.statements, origin, packets, returned)
        return self._space.union([*returned, packets])

    def _alternatives(
        self,
        chain: Chain,
        rules: list[Rule],
        origin: str,
        packets: Packets,
        returned: list[Packets],
    ) -> Packets:
        """Do the work of `_rule` for rules that differ only in their conditions, all at once."""
        self.conditions.table = chain.name[:2]
        self.conditions.origin = origin
        alternatives = []
        for rule in rules:
            met = self._space.all
            for statement in rule.statements[:-1]:
                [(kind, body)] = statement.items()
                met &= self._condition(kind, body)
                if not met.satisfiable():
                    break
            alternatives.append(met)
        met = self._space.union(alternatives)
        if (reached := packets & met).satisfiable():
            [(kind, body)] = rules[0].statements[-1].items()
            self._act(chain, kind, body, reached, returned)
            return met.imp_strict(packets)
        return packets

    def _rule(
        self,
        chain: Chain,
        statements: list[Expression],
        origin: str,
        packets: Packets,
        returned: list[Packets],
    ) -> Packets:
        """Run packets through a rule, and return those that go on to the next one."""
        count = len(statements)
        while count and _is_without_effect(statements[count - 1]):
            count -= 1
        address = self._rewritten_address(statements[:count])
        if address:
            address.focus(packets)
            self.conditions.forget()
        met = self._space.all
        for statement in statements[:count]:
            self.conditions.table = chain.name[:2]
            self.conditions.origin = origin
            [(kind, body)] = statement.items()
            if _is_without_effect(statement):
                met &= self._condition(kind, body)
                if not met.satisfiable():
                    break
                continue
            if not (reached := packets & met).satisfiable():
                break
            try:
                if kind == "mangle":
                    self._mangle(body["key"], body["value"], packets, met)
                    continue
                gone, back = self._act(chain, kind, body, reached, returned)
            except UNEXPECTED:
                gone, back = self._do_anything(statement, reached)
            if back != reached:
                packets = (met & gone).imp_strict(packets) | back
            met &= ~gone
        if address:
            address.focus(None)
            self.conditions.forget()
        return packets

    def _rewritten_address(self, statements: list[Expression]) -> Register | None:
        """Return the address that a rule's first statement with an effect overwrites, if any."""
        for statement in statements:
            if not _is_without_effect(statement):
                register = self.state.register_of(statement.get("mangle", {}).get("key"))
                return register if register and register.kind == "address" else None
        return None

    def _condition(self, kind: str, body: Any) -> Packets:
        """Return the packets with which a rule goes on after a statement without effect."""
        if kind == "match":
            return self.conditions.match(body)
        if kind in _LIMITS or (kind == "set" and "stmt" in body):
            inner = body["stmt"][0] if kind == "set" else {kind: body}
            [limit] = inner.values()
            is_excess = isinstance(limit, dict) and limit.get("inv")
            return self.conditions.unknown({kind: body}, Doubt.EVENT if is_excess else Doubt.OTHER)
        if kind == "set":  # The set may be full.
            return ~self.conditions.unknown({kind: body}, Doubt.EVENT)
        return self._space.all

    # -- statements

    def _act(
        self, chain: Chain, kind: str, body: Any, packets: Packets, returned: list[Packets]
    ) -> tuple[Packets, Packets]:
        """Carry out a statement. Raises NotUnderstoodError.

        Returns the condition under which the rule ends here, and the packets that nevertheless go
        on to the next rule.
        """
        space = self._space
        origin = self.conditions.origin
        ends = space.all
        back = space.none
        match kind:
            case "accept":
                self._accept(packets)
            case "drop":
                self.refused_by.add(origin, packets, self._scope)
            case "reject":
                ends = self._rejectable(body)
                self.refused_by.add(origin, packets & ends, self._scope)
            case "return":
                returned.append(packets)
            case "continue":
                back = packets
            case "jump":
                back = self._chain(self._target(chain, body), packets, origin)
            case "goto":
                returned.append(self._chain(self._target(chain, body), packets, origin))
            case "vmap":
                cases: dict[str, tuple[Packets, Expression]] = {}
                for taken, verdict in self.conditions.lookup(body["key"], body["data"]):
                    earlier, _ = cases.get(str(verdict), (space.none, None))
                    cases[str(verdict)] = earlier | taken, verdict
                backs = []
                for taken, verdict in cases.values():
                    self.conditions.origin = origin
                    [(action, target)] = verdict.items()
                    if (reached := packets & taken).satisfiable():
                        backs.append(self._act(chain, action, target, reached, returned)[1])
                back = space.union(backs)
                ends = space.union(taken for taken, _ in cases.values())
            case "queue":
                refuses = self.conditions.unknown(chain.name, Doubt.EVENT)
                self.refused_by.add(origin, packets & refuses, self._scope)
                self._accept(packets & ~refuses)
            case "synproxy":
                ends = space.services(of_ports("tcp"))
                self._proxied |= packets & ends & self._scope
                self.accepted_by.add(origin, packets & ends, self._scope)
            case "notrack":
                self.state.untracked |= packets & self._changeable & ~self.state.tracked
                self.conditions.forget('"ct"')
                ends = space.none
            case "dnat" | "snat" | "masquerade":
                family = (body or {}).get("family") or chain.name[0]
                ends = _by_family(space).get(family, space.all)
                self._translate(kind, body, family, packets & ends)
            case _:
                raise NotUnderstoodError
        return ends, back

    def _do_anything(self, statement: Expression, packets: Packets) -> tuple[Packets, Packets]:
        """Let an unknown statement pass or drop its packets, or do nothing. Returns as `_act`."""
        acts = self.conditions.unknown(statement)
        passes = self.conditions.unknown(statement)
        self.escaped |= packets & acts & passes & self._scope
        self.accepted_by.add(self.conditions.origin, packets & acts & passes, self._scope)
        self.refused_by.add(self.conditions.origin, packets & acts & ~passes, self._scope)
        return acts, self._space.none

    def _accept(self, packets: Packets) -> None:
        """End the present base chain for some packets."""
        self._accepted.append(packets)
        if self._decides:
            self.accepted_by.add(self.conditions.origin, packets, self._scope)

    def _rejectable(self, reject: Expression | None) -> Packets:
        """Return the packets to which a kind of `reject` applies. nft hides that condition."""
        space = self._space
        limited = {
            "tcp reset": space.services(of_ports("tcp")),
            "icmp": space.family[4],
            "icmpv6": space.family[6],
        }
        return limited.get((reject or {}).get("type", ""), space.all)

    def _mangle(self, key: Expression, new: Any, packets: Packets, met: Packets) -> None:
        """Change a field of the packets that meet a condition. Raises NotUnderstoodError."""
        state = self.state
        if (register := state.register_of(key)) is None:
            raise NotUnderstoodError
        if "payload" in key:
            if (present := state.having(key["payload"]["protocol"])) is None:
                raise NotUnderstoodError
            met &= present
        elif register.kind == "ct label":  # A label is added to the others.
            met &= state.tracked
            new = {"|": [key, new]}
        elif register is state.registers["ct mark"]:
            met &= state.tracked
        value = self._new_value(register, new)
        if "payload" in key and value.unknown.satisfiable():
            raise NotUnderstoodError  # The route would be unknown too.
        register.assign(packets, value, met & self._changeable)
        if "payload" in key or register is state.registers["ct zone"]:
            self.conditions.forget()

    def _new_value(self, register: Register, new: Any) -> Value:
        """Return the value that a statement writes to a register. Raises NotUnderstoodError."""
        width = len(register.original)
        if not isinstance(new, dict):
            return self.state.constant(number_of(new, register.kind, width), width)
        value = self.conditions.value(new)
        if any(len(bits) != width for _, bits in value.numbers()):
            raise NotUnderstoodError
        return value

    def _translate(self, kind: str, body: Any, family: str, packets: Packets) -> None:
        """Carry out a NAT statement. Raises NotUnderstoodError."""
        changed = packets & self._changeable
        if kind == "dnat":
            self._translate_destination(body, family, changed)
            self.conditions.forget()
        else:
            self._source_nats.append((body or {}, family, changed))
        self.translated_by.add(self.conditions.origin, packets, self._scope)
        self._bound |= packets
        self._accepted.append(packets)

    def _translate_destination(self, body: Expression, family: str, packets: Packets) -> None:
        """Change the destination as a `dnat` statement does. Raises NotUnderstoodError."""
        state = self.state
        address = state.register_of({"payload": {"protocol": family, "field": "daddr"}})
        if address is None or "addr" not in body:
            raise NotUnderstoodError
        changes = [(address, packets, self._new_address(address, body))]
        if "port" in body:
            port = state.registers["port"]
            new_port = self._new_value(port, body["port"])
            changes.append((port, packets & state.with_ports, new_port))
        if any(value.unknown.satisfiable() for _, _, value in changes):
            raise NotUnderstoodError
        for register, where, value in changes:
            # nf_nat_setup_info sets the status only if the tuple differs.
            register.assign(where, value)
            unchanged = register.unchanged()
            state.translated |= where & ~unchanged

    def _finish_source_nat(self) -> None:
        """Carry out the source NAT so far. No nat chain sees a packet after its translation."""
        while self._source_nats:
            self._space.check_time()
            self._translate_source(*self._source_nats.pop())
            self.conditions.forget()

    def _translate_source(self, body: Expression, family: str, packets: Packets) -> None:
        """Change the source as `snat` or `masquerade` does.

        What the kernel chooses is unknown: an address of a pool or an interface, and a new port.
        It keeps a port that is allowed and free (get_unique_tuple in nf_nat_core.c).
        """
        space = self._space
        state = self.state
        for version, protocol in ((4, "ip"), (6, "ip6")):
            if family in (protocol, "inet"):
                address = state.registers[f"source{version}"]
                try:
                    value = self._new_address(address, body)
                except UNEXPECTED:
                    value = state.unknown()
                if value != address.value:  # NPTv6 has computed the address in the header.
                    address.assign(packets & space.family[version], value)
        port = state.registers["source_port"]
        keeps_port = ~space.unknown("port in use", Doubt.EVENT, "nat")
        try:
            allowed = (range_of(body.get("port", {"range": [0, 65535]}), "number", 16),)
            keeps_port &= port.matching(partial(space.within, ranges=allowed))
        except UNEXPECTED:
            keeps_port = space.none
        if "random" in str(body.get("flags")):
            keeps_port = space.none
        port.assign(packets & ~keeps_port, state.unknown())
        state.source_bound |= packets

    def _new_address(self, address: Register, nat: Expression) -> Value:
        """Return the address that a NAT statement writes. Raises one of `UNEXPECTED`."""
        if isinstance(nat["addr"], dict) and "netmap" in nat.get("flags", ()):
            return self._mapped(address, nat["addr"])
        return self._new_value(address, nat["addr"])

    def _mapped(self, address: Register, prefix: Expression) -> Value:
        """Return an address with its first bits replaced by those of a prefix."""
        width = len(address.original)
        first, last = range_of(prefix, "address", width)
        length = width - (last - first).bit_length()
        network = self._space.constant(first, width)[:length]
        value = address.value
        return value._replace(
            cases=[(at, network + bits[length:]) for at, bits in value.numbers()]
        )


def _from_hosts(network: Network) -> Arrival:
    """Return how all packets reach an ACTIVE gateway."""
    entries = enumerate(network.entries)
    interfaces = {entry: network.space.field("entry", number) for number, entry in entries}
    return Arrival(network.first_packets, interfaces)


def _by_family(space: Space) -> dict[str, Packets]:
    """Return the packets that each of nft's families for IP sees."""
    return {"inet": space.all, "ip": space.family[4], "ip6": space.family[6]}


def _ending(rule: Rule) -> tuple[str, Expression | None]:
    """Return a rule's origin, and its verdict if that is final and the rule does nothing else."""
    *conditions, last = rule.statements or [{}]
    is_plain = not _FINAL.isdisjoint(last) and all(map(_is_without_effect, conditions))
    return rule.origin, last if is_plain else None


def _is_without_effect(statement: Expression) -> bool:
    """Return True if a statement changes neither the verdict nor a field that the model knows."""
    if "mangle" not in statement:
        return not _WITHOUT_EFFECT.isdisjoint(statement)
    match statement:
        case {"mangle": {"key": {"meta": {"key": key}} | {"ct": {"key": key}}}}:
            return key in _UNREAD_KEYS
        case {"mangle": {"key": {"payload": {"field": name}}}}:
            return name in _UNREAD_FIELDS
        case {"mangle": {"key": {"tcp option": _}}}:
            return True
    return False


def _priority(chain: Chain, hook: str) -> int:
    """Return the priority at which the kernel runs a base chain."""
    is_nat = chain.definition["type"] == "nat"
    return int(_NAT_PRIORITIES[hook] if is_nat else chain.definition["prio"])


def _name_of(chain: Chain) -> str:
    """Return the words for a chain of an nft file."""
    return f"chain {chain.name[2]} of table {chain.name[1]}"
