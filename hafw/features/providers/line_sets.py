"""Keep the ruleset's sets equal to the addresses of the providers' lines. Shell.

Every gateway does this, so that a BACKUP translates and filters correctly from its first packet.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Mapping
from ipaddress import IPv6Network

from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.uplinks.line_state import LineState
from hafw.policy.sets.line_addresses import LineAddresses
from hafw.policy.sets.line_sets import save_lines, update_line_sets
from hafw.runtime.component import (
    WHEN_WOKEN,
    LinesChanged,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Reconciler,
)

REST_S = 0.05
"""The pause between two passes, which bounds the work while a live list changes the ruleset."""


def line_addresses(states: Mapping[str, LineState]) -> LineAddresses:
    """Return what the ruleset must know about these lines."""
    public = {}
    prefix = None
    networks: dict[str, IPv6Network] = {}
    retired: list[IPv6Network] = []
    for name, state in states.items():
        public[name] = tuple(address.packed for address in state.addresses)
        prefix = prefix or state.prefix
        networks |= state.networks
        for lost in state.retired.values():
            retired += lost
    return LineAddresses(public, prefix, networks, tuple(retired))


class LineSets(Reconciler):
    """The component that fills the sets of `hafw.policy.sets.line_addresses`.

    `states` returns the state of each line, or nothing until these are known.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        states: Callable[[], Mapping[str, LineState]],
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._states = states
        self._saved: LineAddresses | None = None

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if a line or the ruleset has changed."""
        if self._config.providers and isinstance(event, LinesChanged | OwnTablesChanged):
            self.wake()

    async def reconcile(self) -> NextPass:
        """Update the sets. After a restart they stay as they are until the lines are known."""
        if not (states := self._states()):
            return WHEN_WOKEN
        await asyncio.to_thread(self._update, line_addresses(states))
        return NextPass(rest_s=REST_S)

    def _update(self, lines: LineAddresses) -> None:
        """Write the sets and the file. Raises KernelError or StateError."""
        try:
            if lines != self._saved:
                save_lines(self._paths, lines)
                self._saved = lines
        finally:
            self._update_sets(lines)  # A full /run must not keep old addresses in the rules.

    def _update_sets(self, lines: LineAddresses) -> None:
        """Write the sets. If a load removes one meanwhile, its event brings another pass."""
        try:
            update_line_sets(lines, self._config, self._paths.node)
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
