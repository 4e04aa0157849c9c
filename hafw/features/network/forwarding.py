"""Keep IP forwarding on while a policy is in force, and off otherwise. Shell.

Somebody else may change it at any time: a package's file in sysctl.d, systemd-networkd, a playbook
or an operator. With forwarding off, the node is a dead gateway that looks healthy. With forwarding
on and no policy, it is an open router.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError
from hafw.runtime.component import (
    Component,
)
from hafw.runtime.repair_log import RepairLog

_FIND_CAUSE = (
    "to find the cause: grep -rs forward /etc/sysctl.conf /etc/sysctl.d /run/sysctl.d "
    "/usr/lib/sysctl.d /etc/systemd/network"
)


class ForwardingSwitch(Component):
    """The component that sets the forwarding sysctls, and reports when somebody else changes them.

    `put` switches forwarding, returns the sysctls that it had to change, and raises HafwError.
    """

    def __init__(
        self,
        put: Callable[[bool], list[str]],
        mended: RepairLog,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._switch = put
        self._repair_log = mended
        self._log = log
        self.on: bool | None = None
        self.error = ""
        """Why forwarding cannot be set; empty if it is set correctly."""
        self.repairs = 0

    def enforce(self, on: bool) -> None:
        """Switch forwarding on or off, and record a repair if somebody else had changed it."""
        try:
            changed = self._switch(on)
        except HafwError as error:
            if self.error != str(error):
                self._log.error("forwarding_refused", on=on, error=str(error))
            self.error = str(error)
            return
        was = self.on
        self.on = on
        self.error = ""
        if was is not on:
            self._log.info("forwarding_set", on=on)
        elif changed:
            self.repairs += 1
            self._record_repair(on, changed)

    def conditions(self) -> list[Condition]:
        """Return a failure if the kernel refuses the forwarding sysctls."""
        return [hafwd.FORWARDING_NOT_SET(error=self.error)] if self.error else []

    def counters(self) -> dict[str, int]:
        """Return how often somebody's change to forwarding was undone."""
        return {"forwarding_repaired": self.repairs}

    def _record_repair(self, on: bool, changed: list[str]) -> None:
        """Raise a warning, and log, that somebody's change to these sysctls was undone."""
        text = "another program switched forwarding " + (
            "off: it is on again" if on else "on without a policy in force: it is off again"
        )
        text += f" ({', '.join(changed[:2])}{', ...' if len(changed) > 2 else ''}); {_FIND_CAUSE}"
        if times := self._repair_log.add("forwarding", text, now=time.monotonic()):
            self._log.warning("forwarding_repaired", on=on, settings=changed[:8], times=times)
