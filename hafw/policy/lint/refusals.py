"""Ask the model whether each drop or reject rule refuses what it names. Pure.

An earlier rule that accepts some of those packets is either an exception or overrides the refusal.
The two rules are compared where they meet: by senders first, then by receivers, then by services.
The first difference decides. If the accept rule is the narrower one, it is an exception.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from functools import cache, cached_property
from itertools import product
from typing import NamedTuple

from hafw.policy.lint.asking import Asked, Leak, rule_number
from hafw.policy.lint.gap import Gap, refuses
from hafw.policy.model.interpreter import BUILT_IN
from hafw.policy.model.matches import SIDES, Side
from hafw.policy.model.space import Packets
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Rule
from hafw.policy.testing.ranges import without

SSH_FROM = "ssh_from"
_HOSTS_NEED = Rule.model_validate({"action": "accept", "udp": [53, 67, 123, 547], "tcp": 53})
"""A host that is kept from passing the gateway may still get its address, names and time."""


class _Width(Enum):
    """How an accept rule compares with a refusal."""

    NARROWER = auto()
    EQUAL = auto()
    MORE_SENDERS = auto()
    WIDER = auto()


class _Earlier(NamedTuple):
    """An entry that comes before a refusal, and the packets of the refusal that it accepts."""

    path: str
    rule: Rule
    packets: Packets
    width: _Width


class Refusals:
    """The questions about the refusals of one policy, on one gateway."""

    def __init__(self, asked: Asked) -> None:
        self._model = model = asked.model
        self._space = model.space
        self._named = named = asked.named
        self._policy = model.site.policy
        self._between_places = named.between_places()
        self._passing = self._space.usually(model.passed) & self._between_places
        self._all_of = cache(self._space.union)

    def gaps(self) -> Iterator[Leak]:
        """Yield a gap for each refusal that lets pass what it names, or seems to name."""
        for number, rule in enabled(self._policy.rules):
            if refuses(rule):
                self._space.check_time()
                yield from self._overridden(number, rule)
                yield from self._spares_gateways(number, rule)

    def _senders(self, rule: Rule) -> Packets:
        """Return the senders that a rule can be meant for.

        Without a zone, a MAC means a host inside, and a downloaded list means remote hosts.
        """
        named = self._named
        senders = self._all_of(tuple(named.plausible("source", rule)))
        if "any" in rule.from_ and rule.source:
            inside = self._space.union(named.at("source", place) for place in named.inside)
            fixed = named.fixed("source", rule.source)
            if self._policy.macs_in(rule.source):
                senders &= inside | fixed
            elif set(named.live_lists(rule.source)) & self._policy.list_sources.keys():
                senders &= ~inside | fixed
        return senders

    def _receivers(self, rule: Rule) -> Packets:
        """Return the receivers that a rule can be meant for."""
        return self._all_of(tuple(self._named.plausible("destination", rule)))

    # -- refusals behind accept rules

    def _overridden(self, number: int, rule: Rule) -> Iterator[Leak]:
        """Yield a gap if an earlier entry accepts what a rule refuses, and is no exception."""
        packets = self._named.rule(rule)
        if not (leak := packets & self._passing).satisfiable():
            return
        plausible = self._senders(rule) & self._receivers(rule)
        packets &= plausible & self._between_places
        earlier = list(self._earlier(number, rule, leak & plausible))
        path = f"rules.{number}"
        if found := next(self._without_effect(number, rule, packets, earlier), None):
            yield Leak(Gap((path,), self._text(path, rule, found)), found.packets)
            return
        for found in () if rule.is_conditional_beyond_hours else earlier:
            if found.path == SSH_FROM and found.width is _Width.MORE_SENDERS:
                yield Leak(Gap((path,), self._text(path, rule, found)), found.packets)

    def _earlier(self, number: int, rule: Rule, leak: Packets) -> Iterator[_Earlier]:
        """Yield the entries before a rule that surely accept some of these packets."""
        for path, share in self._model.accepted.among(leak):
            other = rule_number(path)
            if path == SSH_FROM:
                ssh = Rule.model_validate({"to": "self", "tcp": 22, "action": "accept"})
                accept = ssh.model_copy(update={"source": self._policy.ssh_from})
                share = self._space.unlisted(share)  # A live list may never get such a host.
            elif other is not None and other < number:
                accept = self._policy.rules[other]
            else:
                continue
            if (sure := self._space.usually(share)).satisfiable():
                yield _Earlier(path, accept, sure, self._compare(accept, rule, sure))

    def _compare(self, accept: Rule, refusal: Rule, shared: Packets) -> _Width:
        """Compare two rules, for the kinds of hosts whose packets they share."""
        named = self._named
        for side in SIDES:
            first, second = named.addresses(side, accept), named.addresses(side, refusal)
            if first != second:
                hosts = self._kinds_of_hosts(side, refusal, shared)
                first &= hosts
                second &= hosts
            if first != second:
                if (second & ~first).satisfiable():
                    return _Width.NARROWER
                return _Width.MORE_SENDERS if side == "source" else _Width.WIDER
        first, second = named.services(accept), named.services(refusal)
        if (
            accept.is_conditional_beyond_hours
            or accept.jump
            or without(refusal.times, accept.times)
        ):
            return _Width.NARROWER
        if (first & ~second).satisfiable():
            return _Width.WIDER
        return _Width.EQUAL if first == second else _Width.NARROWER

    def _kinds_of_hosts(self, side: Side, rule: Rule, packets: Packets) -> Packets:
        """Return all hosts of the places and IP versions that some packets come from or go to."""
        found = []
        for hosts in self._named.plausible(side, rule):
            if (some := hosts & packets).satisfiable():
                families = self._space.family.values()
                found += [hosts & family for family in families if (some & family).satisfiable()]
        return self._space.union(found)

    def _without_effect(
        self, number: int, rule: Rule, packets: Packets, earlier: list[_Earlier]
    ) -> Iterator[_Earlier]:
        """Yield the earlier entries that take a rule's effect, wholly or between two zones."""
        named = self._named
        wider = [e for e in earlier if e.width in (_Width.MORE_SENDERS, _Width.WIDER)]
        not_inside = [e for e in earlier if not self._is_inside(e.rule, rule)]
        if not (wider or not_inside):
            return
        reaching = self._reaching(number, rule, packets)
        covering = wider + [e for e in not_inside if e.width is _Width.EQUAL]
        for origin, target in product(rule.from_, rule.to):
            between = named.zones("source", [origin]) & named.zones("destination", [target])
            yield from _between(covering, between, reaching)
        takes_senders = [e for e in wider if e.width is _Width.MORE_SENDERS]
        is_exact = not (rule.is_conditional_beyond_hours or rule.jump)
        if takes_senders and ("any" not in rule.from_ or not named.live_lists(rule.source)):
            changed = reaching & self._accepted_later[number] if is_exact else reaching
            shut_out = [e._replace(packets=e.packets & ~self._harmless) for e in takes_senders]
            for origin in named.places:
                sent = named.at("source", origin)
                for target in named.places if (sent & packets).satisfiable() else ():
                    if target != origin:
                        yield from _between(
                            shut_out, sent & named.at("destination", target), changed
                        )
        if not reaching.satisfiable():
            others = self._model.refused.among(self._space.unlisted(packets))
            if all(origin == BUILT_IN for origin, _ in others):
                yield from not_inside
        if wider and is_exact:
            is_noticed = (rule.log or rule.action == "reject") and reaching.satisfiable()
            if not (reaching & self._accepted_later[number]).satisfiable():
                yield from takes_senders if is_noticed else wider

    def _is_inside(self, accept: Rule, refusal: Rule) -> bool:
        """Return True if an accept rule names only a part of a refusal's zones."""
        places = self._model.traffic.places
        pairs = (accept.from_, refusal.from_), (accept.to, refusal.to)
        is_within = all(places(inner) <= places(outer) for inner, outer in pairs)
        return is_within and any(set(inner) != set(outer) for inner, outer in pairs)

    def _reaching(self, number: int, rule: Rule, packets: Packets) -> Packets:
        """Return those of a rule's packets about which no earlier entry decides."""
        model = self._model
        if not (rule.is_conditional_beyond_hours or rule.jump):
            return packets & model.refused.of(f"rules.{number}")
        decided = []
        for deciders in (model.accepted, model.refused):
            for origin, share in deciders.among(packets):
                other = rule_number(origin)
                if origin in (BUILT_IN, SSH_FROM) or (other is not None and other < number):
                    decided.append(share)
        return packets & ~self._space.union(decided)

    @cached_property
    def _harmless(self) -> Packets:
        """What a host that is shut out may still send to a gateway."""
        named = self._named
        space = self._space
        inside = space.union(named.at("source", place) for place in named.inside)
        is_icmp = space.family[6].ite(space.field("protocol", 58), space.field("protocol", 1))
        needed = is_icmp | inside & named.services(_HOSTS_NEED)
        return needed & named.zones("destination", ["self"])

    @cached_property
    def _accepted_later(self) -> dict[int, Packets]:
        """The packets that a port forward or a rule after each refusal may accept."""
        found = {}
        packets = self._model.run.state.translated
        for number, rule in reversed(list(enabled(self._policy.rules))):
            self._space.check_time()
            found[number] = packets
            if rule.action == "accept" or rule.jump:
                packets |= self._named.rule(rule)
        return found

    def _text(self, path: str, rule: Rule, found: _Earlier) -> str:
        """Return the message for a refusal that an earlier entry overrides."""
        packet = self._model.describe(found.packets)
        start = f"{path} does not refuse {packet}, because {found.path} accepts it first"
        if found.path == SSH_FROM:
            if rule.all_services:
                return f"{start}: list only the administrators in `ssh_from`"
            return (
                f"{start}: list only the administrators in `ssh_from`, or add "
                f"`except_services: ssh` to {path}"
            )
        return (
            f"{start}: move {path} before {found.path}; if that traffic must pass, take it out of "
            f"{path} with `except_from`, `except_to` or `except_services`"
        )

    # -- refusals without `to`

    def _spares_gateways(self, number: int, rule: Rule) -> Iterator[Leak]:
        """Yield a gap if a rule shuts out a source, but leaves it the gateways' open ports."""
        names_more = rule.destination or rule.except_destination or rule.all_services
        is_explicit = not rule.source or "to" in rule.model_fields_set
        if is_explicit or names_more or rule.is_conditional_beyond_hours:
            return
        named = self._named
        space = self._space
        packets = named.rule(rule.model_copy(update={"to": ["self"]})) & self._senders(rule)
        packets &= self._passing & ~self._harmless
        for origin, share in self._model.accepted.among(packets):
            other = rule_number(origin)
            sure = space.usually(share)
            if other is None or not sure.satisfiable():
                continue
            if self._compare(self._policy.rules[other], rule, sure) is _Width.MORE_SENDERS:
                path = f"rules.{number}"
                gap = Gap(
                    (path, "to"),
                    f"{path} has no `to`, so it spares the gateways, and {origin} accepts "
                    f"{self._model.describe(sure)}: write `to: [any, self]`, or "
                    "`to: any` if that may pass",
                )
                yield Leak(gap, sure)
                return


def _between(earlier: list[_Earlier], way: Packets, reaching: Packets) -> Iterator[_Earlier]:
    """Yield the entries that accept packets on a way, if the refusal has no effect there."""
    if earlier and not (reaching & way).satisfiable():
        for found in earlier:
            if (packets := found.packets & way).satisfiable():
                yield found._replace(packets=packets)
