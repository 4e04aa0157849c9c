"""Find what the operating system still does on a provider's port, and how to end that. Shell.

The port must have no address and no client of its own. Otherwise the provider would see a second
customer, and the client's default route would compete with the line's.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from ipaddress import ip_interface
from pathlib import Path
from shlex import quote

from hafw.config.model import ClusterConfig
from hafw.config.sections import SegmentPort
from hafw.kernel.device_list import DeviceState, read_devices

OWN_INTERFACES = ("hv*-*", "hr*-*", "hp-*", "hb-*", "hq-*", "ppp-*", "hafw-*")
"""The names of the interfaces that hafw creates. Many of them have the MAC of a port."""
_NETPLAN_SECTIONS = {"vlan": "vlans", "bond": "bonds", "bridge": "bridges"}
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
    needs_person: bool = False
    """True if the commands could end something that the site needs, such as a VLAN."""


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
        if device := devices.get(port.device):
            found = port_uses(port, device, programs)
            parents = {other.parent_ifindex for other in devices.values() if other.kind == "vlan"}
            if port.addresses or device.ifindex in parents:
                found = [replace(use, needs_person=True) for use in found]
            uses += found
    return uses


def port_uses(
    port: SegmentPort, device: DeviceState, programs: list[RunningProgram], root: Path = Path("/")
) -> list[PortUse]:
    """Return the system's uses of a port, in the order in which to end them."""
    running = {program.name for program in programs}
    uses = [*_ifupdown(port, root)]
    if _NETWORKD in running:
        uses += _networkd(port, device, root)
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
            advice = "If the system sets it at boot, remove it there too."
            if uses:
                advice = "The command is needed only if the address is still there by then."
            uses.append(PortUse(f"{device.name} has the address {address}", [command], advice))
    return uses


def networkd_file(*ports: str) -> str:
    """Return a file that keeps systemd-networkd off these ports and hafw's interfaces."""
    return f"[Match]\nName={' '.join((*ports, *OWN_INTERFACES))}\n[Link]\nUnmanaged=yes\n"


def network_manager_file(*ports: str) -> str:
    """Return a file that keeps NetworkManager off these ports and hafw's interfaces."""
    names = ";".join(f"interface-name:{name}" for name in (*ports, *OWN_INTERFACES))
    return f"[keyfile]\nunmanaged-devices+={names}\n"


def _write_command(text: str, file: str) -> str:
    """Return the shell command that writes a file."""
    escaped = text.replace("\n", r"\n")
    return f"printf {quote(escaped)} >{quote(file)}"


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


def _ifupdown(port: SegmentPort, root: Path) -> Iterator[PortUse]:
    """Yield each file of ifupdown that gives the port an address (interfaces(5))."""
    device = port.device
    methods = "dhcp|auto" if port.addresses else "dhcp|auto|static"
    name = device.replace(".", "[.]")
    directory = root / "etc/network"
    files = [directory / "interfaces"]
    for keyword, pattern in re.findall(r"(?m)^\s*(source\S*)[ \t]+(\S+)", _read(files[0])):
        pattern += "/*" if keyword == "source-directory" else ""
        files += sorted((root if pattern.startswith("/") else directory).glob(pattern.lstrip("/")))
    for file in files:
        if re.search(rf"(?m)^\s*iface\s+{re.escape(device)}\s+inet6?\s+({methods})", _read(file)):
            script = rf"s/^(\s*iface\s+{name}\s+inet6?\s+)({methods})/\1manual/"
            commands = [f"ifdown {quote(device)}", f"sed -E -i {quote(script)} {quote(str(file))}"]
            commands.append(f"ip link set {quote(device)} up")
            yield PortUse(f"ifupdown configures {device}, by {file}", commands)


def _networkd(port: SegmentPort, device: DeviceState, root: Path) -> Iterator[PortUse]:
    """Yield the use by systemd-networkd, if the port gets an address (systemd.network(5))."""
    state = _read(root / f"run/systemd/netif/links/{device.ifindex}")
    file = re.search(r"(?m)^NETWORK_FILE=/(.+)$", state)
    if not file:
        return
    text = _read(root / file[1])
    has_dhcp = re.search(r"(?mi)^\s*DHCP\s*=\s*(yes|true|on|1|ipv[46])", text)
    has_address = not port.addresses and re.search(r"(?m)^\s*Address\s*=", text)
    if not (has_dhcp or has_address):
        return
    problem = f"systemd-networkd configures {device.name}, by /{file[1]}"
    if re.search(r"(?m)^\s*(VLAN|MACVLAN|IPVLAN|VXLAN|Tunnel)\s*=", text):
        advice = "Other interfaces depend on that entry, so remove only its DHCP and addresses."
        yield PortUse(problem, [], advice, needs_person=True)
        return
    own_file = f"/etc/systemd/network/00-hafw-{device.name}.network"
    commands = [_write_command(networkd_file(device.name), own_file)]
    if entry := re.fullmatch(r"10-netplan-([\w.-]+)\.network", Path(file[1]).name):
        commands += _netplan_commands(entry[1], device)
    commands += ["networkctl reload", f"networkctl reconfigure {quote(device.name)}"]
    yield PortUse(problem, commands)


def _netplan_commands(entry: str, device: DeviceState) -> list[str]:
    """Return the commands that keep a boot from waiting for the port to get an address.

    A later file amends an entry (netplan(5)), so cloud-init may write its own file again.
    """
    section = _NETPLAN_SECTIONS.get(device.kind, "ethernets")
    text = f'network:\n  version: 2\n  {section}:\n    "{entry}":\n      optional: true\n'
    file = f"/etc/netplan/99-hafw-{device.name}.yaml"
    return [_write_command(text, file), f"chmod 600 {quote(file)}", "netplan generate"]


def _network_manager(device: DeviceState, root: Path) -> Iterator[PortUse]:
    """Yield the use by NetworkManager, which tries DHCP on each port that it manages."""
    if "managed=true" in _read(root / f"run/NetworkManager/devices/{device.ifindex}").split():
        own_file = f"/etc/NetworkManager/conf.d/hafw-{device.name}.conf"
        commands = [_write_command(network_manager_file(device.name), own_file)]
        commands += [
            "nmcli general reload conf",
            f"nmcli device set {quote(device.name)} managed no",
        ]
        yield PortUse(f"NetworkManager manages {device.name}", commands)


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
        script = quote(f"1i denyinterfaces {device} {' '.join(OWN_INTERFACES)}")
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
