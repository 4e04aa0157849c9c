"""The worker process that ends the flows that only an earlier policy allowed.

hafwd runs this module when it has undone a trial that no operator rolled back. It does the same as
``hafwctl config rollback --flush-changed``, and prints the number of ended flows. But it keeps the
flows on a standby uplink, which may have begun during a failure long before the trial.

With ``--own``, hafwd runs it after loading a revision that this gateway had missed.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import click

from hafw.errors import HafwError
from hafw.operations.flush import end_changed_flows, end_changed_own_flows
from hafw.operations.gateways import GatewayTables
from hafw.operations.scope import Scope
from hafw.process.quick_start import spare_collections


@click.command()
@click.option("--node", required=True)
@click.option("--config", required=True, type=Path)
@click.option("--own", is_flag=True, help="Judge only this gateway's own flows and each --group.")
@click.option("--group", "groups", type=int, multiple=True, help="The index of a group.")
@click.argument("old", type=Path)
@click.argument("new", type=Path)
@click.argument("old_cluster", type=Path, required=False)
def main(
    node: str,
    config: Path,
    own: bool,
    groups: tuple[int, ...],
    old: Path,
    new: Path,
    old_cluster: Path | None,
) -> None:
    """End the flows that the policy NEW treats differently from OLD, and print how many.

    OLD_CLUSTER is the cluster.yaml of OLD, if that had its own.
    """
    scope = Scope([node], config)
    ended = 0
    try:
        if own:
            ended += end_changed_own_flows(scope.config(), node, old, new, old_cluster)
        if groups or not own:
            with ExitStack() as resources:
                tables = GatewayTables(scope, resources.enter_context, lambda _: None)
                count, _ = end_changed_flows(
                    tables, old, new, old_cluster=old_cluster, any_uplink=True,
                    groups=groups or None,
                )  # fmt: skip
            ended += count
        click.echo(ended)
    except HafwError as error:
        click.echo(f"hafw: error: {error}", err=True)
        raise SystemExit(1) from None


if __name__ == "__main__":
    spare_collections()
    main()
