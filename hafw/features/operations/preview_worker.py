"""The worker process that counts the live connections which a new revision would end (ADR 0067).

It gets a `PreviewTask` on stdin, and prints a `Preview`.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import click
import msgspec

from hafw.base.errors import ConfigError, HafwError
from hafw.config.load import load_installed_cluster
from hafw.config.model import ClusterConfig
from hafw.features.operations.flush import Change, preview_losses
from hafw.features.operations.gateways import GatewayTables
from hafw.features.operations.preview import Preview, PreviewTask, preview_rows
from hafw.features.operations.scope import Scope
from hafw.policy.model.meaning import meaning_rows
from hafw.policy.reader import load_policy
from hafw.policy.schema.model import Policy
from hafw.policy.trace.changed import PolicyVersion


def _preview(scope: Scope, task: PreviewTask) -> Preview:
    """Judge the flows of all gateways. Raises HafwError."""
    if task.keeps_flows:
        return Preview([])
    *earlier, new = (
        PolicyVersion(Path(policy), load_installed_cluster(Path(cluster)))
        for policy, cluster in (*task.earlier, task.new)
    )
    change = Change(earlier, new, sessions=task.sessions)
    if not change.suspects.count:
        return Preview([])
    warnings: list[str] = []
    with ExitStack() as resources:
        tables = GatewayTables(scope, resources.enter_context, warnings.append)
        return Preview(preview_rows(preview_losses(tables, change)), warnings)


def _with_meaning(preview: Preview, task: PreviewTask) -> Preview:
    """Add to a preview what the new policy accepts and refuses, unlike the running one."""
    try:
        rows = meaning_rows(_read(*task.earlier[0]), _read(*task.new))
    except ConfigError:
        return preview
    except HafwError as error:
        warning = f"it is not known what the change accepts and refuses: {error}"
        return msgspec.structs.replace(preview, warnings=[*preview.warnings, warning])
    return msgspec.structs.replace(preview, meaning=rows)


def _read(policy: str, cluster: str) -> tuple[Policy, ClusterConfig]:
    """Read a stored policy and its cluster.yaml. Raises ConfigError."""
    config = load_installed_cluster(Path(cluster))
    return load_policy(Path(policy), config), config


@click.command()
@click.option("--node", required=True)
@click.option("--config", required=True, type=Path)
def main(node: str, config: Path) -> None:
    """Print which connections the change on stdin would end."""
    task = msgspec.json.decode(sys.stdin.buffer.read(), type=PreviewTask)
    try:
        preview = _preview(Scope([node], config), task)
    except ConfigError:
        preview = Preview(None)  # The test of the revision reports it.
    except HafwError as error:
        preview = Preview.unknown(str(error))
    if task.explains:
        preview = _with_meaning(preview, task)
    click.echo(msgspec.json.encode(preview))


if __name__ == "__main__":
    main()
