"""Keep the announced prefixes as `network` statements in FRR's bgpd, over its vtysh socket. Shell.

FRR 8 redistributes only the best routes of the main table, where a route would change forwarding.
So each prefix becomes ``network PREFIX route-map hafw-METRIC``. A changed statement takes effect
at once, whereas a changed route map would wait for ``bgp route-map delay-timer``.

bgpd holds a changed route for 50 ms before it sends the UPDATE (bgp_process_queue_init). But when
an outbound filter list changes, bgpd sends its whole table again at once, with the new metrics
(updgrp_policy_update_walkcb). A takeover causes such a *refresh* if the table is small.

A command ends with a NUL. Its answer ends with three NULs and a status byte, which is 0 for
success (vtysh_read in FRR's lib/vty.c).
"""

from __future__ import annotations

import math
import re
import select
import socket
from collections.abc import Mapping
from contextlib import suppress

import msgspec

AUDIT_S = 1.0
"""How often bgpd's configuration is read, because a reload or a restart loses the statements."""
RETRY_S = 0.5
ANSWER_S = 3.0
ANSWER_BYTES_MAX = 1 << 24
REFRESH_LIST = "hafw-refresh"
"""The AS path list that the operator gives to the neighbours as their outbound filter list."""
REFRESH_COST_MAX = 2000
"""The highest `refresh_cost` at which a takeover causes a refresh."""
_READ = ["enable", "show running-config"]
_SUMMARY = "show bgp summary json"
_LAST_ENTRY = f"bgp as-path access-list {REFRESH_LIST} seq 4294967295 deny ^0$"
"""An entry without effect, because a list denies whatever reaches its end."""
_REFRESH = ["enable", "configure terminal", _LAST_ENTRY, f"no {_LAST_ENTRY}", "end"]


class BgpdState(msgspec.Struct, frozen=True):
    """hafw's part of bgpd's configuration. `asn` is empty if bgpd has no ``router bgp``."""

    asn: str
    networks: Mapping[str, int]
    route_maps: frozenset[int]
    has_refresh_list: bool = False


class _FamilySummary(msgspec.Struct, rename="camel"):
    """An address family in ``show bgp summary json``. A prefix takes up to two RIB entries."""

    rib_count: int
    peer_count: int


def parse_running_config(text: str) -> BgpdState:
    """Extract the AS number of the default VRF, and hafw's statements and route maps."""
    router = re.search(r"^router bgp ([0-9.]+)(?: as-notation \S+)?$", text, re.MULTILINE)
    networks = re.findall(
        r"^ +network ([0-9a-f.:/]+) route-map hafw-([0-9]{1,10})$", text, re.MULTILINE
    )
    maps = re.findall(
        r"^route-map hafw-([0-9]{1,10}) permit 1\n set metric \1$", text, re.MULTILINE
    )
    return BgpdState(
        router[1] if router else "",
        {prefix: int(metric) for prefix, metric in networks},
        frozenset(map(int, maps)),
        has_refresh_list=f"\nbgp as-path access-list {REFRESH_LIST} " in text,
    )


def refresh_cost(summary: str) -> float:
    """Return how many RIB entries a refresh may visit, or infinity if the summary does not say."""
    try:
        families = msgspec.json.decode(summary, type=dict[str, _FamilySummary])
    except (msgspec.MsgspecError, RecursionError):
        return math.inf
    return sum(family.rib_count * family.peer_count for family in families.values())


def _improves_a_metric(state: BgpdState, wanted: Mapping[str, int]) -> bool:
    """Return True if an announced prefix gets a lower metric. A refresh skips new prefixes."""
    return any(metric < state.networks.get(prefix, 0) for prefix, metric in wanted.items())


def commands_for(state: BgpdState, wanted: Mapping[str, int]) -> list[str]:
    """Return the next commands that bring bgpd closer to the wanted metrics; none at the goal.

    Unused route maps are removed in a step of their own, for which a takeover does not wait.
    """
    commands = []
    for metric in sorted(set(wanted.values()) - state.route_maps):
        commands += [f"route-map hafw-{metric} permit 1", f"set metric {metric}", "exit"]
    statements = [
        f"network {prefix} route-map hafw-{metric}"
        for prefix, metric in wanted.items()
        if state.networks.get(prefix) != metric or metric not in state.route_maps
    ] + [f"no network {prefix}" for prefix in state.networks if prefix not in wanted]
    if statements:
        commands.append(f"router bgp {state.asn}")
        for family in (4, 6):
            if own := [line for line in statements if (":" in line) == (family == 6)]:
                commands += [f"address-family ipv{family} unicast", *own, "exit-address-family"]
    else:
        unused = sorted(state.route_maps - set(wanted.values()))
        commands += [f"no route-map hafw-{metric}" for metric in unused]
    return ["enable", "configure terminal", *commands, "end"] if commands else []


def split_answers(received: bytes) -> list[tuple[str, int]]:
    """Return the text and the status of each complete answer."""
    parts = re.split(rb"\0\0\0(.)", received, flags=re.DOTALL)
    pairs = zip(parts[::2], parts[1::2], strict=False)
    return [(text.decode(errors="replace"), status[0]) for text, status in pairs]


class FrrNetworks:
    """A client of bgpd that never blocks. Each exchange of commands has a connection of its own.

    A bgpd that does not answer is no `error`, because hafwd reports that.
    """

    def __init__(self, path: str) -> None:
        self.error = ""
        self.deadline = 0.0
        """When the running exchange is given up, or else when the next one begins."""
        self._path = path
        self._state: BgpdState | None = None
        """What bgpd has when the running exchange has succeeded; None if it must be read."""
        self._wanted: Mapping[str, int] = {}
        self._socket: socket.socket | None = None
        self._commands: list[str] = []
        self._unsent = self._received = b""

    @property
    def awaited(self) -> tuple[int, int] | None:
        """The socket of the running exchange and its events for poll(2), if there is one."""
        if self._socket is None:
            return None
        return self._socket.fileno(), select.POLLIN | (select.POLLOUT if self._unsent else 0)

    def update(self, wanted: Mapping[str, int], *, now: float) -> None:
        """Continue the running exchange, or begin one if bgpd may lack the wanted metrics."""
        try:
            if self._socket is not None:
                if (answers := self._transfer(self._socket, now)) is None:
                    return
                self._conclude(answers, wanted, now)
            if self._socket is not None:
                return
            if wanted != self._wanted and self._state is not None:
                self._change(self._state, wanted, now)
            elif wanted != self._wanted or now >= self.deadline:
                self._wanted = wanted
                self._begin(_READ, now)
        except OSError:
            self._fail("", now)

    def _begin(self, commands: list[str], now: float) -> None:
        """Connect to bgpd, and queue the commands. Raises OSError."""
        self._commands = commands
        self._received = b""
        self.deadline = now + ANSWER_S
        self._unsent = "".join(f"{line}\0" for line in commands).encode()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._socket.connect(self._path)
        self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def _transfer(self, sock: socket.socket, now: float) -> list[tuple[str, int]] | None:
        """Send and receive, and return the answers once all have come. Raises OSError."""
        with suppress(BlockingIOError):
            if self._unsent:
                self._unsent = self._unsent[sock.send(self._unsent) :]
        with suppress(BlockingIOError):
            if not (data := sock.recv(1 << 18)) or len(self._received) > ANSWER_BYTES_MAX:
                raise ConnectionAbortedError
            self._received += data
            if len(answers := split_answers(self._received)) >= len(self._commands):
                return answers
        if now >= self.deadline:
            raise TimeoutError
        return None

    def _conclude(
        self, answers: list[tuple[str, int]], wanted: Mapping[str, int], now: float
    ) -> None:
        """End an exchange, and correct what it has shown to be wrong. Raises OSError."""
        self._end(now + AUDIT_S)
        for command, (text, status) in zip(self._commands, answers, strict=False):
            if status:
                self._fail(f"FRR refuses '{command}': {' '.join(text.split())[:120]}", now)
                return
        if self._commands != _READ:
            self.error = ""
            if self._commands[-1] == _SUMMARY and refresh_cost(answers[-1][0]) <= REFRESH_COST_MAX:
                self._begin(_REFRESH, now)
        elif (state := parse_running_config(answers[-1][0])).asn:
            self._change(state, wanted, now)
        else:
            self._fail("", now)  # bgpd is starting, and vtysh has not configured it yet.

    def _change(self, state: BgpdState, wanted: Mapping[str, int], now: float) -> None:
        """Begin the exchange that leads from `state` to `wanted`, if any. Raises OSError."""
        self._wanted = wanted
        self._state = BgpdState(
            state.asn, wanted, frozenset(wanted.values()), state.has_refresh_list
        )
        if commands := commands_for(state, wanted):
            if state.has_refresh_list and _improves_a_metric(state, wanted):
                commands.append(_SUMMARY)
            self._begin(commands, now)
        else:
            self.error = ""

    def _fail(self, error: str, now: float) -> None:
        """Forget what bgpd has, and read it again soon."""
        self.error = error
        self._state = None
        self._end(now + RETRY_S)

    def _end(self, next_at: float) -> None:
        """Close the connection, and schedule the next reading."""
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self.deadline = next_at
