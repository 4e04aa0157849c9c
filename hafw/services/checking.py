"""Test the files of services before they are installed. Shell.

hafwd's sandbox allows no mount namespace, so the programs read copies below a private directory.
"""

from __future__ import annotations

import asyncio
import os
import re
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path

from hafw.config.model import ClusterConfig
from hafw.config.services import ServiceConfig
from hafw.durable import replace_file
from hafw.paths import NodePaths
from hafw.roles.commands import has_systemd
from hafw.services.commands import ServiceCommands, ServiceError
from hafw.services.radvd_file import radvd_problem
from hafw.services.record import directory_of
from hafw.services.systemd import read_unit
from hafw.services.wireguard_file import check_tunnel

DNSMASQ_FILE = "/etc/dnsmasq.conf"
DNSMASQ_DIRECTORY = "/etc/dnsmasq.d"
_DNSMASQ_IGNORED = (".dpkg-dist", ".dpkg-old", ".dpkg-new")
"""The endings that Debian's /etc/default/dnsmasq excludes."""
_DNSMASQ_INCLUDE = re.compile(rb'(?m)^([ \t]*conf-(?:file|dir)[ \t]*=[ \t]*"?)(/[^\s,"]*)')
RADVD_FILE = "/etc/radvd.conf"


async def check_services(
    config: ClusterConfig,
    paths: NodePaths,
    contents: Mapping[str, bytes],
    deleted: Collection[str] = (),
) -> list[str]:
    """Return why this gateway could not run the services with these files, given by path.

    `deleted` has the paths of installed files that would be gone.
    """

    async def problem_of(name: str, service: ServiceConfig) -> str:
        """Return the problem of one service, or ""."""
        commands = ServiceCommands(paths, name, service.timeout_s)
        try:
            await _check_unit(commands, service, contents)
            await _check_copies(commands, service, contents, deleted, directory_of(paths))
            _check_advertisements(config, paths.node, service, contents)
        except ServiceError as error:
            return f"service {name}: {error}"
        except OSError as error:
            return f"service {name}: its files cannot be copied for the check: {error.strerror}"
        return ""

    services = config.services_of(paths.node)
    problems = await asyncio.gather(*map(problem_of, services, services.values()))
    return [problem for problem in problems if problem]


async def check_files(commands: ServiceCommands, service: ServiceConfig, root: str = "") -> None:
    """Test a service's files below `root`, or the installed ones. Raises ServiceError."""
    if service.check:
        listed = service.files + service.node_files
        first = root + listed[0] if listed else ""
        variables = {"HAFW_ROOT": root, "HAFW_FILE": first}
        await commands.run("the check", ["/bin/sh", "-c", service.check], variables=variables)
    elif service.program == "wireguard":
        await asyncio.to_thread(_check_tunnel_file, root, service.tunnel_file)
    elif service.program:
        result = await commands.attempt(_test_command(service, root))
        if result.error:
            place = _place_of_error(result.error_output, service, root)
            raise commands.failure(f"{service.program}'s check{place}", result)


def require_manager(service: ServiceConfig) -> None:
    """Raise ServiceError if nothing on this machine could load the files of a service's unit."""
    if service.unit and not (has_systemd() or service.reload or service.tunnel):
        raise ServiceError("this gateway does not run systemd, so the service needs `reload`")


async def _check_unit(
    commands: ServiceCommands, service: ServiceConfig, paths: Collection[str]
) -> None:
    """Raise ServiceError unless the service's unit is installed, or is one of its files."""
    require_manager(service)
    names = {Path(path).name for path in service.paths_in(paths)}
    template = re.sub(r"@.*", "@.service", service.unit_name)
    if service.unit and has_systemd() and names.isdisjoint({service.unit_name, template}):
        await read_unit(commands, service.unit_name)


def _check_advertisements(
    config: ClusterConfig, node: str, service: ServiceConfig, contents: Mapping[str, bytes]
) -> None:
    """Raise ServiceError if radvd would not advertise the VIPs' router with these files."""
    if problem := radvd_problem(config, node, service, contents, has_systemd=has_systemd()):
        raise ServiceError(problem)


async def _check_copies(
    commands: ServiceCommands,
    service: ServiceConfig,
    contents: Mapping[str, bytes],
    deleted: Collection[str],
    parent: Path,
) -> None:
    """Test the files in a temporary directory. Raises ServiceError and OSError."""
    if not (service.check or service.program):
        return
    await asyncio.to_thread(parent.mkdir, mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as root:
        await asyncio.to_thread(_stage, service, contents, deleted, root)
        await check_files(commands, service, root)


def _stage(
    service: ServiceConfig, contents: Mapping[str, bytes], deleted: Collection[str], root: str
) -> None:
    """Write the files that the check reads below `root`. Raises OSError."""
    files = {path: contents[path] for path in service.paths_in(contents) if path in contents}
    for directory in service.directories:
        Path(root + directory).mkdir(parents=True, exist_ok=True)
    if service.program == "dnsmasq":
        Path(root + DNSMASQ_DIRECTORY).mkdir(parents=True, exist_ok=True)  # It may be empty.
        files = _whole_dnsmasq_configuration(files, deleted, root)
    for path, content in files.items():
        copy = Path(root + path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        replace_file(copy, content, mode=0o700, durable=False)


def _whole_dnsmasq_configuration(
    new: dict[str, bytes], deleted: Collection[str], root: str
) -> dict[str, bytes]:
    """Add dnsmasq's other files, which may conflict, and point all includes at the copies."""
    installed = [Path(DNSMASQ_FILE), *Path(DNSMASQ_DIRECTORY).glob("*")]
    files = {str(path): path.read_bytes() for path in installed if path.is_file()} | new
    copied = {Path(path) for path in files} | {Path(path).parent for path in files}
    for gone in deleted:  # An include of such a file still leads to the copies, and so fails.
        files.pop(gone, None)

    def redirect(include: re.Match[bytes]) -> bytes:
        """Return an include with the path of the copy, if there is one."""
        if Path(os.fsdecode(include[2])) not in copied:
            return include[0]
        return include[1] + os.fsencode(root) + include[2]

    return {path: _DNSMASQ_INCLUDE.sub(redirect, content) for path, content in files.items()}


def _test_command(service: ServiceConfig, root: str) -> list[str]:
    """Return the command with which dnsmasq or radvd tests what Debian's unit would read."""
    if service.program == "radvd":
        file = root + RADVD_FILE if service.covers(RADVD_FILE) else RADVD_FILE
        return ["radvd", "--configtest", "--logmethod", "stderr_clean", "--config", file]
    file = root + DNSMASQ_FILE
    argv = ["dnsmasq", "--test", f"--conf-file={file if Path(file).exists() else os.devnull}"]
    if Path(root + DNSMASQ_DIRECTORY).is_dir():
        argv.append(",".join([f"--conf-dir={root}{DNSMASQ_DIRECTORY}", *_DNSMASQ_IGNORED]))
    return argv


def _place_of_error(output: str, service: ServiceConfig, root: str) -> str:
    """Return the file and line that dnsmasq or radvd has named, as words for a message."""
    for path in service.paths_in(re.findall(rf"(?m) of {re.escape(root)}(/.*)$", output)):
        copy = re.escape(root + path)
        if found := re.search(rf"(?m)at line (\d+) of {copy}$|^{copy}:(\d+) ", output):
            return f" of {path}, line {found[1] or found[2]},"
    return ""


def _check_tunnel_file(root: str, path: str) -> None:
    """Raise ServiceError unless wg-quick's file below `root` is valid."""
    try:
        check_tunnel(Path(root + path).read_bytes().decode(errors="replace"))
    except OSError as error:
        raise ServiceError(f"{path}: {error.strerror}") from None
    except ValueError as error:
        raise ServiceError(f"{path}: {error}") from None
