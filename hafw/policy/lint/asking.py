"""What the checks that ask the model have in common. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from hafw.policy.lint.gap import Gap, refuses
from hafw.policy.model.gateway import GatewayModel
from hafw.policy.model.matches import Matches, Side
from hafw.policy.model.named import Named
from hafw.policy.model.space import Packets
from hafw.policy.schema.model import Rule
from hafw.policy.trace.sandbox import SOME_MAC


class Leak(NamedTuple):
    """A gap, and packets that pass because of it. A message shows their `example`, if any."""

    gap: Gap
    packets: Packets


Finding = str | Gap | Leak


def rule_number(origin: str) -> int | None:
    """Return the number of the filter rule that an origin names, or None for anything else."""
    section, _, number = origin.partition(".")
    return int(number) if section == "rules" and number.isdecimal() else None


def yaml_list(values: Iterable[object]) -> str:
    """Format names or addresses as a list that can be pasted into policy.yaml."""
    texts = dict.fromkeys(map(str, values))
    return "[" + ", ".join(f'"{text}"' if ":" in text else text for text in texts) + "]"


class Asked:
    """The model of one gateway, with the sets that several checks need."""

    def __init__(self, model: GatewayModel) -> None:
        self.model = model
        self.space = model.space
        self.site = model.site
        self.policy = model.site.policy
        self.traffic = model.traffic
        self.named = Named(model)
        self.before_nat = Matches(model.space, model.traffic, model.network.near)

    def anybody(self, side: Side, place: str) -> Packets:
        """Return the packets from or to all hosts at a place or behind it."""
        return self.named.hosts(side, place) | self.named.remote_hosts(side, place)

    @cached_property
    def crossing(self) -> Packets:
        """The packets between hosts at different places, from a MAC that no rule names."""
        found = self.named.between_places()
        found &= self.space.field("mac", int.from_bytes(SOME_MAC))
        found &= self.space.union(self.anybody("source", place) for place in self.named.places)
        return found & self.space.union(
            self.anybody("destination", place) for place in self.named.places
        )

    def accepting(self, packets: Packets) -> Iterator[tuple[int, Rule, Packets]]:
        """Yield each accept rule that may let some packets pass while the live lists are empty."""
        for origin, share in self.model.accepted.among(packets & self.model.passed):
            number = rule_number(origin)
            if number is None or self.policy.rules[number].action != "accept":
                continue
            if (passing := self.space.unlisted(share)).satisfiable():
                yield number, self.policy.rules[number], passing

    def passing_instead(self, number: int, packets: Packets) -> Iterator[tuple[int, Packets]]:
        """Yield the rules that accept packets which a rule was to keep out, with their shares.

        Those are the rules after a refusal, or else the rule itself.
        """
        is_refusal = refuses(self.policy.rules[number])
        for other, _, share in self.accepting(packets & self.crossing):
            if other > number if is_refusal else other == number:
                yield other, share
