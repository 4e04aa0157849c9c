"""hafwctl backup and restore: save a cluster in one file, and build it again from that file."""

from __future__ import annotations

import hashlib
import io
import os
import stat
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.config.precautions import accept_risks
from hafw.cli.raft import ask_raft, propose
from hafw.cli.restart import ask_own_hafwd
from hafw.cli.scope import Scope, find_scope, require_root, running_gateway, scope_options
from hafw.cli.setup_command import (
    HEALTHY_S,
    check_ssh,
    distribute,
    existing_files,
    handing_options,
    require_btf,
    say,
)
from hafw.cli.show.outcome import (
    change_options,
    changing,
    confirm,
    give_result,
    json_option,
    outcome,
)

if TYPE_CHECKING:
    from hafw.features.services.bundle import ServiceFile
    from hafw.tools.setup.backup_file import ApiFile, Backup
    from hafw.tools.setup.node_files import NodeFiles
    from hafw.tools.setup.plan import MachineInventory

POLL_S = 0.5


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@click.option(
    "--keys",
    is_flag=True,
    help="Include the cluster's keys, the API tokens, and this gateway's certificate.",
)
@scope_options
@json_option
def backup(file: Path, keys: bool, node: str | None, config_file: Path | None) -> None:
    """Save the configuration in force, services' files, DHCP leases, lists and group settings.

    Run the command on a gateway. FILE is readable by its owner only. An existing FILE is
    overwritten only if it is a backup. With "-", the backup goes to standard output.
    """
    require_root()
    from hafw.base.durable import write_atomically
    from hafw.tools.setup.backup_file import decode_backup, encode_backup

    to_stdout = str(file) == "-"
    if to_stdout and (sys.stdout.isatty() or outcome().json):
        raise click.UsageError("standard output must be a pipe or a file, and cannot be --json")
    if not to_stdout:
        _require_replaceable(file)
    saved = _collect(running_gateway(find_scope(node, config_file)), keys=keys)
    content = encode_backup(saved)
    decode_backup(content, "the new backup")
    if to_stdout:
        if keys or saved.services:
            _protect_output()
        sys.stdout.buffer.write(content)
        sys.stdout.flush()
    else:
        write_atomically(file, content, mode=0o600)
    give_result(file=str(file), bytes=len(content))
    _describe(saved)
    if keys:
        say("Keep the backup secret: whoever has the keys can take over the cluster.")
    if saved.services:
        say("Keep the backup secret: it has the services' files, with all keys in them.")


def _protect_output() -> None:
    """Make standard output private if the shell has opened a file. Raises OSError."""
    with suppress(io.UnsupportedOperation):  # It has no descriptor.
        descriptor = sys.stdout.fileno()
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.fchmod(descriptor, 0o600)


def _require_replaceable(file: Path) -> None:
    """Raise RefusedError if the file exists and is anything but a backup."""
    from hafw.tools.setup.backup_file import looks_like_backup

    if not os.path.lexists(file):
        return
    if stat.S_ISREG(file.lstat().st_mode):
        with file.open("rb") as stream:
            start = stream.read(4096)
        if not start or looks_like_backup(start):
            return
    raise RefusedError(f"{file} exists and is not a backup; nothing was changed")


def files_in_force(paths: NodePaths) -> NodeFiles:
    """Return the cluster.yaml, policy and keys with which a gateway runs. Raises HafwError."""
    from hafw.base.crypto.keyring import KEY_NAMES, read_key_file
    from hafw.ledger.files import PolicyStore
    from hafw.policy.sources import unpack
    from hafw.runtime.clients import api
    from hafw.tools.setup.node_files import NodeFiles

    head = PolicyStore(paths).ledger().head
    cluster = ask_own_hafwd(paths, api.RunningFile())["text"]
    if not paths.loaded_pack.exists():
        raise StateError(f"no policy is in force on {paths.node}: use another gateway")
    (_, policy), *named = unpack(paths.loaded_pack.read_bytes()).items()
    if head.on_trial or head != PolicyStore(paths).ledger().head:
        raise RefusedError(
            "a change is being applied or awaits its confirmation: confirm it or roll it back, "
            "and try again; nothing was changed"
        )
    keys = {name: read_key_file(paths.etc / name) for name in KEY_NAMES["gateway"]}
    return NodeFiles(paths.node, cluster, policy, keys, dict(named))


def _collect(paths: NodePaths, *, keys: bool) -> Backup:
    """Read everything that a backup has from a running gateway. Raises HafwError."""
    from typing import get_args

    from cluster.raft.state import decode_state
    from hafw.base.version import running_version
    from hafw.config.load import read_cluster
    from hafw.features.services.current_leases import read_leases
    from hafw.ledger.files import PolicyStore
    from hafw.node.web.tokens import read_shared
    from hafw.policy.sets.clock import ClusterClock
    from hafw.policy.sets.kernel_sets import read_lists
    from hafw.runtime.clients.raft import LEADER_S
    from hafw.tools.setup.backup_file import VERSION, ApiFile, Backup, saved_groups, saved_lists

    files = files_in_force(paths)
    store = PolicyStore(paths)
    _, raft = ask_raft(Scope([paths.node], Path()), within_s=LEADER_S)
    state = decode_state(raft.state)
    lists = read_lists(store)
    if store.damaged:
        raise StateError(f"the live lists of {paths.node} are damaged: use another gateway")
    if not state.members:
        raise StateError(f"{paths.node} does not know the groups' settings: see hafwctl status")
    if raft.read_only:
        say("warning: there is no Raft leader, so the groups' settings may be out of date")
    api: dict[ApiFile, bytes] = {
        name: (paths.etc / name).read_bytes()
        for name in get_args(ApiFile)
        if keys and (paths.etc / name).exists()
    }
    return Backup(
        VERSION, running_version(), datetime.now(UTC).isoformat(timespec="seconds"), paths.node,
        files.cluster, files.policy, files.named, saved_lists(lists, ClusterClock(store).read()),
        saved_groups(state), files.keys if keys else {}, api, _service_files(paths, files.cluster),
        read_leases(read_cluster(files.cluster), paths.node), read_shared(paths) if keys else [],
    )  # fmt: skip


def _service_files(paths: NodePaths, cluster: str) -> dict[str, ServiceFile | None]:
    """Return the services' files in force, or from the disk if no revision has them yet."""
    from hafw.config.load import read_cluster
    from hafw.features.services.disk import (
        declared_paths,
        files_in_directories,
        read_service_file,
        stored_bundle,
    )
    from hafw.ledger.files import PolicyStore
    from hafw.ledger.revisions import bundle_name

    config = read_cluster(cluster)
    in_force = stored_bundle(PolicyStore(paths), bundle_name(paths))
    unapplied = [path for path in files_in_directories(config) if not in_force.covers(path)]
    return {
        path: in_force.files[path] if path in in_force.files else read_service_file(path)
        for path in declared_paths(config, {*in_force.files, *unapplied})
    }


def _describe(saved: Backup) -> None:
    """Say what a backup has, and put that into the command's JSON document."""
    from hafw.config.load import read_cluster

    name = read_cluster(saved.cluster).name
    entries = sum(map(len, saved.lists.values()))
    give_result(
        cluster=name, created=saved.created, made_on=saved.node, keys=bool(saved.keys),
        live_entries=entries, groups=sorted(saved.groups), dhcp_leases=len(saved.dhcp_leases),
    )  # fmt: skip
    if not saved.node:
        say(f"site directory of cluster {name}")
        return
    say(f"backup of cluster {name}, made on {saved.node} at {saved.created}")
    say(
        f"entries in live lists: {entries}; groups with settings: "
        f"{', '.join(saved.groups) or 'none'}; {'cluster keys' if saved.services else 'keys'}: "
        f"{'yes' if saved.keys else 'no'}"
    )
    if service_files := [path for path, file in saved.services.items() if file]:
        give_result(service_files=service_files)
        say(f"files of services, which may hold keys: {', '.join(service_files)}")


@click.command()
@click.argument("file", type=click.Path(allow_dash=True, path_type=Path))
@click.option(
    "--node", envvar="HAFW_NODE", help="This gateway's name.  [default: found by its addresses]"
)
@click.option(
    "--cluster",
    "cluster_file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Use this cluster.yaml instead of the backup's, for example with other interface names.",
)
@click.option(
    "--unpack",
    "directory",
    type=click.Path(path_type=Path),
    metavar="DIRECTORY",
    help="Only write the backup's configuration files into this empty directory.",
)
@click.option("--force", is_flag=True, help="Replace existing files.")
@click.option(
    "--yes", is_flag=True, help="Agree to the backup's VPN peers, emptied lists and a lockout."
)
@handing_options
@change_options
def restore(
    file: Path, node: str | None, cluster_file: Path | None, directory: Path | None,
    force: bool, yes: bool, by_hand: bool, minutes: int,
) -> None:  # fmt: skip
    """Build a cluster on bare machines from a backup, or from a site directory.

    FILE is a backup, "-" for standard input, or a directory with its secrets.

    Run the command on the machine that is to be one of the gateways. Like setup, it prints a
    command for you to run on each other node, waits for the nodes and starts hafwd. If the backup
    has no keys, restore keeps the keys that this gateway already has, and creates any that are
    missing. If the command is interrupted, run it again.
    """
    from hafw.cli.setup_handover import hand_over_ports
    from hafw.config.load import read_cluster, read_cluster_text
    from hafw.tools.setup import restore as steps
    from hafw.tools.setup.backup_file import decode_backup
    from hafw.tools.setup.discovery import read_machine

    content = _read(file)
    cluster = read_cluster_text(cluster_file) if cluster_file else None
    saved = decode_backup(content, "the input" if str(file) == "-" else str(file), cluster)
    _describe(saved)
    if directory is not None:
        unpacked = steps.unpacked_files(saved, directory)
        give_result(files=list(map(str, unpacked)))
        with changing():
            steps.write_unpacked(unpacked)
        give_result(*unpacked)
        return
    require_root()
    machine = read_machine()
    node = steps.find_gateway(read_cluster(saved.cluster), node, machine)
    digest = hashlib.sha256(content + saved.cluster.encode()).hexdigest()
    if steps.is_begun(node, digest):
        say(f"continuing the restore on {node}")
        with changing():
            files = existing_files(node, for_others=True)
    else:
        files = _install(saved, node, machine, digest, force=force, yes=yes)
    distribute(files, by_hand=by_hand, minutes=minutes)
    hand_over_ports(files.cluster, node, starts=True)
    _start(saved, node)


def _read(file: Path) -> bytes:
    """Read a backup's file, but not much more than a backup can have. Raises OSError."""
    from hafw.tools.setup.backup_file import BYTES_MAX
    from hafw.tools.setup.site_backup import backup_of_site

    if str(file) != "-" and file.is_dir():
        return backup_of_site(file)
    if str(file) == "-":
        return sys.stdin.buffer.read(BYTES_MAX + 1)
    if stat.S_IFMT(file.stat().st_mode) not in (stat.S_IFREG, stat.S_IFIFO):
        raise RefusedError(f"{file} is not a file")
    with file.open("rb") as stream:
        return stream.read(BYTES_MAX + 1)


def _install(
    saved: Backup, node: str, machine: MachineInventory, digest: str, *, force: bool, yes: bool
) -> NodeFiles:
    """Check the backup against this machine, and install it. Raises HafwError."""
    from hafw.cli.setup_handover import require_programs
    from hafw.tools.setup import node_files
    from hafw.tools.setup.restore import install_backup, require_bare, restored_files

    require_bare(node)
    files, changes = restored_files(saved, node, machine)
    tokens = _token_names(saved.api)
    if not force:
        require_btf()
        prints = node_files.key_fingerprints(files.keys)
        node_files.refuse_to_overwrite(node, files.cluster, files.policy, prints, files.named)
    report = node_files.check_texts(files.cluster, files.policy, files.named, is_installed=True)
    for warning in report.warnings:
        say(f"warning: {warning}")
    require_programs(files.cluster, node)
    check_ssh(files.policy, machine, refuse=not (force or yes))
    accept_risks(_risks(files), yes=yes, command="restore")
    for line in (f"this machine is {node}", *changes):
        say(line)
    names = [token.name for token in saved.shared_tokens] + (tokens if node == saved.node else [])
    if listed := ", ".join(names):
        say(f"these API tokens are valid again, even if they were revoked since: {listed}")
    if saved.api and node != saved.node:
        say(f"the API's certificate and the tokens that were only for {saved.node} are left out")
    _confirm_peers(saved, yes=yes)
    with changing():
        for path in install_backup(saved, files, digest):
            say(f"written: {path}")
    return files


def _risks(files: NodeFiles) -> list[str]:
    """Return a risk if the files lock out a login, or empty a list of this machine's policy."""
    from hafw.config.load import read_cluster
    from hafw.features.operations.lockout import lockout_here
    from hafw.ledger.revisions import running_policy
    from hafw.policy.sources import Sources
    from hafw.revisions.losses import emptied_lists

    config = read_cluster(files.cluster)
    paths = NodePaths(files.node)
    texts = {config.policy: files.policy, **(files.named or {})}
    pack = Sources(Path(config.policy), texts).packed()
    return emptied_lists(running_policy(paths), pack) + lockout_here(paths, config, config, pack)


def _confirm_peers(saved: Backup, *, yes: bool) -> None:
    """Name the backup's VPN peers, and ask whether to admit them. Raises Abort."""
    from hafw.features.services.returning_peers import returning_peers

    peers = returning_peers({}, saved.services)
    if not peers:
        return
    give_result(readmitted=peers)
    say("these VPN peers get access, even if they were revoked after the backup:")
    for peer in peers:
        say(f"  {peer}")
    confirm("Admit them?", yes=yes)


def _token_names(api: dict[ApiFile, bytes]) -> list[str]:
    """Return the names of a backup's local API tokens. Raises RefusedError if they are damaged."""
    import msgspec

    from hafw.base.ipc.untrusted import one_line
    from hafw.node.web.tokens import LocalToken

    try:
        tokens = msgspec.json.decode(api.get("api-tokens.json", b"[]"), type=list[LocalToken])
    except (ValueError, msgspec.MsgspecError, RecursionError):
        raise RefusedError("the API tokens in the backup are damaged") from None
    return [one_line(token.name) for token in tokens]


def _start(saved: Backup, node: str) -> None:
    """Start hafwd, restore the groups' settings, and wait for a healthy cluster."""
    from cluster.raft.state import decode_state
    from hafw.cli.setup_start import (
        apply_services,
        print_warnings,
        start_hafwd,
        wait_until_healthy,
    )
    from hafw.tools.setup.backup_file import group_commands
    from hafw.tools.setup.restore import mark_complete

    start_hafwd(node, say)
    deadline = time.monotonic() + HEALTHY_S
    while saved.groups:
        left_s = deadline - time.monotonic()
        _, raft = ask_raft(Scope([node], Path()), within_s=left_s)
        if not raft.read_only and decode_state(raft.state).members:
            break
        if left_s <= 0:
            raise RefusedError(
                "there is no Raft leader, so the groups' settings are not restored yet. Start "
                "the other nodes, and run this command again"
            )
        time.sleep(POLL_S)
    for command in group_commands(saved):
        propose(node, command)
    apply_services(node, HEALTHY_S)
    mark_complete(node)
    say("the backup is restored")
    wait_until_healthy(node, HEALTHY_S, say)
    print_warnings(node, say)
