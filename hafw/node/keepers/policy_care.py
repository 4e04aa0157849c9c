"""When a policy is loaded, put back and compared: the task of hafwd beside `PolicyKeeper`. Shell.

=============================== ==================================================================
what happens                    then
=============================== ==================================================================
start, SIGHUP                   the file is loaded, unless the kernel has it already
our tables are gone             forwarding off; what was loaded last goes back as it was, whatever
                                its file says by now; if that would be refused, it is said
somebody changed our tables     the same, once a comparison has said so, if `repairs`
no policy in force              both are tried again, the file at once when it changes
=============================== ==================================================================

The kernel tells of a change at once (`hafw.kernel.events`); a look each second is the net below.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog

from hafw.errors import RefusedError
from hafw.node.keepers.policy import PolicyKeeper
from hafw.node.local.beat import until_beat_s
from hafw.node.machine.forwarding import ForwardingKeeper
from hafw.node.machine.mended import Mended

RETRY_S = 10.0
"""Without a policy in force, loading is tried again after this long, and in any case as soon as
the file that failed has changed. Also between two repairs of changed tables."""
VERIFY_S = 60.0
"""Between two comparisons of what the kernel has with what was loaded."""
SETTLE_S = 1.0
"""After a change by somebody else, until it is compared: he may not be done."""

Load = Callable[[Path], Awaitable[bool]]


class PolicyCare:
    """`decide` is called whenever a policy may have come into force or gone."""

    def __init__(
        self,
        policy: PolicyKeeper,
        forwarding: ForwardingKeeper,
        mended: Mended,
        decide: Callable[[], None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._policy, self._forwarding, self._mended = policy, forwarding, mended
        self._decide = decide
        self._log = log
        self.repairs = True
        self.reload_by: Callable[[Load], Awaitable[object]] = lambda load: load(policy.configured)
        """Chooses what SIGHUP loads."""
        self._wake = asyncio.Event()
        self._reload = self._again = False
        self._reloaded: Callable[[], None] = lambda: None
        self._check_file = False
        """What is in force came back without a look at its file."""
        self._author = ""
        """Who changed our tables last, as the kernel names him."""
        self._tried = self._repaired = float("-inf")
        self._verify_at = 0.0

    def reload(self, then: Callable[[], None]) -> None:
        """Load the configured policy file again, and call `then`, whatever came of it."""
        self._reload, self._reloaded = True, then
        self._wake.set()

    def load_again(self) -> None:
        """What is in force, from its file."""
        self._again = True
        self._wake.set()

    def tables_changed(self, author: str) -> None:
        """By a transaction of ours, too: then a comparison finds nothing."""
        if not author.endswith(f"(pid {os.getpid()})"):
            self._author = author
        if not (self._policy.loading or self._policy.changing):
            self._verify_at = min(self._verify_at, time.monotonic() + SETTLE_S)
        self._wake.set()

    async def run(self) -> None:
        if not self._policy.in_force and await self._restore():  # Removed while no hafwd ran.
            self._decide_now()
        if not self._policy.up_to_date():
            await self._load(self._policy.wanted_file)
        self._decide_now()
        # What was loaded by an earlier hafwd is compared at once, and others' chains with it.
        self._verify_at = time.monotonic() + (VERIFY_S if self._policy.loads else 0.0)
        while True:
            try:
                async with asyncio.timeout(until_beat_s()):
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()
            await self._look()
            self._decide_now()

    async def _look(self) -> None:
        policy, now = self._policy, time.monotonic()
        if not policy.look():
            self._stop_forwarding()
        if not policy.in_force and await self._restore():
            self._decide_now()
            self._check_file = True
            self._verify_at = min(self._verify_at, now + SETTLE_S)
        failed = policy.failed_file
        if self._reload:
            self._reload = False
            await self.reload_by(self._load)
            if not self._reload:  # Else again, at once.
                self._reloaded()
        elif self._again:
            self._again = False
            await self._load(policy.wanted_file)
        elif not policy.in_force and now - self._tried >= RETRY_S:
            await self._load(policy.wanted_file)
        elif failed is not None and policy.failed_file_changed():
            await (policy.check() if policy.only_checked else self._load(failed))
        elif now >= self._verify_at:
            self._verify_at = now + VERIFY_S
            await policy.verify(if_changed=True)
            if policy.drift and self.repairs and now - self._repaired >= RETRY_S:
                await self._repair()
            elif self._check_file:
                self._check_file = False
                if failed is None and not policy.up_to_date():
                    await policy.check()

    def _stop_forwarding(self) -> None:
        # The NAT hooks are gone as well: what is forwarded now leaves untranslated.
        self._forwarding.keep(False)
        self._say("removed hafw's nftables tables; not forwarded until they were loaded again")
        # Not decided until it was tried: a leased stopped now would move the group.
        self._policy.decided = False
        self._tried = float("-inf")

    def _decide_now(self) -> None:
        self._policy.decided = True
        self._decide()

    async def _repair(self) -> None:
        """Once: if the next comparison finds the same, a person has to look."""
        self._repaired = time.monotonic()
        self._say(f"changed hafw's nftables tables; they were loaded again ({self._policy.drift})")
        if not await self._restore():
            await self._load(self._policy.wanted_file)

    def _say(self, what: str) -> None:
        who = f"somebody, {self._author}," if self._author else "somebody"
        if times := self._mended.add("policy", f"{who} {what}", now=time.monotonic()):
            self._log.error("policy_tables_changed", what=what, by=self._author, times=times)

    async def _restore(self) -> bool:
        restored = await self._policy.restore()
        if restored:
            self._log.info("policy_put_back")
        return restored

    async def _load(self, file: Path) -> bool:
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
            generation=record.generation,
        )
        return True
