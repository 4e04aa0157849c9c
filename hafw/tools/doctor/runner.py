"""Run the doctor's checks on a node, apply the safe fixes, and make them persistent. Shell.

A node in a lab or a container is a *guest*. Settings that all namespaces share belong to its host
and are never changed, and nothing is written for a guest's next boot.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.features.aws.model import plan_groups
from hafw.kernel.device_list import read_devices
from hafw.tools.doctor import aws, cards, conntrack, node, system
from hafw.tools.doctor.findings import (
    CHECKS,
    SUBJECTS,
    SYSCTL_FILE,
    CheckedNode,
    CheckOutput,
    Finding,
    read,
)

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
_SUBJECT_CHECKS: tuple[Callable[[CheckedNode], CheckOutput], ...] = (
    system.kernel, system.sysctls, conntrack.conntrack, cards.scaling, cards.offloads, node.links,
    system.clock, node.keys, node.rules, aws.aws,
)  # fmt: skip
"""The function that checks each subject. It has the subject's name."""
_CARD_SUBJECTS = ("scaling", "offloads")
_GATEWAY_SUBJECTS = ("sysctls", "conntrack", *_CARD_SUBJECTS)
_CONTAINER_MARKERS = ("/.dockerenv", "/run/.containerenv", "/run/systemd/container")
_FIRST_PID_NAMESPACE = 0xEFFFFFFC
"""PROC_PID_INIT_INO."""
_CLONE_NEWNS = 0x20000
_MS_REC_SLAVE = 0x4000 | 0x80000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class Fix:
    """An attempt to fix a finding: its error, if any, and whether the fix survives a reboot."""

    finding: Finding
    error: str
    lasts: str


@dataclass(slots=True)
class NodeCheckResult:
    """The result of checking one node: findings, fixes and observations.

    `seen` has the observations by subject, and `unknown` the reason why a subject was not checked.
    """

    guest: bool
    findings: list[Finding] = field(default_factory=list)
    seen: dict[str, list[str]] = field(default_factory=dict)
    unknown: dict[str, str] = field(default_factory=dict)
    fixes: list[Fix] = field(default_factory=list)


def is_guest() -> bool:
    """Return True in a container, or in any network namespace but the initial one.

    Only the initial namespace has netdev_max_backlog (net/core/sysctl_net_core.c).
    """
    return not Path("/proc/sys/net/core/netdev_max_backlog").exists() or in_container()


def in_container() -> bool:
    """Return True if this process has its own PID namespace or a container's marker file
    exists.
    """
    own_pids = os.stat("/proc/self/ns/pid").st_ino != _FIRST_PID_NAMESPACE
    return own_pids or any(map(os.path.exists, _CONTAINER_MARKERS))


def run_checks(examined: CheckedNode, checks: set[str], *, fix: bool) -> NodeCheckResult:
    """Run the checks on a node and, with `fix`, apply the safe fixes.

    Raises StateError if the calling thread is not in the node's network namespace.
    """
    own = {link.address for link in examined.node.links.values()}
    wanted = [
        *own,
        *(address for port in examined.node.segments.values() for address in port.addresses),
    ]
    if {address.text for device in read_devices() for address in device.addresses}.isdisjoint(
        map(str, wanted)
    ):
        raise StateError(
            f"this machine has none of the addresses of {examined.name}: run it on that node, or "
            f"compare `ip -br address` with {examined.config_file}"
        )
    with ThreadPoolExecutor(1) as pool:  # A guest's mounts end with this thread.
        return pool.submit(_check_and_fix if fix else _examine, examined, checks).result()


def _examine(examined: CheckedNode, checks: set[str]) -> NodeCheckResult:
    """Run the selected checks on a node without changing anything."""
    result = NodeCheckResult(is_guest())
    for check_subject in _SUBJECT_CHECKS:
        subject = check_subject.__name__
        if checks.isdisjoint(CHECKS[subject]):
            continue
        if subject in _GATEWAY_SUBJECTS and not examined.is_gateway:
            continue
        if subject == "aws" and not plan_groups(examined.config, examined.name):
            continue
        seen = result.seen[subject] = []
        try:
            if result.guest and subject in _CARD_SUBJECTS:
                mount_private_sysfs()
            for item in check_subject(examined):
                if isinstance(item, str):
                    seen.append(item)
                elif item.check in checks:
                    result.findings.append(_for_guest(item) if result.guest else item)
        except (HafwError, OSError, ValueError) as error:
            result.unknown[subject] = str(error)
    if "kernel" in result.seen and not result.guest:
        result.seen["kernel"] += system.hypervisor_advice(examined)
    return result


def _for_guest(finding: Finding) -> Finding:
    """Adapt a finding to a guest: never fix the host's settings, and persist no sysctl."""
    if finding.machine:
        return replace(finding, safe=False)
    now, lasting, _ = finding.commands[0].partition(f" >>{SYSCTL_FILE}")
    return replace(finding, commands=[now]) if lasting else finding


def mount_private_sysfs() -> None:
    """Mount a private /sys that shows the interfaces of this thread's network namespace.

    The mount lasts as long as the calling thread. Raises KernelError.
    """
    if (
        _libc.unshare(_CLONE_NEWNS)
        or _libc.mount(None, b"/", None, _MS_REC_SLAVE, None)
        # EBUSY means that /sys already belongs to this namespace.
        or (_libc.mount(b"hafw", b"/sys", b"sysfs", 0, None) and ctypes.get_errno() != errno.EBUSY)
    ):
        raise KernelError(ctypes.get_errno(), "a mount", "/sys", "it needs CAP_SYS_ADMIN")


def _check_and_fix(examined: CheckedNode, checks: set[str]) -> NodeCheckResult:
    """Run the checks, apply the safe fixes, and check again to see whether they worked."""
    before = _examine(examined, checks)
    tried = [(finding, run_commands(finding)) for finding in before.findings if finding.safe]
    if not tried:
        return before
    after = _examine(examined, checks)
    for finding, error in tried:
        if not error and any(left.commands == finding.commands for left in after.findings):
            error = "it had no effect"
        lasts = "" if error else _persist(examined, finding, guest=after.guest)
        after.fixes.append(Fix(finding, error, lasts))
    return after


def run_commands(finding: Finding) -> str:
    """Run a finding's commands exactly as they are shown. Return the error, or "" on success."""
    script = ["sh", "-ec", "\n".join(finding.commands)]
    return run_process(ProcessSpec(script, timeout_s=60)).error_output


def _persist(examined: CheckedNode, finding: Finding, *, guest: bool) -> str:
    """Make a fix persistent if possible, and return a sentence on whether it survives a reboot."""
    if finding.check == "sysctl":
        return "hafwd sets it at each start."
    if SUBJECTS[finding.check] not in _CARD_SUBJECTS:
        return f"It persists across reboots{f', by {SYSCTL_FILE}' if finding.machine else ''}."
    if guest or not Path("/run/systemd/system").exists():
        return "It is not persistent: run hafwctl doctor --fix after each start."
    # The unit runs the doctor and not the commands, because interrupt numbers and CPUs may change
    # at a boot.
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
        return f"It is not persistent: {error}."
    return f"{UNIT} does it again at each boot."
