"""The schema of `services` in cluster.yaml."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from typing import Annotated, Literal, Self

from hafw.base.errors import Violation
from hafw.config.fields import Model, Name, raise_problems
from hafw.config.health_checks import CHECK_WEIGHT
from hafw.config.presets import Preset, preset_of
from hafw.config.pydantic_shim import Field, model_validator

SERVICES_MAX = 32
FILES_MAX = 32
"""The most entries in a service's `files`, and in its `node_files`."""
_IGNORED_NAME = re.compile(r"\..*|#.*#|.*(~|\.dpkg-(dist|old|new))", re.DOTALL)
"""Hidden files, and what editors and dpkg leave behind. Debian's dnsmasq skips the same names."""
_UNIT = r"[A-Za-z0-9][A-Za-z0-9_.-]*(@[A-Za-z0-9_.-]+)?\.service"
_OTHER_UNIT_TYPES = (".mount", ".path", ".socket", ".target", ".timer")
_RESERVED_DIRECTORIES = ("/dev/", "/proc/", "/sys/", "/var/lib/hafw/")
_SHARED_DIRECTORIES = ("/", "/etc/", "/etc/systemd/system/")
_DIRECTORIES_READ_WHOLE = ("/etc/dnsmasq.d/",)
"""Directories whose program reads files with any ending."""

ServiceCommand = Annotated[str, Field(min_length=1, max_length=4096)]


class ServiceConfig(Model):
    """A program on the gateways, with the files that each revision carries for it
    ([manual](services.md)).
    """

    unit: str | None = Field(
        None,
        max_length=128,
        description="The systemd service that hafw starts and monitors. For programs with a "
        "preset, such as `dnsmasq` and `wg-quick@INTERFACE`, hafw also knows how to check and "
        "reload the files.",
    )
    files: list[Annotated[str, Field(max_length=255)]] = Field(
        [],
        max_length=FILES_MAX,
        description="The absolute paths of the service's files. A path that ends with `/` stands "
        "for the files in that directory.",
    )
    node_files: list[Annotated[str, Field(max_length=200)]] = Field(
        [],
        max_length=FILES_MAX,
        description="The absolute paths of files that differ between the gateways. You edit "
        "`PATH.NODE`, and each gateway installs its own variant as `PATH`.",
    )
    run_on: Literal["all", "active"] | None = Field(
        None,
        description="Whether the service runs on all gateways, or only on the ACTIVE one. The "
        "default is `active` for dnsmasq and radvd, and `all` otherwise.",
    )
    group: Name | None = Field(
        None,
        description="The group whose gateways run the service. The default is all groups. A "
        "service that runs on the ACTIVE gateway needs this key if there are several groups.",
    )
    check: ServiceCommand | None = Field(
        None,
        description="A command that tests new files before they are installed. The files are "
        "under `$HAFW_ROOT`, and `$HAFW_FILE` is the first of them.",
    )
    reload: ServiceCommand | None = Field(
        None,
        description="A command that makes the service use its new files. The default is to reload "
        "the unit, or to restart a unit that cannot reload.",
    )
    status: ServiceCommand | None = Field(
        None, description="A command that exits with 0 while the service works."
    )
    timeout_s: float = Field(
        20.0, ge=0.1, le=30, description="The time limit of a command, a start or a reload."
    )
    weight: int = Field(
        CHECK_WEIGHT,
        ge=0,
        le=1000,
        description="How serious a failure of this service is, when hafw compares the gateways' "
        "faults. With 0, a failure is reported but moves no group.",
    )

    @property
    def unit_name(self) -> str:
        """The unit's full name, or "" without a unit."""
        return "" if self.unit is None else self.unit.removesuffix(".service") + ".service"

    @property
    def tunnel(self) -> str:
        """The interface of a wg-quick unit, or ""."""
        instance = self.unit_name.removesuffix(".service").partition("@")[2]
        return instance if self.preset.is_tunnel else ""

    @property
    def tunnel_file(self) -> str:
        """The file that a wg-quick unit reads."""
        return f"/etc/wireguard/{self.tunnel}.conf"

    @property
    def preset(self) -> Preset:
        """What hafw knows about the unit's program."""
        return preset_of(self.unit_name)

    @property
    def program(self) -> str:
        """The name of the program if hafw knows it, or ""."""
        return self.preset.program

    @property
    def is_active_only(self) -> bool:
        """True if the service runs only on its group's ACTIVE gateway."""
        return (self.run_on or self.preset.run_on) == "active"

    @property
    def directories(self) -> list[str]:
        """The listed directories, each with its final slash."""
        return [path for path in self.files if path.endswith("/")]

    @property
    def named_files(self) -> list[str]:
        """The files that are listed one by one, at the paths where the program reads them."""
        return [path for path in self.files if not path.endswith("/")] + self.node_files

    def covers(self, path: str) -> bool:
        """Return True if revisions decide what a gateway has at this path for this service."""
        return path in self.named_files or is_in_directories(path, self.directories)

    def paths_in(self, paths: Iterable[str]) -> list[str]:
        """Return the named files, and then those of `paths` that are in a listed directory."""
        directories = self.directories
        members = [path for path in paths if is_in_directories(path, directories)]
        return self.named_files + sorted(members)

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check the unit's name, the paths and the commands."""
        problems = []
        if self.unit is None:
            if not (self.files or self.node_files):
                problems.append(Violation("", "a service needs a `unit`, `files` or both"))
        elif not re.fullmatch(_UNIT, self.unit_name) or self.unit.endswith(_OTHER_UNIT_TYPES):
            message = "must be the name of a systemd service, such as dnsmasq or wg-quick@wg0"
            problems.append(Violation("unit", message))
        elif re.match(r"hafwd\.|hafw-(boot\.|handover\.|lease@)", self.unit_name):
            problems.append(Violation("unit", "must not be one of hafw's own units"))
        elif self.tunnel and not self.covers(self.tunnel_file):
            problems.append(Violation("unit", f"needs {self.tunnel_file} in `files`"))
        for index, path in enumerate(self.files):
            message = _directory_problem(path) if path.endswith("/") else path_problem(path)
            if message:
                problems.append(Violation(f"files.{index}", message))
        for index, path in enumerate(self.node_files):
            if message := _node_file_problem(path):
                problems.append(Violation(f"node_files.{index}", message))
        for key in ("check", "reload", "status"):
            if "\0" in (getattr(self, key) or ""):
                message = "must not contain a NUL character"
                problems.append(Violation(key, message))
        raise_problems(problems)
        return self


def variant_path(path: str, node: str) -> str:
    """Return where operators edit one gateway's variant of a path in `node_files`."""
    return f"{path}.{node}"


def is_in_directories(path: str, directories: Iterable[str]) -> bool:
    """Return True if a file at this path would be carried with one of these directories."""
    directory, _, name = path.rpartition("/")
    return bool(name) and f"{directory}/" in directories and not is_ignored_name(name)


def is_ignored_name(name: str) -> bool:
    """Return True for the name of a hidden file, or of a backup by an editor or by dpkg."""
    return _IGNORED_NAME.fullmatch(name) is not None


def path_problem(path: str) -> str:
    """Return why a service cannot have this path, or ""."""
    if not (path.startswith("/") and path.isprintable()):
        return "must be an absolute path"
    if path.endswith("/"):
        return "must name one file"
    if set(path) & set("*?["):
        return "must not have a wildcard; name one file, or in `files` a directory with a final /"
    if path != posixpath.normpath(path) or "//" in path:
        return "must be written without //, /./ and /../"
    for directory in _RESERVED_DIRECTORIES:
        if path.startswith(directory):
            return f"must not be in {directory}"
    if re.fullmatch(r"/etc/hafw/(cluster\.yaml|policy\.yaml|.*/(lease|raft|sync)\.key)", path):
        return "must not be one of hafw's own files"
    return ""


def _directory_problem(directory: str) -> str:
    """Return why a service cannot list this directory, or ""."""
    if directory in _SHARED_DIRECTORIES:
        return "must be a directory that only this service uses; list its files one by one"
    if directory.startswith("/etc/hafw/"):
        return "must not be one of hafw's own directories"
    return path_problem(f"{directory}file")


def _node_file_problem(path: str) -> str:
    """Return why this path cannot have a variant for each gateway, or ""."""
    if is_in_directories(path, _DIRECTORIES_READ_WHOLE):
        return (
            f"must not be in {posixpath.dirname(path)}, where the program would read the "
            "variants of all gateways; include the file from another directory"
        )
    return path_problem(path)
