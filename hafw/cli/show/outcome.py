"""What hafwctl promises to scripts: ``--json``, ``--dry-run`` and the key ``changed``.

A command that changes something takes `change_options`, and makes each change inside `changing`.
A dry run ends at the first such block, after all checks and before anything is changed. The
command's `Outcome` collects what happened, and becomes its JSON document unless the command
prints one itself. docs/operating/scripting.md describes the result.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

import click

from hafw.base.errors import RefusedError, visible
from hafw.base.errors import UnknownOutcomeError as UnknownOutcomeError

Callback = Callable[..., Any]


@dataclass(slots=True)
class Outcome:
    """What a script has asked of the running command, and what the command has done so far."""

    json: bool = False
    dry_run: bool | None = None
    """None for a command that never changes anything."""
    changed: bool | None = False
    """Whether something was changed, or in a dry run would be. None if that is not known."""
    fields: dict[str, Any] = field(default_factory=dict)
    """The command's own keys in the JSON document."""
    printed: bool = False
    """True once the command has printed a JSON document of its own."""

    @property
    def change_keys(self) -> dict[str, Any]:
        """The keys ``changed`` and ``dry_run``, or none for a command that only reads."""
        return {} if self.dry_run is None else {"changed": self.changed, "dry_run": self.dry_run}

    def note(self, changed: bool) -> None:
        """Record whether a step has changed something. An earlier change still counts."""
        self.changed = changed or self.changed


class DryRunEnded(Exception):  # noqa: N818 It is not an error.
    """Raised in place of the first change of a dry run."""


def outcome() -> Outcome:
    """Return the outcome of the running command. Outside of a command it is a new one."""
    ctx = click.get_current_context(silent=True)
    found: Outcome = ctx.meta.setdefault(__name__, Outcome()) if ctx else Outcome()
    return found


def note_format(_ctx: click.Context, _option: click.Parameter, value: Any) -> Any:
    """Record that JSON is wanted. This is the callback of ``--json`` and ``--format``."""
    outcome().json |= value in ("json", True)
    return value


def _note_dry_run(_ctx: click.Context, _option: click.Parameter, value: bool) -> None:
    """Record the value of ``--dry-run``."""
    outcome().dry_run = bool(value)


def json_option(command: Callback) -> Callback:
    """Add ``--json`` to a command that prints no table. See `give_result`."""

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> Any:
        """Run the command, and print its document."""
        result = command(*arguments, **options)
        print_document(indent=2)
        return result

    return click.option(
        "--json", is_flag=True, is_eager=True, expose_value=False, callback=note_format,
        help="Print the result as one JSON object.",
    )(run)  # fmt: skip


def dry_run_option(command: Callback) -> Callback:
    """Add ``--dry-run`` to a command that changes something and has ``--format``."""

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> None:
        """Run the command, in a dry run only up to its first change."""
        with suppress(DryRunEnded):
            command(*arguments, **options)
        if outcome().dry_run:
            what = "would make a change" if outcome().changed else "has nothing to change"
            click.echo(f"Dry run: the command {what}. Nothing was changed.", err=True)
        print_document(indent=2)

    return click.option(
        "--dry-run", is_flag=True, is_eager=True, expose_value=False, callback=_note_dry_run,
        help="Only check the command, and say whether it would change something.",
    )(run)  # fmt: skip


def change_options(command: Callback) -> Callback:
    """Add ``--dry-run`` and ``--json`` to a command that changes something and prints no table."""
    return json_option(dry_run_option(command))


@contextmanager
def changing(differs: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Make a change in the block, or end a dry run before it by raising `DryRunEnded`.

    `differs` returns whether the block would change anything, and may raise the refusal that the
    block would raise. It is called only for ``--json`` and ``--dry-run``. The block runs even if
    nothing differs, so that a command does the same with and without ``--json``.
    """
    now = outcome()
    would = differs() if now.json or now.dry_run else True
    if now.dry_run:
        now.note(would)
        raise DryRunEnded
    with attempting():
        yield
    now.note(would)


@contextmanager
def attempting() -> Iterator[None]:
    """Mark ``changed`` as unknown if the block fails in any other way than by a refusal.

    Use this in place of `changing` if only the change itself tells whether there was one.
    """
    now = outcome()
    try:
        yield
    except BaseException as error:
        refused = isinstance(error, RefusedError) and not isinstance(error, UnknownOutcomeError)
        if not (refused or now.dry_run):
            now.changed = now.changed or None
        raise


def confirm(question: str, *, yes: bool) -> None:
    """Ask the operator before a change, except with ``--yes`` or in a dry run. Raises Abort."""
    if not (yes or outcome().dry_run):
        click.confirm(question, abort=True, err=True)


def only_reading() -> None:
    """Leave ``changed`` and ``dry_run`` out, because the arguments ask for no change."""
    outcome().dry_run = None


def give_result(*lines: object, **fields: Any) -> None:
    """Give a command's result: `lines` are printed for people, and `fields` go into the JSON."""
    outcome().fields |= fields
    for line in () if outcome().json else lines:
        click.echo(line)


def print_document(*, indent: int | None = None, **more: Any) -> None:
    """Print the outcome as a JSON object, if JSON is wanted and no document was printed yet."""
    now = outcome()
    if now.json and not now.printed:
        now.printed = True
        click.echo(json.dumps(now.change_keys | now.fields | more, indent=indent))


def print_failure(message: str, exit_code: int) -> None:
    """Print the document of a command that has failed. It is one line, to fit into a stream."""
    with suppress(OSError):  # The failure may be that nobody reads stdout.
        print_document(error=message, exit_code=exit_code)


def print_error(message: str, exit_code: int) -> None:
    """Print an error for people to stderr and, if JSON is wanted, for programs to stdout."""
    for line in visible(message).splitlines() or [""]:
        click.echo(f"hafwctl: error: {line}", err=True)
    print_failure(message, exit_code)
