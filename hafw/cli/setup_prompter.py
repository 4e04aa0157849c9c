"""Ask setup's questions at the terminal, or answer them with their proposals."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

import click

from hafw.base.errors import RefusedError

T = TypeVar("T")


@dataclass(slots=True)
class Prompter:
    """The source of answers to setup's questions: the terminal, or the proposals with --yes.

    `missing` collects the flags that ``--yes`` requires, with their proposed values.
    """

    by_terminal: bool
    missing: list[str] = field(default_factory=list)

    def ask(
        self,
        question: str,
        proposed: str,
        read: Callable[[str], T],
        flag: str = "",
        *,
        is_secret: bool = False,
    ) -> T:
        """Prompt until `read` accepts the answer, or use the proposal if there is no terminal.

        A question with a `flag` needs an explicit answer, so with --yes the flag counts as
        missing.
        """
        if not self.by_terminal:
            if flag:
                self.missing += [f"{flag} {shlex.quote(word)}" for word in proposed.split()]
            return read(proposed)
        while True:
            try:
                return read(
                    click.prompt(
                        question, default=proposed or None, hide_input=is_secret, err=True
                    )
                )
            except RefusedError as error:
                click.echo(f"  {error}", err=True)

    def demand(self, question: str, read: Callable[[list[str]], T], usage: str) -> T | None:
        """Ask for a list that has no proposal. With --yes, note `usage` and return None."""
        if self.by_terminal:
            return self.ask(question, "", lambda text: read(text.replace(",", " ").split()))
        self.missing.append(usage)
        return None
