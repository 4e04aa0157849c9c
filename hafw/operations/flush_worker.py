"""The worker process that ends the flows that only an undone policy trial allowed.

hafwd runs this module when it has undone a trial that no operator rolled back. It does the same as
``hafwctl config rollback --flush-changed``, and prints the number of ended flows. But it keeps the
flows on a standby uplink, which may have begun during a failure long before the trial.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import click

from hafw.errors import HafwError
from hafw.operations.flush import end_changed_flows
from hafw.operations.gateways import GatewayTables
from hafw.operations.scope import Scope
from hafw.process.quick_start import spare_collections


@click.command()
@click.option("--node", required=True)
@click.option("--config", required=True, type=Path)
@click.argument("trial", type=Path)
@click.argument("restored", type=Path)
@click.argument("trial_cluster", type=Path, required=False)
def main(node: str, config: Path, trial: Path, restored: Path, trial_cluster: Path | None) -> None:
    """End the flows that the policy RESTORED treats differently from TRIAL, and print how many.

    TRIAL_CLUSTER is the cluster.yaml of the trial, if that had its own.
    """
    try:
        with ExitStack() as resources:
            tables = GatewayTables(Scope([node], config), resources.enter_context, lambda _: None)
            ended, _ = end_changed_flows(
                tables, trial, restored, old_cluster=trial_cluster, any_uplink=True
            )
        click.echo(ended)
    except HafwError as error:
        click.echo(f"hafw: error: {error}", err=True)
        raise SystemExit(1) from None


if __name__ == "__main__":
    spare_collections()
    main()
