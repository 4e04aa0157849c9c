"""Generate the reference page of hafwctl from the commands' help texts.

``python -m docs.generate.commands`` writes docs/reference/commands.md, and a test checks that the
page is current. The man page of the Debian package is built from the same texts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from hafw.cli.main import cli

WIDTH = 100
HEAD = """\
# `hafwctl`

Generated from the commands (`python -m docs.generate.commands`); do not edit. In a checkout the
command is `.venv/bin/hafwctl`. `--config` can be given as HAFW_CONFIG in the environment. Results
go to standard output, messages to standard error. The exit code is 0 for success, 1 if the command
was refused, has failed or has found a problem, and 2 for a wrong command line. `status` and
`doctor` exit with 3 if they cannot determine the health.

All commands take `--help`. Many also take some of the following options. The line "Common
options" in each command's section says which ones:
"""
COMMON_OPTION_THRESHOLD = 10
"""An identical option that more commands than this share is explained only once."""


def commands(width: int = WIDTH) -> Iterator[tuple[str, click.Command, click.Context]]:
    """Yield the full name, command and context of each runnable command, in ``--help`` order."""
    # Fix the width, so that the page does not depend on the terminal.
    top = click.Context(
        cli,
        info_name="hafwctl",
        terminal_width=width,
        max_content_width=width,
        **cli.context_settings,
    )
    yield from _subcommands(cli, top)


def _subcommands(
    group: click.Group, ctx: click.Context
) -> Iterator[tuple[str, click.Command, click.Context]]:
    """Yield the runnable commands under a click group, recursively."""
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        assert command is not None, name
        inner = click.Context(command, parent=ctx, info_name=name)
        group_alone = isinstance(command, click.Group) and not command.invoke_without_command
        if not group_alone:
            yield inner.command_path, command, inner
        if isinstance(command, click.Group):
            yield from _subcommands(command, inner)


class HelpTexts(NamedTuple):
    """The help texts of all commands, as the reference page and the man page print them."""

    common: str
    """The help of the options that many commands share."""
    commands: list[tuple[str, str, str]]
    """The full name, short description and full help of each command."""


def help_texts(width: int = WIDTH) -> HelpTexts:
    """Collect the help texts of all commands, with the shared options set apart."""
    found = list(commands(width))
    counted = Counter(record for _, _, ctx in found for record in _options(ctx))
    common = [record for record, times in counted.most_common() if times > COMMON_OPTION_THRESHOLD]
    formatter = found[0][2].make_formatter()
    formatter.write_dl(common)
    return HelpTexts(
        formatter.getvalue().rstrip(),
        [
            (name, command.get_short_help_str(WIDTH), _help(command, ctx, common))
            for name, command, ctx in found
        ],
    )


def page() -> str:
    """Return the command reference as Markdown."""
    common, found = help_texts()
    lines = [HEAD, "```", common, "```", ""]
    lines += ["| command | what |", "| --- | --- |"]
    lines += [f"| [`{name}`](#{name.replace(' ', '-')}) | {short} |" for name, short, _ in found]
    for name, _, text in found:
        lines += ["", f"## {name}", "", "```", text, "```"]
    return "\n".join(lines) + "\n"


def _options(ctx: click.Context) -> list[tuple[str, str]]:
    """Return the usage and the description of each option of a command, as `--help` prints
    them.
    """
    return [
        record
        for option in ctx.command.get_params(ctx)
        if isinstance(option, click.Option) and (record := option.get_help_record(ctx))
    ]


def _help(command: click.Command, ctx: click.Context, common: list[tuple[str, str]]) -> str:
    """Return a command's `--help` text, in which the shared options are only named."""
    formatter = ctx.make_formatter()
    command.format_usage(ctx, formatter)
    command.format_help_text(ctx, formatter)
    options = _options(ctx)
    if own := [record for record in options if record not in common]:
        with formatter.section("Options"):
            formatter.write_dl(own)
    shared = [record[0].split()[0] for record in common if record in options]
    if named := [name for name in shared if name != "-h,"]:
        formatter.write_paragraph()
        formatter.write_text(f"Common options: {', '.join(named)}")
    return formatter.getvalue().rstrip()


@click.command()
@click.argument("file", type=Path, default=Path("docs/reference/commands.md"))
def main(file: Path) -> None:
    """Write the reference page of all commands to FILE."""
    file.write_text(page())


if __name__ == "__main__":
    main()
