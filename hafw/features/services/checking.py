"""Test the files of services before they are installed. Shell.

hafwd's sandbox allows no mount namespace, so the programs read copies below a private directory.
"""

from __future__ import annotations

import asyncio
import os
import re
import tempfile
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Collection, Mapping
from pathlib import Path

from hafw.base.durable import replace_file
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.systemd import has_systemd
from hafw.config.model import ClusterConfig
from hafw.config.services import ServiceConfig
from hafw.features.services import dnsmasq_file
from hafw.features.services.commands import ServiceCommands, ServiceError
from hafw.features.services.disk import list_directory
from hafw.features.services.dnsmasq_rules import dnsmasq_objections
from hafw.features.services.file_view import FileView, absolute, printable
from hafw.features.services.other_files import files_read, other_files
from hafw.features.services.radvd_file import radvd_problem
from hafw.features.services.record import directory_of
from hafw.features.services.systemd import read_unit
from hafw.features.services.wireguard_check import (
    check_start,
    check_tunnel,
    revokes_in_flawed_tunnel,
)
from hafw.ledger.decisions import ServiceReview

_PLACE = re.compile(r"(?m)at line (\d+) of (/.*)$|^(/[^:\n]*):(\d+):? ")
"""How dnsmasq, radvd and unbound name the line that they refuse."""
_PATH = re.compile(r"""(?<![^\s"':])/[^\s"']+""")


async def check_services(
    config: ClusterConfig,
    paths: NodePaths,
    contents: Mapping[str, bytes],
    deleted: Collection[str] = (),
    earlier: Mapping[str, bytes] | None = None,
) -> list[str]:
    """Return why this gateway could not run the services with these files, given by path.

    `deleted` has the paths of installed files that would be gone. `earlier` has the files of the
    revision in force.
    """

    async def problem_of(name: str, service: ServiceConfig) -> str:
        """Return the problem of one service, or ""."""
        commands = ServiceCommands(paths, name, service.timeout_s)
        try:
            await _check_unit(commands, service, contents)
            if service.tunnel and not service.check:
                await asyncio.to_thread(_check_new_tunnel, service, earlier or {}, contents)
            else:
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


async def _check_staged(
    commands: ServiceCommands, service: ServiceConfig, root: str, view: FileView
) -> None:
    """Test a service's files below `root`. Raises ServiceError."""
    if service.check:
        listed = service.files + service.node_files
        first = root + listed[0] if listed else ""
        variables = {"HAFW_ROOT": root, "HAFW_FILE": first}
        await commands.run("the check", ["/bin/sh", "-c", service.check], variables=variables)
    else:
        await _run_own_test(commands, service, root, view)


async def check_next_start(
    commands: ServiceCommands,
    service: ServiceConfig,
    paths: NodePaths,
    contents: Mapping[str, bytes],
) -> None:
    """Test the revision's `contents`, which a start reads, and no draft. Raises ServiceError."""
    try:
        if service.tunnel and not service.check:
            if service.tunnel_file not in contents:
                raise ServiceError(f"{service.tunnel_file} is missing")
            await asyncio.to_thread(check_start, service.tunnel_file, contents)
            return
        present = list(service.named_files)
        for directory in service.directories:
            present += (await asyncio.to_thread(list_directory, directory)).files
        drafts = [path for path in present if path not in contents]
        await _check_copies(commands, service, contents, drafts, directory_of(paths))
    except (StateError, ValueError) as error:
        raise ServiceError(str(error)) from None
    except OSError as error:
        raise ServiceError(f"its files cannot be copied for the check: {error.strerror}") from None


def own_reviews(
    config: ClusterConfig, paths: NodePaths, view: FileView, changed: Collection[str]
) -> dict[str, ServiceReview]:
    """Return what speaks against this gateway's services, although their programs would start."""
    digests = other_files(config, paths, view)
    reviews = {}
    for name, service in config.services_of(paths.node).items():
        objections = [service.preset.objection] if service.preset.objection else []
        if service.preset.has_dnsmasq_options:
            objections += dnsmasq_objections(config, paths.node, service, view)
        reviews[name] = ServiceReview(
            name in changed, bool(service.check), tuple(objections), digests.get(name)
        )
    return reviews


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
    if not (service.check or service.preset.test_command):
        return
    await asyncio.to_thread(parent.mkdir, mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as root:
        view = FileView(contents, deleted)
        await asyncio.to_thread(_stage, service, contents, view, root)
        await _check_staged(commands, service, root, view)


def _stage(
    service: ServiceConfig, contents: Mapping[str, bytes], view: FileView, root: str
) -> None:
    """Write the files that the check reads below `root`. Raises ServiceError and OSError."""
    files = {path: contents[path] for path in service.paths_in(contents) if path in contents}
    directories = service.directories
    if service.preset.has_dnsmasq_options:
        found = dnsmasq_file.DnsmasqFiles(view)
        if found.missing and not service.check:
            include = found.missing[0]
            raise ServiceError(
                f"{include.place}: {printable(include.path)} does not exist; create and list it, "
                "or remove the line"
            )
        directories += [dnsmasq_file.DIRECTORY, *(each.path for each in found.named("conf-dir"))]
        files |= dict.fromkeys(found.repeated, b"")
        for path in found.option_files:  # The unlisted ones may conflict with the new ones.
            files[path] = dnsmasq_file.redirected(view.read(path) or b"", root)
    elif service.preset.includes and not service.check:
        files |= _redirected_files(service, files, view, root)
    for directory in directories:
        Path(root + directory).mkdir(parents=True, exist_ok=True)
    for path, content in files.items():
        copy = Path(root + path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        replace_file(copy, content, mode=0o700, durable=False)


def _redirected_files(
    service: ServiceConfig, listed: Collection[str], view: FileView, root: str
) -> dict[str, bytes]:
    """Return the files that a program reads, with includes and listed paths below `root`.

    Raises OSError.
    """
    preset = service.preset
    files = {}
    for path in files_read(service, view):
        content = view.read(path)
        if content is None:
            continue
        text = os.fsdecode(content)
        includes = re.findall(preset.includes, text)
        for include in includes:  # A wildcard needs its directory, even if nothing matches.
            Path(root + absolute(include)).parent.mkdir(parents=True, exist_ok=True)
        moved = {name: root + absolute(name) for name in (*includes, *listed)}
        if path == preset.reads[0]:
            text += f"\n{preset.test_settings}\n"
        files[path] = os.fsencode(_replace_paths(text, moved))
    return files


def _replace_paths(text: str, moved: Mapping[str, str]) -> str:
    """Return a file's text in which these paths are replaced."""
    return _PATH.sub(lambda found: moved.get(found[0], found[0]), text)


async def _run_own_test(
    commands: ServiceCommands, service: ServiceConfig, root: str, view: FileView
) -> None:
    """Let a program test what Debian's unit would make it read. Raises ServiceError."""
    arguments = await asyncio.to_thread(_file_arguments, service, root, view)
    result = await commands.attempt([*service.preset.test_command, *arguments])
    if not result.error:
        return
    # The copies are gone when somebody reads the output.
    result = result._replace(stderr=result.stderr.replace(os.fsencode(root), b""))
    place = ""
    if found := _PLACE.search(result.error_output):
        path = found[2] or found[3]
        content = await asyncio.to_thread(view.read, path)
        if content is not None:  # Anything else may be a quotation from a file.
            place = f" of {printable(path)}, line {found[1] or found[4]},"
            if content.startswith((BOM_UTF8, BOM_UTF16_LE, BOM_UTF16_BE)):
                place += " which must be saved as UTF-8 without a byte order mark,"
    raise commands.failure(f"{service.program}'s check{place}", result)


def _file_arguments(service: ServiceConfig, root: str, view: FileView) -> list[str]:
    """Return the arguments with which a program's test finds its files."""
    if not service.preset.has_dnsmasq_options:
        main_file = service.preset.reads[0]
        is_copied = service.covers(main_file) or service.preset.includes
        return [root + main_file if is_copied else main_file]
    arguments = [f"--conf-file={os.devnull}"]
    for option in dnsmasq_file.arguments(view):
        if option.name in dnsmasq_file.INCLUDES and option.path != os.devnull:
            value = ",".join([root + option.path, *option.values[1:]])
            arguments.append(f"--{option.name}={value}")
    return arguments


def _check_new_tunnel(
    service: ServiceConfig, earlier: Mapping[str, bytes], contents: Mapping[str, bytes]
) -> None:
    """Raise ServiceError unless an apply may give a tunnel these files."""
    if revokes_in_flawed_tunnel(service, earlier, contents):
        return
    try:
        check_tunnel(service, contents, can_restart=has_systemd() or bool(service.reload))
    except ValueError as error:
        raise ServiceError(str(error)) from None
