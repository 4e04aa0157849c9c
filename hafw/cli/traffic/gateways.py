"""Open the gateways' conntrack tables for a command."""

from __future__ import annotations

import click

from hafw.features.operations.gateways import GatewayTables
from hafw.features.operations.scope import Scope


class ClusterTables(GatewayTables):
    """The gateways' tables, which stay open until the command ends and print their warnings."""

    def __init__(self, scope: Scope) -> None:
        super().__init__(
            scope,
            keep=lambda resource: click.get_current_context().with_resource(resource),
            warn=lambda text: click.echo(f"hafwctl: warning: {text}", err=True),
        )
