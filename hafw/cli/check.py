"""hafwctl check: validate a cluster.yaml or a policy.yaml, and summarize it."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from hafw.base.errors import ConfigError, ConfigProblem, HafwError
from hafw.base.paths import NodePaths
from hafw.cli.progress import WaitLine
from hafw.cli.scope import DEFAULT_CONFIG, Scope, find_scope
from hafw.cli.show.outcome import json_option, outcome, print_document
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.ledger.files import PolicyStore
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.loader.dry_run import check_nft_syntax
from hafw.policy.reader import read_policy
from hafw.revisions.validation import CheckReport, check_file


@click.command()
@click.argument("file", required=False, envvar="HAFW_CONFIG", type=click.Path(path_type=Path))
@click.option(
    "--cluster",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The cluster.yaml to check a policy file against.  [default: the one beside it]",
)
@json_option
def check(file: Path | None, cluster: Path | None) -> None:
    """Validate FILE: a cluster.yaml with the policy that it names, or a policy.yaml.

    A directory is read as `config apply` would read it. The default is this machine's
    cluster.yaml, or HAFW_CONFIG.

    The check loads nothing, contacts no daemon and does not need root. Each problem is reported
    with its line and a hint. `nft:` conditions are tested in a separate network namespace, if the
    user may create one. When root runs the check on a gateway, a cluster.yaml must also be
    compatible with the revision in force, because that revision is loaded at boot.

    The policy's `tests` are proven without root. Only root can send packets for a test that cannot
    be proven, and a note says if that was left out.
    """
    own_file = _own_cluster_file()
    file = file or own_file
    if is_whole := file.is_dir():
        file /= DEFAULT_CONFIG.name
    with WaitLine(f"checking {file}"):
        report = check_file(file, cluster, own_file=own_file, is_whole=is_whole)
        if report.kind == "cluster" and not report.problems and file.is_file():
            check_revision(file, report)
    for line in report.lines:
        click.echo(f"hafwctl: error: {line}", err=True)
    for warning in (*report.warnings, *(report.also.warnings if report.also else ())):
        click.echo(f"hafwctl: warning: {warning}", err=True)
    if outcome().json:
        print_document(indent=2, ok=report.ok, files=_file_rows(report))
    else:
        _show(report)
    if not report.ok:
        sys.exit(1)


def _own_cluster_file() -> Path:
    """Return the cluster.yaml of this machine's node, or the default path if none is known."""
    try:
        return find_scope(os.environ.get("HAFW_NODE"), None).config_file
    except (HafwError, OSError):
        return DEFAULT_CONFIG


def _file_rows(report: CheckReport) -> list[dict[str, Any]]:
    """Return the JSON row of a report, and that of the policy that a cluster.yaml names."""
    row = {
        "file": report.file, "kind": report.kind, "problems": list(map(asdict, report.problems)),
        "warnings": report.warnings, "notes": report.notes, "facts": dict(report.facts),
    }  # fmt: skip
    return [row, *(_file_rows(report.also) if report.also else ())]


def _show(report: CheckReport) -> None:
    """Print the facts and notes of a report, and those of the policy that a cluster.yaml names."""
    if not report.problems:
        click.echo(f"{report.file}: fine")
        for what, value in report.facts:
            click.echo(f"  {what}: {value}")
    for note in report.notes:
        click.echo(f"  note: {note}")
    if report.also is not None:
        _show(report.also)


def check_revision(file: Path, report: CheckReport) -> None:
    """Add to `report` whether the revision in force is compatible with a cluster.yaml.

    A boot loads the stored revision and not policy.yaml. `file` must be valid.
    """
    cluster = load_cluster(file)
    if os.geteuid() != 0:
        if file.resolve() == DEFAULT_CONFIG:
            report.notes.append("the revision in force was not tested: run this as root")
        return
    tried: set[str] = set()
    for paths in _local_gateways(file, cluster):
        store = PolicyStore(paths)
        ledger = store.ledger()
        head = ledger.head
        if not head.step or ledger.local:  # In this case a boot loads no numbered revision.
            continue
        # A reboot undoes a trial and a restart of hafwd keeps it, so check both revisions.
        for pack in (head.pack, head.last.back) if head.on_trial else (head.pack,):
            revision = head.revision_of(pack)
            if revision is None or pack in tried or not store.pack(pack):
                continue
            tried.add(pack)
            name = f"revision {revision.number} of the policy"
            if problems := policy_errors(store.path(pack), cluster):
                text = f"{name}, which a boot loads, does not fit this file: {'; '.join(problems)}"
                hint = "first apply a policy that fits both: hafwctl config apply POLICY"
                report.problems.append(ConfigProblem("", text, hint=hint))
            else:
                report.facts.append((name, "fits"))


def _local_gateways(file: Path, cluster: ClusterConfig) -> list[NodePaths]:
    """Return the paths of the local gateways that belong to this cluster and store revisions."""
    found = []
    for name, node in cluster.nodes.items():
        paths = NodePaths(name)
        if node.role == "gateway" and paths.revisions.is_dir():
            scope = find_scope(name, None)
            if (
                scope.config_file.resolve() == file.resolve()
                or _cluster_name(scope) == cluster.name
            ):
                found.append(paths)
    return found


def _cluster_name(scope: Scope) -> str | None:
    """Return the name of the scope's cluster, or None if it cannot be determined."""
    try:
        return scope.cluster_name()
    except HafwError:
        return None


def policy_errors(pack: Path, cluster: ClusterConfig) -> list[str]:
    """Return the errors of a stored policy when it is compiled for each gateway of `cluster`."""
    try:
        document, policy = read_policy(pack, cluster)
        for name, node in cluster.nodes.items():
            if node.role == "gateway":
                compile_policy(policy, cluster, name)
        check_nft_syntax(document, policy, cluster)
    except ConfigError as error:
        return str(error).splitlines()
    return []
