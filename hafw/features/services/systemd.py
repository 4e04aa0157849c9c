"""Read the state of systemd units, and bind units to the role of their group. Shell."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import replace_file
from hafw.config.model import ClusterConfig
from hafw.features.services.commands import ServiceCommands, ServiceError
from hafw.features.services.radvd_file import translated_file
from hafw.features.services.unit_state import PROPERTIES, UnitState

UNIT_DIRECTORY = Path("/etc/systemd/system")
DROP_IN = "00-hafw-services.conf"
"""The name sorts first, so that an operator's drop-ins can override the settings."""
COPY = "00-hafw-services.copy"
"""The translated file of radvd. Like the drop-in beside it, it must exist from the boot on."""
_RADVD_START = "ExecStart=\nExecStart=/usr/sbin/radvd --logmethod stderr_clean --config {file}\n"
_HEADER = "# hafwd writes this file from `services` in cluster.yaml.\n"
HANDOVER_UNIT = "hafw-handover.service"
_SERVICE = f"[Unit]\nBefore={HANDOVER_UNIT}\n"
_FOLLOWER = """\
PartOf=hafw-active@{group}.target
After=hafw-active@{group}.target
StartLimitIntervalSec=0
[Service]
ExecCondition=+/bin/systemctl --quiet is-active hafw-lease@{group}.service
TimeoutStopSec=2
"""
"""With BindsTo= instead of the condition, the start of an enabled unit would fail at each boot,
and so would the upgrade of its package on a BACKUP.
"""
_SET_ASIDE = 'ExecCondition=-+"{python}" -I -m hafw.features.services.drafts {node} {name}\n'
"""Unlike ExecStartPre=, a condition runs before the unit's own check of its files. With -I, a
directory that the service's user can write is not searched for modules.
"""
_FOLLOWER_MARK = b"\nPartOf=hafw-active@"


async def read_unit(commands: ServiceCommands, unit: str) -> UnitState:
    """Return the state of a unit. Raises ServiceError, also if systemd could not start it."""
    argv = ["systemctl", "show", "--property", ",".join(PROPERTIES), unit]
    values = {}
    for line in (await commands.run("systemctl show", argv)).splitlines():
        key, _, value = line.partition("=")
        values[key] = value
    state = UnitState(*(values.get(key, "") for key in PROPERTIES))
    if state.load_state == "not-found":
        raise ServiceError(f"{unit} is not installed")
    if state.load_state != "loaded":
        raise ServiceError(f"{unit} is {'masked' if state.load_state == 'masked' else 'invalid'}")
    return state


def child_processes(parent: str) -> set[int]:
    """Return the IDs of the living children of a process."""
    children = set()
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, ValueError):
            state, its_parent = file.read_bytes().rpartition(b")")[2].split()[:2]
            if its_parent == parent.encode() and state != b"Z":
                children.add(int(file.parent.name))
    return children


async def systemctl(commands: ServiceCommands, *arguments: str) -> None:
    """Run systemctl, and wait for its job. Raises ServiceError."""
    argv = ["systemctl", *arguments]
    await commands.run(" ".join(argv), argv)


def drop_ins(config: ClusterConfig, node: str, contents: Mapping[str, bytes]) -> dict[Path, bytes]:
    """Return the files that hafwd adds to a gateway's units, given the services' files. Pure."""
    files = {}
    for name, service in config.services_of(node).items():
        if not service.unit:
            continue
        directory = UNIT_DIRECTORY / f"{service.unit_name}.d"
        text = _HEADER + _SERVICE
        if service.is_active_only:
            text += _FOLLOWER.format(group=config.service_groups(service)[0])
        else:
            text += "[Service]\n"
        if service.files or service.node_files:
            text += _SET_ASIDE.format(python=sys.executable, node=node, name=name)
        for setting in service.preset.service_settings:
            text += f"{setting}\n"
        if copy := translated_file(config, node, service, contents):
            files[directory / COPY] = copy
            text += _RADVD_START.format(file=directory / COPY)
        files[directory / DROP_IN] = text.encode()
    for group in config.followed_groups(node):
        if units := config.active_units(group):
            text = f"{_HEADER}[Unit]\nWants={' '.join(units)}\n"
            files[UNIT_DIRECTORY / f"hafw-active@{group}.target.d" / DROP_IN] = text.encode()
    return files


def following_units() -> set[str]:
    """Return the units that the present drop-ins bind to a group's role. Raises OSError."""
    units = set()
    for file in UNIT_DIRECTORY.glob(f"*.service.d/{DROP_IN}"):
        if _FOLLOWER_MARK in file.read_bytes():
            units.add(file.parent.name.removesuffix(".d"))
    return units


def write_drop_ins(wanted: dict[Path, bytes]) -> bool:
    """Make these the only drop-ins of hafwd. Return True if a file has changed. Raises OSError."""
    present = {*UNIT_DIRECTORY.glob(f"*.d/{DROP_IN}"), *UNIT_DIRECTORY.glob(f"*.d/{COPY}")}
    has_changed = False
    for file in present - wanted.keys():
        file.unlink()
        with suppress(OSError):
            file.parent.rmdir()
        has_changed = True
    for file, content in wanted.items():
        if file in present and file.read_bytes() == content:
            continue
        # hafwd's umask would hide the files, about which systemd warns.
        if not file.parent.exists():
            file.parent.mkdir()
            file.parent.chmod(0o755)
        mode = 0o600 if file.name == COPY else 0o644
        replace_file(file, content, mode=mode)
        file.chmod(mode)
        has_changed = True
    return has_changed
