"""Maintain the ip rules and routing tables of the policy's uplinks. Shell.

The uplinks are read from the ruleset in the kernel (`hafw.policy.compiler.marks`), so they are
those of the policy in force, however it was loaded. A packet marked with an uplink's id meets::

    32000   the main table without its default route: inner networks and tunnels
    32001   table 74100 + id, which has the uplink's default route
    32002   the same table, for the lookup whether the uplink takes a new flow; absent while down
    32003   no route: with this uplink's address as the source, another uplink is of no use

A socket that is bound to an uplink's device, such as that of an upstream check, meets::

    32004   the main table without its default route
    32005   the table of the uplink on that device, or of the one with the lowest id

The lookup for a new flow must not meet rule 32000, because on Linux 7.3 nft's `fib` suppresses no
IPv6 route. Until the rules exist, flows get no uplink and follow the main table. Rules and routes
stay when hafwd exits.
"""

from __future__ import annotations

import asyncio
import errno
import struct
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import ip_address
from typing import NamedTuple

import structlog

from cluster.lease.fitness import upstream_fails
from hafw.conditions import Condition, hafwd
from hafw.conditions.leased import UPSTREAM_CHECK_FAILS
from hafw.conditions.model import sentences
from hafw.config.sections import NodeConfig
from hafw.errors import KernelError
from hafw.flow import UPLINK_SHIFT
from hafw.ipc.messages import LeasedStatus
from hafw.kernel import sysctl, uapi
from hafw.kernel.device_list import has_carrier, index_of, is_up, mtu_of
from hafw.kernel.netlink import attribute, text
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.kernel.nft.tables import inet_table_exists
from hafw.kernel.routes import MAIN_TABLE, set_uplink_route, uplink_route
from hafw.kernel.rules import (
    UPLINK_ASKED,
    UPLINK_BITS,
    UplinkRule,
    set_uplink_rule,
    uplink_mark,
    uplink_rules,
)
from hafw.node.runtime.component import (
    ChecksChanged,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Reconciler,
)
from hafw.node.runtime.repair_log import RepairLog
from hafw.policy.compiler.names import (
    CHECKED_UPLINK_SET,
    POLICY_TABLE,
    UPLINK_MTU_SET,
    UPLINK_MTU_SHIFT,
    UPLINK_MTUS,
)

PRIORITY = 32000
TABLES_FROM = 74100
POLL_S = 1.0
REST_S = 0.05
"""The shortest pause between two passes, however often devices change."""
_REPAIRED = (
    "ip rules or routes of uplinks were gone or changed, and are back; systemd-networkd needs "
    "ManageForeignRoutes=no and ManageForeignRoutingPolicyRules=no"
)


class LoadedUplink(NamedTuple):
    """One uplink of the policy in one address family. `router` is empty on a tunnel."""

    id: int
    family: int
    device: str
    router: str

    def rules(self, *, down: bool) -> Iterator[UplinkRule]:
        """Yield the uplink's ip rules, without the one for new flows if the uplink is `down`."""
        mark = uplink_mark(self.id)
        table = TABLES_FROM + self.id
        yield UplinkRule(PRIORITY, self.family, mark, UPLINK_BITS, MAIN_TABLE, but_default=True)
        yield UplinkRule(PRIORITY + 1, self.family, mark, UPLINK_BITS, table)
        if not down:
            yield UplinkRule(PRIORITY + 2, self.family, mark | UPLINK_ASKED, UPLINK_BITS, table)
        yield UplinkRule(PRIORITY + 3, self.family, mark, UPLINK_BITS ^ UPLINK_ASKED)

    def device_rules(self) -> Iterator[UplinkRule]:
        """Yield the ip rules that send sockets which are bound to the device to this router."""
        yield UplinkRule(PRIORITY + 4, self.family, 0, 0, MAIN_TABLE, True, self.device)
        yield UplinkRule(PRIORITY + 5, self.family, 0, 0, TABLES_FROM + self.id, oif=self.device)


class NamedUplink(NamedTuple):
    """The id and the interface of an uplink that a check of cluster.yaml names."""

    id: int
    device: str


class RouteUpdate(NamedTuple):
    """The result of updating the uplinks' routes: whether any changed, and the kernel's
    refusals.
    """

    changed: bool
    refusals: list[str]


def loaded_uplinks() -> list[LoadedUplink] | None:
    """Return the uplinks of the policy in the kernel; None without a policy. Raises
    KernelError.
    """
    found = []
    for family in (4, 6) if sysctl.has_ipv6() else (4,):
        try:
            keys = list(map(element_key, read_elements(POLICY_TABLE, f"uplinks{family}")))
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
            return [] if inet_table_exists(POLICY_TABLE) else None
        for key in keys:
            number, device = struct.unpack_from("=I16s", key)
            router = str(ip_address(key[20:])) if any(key[20:]) else ""
            found.append(LoadedUplink(number, family, text(device), router))
    return sorted(found)


def named_uplinks(names: Collection[str]) -> dict[str, NamedUplink] | None:
    """Return those of the checks' uplinks that the policy in the kernel has; None without a
    policy. Raises KernelError.
    """
    found = {}
    for name in names:
        try:
            for element in read_elements(POLICY_TABLE, CHECKED_UPLINK_SET.format(name)):
                number, device = struct.unpack_from("=I16s", element_key(element))
                found[name] = NamedUplink(number, text(device))
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
            if not inet_table_exists(POLICY_TABLE):
                return None
    return found


def update_uplink_routes(
    ways: Collection[LoadedUplink], down: Collection[str | int] = ()
) -> RouteUpdate:
    """Install the ip rules and routes of exactly these uplinks, and remove those of all others.

    Uplinks whose device or id is in `down` take no new flows. Raises KernelError, but a refused
    route is only reported in the result.
    """
    changed = False
    refusals = []
    for way in ways:
        try:
            changed |= _update_route(way)
        except KernelError as error:
            if way.router or way.family == 4:  # A tunnel may be without IPv6.
                refusals.append(f"the uplink by {way.device} has no route: {error}")
    wanted = {
        rule for way in ways for rule in way.rules(down=way.device in down or way.id in down)
    }
    first = {(way.family, way.device): way for way in sorted(ways, reverse=True) if way.router}
    wanted |= {rule for way in first.values() for rule in way.device_rules()}
    found = uplink_rules()
    for rule in sorted(wanted - found):
        set_uplink_rule(rule, present=True)
    for rule in sorted(found - wanted, reverse=True):
        # The route goes first: once its rule is gone, nothing points to its table.
        if rule.priority == PRIORITY + 1 and uplink_route(rule.family, rule.table):
            set_uplink_route(rule.family, rule.table, None)
        set_uplink_rule(rule, present=False)
    return RouteUpdate(changed or wanted != found, refusals)


def _update_route(way: LoadedUplink) -> bool:
    """Set an uplink's default route, or remove it if its device is down; return True if it
    changed.
    """
    wanted = (index_of(way.device), way.router) if is_up(way.device) else None
    if wanted and way.family == 4:
        why = "the main table leads to the Internet by another device"
        sysctl.apply([sysctl.Sysctl(f"net/ipv4/conf/{way.device}/rp_filter", "0", why)])
    differs = uplink_route(way.family, TABLES_FROM + way.id) != wanted
    if differs:
        set_uplink_route(way.family, TABLES_FROM + way.id, wanted)
    return differs


def update_uplink_mtus(uplinks: Collection[LoadedUplink]) -> None:
    """Write the uplinks' MTUs into the ruleset, if it has `clamp_mss`. Raises KernelError."""
    wanted = set()
    for uplink in uplinks:
        mtu = mtu_of(uplink.device)
        if UPLINK_MTUS[0] <= mtu <= UPLINK_MTUS[-1]:
            rounded = max(step for step in UPLINK_MTUS if step <= mtu)
            wanted.add(struct.pack("=I", rounded << UPLINK_MTU_SHIFT | uplink.id << UPLINK_SHIFT))
    try:
        if wanted == set(map(element_key, read_elements(POLICY_TABLE, UPLINK_MTU_SET))):
            return
        named = name_set(POLICY_TABLE, UPLINK_MTU_SET)
        batch = nft_request(uapi.NFT_MSG_DELSETELEM, named)
        for key in wanted:
            element = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key))
            batch += nft_request(uapi.NFT_MSG_NEWSETELEM, named + element, uapi.NLM_F_CREATE)
        send_batch(batch)
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise


class UplinkRouting(Reconciler):
    """The component that maintains the ip rules and routing tables of the policy's uplinks.

    `leased` returns hafw-leased's latest status, which has the results of the upstream checks.
    `failing` returns the ids of the uplinks through which one of `checks` fails, with its name.
    """

    gateway_only = True

    def __init__(
        self,
        node: NodeConfig,
        leased: Callable[[], LeasedStatus | None],
        mended: RepairLog,
        log: structlog.stdlib.BoundLogger,
        failing: Callable[[], Mapping[int, str]] = dict,
    ) -> None:
        super().__init__()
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
        """Wake the loop if an interface, a check or the policy has changed."""
        if isinstance(event, InterfacesChanged | ChecksChanged | OwnTablesChanged):
            self.wake()

    def states(self) -> Mapping[LoadedUplink, str]:
        """Return each uplink with the reason why it is down, or ""."""
        return self._uplinks or {}

    def conditions(self) -> list[Condition]:
        """Return the failures to set up routes, and a note on each uplink."""
        return self._failures + self._notes

    async def reconcile(self) -> NextPass:
        """Update the uplinks' rules and routes, and report if somebody else had changed them."""
        before = self._uplinks, self._failures
        try:
            changed, refusals = await asyncio.to_thread(self._update_routes)
            self._failures = [hafwd.UPLINK_ROUTE_REFUSED(error=text) for text in refusals]
        except KernelError as error:
            changed, self._failures = False, [hafwd.UPLINKS_NOT_SET_UP(error=str(error))]
        if before != (self._uplinks, self._failures):
            notes = {_note(way, why) for way, why in (self._uplinks or {}).items()}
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
        self._uplinks = {way: self._why_down(way.device) or checks.get(way.id, "") for way in ways}
        update = update_uplink_routes(ways, {way.id for way, why in self._uplinks.items() if why})
        if ways:
            update_uplink_mtus(ways)
        return update

    def _why_down(self, device: str) -> str:
        """Return why the uplink on a device takes no new flows, or "" if it is up."""
        if not has_carrier(device):
            return "no carrier"
        leased = self._leased()
        segment = self._segments.get(device, "")
        return upstream_fails(segment) if leased and upstream_check_fails(leased, segment) else ""


def upstream_check_fails(leased: LeasedStatus, segment: str) -> bool:
    """Return True if hafw-leased reports a failing upstream check on the segment."""
    code = UPSTREAM_CHECK_FAILS.code
    return any(at.code == code and at.fields.get("segment") == segment for at in leased.conditions)


def _note(way: LoadedUplink, why_down: str) -> Condition:
    """Return the note that an uplink is up, or why it takes no new flows."""
    table = TABLES_FROM + way.id
    if why_down:
        return hafwd.UPLINK_DOWN(uplink=way.id, interface=way.device, table=table, reason=why_down)
    return hafwd.UPLINK_UP(uplink=way.id, interface=way.device, table=table)
