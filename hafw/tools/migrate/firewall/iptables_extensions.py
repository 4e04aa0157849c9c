"""Translation of iptables matches and targets to nft, per iptables-extensions(8) and nft(8). Pure.

An unknown option is never ignored: its whole rule is left out and reported.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv6Network
from itertools import product

from hafw.tools.migrate.firewall import iptables_values as values
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportReport, RuleOrigin
from hafw.tools.migrate.firewall.ruleset import (
    ImportedTable,
    NamedObject,
    nft_value_or_set,
    unique_nft_name,
)

OPTION_ALIASES = {
    "source": "s", "src": "s", "destination": "d", "dst": "d", "protocol": "p", "match": "m",
    "in-interface": "i", "out-interface": "o", "jump": "j", "goto": "g", "fragment": "f",
    "source-port": "sport", "source-ports": "sport", "sports": "sport", "port": "ports",
    "destination-port": "dport", "destination-ports": "dport", "dports": "dport",
    "state": "ctstate", "icmpv6-type": "icmp-type", "hashlimit": "hashlimit-upto",
    "to-destination": "to", "to-dest": "to", "to-source": "to", "to-ports": "to", "to-port": "to",
}  # fmt: skip
"""The canonical name of each option that has aliases."""

_Plain = dict[str, tuple[str, Callable[[str], str]]]
_PLAIN: dict[str, _Plain] = {
    "": {
        "i": ("iifname", values.device),
        "o": ("oifname", values.device),
        "sport": ("{l4} sport", values.ports),
        "dport": ("{l4} dport", values.ports),
    },
    "addrtype": {
        "src-type": ("fib saddr type", values.names),
        "dst-type": ("fib daddr type", values.names),
    },
    "ah": {"ahspi": ("ah spi", values.numbers)},
    "cgroup": {"cgroup": ("meta cgroup", values.numbers)},
    "conntrack": {
        "ctproto": ("ct original protocol", values.protocol),
        "ctorigsrc": ("ct original {ip} saddr", values.addresses),
        "ctorigdst": ("ct original {ip} daddr", values.addresses),
        "ctreplsrc": ("ct reply {ip} saddr", values.addresses),
        "ctrepldst": ("ct reply {ip} daddr", values.addresses),
        "ctorigsrcport": ("ct original proto-src", values.ports),
        "ctorigdstport": ("ct original proto-dst", values.ports),
        "ctreplsrcport": ("ct reply proto-src", values.ports),
        "ctrepldstport": ("ct reply proto-dst", values.ports),
        "ctdir": ("ct direction", values.names),
    },
    "cpu": {"cpu": ("meta cpu", values.numbers)},
    "dscp": {"dscp": ("{ip} dscp", values.numbers), "dscp-class": ("{ip} dscp", values.names)},
    "ecn": {"ecn-ip-ect": ("{ip} ecn", values.numbers)},
    "esp": {"espspi": ("esp spi", values.numbers)},
    "helper": {"helper": ("ct helper", values.quoted)},
    "hl": {
        "hl-eq": ("ip6 hoplimit", values.numbers),
        "hl-lt": ("ip6 hoplimit <", values.numbers),
        "hl-gt": ("ip6 hoplimit >", values.numbers),
    },
    "iprange": {
        "src-range": ("{ip} saddr", values.addresses),
        "dst-range": ("{ip} daddr", values.addresses),
    },
    "length": {"length": ("meta length", values.numbers)},
    "mac": {"mac-source": ("ether saddr", values.mac)},
    "owner": {
        "uid-owner": ("meta skuid", values.names),
        "gid-owner": ("meta skgid", values.names),
    },
    "pkttype": {"pkt-type": ("meta pkttype", values.names)},
    "realm": {"realm": ("meta rtclassid", values.numbers)},
    "rt": {"rt-type": ("rt type", values.numbers), "rt-segsleft": ("rt seg-left", values.numbers)},
    "tcpmss": {"mss": ("tcp option maxseg size", values.numbers)},
    "ttl": {
        "ttl-eq": ("ip ttl", values.numbers),
        "ttl-lt": ("ip ttl <", values.numbers),
        "ttl-gt": ("ip ttl >", values.numbers),
    },
}
"""The options that translate to one comparison, by match. The key "" holds the options of the rule
itself and of its protocol.
"""
_OTHER = {
    "": "s d p f ports syn tcp-flags tcp-option icmp-type",
    **dict.fromkeys(("tcp", "udp", "sctp", "udplite", "icmp", "icmp6", "icmpv6", "multiport"), ""),
    "comment": "comment",
    "connbytes": "connbytes connbytes-dir connbytes-mode",
    "connlimit": "connlimit-above connlimit-upto connlimit-mask connlimit-saddr connlimit-daddr",
    "connmark": "mark",
    "conntrack": "ctstate ctstatus",
    "hashlimit": "hashlimit-upto hashlimit-above hashlimit-burst hashlimit-mode hashlimit-name "
    "hashlimit-srcmask hashlimit-dstmask hashlimit-htable-expire hashlimit-htable-size "
    "hashlimit-htable-max hashlimit-htable-gcinterval",
    "limit": "limit limit-burst",
    "mark": "mark",
    "policy": "dir pol reqid proto",
    "quota": "quota",
    "recent": "name set rcheck update remove seconds hitcount rsource rdest mask reap rttl",
    "rpfilter": "invert loose validmark",
    "set": "match-set",
    "socket": "transparent nowildcard",
    "state": "ctstate",
    "statistic": "mode probability every packet",
    "time": "timestart timestop weekdays datestart datestop kerneltz utc",
    "tos": "tos",
}
MATCHES = {m: {*_PLAIN.get(m, ()), *_OTHER.get(m, "").split()} for m in (*_PLAIN, *_OTHER)}

_SETTING: dict[str, _Plain] = {
    "CLASSIFY": {"set-class": ("meta priority set", values.names)},
    "DSCP": {
        "set-dscp": ("{ip} dscp set", values.numbers),
        "set-dscp-class": ("{ip} dscp set", values.names),
    },
    "HL": {"hl-set": ("ip6 hoplimit set", values.numbers)},
    "TCPMSS": {
        "set-mss": ("tcp option maxseg size set", values.numbers),
        "clamp-mss-to-pmtu": ("tcp option maxseg size set rt mtu", str),
    },
    "TEE": {"gateway": ("dup to", values.addresses)},
    "TOS": {"set-tos": ("{ip} dscp set", lambda tos: str(values.value_and_mask(tos)[0] >> 2))},
    "TTL": {"ttl-set": ("ip ttl set", values.numbers)},
}
_BARE = {
    "": "", "ACCEPT": "accept", "DROP": "drop", "RETURN": "return", "NOTRACK": "notrack",
    "TRACE": "meta nftrace set 1", "TARPIT": "drop",
}  # fmt: skip
_NAT_FLAGS = {"random": "random", "random-fully": "fully-random", "persistent": "persistent"}
_MARKING = "set-mark set-xmark and-mark or-mark xor-mark"
_TARGETS = {
    **dict.fromkeys(_BARE, ""),
    **{name: " ".join(options) for name, options in _SETTING.items()},
    **dict.fromkeys(("DNAT", "SNAT", "MASQUERADE", "REDIRECT"), f"to {' '.join(_NAT_FLAGS)}"),
    **dict.fromkeys(("DNPT", "SNPT"), "src-pfx dst-pfx"),
    "CONNMARK": f"{_MARKING} save-mark restore-mark mask nfmask ctmask",
    "CT": "notrack helper",
    "LOG": "log-prefix log-level log-tcp-sequence log-tcp-options log-ip-options log-uid",
    "MARK": _MARKING,
    "NETMAP": "to",
    "NFLOG": "nflog-prefix nflog-group nflog-range nflog-size nflog-threshold",
    "NFQUEUE": "queue-num queue-balance queue-bypass",
    "REJECT": "reject-with",
    "SET": "add-set del-set exist timeout",
    "SYNPROXY": "mss wscale timestamp sack-perm",
    "TPROXY": "on-port on-ip tproxy-mark",
}
_ALL = 0xFFFF_FFFF
_FIELDS = {"src": "saddr", "dst": "daddr"}


class UntranslatableError(Exception):
    """The error for a valid iptables rule that cannot be translated to nftables."""


@dataclass(slots=True)
class IptablesOption:
    """One option of an iptables rule, with its value and whether `!` negates it."""

    name: str
    value: str
    negated: bool

    @property
    def relation(self) -> str:
        """The nft comparison operator for this option: `!=` if negated, or else `==`."""
        return "!=" if self.negated else "=="


@dataclass(slots=True)
class IptablesExtension:
    """An iptables match (`-m`) or target (`-j`) with its options."""

    name: str
    options: dict[str, IptablesOption] = field(default_factory=dict)

    def get(self, name: str, default: str = "") -> str:
        """Return the value of an option, or `default` if it is absent."""
        return self.options[name].value if name in self.options else default

    def __contains__(self, name: str) -> bool:
        return name in self.options


def nft_name(name: str) -> str:
    """Convert a name to a valid nft identifier.

    A plain lowercase word gets a trailing underscore, because it might be an nft keyword.
    """
    name = re.sub(r"[^\w.-]", "_", name, flags=re.ASCII)
    name = name if name[:1].isalpha() else f"x_{name}"
    return f"{name}_" if re.fullmatch(r"[a-z0-9]+", name) else name


class ExtensionTranslator:
    """A translator of parsed iptables rules to nft rule text.

    It adds the sets and conntrack helpers that the rules need to the table.
    """

    def __init__(
        self,
        table: ImportedTable,
        sets: dict[str, NamedObject | None],
        every: list[IptablesExtension],
        report: ImportReport,
    ) -> None:
        self.report = report
        self._table = table
        self._sets = sets
        self._ip = table.family
        self._family = table.families[0]
        self._recent_tests = [e for e in every if e.name == "recent" and "set" not in e]
        self._filled = {e.get("add-set").partition(" ")[0] for e in every if e.name == "SET"}
        self._origin = NO_ORIGIN
        self._l4 = ""
        self._before: list[str] = []

    def rules(
        self, origin: RuleOrigin, matches: list[IptablesExtension], target: IptablesExtension
    ) -> list[str]:
        """Return the nft rules that together are equivalent to one iptables rule.

        Raises UntranslatableError for an unsupported rule, and ValueError or LookupError for an
        invalid one.
        """
        for match in matches:
            _require_supported(f"-m {match.name}" if match.name else "the option", match, MATCHES)
        if " " not in target.name:
            _require_supported(
                f"-j {target.name}", target, {t: set(o.split()) for t, o in _TARGETS.items()}
            )
        self._l4 = values.protocol(matches[0].get("p", "all"))
        self._origin = origin
        rules: list[tuple[str, ...]] = []
        choices: list[list[str]] = []
        for match in matches:
            self._before = []
            found = [self._translate_option(match, option) for option in match.options.values()]
            found.append([self._translate_match(match)])
            rules += product(*choices, self._before)
            choices += found
        if target.name or not rules:
            rules += product(*choices, ["counter"], [self._translate_target(target)])
        return [" ".join(filter(None, rule)) for rule in rules]

    def _translate_option(self, match: IptablesExtension, option: IptablesOption) -> list[str]:
        """Translate one match option to mutually exclusive nft conditions, of which one must
        hold.
        """
        value = option.value
        is_not = "!= " if option.negated else ""
        l4 = self._l4
        if option.name in ("sport", "dport", "ports") and l4 not in values.WITH_PORTS:
            raise ValueError("ports need -p tcp or -p udp")
        if plain := _PLAIN.get(match.name, {}).get(option.name):
            return [f"{plain[0].format(ip=self._ip, l4=l4)} {is_not}{plain[1](value)}"]
        match option.name:
            case "s" | "d":
                return [
                    f"{self._ip} {option.name}addr {values.hosts(value, is_not, self._family)}"
                ]
            case "p" if l4 != "0":
                return [f"meta l4proto {is_not}{l4}"]
            case "f":
                return [f"ip frag-off & 0x1fff {'==' if is_not else '!='} 0"]
            case "ports":
                ports = values.ports(value)
                other = f"{l4} dport != {ports} {l4} sport {is_not}{ports}"
                return [other] if is_not else [f"{l4} dport {ports}", other]
            case "syn" | "tcp-flags":
                mask, wanted = map(values.tcp_flags, (value or "FIN,SYN,RST,ACK SYN").split())
                return [f"tcp flags & ({mask}) {option.relation} {wanted}"]
            case "tcp-option":
                return [f"tcp option {int(value)} {'missing' if is_not else 'exists'}"]
            case "icmp-type":
                return values.icmp(value, self._family, negated=option.negated)
            case "ctstate":
                return values.states(value, negated=option.negated)
            case "ctstatus":
                return [f"ct status {'! ' if is_not else ''}{value.lower().replace('_', '-')}"]
            case "mark":
                bits, kept = values.value_and_mask(value)
                key = "ct mark" if match.name == "connmark" else "meta mark"
                key += "" if kept == _ALL else f" & {kept:#x}"
                return [f"{key} {option.relation} {bits:#x}"]
            case "tos":
                bits, kept = values.value_and_mask(value)
                shift = 0 if self._family == 4 else 4
                return [
                    f"@nh,0,16 & {(kept & 0xFF) << shift:#x} {option.relation} {bits << shift:#x}"
                ]
            case "match-set":
                key, name = self._ipset(value)
                return [f"{key} {is_not}@{name}"]
            case "quota":
                return [f"quota {'over ' if is_not else ''}{int(value)} bytes"]
            case "weekdays":
                return [f"meta day {is_not}{values.weekdays(value)}"]
        if is_not and option.name not in ("connlimit-above", "connlimit-upto", "rcheck", "update"):
            raise UntranslatableError(f"`! --{option.name}` is not translated")
        return [""]

    def _translate_match(self, match: IptablesExtension) -> str:
        """Translate a match whose options only have a meaning together, such as `limit`.

        Return an empty string for any other match.
        """
        get = match.get
        for name in {"rttl", "proto"} & match.options.keys() if "reqid" not in match else ():
            self.report.add(self._origin, "differs", f"the imported rule ignores --{name}")
        match match.name:
            case "limit":
                return values.limit(get("limit", "3/hour"), get("limit-burst", "5"))
            case "hashlimit":
                return self._hashlimit(match)
            case "connlimit":
                option = match.options.get("connlimit-above") or match.options["connlimit-upto"]
                over = "over " if (option.name == "connlimit-above") != option.negated else ""
                key = self._address("connlimit-daddr" in match, get("connlimit-mask"))
                name = self._declare_set(
                    unique_nft_name("connections_", self._table.named), "flags dynamic"
                )
                return f"add @{name} {{ {key} ct count {over}{int(option.value)} }}"
            case "recent":
                return self._recent(match)
            case "connbytes":
                low, _, high = get("connbytes").partition(":")
                way = {"both": "", "original": "original ", "reply": "reply "}[
                    get("connbytes-dir")
                ]
                span = f"{int(low or 0)}-{int(high)}" if high else f">= {int(low)}"
                return f"ct {way}{values.names(get('connbytes-mode'))} {span}"
            case "policy" if "reqid" in match:
                return f"ipsec {values.names(get('dir'))} reqid {int(get('reqid'))}"
            case "policy":
                key = "meta ipsec" if get("dir") == "in" else "rt ipsec"
                return f"{key} {'missing' if get('pol') == 'none' else 'exists'}"
            case "rpfilter":
                keys = " . mark" if "validmark" in match else ""
                if "loose" not in match:
                    keys += " . iif"
                return f"fib saddr{keys} oif {'missing' if 'invert' in match else 'exists'}"
            case "socket":
                key = "socket wildcard <= 1" if "nowildcard" in match else "socket wildcard 0"
                return f"{key} socket transparent 1" if "transparent" in match else key
            case "statistic" if get("mode") == "nth":
                return f"numgen inc mod {int(get('every'))} == {int(get('packet', '0'))}"
            case "statistic":
                return f"numgen random mod 1000000 < {round(float(get('probability')) * 1e6)}"
            case "time":
                self.report.add(self._origin, "differs", "nft's hours are local time, not UTC")
                return values.times(*map(get, ("timestart", "timestop", "datestart", "datestop")))
        return ""

    def _address(self, of_destination: bool, mask: str) -> str:
        """Return the nft expression for the source or destination address, masked if necessary."""
        key = f"{self._ip} {'daddr' if of_destination else 'saddr'}"
        return key + values.and_mask(mask, self._family)

    def _declare_set(self, name: str, *lines: str, of: str = "") -> str:
        """Declare a set in the table unless it exists, and return its nft name."""
        lines = (f"type {of or f'ipv{self._family}_addr'}", "size 65535", *lines)
        self._table.named.setdefault(nft_name(name), NamedObject("set", list(lines)))
        return nft_name(name)

    def _ipset(self, value: str) -> tuple[str, str]:
        """Declare the set for an ipset reference, and return the lookup key and the set's name."""
        name, way = value.split()
        empty = NamedObject("set", [f"type ipv{self._family}_addr", "flags interval"])
        named = self._sets.get(name, empty)
        if named is None or way not in _FIELDS:
            raise UntranslatableError(f"ipset {name} has more than addresses or ports")
        if name not in self._sets:
            why = f"ipset {name} is empty here: also pass a file with the output of `ipset save`"
            self.report.add(self._origin, "more open", why)
        if name in self._filled:
            if any("/" in element for element in (*named.elements, *named.expiring)):
                raise UntranslatableError(f"ipset {name} has networks, and rules add to it")
            named.lines[1:] = ["size 65535", "flags dynamic,timeout"]
            if not named.timeout_s:
                self.report.add(
                    self._origin, "differs", f"entries of {name} expire only by --timeout"
                )
        self._table.named.setdefault(nft_name(name), named)
        if "inet_service" in named.lines[0]:
            return f"meta l4proto {{ tcp, udp }} th {way[0]}port", nft_name(name)
        return f"{self._ip} {_FIELDS[way]}", nft_name(name)

    def _hashlimit(self, match: IptablesExtension) -> str:
        """Translate `-m hashlimit` to a rate limit, kept per key in a dynamic set if it has a
        mode.
        """
        rate = match.get("hashlimit-above") or match.get("hashlimit-upto")
        if "b" in rate:
            raise UntranslatableError("hashlimit by bytes is not translated")
        limit = values.limit(rate, match.get("hashlimit-burst", "5"))
        limit = limit.replace("rate", "rate over") if "hashlimit-above" in match else limit
        keys = {
            self._address(mode == "dstip", match.get(f"hashlimit-{mode[:3]}mask"))
            if mode.endswith("ip")
            else f"th {mode[0]}port": f"ipv{self._family}_addr" if "ip" in mode else "inet_service"
            for mode in filter(None, match.get("hashlimit-mode").split(","))
        }
        if not keys:
            return limit
        life_ms = int(match.get("hashlimit-htable-expire") or values.rate(rate)[2] * 1000)
        name = f"hashlimit_{match.get('hashlimit-name')}"
        lines = "flags dynamic,timeout", f"timeout {max(1, life_ms // 1000)}s"
        name = self._declare_set(name, *lines, of=" . ".join(keys.values()))
        return f"update @{name} {{ {' . '.join(keys)} {limit} }}"

    def _recent(self, match: IptablesExtension) -> str:
        """Translate `-m recent` to lookups and updates of dynamic sets.

        nftables keeps no packet timestamps. Each combination of --seconds and --hitcount therefore
        gets a set of the addresses that meet it, and a token bucket counts the hits.
        """
        name = match.get("name", "DEFAULT")
        key = self._address("rdest" in match, match.get("mask"))

        def result_set(test: IptablesExtension, suffix: str = "") -> str:
            """Declare the set for one combination of --seconds and --hitcount, and return its
            name.
            """
            seconds = int(test.get("seconds", "0"))
            hits = int(test.get("hitcount", "1"))
            lines = ["flags dynamic,timeout", *([f"timeout {seconds}s"] if seconds else [])]
            return self._declare_set(f"recent_{name}_{hits}_in_{seconds}s{suffix}", *lines)

        asked = {result_set(e): e for e in self._recent_tests if e.get("name", "DEFAULT") == name}
        if "remove" in match:
            gone = " ".join(f"delete @{yes} {{ {key} }}" for yes in asked)
            return f"{key} @{result_set(match)} {gone}"
        if "set" not in match:
            option = match.options.get("update") or match.options["rcheck"]
            again = f" update @{result_set(match)} {{ {key} }}" if "update" in match else ""
            return (
                f"{key} != @{result_set(match)}"
                if option.negated
                else f"{key} @{result_set(match)}{again}"
            )
        for yes, test in asked.items():
            counted = ""
            free = int(test.get("hitcount", "1")) - 1
            if free > 0:
                a_day = max(1, free * 86_400 // int(test.get("seconds", "86400")))
                limit = f"limit rate over {a_day}/day burst {free} packets"
                counted = f"update @{result_set(test, '_hits')} {{ {key} {limit} }} "
                why = "a token bucket counts the hits: same burst and mean rate, but no window"
                self.report.add(self._origin, "differs", why)
            self._before.append(f"{counted}update @{yes} {{ {key} }}")
        return ""

    def _translate_target(self, target: IptablesExtension) -> str:
        """Translate an iptables target to an nft statement or verdict."""
        name = target.name
        get = target.get
        if name in _BARE or " " in name:
            return _BARE.get(name, name)
        if name in _SETTING:
            (option,) = target.options.values()
            words, spell = _SETTING[name][option.name]
            return f"{words.format(ip=self._ip)} {spell(option.value)}".strip()
        match name:
            case "DNAT" | "SNAT" | "MASQUERADE" | "REDIRECT":
                if "/" in get("to"):
                    raise UntranslatableError("nft cannot shift a port range")
                destination = values.endpoint(
                    get("to") if name.endswith("NAT") else f":{get('to')}"
                )
                flags = ",".join(new for old, new in _NAT_FLAGS.items() if old in target)
                return " ".join(
                    filter(None, (name.lower(), get("to") and f"to {destination}", flags))
                )
            case "NETMAP":  # The chain decides later whether this is SNAT or DNAT.
                return f"dnat {self._ip} prefix to {values.addresses(get('to'))}"
            case "DNPT" | "SNPT":
                return _translate_npt_target(target)
            case "REJECT":
                return values.reject(get("reject-with"), self._family)
            case "LOG" | "NFLOG":
                prefix = get(f"{name.lower()}-prefix")
                statement = f"log prefix {values.quoted(prefix)}" if prefix else "log"
                if name == "NFLOG":
                    return f"{statement} group {int(get('nflog-group', '0'))}"
                return f"{statement} level {values.level(get('log-level', '4'))}"
            case "MARK" | "CONNMARK":
                return _translate_mark_target(target)
            case "CT" if "helper" in target:
                helper = nft_name(f"{get('helper')}_{self._l4}")
                kind = f"type {values.quoted(get('helper'))} protocol {self._l4}"
                self._table.named[helper] = NamedObject("ct helper", [kind])
                return f'ct helper set "{helper}"'
            case "CT":
                return "notrack" if "notrack" in target else ""
            case "SET":
                key, named = self._ipset(get("add-set") or get("del-set"))
                usual_s = self._table.named[named].timeout_s if "add-set" in target else None
                life_s = int(get("timeout")) if "timeout" in target else usual_s
                life = f" timeout {life_s}s" if life_s else ""
                return (
                    f"{'update' if 'add-set' in target else 'delete'} @{named} {{ {key}{life} }}"
                )
            case "NFQUEUE":
                numbers = values.numbers(get("queue-balance") or get("queue-num", "0"))
                return f"queue num {numbers}" + (" bypass" if "queue-bypass" in target else "")
            case "SYNPROXY":
                flags = "".join(
                    f" {flag}" for flag in ("timestamp", "sack-perm") if flag in target
                )
                mss = int(get("mss", "536"))
                scale = int(get("wscale", "0"))
                return f"synproxy mss {mss} wscale {scale}{flags}"
        address = "" if get("on-ip") in ("0.0.0.0", "::") else get("on-ip")
        destination = values.endpoint(
            f"{f'[{address}]' if ':' in address else address}:{get('on-port')}"
        )
        mark = _set_mark("meta mark", *values.value_and_mask(get("tproxy-mark", "0/0")))
        return f"tproxy to {destination} {mark} accept"


def _translate_npt_target(target: IptablesExtension) -> str:
    """Translate SNPT or DNPT to the placeholder that the module `nptv6` extracts."""
    if "src-pfx" not in target or "dst-pfx" not in target:
        raise UntranslatableError(f"-j {target.name} needs --src-pfx and --dst-pfx")
    old = IPv6Network(target.get("src-pfx"))
    new = IPv6Network(target.get("dst-pfx"))
    # RFC 6296, section 3.1: the shorter prefix is extended with zeros.
    length = max(old.prefixlen, new.prefixlen)
    verb = "snat" if target.name == "SNPT" else "dnat"
    return f"{verb} npt {old[0]}/{length} {new[0]}/{length}"


def _require_supported(
    what: str, extension: IptablesExtension, known: dict[str, set[str]]
) -> None:
    """Raise UntranslatableError if the extension or one of its options is not in `known`."""
    if extension.name not in known:
        raise UntranslatableError(f"{what} is not translated")
    if others := sorted(extension.options.keys() - known[extension.name]):
        raise UntranslatableError(f"{what} --{nft_value_or_set(others)} is not translated")


def _set_mark(key: str, bits: int, cleared: int) -> str:
    """Return the nft statement that clears the bits `cleared` of a mark and XORs it with
    `bits`.
    """
    kept = "" if cleared == _ALL else f"{key} & {_ALL & ~cleared:#x} ^ "
    return f"{key} set {kept}{bits:#x}"


def _translate_mark_target(target: IptablesExtension) -> str:
    """Translate a MARK or CONNMARK target to an nft statement."""
    if "save-mark" in target or "restore-mark" in target:
        masks = {
            int(target.get(k) or target.get("mask", hex(_ALL)), 0) for k in ("nfmask", "ctmask")
        }
        if len(masks) > 1:
            raise UntranslatableError("--nfmask and --ctmask differ")
        destination, source = (
            ("ct mark", "meta mark") if "save-mark" in target else ("meta mark", "ct mark")
        )
        mask = masks.pop()
        some = f"{destination} & {_ALL & ~mask:#x} | {source} & {mask:#x}"
        return f"{destination} set {source if mask == _ALL else some}"
    (option,) = target.options.values()
    bits, mask = values.value_and_mask(option.value)
    change = {
        "set-xmark": (bits, mask),
        "set-mark": (bits, mask | bits),
        "and-mark": (0, _ALL & ~bits),
        "or-mark": (bits, bits),
        "xor-mark": (bits, 0),
    }
    return _set_mark("meta mark" if target.name == "MARK" else "ct mark", *change[option.name])
