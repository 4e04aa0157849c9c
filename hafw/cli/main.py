"""The entry point of hafwctl.

Subcommands are imported on use, and this module imports nothing heavier than click, so that
`--help` is fast.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any, NoReturn

import click

from hafw.base.errors import HafwError, visible
from hafw.base.process.quick_start import spare_collections

EXIT_REFUSED = 1
EXIT_UNKNOWN = 3
"""The exit code of `status` and `doctor` when the health cannot be determined on this machine."""

_TASKS: dict[str, dict[str, tuple[str, str]]] = {
    # Under each heading of --help are the commands: ("module:object", the line in --help).
    "Set up": {
        "setup": (
            "hafw.cli.setup_command:setup",
            "Create a cluster from this machine and others.",
        ),
        "import": (
            "hafw.cli.import_keepalived:import_",
            "Convert keepalived and conntrackd files to a cluster.yaml.",
        ),
        "doctor": (
            "hafw.cli.doctor.command:doctor",
            "Check this machine's settings and suggest fixes.",
        ),
        "backup": ("hafw.cli.backup:backup", "Save the configuration and live lists in one file."),
        "restore": ("hafw.cli.backup:restore", "Build a cluster on bare machines from a backup."),
    },
    "Change the configuration": {
        "check": (
            "hafw.cli.check:check",
            "Validate a cluster.yaml or a policy without loading it.",
        ),
        "config": (
            "hafw.cli.config.commands:config",
            "Change cluster.yaml and the policy on all nodes.",
        ),
        "policy": (
            "hafw.cli.policy.commands:policy",
            "Show the policy, or import one from another firewall.",
        ),
        "host": ("hafw.cli.host:host", "List, name, reserve and block devices."),
        "set": ("hafw.cli.policy.sets:set_", "Change address lists at run time."),
        "vpn": ("hafw.cli.vpn:vpn", "Add, list and remove VPN users."),
    },
    "Watch the cluster": {
        "status": ("hafw.cli.status:status", "Show the cluster's health, problems and remedies."),
        "top": (
            "hafw.cli.live.commands:top",
            "Show live rates and the busiest hosts and connections.",
        ),
        "watch": ("hafw.cli.live.commands:watch", "Follow events: moves, links and problems."),
        "metrics": (
            "hafw.cli.live.commands:metrics",
            "Print Prometheus metrics, alerts or a dashboard.",
        ),
        "notify": ("hafw.cli.notify:notify", "Test the receivers of notifications."),
        "timers": ("hafw.cli.timers:timers", "Show the worst-case outage after each fault."),
        "sync": ("hafw.cli.sync:sync", "Show, verify or repeat the replication of connections."),
    },
    "Inspect traffic": {
        "trace": ("hafw.cli.traffic.trace:trace", "Show whether a packet would pass, and why."),
        "log": ("hafw.cli.live.log:log", "Follow refused and logged packets, with their rules."),
        "flows": (
            "hafw.cli.traffic.flows:flows",
            "List connections and the gateway that forwards each.",
        ),
        "explain": (
            "hafw.cli.traffic.flows:explain",
            "Show one connection's owner, the reason, and its replicas.",
        ),
        "conntrack": ("hafw.cli.traffic.conntrack:conntrack", "List, watch and end connections."),
    },
    "Operate": {
        "group": ("hafw.cli.group:group", "Move a group, or set its order and failback."),
        "node": ("hafw.cli.node:node", "Drain, add, replace or remove a node."),
        "cluster": (
            "hafw.cli.cluster:cluster",
            "Show members and moves; restart or upgrade nodes.",
        ),
        "key": ("hafw.cli.key:key", "Create, copy, show and rotate the keys."),
        "api": ("hafw.cli.api:api", "Manage the HTTP API: tokens, certificate and audit log."),
    },
    "Practise": {
        "lab": ("hafw.cli.lab:lab", "Run a test cluster in network namespaces."),
        "drill": ("hafw.cli.drill:drill", "Inject faults in the lab, or schedule a drill."),
    },
}
_COMMANDS = {name: entry for commands in _TASKS.values() for name, entry in commands.items()}


class LazyGroup(click.Group):
    """A click group that imports each command of `_COMMANDS` only when it is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 click's
        """Return the names of hafwctl's commands without importing them."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 click's
        """Import and return one of hafwctl's commands, or None if the name is unknown."""
        if cmd_name not in _COMMANDS:
            return None
        module, name = _COMMANDS[cmd_name][0].split(":")
        command: click.Command = getattr(import_module(module), name)
        _keep_whole_summaries(command)
        return command

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command. If it fails with ``--json``, print the error as its document."""
        from hafw.cli.show.outcome import print_failure

        try:
            with suppress(MemoryError):  # Leaving the block frees what the command has allocated.
                return super().invoke(ctx)
            raise HafwError(
                "out of memory: free some, or raise this process's limit. A long address list "
                "needs less memory as a live list (hafwctl set) than in policy.yaml"
            )
        except click.ClickException as error:
            print_failure(error.format_message(), error.exit_code)
            raise
        except (click.Abort, EOFError, KeyboardInterrupt):
            print_failure("aborted", EXIT_REFUSED)
            raise
        except (HafwError, OSError) as error:
            text = _describe_os_error(error) if isinstance(error, OSError) else str(error)
            print_failure(text, EXIT_REFUSED)
            raise

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002 click's
        """Write the commands for --help, grouped by task, without importing them."""
        width = max(map(len, _COMMANDS))
        for task, commands in _TASKS.items():
            rows = [(name.ljust(width), text) for name, (_, text) in commands.items()]
            with formatter.section(task):
                formatter.write_dl(rows)


def _keep_whole_summaries(command: click.Command) -> None:
    """Make --help wrap the first sentence of each subcommand, which click would cut off."""
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            subcommand.short_help = subcommand.get_short_help_str(limit=sys.maxsize)
            _keep_whole_summaries(subcommand)


def _print_version(ctx: click.Context, _parameter: click.Parameter, value: bool) -> None:
    """Print hafw's version for --version, and exit."""
    if not value or ctx.resilient_parsing:
        return
    from hafw.base.version import running_version

    click.echo(f"hafwctl {running_version()}")
    ctx.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_print_version,
    help="Show the version and exit.",
)
def cli() -> None:
    """Run two or more Linux gateways as one stateful firewall.

    Exit codes: 0 success, 1 refused or unhealthy, 2 usage error, 3 health unknown (status,
    doctor).
    """


def _describe_os_error(error: OSError) -> str:
    """Return a one-line message for an OS error, with the file name and a hint if root is
    needed.
    """
    text = error.strerror or str(error) or type(error).__name__
    if error.filename is not None:
        text = f"{error.filename}: {text}"
    return f"{text}; run it as root" if isinstance(error, PermissionError) else text


def main(argv: list[str] | None = None) -> NoReturn:
    """Run hafwctl and exit. Errors that an operator can act on are printed without a traceback."""
    if argv is None:  # Otherwise the process belongs to another program.
        spare_collections()
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # Undo what hafw/cli/__init__.py set.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # File names and user input may contain characters that the terminal cannot encode.
    with suppress(AttributeError):
        sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    try:
        result: Any = cli.main(args=argv, prog_name="hafwctl", standalone_mode=False)
    except click.exceptions.Abort:
        click.echo("hafwctl: aborted", err=True)
        sys.exit(EXIT_REFUSED)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except HafwError as error:
        for line in visible(str(error)).splitlines() or [""]:
            click.echo(f"hafwctl: error: {line}", err=True)
        sys.exit(EXIT_REFUSED)
    except OSError as error:  # Not a bug in the code, so a traceback would not help.
        if not isinstance(error, BrokenPipeError):  # The reader (head, less) has exited.
            click.echo(f"hafwctl: error: {_describe_os_error(error)}", err=True)
        _discard_output()
        sys.exit(EXIT_REFUSED)
    # Without standalone mode click returns the code of ctx.exit(); a command returns None.
    sys.exit(result if isinstance(result, int) else 0)


def _discard_output() -> None:
    """Redirect stdout to /dev/null, so that the flush at exit cannot fail with a traceback."""
    with suppress(OSError, ValueError, AttributeError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
