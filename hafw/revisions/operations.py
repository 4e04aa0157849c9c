"""The steps that all changes of the revision share, on the gateway that leads them. Shell.

hafwd does the work, so that it is completed even if hafwctl or its ssh session ends. Each function
raises HafwError to refuse.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from uuid import uuid4

from hafw.base.errors import RefusedError
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel.clock import system_ms
from hafw.ledger.decisions import CompileSummary, FlowOptions
from hafw.policy.loader.load_record import read_loaded
from hafw.revisions.changes import UNCHANGED, RevisionChange
from hafw.revisions.manager import RevisionManager
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.peers import GatewayPeers


class RevisionOperations:
    """The operations behind `hafwctl config` that involve only gateways.

    `fetch_list` fills a new refreshed list, or with True only tries that.
    """

    def __init__(
        self,
        manager: RevisionManager,
        peers: GatewayPeers,
        policy: PolicyManager,
        fetch_list: Callable[[str, bool], Awaitable[None]],
    ) -> None:
        self._manager = manager
        self._gateway = manager.gateway
        self._peers = peers
        self.policy = policy
        self._fetch_list = fetch_list

    def begin(self, request: ConfigRequest) -> RevisionChange:
        """Return a new change in which all gateways take part that the request does not omit."""
        peers = self._peers
        others = [name for name in peers.config.nodes if name != peers.paths.node]
        if unknown := sorted(set(request.without) - set(others)):
            raise RefusedError(f"--without {unknown[0]}: the other nodes are {', '.join(others)}")
        names = [name for name in peers.names if name not in request.without]
        now_s = self._manager.lists.clock.now_ms() / 1e3
        return RevisionChange(
            self._gateway, names, uuid4().hex, now_s, lambda: peers.may_decide_alone,
            request.dry_run, dated_s=system_ms() / 1e3,
            skips_nodes=len(names) < len(peers.names),
            flows=FlowOptions(request.keep, request.sessions), node=peers.paths.node,
            is_local=request.local,
        )  # fmt: skip

    def author(self, request: ConfigRequest) -> str:
        """Return the user and the gateway of a request, for the history."""
        return f"{request.user}@{self._peers.paths.node}"

    def ends_trial(self, request: ConfigRequest) -> bool:
        """Return True if a request confirms or undoes a trial, and so makes no new revision."""
        is_undo = request.verb == "rollback" and request.number is None
        return request.verb == "confirm" or (is_undo and self._gateway.head.on_trial)

    async def end_trial(
        self, change: RevisionChange, request: ConfigRequest, warnings: list[str]
    ) -> dict[str, CompileSummary]:
        """Confirm or undo the trial; return each gateway's facts, and add to `warnings`."""
        if request.verb == "confirm":
            return await change.confirm()
        head = self._gateway.head
        why = f"rolled back by {self.author(request)}"
        if request.comment:
            why += f": {request.comment}"
        done = await change.undo(why, keep_flows=True)
        if request.dry_run or request.local:
            return done
        if head.last.cluster_back:  # The way back may need a rolling restart.
            witnesses = self._peers.config.nodes.keys() - {*self._peers.names, *request.without}
            await self._gateway.note(leads=head.id, led_nodes=(*done, *sorted(witnesses)))
        elif loaded := await asyncio.to_thread(read_loaded, self._peers.paths):
            warnings += loaded.cut_flows  # The end of a trial is not tested first.
        return done

    async def pack(self, file: Path) -> str:
        """Store a policy with all files that it names, and return the pack's name."""
        return await self.policy.pack(file)

    async def run_tests(self, pack: str, cluster: str | None = None) -> tuple[str, ...]:
        """Run the tests of a stored policy, with a stored cluster.yaml or the running one."""
        store = self._manager.store
        try:
            return await self.policy.run_tests(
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
