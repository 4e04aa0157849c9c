"""Rulesets as scripts write them, each in the words of hafw, nft and iptables. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from ipaddress import IPv4Address
from itertools import product

Files = dict[str, str]
_PORTS = range(2000, 3000)
_Rule = tuple[list[str], list[str], str, int, str]
"""Sources, destinations, a destination that is left out, port, action."""


def _host(number: int) -> str:
    return str(IPv4Address(10 << 24 | number * 7 + 1))


def _port(number: int) -> int:
    return _PORTS[number % len(_PORTS)]


def _action(number: int) -> str:
    return "accept" if number % 10 else "drop"


def hosts(count: int) -> Files:
    """A host and a port each."""
    return _files(([_host(n)], [], "", _port(n), _action(n)) for n in range(count))


def lists(count: int) -> Files:
    """Two sources and two destinations each. nft gets them written out, which it loads fastest."""
    pairs = [[_host(2 * n), _host(2 * n + 1)] for n in range(count + 1)]
    return _files((pairs[n], pairs[n + 1], "", _port(n), _action(n)) for n in range(count))


def unmerged(count: int) -> Files:
    """With an exception, so that hafw makes no map of them."""
    return _files(([_host(n)], [], _host(n // 7), _port(n), _action(n)) for n in range(count))


def addresses(count: int) -> Files:
    """One rule with a list from a file."""
    listed = [_host(number) for number in range(count)]
    rule = "addresses: {all-of: {file: list}}\nrules: [{source: all-of, action: drop}]\n"
    return {
        "hafw": "zones: {lan: [lan]}\n" + rule,
        "list": "\n".join(listed),
        "nft": _table([f"ip saddr {{ {', '.join(listed)} }} counter drop"]),
    }


def _table(rules: list[str]) -> str:
    head = "table inet f { chain forward { type filter hook forward priority 0; policy drop"
    return "\n".join([head, *rules, "}", "}", ""])


def _files(rules: Iterable[_Rule]) -> Files:
    hafw = ["zones: {lan: [lan], wan: [wan]}", "services:"]
    hafw += [*(f"  p{port}: {{udp: {port}}}" for port in _PORTS), "rules:"]
    nft, iptables = [], ["*filter"]
    for sources, destinations, left_out, port, action in rules:
        keys = _said("destination: [{}], ", ", ".join(destinations))
        keys += (
            _said("except_destination: {}, ", left_out) + f"services: p{port}, action: {action}"
        )
        hafw.append(f"- {{from: lan, to: wan, source: [{', '.join(sources)}], {keys}}}")
        for source, destination in product(sources, destinations or [""]):
            more = _said("ip daddr {} ", destination) + _said("ip daddr != {} ", left_out)
            ways = "iifname hv1-lan oifname wan0"
            nft.append(f"{ways} ip saddr {source} {more}udp dport {port} counter {action}")
            more = _said("-d {} ", destination) + _said("! -d {} ", left_out)
            ways = "-A FORWARD -i hv1-lan -o wan0 -p udp"
            iptables.append(f"{ways} -s {source} {more}--dport {port} -j {action.upper()}")
    return {
        "hafw": "\n".join(hafw),
        "nft": _table(nft),
        "iptables": "\n".join([*iptables, "COMMIT\n"]),
    }


def _said(words: str, value: object) -> str:
    return words.format(value) if value else ""


KINDS: dict[str, tuple[Callable[[int], Files], tuple[int, ...]]] = {
    "host rules": (hosts, (10_000, 80_000)),
    "rules with two lists": (lists, (2_500, 20_000)),
    "rules that make no map": (unmerged, (10_000, 80_000)),
    "addresses": (addresses, (100_000, 800_000)),
}
