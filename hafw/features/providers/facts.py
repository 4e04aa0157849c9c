"""What the gateways have learnt from a provider, and how they agree on it (ADR 0085). Pure.

All times are on a gateway's own CLOCK_BOOTTIME. Between gateways a fact travels with its age, so
their clocks need not agree. Of two facts about the same thing, the younger one counts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

Subject = Literal["lease", "prefix", "address6", "router6", "session", "ppp", "health"]


class Fact(msgspec.Struct, frozen=True, omit_defaults=True):
    """One thing that is known about a line. An empty `value` says that the thing is gone.

    ======== ==============================================================================
    subject  value
    ======== ==============================================================================
    lease    the IPv4 address from DHCP
    prefix   the delegated prefix
    address6 the line's own address from DHCPv6
    router6  the router that has sent advertisements
    session  the PPPoE session's number; `router` is the access concentrator's MAC
    ppp      the IPv4 address of that session
    health   why the line is down, as the ACTIVE gateway sees it
    ======== ==============================================================================
    """

    origin: str
    """The gateway that has learnt it, and that gateway's boot."""
    stamp: float
    """When it was learnt, on the origin's clock."""
    learnt_at: float
    value: str = ""
    router: str = ""
    name_servers: tuple[str, ...] = ()
    valid_s: float = math.inf
    preferred_s: float = math.inf
    message: bytes = b""
    """The server's reply, which lets the successor's dhcpcd renew instead of starting afresh."""
    is_silent: bool = False
    stalled: frozenset[Literal[4, 6]] = frozenset()
    """The IP versions in which nothing comes back from behind the line's router."""
    length: Annotated[int, msgspec.Meta(ge=0, le=32)] = 32
    """The prefix length of the IPv4 lease's subnet."""
    mtu: Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)] = 0
    """The MTU that the IPv4 lease names, or 0."""

    @property
    def valid_until(self) -> float:
        """The time at which the fact expires."""
        return self.learnt_at + self.valid_s

    @property
    def preferred_until(self) -> float:
        """The time after which new connections should avoid an IPv6 address or prefix."""
        return self.learnt_at + min(self.preferred_s, self.valid_s)

    def supersedes(self, known: Fact) -> bool:
        """Return True if this fact is news to a gateway that has `known`."""
        if self.message and self.message == known.message:
            return False  # dhcpcd reports a stored reply with its original lifetimes.
        if self.origin == known.origin:
            return self.stamp > known.stamp
        return self.learnt_at > known.learnt_at


Facts = dict[Subject, Fact]


def merge(known: Facts, offered: Mapping[Subject, Fact]) -> bool:
    """Add the offered facts that are news. Return True if there were any."""
    has_changed = False
    for subject, fact in offered.items():
        if subject not in known or fact.supersedes(known[subject]):
            known[subject] = fact
            has_changed = True
    return has_changed


def shifted(facts: Mapping[Subject, Fact], by_s: float) -> Facts:
    """Return the facts on a clock that is `by_s` ahead. Messages use one that is at zero."""
    return {key: replace(fact, learnt_at=fact.learnt_at + by_s) for key, fact in facts.items()}


def current(facts: Mapping[Subject, Fact], subject: Subject, *, now: float) -> Fact | None:
    """Return the fact about a subject, unless the thing is gone or has expired."""
    fact = facts.get(subject)
    return fact if fact and fact.value and now < fact.valid_until else None
