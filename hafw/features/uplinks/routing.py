"""The component that keeps the uplinks' routes in place. Shell.

`hafw.policy.loader.uplink_routes` describes the ip rules and routing tables, and
`hafw.features.uplinks.own_route` those for the gateway's own traffic.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Callable, Collection, Mapping

import structlog

from cluster.lease.fitness import upstream_fails
from hafw.base.conditions import Condition, hafwd
from hafw.base.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.base.conditions.model import sentences
from hafw.base.errors import KernelError
from hafw.base.flow import UPLINK_SHIFT
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.sections import GroupConfig, NodeConfig
from hafw.features.uplinks.line_state import LineState
from hafw.features.uplinks.own_route import Detour, choose_detours, set_detours
from hafw.features.uplinks.router_macs import replace_elements, update_router_macs
from hafw.kernel.device_list import has_carrier, mtu_of
from hafw.policy.compiler.names import (
    UPLINK_MTU_SET,
    UPLINK_MTU_SHIFT,
    UPLINK_MTUS,
)
from hafw.policy.loader.uplink_routes import (
    TABLES_FROM,
    LoadedUplink,
    RouteUpdate,
    loaded_uplinks,
    update_uplink_routes,
)
from hafw.runtime.component import (
    ChecksChanged,
    InterfacesChanged,
    LinesChanged,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Reconciler,
)
from hafw.runtime.repair_log import RepairLog

POLL_S = 1.0
REST_S = 0.05
"""The shortest pause between two passes, however often devices change."""
_REPAIRED = (
    "ip rules or routes of uplinks were gone or changed, and are back; systemd-networkd needs "
    "ManageForeignRoutes=no and ManageForeignRoutingPolicyRules=no"
)


def update_uplink_mtus(uplinks: Collection[LoadedUplink]) -> None:
    """Write the uplinks' MTUs into the ruleset, if it has `clamp_mss`. Raises KernelError."""
    wanted = set()
    for uplink in uplinks:
        mtu = mtu_of(uplink.device)
        if UPLINK_MTUS[0] <= mtu <= UPLINK_MTUS[-1]:
            rounded = max(step for step in UPLINK_MTUS if step <= mtu)
            wanted.add(struct.pack("=I", rounded << UPLINK_MTU_SHIFT | uplink.id << UPLINK_SHIFT))
    replace_elements(UPLINK_MTU_SET, wanted)


class UplinkRouting(Reconciler):
    """The component that maintains the ip rules and routing tables of the policy's uplinks.

    `leased` returns hafw-leased's latest status, which has the results of the upstream checks.
    `failing` returns the ids of the uplinks through which one of `checks` fails, with its name.
    `lines` returns the state of each provider's line.
    """

    gateway_only = True

    def __init__(
        self,
        node: NodeConfig,
        leased: Callable[[], LeasedStatus | None],
        mended: RepairLog,
        log: structlog.stdlib.BoundLogger,
        failing: Callable[[], Mapping[int, str]] = dict,
        groups: Collection[GroupConfig] = (),
        lines: Callable[[], Mapping[str, LineState]] = dict,
    ) -> None:
        super().__init__()
        self._lines = lines
        self._node = node
        self._groups = groups
        self._detours: dict[int, Detour] = {}
        self._failing = failing
        self._segments = {port.device: name for name, port in node.segments.items()}
        self._leased = leased
        self._repair_log = mended
        self._log = log
        self._uplinks: dict[LoadedUplink, str] | None = None
        """Each uplink with the reason why it is down, or ""; None until a policy was seen."""
        self._failures: list[Condition] = []
        self._notes: list[Condition] = []

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface, a line, a check or the policy has changed."""
        if isinstance(event, InterfacesChanged | LinesChanged | ChecksChanged | OwnTablesChanged):
            self.wake()

    def states(self) -> Mapping[LoadedUplink, str]:
        """Return each uplink with the reason why it is down, or ""."""
        return self._uplinks or {}

    def conditions(self) -> list[Condition]:
        """Return the failures to set up routes, and a note on each uplink."""
        return self._failures + self._notes

    async def reconcile(self) -> NextPass:
        """Update the uplinks' rules and routes, and report if somebody else had changed them."""
        before = self._uplinks, self._failures, self._detours
        try:
            changed, refusals = await asyncio.to_thread(self._update_routes)
            self._failures = [hafwd.UPLINK_ROUTE_REFUSED(error=text) for text in refusals]
        except KernelError as error:
            changed = False
            self._failures = [hafwd.UPLINKS_NOT_SET_UP(error=str(error))]
        if before != (self._uplinks, self._failures, self._detours):
            notes = {_note(way, self.states()) for way in self.states()}
            for family, detour in self._detours.items():
                notes.add(
                    hafwd.OWN_TRAFFIC_REROUTED(family=family, interface=detour.uplink.device)
                )
            self._notes = sorted(notes, key=str)
            if self._uplinks or before[0] or self._failures:
                now = sentences(self._notes)
                problems = sentences(self._failures)
                self._log.warning("uplinks_changed", now=now, problems=problems)
        elif changed and not self.woken:
            times = self._repair_log.add("uplinks", _REPAIRED, now=time.monotonic())
            if times:
                self._log.warning("uplinks_repaired")
        polls = self._uplinks != {} or self._failures
        return NextPass(rest_s=REST_S, poll_s=POLL_S if polls else None)

    def _update_routes(self) -> RouteUpdate:
        """Read the uplinks from the loaded policy, check each, and update their rules and
        routes.
        """
        ways = loaded_uplinks()
        if ways is None:  # Somebody has flushed nftables, and the policy is about to be back.
            return RouteUpdate(changed=False, refusals=[])
        checks = {number: f"check {name} fails" for number, name in self._failing().items()}
        lines = {line.interface: line for line in self._lines().values()}
        reasons: dict[int, str] = {}
        for way in ways:  # IPv4 comes first, and decides for a provider.
            if way.id not in reasons:
                line = lines.get(way.device)
                why_down = _why_line_is_down(line, way) if line else self._why_down(way.device)
                reasons[way.id] = why_down or checks.get(way.id, "")
        self._uplinks = {way: reasons[way.id] for way in ways}
        down = {way.id for way, why in self._uplinks.items() if why}
        # A stalled line keeps its flows: the evidence is weak, and they show when it works again.
        stalled = {
            way for way in ways if way.device in lines and way.family in lines[way.device].stalled
        }
        changed, refusals = update_uplink_routes(ways, down | stalled)
        if ways:
            update_uplink_mtus(ways)
            update_router_macs(ways)
        closed = [device for device, line in lines.items() if not line.is_active]
        avoided = down | {way.id for way in stalled if way.family == 4}
        self._detours = choose_detours(ways, avoided, self._node, self._held_groups(), closed)
        changed |= set_detours(self._detours)
        return RouteUpdate(changed, refusals)

    def _held_groups(self) -> list[GroupConfig]:
        """Return the groups that are ACTIVE on this gateway."""
        leased = self._leased()
        active = {group.group for group in leased.groups if group.active} if leased else set()
        return [group for group in self._groups if group.index in active]

    def _why_down(self, device: str) -> str:
        """Return why the uplink on a device takes no new flows, or "" if it is up."""
        if not has_carrier(device):
            return "no carrier"
        leased = self._leased()
        segment = self._segments.get(device, "")
        return upstream_fails(segment) if leased and upstream_check_fails(leased, segment) else ""


def _why_line_is_down(line: LineState, way: LoadedUplink) -> str:
    """Return why a provider's uplink takes no new flows, or "" if it is up.

    A BACKUP has no PPP session, and so it takes the word of the ACTIVE gateway.
    """
    if line.why_down or not line.is_active:
        return line.why_down
    if not way.has_route:
        return "no route"
    return "" if has_carrier(way.device) else "no carrier"


def upstream_check_fails(leased: LeasedStatus, segment: str) -> bool:
    """Return True if hafw-leased reports a failing upstream check on the segment."""
    code = UPSTREAM_CHECK_FAILS.code
    return any(
        condition.code == code and condition.fields.get("segment") == segment
        for condition in leased.conditions
    )


def _note(way: LoadedUplink, states: Mapping[LoadedUplink, str]) -> Condition:
    """Return the note that an uplink is up, or why it takes no new flows."""
    has_both = any(other.id == way.id and other.family != way.family for other in states)
    fields: dict[str, int | str] = {
        "uplink": way.id,
        "family": 0 if has_both else way.family,
        "interface": way.device,
        "table": TABLES_FROM + way.id,
    }
    if why_down := states[way]:
        return hafwd.UPLINK_DOWN(**fields, reason=why_down)
    return hafwd.UPLINK_UP(**fields)
