"""Read the state of systemd units, and bind units to the role of their group. Shell."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.config.presets import preset_of
from hafw.durable import replace_file
from hafw.services.commands import ServiceCommands, ServiceError

UNIT_DIRECTORY = Path("/etc/systemd/system")
DROP_IN = "00-hafw-services.conf"
"""The name sorts first, so that an operator's drop-ins can override the settings."""
_HEADER = "# hafwd writes this file from `services` in cluster.yaml.\n"
_FOLLOWER = """\
[Unit]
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
_PROPERTIES = ("LoadState", "ActiveState", "SubState", "Job", "NeedDaemonReload")


class UnitState(NamedTuple):
    """The `_PROPERTIES` of a unit, as org.freedesktop.systemd1(5) defines them."""

    load_state: str
    active_state: str
    sub_state: str
    job: str
    need_daemon_reload: str

    @property
    def is_running(self) -> bool:
        """True if the unit has started, and has not ended since."""
        return self.active_state in ("active", "reloading")

    @property
    def is_changing(self) -> bool:
        """True while systemd starts or stops the unit. The pause after a crash does not count."""
        if self.sub_state == "auto-restart":
            return False
        return bool(self.job) or self.active_state in ("activating", "deactivating")


async def read_unit(commands: ServiceCommands, unit: str) -> UnitState:
    """Return the state of a unit. Raises ServiceError, also if systemd could not start it."""
    argv = ["systemctl", "show", "--property", ",".join(_PROPERTIES), unit]
    values = {}
    for line in (await commands.run("systemctl show", argv)).splitlines():
        key, _, value = line.partition("=")
        values[key] = value
    state = UnitState(*(values.get(key, "") for key in _PROPERTIES))
    if state.load_state == "not-found":
        raise ServiceError(f"{unit} is not installed")
    if state.load_state != "loaded":
        raise ServiceError(f"{unit} is {'masked' if state.load_state == 'masked' else 'invalid'}")
    return state


async def systemctl(commands: ServiceCommands, *arguments: str) -> None:
    """Run systemctl, and wait for its job. Raises ServiceError."""
    argv = ["systemctl", *arguments]
    await commands.run(" ".join(argv), argv)


def drop_ins(config: ClusterConfig, node: str) -> dict[str, str]:
    """Return the drop-in of each unit that needs one on a gateway, by the unit's name. Pure."""
    texts = {}
    for group in config.followed_groups(node):
        units = config.active_units(group)
        if units:
            texts[f"hafw-active@{group}.target"] = f"{_HEADER}[Unit]\nWants={' '.join(units)}\n"
        for unit in units:
            texts[unit] = _HEADER + _FOLLOWER.format(group=group)
            for setting in preset_of(unit).service_settings:
                texts[unit] += f"{setting}\n"
    return texts


def write_drop_ins(texts: dict[str, str]) -> bool:
    """Make these the only drop-ins of hafwd. Return True if a file has changed. Raises OSError."""
    wanted = {UNIT_DIRECTORY / f"{unit}.d" / DROP_IN: text for unit, text in texts.items()}
    present = set(UNIT_DIRECTORY.glob(f"*.d/{DROP_IN}"))
    has_changed = False
    for file in present - wanted.keys():
        file.unlink()
        with suppress(OSError):
            file.parent.rmdir()
        has_changed = True
    for file, text in wanted.items():
        if file in present and file.read_bytes() == text.encode():
            continue
        # hafwd's umask would hide the files, about which systemd warns.
        if not file.parent.exists():
            file.parent.mkdir()
            file.parent.chmod(0o755)
        replace_file(file, text.encode(), mode=0o644)
        file.chmod(0o644)
        has_changed = True
    return has_changed
