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

from hafw.features.providers.facts import Fact, Facts, Subject

REPORTS = ("dhcp", "dhcp6", "ra", "ppp")
"""The names of the hook's files."""
REPORT_BYTES_MAX = 1 << 17
NAME_SERVERS_MAX = 3
MARGIN_S = 2
"""A lease ends this much early. It began before the server's reply arrived."""
LEASE_S_MIN = 20
"""dhcpcd renews a shorter IPv4 lease as if it had this duration."""
_MTUS = range(1280, 1500)
"""The MTUs that a lease may set. Some modems name 576 although their line carries 1500."""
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
        return _delegation(variables, gone, known)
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
    lease_s = _number(variables.get("new_dhcp_lease_time", str(_FOR_EVER)))
    mtu = _number(variables.get("new_interface_mtu", ""))
    return replace(
        gone,
        value=address,
        router=_router(variables),
        name_servers=_addresses(variables.get("new_domain_name_servers", ""), 4),
        valid_s=_lifetime_s(max(lease_s, LEASE_S_MIN)),
        mtu=mtu if mtu in _MTUS else 0,
        length=min(32, _number(variables.get("new_subnet_cidr", "32"))),
    )


def _router(variables: Variables) -> str:
    """Return the IPv4 router. A default among the classless routes comes first (RFC 3442)."""
    words = variables.get("new_classless_static_routes", "").split()
    routes = dict(zip(words[::2], words[1::2], strict=False))
    return _address(f"{routes.get('0.0.0.0/0', '')} {variables.get('new_routers', '')}", 4)


def _delegation(variables: Variables, gone: Fact, known: Facts) -> Facts:
    """Return the news in a DHCPv6 reply. It may have a former prefix too, with less lifetime.

    What a reply neither mentions nor replaces stays as it is (RFC 8415, section 18.2.10.1).
    """
    offers: dict[Subject, list[Fact]] = {
        "prefix": _prefixes(variables, gone),
        "address6": _addresses6(variables, gone),
    }
    news: Facts = {}
    for subject, offered in offers.items():
        in_use = known.get(subject, gone).value
        if valid := [fact for fact in offered if fact.valid_s]:
            news[subject] = max(valid, key=lambda fact: (fact.preferred_s, fact.value == in_use))
        elif not in_use or any(fact.value == in_use for fact in offered):
            news[subject] = gone
    return news


def _prefixes(variables: Variables, gone: Fact) -> list[Fact]:
    """Return the prefixes in a reply."""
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
        if "%" not in variables[key]:
            fact = replace(gone, value=str(prefix), name_servers=servers)
            found.append(_with_lifetimes(variables, key, fact))
    return found


def _addresses6(variables: Variables, gone: Fact) -> list[Fact]:
    """Return the line's own IPv6 addresses in a reply. Many providers assign none."""
    found = []
    for number in count(1):
        key = f"new_dhcp6_ia_na1_ia_addr{number}"
        if key not in variables:
            break
        if address := _address(variables[key], 6):
            found.append(_with_lifetimes(variables, key, replace(gone, value=address)))
    return found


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
        valid_s=_lifetime_s(_number(variables.get(f"{key}_vltime", ""))),
        preferred_s=_lifetime_s(_number(variables.get(f"{key}_pltime", ""))),
    )


def _lifetime_s(seconds: int) -> float:
    """Return for how long a lease with this duration may be used."""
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
