"""The component that watches the routing daemon, and makes its failure a fault. Shell."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from cluster.leased.placement_file import read_placement
from cluster.leased.role_publisher import wake_roled
from hafw.base.conditions import Condition, fitness, hafwd
from hafw.base.errors import KernelError
from hafw.base.ipc.messages import Fault, LeasedStatus
from hafw.base.paths import NodePaths
from hafw.config.attraction.observed import Observation
from hafw.config.model import ClusterConfig
from hafw.config.routed import ANNOUNCE_TABLE
from hafw.features.roles.announcer import relay_marker
from hafw.features.roles.exports import ExportCheck
from hafw.features.roles.frr import parse_running_config
from hafw.features.roles.neighbours import Advertised, BgpSession, read_advertised, read_sessions
from hafw.features.roles.routes import PROTOCOL
from hafw.kernel.routes import routes_of_protocol
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.faults import FaultSource

ANSWER_S = 1.5
HUNG_POLLS = 2
"""One late answer proves nothing, because the whole machine may have been paused."""
SETTLE_MS = 2200
"""How much later another gateway may notice the same fault: a poll, and a keepalive of 1 s."""
LISTING_POLLS = 15
RELISTING_POLLS = 2
"""How often the advertised routes are listed while nothing changes, and while they are wrong."""
DOUBTFUL_POLLS = 2
"""The polls without a known holder after which this gateway counts as unable to relay."""
FRR_FILES = ("/etc/frr/frr.conf", "/etc/frr/bgpd.conf")


def saved_announcements() -> list[Condition]:
    """Return a warning for each file in which `write memory` has saved hafw's statements."""
    found = []
    for file in FRR_FILES:
        with suppress(OSError):
            if parse_running_config(Path(file).read_text(errors="replace")).networks:
                found.append(hafwd.ANNOUNCEMENTS_SAVED(file=file))
    return found


def _export_checks(config: ClusterConfig, group: str) -> list[ExportCheck]:
    """Return a check for each segment and family in which a group announces prefixes."""
    prefixes: dict[tuple[str, int], list[str]] = {}
    for segment, prefix in dict.fromkeys(config.announced_by(group)):
        prefixes.setdefault((segment, prefix.version), []).append(str(prefix))
    return [ExportCheck(*place, listed) for place, listed in sorted(prefixes.items())]


class RoutingDaemonMonitor(Reconciler):
    """The component that polls FRR or BIRD while a group of this gateway announces prefixes.

    It also tells hafw-roled whether the gateway should attract packets that it can only relay.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        faults: FaultSource,
        is_blocked: Callable[[str], bool] = lambda _peer: False,
    ) -> None:
        super().__init__()
        self._paths = paths
        self._faults = faults
        self._routed = config.routed
        self._ports = config.nodes[paths.node].segments
        self._config = config
        self._is_blocked = is_blocked
        self._needs = {
            name: checks
            for name in config.followed_groups(paths.node)
            if (checks := _export_checks(config, name))
        }
        """The segments and families in which each group needs a neighbour."""
        self._checks = [check for checks in self._needs.values() for check in checks]
        self._timeouts = self._doubts = 0
        self._is_announcing = False
        self._has_polled = False
        self._advertised: dict[BgpSession, Advertised | None] = {}
        self._listed_for: dict[str, int] = {}
        self._listing_age = 0
        self._saved: list[Condition] = []

    def on_event(self, event: NodeEvent) -> None:
        """Follow the gateway's fitness and maintenance."""
        if isinstance(event, LeasedPolled) and self._needs:
            self._judge_relaying(event.status)

    def conditions(self) -> list[Condition]:
        """Return the differences between the advertised routes and `announce`."""
        found = [check.failure() or check.warning() for check in self._checks]
        return [*dict.fromkeys(filter(None, found)), *self._saved]

    def observations(self) -> list[Observation]:
        """Return for each group whether the neighbours get all its prefixes."""
        return [
            Observation(
                name,
                unable=next(filter(None, (check.failure() for check in checks)), None),
                is_pending=not self._has_polled or any(check.is_pending for check in checks),
            )
            for name, checks in self._needs.items()
        ]

    async def reconcile(self) -> NextPass:
        """Ask the routing daemon for its sessions, and tell hafw-leased what is missing."""
        if not self._needs or self._routed.daemon is None:
            return WHEN_WOKEN
        try:
            async with asyncio.timeout(ANSWER_S):
                path = self._routed.socket_of(self._paths.node)
                sessions = await read_sessions(self._routed.daemon, path)
        except TimeoutError:
            self._timeouts += 1
            if self._timeouts >= HUNG_POLLS:
                self._report_down("it hangs")
            return NextPass(poll_s=0)
        except (FileNotFoundError, ConnectionError):
            self._timeouts = 0
            self._report_down("it is not running")
        except OSError as error:  # The backlog of a daemon that hangs fills up.
            reason = os.strerror(error.errno) if error.errno else str(error)
            self._report_down("it hangs" if self._timeouts else reason)
        except ValueError:
            self._report_down("its answer is invalid")
        else:
            self._timeouts = 0
            self._report_sessions(sessions)
            with suppress(KernelError):  # The next poll reads the table again.
                await self._compare_exports(self._routed.daemon, path, sessions)
            self._has_polled = True
        return ON_TICK

    def _report_down(self, reason: str) -> None:
        """Make the gateway unfit for every group that announces prefixes."""
        why = fitness.ROUTING_DAEMON_DOWN(program=self._routed.daemon or "", reason=reason)
        self._has_polled = True
        for check in self._checks:
            check.compare({}, [])
        indexes = (self._config.groups[name].index for name in self._needs)
        self._faults.report(Fault(index, why.code, why, settle_ms=SETTLE_MS) for index in indexes)

    def _neighbours(self, check: ExportCheck, sessions: list[BgpSession]) -> list[BgpSession]:
        """Return the sessions of one segment and family."""
        port = self._ports[check.segment]
        return [
            session
            for session in sessions
            if session.family == check.family and session.is_on(port)
        ]

    def _report_sessions(self, sessions: list[BgpSession]) -> None:
        """Report a fault of each segment that lacks a neighbour in an announced family."""
        faults = []
        for group, checks in self._needs.items():
            index = self._config.groups[group].index
            for check in checks:
                if not self._neighbours(check, sessions):
                    why = fitness.NO_BGP_NEIGHBOUR(segment=check.segment, family=check.family)
                    name = f"{why.code} {check.family}"
                    faults.append(
                        Fault(index, name, why, segment=check.segment, settle_ms=SETTLE_MS)
                    )
        self._faults.report(faults)

    async def _compare_exports(self, daemon: str, path: str, sessions: list[BgpSession]) -> None:
        """Compare the advertised routes with those of hafw-roled. Raises KernelError.

        A listing walks the daemon's whole table, so it is reused while the counts stay equal.
        """
        placed = {route.to: route.metric for route in routes_of_protocol(ANNOUNCE_TABLE, PROTOCOL)}
        neighbours = {check: self._neighbours(check, sessions) for check in self._checks}
        used = {session for found in neighbours.values() for session in found}
        differs = any(check.differs for check in self._checks)
        self._listing_age += 1
        is_due = self._listing_age >= (RELISTING_POLLS if differs else LISTING_POLLS)
        if is_due or placed != self._listed_for or used != self._advertised.keys():
            self._listing_age = 0
            self._listed_for = placed
            self._saved = saved_announcements() if daemon == "frr" else []
            self._advertised = dict.fromkeys(used)
            with suppress(TimeoutError):  # A slow listing is no fault of the gateway.
                async with asyncio.timeout(ANSWER_S):
                    for session in used:
                        self._advertised[session] = await read_advertised(daemon, path, session)
        for check, found in neighbours.items():
            check.compare(placed, [self._advertised[session] for session in found])

    def _judge_relaying(self, leased: LeasedStatus | None) -> None:
        """Keep the marker for hafw-roled while the gateway is fit, online and reaches a holder."""
        knows_holder = leased is not None and any(
            group.holder_id and not self._is_blocked(self._config.node_name(group.holder_id))
            for group in leased.groups
        )
        self._doubts = 0 if knows_holder else self._doubts + 1
        if 0 < self._doubts < DOUBTFUL_POLLS:
            return  # The poll may have fallen into a takeover.
        self._is_announcing = (
            leased is not None
            and knows_holder
            and not leased.unfit
            and leased.node_id not in read_placement(self._paths.standing).out
        )
        marker = relay_marker(self._paths)
        if marker.exists() != self._is_announcing:
            with suppress(OSError):  # The next poll tries again.
                if self._is_announcing:
                    marker.touch()
                else:
                    marker.unlink()
            wake_roled(self._paths)
