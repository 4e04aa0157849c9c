"""Look after a gateway's configuration while no decision names it (ADR 0003). Shell.

That is so for revision 0, and after a local apply.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.features.ruleset.manager import PolicyManager
from hafw.ledger.files import OWN_POLICY, PolicyStore
from hafw.policy.sources import unpack
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.follower import RevisionFollower
from hafw.revisions.policy_files import equals_pack
from hafw.runtime.component import TICK_S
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
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._cluster = cluster
        self._gateway = gateway
        self._peers = peers
        self._store = store
        self._policy = policy
        self._log = log
        self._copied_load = -1
        self._copied_rank = ""
        self._has_fallen_back = False

    def policy_to_load(self) -> Path:
        """Return the stored copy, or the configured policy if there is no copy."""
        return self._cluster.former_policy if self._copy() else self._policy.configured

    def choose_first_policy(self) -> None:
        """Keep the start from loading a draft. A policy from another file stays until a boot."""
        policy = self._policy
        is_other_file = policy.wanted_file.resolve() != policy.configured.resolve()
        if is_other_file and not self._cluster.record.loads_copy:
            return
        policy.begin_with(self.policy_to_load())

    def _copy(self) -> bytes:
        """Return the stored copy, or nothing if it is missing or damaged."""
        with suppress(OSError, HafwError):
            pack = self._cluster.former_policy.read_bytes()
            unpack(pack)
            return pack
        return b""

    @property
    def runs_copy(self) -> bool:
        """True if the policy in force was loaded from the stored copy."""
        record = self._policy.record
        return record is not None and Path(record.file).name == OWN_POLICY

    async def store_copy(self) -> None:
        """Store the policy in force, if it has been loaded from the configured file."""
        await self._copy_agreed_policy()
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
            if not self._gateway.head.step:
                self.choose_first_policy()  # A repair must not read the file again either.

    async def _copy_agreed_policy(self) -> None:
        """Keep the copy current, or a gateway that loses its ledger would load revision 0."""
        gateway = self._gateway
        head = gateway.head
        if not head.step or head.rank == self._copied_rank:
            return
        if head.on_trial or gateway.behind or gateway.ledger.own_file:
            return
        self._copied_rank = head.rank
        pack = await asyncio.to_thread(self._store.pack, head.pack)
        if pack and pack != await asyncio.to_thread(self._copy) and not gateway.ledger.own_file:
            with suppress(StateError):
                await asyncio.to_thread(self._store.write, OWN_POLICY, pack)

    async def fall_back(self) -> bool:
        """Load the stored copy if the configured file has left the gateway without a policy."""
        policy = self._policy
        ledger = self._gateway.ledger
        if policy.in_force or policy.failed_file != policy.configured or self._has_fallen_back:
            return False
        if self._gateway.behind or (ledger.head.step and not ledger.own_file):
            return False
        self._has_fallen_back = True
        if not self._copy():
            return False
        with suppress(RefusedError):
            await policy.ensure(self._cluster.former_policy)
            self._log.warning("stored_policy_loaded_instead", file=str(policy.configured))
            await policy.load()  # The status then shows the error, and a corrected file loads.
        return policy.in_force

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

    @property
    def _has_replaced_first_policy(self) -> bool:
        """True if a local revision runs in place of the policy of revision 0."""
        return bool(self._cluster.record.agreed_policy) and not self._gateway.head.step

    async def run(self) -> None:
        """Until a decision names a cluster.yaml, let one that all gateways run count as agreed."""
        while self._cluster.record.agreed or self._has_replaced_first_policy:
            await asyncio.sleep(TICK_S)
            if self._gateway.head.cluster:
                return
            is_loaded = self._policy.decided and not self._peers.paths.load_begun.exists()
            with_policy = self._has_replaced_first_policy
            if is_loaded and await self.all_gateways_run_alike(with_policy=with_policy):
                self._cluster.mark_agreed()

    def conditions(self) -> list[Condition]:
        """Return a warning if the gateway runs a local revision."""
        is_local = self._gateway.ledger.own_file
        found = self._cluster.conditions()
        if not found and (is_local or self._has_replaced_first_policy):
            return [hafwd.REVISION_NOT_IN_FORCE()]
        return found

    def has_policy_draft(self) -> bool:
        """Return True if a start would load the stored copy, and the files differ from it."""
        configured = self._policy.configured
        return self.policy_to_load() != configured and not equals_pack(configured, self._copy())
