"""Run the checks on a node, then what is safe of their commands, and see that it lasts. Shell.

A node in a lab or a container is a *guest*: what all namespaces share is its host's, and is never
changed. Neither is anything written for a guest's next boot.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from hafw.doctor import cards, conntrack, node, system
from hafw.doctor.findings import CHECKS, SUBJECTS, SYSCTL_FILE, Examined, Finding, Said, read
from hafw.errors import HafwError, KernelError, StateError
from hafw.instance import write_atomically
from hafw.kernel.device_list import read_devices

UNIT = Path("/etc/systemd/system/hafw-doctor.service")
_UNIT_TEXT = """\
# Written by hafwctl doctor --fix (format 1). To undo: systemctl disable hafw-doctor
[Unit]
Description=hafw, settings of the network cards
ConditionPathExists={program}
Wants=network-online.target
After=network-online.target hafwd.service

[Service]
Type=oneshot
ExecStart="{program}" doctor --node {node} --fix {only}

[Install]
WantedBy=hafwd.service
"""
_LOOKS: tuple[Callable[[Examined], Said], ...] = (
    system.kernel, system.sysctls, conntrack.conntrack, cards.scaling, cards.offloads, node.links,
    system.clock, node.keys, node.rules,
)  # fmt: skip
"""Each is named as its subject."""
_OF_CARDS = ("scaling", "offloads")
_OF_GATEWAYS = ("sysctls", "conntrack", *_OF_CARDS)
_OF_CONTAINERS = ("/.dockerenv", "/run/.containerenv", "/run/systemd/container")
_FIRST_PID_NAMESPACE = 0xEFFFFFFC
"""PROC_PID_INIT_INO."""
_CLONE_NEWNS, _MS_REC_SLAVE = 0x20000, 0x4000 | 0x80000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class Fix:
    """Commands that were run. `lasts`: what becomes of it at a boot."""

    finding: Finding
    error: str
    lasts: str


@dataclass(slots=True)
class Visit:
    """By subject: what was `seen`, and why one is `unknown`."""

    guest: bool
    findings: list[Finding] = field(default_factory=list)
    seen: dict[str, list[str]] = field(default_factory=dict)
    unknown: dict[str, str] = field(default_factory=dict)
    fixes: list[Fix] = field(default_factory=list)


def is_guest() -> bool:
    """net/core/sysctl_net_core.c: the first network namespace alone has netdev_max_backlog."""
    return not Path("/proc/sys/net/core/netdev_max_backlog").exists() or in_container()


def in_container() -> bool:
    own_pids = os.stat("/proc/self/ns/pid").st_ino != _FIRST_PID_NAMESPACE
    return own_pids or any(map(os.path.exists, _OF_CONTAINERS))


def visit(examined: Examined, checks: set[str], *, fix: bool) -> Visit:
    """In the calling thread's network namespace. Raises StateError if that is not the node's."""
    own = {link.address for link in examined.node.links.values()}
    wanted = [*own, *(at for port in examined.node.segments.values() for at in port.addresses)]
    if {at.text for each in read_devices() for at in each.addresses}.isdisjoint(map(str, wanted)):
        raise StateError(
            f"this machine has none of the addresses of {examined.name}: run it on that node, or "
            f"compare `ip -br address` with {examined.config_file}"
        )
    with ThreadPoolExecutor(1) as pool:  # A guest's mounts end with this thread.
        return pool.submit(_treat if fix else _examine, examined, checks).result()


def _examine(examined: Examined, checks: set[str]) -> Visit:
    result = Visit(is_guest())
    for look in _LOOKS:
        subject = look.__name__
        if checks.isdisjoint(CHECKS[subject]):
            continue
        if subject in _OF_GATEWAYS and not examined.is_gateway:
            continue
        seen = result.seen[subject] = []
        try:
            if result.guest and subject in _OF_CARDS:
                own_sysfs()
            for said in look(examined):
                if isinstance(said, str):
                    seen.append(said)
                elif said.check in checks:
                    result.findings.append(_for_guest(said) if result.guest else said)
        except (HafwError, OSError, ValueError, subprocess.SubprocessError) as error:
            result.unknown[subject] = str(error)
    return result


def _for_guest(finding: Finding) -> Finding:
    if finding.machine:
        return replace(finding, safe=False)
    now, lasting, _ = finding.commands[0].partition(f" >>{SYSCTL_FILE}")
    return replace(finding, commands=[now]) if lasting else finding


def own_sysfs() -> None:
    """/sys shows the devices of whoever mounted it: mount it anew, for the calling thread alone
    and for good. Raises KernelError."""
    if (
        _libc.unshare(_CLONE_NEWNS)
        or _libc.mount(None, b"/", None, _MS_REC_SLAVE, None)
        # EBUSY: it is this namespace's already.
        or (_libc.mount(b"hafw", b"/sys", b"sysfs", 0, None) and ctypes.get_errno() != errno.EBUSY)
    ):
        raise KernelError(ctypes.get_errno(), "a mount", "/sys", "it needs CAP_SYS_ADMIN")


def _treat(examined: Examined, checks: set[str]) -> Visit:
    before = _examine(examined, checks)
    tried = [(finding, _run(finding)) for finding in before.findings if finding.safe]
    if not tried:
        return before
    after = _examine(examined, checks)
    for finding, error in tried:
        if not error and any(left.commands == finding.commands for left in after.findings):
            error = "it had no effect"
        lasts = "" if error else _make_last(examined, finding, guest=after.guest)
        after.fixes.append(Fix(finding, error, lasts))
    return after


def _run(finding: Finding) -> str:
    """The very lines that are shown. Returns what went wrong."""
    script = ["sh", "-ec", "\n".join(finding.commands)]
    try:
        done = subprocess.run(script, capture_output=True, text=True, timeout=60, check=False)
    except subprocess.TimeoutExpired:
        return "it did not end within a minute"
    return (done.stderr.strip() or f"exit code {done.returncode}") if done.returncode else ""


def _make_last(examined: Examined, finding: Finding, *, guest: bool) -> str:
    if finding.check == "sysctl":
        return "hafwd sets it at each start."
    if SUBJECTS[finding.check] not in _OF_CARDS:
        return f"It lasts over a reboot{f', by {SYSCTL_FILE}' if finding.machine else ''}."
    if guest or not Path("/run/systemd/system").exists():
        return "It does not last: run hafwctl doctor --fix after each start."
    # Not the commands: interrupts have other numbers after a boot, and CPUs may have come.
    link = UNIT.with_name("hafwd.service.wants") / UNIT.name
    earlier = re.findall(r"--only (\S+)", read(UNIT)) if link.is_symlink() else []
    only = " ".join(f"--only {check}" for check in sorted({finding.check, *earlier}))
    program = Path(sys.executable).with_name("hafwctl")
    text = _UNIT_TEXT.format(program=program, node=examined.name, only=only)
    try:
        link.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(UNIT, text.encode(), mode=0o644)
        if not link.is_symlink():
            link.symlink_to(UNIT)
    except (OSError, StateError) as error:
        return f"It does not last: {error}."
    return f"{UNIT} does it again at each boot."
