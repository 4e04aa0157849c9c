"""Translation of a simple Shorewall configuration to iptables rules, per Shorewall's manual pages.

In a simple configuration, zones are whole interfaces and all rules are in `policy`, `rules`,
`blrules`, `masq` or `snat`. Anything else that affects packets is refused, because the output of
iptables-save can always be imported instead.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path

from hafw.base.errors import ConfigError
from hafw.config.text_file import read_text
from hafw.policy.schema.services import BUILT_IN
from hafw.tools.migrate.firewall.iptables import read_commands
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportReport, RuleOrigin, numbered_lines
from hafw.tools.migrate.firewall.ruleset import ImportedTable, NamedObject

MACROS = Path("/usr/share/shorewall")
MACROS_DEEP_MAX = 5
INCLUDES_DEEP_MAX = 4

Row = tuple[RuleOrigin, list[str]]

_UNSUPPORTED_FILES = (
    "hosts", "nat", "netmap", "tunnels", "maclist", "blacklist", "providers", "mangle", "tcrules",
    "notrack", "arprules",
)  # fmt: skip
_SCRIPTS = ("compile", "init", "initdone", "start", "started", "refreshed")
_BUILT_IN_MACROS = {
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
"""Common macros that are known without their macro file."""
_VERDICTS = ("ACCEPT", "DROP", "REJECT")


def unsupported_feature(origin: RuleOrigin, what: str) -> ConfigError:
    """Return the error for a Shorewall feature that the importer does not support."""
    hint = "import what `iptables-save` prints while shorewall runs"
    return origin.error(f"{what} is not supported by the shorewall importer", hint)


class ShorewallDirectory:
    """A Shorewall configuration directory, whose files can be read as lines or as table rows.

    The files may contain shell and Perl code. None of it is run, and what depends on it is
    refused.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.variables: dict[str, str] = {}
        for name in ("params", "shorewall.conf", "shorewall6.conf"):
            for origin in self.lines(name):
                found = re.fullmatch(r"(?:export )?(\w+)=(.*)", origin.text)
                if not found:
                    raise unsupported_feature(origin, "a shell command")
                self.variables[found[1]] = self._substitute(found[2].strip("\"'"))

    def is_on(self, option: str) -> bool:
        """Return True if a shorewall.conf option is set to Yes or On."""
        return self.variables.get(option, "").lower() in ("yes", "on")

    def _substitute(self, text: str) -> str:
        """Replace `$NAME` and `${NAME}` with their values, leaving unknown variables as they
        are.
        """
        return re.sub(
            r"\$\{(\w+)\}|\$(\w+)", lambda f: self.variables.get(f[1] or f[2], f[0]), text
        )

    def lines(self, name: str | Path, depth: int = 0) -> Iterator[RuleOrigin]:
        """Yield a file's logical lines, without comments and with includes resolved.

        A missing file has no lines, unless it was included.
        """
        file = self.path / name
        begun = ""
        is_there = depth or file.exists() or file.is_symlink()
        text = read_text(file) if is_there else ""
        for numbered in numbered_lines(str(file), text.rstrip()):
            line = numbered.text.partition("#")[0].rstrip()
            line = begun + (line.lstrip() if begun.endswith((",", ":")) else line)
            begun = line[:-1] if line.endswith("\\") else ""
            origin = RuleOrigin(str(file), numbered.line, " ".join(line.split()))
            if begun or not origin.text or re.match(r"(?i)\??(comment|format)\b", origin.text):
                continue
            if found := re.fullmatch(r"(?i)\??include (\S+)", origin.text):
                if depth >= INCLUDES_DEEP_MAX:
                    raise origin.error("files include each other too deeply")
                yield from self.lines(re.sub(r"^/etc/shorewall6?/", "", found[1]), depth + 1)
            else:
                yield origin
        if begun:
            raise origin.error("the last line ends with a backslash", "is the file cut off?")

    def rows(self, name: str | Path, columns: int) -> Iterator[Row]:
        """Yield a file's rows with variables substituted, each padded with "" to `columns`
        columns.
        """
        section = "NEW"
        skipping = []
        for origin in self.lines(name):
            words = self._substitute(origin.text).split() or [""]
            directive = words[0].lower().lstrip("?")
            if directive == "section":
                section = words[-1]
            # Macros test for helpers this way.
            elif directive == "if" and "_HELPER" in origin.text:
                skipping.append(True)
            elif directive in ("else", "endif") and skipping:
                skipping[-1:] = [False] if directive == "else" else []
            elif not any(skipping):
                if section != "NEW":
                    raise unsupported_feature(origin, f"section {section}")
                unsupported = [w for w in words if re.search(r"^\?|[$`{;%^]", w)] + words[columns:]
                if set(unsupported) - {"-"}:
                    raise unsupported_feature(
                        origin, next(word for word in unsupported if word != "-")
                    )
                yield origin, [*("" if w == "-" else w for w in words), *[""] * columns][:columns]


def read_shorewall(
    path: Path, sets: dict[str, NamedObject | None], report: ImportReport
) -> list[ImportedTable]:
    """Translate a Shorewall configuration directory to nftables tables. Raises ConfigError."""
    if not (path / "zones").exists():
        raise RuleOrigin(str(path)).error("is not a shorewall directory: it has no file `zones`")
    folder = ShorewallDirectory(path)
    for name in _UNSUPPORTED_FILES:
        for origin in folder.lines(name):
            raise unsupported_feature(origin, f"the file {name}")
    for name in ("zones", "interfaces", "policy"):
        if not any(folder.lines(name)):
            raise RuleOrigin(str(path / name)).error(
                "is missing or has no entries, and shorewall does not start without them",
                "copy the whole directory again",
            )
    _report_unread(folder, report)
    setup = _ShorewallCompiler(folder, report)
    why = (
        "shorewall's helpers, scripts, default actions and options of interfaces (but dhcp and "
        "routeback) are not read: see `helpers` for FTP and SIP"
    )
    report.add(NO_ORIGIN, "differs", why)
    why = (
        "an interface in no zone gets the policy for `all`, as in shorewall, but "
        "replies pass there, and one that is not in cluster.yaml may get a drop instead of reject"
    )
    report.add(NO_ORIGIN, "differs", why)
    return read_commands(setup.commands(), setup.family, sets, report)


def _report_unread(folder: ShorewallDirectory, report: ImportReport) -> None:
    """Report what may have refused packets on the old router and is not in the policy."""
    rules = folder.path / "rules"
    if not rules.exists() or not rules.stat().st_size:
        why = f"{rules} is missing or empty: if there are no rules, write a comment into it"
        report.add(NO_ORIGIN, "more open", why)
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
        report.add(
            NO_ORIGIN, "more open", "IP_FORWARDING is off, but a hafw gateway always forwards"
        )


class _ShorewallCompiler:
    """A compiler from a Shorewall configuration to iptables commands."""

    def __init__(self, folder: ShorewallDirectory, report: ImportReport) -> None:
        self._folder = folder
        self._report = report
        self._at = NO_ORIGIN
        self._lines: dict[str, list[tuple[RuleOrigin, str]]] = {"filter": [], "nat": []}
        self._zones: dict[str, list[str]] = {}
        """The interfaces of each zone. The firewall zone has the single interface ""."""
        self._devices: dict[str, str] = {}
        self.family = 6 if (folder.path / "shorewall6.conf").exists() else 4
        for origin, (name, kind) in folder.rows("zones", 2):
            if ":" in name or kind not in ("firewall", "ipv4", "ipv6", "ip", ""):
                raise unsupported_feature(origin, "this kind of zone")
            self._zones[name] = [""] if kind == "firewall" else []
            self.family = 6 if kind == "ipv6" else self.family
            if kind == "firewall":
                folder.variables["FW"] = name

    def _default_verdict(self, chain: str) -> list[str]:
        """Return the verdict and log level for an interface in no zone, as seen in Shorewall
        5.2.8.
        """
        own = {"all", self._folder.variables.get("FW")}
        sources, destinations = (own if chain == c else {"all"} for c in ("OUTPUT", "INPUT"))
        rows = (row for _, row in self._folder.rows("policy", 4))
        found = (row[2:] for row in rows if row[0] in sources and row[1] in destinations)
        return next(found, ["DROP" if chain == "INPUT" else "REJECT", "info"])

    def commands(self) -> Iterator[tuple[RuleOrigin, str]]:
        """Yield the whole configuration as iptables-save lines, each with its origin."""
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
            self._add_interface(zone, name, ",".join(options).split(","), alone=alone)
        is_open = any(
            self._default_verdict(chain)[0] == "ACCEPT" for chain in ("INPUT", "FORWARD")
        )
        for zone in (zone for zone, devices in self._zones.items() if not devices):
            why = f"zone {zone} has no interface, so its rules and policies are left out"
            self._report.add(NO_ORIGIN, "more open" if is_open else "differs", why)
        for self._at, columns in (*folder.rows("blrules", 8), *folder.rows("rules", 8)):
            self._add_rule(columns, 0)
        self._add_policies()
        masq = [
            (origin, [f"SNAT({address})" if address else "MASQUERADE", source, way, *more])
            for origin, (way, source, address, *more) in folder.rows("masq", 5)
        ]
        for self._at, columns in masq or folder.rows("snat", 5):
            self._add_snat(*columns)
        for table, lines in self._lines.items():
            yield from ((NO_ORIGIN, f"*{table}"), *lines, (NO_ORIGIN, "COMMIT"))

    def _add(self, text: str, table: str = "filter") -> None:
        """Append an iptables command, attributed to the Shorewall line being processed."""
        self._lines[table].append((self._at, text))

    def _add_interface(self, zone: str, name: str, options: list[str], *, alone: bool) -> None:
        """Add an interface to its zone, with the rules for its dhcp and routeback options."""
        if (
            zone not in self._zones
            or ":" in name
            or any(o.startswith(("nets", "maclist", "sfilter")) for o in options)
        ):
            raise unsupported_feature(self._at, "an interface that is not entirely in one zone")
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
            verdict = self._default_verdict("FORWARD")[0] if is_filtered else "DROP"
            if alone or not is_filtered:  # Otherwise this is traffic within the zone.
                self._add(f"-A FORWARD -i {device} -o {device} -j {verdict}")

    def _resolve_zones(self, text: str) -> list[str]:
        """Resolve a zone list such as `all!net` or `loc,dmz` to zone names."""
        names, _, but = text.partition("!")
        found = names.split(",")
        if re.fullmatch(r"(all|any)[+-]*", names):
            found = [
                z for z, devices in self._zones.items() if devices != [""] or "-" not in names
            ]
        if unknown := set(found) - {*self._zones, "none"}:
            raise self._at.error(f"there is no zone {min(unknown)}")
        return [zone for zone in found if zone not in ("none", *but.split(","))]

    def _interface_matches(self, source: str, destination: str) -> Iterator[str]:
        """Yield `-A CHAIN -i IN -o OUT` for each pair of interfaces between two zone lists.

        `all` excludes traffic within a zone, unless it is written with a `+`.
        """
        both = f"{source} {destination}"
        is_wide = re.search(r"\b(all|any)\b|,", both) and "+" not in both
        for zone, other in product(self._resolve_zones(source), self._resolve_zones(destination)):
            for came, goes in product(self._zones[zone], self._zones[other]):
                if (came or goes) and not (is_wide and zone == other):
                    chain = "FORWARD" if came and goes else "INPUT" if came else "OUTPUT"
                    yield f"-A {chain} {came and f'-i {came}'} {goes and f'-o {goes}'}"

    def _host_matches(self, text: str, end: str) -> list[str]:
        """Translate a host list to iptables matches, of which one must hold. `end` is src or
        dst.
        """

        def one(host: str, is_not: str = "") -> str:
            """Translate one ipset, MAC address, interface or address to an iptables match."""
            if host[0] == "+":
                return f"-m set {is_not} --match-set {host[1:]} {end}"
            if host[0] == "~":
                return f"-m mac {is_not} --mac-source {host[1:].replace('-', ':')}"
            if host in self._devices:
                return f"{is_not} {'-i' if end == 'src' else '-o'} {self._devices[host]}"
            if host[0] == "&" and host[1:] in self._devices:
                host = f"&{self._devices[host[1:]]}"
            elif not re.fullmatch(r"[\da-fA-F.:/-]+", host):
                raise unsupported_feature(self._at, host)
            return f"-m iprange {is_not} --{end}-range {host}"

        only, _, but = re.sub(r"[][<>]", "", text).partition("!")
        others = " ".join(one(host, "!") for host in but.split(",") if host)
        return [f"{host and one(host)} {others}" for host in only.split(",")]

    def _service_matches(
        self, protocols: str, ports: str, source_ports: str = ""
    ) -> Iterator[str]:
        """Yield the iptables protocol and port matches for Shorewall's PROTO and port columns."""
        for protocol in protocols.lower().split(","):
            if protocol in ("icmp", "1", "ipv6-icmp", "icmpv6", "58"):
                name = "icmp" if self.family == 4 else "icmpv6"
                yield from (f"-p {name} --icmp-type {kind or 'any'}" for kind in ports.split(","))
                continue
            given = {"-p": protocol, "--dport": ports, "--sport": source_ports}
            text = " ".join(f"{key} {value}" for key, value in given.items() if value)
            yield re.sub(r"(?<=\d)-(?=\d)", ":", text).replace("!", "! ")

    def _add_verdict(self, conditions: str, verdict: str, level: str) -> None:
        """Add an iptables rule with the verdict, preceded by a logging rule if a level is
        given.
        """
        level = level.partition(":")[0].rstrip("!")
        if level.startswith(("NFLOG", "ULOG")):
            group = re.search(r"\d+", level)
            self._add(f"{conditions} -j NFLOG --nflog-group {group[0] if group else 0}")
        elif level not in ("", "none"):
            self._add(f'{conditions} -j LOG --log-level {level} --log-prefix "{verdict} "')
        if verdict != "LOG":
            self._add(f"{conditions} -j {verdict}")

    def _add_rule(self, columns: list[str], depth: int) -> None:
        """Add the iptables rules for one row of `rules`, expanding macros recursively."""
        action, source, destination, protocol, ports, source_ports, asked, rate = columns
        found = re.fullmatch(r"([\w-]+)!?(?:[(/]([\w:-]+)\)?)?(?::(.*))?", action)
        if not found or depth > MACROS_DEEP_MAX:
            raise unsupported_feature(self._at, action)
        name, parameter, level = found.groups(default="")
        if (name, parameter) in (("Invalid", "DROP"), ("NotSyn", "DROP"), ("dropInvalid", "")):
            self._report.add(self._at, "not needed", "hafw never forwards invalid packets")
        elif name == "AllowICMPs" and parameter in ("", "ACCEPT"):
            self._report.add(self._at, "not needed", "ICMP errors and neighbour discovery pass")
        elif name in ("DNAT", "DNAT-", "REDIRECT", "REDIRECT-"):
            self._add_dnat(name, level, columns)
        elif name not in (*_VERDICTS, "LOG"):
            for row in self._macro(name):
                self._add_rule(_merge_macro_row(row, columns, parameter, level), depth + 1)
        else:
            (came, _, sources) = source.partition(":")
            (goes, _, hosts) = destination.partition(":")
            original = asked and f"-m conntrack --ctorigdst {asked.replace('!', '! ')}"
            for parts in product(
                self._interface_matches(came, goes),
                self._host_matches(sources, "src"),
                self._host_matches(hosts, "dst"),
                self._service_matches(protocol, ports, source_ports),
            ):
                self._add_verdict(" ".join([*parts, original, self._limit(rate)]), name, level)

    def _limit(self, rate: str) -> str:
        """Translate Shorewall's RATE column to a hashlimit match, or to "" if it is empty."""
        found = re.fullmatch(r"(?:([sd]):(?:(\w*):)?)?(\d+/\w+)(?::(\d+))?", rate)
        if not found:
            if rate:
                raise unsupported_feature(self._at, rate)
            return ""
        mode = {"s": "--hashlimit-mode srcip", "d": "--hashlimit-mode dstip"}.get(found[1], "")
        return (
            f"-m hashlimit --hashlimit {found[3]} --hashlimit-burst {found[4] or 5} {mode} "
            f"--hashlimit-name {found[2] or len(self._lines['filter'])}"
        )

    def _macro(self, name: str) -> list[list[str]]:
        """Return the rows of a Shorewall macro from its file, or else from the built-in ones."""
        shared = [Path(f"{MACROS}6"), MACROS] if self.family == 6 else [MACROS]
        for folder in (self._folder.path, *shared):
            if (file := folder.absolute() / f"macro.{name}").exists():
                return [row for _, row in self._folder.rows(file, 8)]
        if name.lower() not in _BUILT_IN_MACROS:
            hint = f"copy {MACROS}/macro.{name} beside it, or import what `iptables-save` prints"
            raise self._at.error(f"{name} is not a known action or macro", hint)
        return [["PARAM", "", "", *pair, "", "", ""] for pair in _BUILT_IN_MACROS[name.lower()]]

    def _add_dnat(self, action: str, level: str, columns: list[str]) -> None:
        """Add the NAT rules of a DNAT or REDIRECT row, and the filter rules that accept its
        traffic.
        """
        _, source, destination, protocol, ports, source_ports, asked, rate = columns
        came, _, sources = source.partition(":")
        if action.startswith("REDIRECT"):
            destination = f"{self._folder.variables.get('FW')}::{destination.rpartition(':')[2]}"
        found = re.fullmatch(r"(\w*):(\[.*\]|[\d.-]*)(?::([\d-]*))?", destination)
        if not found or (not asked and self._folder.is_on("DETECT_DNAT_IPADDRS")):
            raise unsupported_feature(self._at, f"the target {destination}")
        zone, host, port = found.groups(default="")
        target = f"DNAT --to {host}{port and f':{port}'}"
        target = target if action.startswith("DNAT") else f"REDIRECT {port and f'--to {port}'}"
        is_wide = re.search(r"\b(all|any)\b|,", came) and "+" not in came
        devices = [
            d
            for z in self._resolve_zones(came)
            for d in self._zones[z]
            if z != zone or not is_wide
        ]
        for parts in product(
            [f"-A PREROUTING -i {device}" if device else "-A OUTPUT" for device in devices],
            self._host_matches(sources, "src"),
            self._host_matches(asked, "dst"),
            self._service_matches(protocol, ports, source_ports),
        ):
            self._add(f"{' '.join(parts)} {self._limit(rate)} -j {target}", "nat")
        for parts in () if action.endswith("-") else product(
            self._interface_matches(came, zone),
            self._host_matches(sources, "src"),
            self._host_matches(host, "dst"),
            self._service_matches(protocol, port or ports, source_ports),
        ):  # fmt: skip
            is_all = not (asked or rate) and port in ("", ports)
            only_dnat = "" if is_all else " -m conntrack --ctstate DNAT"
            self._add_verdict(" ".join(parts) + only_dnat, "ACCEPT", level)

    def _add_policies(self) -> None:
        """Add the default rules from the `policy` file.

        Traffic within a zone is accepted, unless a policy covers it explicitly.
        """
        for origin, (source, destination, verdict, level) in self._folder.rows("policy", 4):
            self._at = origin
            if verdict not in (*_VERDICTS, "NONE"):
                raise unsupported_feature(self._at, f"the policy {verdict}")
            for way in self._interface_matches(source, destination):
                self._add_verdict(way, verdict.replace("NONE", "DROP"), level)
        self._at = NO_ORIGIN
        for zone in self._zones:
            for way in self._interface_matches(zone, zone):
                self._add_verdict(way, "ACCEPT", "")
        for chain in ("INPUT", "FORWARD", "OUTPUT"):
            self._add_verdict(f"-A {chain}", *self._default_verdict(chain))

    def _add_snat(
        self, action: str, source: str, destination: str, protocol: str, ports: str
    ) -> None:
        """Add the POSTROUTING rules for one row of `snat` or `masq`."""
        found = re.fullmatch(r"MASQUERADE|CONTINUE|SNAT\((NONAT|detect|[][\da-f.:-]+)\)", action)
        names, _, hosts = re.sub(r"^([^:]+):\d*(?=:|$)", r"\1", destination).partition(":")
        patterns = tuple(name[:-1] for name in self._devices.values() if name.endswith("+"))
        devices = {n: n for n in names.split(",") if n.startswith(patterns)} | self._devices
        if not found or not set(names.split(",")) <= set(devices):
            raise unsupported_feature(self._at, f"{action} via {names}")
        argument = found[1] or action
        targets = {"CONTINUE": "ACCEPT", "NONAT": "ACCEPT", "detect": "MASQUERADE"}
        target = targets.get(argument, f"SNAT --to {argument}" if found[1] else argument)
        for parts in product(
            [f"-A POSTROUTING -o {devices[name]}" for name in names.split(",")],
            self._host_matches(source, "src"),
            self._host_matches(hosts, "dst"),
            self._service_matches(protocol, ports),
        ):
            self._add(f"{' '.join(parts)} -j {target}", "nat")


def _merge_macro_row(row: list[str], call: list[str], parameter: str, level: str) -> list[str]:
    """Merge one row of a macro with the columns of the rule that calls the macro."""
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
