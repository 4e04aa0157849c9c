"""`hafwctl lab`: build, inspect and remove the lab, and run commands in it."""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.cli.main import EXIT_REFUSED
from hafw.cli.show.render import Row, format_option, render_tables

if TYPE_CHECKING:
    from hafw.lab.files import Follow, RoutingKind
    from hafw.lab.lab import Lab


READY_WAIT_S = 20.0
"""How long to wait for the cluster on an idle machine. A busy machine gets more time."""
LATE_S_MAX = 600
ROUTED_OPTION = click.option(
    "--routed", is_flag=True, help="Put the gateways between routers, in subnets of their own."
)
ROUTING_OPTION = click.option(
    "--routing",
    type=click.Choice(["static", "frr", "bird"]),
    default="static",
    show_default=True,
    help="How the routers get their routes: statically from the lab, or by BGP with FRR or BIRD.",
)


def _lab(config_file: Path | None = None) -> Lab:
    """Return a `Lab` object for the cluster file, or for the default one."""
    from hafw.lab.lab import Lab  # imported on use: `hafwctl --help` stays fast

    return Lab(config_file)


@click.group()
def lab() -> None:
    """Run a whole cluster in network namespaces of this machine.

    The lab has two gateways (gw1, gw2), a witness (wit), a client on the LAN, a server on the WAN
    and a switch. Names and addresses are always the same, unless `up` is given --config.
    """


@lab.command()
@click.option("--bare", is_flag=True, help="The network only, without the nodes' daemons.")
@click.option(
    "--config",
    "config_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A cluster.yaml of your own, with segments lan and wan: client and server get addresses "
    "in its networks. [default: the lab's]",
)
@click.option(
    "--balance",
    type=click.IntRange(2, 3),
    is_flag=False,
    flag_value=2,
    metavar="[GATEWAYS]",
    help="Balance the group, so that each gateway forwards a share of the connections. The lab "
    "has two gateways unless GATEWAYS is 3.",
)
@ROUTED_OPTION
@ROUTING_OPTION
@click.option(
    "--follow",
    type=click.Choice(["holder", "ecmp", "none"]),
    help="Where static routes lead: to the ACTIVE gateway, to all live gateways, or nowhere until "
    "you set them. [default: holder; ecmp with --shards]",
)
@click.option(
    "--late",
    "late_s",
    type=click.IntRange(0, LATE_S_MAX),
    default=0,
    metavar="SECONDS",
    help="Delay each change of the static routes by this long.",
)
@click.option(
    "--gateways",
    type=click.IntRange(2, 8),
    help="With --routed: the number of gateways. [default: 2]",
)
@click.option("--shards", is_flag=True, help="With --routed: a group for each gateway.")
@click.option("--heartbeat-ms", type=click.IntRange(1), help="Override lease.heartbeat_ms.")
@click.option("--lease-ms", type=click.IntRange(1), help="Fix the cluster's lease at this length.")
@click.option(
    "--without",
    multiple=True,
    type=click.Choice(["sync", "segments", "gate"]),
    help="UNSAFE: leave a protection out, to see that drills catch it. Repeatable.",
)
@click.option(
    "--wait/--no-wait", default=True, help="Wait until the cluster is ready. [default: wait]"
)
def up(
    bare: bool,
    config_file: Path | None,
    balance: int | None,
    heartbeat_ms: int | None,
    lease_ms: int | None,
    without: tuple[str, ...],
    wait: bool,
    routed: bool = False,
    routing: RoutingKind = "static",
    follow: Follow | None = None,
    late_s: int = 0,
    gateways: int | None = None,
    shards: bool = False,
) -> None:
    """Build the lab and start its cluster.

    Succeeds if the lab is already up with the same parameters. A broken lab is rebuilt.
    """
    from hafw.lab.config_files import balanced_config_file
    from hafw.lab.files import Routing
    from hafw.lab.lab import routed_lab

    if balance and config_file:
        raise click.UsageError("--balance or --config: write `balance: syn-owner` into your file")
    if balance and routed:
        raise click.UsageError("--balance needs shared Ethernet; with --routed, use --shards")
    drawn = routed and not config_file
    if (gateways or shards) and not drawn:
        raise click.UsageError("--gateways and --shards need --routed, and no --config")
    if routing != "static" and (follow or late_s):
        raise click.UsageError("--follow and --late need --routing static")
    follow = follow or ("ecmp" if shards and routing == "static" else "holder")
    if routed and config_file:
        require_routed(config_file)
    if config_file and wait and not bare:
        _require_valid_policy(config_file)
    file = balanced_config_file(balance) if balance else config_file
    with routed_lab(gateways or 2, shards=shards) if drawn else nullcontext(_lab(file)) as the_lab:
        built = the_lab.up(
            bare=bare, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms, without=frozenset(without),
            routing=Routing(routing, follow, late_s),
        )  # fmt: skip
    if not built:
        click.echo("the lab is up already", err=True)
    elif bare:
        click.echo("the lab is up, bare: no daemons", err=True)
    if not bare and wait:
        _wait_ready(the_lab)
        click.echo("the cluster is ready", err=True)
    if built and sys.stdout.isatty():
        click.echo(
            "  hafwctl status                      show the cluster's state\n"
            "  hafwctl lab exec client -- bash     a shell on the LAN\n"
            "  hafwctl lab down                    remove everything"
        )


def require_routed(config_file: Path) -> None:
    """Raise a usage error if --routed was given with a file in which nothing is routed."""
    from hafw.config.load import load_cluster

    routed = load_cluster(config_file).routed
    if not (routed.segments or routed.links):
        raise click.UsageError(f"--routed does not fit {config_file}, which has no `routed`")


def _require_valid_policy(config_file: Path) -> None:
    """Raise ConfigError if the cluster's policy is invalid, since it would never become ready."""
    from hafw.config.load import load_cluster
    from hafw.policy.reader import load_policy, policy_file

    config = load_cluster(config_file)
    if (file := policy_file(config_file, config)).exists():  # `Lab.up` reports a missing one.
        load_policy(file, config)


def _wait_ready(the_lab: Lab) -> None:
    """Wait until the cluster is ready, showing what is still missing if stderr is a terminal."""
    if not sys.stderr.isatty():
        the_lab.wait_ready(READY_WAIT_S)
        return
    from hafw.cli.progress import progress

    with progress() as say:
        say("waiting until the cluster is ready")
        the_lab.wait_ready(READY_WAIT_S, lambda missing: say(f"waiting: {missing[0]}"))


@lab.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--gateways", type=click.IntRange(2), default=3, show_default=True, help="Gateways, 2 to 8."
)
@click.option(
    "--groups", type=click.IntRange(1), default=2, show_default=True, help="Groups, at most 8."
)
@click.option(
    "--segments",
    type=click.IntRange(2),
    default=2,
    show_default=True,
    help="Segments, at most 100.",
)
def draw(folder: Path, gateways: int, groups: int, segments: int) -> None:
    """Write cluster.yaml and policy.yaml of a larger lab into FOLDER, for `lab up --config`.

    An even number of gateways gets a witness. Each group's order starts with a different gateway.
    Existing files with different content are not overwritten.
    """
    from hafw.base.durable import write_output
    from hafw.base.errors import RefusedError, StateError
    from hafw.lab.config_files import generated_lab_files

    drawn = generated_lab_files(folder, gateways, groups, segments)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        kept = [file for file, text in drawn.items() if file.exists() and file.read_text() != text]
        if kept:
            names = " and ".join(map(str, kept))
            raise RefusedError(
                f"{names}: already present with different content; nothing was written"
            )
        for file, text in drawn.items():
            write_output(file, text.encode())
    except OSError as error:
        raise StateError(f"cannot write into {folder}: {error.strerror}") from None
    click.echo(f"hafwctl lab up --config {folder}/cluster.yaml", err=True)


@lab.command()
def adopt() -> None:
    """Use the running containers of docker-compose.yml as the lab.

    Drills and the other lab commands then act on the containers. `lab down` detaches from them and
    leaves them running. If a container restarts, run this command again.
    """
    the_lab = _lab()
    the_lab.adopt()
    _wait_ready(the_lab)
    click.echo("the containers are now the lab, and the cluster is ready", err=True)


@lab.command()
def down() -> None:
    """Remove the lab and everything it created, whatever state it is in."""
    removed = _lab().down()
    click.echo("the lab is removed" if removed else "there was no lab", err=True)


@lab.command(
    "exec", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False}
)
@click.argument("node")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def exec_(node: str, command: tuple[str, ...]) -> None:
    """Run COMMAND in the network namespace of NODE: gw1, gw2, wit, client, server or sw.

    A routed lab also has routers, such as r-lan and r-wan.

    Write `--` before the command. HAFW_NODE and HAFW_CONFIG are set; the exit status is the
    command's.
    """
    from hafw.base.errors import RefusedError

    if os.geteuid() != 0:
        raise RefusedError("`lab exec` needs root to enter a network namespace; run it with sudo")
    the_lab = _lab()
    # Click does not strip the `--`, because options after NODE belong to the command.
    command = command[1:] if command[0] == "--" else command
    if not command:
        raise click.UsageError("a command is missing after --")
    argv = [*the_lab.nsenter(node), *command]
    environment = {**os.environ, **the_lab.environment(node)}
    # Append to PATH, so that hafwctl is found without hiding any system program.
    environment["PATH"] = f"{environment.get('PATH', os.defpath)}:{Path(sys.executable).parent}"
    sys.stdout.flush()
    os.execvpe(argv[0], argv, environment)


@lab.command()
@format_option
@click.pass_context
def status(context: click.Context, fmt: str) -> None:
    """Show the lab's namespaces, processes, links and bridge ports. Exits with 1 if it is broken.

    For the state of the cluster itself, use `hafwctl status`.
    """
    from hafw.lab.machine import require_machine

    require_machine()
    found = _lab().status()
    match fmt:
        case "json":
            click.echo(render_tables(found, fmt), nl=False)
        case "tsv":
            click.echo(render_tables({"lab": [_summary(found)], **_tables(found)}, fmt), nl=False)
        case _:
            click.echo(_pretty(found), nl=False)
    if not found["up"]:
        context.exit(EXIT_REFUSED)


def _pretty(found: dict[str, Any]) -> str:
    """Format the result of `Lab.status` as a headline and tables."""
    if not found["hosts"]:
        return "there is no lab; `hafwctl lab up` builds one\n"
    kind = "bare" if found["bare"] else f"labd {found['labd'] or 'NOT RUNNING'}"
    if found["in_containers"]:
        kind = "in containers"
    without = "".join(f", WITHOUT {feature}" for feature in found["without"])
    lease = "self-tuning lease" if found["is_tuned"] else f"lease {found['lease_ms']} ms"
    head = (
        f"lab {'up' if found['up'] else 'BROKEN'}, {kind}{without}, heartbeat "
        f"{found['heartbeat_ms']} ms, {lease}, from {found['source']}\n"
    )
    return f"{head}\n{render_tables(_tables(found), 'pretty')}"


def _summary(found: dict[str, Any]) -> Row:
    """Return the lab-wide fields of the status as one table row."""
    keys = ("up", "bare", "without", "source", "config", "heartbeat_ms", "lease_ms", "labd")
    return {key: found[key] for key in keys if key in found}


def _tables(found: dict[str, Any]) -> dict[str, list[Row]]:
    """Convert the lab's status to tables of problems, hosts and bridges."""
    return {
        "problems": [{"problem": problem} for problem in found["problems"]],
        "hosts": [
            {
                "host": name,
                "namespace": host["namespace"],
                "processes": _processes(host, bare=found["bare"]),
                "fault": "silenced" if host["silenced"] else None,
                "links": " ".join(
                    f"{device}:{'up' if link['up'] and link['carrier'] else 'DOWN'}"
                    for device, link in host["links"].items()
                    if device != "lo"
                ),
            }
            for name, host in found["hosts"].items()
        ],
        "bridges": [
            {
                "bridge": bridge,
                "ports": " ".join(
                    port if well else f"{port}:DOWN" for port, well in ports.items()
                ),
            }
            for bridge, ports in found["bridges"].items()
        ],
    }


def _processes(host: dict[str, Any], *, bare: bool) -> str | None:
    """Format a host's daemons as `name:pid` or `name:DEAD`; None if it runs no daemons."""
    if bare or "processes" not in host:
        return None
    words = [f"{daemon}:{pid or 'DEAD'}" for daemon, pid in host["processes"].items()]
    return " ".join(["held", *words] if host["held"] else words)
