"""What long-running commands share: a progress line, cleanup on SIGTERM and result files."""

from __future__ import annotations

import shutil
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

from hafw.base.durable import write_output
from hafw.base.ipc.untrusted import one_line

if TYPE_CHECKING:
    from tests.bench.harness import Progress


PATIENCE_S = 2.0
"""How long a command may be silent at a terminal."""
_REDRAW_S = 0.5
_ERASE_LINE = "\r\x1b[K"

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


class WaitLine:
    """A line that says what a command waits for, once the wait has lasted `PATIENCE_S`.

    It appears only on a terminal, and is erased at the end of the ``with`` block. `text` may be
    changed meanwhile.
    """

    def __init__(self, text: str = "") -> None:
        self.text = text
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._draw, daemon=True)
        self._is_drawn = False

    def __enter__(self) -> WaitLine:
        if sys.stderr and sys.stderr.isatty():
            self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._ended.set()
        if self._thread.is_alive():
            self._thread.join()
        if self._is_drawn:
            click.echo(_ERASE_LINE, nl=False, err=True)

    def print(self, message: str) -> None:
        """Print a message that stays."""
        click.echo(f"{_ERASE_LINE}{message}" if self._is_drawn else message, err=True)

    def _draw(self) -> None:
        """Redraw the line until the wait has ended."""
        begun = time.monotonic()
        pause_s = PATIENCE_S
        while not self._ended.wait(pause_s):
            line = one_line(f"{time.monotonic() - begun:.0f} s: {self.text}")
            width = shutil.get_terminal_size().columns - 1
            self._is_drawn = True
            click.echo(_ERASE_LINE + line[:width], nl=False, err=True)
            pause_s = _REDRAW_S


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
