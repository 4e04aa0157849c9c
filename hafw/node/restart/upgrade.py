"""What an upgrade adds to a rolling restart: its orders, a machine's state, and its plan. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from typing import Annotated, Literal

import msgspec

from hafw.node.restart.trial import Trial
from hafw.runtime.clients.api import Package, Work

CHUNK_BYTES = 256 << 10
"""The part of a package that one request carries. Heartbeats may have to queue behind it."""

UPGRADE_STEP_S = 900.0
"""The default of the command's ``--wait``."""

Action = Literal["prepare", "install"]
RollId = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
Digest = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]


class Upgrade(msgspec.Struct, frozen=True):
    """The part of a roll that only an upgrade has. The adjacent releases must read it too."""

    work: Work
    leader_boot: str
    """The boot of the leader from which the roll's deadline is counted."""
    remaining: dict[str, str] = {}
    """For each node that is left out, the reason and what must be done by hand."""
    prepared: dict[str, str] = {}
    """For each node that has checked the upgrade, what it will install."""
    node_boot: str = ""
    """The boot of the current node that the step ``reboot`` has to end."""
    rebooted: tuple[str, ...] = ()
    is_resuming: bool = False
    """True from an absence of the leader until another gateway says that it may go on."""
    current: tuple[str, ...] = ()
    """The nodes that have nothing new, and are therefore not restarted."""
    kept_back: dict[str, tuple[str, ...]] = {}
    """`Job.kept_back` of each node that has any."""
    outdated: dict[str, tuple[str, ...]] = {}
    """`Job.outdated` of each node that has any, and has not rebooted."""
    trial: Trial | None = None
    """The trial that is under way or has failed. It is a part of the step ``drain``."""
    is_proven: bool = False
    """True once a trial has passed."""


class Job(msgspec.Struct, frozen=True):
    """One run of `hafw.node.restart.installer` on a node."""

    roll: str
    action: Action
    is_done: bool = False
    summary: str = ""
    error: str = ""
    version: str = ""
    """The version of hafw that the job has installed, if any, as `MachineState` would name it."""
    is_current: bool = False
    """True if there is nothing to install, and hafw's daemons run what is installed."""
    kept_back: tuple[str, ...] = ()
    """The packages with an update that apt does not install."""
    outdated: tuple[str, ...] = ()
    """The services and programs, other than hafw's, that use files which have been replaced."""


class MachineState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an upgrade must know about a node's machine."""

    boot: str = ""
    version: str = ""
    architecture: str = ""
    cannot_upgrade: str = ""
    """Why nothing can be installed here, such as a missing systemd."""
    is_packaged: bool = False
    """True if hafwd runs from the Debian package."""
    needs_reboot: bool = False
    is_on_trial: bool = False
    allowed_key: str = ""
    """The public key whose orders the owner of a witness has allowed."""
    challenge: str = ""
    """What the signature of the next order to a witness must cover."""
    job: Job | None = None
    """The newest job. It is running unless it is done or has an error."""
    received: dict[str, int] = {}
    """The bytes that have arrived of each package, by the name of its file (`file_name`)."""

    @property
    def is_busy(self) -> bool:
        """True while a job runs."""
        return self.job is not None and not (self.job.is_done or self.job.error)


class StoreChunk(msgspec.Struct, frozen=True, tag="chunk"):
    """The order to store a part of a package."""

    roll: RollId
    sha256: Digest
    offset: Annotated[int, msgspec.Meta(ge=0)]
    data: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES)]


class RunJob(msgspec.Struct, frozen=True, tag="job"):
    """The order to start a job, unless it has been started for this roll."""

    roll: RollId
    action: Action
    packages: tuple[Digest, ...] = ()
    system: bool = False
    allow_downgrades: bool = False


class Reboot(msgspec.Struct, frozen=True, tag="reboot"):
    """The order to end a certain boot, so that a repeated order has no effect."""

    boot: str


Order = StoreChunk | RunJob | Reboot


def file_name(roll: str, sha256: str) -> str:
    """Return the name under which a node stores a package."""
    return f"{roll}-{sha256}.deb"


def packages_for(work: Work, machine: MachineState) -> list[Package]:
    """Return the packages that fit a machine's architecture."""
    fitting = ("all", machine.architecture)
    return [package for package in work.packages if package.architecture in fitting]


def job_order(roll: str, action: Action, work: Work, machine: MachineState) -> RunJob:
    """Return the order for a job on a machine."""
    digests = tuple(package.sha256 for package in packages_for(work, machine))
    return RunJob(roll, action, digests, work.system, work.allow_downgrades)


def why_left_out(work: Work, machine: MachineState | None, *, witness_key: str = "") -> str:
    """Return why an upgrade cannot include a node that answers, or "".

    For a witness, `witness_key` is the public key that its owner must have allowed.
    """
    if machine is None:
        return "it has not described its machine"
    if machine.cannot_upgrade:
        return machine.cannot_upgrade
    if witness_key and machine.allowed_key != witness_key:
        return (
            "its owner has not agreed to upgrades "
            f"(to agree, there: hafwctl cluster allow-upgrades {witness_key})"
        )
    fitting = {package.name for package in packages_for(work, machine)}
    for package in work.packages:
        if package.name not in fitting:
            return f"no given file of {package.name} fits its architecture, {machine.architecture}"
    if "hafw" in fitting and not machine.is_packaged:
        return "its hafw was not installed from the Debian package"
    return ""


def manual_steps(work: Work, name: str, *, is_gateway: bool) -> str:
    """Return what the operator must do for a node that is left out."""
    steps = []
    if work.packages:
        names = dict.fromkeys(package.name for package in work.packages)
        steps.append(f"install {', '.join(names)} there")
    if work.system:
        steps.append("install the updates there")
    if work.system and not work.reboot:
        steps.append(f"run hafwctl cluster restart {name}, or reboot it for a new kernel")
    elif not work.reboot:
        steps.append(f"run hafwctl cluster restart {name}")
    elif is_gateway:
        steps += [f"run hafwctl node drain {name}", "reboot it", f"run hafwctl node online {name}"]
    else:
        steps.append("reboot it")
    return ", then ".join(steps)


def planned_steps(work: Work, machine: MachineState, *, is_gateway: bool) -> str:
    """Return what an upgrade will do with a node."""
    steps = ["drain"] if is_gateway else []
    steps += [f"install {item.name} {item.version}" for item in packages_for(work, machine)]
    if work.system:
        steps.append("install the pending updates")
    if work.reboot:
        steps.append("reboot")
    elif machine.needs_reboot:
        steps.append("reboot, which an earlier update needs")
    else:
        steps.append("restart hafw, or reboot if that is needed")
    condition = "" if work.reboot or machine.needs_reboot else "if anything is new: "
    return f"{condition}{', '.join(steps)} (now hafw {machine.version})"


def command_line(work: Work, nodes: Collection[str], step_s: float = UPGRADE_STEP_S) -> str:
    """Return the command that does this work on these nodes."""
    words = ["hafwctl", "cluster", "upgrade"]
    words += [package.path for package in work.packages]
    if work.system:
        words.append("--system")
    if work.reboot:
        words.append("--reboot")
    if work.allow_downgrades:
        words.append("--allow-downgrades")
    if work.trial_s != Work().trial_s:
        words += ["--trial", f"{work.trial_s:g}"]
    if step_s != UPGRADE_STEP_S:
        words += ["--wait", f"{step_s:g}"]
    for name in nodes:
        words += ["--only", name]
    return shlex.join(words)


def way_back_by_hand(work: Work, name: str) -> str:
    """Return how to undo the work on a node whose hafwd takes no orders, or "".

    apt would refuse after a power cut in dpkg.
    """
    if not work.packages:
        return ""
    names = dict.fromkeys(package.name for package in work.packages)
    files = [f"./OLD-{package}.deb" for package in names]
    command = shlex.join(["dpkg", "--install", *files])
    return f"If hafwd does not start on {name} (journalctl -u hafwd), first run there: {command}"


def way_back(work: Work, changed: Collection[str]) -> str:
    """Return how to undo the work on the nodes that have begun to install it, or ""."""
    if changed and work.packages:
        names = dict.fromkeys(package.name for package in work.packages)
        files = tuple(Package(f"OLD-{name}.deb", name) for name in names)
        return f"To go back: {command_line(Work(files, allow_downgrades=True), changed)}"
    if changed and work.system:
        return (
            f"To go back, install the versions in /var/log/apt/history.log on {', '.join(changed)}"
            ", or choose the previous kernel in the boot menu"
        )
    return ""
