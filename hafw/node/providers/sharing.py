"""Exchange the lines' facts with the other gateways, over the sync links (ADR 0085). Shell.

A request and its answer each have all facts of their sender. A gateway asks when its facts have
changed, and when its hafwd has started, which is how a returning gateway gets the leases.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection
from ipaddress import IPv6Network, ip_address

import msgspec

from hafw.errors import PeerError, RefusedError
from hafw.neighbours.frames import mac_octets
from hafw.node.policy.peers import GatewayPeers
from hafw.node.providers.line import Line, boot_time
from hafw.node.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler
from hafw.providers.facts import Fact, Facts, Subject, merge, shifted

TOPIC = "lines"
SEND_S_MAX = 2.0
"""A fact seems younger by the time that it has travelled, which the leases' margin covers."""
LATE_S = 15.0
"""How long an exchange may fail before that is reported. A hafwd restarts in less."""


class LinesMessage(msgspec.Struct, frozen=True):
    """The facts of a gateway by the name and the identity of their line, on a clock at zero."""

    lines: dict[str, Facts]


class FactExchange:
    """The encoder and the decoder of a gateway's facts. `on_news` is called when they change."""

    def __init__(self, lines: Collection[Line], on_news: Callable[[], None]) -> None:
        self._lines = {f"{line.name} {line.identity}": line for line in lines}
        self._on_news = on_news

    def encode(self) -> bytes:
        """Return a message with this gateway's facts."""
        now = boot_time()
        lines = {key: shifted(line.facts, -now) for key, line in self._lines.items()}
        return msgspec.msgpack.encode(LinesMessage(lines))

    def take(self, encoded: bytes) -> bool:
        """Merge a message. Return True if its sender has all these lines. Raises PeerError."""
        try:
            message = msgspec.msgpack.decode(encoded, type=LinesMessage)
            for facts in message.lines.values():
                for subject, fact in facts.items():
                    _validate(subject, fact)
        except (msgspec.DecodeError, ValueError):
            raise PeerError("the providers' leases are malformed") from None
        now = boot_time()
        for key, facts in message.lines.items():
            if key in self._lines and merge(self._lines[key].facts, shifted(facts, now)):
                self._on_news()
        return self._lines.keys() <= message.lines.keys()

    async def answer(self, encoded: bytes) -> bytes:
        """Merge another gateway's request, and return the answer. Raises PeerError."""
        self.take(encoded)
        return self.encode()


def _validate(subject: Subject, fact: Fact) -> None:
    """Raise ValueError unless a fact has the form that its subject requires."""
    numbers = fact.stamp, fact.learnt_at, fact.valid_s, fact.preferred_s
    if any(map(math.isnan, numbers)) or fact.learnt_at > 1:
        raise ValueError
    for server in fact.name_servers:
        ip_address(server)
    if subject == "health":
        if not fact.value.isprintable():
            raise ValueError
    elif subject == "session":
        if not 0 <= int(fact.value) <= 0xFFFF or len(mac_octets(fact.router)) != 6:
            raise ValueError
    elif subject == "prefix":
        IPv6Network(fact.value or "::/0")
    else:
        family = 4 if subject in ("lease", "ppp") else 6
        if any(ip_address(text).version != family for text in (fact.value, fact.router) if text):
            raise ValueError


class FactSender(Reconciler):
    """The loop that exchanges the facts with one gateway."""

    def __init__(self, peer: str, peers: GatewayPeers, exchange: FactExchange) -> None:
        super().__init__()
        self.peer = peer
        self._peers = peers
        self._exchange = exchange
        self._failing_since: float | None = None

    @property
    def is_late(self) -> bool:
        """True if exchanges have been failing. A peer that is off is reported elsewhere."""
        since = self._failing_since
        return since is not None and time.monotonic() - since > LATE_S

    async def reconcile(self) -> NextPass:
        """Exchange the facts, and try again on every tick until that has worked."""
        if await self._ask():
            self._failing_since = None
            return WHEN_WOKEN
        if self.peer not in self._peers.heard():
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = time.monotonic()
        return ON_TICK

    async def _ask(self) -> bool:
        """Send one message, and return True if the peer has taken all of it."""
        channel = self._peers.channel
        try:
            answer = await channel.ask_about(self.peer, TOPIC, self._exchange.encode(), SEND_S_MAX)
            return answer is not None and self._exchange.take(answer)
        except (RefusedError, PeerError):  # The peer's revision has no provider yet.
            return False
