"""Find what the operating system still does on a provider's port, and how to end that. Shell.

The port must have no address and no client of its own. Otherwise the provider would see a second
customer, and the client's default route would compete with the line's.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import ip_interface
from pathlib import Path
from shlex import quote

from hafw.config.model import ClusterConfig
from hafw.config.sections import SegmentPort
from hafw.kernel.device_list import DeviceState, read_devices

_CLIENTS = ("dhclient", "dhcpcd", "udhcpc", "pppd")
"""The programs that name their interface on their command line, or in their process title."""
_NETWORKD = "systemd-network"
"""The kernel keeps 15 characters of a program's name."""


@dataclass(frozen=True, slots=True)
class PortUse:
    """One use of a port by the system, with the shell commands that end it, and further steps."""

    problem: str
    commands: list[str]
    advice: str = ""


@dataclass(frozen=True, slots=True)
class RunningProgram:
    """A process in this network namespace, with its name and the words of its command line."""

    pid: int
    name: str
    words: list[str]


def provider_port_uses(config: ClusterConfig, node: str) -> list[PortUse]:
    """Return the system's uses of the ports of a node's providers. Raises KernelError."""
    segments = config.nodes[node].segments
    ports = [segments[provider.segment] for provider in config.providers_of(node).values()]
    if not ports:
        return []
    devices = {device.name: device for device in read_devices()}
    programs = running_programs()
    uses = []
    for port in ports:
        if port.device in devices:
            uses += port_uses(port, devices[port.device], programs)
    return uses


def port_uses(
    port: SegmentPort, device: DeviceState, programs: list[RunningProgram], root: Path = Path("/")
) -> list[PortUse]:
    """Return the system's uses of a port, in the order in which to end them."""
    running = {program.name for program in programs}
    uses = [*_ifupdown(device.name, root)]
    if _NETWORKD in running:
        uses += _networkd(device, root)
    if "NetworkManager" in running:
        uses += _network_manager(device, root)
    if any(_is_dhcpcd_manager(program) for program in programs):
        uses += _dhcpcd_manager(device.name, root)
    if not uses:  # Otherwise the client belongs to one of those.
        uses += _single_clients(device.name, programs)
    for state in device.addresses:
        address = ip_interface(state.text)
        if address.version == 4 and address not in port.addresses:
            command = f"ip address delete {address} dev {quote(device.name)}"
            advice = "The command is needed only if the address is still there by then."
            problem = f"{device.name} has the address {address}"
            uses.append(PortUse(problem, [command], advice if uses else ""))
    return uses


def running_programs() -> list[RunningProgram]:
    """Return the processes in the network namespace of the calling thread."""
    own = os.stat("/proc/thread-self/ns/net").st_ino
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            if (directory / "ns/net").stat().st_ino == own:
                name = _read(directory / "comm").strip()
                words = _read(directory / "cmdline").replace("\0", " ").split()
                found.append(RunningProgram(int(directory.name), name, words))
    return sorted(found, key=lambda program: program.pid)


def _read(file: Path) -> str:
    """Return the text of a file, or "" if it cannot be read."""
    with suppress(OSError):
        return file.read_text(errors="replace")
    return ""


def _ifupdown(device: str, root: Path) -> Iterator[PortUse]:
    """Yield each file of ifupdown that gives the port an address by DHCP (interfaces(5))."""
    directory = root / "etc/network"
    files = [directory / "interfaces"]
    for keyword, pattern in re.findall(r"(?m)^\s*(source\S*)[ \t]+(\S+)", _read(files[0])):
        pattern += "/*" if keyword == "source-directory" else ""
        files += sorted((root if pattern.startswith("/") else directory).glob(pattern.lstrip("/")))
    for file in files:
        if re.search(rf"(?m)^\s*iface\s+{re.escape(device)}\s+inet6?\s+(dhcp|auto)", _read(file)):
            yield PortUse(
                f"ifupdown runs DHCP on {device}",
                [f"ifdown {quote(device)}", f"ip link set {quote(device)} up"],
                f"Then remove {device} from {file}: its `iface` stanzas, and its name after "
                "`auto` or `allow-hotplug`.",
            )


def _networkd(device: DeviceState, root: Path) -> Iterator[PortUse]:
    """Yield the use by systemd-networkd, if the port's file enables DHCP (systemd.network(5))."""
    state = _read(root / f"run/systemd/netif/links/{device.ifindex}")
    file = re.search(r"(?m)^NETWORK_FILE=/(.+)$", state)
    if file and re.search(r"(?mi)^\s*DHCP\s*=\s*(yes|true|on|1|ipv[46])", _read(root / file[1])):
        own_file = quote(f"/etc/systemd/network/00-hafw-{device.name}.network")
        text = quote(rf"[Match]\nName={device.name}\n[Link]\nUnmanaged=yes\n")
        yield PortUse(
            f"systemd-networkd runs DHCP on {device.name}, by /{file[1]}",
            [
                f"printf {text} >{own_file}",
                "networkctl reload",
                f"networkctl reconfigure {quote(device.name)}",
            ],
        )


def _network_manager(device: DeviceState, root: Path) -> Iterator[PortUse]:
    """Yield the use by NetworkManager, which tries DHCP on each port that it manages."""
    if "managed=true" in _read(root / f"run/NetworkManager/devices/{device.ifindex}").split():
        own_file = quote(f"/etc/NetworkManager/conf.d/hafw-{device.name}.conf")
        text = quote(rf"[keyfile]\nunmanaged-devices+=interface-name:{device.name}\n")
        yield PortUse(
            f"NetworkManager manages {device.name}",
            [f"printf {text} >{own_file}", f"nmcli device set {quote(device.name)} managed no"],
        )


def _is_dhcpcd_manager(program: RunningProgram) -> bool:
    """Return True for the dhcpcd that serves all interfaces."""
    return program.name == "dhcpcd" and not {"[manager]", "[master]"}.isdisjoint(program.words)


def _dhcpcd_manager(device: str, root: Path) -> Iterator[PortUse]:
    """Yield the use by the system's dhcpcd, unless it excludes the port (dhcpcd.conf(5))."""
    text = _read(root / "etc/dhcpcd.conf")

    def patterns(option: str) -> list[str]:
        lines = re.findall(rf"(?m)^\s*{option}[ \t]+([^#\n]*)", text)
        return " ".join(lines).replace(",", " ").split()

    is_denied = any(fnmatchcase(device, pattern) for pattern in patterns("denyinterfaces"))
    is_allowed = any(
        fnmatchcase(device, pattern) for pattern in patterns("allowinterfaces") or "*"
    )
    if is_allowed and not is_denied:
        script = quote(f"1i denyinterfaces {device} hp-* hb-* hv*")
        yield PortUse(
            f"the system's dhcpcd serves {device}",
            [f"sed -i {script} /etc/dhcpcd.conf", "systemctl restart dhcpcd"],
        )


def _single_clients(device: str, programs: list[RunningProgram]) -> Iterator[PortUse]:
    """Yield the first process of each client that was started for the port."""
    for name in _CLIENTS:
        for program in programs:
            if program.name == name and {device, f"nic-{device}"} & set(program.words):
                advice = "Also remove whatever starts it at boot."
                yield PortUse(f"{name} runs on {device}", [f"kill {program.pid}"], advice)
                break
