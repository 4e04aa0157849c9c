"""Decide when the policy is loaded, restored and verified. Shell.

=============================== ==================================================================
event                           reaction
=============================== ==================================================================
start, SIGHUP                   load the file, unless the kernel has it already
hafw's tables are gone          switch forwarding off and restore the last ruleset, whatever its
                                file says by now; report it if that file would be refused
somebody changed hafw's tables  restore the ruleset after a comparison, if `repair_tables`
no policy is in force           retry restoring and loading; load at once when the file changes
=============================== ==================================================================

The kernel reports a change at once (`hafw.runtime.kernel_events`). A check on every tick is the
fallback.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import RefusedError
from hafw.base.human import first_few
from hafw.features.network.forwarding import ForwardingSwitch
from hafw.features.ruleset.manager import PolicyManager
from hafw.runtime.component import (
    ON_TICK,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Reconciler,
)
from hafw.runtime.repair_log import RepairLog

RETRY_S = 10.0
"""The time between attempts to load while no policy is in force, and between two repairs of
changed tables. A file that failed is also retried as soon as it changes.
"""
VERIFY_S = 60.0
"""How often the kernel's tables are compared with what was loaded."""
SETTLE_S = 1.0
"""The delay from a foreign change to the comparison, because more changes may follow."""
GUARD_S = 0.1
"""How often the tables are looked for while the first load has to wait."""

Load = Callable[[Path], Awaitable[bool]]


class PolicyReconciler(Reconciler):
    """The component that loads the policy at start and on SIGHUP, and undoes foreign changes.

    `decide` is called whenever a policy may have come into force or gone. `reload_by` chooses the
    file that SIGHUP loads; the default is the configured one. The first load waits for `may_load`.
    """

    gateway_only = True

    def __init__(
        self,
        policy: PolicyManager,
        forwarding: ForwardingSwitch,
        mended: RepairLog,
        decide: Callable[[], None],
        log: structlog.stdlib.BoundLogger,
        *,
        repair_tables: bool = True,
        reload_by: Callable[[Load], Awaitable[object]] | None = None,
        may_load: asyncio.Event | None = None,
    ) -> None:
        super().__init__()
        self._may_load = may_load
        self._policy = policy
        self._forwarding = forwarding
        self._repair_log = mended
        self._decide = decide
        self._log = log
        self._repair_tables = repair_tables
        self._reload_by = reload_by or (lambda load: load(policy.configured))
        self._is_first_pass = True
        self._reload = self._load_again = False
        self._reloaded: Callable[[], None] = lambda: None
        self._check_file = False
        """True if the policy was restored without checking that its file still loads."""
        self._author = ""
        """The process that last changed hafw's tables, as the kernel names it."""
        self._tried = self._repaired = float("-inf")
        self._verify_at = 0.0

    def reload(self, then: Callable[[], None]) -> None:
        """Request a reload of the policy, and call `then` when it has succeeded or failed."""
        self._reload = True
        self._reloaded = then
        self.wake()

    def load_again(self) -> None:
        """Request that the policy in force is loaded again from its file."""
        self._load_again = True
        self.wake()

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop and schedule a comparison if one of hafw's tables was changed."""
        if not isinstance(event, OwnTablesChanged):
            return
        if event.author.pid != os.getpid():
            self._author = str(event.author)
        if not (self._policy.loading or self._policy.changing):
            self._verify_at = min(self._verify_at, time.monotonic() + SETTLE_S)
        self.wake()

    def conditions(self) -> list[Condition]:
        """Return changes of the policy's tables, its ignored tags, and the foreign chains."""
        policy = self._policy
        found = [hafwd.POLICY_DRIFTED(text=policy.drift)] if policy.drift else []
        if policy.record and (lines := policy.record.ignored_lines):
            found.append(hafwd.POLICY_TAG_IGNORED(what=first_few(lines)))
        if policy.foreign_drops:
            found.append(hafwd.FOREIGN_CHAINS_MAY_DROP(text="; ".join(policy.foreign_drops)))
        return found + [hafwd.FOREIGN_CHAIN(text=chain) for chain in policy.foreign]

    def counters(self) -> dict[str, int]:
        """Return how often a policy was loaded, was refused, or vanished from the kernel."""
        return {
            "policy_loaded": self._policy.loads,
            "policy_refused": self._policy.failures,
            "policy_vanished": self._policy.vanished,
        }

    async def reconcile(self) -> NextPass:
        """Load, restore or verify the policy as needed, and announce that it was checked."""
        if self._is_first_pass:
            self._is_first_pass = False
            await self._load_at_start()
        else:
            await self._check()
        self._announce_checked()
        return ON_TICK

    async def _load_at_start(self) -> None:
        """Bring a policy into force when hafwd starts, unless the kernel has the current one."""
        if not self._policy.in_force and await self._restore():  # Removed while no hafwd ran.
            self._announce_checked()
        while self._may_load is not None and not self._may_load.is_set() and self._policy.in_force:
            with suppress(TimeoutError):
                # Python 3.11's `wait_for` loses a cancellation that comes together with the event.
                async with asyncio.timeout(GUARD_S):
                    await self._may_load.wait()
            if not self._policy.check_present():
                self._stop_forwarding()
        if not self._policy.up_to_date():
            await self._load(self._policy.wanted_file)
        # A policy that an earlier hafwd loaded is verified at once, which finds foreign chains.
        self._verify_at = time.monotonic() + (VERIFY_S if self._policy.loads else 0.0)

    async def _check(self) -> None:
        """Restore vanished tables, then carry out the most urgent load or comparison that is
        due.
        """
        policy = self._policy
        now = time.monotonic()
        if not policy.check_present():
            self._stop_forwarding()
        if not policy.in_force and await self._restore():
            self._announce_checked()
            self._check_file = True
            self._verify_at = min(self._verify_at, now + SETTLE_S)
        failed = policy.failed_file
        if self._reload:
            self._reload = False
            await self._reload_by(self._load)
            if not self._reload:  # Otherwise another SIGHUP came meanwhile.
                self._reloaded()
        elif self._load_again:
            self._load_again = False
            await self._load(policy.wanted_file)
        elif not policy.in_force and now - self._tried >= RETRY_S:
            await self._load(policy.wanted_file)
        elif failed is not None and policy.failed_file_changed():
            await (policy.check() if policy.only_checked else self._load(failed))
        elif now >= self._verify_at:
            self._verify_at = now + VERIFY_S
            await policy.verify(if_changed=True)
            if policy.drift and self._repair_tables and now - self._repaired >= RETRY_S:
                await self._repair()
            elif self._check_file:
                self._check_file = False
                if failed is None and not policy.up_to_date():
                    await policy.check()

    def _stop_forwarding(self) -> None:
        """Switch forwarding off because hafw's tables are gone, and allow an immediate reload."""
        # The NAT hooks are gone as well, so forwarded packets would leave untranslated.
        self._forwarding.enforce(False)
        self._record_repair(
            "removed hafw's nftables tables, so new connections may have passed unfiltered for a "
            "moment; keep it from running nft flush ruleset"
        )
        # Stay undecided until a load was tried: stopping leased now would move the group.
        self._policy.decided = False
        self._tried = float("-inf")

    def _announce_checked(self) -> None:
        """Mark the policy's state as known, and call `decide`."""
        self._policy.decided = True
        self._decide()

    async def _repair(self) -> None:
        """Restore or reload the policy once, after somebody changed its tables."""
        self._repaired = time.monotonic()
        self._record_repair(
            f"changed hafw's nftables tables; they were loaded again ({self._policy.drift})"
        )
        if not await self._restore():
            await self._load(self._policy.wanted_file)

    def _record_repair(self, what: str) -> None:
        """Raise a warning, and log, that another program has changed or removed hafw's tables."""
        who = f"another program, {self._author}," if self._author else "another program"
        if times := self._repair_log.add("policy", f"{who} {what}", now=time.monotonic()):
            self._log.error("policy_tables_changed", what=what, by=self._author, times=times)

    async def _restore(self) -> bool:
        """Send the last loaded ruleset to the kernel again; return True if it is in force."""
        restored = await self._policy.restore()
        if restored:
            self._log.info("policy_put_back")
        return restored

    async def _load(self, file: Path) -> bool:
        """Load a policy file and log the result; return True on success."""
        self._tried = time.monotonic()
        try:
            record = await self._policy.load(file)
        except RefusedError as error:
            self._log.error("policy_load_failed", error=str(error))
            return False
        self._log.info(
            "policy_loaded",
            file=record.file,
            hash=record.hash,
            rules=record.rules,
            seconds=record.seconds,
            loads=record.generation,
        )
        return True
