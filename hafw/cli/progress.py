"""What long-running commands share: a progress line, cleanup on SIGTERM and result files."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

from hafw.base.durable import write_output

if TYPE_CHECKING:
    from tests.bench.harness import Progress


JSON_OPTION = click.option(
    "--json",
    "json_file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write all results to FILE as JSON.",
)


@contextmanager
def progress() -> Iterator[Progress]:
    """Yield a function that shows progress on stderr: as one updating line on a terminal."""
    if not sys.stderr.isatty():
        yield lambda text: click.echo(text, err=True)
        return
    from rich.console import Console

    console = Console(stderr=True)
    with console.status("") as status:
        yield lambda text: status.update(text)


@contextmanager
def ended_by_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C within the block: unwind, clean up and abort the command."""

    def interrupt(_number: int, _frame: object) -> NoReturn:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    except KeyboardInterrupt:
        click.echo("interrupted: everything was cleaned up", err=True)
        raise click.exceptions.Abort from None
    finally:
        signal.signal(signal.SIGTERM, before)


def check_writable(json_file: Path | None, option: str = "--json") -> None:
    """Reject an output file that cannot be written, before a long run starts."""
    if json_file is None:
        return
    if not json_file.resolve().parent.is_dir():
        raise click.BadParameter(f"{json_file.parent} is not a directory", param_hint=option)
    if json_file.is_block_device() or json_file.is_socket():
        raise click.BadParameter(f"{json_file} is a disk or a socket", param_hint=option)


def write_json(json_file: Path | None, octets: bytes) -> None:
    """Write bytes to an output file, or do nothing if no file was given."""
    if json_file is not None:
        write_output(json_file, octets)
