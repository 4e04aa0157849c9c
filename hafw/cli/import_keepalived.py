"""hafwctl import: convert the files of keepalived and conntrackd to a cluster.yaml."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.cli.show.render import format_option, render

if TYPE_CHECKING:
    from hafw.tools.migrate.keepalived.sources import LeftOutStatement

NAMED_MAX = 8
"""The most keywords or line numbers that are printed for one reason; `--json` has them all."""


@click.command("import")
@click.argument("files", nargs=-1, required=True, type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write cluster.yaml here, not to standard output.",
)
@click.option("--force", is_flag=True, help="Replace the file that --output names.")
@format_option
def import_(files: tuple[Path, ...], output: Path | None, force: bool, fmt: str) -> None:
    """Convert keepalived.conf and conntrackd.conf to a cluster.yaml.

    FILES are the files of one node or, preferably, of both, in any order. If this machine is one
    of the nodes, its addresses are used for that node. Settings without an equivalent in
    cluster.yaml are listed, with what hafw offers instead. With --json or --format tsv that list
    goes to standard output, and cluster.yaml is written only to --output. The old daemons are not
    contacted, and no other file is written.

    A file may be 4 MiB in size with everything it includes, and includes may nest 16 deep.
    """
    from hafw.base.durable import write_output
    from hafw.base.errors import RefusedError
    from hafw.tools.migrate.keepalived.importer import import_files
    from hafw.tools.migrate.keepalived.local_host import read_local_host

    imported = import_files(list(files), read_local_host())
    to_review = [row for row in imported.left_out if row.instead]
    text = imported.text
    if to_review:
        text += "\n# NOT CONVERTED. Review each line, and then delete it:\n"
        text += "".join(f"# {line}\n" for line in _left_out_lines(to_review))
    if output is not None:
        output.parent.mkdir(parents=True, exist_ok=True)
        if not force and (output.exists() or output.is_symlink()):
            raise RefusedError(f"{output} exists and was left as it is: --force replaces it")
        write_output(output, text.encode(), private=imported.has_commands)
    elif fmt == "pretty":
        click.echo(text, nl=False)
    if fmt == "pretty":
        for line in _left_out_lines(imported.left_out):
            click.echo(line, err=True)
    else:
        rows = [
            {
                "file": r.file,
                "line": r.line,
                "left_out": r.what,
                "why": r.why,
                "instead": r.instead,
            }
            for r in imported.left_out
        ]
        columns = ("file", "line", "left_out", "why", "instead")
        click.echo(render(rows, fmt, columns=columns), nl=False)
    if to_review:
        click.echo(
            f"warning: the conversion is INCOMPLETE. Settings to review: {len(to_review)}; "
            "the end of the new cluster.yaml lists them",
            err=True,
        )


def _left_out_lines(left_out: list[LeftOutStatement]) -> list[str]:
    """Format the settings that were not imported, a line per reason, those with advice first."""
    from hafw.tools.migrate.keepalived.names import escape_unprintable

    alike: dict[tuple[str, str], list[LeftOutStatement]] = {}
    for row in left_out:
        alike.setdefault((row.why, row.instead), []).append(row)
    lines = []
    for (why, instead), rows in sorted(alike.items(), key=lambda item: not item[0][1]):
        what = _join_first(dict.fromkeys(row.what for row in rows))
        text = f"{_locations(rows)}: left out: {what}: {why}"
        lines.append(escape_unprintable(f"{text}; instead: {instead}" if instead else text))
    return lines


def _locations(rows: list[LeftOutStatement]) -> str:
    """Format the files and line numbers of some settings, as in ``gw1.conf:3,9 gw2.conf:3``."""
    lines: dict[str, dict[str, None]] = {}
    for row in rows:
        lines.setdefault(row.file, {}).setdefault(str(row.line))
    return " ".join(f"{file}:{_join_first(found, ',')}" for file, found in lines.items())


def _join_first(words: Iterable[str], between: str = ", ") -> str:
    """Join the first `NAMED_MAX` words, and append how many more there are."""
    found = list(words)
    more = len(found) - NAMED_MAX
    return between.join(found[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
