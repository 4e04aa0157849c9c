"""Apply, confirm and roll back a policy, led by the gateway that got the command. Pure.

Until Raft has agreed, nothing has changed; afterwards every gateway continues by itself. So the
gateway that leads a change may die at any step, and holds no lock that would have to be broken.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from hafw.base.errors import RefusedError, StateError
from hafw.ledger.decisions import (
    DEFAULT_FLOW_OPTIONS,
    CompileSummary,
    Decision,
    FlowOptions,
    OfferDecision,
    PolicyAnswer,
    Revision,
    TryPack,
    TryRevision,
)
from hafw.revisions.follower import RevisionFollower

GATHER_S = 6.0
"""How long a change waits for a daemon that restarts, or for an election."""
AGREE_S = 10.0
LOADED_S = 130.0
POLL_S = 0.1
FIRST_POLL_S = 0.01
"""A follower of Raft usually learns of an agreement within this time."""
UNCHANGED = "(nothing was changed)"


class CannotDecideError(RefusedError):
    """The cluster cannot decide now: the `silent` gateways do not answer, or Raft has no
    leader.
    """

    def __init__(self, silent: Sequence[str]) -> None:
        why = "Raft has no leader"
        do = "see hafwctl status"
        if silent:
            why = f"the hafwd of {' and '.join(silent)} does not answer on any link"
            do = f"is it down, or has it other keys? {_follow_later(silent)}"
        super().__init__(f"{why} {UNCHANGED}: {do}. To change only this node: --local")


@dataclass
class RevisionChange:
    """One policy command for the whole cluster, with the steps that carry it out.

    `names` are the gateways that should take part, this one included, and `id` is random. With
    `may_decide_alone`, a gateway that reaches no other needs no Raft (ADR 0014). Public methods
    raise HafwError, and return the facts of the gateways that have done the work. With
    `dry_run` they make the same checks, and leave in `planned` what they would decide.
    """

    gateway: RevisionFollower
    names: Sequence[str]
    id: str
    at_s: float
    """The cluster time, which ranks a decision that lacks a gateway."""
    may_decide_alone: Callable[[], bool] = lambda: False
    """This is asked while the change waits, because hafwd learns of `run-alone` a second late."""
    dry_run: bool = False
    planned: Decision | None = None
    unchanged: set[str] = field(default_factory=set)
    """The gateways that had the wanted revision in force already."""
    _hashes: dict[str, str] = field(default_factory=dict)
    _present: list[str] = field(default_factory=list)
    _step: int = 0
    _alone: bool = False
    _restarting: list[str] = field(default_factory=list)
    dated_s: float = 0.0
    """The system clock, which dates the revision in the history."""
    skips_nodes: bool = False
    """True if the operator has left nodes out, which `names` therefore lacks."""
    flows: FlowOptions = DEFAULT_FLOW_OPTIONS
    node: str = ""
    """The gateway that leads the change."""
    is_local: bool = False
    """True if the change concerns no other node, and so asks nobody."""
    lost: set[str] = field(default_factory=set)
    """The head's files that no gateway has. A new revision cannot go back to them."""
    _raft_step: int = 0
    """The step that is proposed. Concurrent changes propose the same, so that only one wins."""
    _base: Decision = field(default_factory=Decision)
    """The head that this change continues."""

    async def begin(self) -> Decision:
        """Find the gateways that take part, and return the head that a new revision follows."""
        head = await self._gather()
        if head.on_trial:
            raise RefusedError(
                f"revision {head.last.number} of {head.last.by} is on trial {UNCHANGED}; first: "
                f"hafwctl config confirm, or hafwctl config rollback"
            )
        return head

    def extend(
        self,
        head: Decision,
        wanted: Revision,
        own: Revision | None,
        tried: Mapping[str, CompileSummary],
    ) -> tuple[Revision, ...]:
        """Return the head's history with a tested revision, unless that is in force already."""
        back = own.pack if own else head.pack
        if back in self.lost:
            back = ""
        if wanted.confirm_s and not back:
            raise RefusedError(f"no policy is in force here to go back to {UNCHANGED}")
        if wanted.confirm_s and head.services in self.lost:
            raise RefusedError(f"no gateway has the services' files to go back to {UNCHANGED}")
        history = head.history if head.step else ()
        # Even the same files must replace a decision that only Raft knows of.
        is_lost = self._raft_step > head.step + 1
        is_new = head.last.undone or wanted.confirm_s or wanted.cluster_back or is_lost
        if (wanted.pack, wanted.services) == (head.last.pack, head.services) and not is_new:
            self.unchanged = {name for name in tried if tried[name].hash == self._hashes[name]}
            return history
        number = head.last.number + 1 if head.step else 0
        wanted = replace(wanted, services_back=wanted.services_back or head.services)
        if wanted.services_back in self.lost:
            wanted = replace(wanted, services_back=wanted.services)
        changes_more = wanted.cluster_back or wanted.services != head.services
        if own and back != head.pack and (back != wanted.pack or changes_more):
            own = replace(own, services=head.services, services_back=head.services)
            history += (replace(own, number=number, back=head.pack),)
            number += 1
        if not wanted.cluster_back:
            wanted = replace(wanted, cluster=head.cluster, cluster_id=head.cluster_id)
        facts = next(iter(tried.values()))
        revision = replace(wanted, back=back, hash=facts.hash, rules=facts.rules)
        at_s = self.dated_s or self.at_s
        return (*history, replace(revision, number=max(number, 1), at_s=at_s))

    async def confirm(self) -> dict[str, CompileSummary]:
        """Make the revision that is on trial permanent."""
        head = await self._gather()
        last = head.last
        if last.undone:
            raise RefusedError(
                f"revision {last.number} was undone: {last.undone}. To have it again: "
                f"hafwctl config rollback {last.number}"
            )
        if not head.on_trial:
            raise RefusedError("no revision waits for a confirmation")
        if self._restarting:
            raise RefusedError(
                f"{' and '.join(self._restarting)} has not restarted with revision {last.number} "
                f"yet {UNCHANGED}; to follow the restart: hafwctl cluster restart"
            )
        history = (*head.history[:-1], replace(last, confirm_s=0.0, restart_s=0.0))
        self.flows = head.flows.joined(self.flows)
        if self.dry_run:
            return self._plan(replace(head, history=history))
        return await self.wait_until_loaded(await self.decide(history))

    async def undo(self, why: str, *, keep_flows: bool = False) -> dict[str, CompileSummary]:
        """End the trial now, and wait until the previous policy is loaded. This needs no
        quorum.

        There is no waiting if cluster.yaml goes back too, because that replaces this hafwd.
        """
        undone = self.gateway.head.undo(why, keep_flows=keep_flows, flows=self.flows)
        if not self.dry_run:
            await self.gateway.learn(undone)
        if self.is_local:
            return self._plan(undone)
        self._present = list(await self.gateway.exchange(self.names))
        if self.dry_run or undone.last.cluster_back:
            return self._plan(undone)
        return await self.wait_until_loaded(undone)

    async def acknowledge(self, alias: int | None, author: str) -> bool:
        """End the warning about an overruled revision, and return False if it has ended before.

        This needs no quorum. An absent gateway learns of it when it returns.
        """
        gateway = self.gateway
        await gateway.exchange(self.names)
        for revision in gateway.ledger.overruled:
            if revision.original.alias != alias:
                continue
            if not (revision.acknowledged_by or self.dry_run):
                await gateway.learn(gateway.head, [replace(revision, acknowledged_by=author)])
                await gateway.exchange(self.names)
            return not revision.acknowledged_by
        raise RefusedError(f"there is no overruled revision {alias}: hafwctl config history")

    def _plan(self, decision: Decision) -> dict[str, CompileSummary]:
        """End a dry run that compiles nothing, and return the facts from the history."""
        self.planned = decision
        wanted = decision.revision_of(decision.pack) or decision.last
        return dict.fromkeys(self._present, CompileSummary(wanted.hash, 0, wanted.rules))

    async def _gather(self) -> Decision:
        """Find the gateways that answer, and return the newest head that they know.

        A gateway that is down is left out. Raises CannotDecideError if one that may be forwarding
        does not answer, or if Raft has no leader.
        """
        gateway = self.gateway
        machine = self.gateway.machine
        if self.is_local:
            await gateway.end_trial_if_due()
            return gateway.head
        until = machine.now() + GATHER_S
        while True:
            # Raft first: what it agrees on from now on makes this change fail.
            if agreed := await machine.agreed():
                await gateway.learn_agreed(*agreed)
            answers = await gateway.exchange(self.names)
            self._present = list(answers)
            self._hashes = {
                name: "" if answer.has_drifted else answer.facts.hash
                for name, answer in answers.items()
            }
            self._restarting = [name for name in answers if answers[name].cluster.restart]
            heard = machine.heard()
            silent = [name for name in self.names if name in heard and name not in self._present]
            self._alone = not agreed and len(self._present) == 1 and self.may_decide_alone()
            if not silent and (agreed or self._alone):
                break
            if machine.now() >= until:
                raise CannotDecideError(silent)
            await machine.sleep(POLL_S)
        await gateway.end_trial_if_due()
        self._raft_step = 1 + max(gateway.head.step, agreed[0] if agreed else 0)
        self._step = self._raft_step
        if not agreed or self.skips_nodes or len(self._present) < len(self.names):
            # An absent gateway may have decided without Raft, and the later decision must win.
            self._step = max(self._step, 1 + int(self.at_s))
        self._base = gateway.head
        return gateway.head

    async def ask_present(
        self, request: TryPack | TryRevision | OfferDecision
    ) -> dict[str, PolicyAnswer]:
        """Send a request to all participating gateways. Raises RefusedError unless all succeed."""
        answers = await self.gateway.machine.ask(self._present, request)
        lost = PolicyAnswer("its hafwd stopped answering; try again")
        answers = {name: answers.get(name, lost) for name in self._present}
        errors = _errors(answers)
        if not errors:
            return answers
        message = f"{errors} {UNCHANGED}"
        failed = [name for name, answer in answers.items() if answer.error]
        # An offer has passed all tests, so only the gateway itself can be at fault.
        if isinstance(request, OfferDecision) and self.node not in failed:
            message += f". {_follow_later(failed)}"
        raise RefusedError(message)

    async def decide(self, history: tuple[Revision, ...]) -> Decision:
        """Offer a new history to the gateways and have Raft choose it; return the decision."""
        gateway = self.gateway
        machine = self.gateway.machine
        decision = replace(self._base.successor(self._step, self.id, history), flows=self.flows)
        await self.ask_present(OfferDecision(decision))
        if len(self._present) == 1 and decision.step > self._raft_step:
            await gateway.note(decided_alone=decision.id)
        if self._alone:
            await gateway.learn(decision)
        until = machine.now() + AGREE_S
        pause_s = FIRST_POLL_S
        while gateway.head.step < self._raft_step:
            if machine.now() >= until:
                raise StateError(
                    "it is not known whether Raft has agreed: all gateways will load it, or none. "
                    "See: hafwctl config history"
                )
            await machine.propose(self._raft_step, decision.id)
            if agreed := await machine.agreed():
                await gateway.learn_agreed(*agreed)
            await gateway.exchange(self._present)
            if gateway.head.step < decision.step:
                await machine.sleep(pause_s)
                pause_s = min(2 * pause_s, POLL_S)
        head = gateway.head
        if head.id == decision.id:
            if decision.step > self._raft_step and not self._alone:
                # The next agreed decision then outranks this one, whatever its gateway's clock.
                await machine.propose(decision.step, decision.id)
            return decision
        versions = {
            (version.pack, version.cluster, version.services, version.on_trial)
            for version in (head, decision)
        }
        if len(versions) == 1:
            return head  # The same file, on several gateways at once.
        raise _overtaken(head)

    async def wait_until_loaded(self, decision: Decision) -> dict[str, CompileSummary]:
        """Wait until the gateways have loaded a decision, such as the end of a trial."""
        gateway = self.gateway
        machine = self.gateway.machine
        until = machine.now() + LOADED_S
        while True:
            on_trial = decision.on_trial and gateway.head.rank == decision.rank
            answers = await gateway.exchange(
                self._present, restart_trial=on_trial, awaits_load=True
            )
            if gateway.head.pack != decision.pack:
                raise _overtaken(gateway.head)
            done = {name: answer.facts for name, answer in answers.items() if answer.followed}
            errors = _errors(answers)
            if len(done) == len(answers):
                return done
            if errors or machine.now() >= until:
                late = " and ".join(name for name in answers if name not in done)
                raise StateError(
                    f"agreed, but not in force on {errors or late}; see hafwctl status"
                )
            await machine.sleep(POLL_S)


def _follow_later(names: Sequence[str]) -> str:
    """Return the advice to leave these nodes out of a change."""
    return "To let it follow later: " + " ".join(f"--without {name}" for name in names)


def _errors(answers: dict[str, PolicyAnswer]) -> str:
    """Join the errors in the gateways' answers."""
    return join_errors({name: answer.error for name, answer in answers.items()})


def join_errors(errors: Mapping[str, str]) -> str:
    """Join the errors of several nodes, each once, with the nodes that reported it."""
    names: dict[str, list[str]] = {}
    for name, error in errors.items():
        if error:
            names.setdefault(error, []).append(name)
    return "\n".join(f"{', '.join(who)}: {error}" for error, who in names.items())


def _overtaken(head: Decision) -> RefusedError:
    """Return the error for a change that another revision, or an undo, has superseded."""
    last = head.last
    what = f"was undone: {last.undone}" if last.undone else "has come in between"
    return RefusedError(f"revision {last.number} of {last.by} {what}; see: hafwctl config diff")
