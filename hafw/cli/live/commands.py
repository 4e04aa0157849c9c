"""The commands `hafwctl top`, `watch` and `metrics`."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.scope import Scope, find_scope, require_root, scope_options
from hafw.cli.show.render import format_option
from hafw.cli.status import collect
from hafw.status.model import MoveRow
from hafw.status.watch_events import Watcher, WatchEvent, printable

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

NICE = 10


def _interval_option(default_s: float) -> Callable[..., Any]:
    """Return the ``--interval`` option with this default."""

    def checked(text: str) -> float:
        """Parse an interval in seconds. Raises ValueError if it is out of range."""
        if not 0.2 <= float(text) <= 3600:
            raise ValueError("must be from 0.2 to 3600")
        return float(text)

    return click.option(
        "--interval", "interval_s", type=checked, default=default_s, show_default=True,
        metavar="SECONDS", help="Time between two updates.",
    )  # fmt: skip


def _lower_priority(config: ClusterConfig) -> None:
    """Lower this process's priority, and keep it off the lease loop's CPU."""
    from hafw.config.cpus import off_the_lease_cpu

    with suppress(OSError):
        os.nice(NICE)
    click.get_current_context().with_resource(off_the_lease_cpu(config.cpus))


@click.command()
@_interval_option(1.0)
@click.option(
    "--filter", "words", default="", metavar="WORDS",
    help="Filter hosts and connections by address, network, port, protocol, state or gateway.",
)  # fmt: skip
@click.option(
    "--full", is_flag=True, help="Without a terminal, read all connections however long it takes."
)
@scope_options
def top(
    interval_s: float, words: str, full: bool, node: str | None, config_file: Path | None
) -> None:
    """Show a live view of roles, rates, and the busiest hosts and connections.

    The last line lists the keys; q quits. Without a terminal, one screen is printed. It shows a
    sample of the connections if reading them all would take more than a few seconds.
    """
    from hafw.cli.live.poller import TopPoller
    from hafw.cli.live.screen import TopSettings, screen

    require_root()
    scope = find_scope(node, config_file)
    poller = TopPoller(scope, interval_s)
    try:
        poller.set_filter(words)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--filter") from None
    if sys.stdout.isatty() and sys.stdin.isatty() and os.environ.get("TERM") != "dumb":
        from hafw.cli.live.app import Top

        app = Top(poller)
        _lower_priority(poller.config)  # Any earlier, a busy machine would starve the imports.
        app.run(mouse=False)
        sys.exit(app.return_code)
    _lower_priority(poller.config)
    for pause_s in (interval_s, 0):  # A rate needs two readings.
        poller.poll_status()
        poller.poll_flows(stop_at_sample=not full)
        if poller.seen.counted and poller.seen.counted.sampled:
            poller.poll_status()
            poller.seen.hint = "to read all flows: hafwctl top --full"
            break  # A second sample would have other flows, so it would give wrong rates.
        time.sleep(pause_s)
    lines = screen(poller.seen, TopSettings(), shutil.get_terminal_size().columns, 40)[:-1]
    click.echo("\n".join(text.rstrip() for text, _ in lines).rstrip())


@click.command()
@_interval_option(0.5)
@scope_options
@format_option
def watch(interval_s: float, node: str | None, config_file: Path | None, fmt: str) -> None:
    """Print events as they happen: moves, node and link changes, and problems.

    The output starts with the current state and runs until Ctrl-C. JSON has one object per line.
    """
    require_root()
    scope = find_scope(node, config_file)
    watcher = Watcher()
    config = scope.config()
    collect(scope)  # A failure at the start is an error, not an event.
    with suppress(KeyboardInterrupt):
        while True:
            try:
                events = watcher.update(collect(scope), _history(scope, config))
            except HafwError as error:
                events = watcher.unavailable(str(error))
            for event in events:
                click.echo(_line(event, fmt, datetime.now().astimezone()))
            time.sleep(interval_s)


def _history(scope: Scope, config: ClusterConfig) -> list[MoveRow] | None:
    """Return all recorded moves from the first hafw-raftd that has a leader, or None."""
    from hafw.base.ipc.messages import RaftStatus
    from hafw.runtime.clients.raft import RaftClient
    from hafw.status.corrections_file import corrected_state
    from hafw.status.raft_rows import history_rows

    for node in scope.nodes:
        answer = RaftClient(NodePaths(node)).status()
        if isinstance(answer, RaftStatus) and not answer.read_only:
            return history_rows(config, corrected_state(NodePaths(node), answer))
    return None


def _line(event: WatchEvent, fmt: str, now: datetime) -> str:
    """Format an event of `hafwctl watch` in the chosen output format."""
    when = now.isoformat(timespec="milliseconds")
    if fmt == "json":
        return json.dumps({"time": when, **event})
    kind, scope, text = (printable(event[key]) for key in ("event", "scope", "text"))
    if fmt == "tsv":
        return "\t".join((when, kind, scope, text))
    do = f"\n{'':17}-> {printable(event['do'])}" if event.get("do") else ""
    return f"{now:%H:%M:%S} {kind:7} {scope}: {text}{do}"


@click.group()
def metrics() -> None:
    """Print metrics, alert rules and a dashboard for Prometheus."""


@metrics.command()
@scope_options
def show(node: str | None, config_file: Path | None) -> None:
    """Print a node's metrics, even if its HTTP endpoint is disabled."""
    from hafw.runtime.clients import api
    from hafw.runtime.clients.client import Unavailable, ask_hafwd

    require_root()
    name = find_scope(node, config_file).nodes[0]
    reply = ask_hafwd(NodePaths(name), api.Metrics())
    if isinstance(reply, Unavailable) or not reply.ok:
        why = reply.reason if isinstance(reply, Unavailable) else reply.error
        raise StateError(f"no metrics of {name}: {why}; see hafwctl status")
    click.echo(reply.result["page"], nl=False)


@metrics.command()
def alerts() -> None:
    """Print alert rules, for `rule_files` of prometheus.yml."""
    from hafw.features.metrics.alerts import rule_file

    click.echo(rule_file(), nl=False)


@metrics.command()
def dashboard() -> None:
    """Print a dashboard, to import into Grafana."""
    from hafw.features.metrics.dashboard import dashboard

    click.echo(json.dumps(dashboard(), indent=2))
