"""Decide which command of a list runs next, as a node's role changes. Pure.

A *term* is an unbroken time as ACTIVE, named by its first epoch; term 0 is BACKUP. The list is run
once for each role::

               all are done, and there is a term
    BACKUP ─────────────────────────────────────────▶ ACTIVE
           ◀─────────────────────────────────────────
               at once, when that term is over

Invariants: the roles alternate. The commands for BACKUP are never cut short, because they undo. No
command for ACTIVE starts outside its term. Nothing is queued: a term that ends before its turn
gets no commands.
"""

from __future__ import annotations

import msgspec


class CommandSequence(msgspec.Struct):
    """The progress through one list of role commands.

    `term` and `epoch` are those that the commands run for, and `begun` counts the commands started
    or skipped. `skipped` has the indexes of those that ran for this role before the list changed.
    """

    term: int
    epoch: int
    begun: int = 0
    running: bool = False
    skipped: list[int] = []

    @property
    def role(self) -> str:
        """The role that the commands are run for: "ACTIVE" or "BACKUP"."""
        return "ACTIVE" if self.term else "BACKUP"

    def is_done(self, length: int) -> bool:
        """Return True if all `length` commands have been begun and none is running."""
        return self.begun >= length and not self.running

    def end_term(self, term: int, epoch: int) -> bool:
        """Switch to BACKUP if the ACTIVE term is over; return True if its commands must be
        killed.
        """
        if self.term in (0, term):
            return False
        # If the node is ACTIVE again already, the newest epoch belongs to the next term.
        self.epoch = self.epoch if term else max(self.epoch, epoch)
        self.term = 0
        self.begun = 0
        self.running = False
        self.skipped = []
        return True

    def begin(self, term: int, whens: list[str]) -> int | None:
        """Return the index of the command to start now, or None. Call `end_term` first.

        The command counts as `running` until the caller clears that. `whens` has the `when` of
        each command.
        """
        while not self.running:
            if self.begun < len(whens):
                self.begun += 1
                is_for_role = whens[self.begun - 1] in ("both", self.role.lower())
                if is_for_role and self.begun - 1 not in self.skipped:
                    self.running = True
                    return self.begun - 1
            elif term and not self.term:
                self.term = term
                self.epoch = term
                self.begun = 0
                self.skipped = []
            else:
                break
        return None
