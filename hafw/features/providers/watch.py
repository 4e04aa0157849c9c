"""Watch one IP version of a line on the ACTIVE gateway: its router and its traffic. Shell."""

from __future__ import annotations

from hafw.base.process.logs import log_listener_error
from hafw.features.providers import wire
from hafw.features.providers.healing import ForwardingCheck
from hafw.kernel.neighbours.budget import Share, TakeFrames, unlimited

ASK_S = 0.9
"""The shortest time between two requests to the router, so that every tick sends one."""
UNANSWERED_MAX = 4
"""How many of them in a row the router may leave unanswered."""


class LineWatch:
    """What the holder sees of one IP version on a line. With PPP, pppd asks the router."""

    def __init__(
        self, interface: str, mac: str, family: int, *, is_ppp: bool, take: TakeFrames = unlimited
    ) -> None:
        self._take = take
        self.forwarding = ForwardingCheck()
        self._interface = interface
        self._mac = mac
        self._family = family
        self._is_ppp = is_ppp
        self._ends = "", ""
        self._probe: wire.RouterProbe | wire.Router6Probe | None = None
        self._tap: wire.TrafficTap | None = None
        self._asked_at = 0.0
        self._unanswered = 0
        self._has_answered = False
        self._has_traffic = False

    @property
    def is_silent(self) -> bool:
        """True if the router does not answer."""
        return self._unanswered > UNANSWERED_MAX

    @property
    def has_router_answered(self) -> bool:
        """True if the router is known, and has answered since the sockets were opened."""
        return self._has_answered and not self.is_silent

    @property
    def is_seen_to_work(self) -> bool:
        """True if the router answers, to hafwd or to pppd, and no traffic speaks against that."""
        has_router = bool(self._ends[1]) if self._is_ppp else self.has_router_answered
        return (has_router or self._has_traffic) and not self.forwarding.is_doubtful

    def reset(self, *, is_silent: bool = False) -> None:
        """Close the sockets, and begin again with the given view of the router."""
        self._close()
        self._ends = "", ""
        self._asked_at = 0.0
        self._unanswered = UNANSWERED_MAX + 1 if is_silent else 0
        self._has_answered = False
        self._has_traffic = False
        self.forwarding.forget()

    def update(self, address: str, router: str, *, now: float) -> None:
        """Note what has arrived, and ask the router again if that is due. It may be ""."""
        if not router or self._ends not in (("", ""), (address, router)):
            self.reset()
        if not router:
            return
        self._ends = address, router
        try:
            if not self._is_ppp:
                self._probe = self._probe or self._open_probe(address, router)
            self._tap = self._tap or wire.TrafficTap(self._interface, router, is_ppp=self._is_ppp)
        except OSError as error:
            log_listener_error("the provider's router", self._interface, error)
            self._close()
            return
        try:
            if self._probe and self._probe.has_answered():
                self._has_answered = True
                self._unanswered = 0
            if now - self._asked_at >= ASK_S:
                self._asked_at = now
                sample = self._tap.sample()
                self.forwarding.on_sample(sample, now=now)
                self._has_traffic |= bool(sample.received)
                if sample.received and self._family == 6:
                    self._unanswered = 0  # Its silence would cost a route that works.
                if self._probe and (self._family == 6 or self._take(Share.URGENT, 1)):
                    self._unanswered += 1
                    self._probe.ask()
        except OSError:
            self._close()  # The interface is down, or was created again.

    def _open_probe(self, address: str, router: str) -> wire.RouterProbe | wire.Router6Probe:
        """Return the means to ask the router. Raises OSError."""
        if self._family == 6:
            return wire.Router6Probe(self._interface, router)
        return wire.RouterProbe(self._interface, self._mac, address, router)

    def _close(self) -> None:
        """Close the sockets."""
        if self._probe:
            self._probe.close()
        if self._tap:
            self._tap.close()
        self._probe = None
        self._tap = None
