"""Which of a list of commands is to run, as roles come and go. Pure.

Theory of operation. A *term* is an unbroken time as ACTIVE, named by its first epoch; 0 is BACKUP.
The list is gone through once for each role that is told::

               all are done, and there is a term
    BACKUP ─────────────────────────────────────────▶ ACTIVE
           ◀─────────────────────────────────────────
               at once, when that term is over

Invariants: the roles alternate; BACKUP's commands are never cut short, for they undo; none of
ACTIVE is begun outside its term. Nothing queues: a term that ends before its turn is never told.
"""

from __future__ import annotations

import msgspec


class Sequence(msgspec.Struct):
    """`term` and `epoch` are what is being told, or was last; `begun` counts its commands."""

    term: int
    epoch: int
    begun: int = 0
    running: bool = False

    @property
    def role(self) -> str:
        return "ACTIVE" if self.term else "BACKUP"

    def is_done(self, length: int) -> bool:
        return self.begun >= length and not self.running

    def end_term(self, term: int, epoch: int) -> bool:
        """Whether the one that was told is over now: all that runs of it must be killed."""
        if self.term in (0, term):
            return False
        # If it is ACTIVE again already, the newest epoch is for the next term to tell.
        self.epoch = self.epoch if term else max(self.epoch, epoch)
        self.term, self.begun, self.running = 0, 0, False
        return True

    def begin(self, term: int, whens: list[str]) -> int | None:
        """After `end_term`: the place of the command to start now, which is `running` until the
        caller says otherwise. `whens` has the `when` of each."""
        while not self.running:
            if self.begun < len(whens):
                self.begun += 1
                if whens[self.begun - 1] in ("both", self.role.lower()):
                    self.running = True
                    return self.begun - 1
            elif term and not self.term:
                self.term, self.epoch, self.begun = term, term, 0
            else:
                break
        return None
