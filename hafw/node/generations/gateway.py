"""How a gateway learns which policy is to be in force, and follows. Pure: it waits for nothing
but its `Machine`, and may be killed wherever it waits.

::

    Try ──► Offer ──► Raft names it, ──► head ──► loaded ──► not confirmed in time: undone
                      or a gateway tells it

The head only rises in rank, and gateways tell each other theirs: so all that hear each other end
with the same one, with or without Raft. Raft decides only which offer becomes a head. It cannot
make one up, for offers come from gateways alone. To undo takes nobody's consent.

Each gateway times a trial on its own clock. The gateway that applies the policy restarts those
clocks until all have loaded it. If that gateway disappears, the clocks simply run out.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from hafw.errors import HafwError, StateError
from hafw.policy.stored.terms import Answer, Decision, Facts, Ledger, Offer, Request, Tell, Try

OFFERS_MAX = 8
"""The newest are kept. If Raft names one that nobody has any more, nothing changes."""
RETRY_S, RETRY_S_MAX = 2.0, 120.0
"""After a load that failed; twice as long each time."""
TRIAL_STEP_S = 0.4
"""A trial is not extended by less, because each extension is written to the disk."""


class Machine(Protocol):
    """What the gateway runs on."""

    def now(self) -> float:
        """Seconds since the boot."""

    def heard(self) -> Collection[str]:
        """The other gateways whose heartbeats arrive: they may forward."""

    async def sleep(self, seconds: float) -> None: ...

    async def ask(self, names: Collection[str], request: Request) -> dict[str, Answer]:
        """All at once, maybe this gateway too. Who does not answer is missing."""

    async def agreed(self) -> tuple[int, str] | None:
        """Step and id as Raft knows them here; None without a leader."""

    async def propose(self, step: int, id_: str) -> None:
        """Raft takes it if the step is above its own. Or later, or never."""

    async def keep(self) -> None:
        """Write the ledger. Raises StateError if it will not outlive a power cut."""

    async def fetch(self, pack: str, *, durably: bool = False) -> None:
        """Have the pack here, from whichever gateway has it. Raises HafwError."""

    async def try_pack(self, pack: str) -> Facts:
        """Raises HafwError."""

    async def load(self, pack: str) -> None:
        """All or nothing. Raises HafwError."""


class Gateway:
    """`booted`: the machine has started anew since the ledger was written."""

    def __init__(self, machine: Machine, ledger: Ledger, *, booted: bool) -> None:
        self.machine, self.ledger = machine, ledger
        self.error = ""
        """Why the head could not be loaded."""
        self._retry_at, self._retry_s = 0.0, RETRY_S
        if booted:
            if self.head.on_trial:  # How long it lasted is not known any more.
                undone = self.head.undo("a gateway booted before it was confirmed")
                self.ledger = replace(ledger, head=undone)
            if not ledger.own_file:
                self.ledger = replace(self.ledger, followed="")

    @property
    def head(self) -> Decision:
        return self.ledger.head

    @property
    def behind(self) -> bool:
        return self.head.step > 0 and self.ledger.followed != self.head.rank

    @property
    def trial_left_s(self) -> float | None:
        return (
            max(0.0, self.ledger.trial_ends - self.machine.now()) if self.head.on_trial else None
        )

    async def answer(self, request: Tell | Try | Offer) -> Answer:
        """Raises HafwError to refuse."""
        match request:
            case Tell(head, restart_trial):
                await self.learn(head)
                if restart_trial and head.rank == self.head.rank:
                    await self._restart_trial()
                return Answer(self.error, self.head, followed=not self.behind)
            case Try(pack):
                await self.machine.fetch(pack)
                return Answer(facts=await self.machine.try_pack(pack))
            case Offer(decision):
                for pack in filter(None, (decision.last.pack, decision.last.back)):
                    await self.machine.fetch(pack, durably=True)
                offers = (*self.ledger.offers, decision)[-OFFERS_MAX:]
                self.ledger = replace(self.ledger, offers=offers)
                await self.machine.keep()
                return Answer()

    async def learn(self, head: Decision) -> None:
        if head.rank > self.head.rank:
            self.error, self._retry_at, self._retry_s = "", 0.0, RETRY_S
            await self.note(
                head=head,
                offers=tuple(offer for offer in self.ledger.offers if offer.step > head.step),
                trial_ends=self.machine.now() + head.last.confirm_s,
            )

    async def learn_agreed(self, step: int, id_: str) -> None:
        for offer in self.ledger.offers:
            if (offer.step, offer.id) == (step, id_):
                await self.learn(offer)

    async def _restart_trial(self) -> None:
        ends = self.machine.now() + self.head.last.confirm_s
        if self.head.on_trial and ends >= self.ledger.trial_ends + TRIAL_STEP_S:
            await self.note(trial_ends=ends)

    async def exchange(
        self, names: Collection[str], *, restart_trial: bool = False
    ) -> dict[str, Answer]:
        """Tell these gateways the head, and learn theirs."""
        answers = await self.machine.ask(names, Tell(self.head, restart_trial))
        for answer in answers.values():
            await self.learn(answer.head)
        return answers

    async def end_trial_if_due(self) -> None:
        if self.trial_left_s == 0:
            await self.learn(self.head.undo(f"not confirmed in {self.head.last.confirm_s:g} s"))

    async def follow(self) -> None:
        """Load what is to be in force, if that is due. One call at a time."""
        await self.end_trial_if_due()
        head = self.head
        if not self.behind or self.machine.now() < self._retry_at:
            return
        try:
            if head.on_trial:  # The way back must need nobody.
                await self.machine.fetch(head.last.back)
            await self.machine.fetch(head.pack)
            await self.machine.load(head.pack)
        except HafwError as error:
            if head == self.head:
                self.error, self._retry_at = str(error), self.machine.now() + self._retry_s
                self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
        else:
            self.error = ""
            await self.note(followed=head.rank, own_file=False)

    async def note(self, **fields: object) -> None:
        """In the ledger. With a full disk the gateway follows all the same."""
        self.ledger = replace(self.ledger, **fields)
        with suppress(StateError):
            await self.machine.keep()
