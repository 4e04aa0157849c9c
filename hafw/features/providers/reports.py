"""Parse what dhcpcd and pppd have passed to their hook, `hafw/features/providers/report`. Pure.

The provider has chosen most of these values. Only addresses and numbers are kept, in their
canonical form, so none of its text reaches a file, a command or a message.
"""

from __future__ import annotations

import binascii
import math
from collections.abc import Mapping
from ipaddress import IPv6Network, ip_address
from itertools import count

from msgspec.structs import replace

from hafw.features.providers.facts import Fact, Facts

REPORTS = ("dhcp", "dhcp6", "ra", "ppp")
"""The names of the hook's files."""
REPORT_BYTES_MAX = 1 << 17
NAME_SERVERS_MAX = 3
MARGIN_S = 2
"""A lease ends this much early. It began before the server's reply arrived."""
_FOR_EVER = 0xFFFFFFFF
Variables = Mapping[str, str]


def parse_report(name: str, content: bytes, origin: str, known: Facts) -> Facts:
    """Return the facts in one of the hook's files. A malformed file has none."""
    variables = {}
    for entry in content.decode(errors="replace").split("\0"):
        key, _, value = entry.partition("=")
        variables[key] = value
    try:
        stamp = float(variables.get("HAFW_UPTIME", ""))
        message = binascii.a2b_base64(variables.get("HAFW_MESSAGE", ""))
    except ValueError:
        return {}
    if not math.isfinite(stamp):
        return {}
    gone = Fact(origin, stamp, stamp, message=message)
    if name == "dhcp":
        return {"lease": _lease(variables, gone)}
    if name == "dhcp6":
        prefix = _prefix(variables, gone, known.get("prefix", gone).value)
        return {"prefix": prefix, "address6": _address6(variables, gone)}
    if name == "ra":
        # dhcpcd forgets the routers when this gateway's carrier is lost, but the peers need them.
        return {"router6": _router6(variables, gone)} if "nd1_from" in variables else {}
    servers = _addresses(f"{variables.get('DNS1', '')} {variables.get('DNS2', '')}", 4)
    address = _address(variables.get("IPLOCAL", ""), 4)
    router = _address(variables.get("IPREMOTE", ""), 4)
    return {"ppp": replace(gone, value=address, router=router, name_servers=servers)}


def _lease(variables: Variables, gone: Fact) -> Fact:
    """Return the IPv4 lease. After a NAK there is none."""
    address = _address(variables.get("new_ip_address", ""), 4)
    if variables.get("reason") == "NAK" or not address or ip_address(address).is_link_local:
        return gone
    return replace(
        gone,
        value=address,
        router=_address(variables.get("new_routers", ""), 4),
        name_servers=_addresses(variables.get("new_domain_name_servers", ""), 4),
        valid_s=_lifetime_s(variables.get("new_dhcp_lease_time", str(_FOR_EVER))),
        length=min(32, _number(variables.get("new_subnet_cidr", "32"))),
    )


def _prefix(variables: Variables, gone: Fact, in_use: str) -> Fact:
    """Return the prefix to use. A reply may also have the previous one, with shorter lifetimes."""
    servers = _addresses(variables.get("new_dhcp6_name_servers", ""), 6)
    found = []
    for number in count(1):
        key = f"new_dhcp6_ia_pd1_prefix{number}"
        if key not in variables:
            break
        try:
            prefix = IPv6Network(f"{variables[key]}/{variables.get(f'{key}_length')}")
        except ValueError:
            continue
        fact = _with_lifetimes(variables, key, replace(gone, name_servers=servers))
        if fact.valid_s and "%" not in variables[key]:
            found.append(replace(fact, value=str(prefix)))

    def rank(fact: Fact) -> tuple[float, bool]:
        return fact.preferred_s, fact.value == in_use

    return max(found, key=rank, default=gone)


def _address6(variables: Variables, gone: Fact) -> Fact:
    """Return the line's own IPv6 address. Many providers assign none."""
    found = []
    for number in count(1):
        key = f"new_dhcp6_ia_na1_ia_addr{number}"
        if key not in variables:
            break
        fact = _with_lifetimes(variables, key, gone)
        found.append(replace(fact, value=_address(variables[key], 6)))
    return max(found, key=lambda fact: (fact.preferred_s, fact.valid_s), default=gone)


def _router6(variables: Variables, gone: Fact) -> Fact:
    """Return the first default router. dhcpcd lists the routers by their preference."""
    for number in count(1):
        key = f"nd{number}"
        if f"{key}_from" not in variables:
            break
        router = _address(variables[f"{key}_from"], 6)
        lifetime_s, acquired_s, now_s = (
            _number(variables.get(f"{key}_{part}", "")) for part in ("lifetime", "acquired", "now")
        )
        left_s = lifetime_s - max(0, now_s - acquired_s)
        if router and ip_address(router).is_link_local and left_s > 0:
            return replace(gone, value=router, valid_s=left_s)
    return gone


def _with_lifetimes(variables: Variables, key: str, fact: Fact) -> Fact:
    """Return a fact with the lifetimes of a DHCPv6 address or prefix."""
    return replace(
        fact,
        valid_s=_lifetime_s(variables.get(f"{key}_vltime", "")),
        preferred_s=_lifetime_s(variables.get(f"{key}_pltime", "")),
    )


def _lifetime_s(text: str) -> float:
    """Return for how long a lease with this duration may be used."""
    seconds = _number(text)
    return math.inf if seconds >= _FOR_EVER else max(0, seconds - MARGIN_S)


def _number(text: str) -> int:
    """Return the value of a decimal number, or 0 for any other text."""
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 20 else 0


def _address(text: str, family: int) -> str:
    """Return the first host address of a list, or ""."""
    return next(iter(_addresses(text, family)), "")


def _addresses(text: str, family: int) -> tuple[str, ...]:
    """Return the first few addresses of a list that a host can have."""
    found = []
    for word in text.split():
        try:
            address = ip_address(word)
        except ValueError:
            continue
        is_special = address.is_multicast or address.is_loopback or address.is_reserved
        is_unspecified = address.packed[0] == 0
        if address.version == family and not (is_special or is_unspecified or "%" in word):
            found.append(str(address))
    return tuple(dict.fromkeys(found))[:NAME_SERVERS_MAX]
