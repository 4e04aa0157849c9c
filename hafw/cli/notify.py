"""`hafwctl notify`: test the receivers of notifications."""

from __future__ import annotations

from pathlib import Path

import click

from hafw.base.errors import RefusedError, StateError
from hafw.cli.scope import find_scope, require_root, running_gateway, scope_options
from hafw.cli.show.outcome import give_result, json_option
from hafw.features.notifications.delivery import DELIVERY_S
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd


@click.group()
def notify() -> None:
    """Test the receivers of notifications."""


@notify.command("test")
@click.argument("receiver", required=False)
@scope_options
@json_option
def send_test(receiver: str | None, node: str | None, config_file: Path | None) -> None:
    """Have this gateway's hafwd send a test message to RECEIVER, or to all receivers.

    Any gateway may have to send, so run the test on each. The exit code is 1 if a delivery fails.
    """
    require_root()
    paths = running_gateway(find_scope(node, config_file))
    reply = ask_hafwd(paths, api.SendTestMessage(receiver or ""), DELIVERY_S + 5)
    if isinstance(reply, Unavailable):
        raise StateError(reply.reason)
    if not reply.ok:
        raise RefusedError(reply.error)
    errors: dict[str, str] = reply.result["errors"]
    give_result(
        *(f"{name}: delivered from {paths.node}" for name, error in errors.items() if not error),
        receivers=[{"receiver": name, "error": error or None} for name, error in errors.items()],
    )
    if failed := [f"{name}: not delivered: {error}" for name, error in errors.items() if error]:
        raise RefusedError("\n".join(failed))
