"""Offer DHCP and DNS during setup, and name the operator's next step."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path

import click

from hafw.base.durable import write_output
from hafw.base.errors import RefusedError
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.base.process.systemd import has_systemd
from hafw.config.load import read_cluster
from hafw.config.model import ClusterConfig
from hafw.features.services import dnsmasq_file
from hafw.features.services.file_view import FileView
from hafw.tools.setup import dhcp
from hafw.tools.setup.plan import Address, ClusterPlan, MachineInventory
from hafw.tools.setup.templates import cluster_text

FILE = Path(dnsmasq_file.DIRECTORY, "office.conf")
ASKS_MAX = 3
"""How often setup asks again while dnsmasq is missing."""
_MANUAL = "/usr/share/doc/hafw/operating"
_MISSING = (
    "DHCP and DNS need the package dnsmasq on each gateway, and this machine lacks it: run "
    "`apt-get install dnsmasq`"
)


def is_dnsmasq_installed() -> bool:
    """Return True if systemd has a unit for dnsmasq. The package dnsmasq-base has none."""
    spec = ProcessSpec(["systemctl", "cat", "dnsmasq.service"], timeout_s=60)
    return has_systemd() and not run_process(spec).error_output


def offer_dhcp(
    plan: ClusterPlan, machine: MachineInventory, wanted: bool | None, *, ask: bool
) -> ClusterPlan:
    """Return the plan with the segments that get DHCP and DNS. Raises RefusedError.

    A script gets none unless that is `wanted`, because it may bring its own service.
    """
    if wanted is False or not (wanted or ask):
        return plan
    ranges = _possible_ranges(plan, machine)
    if not ranges:
        if wanted:
            raise RefusedError(
                "--dhcp needs an inner segment with an IPv4 VIP and free addresses, and another "
                "segment that leads to the Internet"
            )
        return plan
    if not has_systemd():
        if wanted:
            raise RefusedError("--dhcp needs systemd, which runs dnsmasq")
        return plan
    own_files = _own_files()
    doubts = _other_servers(plan, machine, ranges)
    segments = []
    for segment, value in ranges.items():
        if segment in doubts:
            _say(f"warning: {doubts[segment]}")
        first, last, *_ = value.split(",")
        how = "by this machine's dnsmasq files" if own_files else f"from {first} to {last}"
        question = f"Serve DHCP and DNS on {segment}, with addresses {how}?"
        if wanted or click.confirm(question, default=segment not in doubts, err=True):
            segments.append(segment)
    if not (segments and _await_dnsmasq(ask=not wanted)):
        return plan
    directory = f"{dnsmasq_file.DIRECTORY}/"
    others = [path for path in own_files if not path.startswith(directory)]
    return replace(plan, dhcp=tuple(segments), dnsmasq_files=(directory, *others))


def _possible_ranges(plan: ClusterPlan, machine: MachineInventory) -> dict[str, str]:
    """Return a range for each segment that is known to be an inner one, and has room."""
    if plan.routed or plan.outside is None:
        return {}
    config = read_cluster(cluster_text(plan))
    inner = [segment for segment in plan.vips if segment != plan.outside]
    ranges = {segment: dhcp.dhcp_range(config, segment, machine.routers) for segment in inner}
    return {segment: value for segment, value in ranges.items() if value}


def _own_files() -> list[str]:
    """Return dnsmasq's files with options, if the operator has already set up DHCP in them."""
    files = dnsmasq_file.DnsmasqFiles(FileView())
    if not (files.named("dhcp-range", "dhcp-relay") or FILE.exists()):
        return []
    paths = {option.file for option in files.options} - {dnsmasq_file.DEFAULTS_FILE}
    return sorted(paths & set(files.option_files)) or [f"{dnsmasq_file.DIRECTORY}/"]


def _other_servers(
    plan: ClusterPlan, machine: MachineInventory, segments: Collection[str]
) -> dict[str, str]:
    """Return a sentence for each segment that has, or may have, a DHCP server."""
    devices = {segment: plan.nodes[0].segments[segment].device for segment in segments}
    _say(f"looking for other DHCP servers on {', '.join(devices.values())}")
    try:
        servers = dhcp.find_dhcp_servers(devices.values())
    except OSError as error:
        return dict.fromkeys(segments, f"cannot tell whether another DHCP server runs: {error}")
    doubts = {}
    for segment, device in devices.items():
        if device in servers:
            doubts[segment] = (
                f"the DHCP server {servers[device]} answers on {segment}. Two servers would give "
                "out conflicting addresses, so switch that one off if hafw is to replace it"
            )
        elif machine.port(device).uses_dhcp:
            doubts[segment] = f"{device} has its own address from a DHCP server on {segment}"
    return doubts


def _await_dnsmasq(*, ask: bool) -> bool:
    """Return True once dnsmasq is installed, or False to do without. Raises RefusedError."""
    for _ in range(ASKS_MAX if ask else 0):
        if is_dnsmasq_installed():
            return True
        _say(f"{_MISSING} in another terminal.")
        if not click.confirm("Is it installed now (n to do without)?", default=True, err=True):
            return False
    if not is_dnsmasq_installed():
        raise RefusedError(f"{_MISSING}, or pass --no-dhcp; nothing was changed")
    return True


@dataclass
class FirstFile:
    """The dnsmasq file that this run of setup writes. It never replaces the operator's."""

    segments: list[str]
    routers: Collection[Address]
    _written: str = ""

    def write(self, cluster: str) -> None:
        """Write the file, or fit it to the addresses that the other nodes have reported."""
        if not self.segments:
            return
        if _own_files() and not (self._written and FileView().read(str(FILE)) == self._bytes):
            return
        text = dhcp.dnsmasq_text(read_cluster(cluster), self.segments, self.routers)
        if text != self._written:
            self._written = text
            write_output(FILE, self._bytes)
            FILE.chmod(0o644)
            _say(f"written: {FILE}")

    @property
    def _bytes(self) -> bytes:
        """The content that was written last."""
        return self._written.encode()


def warn_without_dnsmasq(cluster: str, node: str) -> None:
    """Warn if a gateway lacks dnsmasq. It may have no Internet access before it has joined."""
    config = read_cluster(cluster)
    if _dhcp_services(config) & set(config.services_of(node)) and not is_dnsmasq_installed():
        _say(f"warning: {_MISSING}")


def name_next_step(cluster: str) -> None:
    """Say what the operator of a running cluster should do next."""
    config = read_cluster(cluster)
    if _dhcp_services(config):
        _say("Next: connect a PC, which gets its address by DHCP. Then: hafwctl backup FILE")
    else:
        _say(
            "Next: give the hosts their addresses, with the VIP as their router. Change that in "
            f"your DHCP server, or let the gateways serve DHCP and DNS: {_MANUAL}/dhcp-dns.md"
        )


def _dhcp_services(config: ClusterConfig) -> set[str]:
    """Return the services that systemd's dnsmasq runs."""
    services = config.services.items()
    return {name for name, each in services if each.preset.has_dhcp_leases and not each.reload}


def _say(text: str) -> None:
    """Print a message to stderr."""
    click.echo(text, err=True)
