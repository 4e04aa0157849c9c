"""Look after a gateway's configuration while no decision names it (ADR 0003). Shell.

Before the first decision, the stored copy of the gateway's policy is revision 0. A local revision
that all gateways run then takes its place.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, StateError
from hafw.features.ruleset.manager import PolicyManager
from hafw.ledger.decisions import content_hash
from hafw.ledger.files import OWN_POLICY, PolicyStore
from hafw.policy.sources import unpack
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.follower import RevisionFollower
from hafw.revisions.policy_files import equals_pack
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, ReconcileLoop
from hafw.runtime.peers import GatewayPeers


class OwnRevision:
    """The stored copy of a gateway's own policy, and the comparison with the other gateways."""

    def __init__(
        self,
        cluster: ClusterFollower,
        gateway: RevisionFollower,
        peers: GatewayPeers,
        store: PolicyStore,
        policy: PolicyManager,
    ) -> None:
        self._cluster = cluster
        self._gateway = gateway
        self._peers = peers
        self._store = store
        self._policy = policy
        self._copied_load = -1
        self._copied_rank = ""
        self.comparing = ReconcileLoop(self._compare)

    def policy_to_load(self) -> Path:
        """Return the stored copy, or the configured policy if there is no copy."""
        return self._store.path(OWN_POLICY) if self._copy() else self._policy.configured

    def _copy(self) -> bytes:
        """Return the stored copy, or nothing if it is missing or damaged."""
        pack = self._store.own_policy()
        with suppress(HafwError):
            unpack(pack)
            return pack
        return b""

    async def store_copy(self) -> None:
        """Store the policy in force, if it has been loaded from the configured file."""
        await self._copy_agreed_policy()
        await self._drop_needless_local()
        policy = self._policy
        if policy.loading or policy.record is None or self._copied_load == policy.loads:
            return
        self._copied_load = policy.loads
        with suppress(OSError, StateError, RuntimeError):  # RuntimeError: a symlink loop.
            if Path(policy.record.file).resolve() != policy.configured.resolve():
                return
            pack = self._peers.paths.loaded_pack.read_bytes()
            if pack != await asyncio.to_thread(self._copy):
                await asyncio.to_thread(self._store.write, OWN_POLICY, pack)
            if not self._gateway.ledger.pack:
                policy.begin_with(self.policy_to_load())  # A repair must not read the file.

    async def _copy_agreed_policy(self) -> None:
        """Keep the copy current, or a gateway that loses its ledger would load revision 0."""
        gateway = self._gateway
        head = gateway.head
        if not head.step or head.rank == self._copied_rank:
            return
        if head.on_trial or gateway.behind:
            return
        self._copied_rank = head.rank
        pack = await asyncio.to_thread(self._store.pack, head.pack)
        if pack and pack != await asyncio.to_thread(self._copy):
            with suppress(StateError):
                await asyncio.to_thread(self._store.write, OWN_POLICY, pack)

    async def _drop_needless_local(self) -> None:
        """Forget a loaded local policy that is the agreed one, as after a rollback."""
        gateway = self._gateway
        local = gateway.ledger.local
        if local is None or gateway.behind:
            return
        if not (gateway.head.step or self._store.path(OWN_POLICY).exists()):
            self._keep_as_first(local.pack)
        if local.pack == (gateway.head.pack or content_hash(self._store.own_policy())):
            if not gateway.head.step:
                self._policy.begin_with(self.policy_to_load())
            await gateway.note(local=None)

    def _keep_as_first(self, name: str) -> None:
        """Make a stored pack the policy of revision 0."""
        if pack := self._store.pack(name):
            with suppress(StateError):
                self._store.write(OWN_POLICY, pack)

    async def all_gateways_run_alike(self, *, with_policy: bool = False) -> bool:
        """Return True if every other gateway answers, and runs this one's cluster.yaml."""
        answers = await self._gateway.exchange(self._peers.others)
        record = self._policy.record
        for answer in answers.values():
            if not self._cluster.runs_like(answer.cluster):
                return False
            if with_policy and (record is None or record.hash != answer.facts.hash):
                return False
        return len(answers) == len(self._peers.others)

    async def _compare(self) -> NextPass:
        """Until a decision names a cluster.yaml, let one that all gateways run count as agreed."""
        gateway = self._gateway
        ledger = gateway.ledger
        record = self._cluster.record
        first = None if ledger.head.step else ledger.local
        if ledger.head.cluster or not (record.is_local or first):
            return WHEN_WOKEN
        is_loaded = self._policy.decided and not gateway.behind
        if not (is_loaded and await self.all_gateways_run_alike(with_policy=bool(first))):
            return ON_TICK
        if (gateway.ledger, self._cluster.record) == (ledger, record):
            self._cluster.mark_agreed()
            if first:
                self._keep_as_first(first.pack)
                await self._drop_needless_local()
        return ON_TICK

    def conditions(self) -> list[Condition]:
        """Return a warning if the gateway runs a local revision."""
        found = self._cluster.conditions()
        if not found and self._gateway.ledger.local:
            return [hafwd.REVISION_NOT_IN_FORCE()]
        return found

    def has_policy_draft(self) -> bool:
        """Return True if a start would load a stored policy, and the files differ from it."""
        local = self._gateway.ledger.local
        pack = (self._store.pack(local.pack) if local else self._copy()) or b""
        return bool(pack) and not equals_pack(self._policy.configured, pack)
