"""Apply or roll back a configuration on one node, without a majority or hafwd (ADR 0003).

hafwctl tests the files and stores them. A running hafwd is then asked to replace itself, and a
stopped one finds them at its start.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import click
from msgspec.structs import replace

from hafw.base.errors import RefusedError, StateError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance, running_pid
from hafw.cli.check import policy_errors
from hafw.cli.config.connections import wait_until_ended
from hafw.cli.config.precautions import accept_risks
from hafw.cli.config.revision import is_policy_file, print_changes
from hafw.cli.policy.common import warn
from hafw.cli.raft import ask_raft
from hafw.cli.scope import Scope, require_root
from hafw.cli.show.outcome import changing, give_result
from hafw.config.changes import Effect, compare_configs
from hafw.config.load import parse_cluster, parse_new_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import write_access_problem
from hafw.config.running import recorded_config
from hafw.features.network.interfaces import uses_ipv6
from hafw.features.operations.lockout import lockout_here
from hafw.features.operations.sessions import own_sessions, pass_options
from hafw.features.services.bundle import changed_paths
from hafw.features.services.disk import stored_bundle
from hafw.kernel.device_list import read_devices
from hafw.kernel.features import missing_features
from hafw.ledger.cluster_text import (
    config_if_valid,
    read_record,
    stored_head,
    waiting_revision,
)
from hafw.ledger.decisions import FlowOptions, content_hash
from hafw.ledger.files import LEDGER, PolicyStore, encode_with_checksum
from hafw.ledger.revisions import (
    StoredRevision,
    bundle_name,
    previous_revision,
    read_revision,
    running_policy,
    running_revision,
    store_local_revision,
)
from hafw.policy.loader.admission import admit_file
from hafw.policy.reader import pack
from hafw.policy.sources import may_have_tests, unpack
from hafw.revisions.changes import GATHER_S, LOADED_S, UNCHANGED
from hafw.revisions.losses import emptied_lists, lost_lines, skipped_revisions
from hafw.revisions.site_directory import SiteDirectory
from hafw.revisions.switch import (
    new_interface_problems,
    new_kernel_problems,
    new_route_problems,
    switch_obstacle,
)
from hafw.runtime.clients.api import Ping
from hafw.runtime.clients.client import LocalClient, Unavailable, ask_hafwd
from hafw.runtime.clients.namespace import node_namespace

POLL_S = 0.1
PING_S = 10.0


def why_rollback_is_local(scope: Scope, paths: NodePaths) -> str:
    """Return why this gateway cannot roll the whole cluster back now, or "" if it can."""
    if running_pid(paths, "hafwd") is None:
        return "hafwd is not running"
    if PolicyStore(paths).ledger().head.on_trial or scope.config().quorum == "two-node":
        return ""
    leased = LocalClient(paths).ask_leased()
    if not isinstance(leased, Unavailable) and (
        leased.sole_voter == paths.node or leased.has_fallen_back
    ):
        return ""
    with suppress(StateError):
        _, raft = ask_raft(Scope([paths.node], scope.config_file), within_s=GATHER_S)
        if not raft.read_only:
            return ""
    return "Raft has no leader"


def has_local_edit(paths: NodePaths) -> bool:
    """Return True if a gateway has chosen files that are neither the agreed nor the previous ones.

    A rollback then returns to the agreed revision, instead of skipping it.
    """
    record = read_record(paths)
    if waiting := waiting_revision(paths):
        own = waiting.text, waiting.policy
    elif record and (
        record.agreed or record.agreed_policy or PolicyStore(paths).ledger().own_file
    ):
        own = record.text, running_policy(paths)
    else:
        return False
    known = [read_revision(paths)]
    with suppress(RefusedError):
        known.append(previous_revision(paths))
    return all(own != (revision.text, revision.policy) for revision in known)


def apply_locally(scope: Scope, path: Path | None, *, keep: bool, yes: bool, force: bool) -> None:
    """Put a policy, or a cluster.yaml with its policy, into force on the scope's only node.

    Raises HafwError.
    """
    require_root()
    if len(scope.nodes) > 1:
        raise RefusedError("--local changes one node: name it with --node")
    paths = NodePaths(scope.local_nodes()[0])
    file = path or scope.config_file
    if file.is_dir():
        file /= scope.config_file.name
    if is_policy_file(scope, file):
        text, policy = _with_own_cluster(paths, file)
    else:
        text, policy = _read_both(scope, paths, file)
        if policy:
            site = SiteDirectory(file, parse_cluster(file, text), unpack(policy).keys())
            site.require_usable(scope.config_file, is_whole=path is not None and path.is_dir())
            _require_same_services(paths, site)
    wanted = StoredRevision(stored_head(paths).in_force, text, policy)
    risks = [] if force else _lost_lines(paths, wanted)
    _take(paths, wanted, risks, keep=keep, yes=yes, verb="apply")
    command = f"hafwctl config apply {path}" if path else "hafwctl config apply"
    click.echo(f"To apply the files on all nodes: {command}", err=True)


def _require_same_services(paths: NodePaths, site: SiteDirectory) -> None:
    """Raise HafwError if a directory changes a service's file, which a local apply cannot do."""
    if not site.has_services():
        return
    in_force = stored_bundle(PolicyStore(paths), bundle_name(paths))
    if changed := changed_paths(in_force.files, site.read_bundle(in_force).files):
        raise RefusedError(
            f"--local changes no service's file, but {site.root} changes "
            f"{first_few(list(changed))} {UNCHANGED}"
        )


def _with_own_cluster(paths: NodePaths, policy_file: Path) -> tuple[str, bytes]:
    """Return the cluster.yaml that a gateway has chosen, and the pack of a policy file."""
    text = (waiting_revision(paths) or running_revision(paths)).text
    config = parse_cluster(Path("cluster.yaml"), text)
    if config.nodes[paths.node].role != "gateway":
        raise RefusedError(f"{paths.node} is a witness: it has no policy")
    return text, _admitted_pack(paths, config, policy_file)


def _read_both(scope: Scope, paths: NodePaths, file: Path) -> tuple[str, bytes]:
    """Return the text of a cluster.yaml, and on a gateway the pack of its policy."""
    text = read_cluster_text(file)
    config = parse_new_cluster(file, text)
    if paths.node not in config.nodes:
        raise RefusedError(f"{file} has no node {paths.node} {UNCHANGED}")
    if config.nodes[paths.node].role != "gateway":
        return text, b""
    for checked in (file, scope.config_file):
        if problem := write_access_problem(checked, config):
            raise RefusedError(f"{problem} {UNCHANGED}")
    return text, _admitted_pack(paths, config, file.parent / config.policy)


def _admitted_pack(paths: NodePaths, config: ClusterConfig, file: Path) -> bytes:
    """Return the pack of a policy file, if the policy may come into force. Raises HafwError."""
    policy = pack(file)
    _require_passing_tests(file, config)
    admit_file(paths, config, file)
    return policy


def _require_passing_tests(file: Path, config: ClusterConfig) -> None:
    """Raise RefusedError unless a policy passes its tests."""
    if may_have_tests(file):
        from hafw.policy.testing.worker import why_tests_refuse  # It is slow to import.

        if refusal := why_tests_refuse(file, config):
            raise RefusedError(f"{refusal} {UNCHANGED}")


def roll_back_locally(paths: NodePaths, number: int | None, *, keep: bool, yes: bool) -> None:
    """Return one gateway to an earlier revision. Raises HafwError."""
    is_down = running_pid(paths, "hafwd") is None
    if number is None and is_down and PolicyStore(paths).ledger().head.on_trial:
        _end_trial(paths, keep=keep, yes=yes)
        return
    if number is not None or has_local_edit(paths):
        revision = read_revision(paths, number)
    else:
        revision = previous_revision(paths)
    risks = skipped_revisions(stored_head(paths).history, revision.number, _user())
    _take(paths, revision, risks, keep=keep, yes=yes, verb="rollback")
    if revision.number != stored_head(paths).in_force:
        click.echo(
            f"When the cluster is back, repeat: hafwctl config rollback {revision.number}",
            err=True,
        )


def _end_trial(paths: NodePaths, *, keep: bool, yes: bool) -> None:
    """Undo the trial in the ledger of a stopped hafwd, which tells the others at its start."""
    store = PolicyStore(paths)
    if store.pack(store.ledger().head.last.back):
        accept_risks(_risks(paths, _before_trial(paths)), yes=yes, command="config rollback")
    with changing(), claim_instance(paths, "hafwd"):
        ledger = store.ledger()
        why = f"rolled back by {_user()}@{paths.node}"
        head = ledger.head.undo(why, keep_flows=True, flows=FlowOptions(keep, own_sessions(paths)))
        store.write(LEDGER, encode_with_checksum(replace(ledger, head=head)))
    _give_plan(head.in_force, [], [paths.node])
    click.echo("The trial is undone when hafwd starts: systemctl restart hafwd", err=True)


def _before_trial(paths: NodePaths) -> StoredRevision:
    """Return the files that the undo of a trial brings back. Raises HafwError."""
    return previous_revision(paths) if stored_head(paths).on_trial else read_revision(paths)


def _user() -> str:
    """Return the name of the operator."""
    return os.environ.get("SUDO_USER", "root")


def _lost_lines(paths: NodePaths, wanted: StoredRevision) -> list[str]:
    """Return the risks for the colleagues' changes that a gateway's local files lack."""
    if not wanted.policy:
        return []
    cluster = wanted.text.encode()
    unstored = {content_hash(content): content for content in (cluster, wanted.policy)}
    store = PolicyStore(paths)
    return lost_lines(
        lambda name: unstored.get(name) or store.pack(name),
        stored_head(paths),
        f"{_user()}@{paths.node}",
        cluster=content_hash(cluster),
        pack=content_hash(wanted.policy),
        services="",
    )


def _risks(paths: NodePaths, wanted: StoredRevision) -> list[str]:
    """Return the risks for the lists that a revision empties, and for a lockout."""
    if not wanted.policy:
        return []
    record = read_record(paths)
    new = parse_cluster(Path("cluster.yaml"), wanted.text)
    running = (config_if_valid(record.text) if record else None) or new
    risks = emptied_lists(running_policy(paths), wanted.policy)
    return risks + lockout_here(paths, running, new, wanted.policy)


def _give_plan(number: int, changes: list[dict[str, str]], restart: list[str]) -> None:
    """Print the changes, with the JSON keys of a change of the whole cluster."""
    print_changes(changes)
    give_result(
        revision=number, local=True, confirm_left_s=None, changes=changes, restart=restart,
        nodes={}, warnings=[],
    )  # fmt: skip


def _take(
    paths: NodePaths, wanted: StoredRevision, risks: list[str], *, keep: bool, yes: bool, verb: str
) -> None:
    """Test and store a local revision, and have a running hafwd take it. Raises HafwError.

    `risks` are those that only the caller can find.
    """
    if stored_head(paths).on_trial:
        raise RefusedError(f"a revision is on trial {UNCHANGED}; first: hafwctl config rollback")
    record = read_record(paths)
    new = parse_cluster(Path("cluster.yaml"), wanted.text)
    old = (config_if_valid(record.text) if record else None) or new
    has_hafwd = running_pid(paths, "hafwd") is not None
    is_running = has_hafwd or running_pid(paths, "leased") is not None
    changes = compare_configs(old, new)
    refused = [change for change in changes if change.effect is Effect.REFUSED]
    if refused and is_running:
        raise RefusedError(f"{refused[0].text}: {refused[0].reason} {UNCHANGED}")
    if problems := _problems(paths, old, new, wanted.policy):
        raise RefusedError("\n".join(problems) + f" {UNCHANGED}")
    for change in refused:
        warn(f"{change.text}: do not start hafwd while any node runs without this change")
    if any(service.files or service.node_files for service in new.services.values()):
        warn("a local change leaves the services' files as they are")
    is_live = not switch_obstacle(recorded_config(paths, "hafwd") or old, new, paths)
    is_same = (
        record is not None
        and (record.text, running_policy(paths)) == (wanted.text, wanted.policy)
        and not (record.next_id or waiting_revision(paths))
    )
    if not is_same:
        accept_risks(risks + _risks(paths, wanted), yes=yes, command=f"config {verb}")
    is_taken_now = is_live and has_hafwd and _answers(paths)
    restart = [] if is_taken_now else [paths.node]
    _give_plan(wanted.number, [change._asdict() for change in changes], restart)
    with changing(lambda: not is_same):
        pass_options(paths, "local", keep=keep, pack=content_hash(wanted.policy))
        try:
            store_local_revision(paths, wanted.text, wanted.policy, is_live=is_live)
        except StateError as error:
            waiting = waiting_revision(paths)
            if not waiting or (waiting.text, waiting.policy) != (wanted.text, wanted.policy):
                raise
            warn(f"{error}, so the change does not survive a reboot")
        if is_taken_now:
            _switch(paths, new, wanted.policy)
    give_result(nodes={paths.node: "taken" if is_taken_now else "restart"})
    if is_taken_now:
        click.echo(f"The configuration is in force on {paths.node} only.", err=True)
        if wanted.policy:
            give_result(flows_ended=wait_until_ended(paths, [paths.node]))
    else:
        click.echo(f"Stored on {paths.node} only. To use it: systemctl restart hafwd", err=True)


def _problems(
    paths: NodePaths, old: ClusterConfig, new: ClusterConfig, policy: bytes
) -> list[str]:
    """Return why this machine could not run a configuration. Raises HafwError."""
    if paths.node not in new.nodes:
        return [f"the revision has no node {paths.node}"]
    with node_namespace(paths.node, paths):
        problems = missing_features(new.nodes[paths.node].role, ipv6=uses_ipv6(new, paths.node))
        problems += new_kernel_problems(old, new, paths.node)
        problems += new_interface_problems(old, new, paths.node, read_devices())
        problems += new_route_problems(old, new, paths.node)
    if policy:
        with os.fdopen(os.memfd_create("policy"), "wb", buffering=0) as file:
            file.write(policy)
            problems += policy_errors(Path(f"/proc/self/fd/{file.fileno()}"), new)
    return problems


def _answers(paths: NodePaths) -> bool:
    """Return True if hafwd answers, and so would also act on a signal."""
    return not isinstance(ask_hafwd(paths, Ping(), PING_S), Unavailable)


def _switch(paths: NodePaths, config: ClusterConfig, policy: bytes) -> None:
    """Have hafwd take the stored local revision, and wait for that. Raises StateError."""
    if pid := running_pid(paths, "hafwd"):
        with suppress(ProcessLookupError):  # The next hafwd finds the revision by itself.
            os.kill(pid, signal.SIGUSR2)
    deadline = time.monotonic() + LOADED_S
    while time.monotonic() < deadline:
        time.sleep(POLL_S)
        if waiting_revision(paths):
            continue
        is_loaded = not paths.load_begun.exists() and running_policy(paths) == policy
        if is_loaded and recorded_config(paths, "hafwd") == config:
            return
    raise StateError(
        "the configuration is stored, but not in force: see hafwctl status. To undo it: "
        "hafwctl config rollback --local"
    )
