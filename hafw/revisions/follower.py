"""How a gateway learns which policy should be in force, and loads it. Pure.

The code waits for nothing but its `GatewayHost`, and may be killed wherever it waits. The *head*
is the newest decision that a gateway knows, and the *ledger* is its state on disk::

    Try ──► Offer ──► Raft names it, ──► head ──► loaded ──► not confirmed in time: undone
                      or a gateway tells it

The head only rises in rank, and gateways exchange their heads. So all gateways that can reach each
other end with the same head, with or without Raft. Raft only decides which offer becomes a head.
It cannot invent one, because offers come from gateways alone. Undoing a trial needs nobody's
consent. Revisions that only the lower of two heads has are kept beside the head, as *overruled*.

A local revision is tested and loaded like any other, but is not offered. Its policy stands in for
the head's until the head changes.

Each gateway times a trial on its own clock. The gateway that applies the policy restarts those
clocks until all have loaded it. If that gateway disappears, the clocks simply run out.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from hafw.base.errors import HafwError, StateError
from hafw.ledger.decisions import (
    AnnounceDecision,
    CompileSummary,
    Decision,
    LocalPolicy,
    OfferDecision,
    OverruledRevision,
    PolicyAnswer,
    PolicyLedger,
    Request,
    TryPack,
)
from hafw.ledger.overruled import find_overruled, merge_overruled

OFFERS_MAX = 8
"""How many of the newest offers are kept. If Raft names one that nobody has, nothing changes."""
RETRY_S, RETRY_S_MAX = 2.0, 120.0
"""The first and the longest back-off after a failed load. It doubles each time."""
TRIAL_STEP_S = 0.4
"""A trial is not extended by less, because each extension is written to the disk."""


class RestartNeededError(StateError):
    """A revision is stored, and the node takes it when all its daemons start again."""


class GatewayHost(Protocol):
    """The clock, network, disk and policy loader that a `RevisionFollower` uses: hafwd, or a
    simulation."""

    def now(self) -> float:
        """Return the seconds since the boot."""

    def heard(self) -> Collection[str]:
        """Return the other gateways whose heartbeats arrive, and which may therefore be
        forwarding.
        """

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds. Simulations replace this to control time."""

    async def ask(self, names: Collection[str], request: Request) -> dict[str, PolicyAnswer]:
        """Send a request to these gateways at once, possibly this one too; return the answers."""

    async def agreed(self) -> tuple[int, str] | None:
        """Return the step and id of the policy that Raft has agreed on; None without a leader."""

    async def propose(self, step: int, id_: str) -> None:
        """Propose an offer to Raft. It is accepted if its step is the highest, late or never."""

    async def keep(self) -> None:
        """Write the ledger to disk. Raises StateError if it would not survive a power cut."""

    async def fetch(self, pack: str, *, durably: bool = False) -> None:
        """Get a policy pack from any gateway that has it, unless it is here. Raises HafwError."""

    async def try_pack(self, pack: str) -> CompileSummary:
        """Compile and test a policy pack without loading it. Raises HafwError."""

    async def load(self, pack: str) -> None:
        """Take the head's cluster.yaml, and load a policy pack completely or not at all.

        Raises HafwError.
        """


class RevisionFollower:
    """One gateway's view of the cluster's policy: it learns the newest decision, and loads it.

    `booted` is True if the machine has rebooted since the ledger was written.
    """

    def __init__(self, machine: GatewayHost, ledger: PolicyLedger, *, booted: bool) -> None:
        self.machine = machine
        self.ledger = ledger
        self.error = ""
        """Why the head could not be loaded; empty if it could."""
        self._retry_at = 0.0
        self._retry_s = RETRY_S
        self._restart_for = ""
        if booted:
            if self.head.on_trial:  # The trial's remaining time is lost.
                undone = self.head.undo("a gateway booted before it was confirmed")
                self.ledger = replace(ledger, head=undone)
            self.ledger = replace(self.ledger, decided_alone="", followed="")

    @property
    def head(self) -> Decision:
        """The newest decision on the policy that this gateway knows."""
        return self.ledger.head

    @property
    def packs(self) -> set[str]:
        """The names of all stored files that the ledger refers to."""
        known = [*self.head.history, *(offer.last for offer in self.ledger.offers)]
        known += [revision.original for revision in self.ledger.overruled]
        names = {pack for revision in known for pack in revision.packs}
        return names | {self.ledger.local.pack} if self.ledger.local else names

    @property
    def behind(self) -> bool:
        """True if a policy has been decided on that this gateway has not loaded yet."""
        is_decided = self.head.step > 0 or self.ledger.local is not None
        return is_decided and self.ledger.followed != self.head.rank

    @property
    def shares_policy(self) -> bool:
        """True if this gateway follows a decision that the other gateways load too."""
        return self.head.step > 0 and self.ledger.local is None

    @property
    def awaits_restart(self) -> bool:
        """True if the gateway is behind only because the head needs a restart of its daemons."""
        return self._restart_for == self.head.rank

    @property
    def is_settled(self) -> bool:
        """True if the head is loaded, has failed to load, or waits for a restart."""
        return bool(self.error) or self.awaits_restart or not self.behind

    @property
    def trial_left_s(self) -> float | None:
        """The seconds until an unconfirmed policy is undone; None if none is on trial."""
        return (
            max(0.0, self.ledger.trial_ends - self.machine.now()) if self.head.on_trial else None
        )

    async def answer(self, request: AnnounceDecision | TryPack | OfferDecision) -> PolicyAnswer:
        """Handle a request from a gateway and return the answer. Raises HafwError to refuse it."""
        match request:
            case AnnounceDecision(head, restart_trial, overruled):
                await self.learn(head, overruled)
                if restart_trial and head.rank == self.head.rank:
                    await self._restart_trial()
                return PolicyAnswer(
                    self.error,
                    self.head,
                    followed=not self.behind,
                    overruled=self.ledger.overruled,
                )
            case TryPack(pack):
                await self.machine.fetch(pack)
                return PolicyAnswer(facts=await self.machine.try_pack(pack))
            case OfferDecision(decision):
                for pack in decision.last.packs:
                    await self.machine.fetch(pack, durably=True)
                offers = (*self.ledger.offers, decision)[-OFFERS_MAX:]
                self.ledger = replace(self.ledger, offers=offers)
                await self.machine.keep()
                return PolicyAnswer()

    async def learn(self, head: Decision, overruled: Sequence[OverruledRevision] = ()) -> None:
        """Adopt a decision as the new head if it outranks the current one.

        The revisions that only the loser has are kept, together with those in `overruled`.
        """
        loser, winner = sorted((head, self.head), key=lambda decision: decision.rank)
        kept = merge_overruled(
            winner, [*self.ledger.overruled, *overruled, *find_overruled(loser, winner)]
        )
        if head.rank > self.head.rank:
            self._forget_failure()
            await self.note(
                head=head,
                local=None,
                offers=tuple(offer for offer in self.ledger.offers if offer.step > head.step),
                trial_ends=self.machine.now() + head.last.restart_s + head.last.confirm_s,
                overruled=kept,
            )
        elif kept != self.ledger.overruled:
            await self.note(overruled=kept)

    def learn_local(self, local: LocalPolicy | None) -> None:
        """Have a local revision's policy loaded next, or else the head's. `note` saves that."""
        self._forget_failure()
        self._restart_for = ""
        self.ledger = replace(self.ledger, local=local, followed="")

    def _forget_failure(self) -> None:
        """Let the next policy be loaded at once, whatever has happened to the last one."""
        self.error = ""
        self._retry_at = 0.0
        self._retry_s = RETRY_S

    async def learn_agreed(self, step: int, id_: str) -> None:
        """Adopt the stored offer that Raft has chosen, if this gateway has it."""
        for offer in self.ledger.offers:
            if offer.id == id_ and offer.step >= step:
                await self.learn(offer)

    async def postpone(self, seconds: int) -> None:
        """Raise the rank of a head that was decided alone, by the time that the clock was behind.

        It then compares with another gateway's decision by which of them was really made later.
        """
        head = self.head
        if seconds > 0 and head.step and head.id == self.ledger.decided_alone:
            later = replace(head, step=head.step + seconds)
            followed = self.ledger.followed if self.behind else later.rank
            await self.note(head=later, followed=followed)

    async def note_meeting(self) -> None:
        """Fix the head's rank, because another gateway may know it from now on."""
        if self.ledger.decided_alone:
            await self.note(decided_alone="")

    async def _restart_trial(self) -> None:
        """Start the confirmation time of the policy on trial again, unless it is over."""
        ends = self.machine.now() + self.head.last.confirm_s
        if self.trial_left_s and abs(ends - self.ledger.trial_ends) >= TRIAL_STEP_S:
            await self.note(trial_ends=ends)

    async def exchange(
        self, names: Collection[str], *, restart_trial: bool = False, awaits_load: bool = False
    ) -> dict[str, PolicyAnswer]:
        """Send this gateway's head to the named gateways, adopt a newer one, and return the
        answers.
        """
        request = AnnounceDecision(
            self.head, restart_trial, self.ledger.overruled, awaits_load=awaits_load
        )
        answers = await self.machine.ask(names, request)
        for answer in answers.values():
            await self.learn(answer.head, answer.overruled)
        return answers

    async def end_trial_if_due(self) -> None:
        """Undo the policy on trial if its confirmation time has run out."""
        if self.trial_left_s == 0:
            await self.learn(self.head.undo(f"not confirmed in {self.head.last.confirm_s:g} s"))

    async def follow(self) -> None:
        """Load the wanted policy if it is not in force and no back-off runs. Not reentrant."""
        await self.end_trial_if_due()
        head = self.head
        local = self.ledger.local
        wanted = self.ledger.pack
        if not self.behind or self.awaits_restart or self.machine.now() < self._retry_at:
            return
        try:
            if head.on_trial:  # A rollback must not depend on another gateway.
                for pack in head.last.packs:
                    await self.machine.fetch(pack)
            await self.machine.fetch(wanted)
            await self.machine.load(wanted)
        except RestartNeededError:
            self.error = ""
            self._restart_for = head.rank
        except HafwError as error:
            if (head, local) == (self.head, self.ledger.local):
                self.error = str(error)
                self._retry_at = self.machine.now() + self._retry_s
                self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
        else:
            self.error = ""
            if local == self.ledger.local:
                await self.note(followed=head.rank)

    async def note(self, **fields: object) -> None:
        """Change these fields of the ledger and save it. A failure to save is ignored."""
        self.ledger = replace(self.ledger, **fields)
        with suppress(StateError):
            await self.machine.keep()
