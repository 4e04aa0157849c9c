"""Give a gateway the name servers of its line, and report a gateway that has none. Shell.

The files tell whether there is a server to ask, so no query leaves the site. They are read on a
BACKUP too, where dnsmasq does not run.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

import structlog

from hafw.base.conditions import Condition, units
from hafw.base.durable import replace_file
from hafw.base.errors import StateError
from hafw.base.ipc.messages import Fault
from hafw.base.paths import NodePaths
from hafw.base.process.systemd import has_systemd
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.features.services.commands import ServiceCommands
from hafw.features.services.dnsmasq_file import RESOLV_CONF, DnsmasqFiles
from hafw.features.services.file_view import FileView, printable, real_path
from hafw.features.services.upstream_check import Server, parse_server
from hafw.features.uplinks.line_state import LineState
from hafw.runtime.component import ON_TICK, LinesChanged, NextPass, NodeEvent, Reconciler
from hafw.runtime.faults import FaultSource

RESOLVED_FILE = "/run/systemd/resolve/resolv.conf"
"""The servers that systemd-resolved asks."""
BOOT_S = 60.0
"""How long after the boot another program may still be about to write the file behind a link."""
SETTLE_MS = 5000
"""How long a holder waits for another gateway to find the same failure, or for a rollback."""
_RESOLVED_STUBS = {ip_address("127.0.0.53"), ip_address("127.0.0.54")}
_LOOPBACK = {ip_address("127.0.0.1"), ip_address("::1")}
_SERVER = re.compile(rb"(?m)^nameserver[ \t]+([0-9a-fA-F.:]+)")


def servers_in(view: FileView, path: str) -> set[Address]:
    """Return the name servers in a file, with those of systemd-resolved in place of its stub."""
    servers = set()
    for word in _SERVER.findall(view.read(path) or b""):
        with suppress(ValueError):
            servers.add(ip_address(word.decode()))
    if servers & _RESOLVED_STUBS and path != RESOLVED_FILE:
        servers |= servers_in(view, RESOLVED_FILE)
    return servers - _RESOLVED_STUBS


def upstream_servers(view: FileView, dnsmasq: DnsmasqFiles) -> set[Server]:
    """Return the servers that dnsmasq may ask for any name, or none if some are not known."""
    if dnsmasq.named("servers-file", "conf-script"):
        return set()
    try:
        servers = set(map(parse_server, dnsmasq.values("server", "local")))
    except ValueError:
        return set()
    for file in dnsmasq.resolv_files():
        servers.update(map(Server, servers_in(view, file)))
    return servers


def write_resolv_conf(file: Path, text: str) -> None:
    """Replace the file with the name servers. Raises OSError.

    All users can read the file from the moment it appears, because dnsmasq does not try again.
    """
    owner = os.geteuid(), os.getegid()
    replace_file(file, text.encode(), mode=0o644, durable=False, owner=owner)


def _link_resolv_conf(target: Path) -> None:
    """Make the system's file a link, and keep the former one beside it. Raises OSError."""
    with suppress(FileNotFoundError):
        Path(RESOLV_CONF).replace(f"{RESOLV_CONF}.before-hafw")
    Path(RESOLV_CONF).symlink_to(target)


def restore_resolv_conf(paths: NodePaths) -> Iterator[str]:
    """Replace a link to the lines' name servers, whose target is gone after a boot.

    Without a former file, those servers stay. Raises StateError.
    """
    link = Path(RESOLV_CONF)
    former = Path(f"{RESOLV_CONF}.before-hafw")
    if not link.is_symlink() or link.readlink() != paths.resolv_conf:
        return
    try:
        if not os.path.lexists(former):
            servers = link.read_bytes() if link.exists() else b""
            replace_file(former, servers, mode=0o644)
        former.replace(link)
    except OSError as error:
        raise StateError(f"cannot restore {link}: {error.strerror}") from None
    yield f"restored {link}"


def _is_down(line: LineState) -> bool:
    """Return True if a line carries no IPv4 traffic."""
    return bool(line.why_down) or 4 in line.stalled


class NameServers(Reconciler):
    """The component that writes the lines' name servers, and judges those that the gateway has."""

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        lines: Callable[[], Mapping[str, LineState]],
        failed_lines: Callable[[], Collection[str]],
        faults: FaultSource,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._lines = lines
        self._failed_lines = failed_lines
        self._faults = faults
        self._log = log
        self._providers = config.providers_of(paths.node)
        self._forwarders = {
            name: service
            for name, service in config.services_of(paths.node).items()
            if service.preset.has_dnsmasq_options
        }
        self._vips = {
            vip for group in config.groups.values() for vips in group.vips.values() for vip in vips
        }
        self._written = ""
        self._view: FileView | None = None
        """The files from which `_conditions` follow, or None if they must be read again."""
        self._conditions: list[Condition] = []
        self.upstream: frozenset[Server] = frozenset()
        """The servers that dnsmasq asks for outside names."""

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if a line has changed."""
        if isinstance(event, LinesChanged):
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return what is wrong with the gateway's name servers."""
        return self._conditions

    async def reconcile(self) -> NextPass:
        """Write the lines' servers, and read the files again if one of them has changed."""
        if not (self._providers or self._forwarders):
            return NextPass()
        self._write()
        if self._view and not self.woken and not self._view.is_outdated():
            return ON_TICK
        self._view = FileView()
        if self._written and has_systemd():
            await self._link(self._view)
        self._conditions = await asyncio.to_thread(self._judge, self._view or FileView())
        self._report_faults()
        return ON_TICK

    def _write(self) -> None:
        """Write the servers of the best line. They stay while no line has any."""
        # A provider's name servers usually answer only its own customers.
        lines = self._lines()
        failed = self._failed_lines()
        working = [line for name, line in lines.items() if not (name in failed or _is_down(line))]
        by_preference = [*working, *lines.values()]
        servers = next((line.name_servers for line in by_preference if line.name_servers), ())
        text = "".join(f"nameserver {server}\n" for server in servers)
        text = text or self._written
        # Another program, such as the system's dhcpcd, may have written through the link.
        if text and text.encode() != FileView().read(str(self._paths.resolv_conf)):
            with suppress(OSError):  # The next pass tries again, and a lack is reported.
                write_resolv_conf(self._paths.resolv_conf, text)
                self._written = text
        else:
            self._written = text

    async def _link(self, view: FileView) -> None:
        """Point /etc/resolv.conf to the lines' servers, unless it names a server of its own."""
        if self._is_lines_file(RESOLV_CONF):
            return
        if servers_in(view, RESOLV_CONF) - self._dnsmasq_addresses() - self._servers_of_one_line():
            return
        if Path(RESOLV_CONF).is_symlink() and time.monotonic() < BOOT_S:
            self._view = None
            return
        try:
            _link_resolv_conf(self._paths.resolv_conf)
        except OSError as error:
            self._log.warning("resolv_conf_not_linked", error=error.strerror)
            return
        self._log.warning("resolv_conf_linked", target=str(self._paths.resolv_conf))
        # dnsmasq watches the file to which the path led when it started.
        for name, service in self._forwarders.items():
            commands = ServiceCommands(self._paths, name, service.timeout_s)
            await commands.attempt(["systemctl", "try-restart", "--no-block", service.unit_name])

    def _judge(self, view: FileView) -> list[Condition]:
        """Note dnsmasq's servers, and return the conditions that follow from the files."""
        found = []
        dnsmasq = DnsmasqFiles(view) if self._forwarders else None
        files = dnsmasq.upstream_files() if dnsmasq else []
        if dnsmasq:
            own = set(map(Server, self._vips))
            self.upstream = frozenset(upstream_servers(view, dnsmasq) - own)
        if not self._may_get_servers() and any(map(self._is_lines_file, [RESOLV_CONF, *files])):
            found.append(units.NAME_SERVERS_OUTDATED())
        if dnsmasq is None or not files or self._awaits_servers(files):
            return found
        servers = {server for file in files for server in servers_in(view, file)} - self._vips
        if "lo" not in dnsmasq.values("except-interface"):
            servers -= _LOOPBACK
        if not servers:
            for name, service in self._forwarders.items():
                groups = self._config.service_groups(service)
                file = printable(files[0])
                found.append(units.NO_NAME_SERVER(service=name, groups=groups, file=file))
        return found

    def _dnsmasq_addresses(self) -> set[Address]:
        """Return the local addresses at which only the ACTIVE gateway has a name server."""
        if any(service.is_active_only for service in self._forwarders.values()):
            return self._vips | _LOOPBACK
        return set()

    def _servers_of_one_line(self) -> set[Address]:
        """Return the servers that would fail with one line, while another line still works."""
        if len(self._providers) < 2:
            return set()
        return {server for line in self._lines().values() for server in line.name_servers}

    def _is_lines_file(self, path: str) -> bool:
        """Return True if a path leads to the file with the lines' servers."""
        return real_path(path) == real_path(str(self._paths.resolv_conf))

    def _may_get_servers(self) -> bool:
        """Return True if a line has name servers in cluster.yaml, or asks its provider."""
        return any(
            provider.name_servers or provider.kind != "fixed" or provider.delegate
            for provider in self._providers.values()
        )

    def _awaits_servers(self, files: Collection[str]) -> bool:
        """Return True if these files will get servers from a line that is not up yet."""
        if self._written or not self._may_get_servers():
            return False
        if not any(file == RESOLV_CONF or self._is_lines_file(file) for file in files):
            return False
        lines = self._lines().values()
        return not lines or any(line.why_down for line in lines)

    def _report_faults(self) -> None:
        """Tell hafw-leased to prefer a gateway whose dnsmasq has a server to ask."""
        faults = []
        for condition in self._conditions:
            if condition.kind is not units.NO_NAME_SERVER:
                continue
            name = str(condition.fields["service"])
            service = self._forwarders[name]
            for group in self._config.service_groups(service) if service.weight else ():
                fault = Fault(
                    self._config.groups[group].index,
                    f"name_servers:{name}",
                    condition,
                    weight=service.weight,
                    settle_ms=SETTLE_MS,
                    soft=True,
                )
                faults.append(fault)
        self._faults.report(faults)
