"""The component that runs the `providers` of cluster.yaml on a gateway (ADR 0085). Shell.

::

    dhcpcd, pppd ─► hook ─► facts ─► TCP 7413 ─► facts of the BACKUP
                              └─► addresses and routes on every gateway, behind its gate

So a failover needs no program on a DHCP line. The new holder starts dhcpcd only to renew.
"""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import socket
import time
from collections.abc import Callable, Collection, Container, Mapping
from contextlib import closing, suppress
from ipaddress import IPv6Network, ip_address, ip_interface, ip_network

import msgspec
import structlog

from cluster.gate.deadlines import GateReader
from cluster.leased.role_publisher import lines_wake_socket
from hafw.base.conditions import Condition, providers
from hafw.base.errors import HafwError, KernelError, PeerError
from hafw.base.frames import mac_octets
from hafw.base.ipc.local_socket import bind_local
from hafw.base.ipc.messages import SEGMENT_WEIGHT, Fault
from hafw.base.needs import NeedEvidence
from hafw.features.providers import line_sets
from hafw.features.providers.facts import Fact, Facts, Subject, merge, shifted
from hafw.features.providers.kernel import LineInstaller, line_addresses, set_mtu
from hafw.features.providers.line import Line, boot_time
from hafw.features.providers.plan import LineAddress, LineRoute, Network, configured_networks
from hafw.features.providers.programs import missing_programs, remove_programs
from hafw.features.providers.requirements import is_pppoe_installed
from hafw.features.services.dhcp_file import watch_directory
from hafw.features.uplinks.line_state import LineState
from hafw.kernel import sysctl
from hafw.kernel.device_list import DeviceState, read_devices
from hafw.kernel.links import LinkEditor
from hafw.kernel.routes import KernelRoute, read_routes
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.policy.sets.line_sets import update_line_sets
from hafw.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    LinesChanged,
    NextPass,
    NodeEvent,
    Publish,
    Reconciler,
)
from hafw.runtime.exchange import Exchange, decode
from hafw.runtime.faults import FaultSource
from hafw.runtime.peers import GatewayPeers

REST_S = 0.01
"""The shortest pause between two passes, however often the provider sends something."""
SETTLE_MS = 5000
"""How long a holder waits for another gateway to find that it cannot use a line either."""
PACKAGES_S = 5.0
"""How often the gateway looks whether the programs are installed."""
TOPIC = "lines"
SEND_S_MAX = 2.0
"""A fact seems younger by the time that it has travelled, which the leases' margin covers."""


class ProviderLines(Reconciler):
    """The component that runs the lines' programs, shares their leases and installs them.

    `applied` returns a service's file as the revision in force has it, or None.
    """

    gateway_only = True
    runs_while_stopping = True

    def __init__(
        self,
        peers: GatewayPeers,
        applied: Callable[[str], bytes | None],
        faults: FaultSource,
        publish: Publish,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        config = self._config = peers.config
        paths = self._paths = peers.paths
        self._peers = peers
        self._heard: set[str] = set()
        self._faults = faults
        self._publish = publish
        self._log = log
        self._lines = [
            Line(config, paths, name, applied) for name in config.providers_of(paths.node)
        ]
        self._facts = FactExchange(self._lines, self.wake)
        gateways = {name for line in self._lines for name in config.groups[line.group].order}
        self._others = gateways - {paths.node}
        self._exchange = Exchange(peers, self._others, self._exchange_with)
        if self._lines:
            peers.channel.serve(TOPIC, self._facts.answer)
        self.uplinks: Callable[[], Mapping[LoadedUplink, str]] = dict
        """The source of the reason why each uplink is down, or ""."""
        self._installer = LineInstaller()
        self._states: dict[str, LineState] = {}
        self._shared: list[Facts] = []
        self._devices: dict[str, DeviceState] | None = None
        """The kernel's interfaces by name, or None if they have to be read again."""
        self._site: list[Network] = []
        self._routed: list[Network] = []
        self._stray_addresses: list[Condition] = []
        self._missing: dict[str, str] = {}
        self._packages_checked_at = -PACKAGES_S
        self._known_ports: set[int] = set()
        self._watches: list[int] = []
        self._wake_socket: socket.socket | None = None

    def states(self) -> Mapping[str, LineState]:
        """Return the state of each line, by the provider's name. It is empty at first."""
        return self._states

    def public_addresses(self) -> dict[str, str]:
        """Return the IPv4 address of each line that has one. A BACKUP knows that of PPP too."""
        return {line.name: line.plan.address for line in self._lines if line.plan.address}

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface or an address has changed."""
        if isinstance(event, InterfacesChanged) and self._lines:
            self._devices = None
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return each line's state and problems, and why a takeover would not keep a line."""
        found = list(self._stray_addresses)
        for line in self._lines if self._states else ():
            found += line.conditions()
            if reason := self._why_unusable(line):
                found.append(_unusable(line, reason))
        late = self._exchange.late()
        return found + [providers.PROVIDER_LEASES_NOT_SHARED(peer=peer) for peer in late]

    def evidence(self) -> list[NeedEvidence]:
        """Return which lines have been seen to work."""
        return [seen for line in self._lines for seen in line.evidence()]

    def close(self) -> None:
        """Stop the programs, unless the gateway stays ACTIVE without this hafwd."""
        self._close_watches()
        for line, term in zip(self._lines, self._terms(), strict=True):
            line.close()
            if not term:
                line.clients.stop()

    async def run(self) -> None:
        """Remove the lines that cluster.yaml no longer has, and run the others."""
        if not (self._lines or self._paths.providers.exists()):
            return
        self._remove_former_lines()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(super().run())
            tasks.create_task(self._exchange.run())

    async def reconcile(self) -> NextPass:
        """Follow the role, take in what was learnt, and bring kernel and programs up to date."""
        self._arm_watches()
        self._notice_returns()
        is_urgent = False
        for line, term in zip(self._lines, self._terms(), strict=True):
            line.follow_role(term)
            if term:  # First, because the outage of a PPPoE line lasts until it has dialled.
                is_urgent |= await line.clients.dial()
            else:
                await line.clients.stand_by()
            line.learn()
        devices = await self._read_devices()
        leased = line_addresses(devices.values(), self._config.nodes[self._paths.node].id)
        for line in self._lines:
            own = {line.interface, line.port.device}
            site = self._site + _networks_of(devices, leased, but=own)
            line.follow_uplinks(self.uplinks())
            line.update(devices.get(line.interface), site, self._routed)
        self._share()
        await self._set_mtus(devices)
        await self._install(leased)
        self._announce()
        for line in self._lines:
            if line.term:
                interface = devices.get(line.interface)
                is_urgent |= await line.clients.serve(
                    has_interface=bool(interface and interface.up),
                    address=line.plan.address,
                    radvd_file=line.radvd_file(),
                )
        self._report_faults()
        if not self._lines:
            shutil.rmtree(self._paths.providers, ignore_errors=True)
            return WHEN_WOKEN
        return NextPass(rest_s=REST_S, poll_s=0.0 if is_urgent else None, on_tick=True)

    def _notice_returns(self) -> None:
        """Tell the lines' programs if another gateway is heard again."""
        heard = self._others.intersection(self._peers.heard())
        if heard - self._heard:
            for line in self._lines:
                line.clients.on_peer_returned()
        self._heard = heard

    def _terms(self) -> list[int]:
        """Return the gate's term for each line, which is 0 on a BACKUP."""
        groups = self._config.groups
        with suppress(HafwError, OSError), closing(GateReader.open(self._paths)) as gate:
            return [gate.term(groups[line.group].index) for line in self._lines]
        return [0] * len(self._lines)

    def _remove_former_lines(self) -> None:
        """Stop the programs of the lines that are gone, and delete their files."""
        names = {line.name for line in self._lines}
        for directory in self._paths.providers.glob("*"):
            if directory.name not in names:
                remove_programs(directory)

    def _set_new_ports_up(self, devices: Mapping[str, DeviceState]) -> None:
        """Set each line's port up once, because the system does not configure it.

        A port that an operator sets down stays down. Raises KernelError.
        """
        for line in self._lines:
            port = devices.get(line.port.device)
            if port is None or line.port.addresses or port.ifindex in self._known_ports:
                continue
            self._known_ports.add(port.ifindex)
            if not port.up:
                sysctl.apply(sysctl.device_sysctls(sysctl.SILENT, port.name))
                with LinkEditor() as links:
                    links.set_up(port.name, up=True)

    def _arm_watches(self) -> None:
        """Have hafw-leased and the programs' hook wake this loop. Raises OSError."""
        wake_path = lines_wake_socket(self._paths)
        paths = [wake_path, *(line.directory for line in self._lines)]
        if not self._lines or (self._wake_socket and all(path.exists() for path in paths)):
            return
        self._close_watches()
        loop = asyncio.get_running_loop()
        for line in self._lines:
            line.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._watches.append(watch_directory(line.directory))
            loop.add_reader(self._watches[-1], self._on_readable, self._watches[-1])
        self._wake_socket = bind_local(wake_path, socket.SOCK_DGRAM)
        loop.add_reader(self._wake_socket, self._on_readable, self._wake_socket.fileno())

    def _on_readable(self, fd: int) -> None:
        """Empty a descriptor, and wake the loop."""
        with suppress(OSError):
            os.read(fd, 1 << 16)
        self.wake()

    def _close_watches(self) -> None:
        """Close the descriptors that wake the loop."""
        for fd in self._watches:
            asyncio.get_running_loop().remove_reader(fd)
            os.close(fd)
        self._watches = []
        if self._wake_socket:
            asyncio.get_running_loop().remove_reader(self._wake_socket)
            self._wake_socket.close()
            self._wake_socket = None

    async def _read_devices(self) -> dict[str, DeviceState]:
        """Return the interfaces, and note the site's networks. Raises KernelError."""
        if self._devices is not None and self._shared == [line.facts for line in self._lines]:
            return self._devices
        self._devices = {}
        try:
            devices, routes = await asyncio.to_thread(self._survey)
        except BaseException:
            self._devices = None
            raise
        if self._devices is not None:  # Otherwise they have changed again meanwhile.
            self._devices = devices
        self._site = configured_networks(self._config)
        # What the system has learnt from advertisements may be the delegated prefix itself.
        routed = [
            ip_network(route.to) for route in routes if not route.kind and route.set_by != "ra"
        ]
        self._routed = [network for network in routed if network.prefixlen > 3]
        self._stray_addresses = [
            condition for line in self._lines for condition in _stray_addresses(line, devices)
        ]
        return devices

    def _survey(self) -> tuple[dict[str, DeviceState], list[KernelRoute]]:
        """Read the interfaces and the routes, and set new ports up. Raises KernelError."""
        devices = {device.name: device for device in read_devices()}
        self._set_new_ports_up(devices)
        return devices, read_routes()

    def _share(self) -> None:
        """Have the facts sent if they have changed."""
        facts = [dict(line.facts) for line in self._lines]
        if facts != self._shared:
            self._shared = facts
            self._exchange.wake()

    async def _exchange_with(self, name: str) -> None:
        """Send a gateway the facts, and take those in its answer. Raises HafwError."""
        answer = await self._peers.channel.ask_about(name, TOPIC, self._facts.encode(), SEND_S_MAX)
        if not self._facts.take(answer):
            raise PeerError("its revision lacks a line")

    async def _set_mtus(self, devices: Mapping[str, DeviceState]) -> None:
        """Give each DHCP line the MTU of its lease, or else its port's. Raises KernelError."""
        for line in self._lines:
            interface = devices.get(line.interface)
            port = devices.get(line.port.device)
            if line.provider.dhcp and line.plan.address and interface and port:
                mtu = min(port.mtu, line.plan.mtu or port.mtu)
                if interface.mtu != mtu:
                    await asyncio.to_thread(set_mtu, line.interface, mtu)
                    self._devices = None

    def _prepare_source_nat(self, states: Mapping[str, LineState]) -> None:
        """Tell the ruleset the address of a new PPPoE session, before the session gets routes.

        Earlier connections would be masqueraded, and the kernel deletes those with the session.
        """
        for line in self._lines:
            addresses = states[line.name].addresses
            known = self._states.get(line.name)
            if line.provider.pppoe and addresses and known and addresses != known.addresses:
                lines = line_sets.line_addresses(states)
                with suppress(KernelError):  # `LineSets` tries again, and reports the error.
                    update_line_sets(lines, self._config, self._paths.node)
                return

    async def _install(self, present: list[tuple[str, str]]) -> None:
        """Give the kernel the lines' addresses and routes. Raises KernelError."""
        wanted = {line: (line.addresses(), line.routes()) for line in self._lines}
        states = {line.name: line.state() for line in self._lines}

        def install() -> dict[LineAddress | LineRoute, str]:
            """Do both in one thread, or all who watch the ruleset would run before the routes."""
            self._prepare_source_nat(states)
            return self._installer.install(
                [address for addresses, _ in wanted.values() for address in addresses],
                [route for _, routes in wanted.values() for route in routes],
                present,
                now=boot_time(),
            )

        errors = await asyncio.to_thread(install)
        for line, (addresses, routes) in wanted.items():
            refused = (errors[entry] for entry in (*addresses, *routes) if entry in errors)
            line.trouble = next(refused, "")

    def _announce(self) -> None:
        """Tell the other components and the log what has changed."""
        states = {line.name: line.state() for line in self._lines}
        if states == self._states:
            return
        for line in self._lines:
            if states[line.name] != self._states.get(line.name):
                self._log.info("provider_changed", message=str(line.conditions()[0]))
        self._states = states
        self._publish(LinesChanged())

    def _why_unusable(self, line: Line) -> str:
        """Return why a line does not work on this gateway, or would not after a takeover."""
        return self._missing.get(line.name) or line.trouble or line.clients.problem()

    def _report_faults(self) -> None:
        """Tell hafw-leased the lines that this gateway cannot use."""
        if time.monotonic() - self._packages_checked_at >= PACKAGES_S:
            self._packages_checked_at = time.monotonic()
            self._missing = {line.name: _what_is_missing(line) for line in self._lines}
        faults = []
        for line in self._lines:
            if self._why_unusable(line):
                fault = Fault(
                    self._config.groups[line.group].index,
                    f"provider:{line.name}",
                    _unusable(line, "see its status"),  # The reason may change often.
                    weight=SEGMENT_WEIGHT,
                    settle_ms=SETTLE_MS,
                    soft=True,
                )
                faults.append(fault)
        self._faults.report(faults)


def _what_is_missing(line: Line) -> str:
    """Return what this machine lacks for a line, or ""."""
    if packages := missing_programs(line.provider):
        return f"programs are missing; apt install {' '.join(packages)}"
    if line.provider.pppoe and not is_pppoe_installed():
        return "the running kernel has no PPPoE; modprobe pppoe"
    return ""


def _unusable(line: Line, reason: str) -> Condition:
    """Return the condition of a line that this gateway cannot use."""
    return providers.PROVIDER_UNUSABLE(provider=line.name, group=line.group, reason=reason)


def _networks_of(
    devices: Mapping[str, DeviceState], leased: Container[tuple[str, str]], but: set[str]
) -> list[Network]:
    """Return the networks of the interfaces' own addresses, except on those in `but`."""
    found = []
    for name in devices.keys() - but:
        for address in devices[name].addresses:
            parsed = ip_interface(address.text)
            is_advertised = parsed.version == 6 and address.expires
            if not (parsed.is_link_local or is_advertised or (name, address.text) in leased):
                found.append(parsed.network)
    return found


def _stray_addresses(line: Line, devices: Mapping[str, DeviceState]) -> list[Condition]:
    """Return a warning if the system has given a line's port an address."""
    port = devices.get(line.port.device)
    for address in port.addresses if port else ():
        parsed = ip_interface(address.text)
        if parsed not in line.port.addresses and not parsed.is_link_local:
            condition = providers.PROVIDER_PORT_CONFIGURED(
                interface=line.port.device, address=address.text, provider=line.name
            )
            return [condition]
    return []


# ---- Exchange the lines' facts with the other gateways, over the sync links (ADR 0085) ----------
# A request and its answer each have all facts of their sender. A gateway asks when its facts have
# changed, and when its hafwd has started, which is how a returning gateway gets the leases.


class LinesMessage(msgspec.Struct, frozen=True):
    """The facts of a gateway by the name and the identity of their line, on a clock at zero."""

    lines: dict[str, Facts]


class FactExchange:
    """The encoder and the decoder of a gateway's facts. `on_news` is called when they change."""

    def __init__(self, lines: Collection[Line], on_news: Callable[[], None]) -> None:
        self._lines = {f"{line.name} {line.identity}": line for line in lines}
        self._on_news = on_news

    def encode(self) -> bytes:
        """Return a message with this gateway's facts."""
        now = boot_time()
        lines = {key: shifted(line.facts, -now) for key, line in self._lines.items()}
        return msgspec.msgpack.encode(LinesMessage(lines))

    def take(self, encoded: bytes | None) -> bool:
        """Merge a message. Return True if its sender has all these lines. Raises PeerError."""
        message = decode(encoded, LinesMessage)
        try:
            for facts in message.lines.values():
                for subject, fact in facts.items():
                    _validate(subject, fact)
        except ValueError:
            raise PeerError("the providers' leases are malformed") from None
        now = boot_time()
        for key, facts in message.lines.items():
            if key in self._lines and merge(self._lines[key].facts, shifted(facts, now)):
                self._on_news()
        return self._lines.keys() <= message.lines.keys()

    async def answer(self, encoded: bytes) -> bytes:
        """Merge another gateway's request, and return the answer. Raises PeerError."""
        self.take(encoded)
        return self.encode()


def _validate(subject: Subject, fact: Fact) -> None:
    """Raise ValueError unless a fact has the form that its subject requires."""
    numbers = fact.stamp, fact.learnt_at, fact.valid_s, fact.preferred_s
    if any(map(math.isnan, numbers)) or fact.learnt_at > 1:
        raise ValueError
    for server in fact.name_servers:
        ip_address(server)
    if subject == "health":
        if not fact.value.isprintable():
            raise ValueError
    elif subject == "session":
        if not 0 <= int(fact.value) <= 0xFFFF or len(mac_octets(fact.router)) != 6:
            raise ValueError
    elif subject == "prefix":
        IPv6Network(fact.value or "::/0")
    else:
        family = 4 if subject in ("lease", "ppp") else 6
        if any(ip_address(text).version != family for text in (fact.value, fact.router) if text):
            raise ValueError
