"""The steps that all commands about revisions share, and revisions of the policy alone. Shell.

hafwd does the work, so that it is completed even if hafwctl or its ssh session ends. A revision of
the policy alone needs no witness, replaces no hafwd, and works with gateways of earlier releases.
Every function raises HafwError to refuse.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from uuid import uuid4

import msgspec

from hafw.clients import api
from hafw.errors import RefusedError, StateError
from hafw.kernel.clock import system_ms
from hafw.node.policy.changes import UNCHANGED, CannotDecideError, GenerationChange
from hafw.node.policy.generations import GenerationManager
from hafw.node.policy.manager import PolicyManager
from hafw.node.policy.peers import GatewayPeers
from hafw.policy.loader.load_record import read_loaded
from hafw.policy.store.generations import CompileSummary, Decision, Generation
from hafw.policy.store.pending_flows import take_options

ChangeRequest = api.PolicyChange | api.ConfigRequest


class PolicyOutcome(msgspec.Struct, frozen=True):
    """The result of a `policy` command, with the facts of each gateway that has `done` it."""

    done: dict[str, CompileSummary]
    away: list[str]
    changed: list[str]
    head: Decision
    confirm_left_s: float | None
    warnings: list[str]


class ApplyAlone(msgspec.Struct, frozen=True):
    """The reason why each gateway must load a policy by itself."""

    alone: str


class RevisionOperations:
    """The operations behind `hafwctl config` and `hafwctl policy` that involve only gateways.

    `shares` returns whether a gateway is known to run a release that has revisions.
    `fetch_list` fills a new refreshed list, or with True only tries that.
    """

    def __init__(
        self,
        manager: GenerationManager,
        peers: GatewayPeers,
        policy: PolicyManager,
        shares: Callable[[str], bool],
        fetch_list: Callable[[str, bool], Awaitable[None]],
    ) -> None:
        self._manager = manager
        self._gateway = manager.gateway
        self._peers = peers
        self._policy = policy
        self._shares = shares
        self._fetch_list = fetch_list

    def begin(self, request: ChangeRequest) -> GenerationChange:
        """Return a new change in which all gateways take part that the request does not omit."""
        peers = self._peers
        others = [name for name in peers.config.nodes if name != peers.paths.node]
        kind = "nodes"
        if isinstance(request, api.PolicyChange):
            others = peers.others
            kind = "gateways"
        if unknown := sorted(set(request.without) - set(others)):
            raise RefusedError(f"--without {unknown[0]}: the other {kind} are {', '.join(others)}")
        names = [name for name in peers.names if name not in request.without]
        now_s = self._manager.lists.clock.now_ms() / 1e3
        return GenerationChange(
            self._gateway, names, uuid4().hex, now_s, peers.may_decide_alone,
            request.dry_run, command="config" if kind == "nodes" else "policy",
            dated_s=system_ms() / 1e3, skips_nodes=len(names) < len(peers.names),
            flows=take_options(peers.paths, "revision"),
        )  # fmt: skip

    def author(self, request: ChangeRequest) -> str:
        """Return the user and the gateway of a request, for the history."""
        return f"{request.user}@{self._peers.paths.node}"

    def ends_trial(self, request: ChangeRequest) -> bool:
        """Return True if a request confirms or undoes a trial, and so makes no new revision."""
        is_undo = request.verb == "rollback" and request.number is None
        return request.verb == "confirm" or (is_undo and self._gateway.head.on_trial)

    async def end_trial(
        self, change: GenerationChange, request: ChangeRequest, warnings: list[str]
    ) -> dict[str, CompileSummary]:
        """Confirm or undo the trial; return each gateway's facts, and add to `warnings`."""
        if request.verb == "confirm":
            return await change.confirm()
        head = self._gateway.head
        done = await change.undo(f"rolled back by {self.author(request)}", keep_flows=True)
        if request.dry_run:
            return done
        if head.last.cluster_back:  # The way back may need a rolling restart.
            witnesses = self._peers.config.nodes.keys() - {*self._peers.names, *request.without}
            await self._gateway.note(leads=head.id, led_nodes=(*done, *sorted(witnesses)))
        elif loaded := await asyncio.to_thread(read_loaded, self._peers.paths):
            warnings += loaded.cut_flows  # The end of a trial is not tested first.
        return done

    async def pack(self, file: Path) -> str:
        """Store a policy with all files that it names, and return the pack's name."""
        return await self._policy.pack(file)

    async def run_tests(self, pack: str, cluster: str | None = None) -> None:
        """Run the tests of a stored policy, with a stored cluster.yaml or the running one."""
        store = self._manager.store
        try:
            await self._policy.run_tests(
                store.path(pack), store.path(cluster) if cluster else None
            )
        except RefusedError as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None

    async def admit(self, tried: Mapping[str, CompileSummary], *, dry_run: bool) -> None:
        """Refuse a tested policy that adds a gap, and fetch the lists that it begins to use."""
        own = tried[self._peers.paths.node]
        if own.new_gaps:
            heading = f"the policy lets more pass than it says {UNCHANGED}:"
            raise RefusedError("\n".join([heading, *own.new_gaps]))
        try:
            for name in own.new_lists:
                await self._fetch_list(name, dry_run)
        except RefusedError as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None

    async def change_policy(self, request: api.PolicyChange) -> PolicyOutcome | ApplyAlone:
        """Carry out a request about the policy alone, and wait until the gateways have it."""
        gateway = self._gateway
        change = self.begin(request)
        # A cluster that has never had a revision, and cannot make one, acts like older releases.
        may_apply_alone = request.verb == "apply" and not (request.confirm_s or gateway.head.step)
        if may_apply_alone and not self._peers.channel.has_keys:
            return ApplyAlone("sync.key or raft.key is missing")
        warnings: list[str] = []
        operation = self.end_trial if self.ends_trial(request) else self._revise_policy
        try:
            done = await operation(change, request, warnings)
        except CannotDecideError as error:
            if gateway.head.step or not may_apply_alone or any(map(self._shares, error.silent)):
                raise
            return ApplyAlone(error.why)
        except RefusedError as error:
            if not request.file:
                raise
            # Errors name a packed file without its directory.
            inner = rf"(?<!\S){re.escape(Path(request.file).name)}(?=:)"
            raise RefusedError(re.sub(inner, lambda _: request.file, str(error))) from None
        changed = [name for name in done if name not in change.unchanged]
        return PolicyOutcome(
            done,
            away=[name for name in self._peers.names if name not in done],
            changed=[] if request.verb == "check" else changed,
            head=change.planned or gateway.head,
            confirm_left_s=gateway.trial_left_s,
            warnings=warnings,
        )

    async def _revise_policy(
        self, change: GenerationChange, request: ChangeRequest, warnings: list[str]
    ) -> dict[str, CompileSummary]:
        """Test or apply a policy; return each gateway's facts, and add to `warnings`."""
        manager = self._manager
        is_rollback = request.verb == "rollback"
        if is_rollback:
            former = _rollback_target(
                self._gateway.ledger.decision_with(request.number),
                request.number,
                has_local_policy=manager.has_local_policy,
            )
            pack = former.pack
            file = former.file
        else:
            file = request.file
            try:
                pack = await self.pack(Path(file))
            except RefusedError as error:
                raise RefusedError(f"{error} {UNCHANGED}") from None
            await self.run_tests(pack)

        async def check_base(newest: Decision) -> None:
            """Refuse, or warn, if the file would revert changes of a newer revision."""
            refuse = request.verb == "apply" and not request.force
            warnings.extend(await check_policy_base(manager, newest, file, pack, refuse=refuse))

        if request.verb == "check":
            tried = await change.check(pack)
            await check_base(self._gateway.head)
            await self.admit(tried, dry_run=True)
            return tried
        author = self.author(request)
        wanted = Generation(
            0, pack, file=file, by=author, confirm_s=request.confirm_s, is_rollback=is_rollback
        )
        own = await manager.local_revision()
        if is_rollback:
            return await change.apply(wanted, own)
        admit = partial(self.admit, dry_run=request.dry_run)
        return await change.apply(wanted, own, check_base, admit)


async def check_policy_base(
    manager: GenerationManager, head: Decision, file: str, pack: str, *,
    refuse: bool, cluster_file: Path | None = None,
) -> list[str]:  # fmt: skip
    """Return a warning if a policy file would revert changes of a newer generation.

    With `refuse`, raise RefusedError instead if the file is known to be based on an older one.
    `cluster_file` is given if the policy is part of a revision, which may be outdated as a whole.
    """
    with suppress(StateError):
        if head.step:
            await manager.fetch(head.pack)
    found = await asyncio.to_thread(manager.files.reverted, Path(file), head, pack)
    if found is None:
        return []
    changes = f"changes of revision {found.generation.number} by {found.generation.by}"
    if found.refuse and refuse:
        command, given = ("config", cluster_file) if cluster_file else ("policy", Path(file))
        raise RefusedError(
            f"{file} is based on an older revision and would revert {changes} {UNCHANGED}. "
            f"To compare: hafwctl {command} diff {given}. To get the current files, save your "
            f"edit, then: hafwctl {command} show --to {given.parent}. To apply it all the "
            "same: --force"
        )
    return [f"{file} reverts {changes}"]


def _rollback_target(head: Decision, number: int | None, *, has_local_policy: bool) -> Generation:
    """Return the generation with this number, or else the previous one. Raises RefusedError."""
    if number is not None:
        return head.numbered(number)
    backs = [
        generation.back
        for generation in head.history
        if generation.back != generation.pack == head.pack and not generation.undone
    ]
    found = head.generation_of(head.pack if has_local_policy else "".join(backs[-1:]))
    if found is None or not found.pack:
        raise RefusedError("there is no earlier revision: hafwctl config history")
    return found
