"""The component that watches the routing daemon, and makes its failure a fault. Shell."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from cluster.leased.placement_file import read_placement
from cluster.leased.role_publisher import wake_roled
from hafw.conditions import Condition, fitness, hafwd
from hafw.config.model import ClusterConfig
from hafw.ipc.messages import Fault, LeasedStatus
from hafw.node.local.faults import FaultSource
from hafw.node.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.paths import NodePaths
from hafw.roles.announcer import relay_marker
from hafw.roles.neighbours import BgpSession, read_sessions

ANSWER_S = 1.5
HUNG_POLLS = 2
"""One late answer proves nothing, because the whole machine may have been paused."""
SETTLE_MS = 2200
"""How much later another gateway may notice the same fault: a poll, and a keepalive of 1 s."""
UNSENT_POLLS = 10
"""The polls after which a daemon that sends no prefix to a segment is reported."""
DOUBTFUL_POLLS = 2
"""The polls without a known holder after which this gateway counts as unable to relay."""


class RoutingDaemonMonitor(Reconciler):
    """The component that polls FRR or BIRD while a group of this gateway announces prefixes.

    It also tells hafw-roled whether the gateway should attract packets that it can only relay.
    """

    gateway_only = True

    def __init__(self, config: ClusterConfig, paths: NodePaths, faults: FaultSource) -> None:
        super().__init__()
        self._paths = paths
        self._faults = faults
        self._routed = config.routed
        self._ports = config.nodes[paths.node].segments
        self._needs = {
            group.index: sorted({(segment, prefix.version) for segment, prefix in announced})
            for name, group in config.followed_groups(paths.node).items()
            if (announced := config.announced_by(name))
        }
        """The segments and families in which each group needs a neighbour."""
        self._timeouts = self._doubts = 0
        self._is_announcing = False
        self._unsent: dict[tuple[str, int], int] = {}
        """For how many polls the neighbours of a segment and family have had no prefix."""

    def on_event(self, event: NodeEvent) -> None:
        """Follow the gateway's fitness and maintenance."""
        if isinstance(event, LeasedPolled) and self._needs:
            self._judge_relaying(event.status)

    def conditions(self) -> list[Condition]:
        """Return a failure for each segment whose neighbours get no prefix."""
        return [
            hafwd.NOTHING_ANNOUNCED(segment=segment, family=family)
            for (segment, family), polls in self._unsent.items()
            if polls >= UNSENT_POLLS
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
        return ON_TICK

    def _report_down(self, reason: str) -> None:
        """Make the gateway unfit for every group that announces prefixes."""
        why = fitness.ROUTING_DAEMON_DOWN(program=self._routed.daemon or "", reason=reason)
        self._unsent = {}
        self._faults.report(Fault(at, why.code, why, settle_ms=SETTLE_MS) for at in self._needs)

    def _report_sessions(self, sessions: list[BgpSession]) -> None:
        """Report a fault of each segment that lacks a neighbour in an announced family."""
        faults = []
        unsent: dict[tuple[str, int], int] = {}
        for index, needs in self._needs.items():
            for segment, family in needs:
                port = self._ports[segment]
                found = [at for at in sessions if at.family == family and at.is_on(port)]
                if not found:
                    why = fitness.NO_BGP_NEIGHBOUR(segment=segment, family=family)
                    name = f"{why.code} {family}"
                    faults.append(Fault(index, name, why, segment=segment, settle_ms=SETTLE_MS))
                elif self._is_announcing and not any(at.sent for at in found):
                    unsent[segment, family] = self._unsent.get((segment, family), 0) + 1
        self._unsent = unsent
        self._faults.report(faults)

    def _judge_relaying(self, leased: LeasedStatus | None) -> None:
        """Keep the marker for hafw-roled while the gateway is fit, online and knows a holder."""
        knows_holder = leased is not None and any(group.holder_id for group in leased.groups)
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
