"""Check the kernel, its sysctls and the clock."""

from __future__ import annotations

import platform
import re
from collections.abc import Iterator
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from cluster.gate.own_packets import why_no_own_gate
from hafw.base.conditions.model import FAILURE
from hafw.base.errors import StateError
from hafw.config.attraction import created_interfaces, group_interfaces
from hafw.config.new_cluster import lease_line
from hafw.config.sections import DRIFT
from hafw.features.network.interfaces import uses_ipv6
from hafw.features.network.sysctls import node_sysctls, virtual_sysctls
from hafw.features.providers.requirements import missing_for_lines
from hafw.kernel import sysctl, uapi
from hafw.kernel.bpf_loader import INSTALL_LIBBPF, require_libbpf
from hafw.kernel.device_list import index_of
from hafw.kernel.features import MissingModule, missing_features
from hafw.kernel.hypervisor import VIRTUAL_LEASE_MS, detect_hypervisor
from hafw.kernel.routes import MAIN_TABLE, routes_of_protocol
from hafw.tools.doctor.findings import (
    CheckedNode,
    CheckOutput,
    Finding,
    persistent_sysctl_commands,
    read,
)

TCP_IDLE_S_MIN = 7440
"""RFC 5382, REQ-5: hosts send their first keepalive after two hours."""
BACKLOG = 4096
SLEW_PPM_MAX = round(DRIFT / 2 * 1e6)
_CHRONY_PPM = 83_333.0
"""chrony's default for maxslewrate."""
_POLL_S_DEFAULT = 32
_POLL_S_MIN = 512
"""The PollIntervalMinSec from which systemd-timesyncd stays below `SLEW_PPM_MAX`."""
_SPAN_UNITS_S = {"": 1, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600}
_CLOCKSOURCE = "/sys/devices/system/clocksource/clocksource0"
_POOR_CLOCKS = {"jiffies", "refined-jiffies", "acpi_pm", "hpet", "pit"}
_UNFILTERED = "if hafwd is ever disabled, this node boots as an unfiltered router"
_NETWORKD_FORWARDING = {
    "networkd.conf": ("IPv4Forwarding", "IPv6Forwarding"),
    "networkd.conf.d/*.conf": ("IPv4Forwarding", "IPv6Forwarding"),
    "network/*.network": ("IPForward", "IPv4Forwarding"),
    "network/*.network.d/*.conf": ("IPForward", "IPv4Forwarding"),
}
"""The keys that turn forwarding on, by file. An interface's IPv6Forwarding alone does not."""
_NETWORKD_OFF = ("", "0", "no", "n", "false", "f", "off")


class SysctlLine(NamedTuple):
    """An assignment in a configuration file. `number` counts the lines from 1."""

    file: Path
    number: int
    key: str
    value: str

    @property
    def path(self) -> str:
        """The key as a path below /proc/sys."""
        return self.key if self.key.startswith("net/") else sysctl.dotted_name(self.key)


def _number(key: str) -> int | None:
    """Read a numeric sysctl, or return None if it does not exist."""
    text = read(f"/proc/sys/{key.replace('.', '/')}")
    return int(text) if text else None


def kernel(examined: CheckedNode) -> CheckOutput:
    """Check that the kernel has the features that hafw needs, and that the BPF JIT is on."""
    yield f"Linux {platform.release()}"
    ipv6 = uses_ipv6(examined.config, examined.name)
    for lack in missing_features(examined.node.role, ipv6=ipv6):
        command = "uname -r; cat /proc/cmdline"
        if isinstance(lack, MissingModule):
            command = f"modprobe {lack.module}"
        yield Finding("features", str(lack), [command], severity=FAILURE)
    for problem, command in missing_for_lines(examined.config, examined.name).items():
        yield Finding("features", problem, [command], severity=FAILURE)
    if examined.is_gateway:
        try:
            require_libbpf()
        except StateError as error:
            yield Finding("features", str(error), [INSTALL_LIBBPF], severity=FAILURE)
    if examined.is_gateway and why_no_own_gate():
        problem = "this kernel has no BTF, which a gateway needs"
        advice = "Boot a kernel with CONFIG_DEBUG_INFO_BTF."
        yield Finding("features", problem, ["uname -r"], advice, FAILURE)
    if examined.is_gateway and _number(key := "net.core.bpf_jit_enable") == 0:
        problem = "the BPF JIT compiler is off: the gate is interpreted for each packet"
        advice = "It applies only to programs that are loaded afterwards."
        yield Finding("jit", problem, persistent_sysctl_commands(key, 1), advice, machine=True)


def hypervisor_advice(examined: CheckedNode) -> list[str]:
    """Name the hypervisor, if there is one, and recommend its settings and any fixed lease.

    These are no findings: a guest cannot read the settings, and a short lease may be intended.
    """
    hypervisor = detect_hypervisor()
    if hypervisor is None:
        return []
    advice = [f"a virtual machine on {hypervisor.name}"]
    interfaces = group_interfaces(examined.config, examined.name)
    if any(not (interface.routed or interface.own_mac) for interface in interfaces):
        advice.append(f"for the virtual MAC, {hypervisor.setting}")
    config = examined.config
    acts_on_silence = config.quorum in ("two-node", "fallback", "take-over")
    if examined.is_gateway and acts_on_silence and config.lease.base_ms < VIRTUAL_LEASE_MS:
        advice.append(
            f"recommended: `{lease_line(VIRTUAL_LEASE_MS)}` in cluster.yaml, so that a short "
            f"pause of this machine causes no failover with quorum: {config.quorum}"
        )
    return advice


def sysctls(examined: CheckedNode) -> CheckOutput:
    """Check the sysctls that hafwd needs, and conntrack, neighbour and backlog settings."""
    wanted = node_sysctls(examined.node)
    interfaces = [
        interface
        for interface in created_interfaces(examined.config, examined.name)
        if index_of(interface.name)
    ]
    if interfaces:  # Otherwise other software may be the gateway here and need the current values.
        wanted += [setting for device in interfaces for setting in virtual_sysctls(device)]
        yield f"{len(wanted)} that hafwd sets"
        for setting in wanted:
            if (value := read(f"/proc/sys/{setting.key}")) not in ("", setting.value):
                key = sysctl.dotted_name(setting.key)
                problem = f"{key} is {value} and must be {setting.value}: {setting.why}"
                command = f"sysctl -w {quote(key)}={setting.value}"
                yield Finding("sysctl", problem, [command], severity=FAILURE, safe=True)
    else:
        yield "hafwd sets the sysctls that it needs when it starts"
    yield from _sysctl_files(wanted)
    yield from _advertisements(examined)
    if _number(key := "net.netfilter.nf_conntrack_log_invalid"):
        problem = "the kernel logs invalid packets: whoever sends them fills the log"
        yield Finding("log-invalid", problem, persistent_sysctl_commands(key, 0))
    idle_s = _number(key := "net.netfilter.nf_conntrack_tcp_timeout_established")
    if idle_s is not None and idle_s < TCP_IDLE_S_MIN:
        problem = (
            f"idle TCP connections are forgotten after {idle_s} s, before their first keepalive, "
            "and strict tracking does not pick them up again"
        )
        yield Finding("tcp-timeout", problem, persistent_sysctl_commands(key, TCP_IDLE_S_MIN))
    yield from _neighbours("ipv4", "arp_cache")
    yield from _neighbours("ipv6", "ndisc_cache")
    yield from _backlog()


def _advertisements(examined: CheckedNode) -> CheckOutput:
    """Yield a finding for each segment with routes from advertisements that it should ignore.

    systemd-networkd and NetworkManager read the advertisements themselves, whatever the sysctl is.
    """
    learning = {route.ifindex for route in routes_of_protocol(MAIN_TABLE, uapi.RTPROT_RA)}
    for name, port in examined.node.segments.items():
        if index_of(port.device) in learning and not port.accept_ra:
            yield Finding(
                "advertisements",
                f"the system learns routes from router advertisements on {port.device}, which may "
                f"be this cluster's own, although segment {name} has no accept_ra",
                [f"ip -6 route show dev {quote(port.device)} proto ra"],
                "If you need these routes, set accept_ra in cluster.yaml. Otherwise turn them off "
                "in the system's network configuration: IPv6AcceptRA=no for systemd-networkd.",
            )


def sysctl_lines() -> Iterator[SysctlLine]:
    """Yield the assignments in the administrator's sysctl files."""
    files = [Path("/etc/sysctl.conf"), *Path("/etc/sysctl.d").glob("*.conf")]
    for file in sorted({file.resolve() for file in files}):
        for number, line in enumerate(read(file).split("\n"), 1):
            key, _, value = (part.strip() for part in line.lstrip("- \t").partition("="))
            if value:
                yield SysctlLine(file, number, key, value)


def _sysctl_files(wanted: list[sysctl.Sysctl]) -> CheckOutput:
    """Yield a finding for each line in the system's files that sets forwarding or contradicts
    hafwd.
    """
    yield from forwarding_settings()
    right = {setting.key: setting.value for setting in wanted}
    for line in sysctl_lines():
        if right.get(line.path, line.value) != line.value:
            harm = f"hafwd needs {right[line.path]}, and has to restore it each time"
            yield _unwanted_line(line, harm)


def forwarding_settings() -> Iterator[Finding]:
    """Yield a finding for each line by which sysctl or systemd-networkd sets IP forwarding."""
    for line in sysctl_lines():
        is_global = re.fullmatch(r"net/ipv[46]/(ip_forward|conf/all/forwarding)", line.path)
        of_interface = re.fullmatch(r"net/ipv4/conf/[^/]+/forwarding", line.path)
        if (is_global or of_interface) and line.value != "0":
            yield _unwanted_line(line, _UNFILTERED)
        elif is_global:
            yield _unwanted_line(line, "each `sysctl --system` stops the traffic for a moment")
    for pattern, keys in _NETWORKD_FORWARDING.items():
        for file in sorted(Path("/etc/systemd").glob(pattern)):
            for number, text in enumerate(read(file).split("\n"), 1):
                key, _, value = (part.strip() for part in text.partition("="))
                if key in keys and value.lower() not in _NETWORKD_OFF:
                    line = SysctlLine(file.resolve(), number, key, value)
                    yield _unwanted_line(line, _UNFILTERED)


def _unwanted_line(line: SysctlLine, harm: str) -> Finding:
    """Return the finding for a line, whose fix turns the line into a comment."""
    command = f"sed -i '{line.number}s/^/# /' {quote(str(line.file))}"
    problem = f"{line.file} sets {line.key} to {line.value}: {harm}"
    return Finding("sysctl-file", problem, [command], machine=True)


def _neighbours(family: str, cache: str) -> CheckOutput:
    """Yield a finding if a neighbour table is close to its limits.

    Above gc_thresh2 the kernel evicts entries, and at gc_thresh3 it refuses new ones
    (net/core/neighbour.c, neigh_alloc).
    """
    key = f"net.{family}.neigh.default.gc_thresh"
    rows = _rows(f"stat/{cache}")[1:]
    soft = _number(f"{key}2")
    hard = _number(f"{key}3")
    if rows and soft and hard and (count := int(rows[0][0], 16)) >= 0.8 * min(soft, hard):
        soft_wanted = max(soft, 2 << count.bit_length())
        yield Finding(
            "neighbours",
            f"{count:,} IPv{family[-1]} neighbours: above {soft:,} the kernel evicts entries, "
            f"and at {hard:,} it cannot reach new hosts",
            persistent_sysctl_commands(f"{key}3", max(hard, 2 * soft_wanted))
            + persistent_sysctl_commands(f"{key}2", soft_wanted),
            "On each gateway.",
            safe=True,
            machine=True,
        )


def _backlog() -> CheckOutput:
    """Yield a finding if packets were dropped because netdev_max_backlog is too small."""
    size = _number(key := "net.core.netdev_max_backlog")
    dropped = sum(int(row[1], 16) for row in _rows("softnet_stat"))
    if dropped and size is not None and size < BACKLOG:
        problem = f"{dropped:,} packets were dropped since the boot at a CPU's backlog of {size:,}"
        yield Finding(
            "backlog", problem, persistent_sysctl_commands(key, BACKLOG), safe=True, machine=True
        )


def _rows(name: str) -> list[list[str]]:
    """Read a file under /proc/net as rows of words."""
    return [line.split() for line in read(f"/proc/thread-self/net/{name}").splitlines()]


def clock(_examined: CheckedNode) -> CheckOutput:
    """Check that the clock source is precise, and that no time daemon can slew too fast."""
    source = read(f"{_CLOCKSOURCE}/current_clocksource")
    yield f"source {source or 'unknown'}"
    others = read(f"{_CLOCKSOURCE}/available_clocksource").split()  # The best comes first.
    if source in _POOR_CLOCKS and (
        better := [clock for clock in others if clock not in _POOR_CLOCKS]
    ):
        yield Finding(
            "clocksource",
            f"the clock source {source} is slow or coarse, and leases and the gate depend on it",
            [f"echo {better[0]} >{_CLOCKSOURCE}/current_clocksource"],
            "To make it persistent, remove clocksource= from the kernel's command line.",
            machine=True,
        )
    yield from time_daemons()


def time_daemons() -> CheckOutput:
    """Check the slew of chrony and of systemd-timesyncd. Raises OSError without root."""
    yield from _timesyncd()
    yield from _chrony()


def _timesyncd() -> CheckOutput:
    """Check that a running systemd-timesyncd cannot slew the clock too fast.

    It gives the kernel's PLL up to 0.4 s, with the time constant log2(poll interval) - 4. The
    kernel shifts the offset right by 2 more than that constant in each second.
    """
    if not Path("/run/systemd/timesync").exists():
        return
    poll_s = _shortest_poll_s()
    rate = 0.4 * 4 / 2 ** (max(poll_s, 16).bit_length() - 1)
    yield f"systemd-timesyncd slews by {rate:.1%} at most"
    if poll_s < _POLL_S_MIN:
        directory = "/etc/systemd/timesyncd.conf.d"
        setting = f"[Time]\\nPollIntervalMinSec={_POLL_S_MIN}\\n"
        yield Finding(
            "timesyncd",
            f"systemd-timesyncd may slew the clock by {rate:.1%}; beyond {DRIFT:.0%} two nodes "
            "may be ACTIVE",
            [
                f"mkdir -p {directory}",
                f"printf '{setting}' >{directory}/zz-hafw.conf",
                "systemctl restart systemd-timesyncd",
            ],
            severity=FAILURE,
            machine=True,
        )


def _shortest_poll_s() -> int:
    """Return timesyncd's PollIntervalMinSec. A time span with an unknown unit counts as short."""
    roots = [Path(root, "systemd") for root in ("/usr/lib", "/usr/local/lib", "/run", "/etc")]
    drop_ins = {file.name: file for root in roots for file in root.glob("timesyncd.conf.d/*.conf")}
    files = [roots[-1] / "timesyncd.conf", *(drop_ins[name] for name in sorted(drop_ins))]
    text = "\n".join(map(read, files))
    spans = re.findall(r"(?m)^[ \t]*PollIntervalMinSec[ \t]*=(.*)", text)
    if not spans:
        return _POLL_S_DEFAULT
    parts = re.findall(r"(\d+)(?:\.\d+)?\s*([a-z]*)", spans[-1])
    return sum(int(number) * _SPAN_UNITS_S.get(unit, 0) for number, unit in parts)


def _chrony() -> CheckOutput:
    """Check that a running chrony cannot slew the clock too fast. Raises OSError without root."""
    files = [Path("/etc/chrony/chrony.conf"), Path("/etc/chrony.conf")]
    file = next(filter(Path.exists, files), None)
    if file and Path("/run/chrony/chronyd.pid").exists():
        ppm = [_CHRONY_PPM, *_slew_rates(file)][-1]
        yield f"chrony slews by {ppm / 1e6:.1%} at most"
        if ppm > SLEW_PPM_MAX:
            yield Finding(
                "chrony",
                f"chrony may slew the clock by {ppm / 1e6:.1%}; beyond {DRIFT:.0%} two nodes may "
                "be ACTIVE",
                [f"sed -i '$a maxslewrate {SLEW_PPM_MAX}' {file}", "systemctl restart chronyd"],
                severity=FAILURE,
                machine=True,
            )


def _slew_rates(file: Path, depth: int = 3) -> list[float]:
    """Return the maxslewrate values in a chrony file and its includes, in reading order."""
    rates = []
    for word, rest in re.findall(r"(?m)^\s*(\w+)[ \t]+(.*\S)", read(file)):
        if word.lower() == "maxslewrate" and re.fullmatch(r"\d+(\.\d*)?(e\d+)?", rest):
            rates.append(float(rest))
        elif word.lower() in ("confdir", "include") and depth:
            for name in rest.split():
                named = Path(name, "*.conf") if word.lower() == "confdir" else Path(name)
                for other in sorted(named.parent.glob(named.name)):
                    rates += _slew_rates(other, depth - 1)
    return rates
