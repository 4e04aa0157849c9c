"""What hafwd has last done with each service, kept in /run for the next hafwd. Shell."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.durable import replace_file
from hafw.base.paths import NodePaths
from hafw.config.services import ServiceConfig
from hafw.features.services.unit_state import RunHistory
from hafw.features.services.wireguard_setup import LoadedTunnel


class ServiceRecord(msgspec.Struct):
    """The state of one service on this gateway."""

    unit: str = ""
    tunnel: str = ""
    was_stopped: bool = False
    """True if the unit was neither running nor about to start when hafw took charge of it."""
    digest: str = ""
    """The `service_digest` of the last load that has ended, even if it has failed."""
    load_error: str = ""
    tunnel_digest: str = ""
    """The `restart_digest` of the file with which the tunnel was started."""
    loaded_tunnel: LoadedTunnel | None = None
    failure: str = ""
    """Why the service counts as failed, or ""."""
    active_failure: str = ""
    """How the service failed when the gateway was last ACTIVE, or ""."""
    held_until: float = 0.0
    """Until when `active_failure` counts without a failed unit, in CLOCK_MONOTONIC."""
    runs: RunHistory = msgspec.field(default_factory=RunHistory)


def service_digest(service: ServiceConfig, contents: Mapping[str, bytes]) -> str:
    """Return a digest of everything whose change calls for a reload."""
    files = [(path, contents.get(path)) for path in sorted(service.paths_in(contents))]
    settings = (service.unit_name, service.is_active_only, service.group)
    commands = (service.reload, service.status)
    return hashlib.sha256(msgspec.msgpack.encode((files, settings, commands))).hexdigest()


def directory_of(paths: NodePaths) -> Path:
    """Return the directory of the records, the staged files and the commands' output."""
    return paths.run / "units"


def read_records(paths: NodePaths) -> dict[str, ServiceRecord]:
    """Return the valid records, by the name of their service."""
    records = {}
    for file in directory_of(paths).glob("*.json"):
        with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
            records[file.stem] = msgspec.json.decode(file.read_bytes(), type=ServiceRecord)
    return records


def save_record(paths: NodePaths, name: str, record: ServiceRecord) -> None:
    """Write a record if its file differs. A full /run must not stop a service."""
    file = directory_of(paths) / f"{name}.json"
    content = msgspec.json.encode(record)
    with suppress(OSError):
        if not file.exists() or file.read_bytes() != content:
            file.parent.mkdir(mode=0o700, exist_ok=True)
            try:
                replace_file(file, content, mode=0o600, durable=False)
            except OSError:
                file.unlink()  # An outdated digest could suppress a reload.


def remove_record(paths: NodePaths, name: str) -> None:
    """Forget a service."""
    with suppress(OSError):
        (directory_of(paths) / f"{name}.json").unlink()
