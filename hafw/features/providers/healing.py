"""Decide whether a line forwards, and when to ask its provider again (ADR 0085). Pure.

A switch hides the modem's restarts from the gateways, and many providers forward only for a
customer who has asked since. dhcpcd would wait for half of the lease.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

GRACE_S = 2.0
"""How long a client may try to end a trouble by itself."""
PAUSES_S = (5.0, 10.0, 20.0)
"""The pauses between requests that have not helped. The last one is repeated."""
UNANSWERED_S = 48.0
"""How long a client without an answer repeats its request, before its pauses would exceed 20 s."""
CALM_S = 60.0
"""After this long without trouble, the pauses begin again with the shortest."""

SUSPECT_S = 7.0
"""How long nothing at all must come back."""
ATTEMPTS_MIN = 3
"""How many samples of that time must have a packet that calls for an answer."""
ADDRESSES_MIN = 3
"""How many addresses must be silent if none of them has answered before."""
IDLE_S = 20.0
"""After this long without such a packet, the evidence is out of date."""
RECENT_S = 60.0
"""How long before the silence an end must have answered to count as one that works."""
REMEMBERED_MAX = 256


class AskSchedule:
    """The times at which a provider is asked again for one thing, such as the lease."""

    def __init__(self) -> None:
        self.asked_at = -math.inf
        self._repeats = 0
        self._trouble_since: float | None = None
        self._trouble_at = -math.inf
        self.is_owed = False

    def on_asked(self, *, now: float) -> None:
        """Note a request, whatever has caused it."""
        self.asked_at = now
        self.is_owed = False

    def ask_once(self) -> None:
        """Ask after the next pause even without trouble, because the provider has been away."""
        self.is_owed = True

    def take_turn(self, *, has_trouble: bool, is_repeating: bool, now: float) -> bool:
        """Return True if the provider is to be asked now, and note that it is.

        `is_repeating` says that the client has no answer yet, and so repeats its request itself.
        """
        if now - self._trouble_at >= CALM_S:
            self._repeats = 0
        if has_trouble or self.is_owed:
            self._trouble_at = now
        if not has_trouble:
            self._trouble_since = None
        elif self._trouble_since is None:
            self._trouble_since = now
        has_lasted = self._trouble_since is not None and now - self._trouble_since >= GRACE_S
        pause_s = PAUSES_S[min(self._repeats, len(PAUSES_S) - 1)]
        if is_repeating and not self.is_owed:
            pause_s = UNANSWERED_S
        if not (has_lasted or self.is_owed) or now - self.asked_at < pause_s:
            return False
        self._repeats += 1
        self.on_asked(now=now)
        return True


class Remote(NamedTuple):
    """The end of a packet that lies behind the provider's router."""

    address: bytes
    protocol: int
    port: int


class Sample(NamedTuple):
    """A few of the packets that a line has carried since the last sample."""

    received: Collection[Remote] = ()
    requests: Collection[Remote] = ()
    """The sent packets that call for an answer by their protocol."""
    others: Collection[Remote] = ()


class ForwardingCheck:
    """The evidence that packets of one IP version go out, and that nothing at all comes back."""

    def __init__(self) -> None:
        self.is_suspect = False
        """True if that has lasted. On a quiet line, one dead server may be the reason."""
        self.has_failed = False
        """True if the silent ones are several, or have answered just before."""
        self.heard_at = -math.inf
        """When something has come back last."""
        self._answering: dict[Remote, float] = {}
        """When each end has answered, the latest last."""
        self._silent: set[bytes] = set()
        self._misses_known = False
        self._has_been_suspect = False
        """True from a suspicion until something comes back, however long nothing is sent."""
        self._attempts = 0
        self._first_at = 0.0
        self._last_at = -math.inf

    @property
    def is_waiting(self) -> bool:
        """True if the last samples have had only packets without an answer."""
        return self._attempts > 1

    @property
    def is_ambiguous(self) -> bool:
        """True unless several addresses are silent, so that one dead server would explain it."""
        return len(self._silent) < 2

    @property
    def is_doubtful(self) -> bool:
        """True if packets have long had no answer, or have none and nothing has ever come back."""
        return self._has_been_suspect or (self.is_waiting and self.heard_at == -math.inf)

    def on_sample(self, sample: Sample, *, now: float) -> None:
        """Take note of a sample."""
        for remote in sample.received:
            self.heard_at = now
            self._has_been_suspect = False
            self._answering.pop(remote, None)
            self._answering[remote] = now
            if len(self._answering) > REMEMBERED_MAX:
                del self._answering[next(iter(self._answering))]
        if sample.received or now - self._last_at >= IDLE_S:
            self.forget()
        known = [other for other in sample.others if other in self._answering]
        attempts = [*sample.requests, *known]
        if sample.received or not attempts:
            return
        if not self._attempts:
            self._first_at = now
        self._attempts += 1
        self._last_at = now
        answered_at = max(self._answering.get(remote, -math.inf) for remote in attempts)
        self._misses_known |= self._first_at - answered_at <= RECENT_S
        if len(self._silent) < ADDRESSES_MIN:
            self._silent.update(remote.address for remote in attempts)
        self.is_suspect = self._attempts >= ATTEMPTS_MIN and now - self._first_at >= SUSPECT_S
        self._has_been_suspect |= self.is_suspect
        is_clear = self._misses_known or len(self._silent) >= ADDRESSES_MIN
        self.has_failed = self.is_suspect and is_clear

    def resume_failure(self, *, now: float) -> None:
        """Go on from the failure that the line's last holder has seen, until anything answers."""
        self.is_suspect = True
        self._has_been_suspect = True
        self.has_failed = True
        self._misses_known = True
        self._attempts = ATTEMPTS_MIN
        self._first_at = now - SUSPECT_S
        self._last_at = now

    def forget(self) -> None:
        """Forget the packets that have had no answer."""
        self.is_suspect = False
        self.has_failed = False
        self._silent = set()
        self._misses_known = False
        self._attempts = 0
