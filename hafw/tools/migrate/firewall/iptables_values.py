"""Conversion of the values of iptables options to nft syntax.

Each function raises ValueError or LookupError for an invalid value. The module is pure, except
that it looks up names in /etc/services and /etc/protocols.
"""

from __future__ import annotations

import re
from ipaddress import ip_address, ip_network
from socket import getprotobyname, getservbyname  # noqa: TID251 - they open no socket

from hafw.policy.schema.fields import ICMP_TYPES, ICMPV6_TYPES
from hafw.tools.migrate.firewall.ruleset import nft_value_or_set

PROTOCOLS = {
    "icmp": 1, "igmp": 2, "tcp": 6, "udp": 17, "dccp": 33, "gre": 47, "esp": 50, "ah": 51,
    "icmpv6": 58, "sctp": 132, "udplite": 136,
}  # fmt: skip
WITH_PORTS = ("tcp", "udp", "sctp", "dccp", "udplite")

_LEVELS = ("emerg", "alert", "crit", "err", "warn", "notice", "info", "debug")
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_SECONDS = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400}
_FLAGS = ("fin", "syn", "rst", "psh", "ack", "urg")
_TOS = {
    "minimize-delay": 16, "maximize-throughput": 8, "maximize-reliability": 4, "minimize-cost": 2,
    "normal-service": 0,
}  # fmt: skip
_ICMP = {
    4: {
        "ping": "8", "pong": "0", "ttl-exceeded": "11", "network-unreachable": "3/0",
        "host-unreachable": "3/1", "protocol-unreachable": "3/2", "port-unreachable": "3/3",
        "fragmentation-needed": "3/4", "ttl-zero-during-transit": "11/0",
    },
    6: {
        "ping": "128", "pong": "129", "ttl-exceeded": "3", "port-unreachable": "1/4",
        "router-solicitation": "133", "router-advertisement": "134", "redirect": "137",
        "neighbor-solicitation": "135", "neighbor-advertisement": "136",
    },
}  # fmt: skip
_REJECTS = {
    "net-unreach": "net-unreachable", "host-unreach": "host-unreachable", "no-route": "no-route",
    "proto-unreach": "prot-unreachable", "net-prohib": "net-prohibited",
    "host-prohib": "host-prohibited", "adm": "admin-prohibited", "policy-fail": "policy-fail",
    "addr-unreach": "addr-unreachable", "reject-route": "reject-route",
}  # fmt: skip


def _require_match(pattern: str, text: str, what: str) -> str:
    """Return the text if it matches the pattern, or else raise ValueError that names `what`."""
    if not re.fullmatch(pattern, text):
        raise ValueError(f"{text!r} is not a valid {what}")
    return text


def quoted(text: str) -> str:
    """Quote text for nft, replacing the characters it cannot escape (quote, `$`, backslash)."""
    return '"' + re.sub(r'["$\\]', "'", text) + '"'


def device(text: str) -> str:
    """Convert an iptables interface name to a quoted nft name, with `*` for a trailing `+`."""
    return quoted(re.sub(r"\+$", "*", _require_match(r"[^\s$]+", text, "device")))


def names(text: str) -> str:
    """Convert a comma-separated list of names to a lowercase nft value or set."""
    return nft_value_or_set(_require_match(r"[\w,:.-]+", text, "name").lower().split(","))


def mac(text: str) -> str:
    """Validate a MAC address and return it in lowercase."""
    return _require_match(r"[\da-f]{1,2}(:[\da-f]{1,2}){5}", text.lower(), "MAC address")


def numbers(text: str) -> str:
    """Convert a number or a range `a:b` to decimal nft syntax."""
    return "-".join(dict.fromkeys(str(int(number, 0)) for number in text.split(":")))


def _port(text: str) -> int:
    """Return the port number for a number or a name from /etc/services."""
    try:
        return range(65_536)[int(text)] if text.isdecimal() else getservbyname(text)
    except (OSError, IndexError):
        raise ValueError(f"{text!r} is not a valid port") from None


def ports(text: str) -> str:
    """Convert a comma-separated list of ports and port ranges to an nft value or set."""
    found = []
    for part in text.split(","):
        low, colon, high = part.partition(":")
        first, last = (_port(low or "0"), _port(high or "65535")) if colon else [_port(low)] * 2
        if first > last:
            raise ValueError(f"{part} is not a valid range")
        found.append(f"{first}-{last}" if first < last else str(first))
    return nft_value_or_set(found)


def protocol(text: str) -> str:
    """Normalize a protocol to its name in `PROTOCOLS`, or else to its number. "0" means all."""
    known = PROTOCOLS | {"all": 0, "ipv6-icmp": 58}
    text = text.lower()
    try:
        number = int(text) if text.isdecimal() else known.get(text, -1)
        number = range(256)[getprotobyname(text) if number < 0 else number]
    except (OSError, IndexError):
        raise ValueError(f"{text!r} is not a valid protocol") from None
    return next((name for name, n in PROTOCOLS.items() if n == number), str(number))


def addresses(text: str) -> str:
    """Convert an address range, or a list of addresses and networks, to an nft value or set."""
    if text.startswith("&"):  # This is Shorewall's notation for the address of an interface.
        return text
    if "-" in text:
        return "-".join(dict.fromkeys(str(ip_address(end)) for end in text.split("-", 1)))
    networks = [ip_network(part, strict=False) for part in text.split(",")]
    return nft_value_or_set(str(n if n.num_addresses > 1 else n.network_address) for n in networks)


def hosts(text: str, is_not: str, family: int) -> str:
    """Convert the value of `-s` or `-d` to the comparison that follows `ip saddr` or `ip daddr`.

    The netmask may be non-contiguous.
    """
    text = {4: "0.0.0.0/0", 6: "::/0"}[family] if text == "0/0" else text
    text = {4: "127.0.0.1", 6: "::1"}[family] if text == "localhost" else text
    _require_match(r"[\d.,/]+" if family == 4 else r".*:.*", text, f"IPv{family} address")
    address, _, mask = text.partition("/")
    if mask and not mask.isdecimal() and "," not in mask:
        bits = f"{int(ip_address(mask)):0{ip_address(mask).max_prefixlen}b}"
        if "01" in bits:
            return f"& {mask} {is_not or '== '}{ip_address(address)}"
        text = f"{address}/{bits.count('1')}"
    return is_not + addresses(text)


def and_mask(mask: str, family: int) -> str:
    """Return the nft suffix ` & NETMASK` for a prefix length or mask, or "" for a host mask."""
    if mask.isdecimal():
        mask = str(ip_network(f"{'0.0.0.0' if family == 4 else '::'}/{mask}").netmask)
    return f" & {mask}" if mask and set(ip_address(mask).packed) != {255} else ""


def endpoint(text: str) -> str:
    """Validate the address and port of a NAT or TPROXY target, and return them unchanged."""
    for address in re.findall(r"\d*\.[\d.]*", text):
        ip_address(address)
    return _require_match(r"[\da-fA-F.:\[\]-]+", text, "address or port")


def value_and_mask(text: str) -> tuple[int, int]:
    """Parse `value[/mask]` or a TOS name into a value and a mask."""
    if text.lower() in _TOS:
        return _TOS[text.lower()], 0x3F
    bits, _, mask = text.partition("/")
    return int(bits, 0), int(mask or "0xffffffff", 0)


def tcp_flags(text: str) -> str:
    """Convert a comma-separated list of TCP flags to an nft expression such as `syn|ack`."""
    given = _FLAGS if text.lower() == "all" else text.lower().split(",")
    return "|".join(sorted(set(given) - {"none"}, key=_FLAGS.index)) or "0x0"


def icmp(text: str, family: int, *, negated: bool) -> list[str]:
    """Convert an ICMP type and optional code to nft conditions, of which one must hold."""
    if text == "any" or (text, family) == ("255", 4):
        return [] if negated else [""]
    key, types = ("icmp", ICMP_TYPES) if family == 4 else ("icmpv6", ICMPV6_TYPES)
    kind, _, code = _ICMP[family].get(text.replace("bour", "bor"), text).partition("/")
    number = int(types.get(kind, kind))
    relation = "!= " if negated else ""
    whole = f"{key} type {relation}{number}"
    if not code:
        return [whole]
    with_code = f"{key} type {number} {key} code {relation}{int(code)}"
    return [whole, with_code] if negated else [with_code]


def states(text: str, *, negated: bool) -> list[str]:
    """Convert a `--ctstate` list to nft conditions, of which one must hold.

    In nftables, DNAT and SNAT are a `ct status` and not a state.
    """
    known = "new|established|related|invalid|untracked|[sd]nat"
    given = [_require_match(known, state, "state") for state in text.lower().split(",")]
    plain = [state for state in given if "nat" not in state]
    status = ",".join(state for state in given if "nat" in state)
    other = f"ct state != {nft_value_or_set(plain)} " if plain else ""
    if negated:
        return [(other + (status and f"ct status ! {status}")).strip()]
    found = [f"ct state {nft_value_or_set(plain)}"] if plain else []
    return [*found, f"{other}ct status {status}"] if status else found


def rate(text: str) -> tuple[int, str, int]:
    """Parse a rate such as `3/min` into the count, the unit's name and its length in seconds."""
    count, _, unit = text.lower().partition("/")
    name = {name[0]: name for name in _SECONDS}[(unit or "s")[0]]
    return int(count), name, _SECONDS[name]


def limit(text: str, burst: str) -> str:
    """Return the nft `limit` statement for an iptables rate and burst."""
    count, unit, _ = rate(text)
    return f"limit rate {count}/{unit} burst {int(burst)} packets"


def level(text: str) -> str:
    """Convert a syslog level, given as a name or a number, to its nft name."""
    text = {"warning": "warn", "error": "err", "panic": "emerg"}.get(text.lower(), text.lower())
    return (
        _LEVELS[int(text)]
        if text.isdecimal()
        else _require_match("|".join(_LEVELS), text, "level")
    )


def weekdays(text: str) -> str:
    """Convert a `--weekdays` list to an nft value or set of day names."""
    known = {key: day for n, day in enumerate(_DAYS, 1) for key in (day[:2], str(n))}
    return nft_value_or_set(quoted(known[day[:2].title()]) for day in text.split(","))


def times(start: str, stop: str, first_day: str, last_day: str) -> str:
    """Convert the time and date bounds of `-m time` to `meta hour` and `meta time` conditions."""
    found = []
    if start or stop:
        ends = [quoted(start or "00:00"), quoted(stop or "23:59:59")]
        overnight = stop and [*map(int, (start or "0").split(":"))] > [*map(int, stop.split(":"))]
        found.append(
            "meta hour " + ("!= " + "-".join(ends[::-1]) if overnight else "-".join(ends))
        )
    for relation, day in ((">=", first_day), ("<=", last_day)):
        # iptables-save prints these dates for "no bound".
        if day and not day.startswith(("1970-01-01", "2038-01-19")):
            found.append(f"meta time {relation} {quoted(day.replace('T', ' '))}")
    return " ".join(found)


def reject(text: str, family: int) -> str:
    """Convert the value of `--reject-with` to an nft `reject` statement."""
    if text.startswith("tcp-r"):
        return "reject with tcp reset"
    code = next((new for old, new in _REJECTS.items() if old in text), None)
    return f"reject with {'icmp' if family == 4 else 'icmpv6'} {code}" if code else "reject"
