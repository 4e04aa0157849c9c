"""Ask FRR or BIRD for its established BGP sessions, and for what it advertises on them."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing, suppress
from ipaddress import ip_network
from typing import NamedTuple

import msgspec

from hafw.config.sections import SegmentPort
from hafw.features.roles.frr import ANSWER_BYTES_MAX

ADVERTISED_MAX = 5000
"""The most prefixes of a neighbour that are listed. A full table would hold up the daemon."""
Advertised = dict[str, int | None]
"""The prefixes that a neighbour gets, each with its MED if it has one."""


class BgpSession(NamedTuple):
    """One address family of an established BGP session."""

    local_address: str
    interface: str
    """The interface, if the neighbour is configured by one."""
    family: int
    sent: int
    """How many prefixes the neighbour gets."""
    name: str = ""
    """What the daemon calls the neighbour or the protocol."""

    def is_on(self, port: SegmentPort) -> bool:
        """Return True if the session uses the segment's interface, or an own address there."""
        own = (str(address.ip) for address in port.addresses)
        return self.interface == port.device or self.local_address in own


class _FrrFamily(msgspec.Struct, rename="camel"):
    """A family of an FRR neighbour. It has a counter only if both sides have enabled it."""

    sent_prefix_counter: int | None = None


class _FrrNeighbour(msgspec.Struct, rename="camel"):
    """An entry of ``show bgp neighbors json``, whose key is an address or an interface."""

    bgp_state: str = ""
    host_local: str = ""
    address_family_info: dict[str, _FrrFamily] = {}


class _FrrRoute(msgspec.Struct):
    """A route that FRR advertises, after the neighbour's route map."""

    metric: int | None = None


class _FrrRoutes(msgspec.Struct, rename="camel"):
    """The answer to ``show bgp ... advertised-routes json``."""

    advertised_routes: dict[str, _FrrRoute]


_FRR_DECODER = msgspec.json.Decoder(dict[str, _FrrNeighbour | str | bool])


def parse_frr_sessions(text: str) -> list[BgpSession]:
    """Parse FRR's answer to ``show bgp neighbors json``. Raises ValueError."""
    try:
        neighbours = _FRR_DECODER.decode(text)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    return [
        BgpSession(neighbour.host_local, name, family, found.sent_prefix_counter, name)
        for name, neighbour in neighbours.items()
        if isinstance(neighbour, _FrrNeighbour) and neighbour.bgp_state == "Established"
        for family in (4, 6)
        if (found := neighbour.address_family_info.get(f"ipv{family}Unicast"))
        and found.sent_prefix_counter is not None
    ]


def parse_bird_sessions(text: str) -> list[BgpSession]:
    """Parse BIRD's answer to ``show protocols all``, in which code 1002 begins each protocol."""
    sessions = []
    for protocol in text.split("\n1002-"):
        head, *channels = protocol.split("  Channel ")
        source = re.search(r"Source address: +(\S+)", head)
        if not source or not re.search(r"BGP state: +Established", head):
            continue
        scope = re.search(r"Neighbor address: +[0-9a-f.:]+%(\S+)", head)
        interface = scope[1] if scope else ""
        name = head.partition(" ")[0]
        for channel in channels:
            if up := re.match(r"ipv([46])\n +State: +UP\n", channel):
                exported = re.search(r" ([0-9]{1,10}) exported", channel)
                sent = int(exported[1]) if exported else 0
                sessions.append(BgpSession(source[1], interface, int(up[1]), sent, name))
    return sessions


def parse_frr_advertised(text: str) -> Advertised:
    """Parse FRR's list of advertised routes. Raises ValueError."""
    try:
        routes = msgspec.json.decode(text, type=_FrrRoutes).advertised_routes
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    return {str(ip_network(prefix)): route.metric for prefix, route in routes.items()}


def parse_bird_advertised(text: str) -> Advertised:
    """Parse the answer of BIRD 2 or 3 to ``show route export ... all``. Raises ValueError."""
    parts = re.split(r"^(?:1007-| )([0-9a-f.:]{2,45}/[0-9]{1,3}) ", text, flags=re.MULTILINE)
    routes: Advertised = {}
    for prefix, attributes in zip(parts[1::2], parts[2::2], strict=True):
        med = re.search(r"\t(?:BGP\.|bgp_)med: ([0-9]{1,10})", attributes)
        routes[str(ip_network(prefix))] = int(med[1]) if med else None
    if not routes:
        raise ValueError("no route is listed")
    return routes


async def read_advertised(daemon: str, path: str, session: BgpSession) -> Advertised | None:
    """Return what a neighbour gets, or None if the daemon does not tell, without a time limit."""
    if not session.sent:
        return {}
    if session.sent > ADVERTISED_MAX or not re.fullmatch(r"[\w.:-]+", session.name, re.ASCII):
        return None
    family = f"ipv{session.family}"
    with suppress(OSError, ValueError):  # The session may have ended meanwhile.
        if daemon == "frr":
            command = f"show bgp {family} unicast neighbors {session.name} advertised-routes json"
            return parse_frr_advertised(await _ask(daemon, path, command))
        command = f"show route export '{session.name}'.{family} all"
        return parse_bird_advertised(await _ask(daemon, path, command))
    return None


async def read_sessions(daemon: str, path: str) -> list[BgpSession]:
    """Return the sessions of "frr" or "bird", without a time limit.

    Raises OSError, or ValueError for an answer that is cut short, too long or invalid.
    """
    if daemon == "frr":
        return parse_frr_sessions(await _ask(daemon, path, "show bgp neighbors json"))
    return parse_bird_sessions(await _ask(daemon, path, "show protocols all"))


async def _ask(daemon: str, path: str, command: str) -> str:
    """Return the answer to a command on the control socket. Raises OSError and ValueError."""
    terminator, end = ("\0", b"\0\0\0") if daemon == "frr" else ("\n", b"\n0000 ")
    reader, writer = await asyncio.open_unix_connection(path, limit=ANSWER_BYTES_MAX)
    with closing(writer):
        writer.write((command + terminator).encode())
        try:
            answer = await reader.readuntil(end)
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            raise ValueError(str(error)) from None
    return answer.removesuffix(end).decode(errors="replace")
