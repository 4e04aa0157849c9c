"""Protect a cluster.yaml that has `on_role`, `checks`, `notify` or `services`.

Their commands can run as root, and they often hold a secret, such as the URL of a webhook.
"""

from __future__ import annotations

import stat
from pathlib import Path

from hafw.config.model import ClusterConfig
from hafw.config.providers import password_service
from hafw.config.services import ServiceConfig


def has_commands(config: ClusterConfig) -> bool:
    """Return True if there is a service, or if any other key has a command or a URL."""
    has_urls = bool(config.notify) or any(check.http for check in config.checks.values())
    has_services = config.services != _password_services(config)
    return has_urls or has_services or _runs_commands(config.model_copy(update={"services": {}}))


def _password_services(config: ClusterConfig) -> dict[str, ServiceConfig]:
    """Return the services that `providers` implies. A witness derives them too, and runs none."""
    names = {password_service(name) for name, line in config.providers.items() if line.pppoe}
    return {name: service for name, service in config.services.items() if name in names}


def _runs_commands(config: ClusterConfig) -> bool:
    """Return True if there is a service, or if `on_role`, a check or a receiver has a command."""
    if config.services:
        return True
    in_checks = any(check.command for check in config.checks.values())
    in_notify = any(receiver.command for receiver in config.notify.values())
    return in_checks or in_notify or any(group.on_role for group in config.groups.values())


def without_commands(config: ClusterConfig) -> ClusterConfig:
    """Return a witness's configuration: without `on_role`, `checks`, `notify` and `services`."""
    groups = {
        name: group.model_copy(update={"on_role": []}) for name, group in config.groups.items()
    }
    services = _password_services(config)
    update = {"groups": groups, "checks": {}, "notify": {}, "services": services}
    return config.model_copy(update=update)


def write_access_problem(file: Path, config: ClusterConfig) -> str:
    """Return an error if a user other than root could change the file's commands, or ""."""
    if not (_runs_commands(config) and file.is_file()):
        return ""
    found = file.stat()
    why = f"{file} has commands, which can run as root, and"
    if found.st_uid != 0:
        return f"{why} belongs to uid {found.st_uid}; run: chown root: {file}"
    if found.st_mode & stat.S_IWOTH or (found.st_mode & stat.S_IWGRP and found.st_gid != 0):
        mode = stat.S_IMODE(found.st_mode)
        return f"{why} has mode {mode:04o}, so others may change it; run: chmod 600 {file}"
    return ""


def read_access_note(file: Path, config: ClusterConfig) -> str:
    """Return a warning if every user can read the file's commands or URLs, or ""."""
    with_commands = {
        name: service
        for name, service in config.services.items()
        if service.check or service.reload or service.status
    }
    config = config.model_copy(update={"services": with_commands})
    if not (has_commands(config) and file.is_file() and file.stat().st_mode & stat.S_IROTH):
        return ""
    return f"every user can read its commands or URLs; if they hold a secret: chmod 600 {file}"
