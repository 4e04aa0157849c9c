"""hafwctl cluster upgrade: have a gateway's hafwd upgrade and reboot the nodes one at a time."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.restart import ask_own_hafwd, follow_roll, read_roll
from hafw.cli.scope import Scope, find_scope, require_root, running_gateway, scope_options
from hafw.cli.show.outcome import change_options, changing, confirm, give_result, outcome

if TYPE_CHECKING:
    from hafw.node.restart.roll import Roll
    from hafw.runtime.clients.api import Package

READ_S = 60.0


@click.command()
@click.argument(
    "files",
    metavar="[PACKAGE]...",
    nargs=-1,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
)
@click.option("--system", is_flag=True, help="Install the system's pending updates with apt.")
@click.option("--reboot", is_flag=True, help="Reboot each node, even if no update needs that.")
@click.option("--only", "names", metavar="NODE", multiple=True, help="Take only this node.")
@click.option("--allow-downgrades", is_flag=True, help="Accept a PACKAGE of an older version.")
@click.option(
    "--trial",
    "trial_s",
    type=click.FloatRange(0, 86400),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="Have the first gateway carry the traffic for this long before the next one is changed.",
)
@click.option("--stop", is_flag=True, help="Have the running upgrade take no further step.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--wait",
    "step_s",
    type=click.FloatRange(1, 7200),
    default=900.0,
    show_default=True,
    metavar="SECONDS",
    help="Stop if one step, such as an installation or a reboot, takes longer.",
)
@scope_options
@change_options
def upgrade(
    files: tuple[Path, ...],
    system: bool,
    reboot: bool,
    names: tuple[str, ...],
    allow_downgrades: bool,
    trial_s: float,
    stop: bool,
    yes: bool,
    step_s: float,
    node: str | None,
    config_file: Path | None,
) -> None:
    """Install each PACKAGE, or the system's updates, on all nodes without losing a connection.

    A PACKAGE is a .deb file on this gateway. All nodes first check the upgrade. Each node that has
    something new is then drained, upgraded, restarted or rebooted, and put online again when it is
    ready. The first gateway carries the traffic on trial, and gives it back if that fails. The
    upgrade stops at the first failure. A witness takes part only after `cluster allow-upgrades`.
    The exit code is 0 only if all nodes, or all that --only names, have every package.

    Run the command on a gateway. Its hafwd does the work, so the upgrade goes on if the command is
    interrupted or the gateway reboots. Without PACKAGE, --system and --reboot, the command shows
    the progress or the result of this gateway's last upgrade. --stop interrupts neither apt nor a
    reboot, and ends a trial like a failure.
    """
    require_root()
    from hafw.runtime.clients import api

    if files and system:
        raise click.UsageError("give either PACKAGE or --system")
    is_given = bool(files or system or reboot)
    if stop and (is_given or names):
        raise click.UsageError("--stop takes no PACKAGE, --system, --reboot or --only")
    scope = find_scope(node, config_file)
    if not is_given:
        paths, last = _last_upgrade(scope)
        if stop:
            _stop(paths, last)
        else:
            _show(paths, last)
        return
    paths = running_gateway(scope)
    work = api.Work(_read_packages(files), system, reboot, allow_downgrades, trial_s)
    roll = read_roll(paths)
    if roll and roll.upgrade:
        is_same = roll.state == "running" and roll.upgrade.work == work
        if is_same and set(names) <= {*roll.pending, *roll.finished}:
            _show(paths, roll)
            return
    plan = ask_own_hafwd(paths, api.UpgradeNodes(work, names, step_s, dry_run=True))
    give_result(nodes=list(plan["steps"]), remaining=plan["remaining"])
    click.echo("the plan, one node at a time:", err=True)
    for name, steps in plan["steps"].items():
        click.echo(f"  {name}: {steps}", err=True)
    if trial_s and len(plan["steps"]) > 1:
        click.echo(f"  a second gateway waits for a trial of {trial_s:g} s", err=True)
    for text in plan["remaining"].values():
        click.echo(f"  {text}", err=True)
    confirm("Upgrade?", yes=yes)
    with changing():
        ask_own_hafwd(paths, api.UpgradeNodes(work, names, step_s, tuple(plan["steps"])))
    follow_roll(paths)


def _last_upgrade(scope: Scope) -> tuple[NodePaths, Roll]:
    """Return a local gateway, and the cluster's newest upgrade if it has led that one.

    hafwd need not run, because the upgrade may have broken it. Raises HafwError.
    """
    from hafw.node.restart.roll_file import read_last_upgrade

    try:
        paths = running_gateway(scope)
    except StateError:
        paths = next(own for own in map(NodePaths, scope.local_nodes()) if own.sync_key.exists())
    roll = read_roll(paths)
    if roll and roll.upgrade and roll.state == "running":
        return paths, roll
    leader = read_last_upgrade(paths).leader
    if leader not in ("", paths.node):
        raise RefusedError(f"the leader of the newest upgrade is {leader}: run this command there")
    if roll is None or roll.upgrade is None:
        raise RefusedError(
            f"{paths.node} has no upgrade to show. To begin one, give a PACKAGE, --system or "
            "--reboot"
        )
    return paths, roll


def _show(paths: NodePaths, roll: Roll) -> None:
    """Print the progress or the result of an upgrade. Raises HafwError if that has failed."""
    if roll.state == "running":
        click.echo(f"{paths.node} leads an upgrade, which is under way", err=True)
    else:
        click.echo(f"the last upgrade that {paths.node} has led has ended", err=True)
    if not outcome().dry_run:
        follow_roll(paths)


def _stop(paths: NodePaths, roll: Roll) -> None:
    """Have an upgrade take no further step. Raises StateError."""
    from hafw.node.restart.roll_file import is_stop_requested, request_stop

    is_running = roll.state == "running"
    with changing(lambda: is_running and not is_stop_requested(paths, roll)):
        if is_running:
            request_stop(paths, roll)
    if is_running:
        give_result("the upgrade takes no further step; for its result: hafwctl cluster upgrade")
    else:
        give_result("no upgrade is under way")


@click.command("allow-upgrades")
@click.argument("key", required=False)
@click.option("--revoke", is_flag=True, help="Withdraw the permission.")
@scope_options
@change_options
def allow_upgrades(
    key: str | None, revoke: bool, node: str | None, config_file: Path | None
) -> None:
    """Let the gateways install packages on this witness, and reboot it.

    This gives root on a gateway full control of this machine. Run the command on the witness, with
    the KEY that `cluster upgrade` shows on a gateway. A rotation of sync.key ends the permission.
    """
    require_root()
    from hafw.base.durable import write_atomically
    from hafw.node.restart.consent import KEY_PATTERN, allowed_key

    if revoke == (key is not None):
        raise click.UsageError("give either KEY or --revoke")
    if key is not None and not KEY_PATTERN.fullmatch(key):
        raise RefusedError(
            "a KEY has 64 hexadecimal digits. To see it, run on a gateway: "
            "hafwctl cluster upgrade --system --dry-run"
        )
    for paths in map(NodePaths, find_scope(node, config_file).local_nodes()):
        if paths.lease_key.exists() and not paths.sync_key.exists():
            break
    else:
        raise RefusedError("this machine is no witness; gateways need no permission")
    with changing(lambda: allowed_key(paths) != (key or "")):
        if key:
            write_atomically(paths.upgrade_consent, f"{key}\n".encode(), mode=0o600)
        else:
            paths.upgrade_consent.unlink(missing_ok=True)
    give_result(f"the gateways {'may' if key else 'may not'} upgrade and reboot {paths.node}")


def _read_packages(files: tuple[Path, ...]) -> tuple[Package, ...]:
    """Describe the given files, of which at most one may fit a node for each package."""
    packages: list[Package] = []
    for file in dict.fromkeys(file.resolve() for file in files):
        package = _read_package(file)
        for other in packages:
            architectures = {other.architecture, package.architecture}
            if other.name == package.name and (len(architectures) == 1 or "all" in architectures):
                raise RefusedError(f"{other.path} and {file} are both {package.name}: give one")
        packages.append(package)
    return tuple(packages)


def _read_package(file: Path) -> Package:
    """Describe a .deb file. Raises HafwError."""
    from hafw.base.ipc.untrusted import one_line
    from hafw.base.process.runner import ProcessSpec, run_process
    from hafw.runtime.clients.api import Package

    if not file.is_file() or not str(file).isprintable():
        raise RefusedError(f"{one_line(str(file))} is not a regular file with a printable name")
    fields = "--showformat=${Package} ${Version} ${Architecture}"
    result = run_process(ProcessSpec(["dpkg-deb", "--show", fields, str(file)], READ_S))
    words = one_line(result.text).split()
    if result.error or len(words) != 3:
        raise RefusedError(
            f"cannot read the package {file}: {result.error or 'a field is missing'}"
        )
    try:
        with file.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
            size = stream.tell()
    except OSError as error:
        raise StateError(f"cannot read {file}: {error.strerror}") from None
    name, version, architecture = words
    return Package(str(file), name, version, architecture, size, digest)
