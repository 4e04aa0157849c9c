"""Select the findings that `hafwctl setup` offers to fix before hafwd first starts (ADR 0042)."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from hafw.base.errors import HafwError, KernelError
from hafw.features.network.foreign_chains import find_dead_ends
from hafw.tools.doctor import conntrack, firewall, system
from hafw.tools.doctor.findings import CheckedNode, CheckOutput, Finding, is_enabled, read
from hafw.tools.doctor.runner import is_guest

Checks = dict[str, Callable[[], CheckOutput]]
"""Checks, by the name of what they examine."""


def node_checks(examined: CheckedNode) -> Checks:
    """Return the checks that apply to this node on this machine."""
    checks: Checks = {"the firewall": partial(_ports, examined)}
    has_own_system = _has_own_system()
    if examined.is_gateway and has_own_system:
        checks["forwarding and nftables.service"] = _boot_settings
    if examined.is_gateway and not is_guest():
        checks["the connection table"] = conntrack.default_limit
    if has_own_system:
        checks["the time daemon"] = _slew
    return checks


def setup_port_checks(devices: Collection[str], port: int, versions: Collection[int]) -> Checks:
    """Return the check of the TCP port on which setup is about to listen."""
    return {"setup's port": partial(firewall.closed_setup_port, devices, port, versions)}


def find(checks: Checks) -> tuple[list[Finding], list[str]]:
    """Run checks without changing a setting, and return their findings and notes for people."""
    findings = []
    notes = []
    for subject, check in checks.items():
        try:
            for item in check():
                if isinstance(item, Finding):
                    findings.append(item)
                else:
                    notes.append(item)
        except (HafwError, OSError, ValueError) as error:
            # A witness needs no CAP_NET_ADMIN, and doctor skips its rules in the same way.
            if not (isinstance(error, KernelError) and error.errno == errno.EPERM):
                notes.append(f"warning: cannot check {subject}: {error}")
    return findings, notes


def _has_own_system() -> bool:
    """Return True if the settings in /etc are this node's, and not those of a lab's host.

    A container has its own if systemd has booted it.
    """
    if not is_guest():
        return True
    try:
        shares_network = os.path.samefile("/proc/1/ns/net", "/proc/thread-self/ns/net")
    except OSError:
        return False
    is_booted = read("/proc/1/comm") == "systemd" and Path("/run/systemd/system").is_dir()
    return shares_network and is_booted


def _ports(examined: CheckedNode) -> CheckOutput:
    """Yield a finding for each chain that closes one of the cluster's ports."""
    yield from firewall.closed_ports(examined, find_dead_ends(examined.config, examined.name))


def _boot_settings() -> CheckOutput:
    """Yield the findings on forwarding and nftables.service, unless keepalived needs both."""
    findings = [*system.forwarding_settings(), *firewall.nftables_service()]
    if findings and is_enabled("keepalived"):
        yield (
            "keepalived is enabled, so IP forwarding and nftables.service stay as they are. When "
            "hafw has replaced keepalived, run hafwctl setup here again"
        )
    else:
        yield from findings


def _slew() -> CheckOutput:
    """Yield the findings on a time daemon's slew rate, without the observations."""
    for item in system.time_daemons():
        if isinstance(item, Finding):
            yield item
