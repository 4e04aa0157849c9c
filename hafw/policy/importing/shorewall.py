"""A simple shorewall setup as rules of iptables, by shorewall's manual pages.

Simple: zones are whole devices, and all is said in `policy`, `rules`, `blrules`, `masq` or `snat`.
Anything else that bears on packets is refused, for there is a sure way: iptables-save.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path

from hafw.policy.file.services import BUILT_IN
from hafw.policy.importing.iptables import read_commands
from hafw.policy.importing.report import WHOLE, Origin, Report
from hafw.policy.importing.ruleset import Named, Table
from hafw.policy.importing.shorewall_files import Folder, too_hard

MACROS = Path("/usr/share/shorewall")
MACROS_DEEP_MAX = 5

_HARD_FILES = (
    "hosts", "nat", "netmap", "tunnels", "maclist", "blacklist", "providers", "mangle", "tcrules",
    "notrack", "arprules",
)  # fmt: skip
_SCRIPTS = ("compile", "init", "initdone", "start", "started", "refreshed")
_USUAL = {
    "https": [("tcp", "443")], "web": [("tcp", "80,443")], "submission": [("tcp", "587")],
    "rdp": [("tcp", "3389")], "ping": [("icmp", "echo-request")], "smtps": [("tcp", "465")],
    **{
        name: [(protocol, str(ports[0])) for protocol, ports in BUILT_IN[name].items()]
        for name in (
            "bgp", "dns", "ftp", "http", "imap", "imaps", "ldap", "ldaps", "mysql", "ntp",
            "openvpn", "pop3", "pop3s", "postgresql", "smtp", "ssh", "telnet", "tftp",
        )
    },
}  # fmt: skip
"""Macros that need no file."""
_VERDICTS = ("ACCEPT", "DROP", "REJECT")


def read_shorewall(path: Path, sets: dict[str, Named | None], report: Report) -> list[Table]:
    """Raises ConfigError."""
    if not (path / "zones").exists():
        raise Origin(str(path)).error("is no folder of shorewall: it has no file `zones`")
    folder = Folder(path)
    for name in _HARD_FILES:
        for origin in folder.lines(name):
            raise too_hard(origin, f"the file {name}")
    for name in ("zones", "interfaces", "policy"):
        if not any(folder.lines(name)):
            raise Origin(str(path / name)).error(
                "is missing or has no entries, and shorewall does not start without them",
                "copy the whole directory again",
            )
    _report_unread(folder, report)
    setup = _Setup(folder, report)
    why = (
        "shorewall's helpers, scripts, default actions and options of interfaces (but dhcp and "
        "routeback) are not read: see `helpers` for FTP and SIP"
    )
    report.add(WHOLE, "differs", why)
    why = (
        "a device in no zone meets the policy for `all`, as in shorewall; but answers "
        "pass there, and one that cluster.yaml lacks may get a drop for a reject"
    )
    report.add(WHOLE, "differs", why)
    return read_commands(setup.commands(), setup.family, sets, report)


def _report_unread(folder: Folder, report: Report) -> None:
    """Report what may have refused packets on the old router and is not in the policy."""
    rules = folder.path / "rules"
    if not rules.exists() or not rules.stat().st_size:
        why = f"{rules} is missing or empty: if there are no rules, write a comment into it"
        report.add(WHOLE, "more open", why)
    for name in _SCRIPTS:
        for origin in folder.lines(name):
            if re.search(
                r"(?i)ip6?tables|\b(nft|add_rule|insert_rule|drop|reject)\b", origin.text
            ):
                why = (
                    "scripts are not run: import what `iptables-save` prints while shorewall runs"
                )
                report.add(origin, "more open", why)
    if folder.variables.get("IP_FORWARDING", "").lower() in ("off", "no"):
        report.add(WHOLE, "more open", "IP_FORWARDING is off, but a gateway of hafw forwards")


class _Setup:
    def __init__(self, folder: Folder, report: Report) -> None:
        self._folder, self._report = folder, report
        self._at = WHOLE
        self._lines: dict[str, list[tuple[Origin, str]]] = {"filter": [], "nat": []}
        self._zones: dict[str, list[str]] = {}
        """Their devices; the firewall's is ""."""
        self._devices: dict[str, str] = {}
        self.family = 6 if (folder.path / "shorewall6.conf").exists() else 4
        for origin, (name, kind) in folder.rows("zones", 2):
            if ":" in name or kind not in ("firewall", "ipv4", "ipv6", "ip", ""):
                raise too_hard(origin, "such a zone")
            self._zones[name] = [""] * (kind == "firewall")
            self.family = 6 if kind == "ipv6" else self.family
            if kind == "firewall":
                folder.variables["FW"] = name

    def _last(self, chain: str) -> list[str]:
        """Verdict and level for a device in no zone, as shorewall 5.2.8 was seen to treat it."""
        own = {"all", self._folder.variables.get("FW")}
        sources, destinations = (own if chain == c else {"all"} for c in ("OUTPUT", "INPUT"))
        rows = (row for _, row in self._folder.rows("policy", 4))
        found = (row[2:] for row in rows if row[0] in sources and row[1] in destinations)
        return next(found, ["DROP" if chain == "INPUT" else "REJECT", "info"])

    def commands(self) -> Iterator[tuple[Origin, str]]:
        folder = self._folder
        if folder.is_on("CLAMPMSS"):
            self._add("-A FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --clamp-mss-to-pmtu")
        for chain in ("INPUT", "FORWARD", "OUTPUT"):
            self._add(f"-P {chain} DROP")
            self._add(f"-A {chain} -m state --state ESTABLISHED,RELATED -j ACCEPT")
        self._add("-A INPUT -i lo -j ACCEPT")
        self._add("-A OUTPUT -o lo -j ACCEPT")
        interfaces = list(folder.rows("interfaces", 4))
        for self._at, (zone, name, *options) in interfaces:
            alone = sum(row[0] == zone for _, row in interfaces) == 1
            self._interface(zone, name, ",".join(options).split(","), alone=alone)
        is_open = any(self._last(chain)[0] == "ACCEPT" for chain in ("INPUT", "FORWARD"))
        for zone in (zone for zone, devices in self._zones.items() if not devices):
            why = f"zone {zone} has no interface, so its rules and policies are left out"
            self._report.add(WHOLE, "more open" if is_open else "differs", why)
        for self._at, columns in (*folder.rows("blrules", 8), *folder.rows("rules", 8)):
            self._rule(columns, 0)
        self._policies()
        masq = [
            (origin, [f"SNAT({to})" if to else "MASQUERADE", source, way, *more])
            for origin, (way, source, to, *more) in folder.rows("masq", 5)
        ]
        for self._at, columns in masq or folder.rows("snat", 5):
            self._snat(*columns)
        for table, lines in self._lines.items():
            yield from ((WHOLE, f"*{table}"), *lines, (WHOLE, "COMMIT"))

    def _add(self, text: str, table: str = "filter") -> None:
        self._lines[table].append((self._at, text))

    def _interface(self, zone: str, name: str, options: list[str], *, alone: bool) -> None:
        if (
            zone not in self._zones
            or ":" in name
            or any(o.startswith(("nets", "maclist", "sfilter")) for o in options)
        ):
            raise too_hard(self._at, "an interface that is not one zone's as a whole")
        device = next((o[9:] for o in options if o.startswith("physical=")), name)
        self._devices[name] = self._devices[device] = device
        self._zones[zone].append(device)
        if "dhcp" in options:
            ports = "67:68" if self.family == 4 else "546:547"
            self._add(f"-A INPUT -i {device} -p udp --dport {ports} -j ACCEPT")
            self._add(f"-A OUTPUT -o {device} -p udp --dport {ports} -j ACCEPT")
        if not {"routeback", "routeback=1", "bridge"} & set(options) and "+" not in device:
            asked = {"routefilter", "routefilter=1", "rpfilter"} & set(options)
            is_filtered = asked or self._folder.is_on("ROUTE_FILTER")
            verdict = self._last("FORWARD")[0] if is_filtered else "DROP"
            if alone or not is_filtered:  # Else it is traffic within its zone.
                self._add(f"-A FORWARD -i {device} -o {device} -j {verdict}")

    def _named(self, text: str) -> list[str]:
        """Zones."""
        names, _, but = text.partition("!")
        found = names.split(",")
        if re.fullmatch(r"(all|any)[+-]*", names):
            found = [
                z for z, devices in self._zones.items() if devices != [""] or "-" not in names
            ]
        if unknown := set(found) - {*self._zones, "none"}:
            raise self._at.error(f"there is no zone {min(unknown)}")
        return [zone for zone in found if zone not in ("none", *but.split(","))]

    def _ways(self, source: str, destination: str) -> Iterator[str]:
        """Chain and devices. `all` leaves out a zone's own traffic, unless it has a +."""
        both = f"{source} {destination}"
        is_wide = re.search(r"\b(all|any)\b|,", both) and "+" not in both
        for one, other in product(self._named(source), self._named(destination)):
            for came, goes in product(self._zones[one], self._zones[other]):
                if (came or goes) and not (is_wide and one == other):
                    chain = "FORWARD" if came and goes else "INPUT" if came else "OUTPUT"
                    yield f"-A {chain} {came and f'-i {came}'} {goes and f'-o {goes}'}"

    def _hosts(self, text: str, end: str) -> list[str]:
        """Conditions of which one must hold. `end` is src or dst."""

        def one(host: str, is_not: str = "") -> str:
            if host[0] == "+":
                return f"-m set {is_not} --match-set {host[1:]} {end}"
            if host[0] == "~":
                return f"-m mac {is_not} --mac-source {host[1:].replace('-', ':')}"
            if host in self._devices:
                return f"{is_not} {'-i' if end == 'src' else '-o'} {self._devices[host]}"
            if host[0] == "&" and host[1:] in self._devices:
                host = f"&{self._devices[host[1:]]}"
            elif not re.fullmatch(r"[\da-fA-F.:/-]+", host):
                raise too_hard(self._at, host)
            return f"-m iprange {is_not} --{end}-range {host}"

        only, _, but = re.sub(r"[][<>]", "", text).partition("!")
        others = " ".join(one(host, "!") for host in but.split(",") if host)
        return [f"{host and one(host)} {others}" for host in only.split(",")]

    def _services(self, protocols: str, ports: str, source_ports: str = "") -> Iterator[str]:
        for protocol in protocols.lower().split(","):
            if protocol in ("icmp", "1", "ipv6-icmp", "icmpv6", "58"):
                name = "icmp" if self.family == 4 else "icmpv6"
                yield from (f"-p {name} --icmp-type {kind or 'any'}" for kind in ports.split(","))
                continue
            given = {"-p": protocol, "--dport": ports, "--sport": source_ports}
            text = " ".join(f"{key} {value}" for key, value in given.items() if value)
            yield re.sub(r"(?<=\d)-(?=\d)", ":", text).replace("!", "! ")

    def _judge(self, conditions: str, verdict: str, level: str) -> None:
        level = level.partition(":")[0].rstrip("!")
        if level.startswith(("NFLOG", "ULOG")):
            group = re.search(r"\d+", level)
            self._add(f"{conditions} -j NFLOG --nflog-group {group[0] if group else 0}")
        elif level not in ("", "none"):
            self._add(f'{conditions} -j LOG --log-level {level} --log-prefix "{verdict} "')
        if verdict != "LOG":
            self._add(f"{conditions} -j {verdict}")

    def _rule(self, columns: list[str], depth: int) -> None:
        action, source, destination, protocol, ports, source_ports, asked, rate = columns
        found = re.fullmatch(r"([\w-]+)!?(?:[(/]([\w:-]+)\)?)?(?::(.*))?", action)
        if not found or depth > MACROS_DEEP_MAX:
            raise too_hard(self._at, action)
        name, parameter, level = found.groups(default="")
        if (name, parameter) in (("Invalid", "DROP"), ("NotSyn", "DROP"), ("dropInvalid", "")):
            self._report.add(self._at, "not needed", "hafw forwards nothing invalid")
        elif name == "AllowICMPs" and parameter in ("", "ACCEPT"):
            self._report.add(self._at, "not needed", "ICMP errors and neighbour discovery pass")
        elif name in ("DNAT", "DNAT-", "REDIRECT", "REDIRECT-"):
            self._translate(name, level, columns)
        elif name not in (*_VERDICTS, "LOG"):
            for row in self._macro(name):
                self._rule(_merged(row, columns, parameter, level), depth + 1)
        else:
            (came, _, sources), (goes, _, hosts) = (
                source.partition(":"),
                destination.partition(":"),
            )
            original = asked and f"-m conntrack --ctorigdst {asked.replace('!', '! ')}"
            for parts in product(
                self._ways(came, goes),
                self._hosts(sources, "src"),
                self._hosts(hosts, "dst"),
                self._services(protocol, ports, source_ports),
            ):
                self._judge(" ".join([*parts, original, self._limit(rate)]), name, level)

    def _limit(self, rate: str) -> str:
        found = re.fullmatch(r"(?:([sd]):(?:(\w*):)?)?(\d+/\w+)(?::(\d+))?", rate)
        if not found:
            if rate:
                raise too_hard(self._at, rate)
            return ""
        mode = {"s": "--hashlimit-mode srcip", "d": "--hashlimit-mode dstip"}.get(found[1], "")
        return (
            f"-m hashlimit --hashlimit {found[3]} --hashlimit-burst {found[4] or 5} {mode} "
            f"--hashlimit-name {found[2] or len(self._lines['filter'])}"
        )

    def _macro(self, name: str) -> list[list[str]]:
        shared = [Path(f"{MACROS}6")] * (self.family == 6) + [MACROS]
        for folder in (self._folder.path, *shared):
            if (file := folder.absolute() / f"macro.{name}").exists():
                return [row for _, row in self._folder.rows(file, 8)]
        if name.lower() not in _USUAL:
            hint = f"copy {MACROS}/macro.{name} beside it, or import what `iptables-save` prints"
            raise self._at.error(f"{name} is no action or macro that is known here", hint)
        return [["PARAM", "", "", *pair, "", "", ""] for pair in _USUAL[name.lower()]]

    def _translate(self, action: str, level: str, columns: list[str]) -> None:
        _, source, destination, protocol, ports, source_ports, asked, rate = columns
        came, _, sources = source.partition(":")
        if action.startswith("REDIRECT"):
            destination = f"{self._folder.variables.get('FW')}::{destination.rpartition(':')[2]}"
        found = re.fullmatch(r"(\w*):(\[.*\]|[\d.-]*)(?::([\d-]*))?", destination)
        if not found or (not asked and self._folder.is_on("DETECT_DNAT_IPADDRS")):
            raise too_hard(self._at, f"such a target ({destination})")
        zone, host, port = found.groups(default="")
        target = f"DNAT --to {host}{port and f':{port}'}"
        target = target if action.startswith("DNAT") else f"REDIRECT {port and f'--to {port}'}"
        is_wide = re.search(r"\b(all|any)\b|,", came) and "+" not in came
        devices = [
            d for z in self._named(came) for d in self._zones[z] if z != zone or not is_wide
        ]
        for parts in product(
            [f"-A PREROUTING -i {device}" if device else "-A OUTPUT" for device in devices],
            self._hosts(sources, "src"),
            self._hosts(asked, "dst"),
            self._services(protocol, ports, source_ports),
        ):
            self._add(f"{' '.join(parts)} {self._limit(rate)} -j {target}", "nat")
        for parts in () if action.endswith("-") else product(
            self._ways(came, zone),
            self._hosts(sources, "src"),
            self._hosts(host, "dst"),
            self._services(protocol, port or ports, source_ports),
        ):  # fmt: skip
            is_all = not (asked or rate) and port in ("", ports)
            self._judge(
                " ".join(parts) + " -m conntrack --ctstate DNAT" * (not is_all), "ACCEPT", level
            )

    def _policies(self) -> None:
        """Within a zone all is accepted, unless a policy speaks of just that."""
        for origin, (source, destination, verdict, level) in self._folder.rows("policy", 4):
            self._at = origin
            if verdict not in (*_VERDICTS, "NONE"):
                raise too_hard(self._at, f"the policy {verdict}")
            for way in self._ways(source, destination):
                self._judge(way, verdict.replace("NONE", "DROP"), level)
        self._at = WHOLE
        for zone in self._zones:
            for way in self._ways(zone, zone):
                self._judge(way, "ACCEPT", "")
        for chain in ("INPUT", "FORWARD", "OUTPUT"):
            self._judge(f"-A {chain}", *self._last(chain))

    def _snat(self, action: str, source: str, destination: str, protocol: str, ports: str) -> None:
        found = re.fullmatch(r"MASQUERADE|CONTINUE|SNAT\((NONAT|detect|[][\da-f.:-]+)\)", action)
        names, _, hosts = re.sub(r"^([^:]+):\d*(?=:|$)", r"\1", destination).partition(":")
        patterns = tuple(name[:-1] for name in self._devices.values() if name.endswith("+"))
        devices = {n: n for n in names.split(",") if n.startswith(patterns)} | self._devices
        if not found or not set(names.split(",")) <= set(devices):
            raise too_hard(self._at, f"{action} by {names}")
        said = found[1] or action
        targets = {"CONTINUE": "ACCEPT", "NONAT": "ACCEPT", "detect": "MASQUERADE"}
        target = targets.get(said, f"SNAT --to {said}" if found[1] else said)
        for parts in product(
            [f"-A POSTROUTING -o {devices[name]}" for name in names.split(",")],
            self._hosts(source, "src"),
            self._hosts(hosts, "dst"),
            self._services(protocol, ports),
        ):
            self._add(f"{' '.join(parts)} -j {target}", "nat")


def _merged(row: list[str], call: list[str], parameter: str, level: str) -> list[str]:
    """A row of a macro with the columns of the rule that names it."""
    action = (
        row[0].replace("PARAM", parameter)
        if row[0].isupper() or "(" in row[0]
        else f"{row[0]}({parameter})"
    )
    ends = []
    for own, given in zip(row[1:3], call[1:3], strict=True):
        word, _, hosts = own.partition(":")
        end = {"SOURCE": call[1], "DEST": call[2], "": given}.get(word)
        ends.append(f"{given}:{own}" if end is None else f"{end}:{hosts}" if hosts else end)
    rest = [given or own for own, given in zip(row[3:], call[3:], strict=True)]
    return [f"{action}:{level}" if level else action, *ends, *rest]
