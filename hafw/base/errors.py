"""The errors that an operator can act on, divided by where the fault lies.

`HafwError` is the only base class that a shell catches broadly. An `AssertionError` is our own bug
and is never caught: the process dies, and the kernel ends its lease (ADR 0004).
"""

from __future__ import annotations

import errno as _errno
from dataclasses import dataclass


def visible(text: str) -> str:
    """Return a text in which control characters are escaped, except newlines and tabs.

    A message may quote a file or an argument, which must not reach a terminal as a command.
    """
    return "".join(
        character if character.isprintable() or character in "\n\t" else ascii(character)[1:-1]
        for character in text
    )


class HafwError(Exception):
    """The base of every error that is reported to a person without a traceback."""


class KeyMessage(str):
    """A message about a key of a configuration file, which is shown without the key's value."""


class Violation(str):
    """A violated constraint of a configuration file. As text it is ``path: message``."""

    path: str
    """The dotted path below the value that was checked. Empty for that value itself."""
    message: str

    def __new__(cls, path: str, message: str) -> Violation:
        self = super().__new__(cls, f"{path}: {message}" if path else message)
        self.path = path
        self.message = message
        return self

    def __reduce__(self) -> tuple[type[Violation], tuple[str, str]]:
        return Violation, (self.path, self.message)


class ConstraintError(ValueError):
    """The violated constraints that a validator has found. The loader finds the line of each."""

    def __init__(self, *violations: Violation) -> None:
        super().__init__(*violations)
        self.violations = violations

    def __str__(self) -> str:
        return "\n".join(self.violations)


@dataclass(frozen=True, slots=True)
class ConfigProblem:
    """One error in a configuration file, with its location and a hint for fixing it."""

    path: str
    """The dotted path in the document, such as ``nodes.gw1.id``. Empty for the whole file."""
    message: str
    line: int | None = None
    """The 1-based line in the file, if known."""
    value: str | None = None
    """The offending value as written, if there is one."""
    hint: str | None = None
    """How to fix the error."""


class ConfigError(HafwError):
    """An invalid configuration or policy file, with *all* its problems in file order."""

    def __init__(self, file: str, problems: list[ConfigProblem]) -> None:
        self.file = file
        self.problems = problems
        super().__init__("\n".join(self._line(problem) for problem in problems))

    def _line(self, problem: ConfigProblem) -> str:
        """Format a problem as ``file:line: path: message (got value); hint``."""
        where = self.file if problem.line is None else f"{self.file}:{problem.line}"
        text = (
            f"{where}: {problem.path}: {problem.message}"
            if problem.path
            else (f"{where}: {problem.message}")
        )
        if problem.value is not None:
            text += f" (got {problem.value})"
        if problem.hint:
            text += f"; {problem.hint}"
        return visible(text)


class PeerError(HafwError):
    """Invalid data from another node. The datagram or session is dropped, and the node goes on."""


class KernelError(HafwError):
    """A request that the kernel refused, with the errno, the request and its target object."""

    def __init__(self, errno: int, request: str, target: str, hint: str | None = None) -> None:
        self.errno = errno
        self.request = request
        self.target = target
        self.hint = hint
        name = _errno.errorcode.get(errno, str(errno))
        text = f"kernel refused {request} on {target}: {name}"
        super().__init__(f"{text}; {hint}" if hint else text)


class StateError(HafwError):
    """One of hafw's files or directories on this machine is missing, unsafe or in use."""


class RefusedError(HafwError):
    """A valid command was refused, and nothing was changed. The message says why."""


class UnknownOutcomeError(RefusedError):
    """A change that has failed, but may have been made nevertheless, or partly."""


class ProposalRefusedError(RefusedError):
    """A command that the cluster has refused for `reason`, so that nothing was changed."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(f"{reason}; nothing was changed")
