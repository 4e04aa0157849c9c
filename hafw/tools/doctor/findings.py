"""The input and the results of the doctor's checks, and helpers that the checks share."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

from hafw.base.conditions.model import WARNING
from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig

CHECKS = {
    "kernel": ("features", "jit", "codec"),
    "sysctls": (
        "sysctl",
        "sysctl-file",
        "advertisements",
        "log-invalid",
        "tcp-timeout",
        "neighbours",
        "backlog",
    ),
    "conntrack": ("table-full", "table-memory", "buckets"),
    "scaling": ("queues", "interrupts", "rps", "rfs", "xps"),
    "offloads": ("lro", "gro", "gso", "checksums", "source-pruning"),
    "links": ("interface", "mtu", "path-mtu", "snooping", "provider-port"),
    "clock": ("clock-rate", "clocks-differ", "chrony", "timesyncd", "clocksource"),
    "keys": ("key-mode", "key-file", "witness-key", "writable"),
    "rules": ("drops-all", "ports", "may-drop", "legacy", "service"),
    "aws": ("aws-api", "aws-permissions", "aws-routes", "source-check", "secondary-address"),
    "cluster": ("differs", "status"),
}
"""The checks of each subject. The names are a contract: JSON, ``--only``, ``--skip`` and the
systemd unit use them.
"""
SUBJECTS = {name: subject for subject, checks in CHECKS.items() for name in (subject, *checks)}
SYSCTL_FILE = "/etc/sysctl.d/zz-hafw.conf"
"""The file for persistent sysctls. Its name sorts last, so its values win."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A wrong setting that a check has found, with the shell commands that fix it.

    `safe` is True if ``--fix`` may run the commands under traffic. `machine` is True if the
    setting is shared by all network namespaces.
    """

    check: str
    problem: str
    commands: list[str]
    advice: str = ""
    severity: str = WARNING
    safe: bool = False
    machine: bool = False


CheckOutput = Iterator[Finding | str]
"""The output of a subject's checks: findings, and strings that describe what was observed."""


class SubjectRow(TypedDict):
    """What the checks of one subject have observed on one node."""

    node: str
    subject: str
    seen: list[str]
    """The observations, for people."""
    unknown: str
    """Why the subject could not be checked. Empty if it was."""


class FindingRow(TypedDict):
    """A `Finding` in the doctor's output, with its node and its subject."""

    node: str
    subject: str
    check: str
    severity: str
    problem: str
    commands: list[str]
    advice: str
    safe: bool


class FixRow(FindingRow):
    """A finding that ``--fix`` has tried to fix."""

    error: str
    """Why the fix failed. Empty if it worked."""
    lasts: str
    """Whether and how the fix survives a reboot, for people."""


class Diagnosis(TypedDict):
    """The output of `hafwctl doctor --json` (docs/reference/doctor.md)."""

    cluster: str
    healthy: bool
    """True if every subject was checked and nothing was found."""
    subjects: list[SubjectRow]
    findings: list[FindingRow]
    host: list[FindingRow]
    """The findings about the host of a lab or container, which do not count."""
    fixes: list[FixRow]


@dataclass(frozen=True, slots=True)
class CheckedNode:
    """The node that the doctor checks. `peak` is the most conntrack entries its hafwd has seen."""

    config: ClusterConfig
    config_file: Path
    name: str
    peak: int = 0

    @property
    def node(self) -> NodeConfig:
        """The node's configuration."""
        return self.config.nodes[self.name]

    @property
    def is_gateway(self) -> bool:
        """Whether the node is a gateway, and not a witness."""
        return self.node.role == "gateway"


def select_checks(only: Collection[str] = (), skip: Collection[str] = ()) -> set[str]:
    """Return the names of the checks that ``--only`` and ``--skip`` select."""
    return {
        check
        for subject, checks in CHECKS.items()
        for check in checks
        if (not only or check in only or subject in only)
        and not (check in skip or subject in skip)
    }


def read(file: str | Path) -> str:
    """Return a file's text without trailing whitespace, or "" if it cannot be read."""
    try:
        return Path(file).read_text(errors="replace").rstrip()
    except OSError:
        return ""


def is_enabled(unit: str) -> bool:
    """Return True if systemd starts the service with this name at boot."""
    wanted_by = Path("/etc/systemd/system").glob("*.wants")
    return any((directory / f"{unit}.service").is_symlink() for directory in wanted_by)


def persistent_sysctl_commands(key: str, value: int) -> list[str]:
    """Return the shell commands that set a sysctl now and at every boot.

    sysctl(8) prints the line that its files need. At boot, conntrack's keys exist only if its
    module has been loaded.
    """
    module = ["echo nf_conntrack >/etc/modules-load.d/hafw.conf"] if "conntrack" in key else []
    return [f"sysctl -w {key}={value} >>{SYSCTL_FILE}", *module]
