"""Ask FRR or BIRD for its established BGP sessions, over the daemon's control socket."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from typing import NamedTuple

import msgspec

from hafw.config.sections import SegmentPort
from hafw.roles.frr import ANSWER_BYTES_MAX


class BgpSession(NamedTuple):
    """One address family of an established BGP session."""

    local_address: str
    interface: str
    """The interface, if the neighbour is configured by one."""
    family: int
    sent: int
    """How many prefixes the neighbour gets."""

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


_FRR_DECODER = msgspec.json.Decoder(dict[str, _FrrNeighbour | str | bool])


def parse_frr_sessions(text: str) -> list[BgpSession]:
    """Parse FRR's answer to ``show bgp neighbors json``. Raises ValueError."""
    try:
        neighbours = _FRR_DECODER.decode(text)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    return [
        BgpSession(neighbour.host_local, name, family, found.sent_prefix_counter)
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
        for channel in channels:
            if up := re.match(r"ipv([46])\n +State: +UP\n", channel):
                exported = re.search(r" ([0-9]{1,10}) exported", channel)
                sent = int(exported[1]) if exported else 0
                sessions.append(BgpSession(source[1], scope[1] if scope else "", int(up[1]), sent))
    return sessions


async def read_sessions(daemon: str, path: str) -> list[BgpSession]:
    """Return the sessions of "frr" or "bird", without a time limit.

    Raises OSError, or ValueError for an answer that is cut short, too long or invalid.
    """
    request, end, parse = {
        "frr": (b"show bgp neighbors json\0", b"\0\0\0", parse_frr_sessions),
        "bird": (b"show protocols all\n", b"\n0000 ", parse_bird_sessions),
    }[daemon]
    reader, writer = await asyncio.open_unix_connection(path, limit=ANSWER_BYTES_MAX)
    with closing(writer):
        writer.write(request)
        try:
            answer = await reader.readuntil(end)
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            raise ValueError(str(error)) from None
    return parse(answer.removesuffix(end).decode(errors="replace"))
